//! A cluster of real servers in the test process. Dropping it removes all traces.

use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_config::Config;
use mcomp_server::{Server, ServerOptions};
use mcomp_test_support::scratch::{ScratchCluster, Shape};

pub(crate) struct TestCluster {
    pub(crate) config: Config,
    servers: Vec<Option<Server>>,
    /// It is dropped after the servers.
    _scratch: ScratchCluster,
}

impl TestCluster {
    /// Starts `n` servers with `k` bytes each. `client` holds further lines for the section
    /// `[client]` of mcomp.cfg.
    pub(crate) fn start(k: u64, n: u32, client: &str) -> TestCluster {
        let scratch = ScratchCluster::create().unwrap();
        scratch.write_config(&Shape::new(n, k).with("[client]").with(client));
        let servers = (0..n).map(|_| None).collect();
        let mut cluster = TestCluster {
            config: scratch.config(),
            servers,
            _scratch: scratch,
        };
        for id in 0..n {
            cluster.start_one(id);
        }
        let deadline = Instant::now() + Duration::from_secs(30);
        for server in cluster.servers.iter().flatten() {
            assert!(mcomp_wire::is_ready(
                &server.ready_wait().until(Some(deadline))
            ));
        }
        cluster
    }

    pub(crate) fn client(&self) -> Cluster {
        Cluster::connect(&self.config).unwrap()
    }

    /// Stops one server. Its segment stays.
    pub(crate) fn stop_one(&mut self, id: u32) {
        self.servers[id as usize] = None;
    }

    pub(crate) fn start_one(&mut self, id: u32) {
        let options = ServerOptions {
            id,
            ..ServerOptions::default()
        };
        self.servers[id as usize] = Some(Server::start(&self.config, &options).unwrap());
    }
}
