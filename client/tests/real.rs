//! A cluster of real servers in the test process. Dropping it removes all traces.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_config::{Config, Overrides};
use mcomp_server::{Server, ServerOptions};

pub(crate) struct TestCluster {
    pub(crate) config: Config,
    /// Text of mcomp.cfg.
    pub(crate) text: String,
    servers: Vec<Option<Server>>,
}

impl TestCluster {
    /// Starts `n` servers with `k` bytes each. `client` holds further lines for the section `[client]` of mcomp.cfg.
    pub(crate) fn start(k: u64, n: u32, client: &str) -> TestCluster {
        // Relaxed: the number only has to be unique.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let (pid, number) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let name = format!("client-{pid}-{number}");
        // Each cluster has an address of its own. On a shared one, another process could get its port meanwhile.
        let ip = format!("127.{}.{}.{}", 1 + (pid >> 8) % 254, pid % 256, 1 + number % 250);
        let mut text = format!("[cluster]\nname = \"{name}\"\nk = {k}\nn = {n}\n[client]\n{client}\n");
        for id in 0..n {
            text += &format!("[[server]]\naddress = \"{ip}:{}\"\n", 7401 + id);
        }
        let folder = std::env::temp_dir().join(format!("mcomp-{name}"));
        let config = Config::parse(&text, &folder.join("mcomp.cfg"), &Overrides::default()).unwrap();
        let mut cluster = TestCluster { config, text, servers: (0..n).map(|_| None).collect() };
        (0..n).for_each(|id| cluster.start_one(id));
        let deadline = Instant::now() + Duration::from_secs(30);
        for server in cluster.servers.iter().flatten() {
            assert!(mcomp_wire::is_ready(&server.ready_wait().until(Some(deadline))));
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
        let options = ServerOptions { id, ..ServerOptions::default() };
        self.servers[id as usize] = Some(Server::start(&self.config, &options).unwrap());
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.servers.clear();
        for id in 0..self.config.n() {
            // Fails if the server never started.
            let _ = std::fs::remove_file(format!("/dev/shm/mcomp.{}.{id}", self.config.name()));
        }
        let _ = std::fs::remove_dir_all(self.config.folder());
    }
}
