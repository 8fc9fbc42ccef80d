//! Segments and servers for the tests of this crate, which delete their files.

use std::sync::Arc;
use std::time::Duration;

use mcomp_config::Config;
use mcomp_net::{
    ConnectError, Connection, Credentials, Endpoint, PeerOrigin, Timeouts, Watchdog, WatchdogLimits,
};
use mcomp_shm::{Segment, SegmentSpec};
use mcomp_test_support::scratch::{ScratchCluster, Shape};
use mcomp_wire::Role;
use mcomp_wire::control::Hello;
use uuid::Uuid;

use crate::connections::{ConnectionGuard, Connections};
use crate::threads::{SpawnThread, spawn};
use crate::{Server, ServerOptions};

/// Size of each memory.
pub(crate) const K_BYTES: u64 = 64 << 10;

/// Timeout that is long enough for any machine. A test that reaches it has found a deadlock.
pub(crate) const DEADLOCK: Duration = Duration::from_secs(60);

/// A segment without replicas.
pub(crate) struct Scratch {
    pub(crate) segment: Arc<Segment>,
    pub(crate) cluster: ScratchCluster,
}

impl Scratch {
    pub(crate) fn new() -> Scratch {
        let cluster = one_server();
        let spec = SegmentSpec {
            cluster: cluster.name.clone(),
            id: 0,
            n: 1,
            k_bytes: K_BYTES,
            registers: false,
        };
        let (segment, _) = Segment::open(&spec).expect("a segment");
        Scratch {
            segment: Arc::new(segment),
            cluster,
        }
    }
}

/// Configures a cluster of one server, and starts nothing.
pub(crate) fn one_server() -> ScratchCluster {
    let cluster = ScratchCluster::create().expect("a scratch cluster");
    cluster.write_config(&Shape::new(1, K_BYTES));
    cluster
}

/// Adds a connection of a user.
pub(crate) fn enter(connections: &Arc<Connections>) -> ConnectionGuard {
    let limit = DEADLOCK;
    let limits = WatchdogLimits {
        handshake: limit,
        frame: limit,
        write: limit,
        request: limit,
    };
    let watchdog = Watchdog::start(limits).expect("a thread");
    connections
        .enter(PeerOrigin::User(0), &watchdog)
        .expect("there is room")
}

/// A server in a cluster of its own.
pub(crate) struct Running {
    pub(crate) config: Config,
    pub(crate) server: Server,
    _cluster: ScratchCluster,
}

impl Running {
    pub(crate) fn start() -> Running {
        Running::start_with(&ServerOptions::default())
    }

    pub(crate) fn start_with(options: &ServerOptions) -> Running {
        Running::start_by(options, spawn)
    }

    pub(crate) fn start_by(options: &ServerOptions, spawn: SpawnThread) -> Running {
        let cluster = one_server();
        let config = cluster.config();
        let server = Server::start_with(&config, options, spawn).expect("a server");
        Running {
            config,
            server,
            _cluster: cluster,
        }
    }

    /// Connects as a client over TCP. The nil id stands for no session.
    pub(crate) fn connect(&self, session: Uuid) -> Result<Connection, ConnectError> {
        self.connect_as(Role::Client, session)
    }

    /// Connects over TCP.
    pub(crate) fn connect_as(&self, role: Role, session: Uuid) -> Result<Connection, ConnectError> {
        self.connect_over(&Endpoint::Tcp(self.address()), role, session)
    }

    fn address(&self) -> String {
        self.config.servers()[0].address.to_string()
    }

    fn connect_over(
        &self,
        endpoint: &Endpoint,
        role: Role,
        session: Uuid,
    ) -> Result<Connection, ConnectError> {
        let hello = Hello {
            cluster: self.config.name().to_owned(),
            role,
            server: 0,
            k: self.config.k(),
            n: self.config.n(),
            session,
            features: 0,
            socket_users: None,
        };
        Connection::open(
            endpoint,
            &hello,
            Timeouts {
                connect: DEADLOCK,
                request: DEADLOCK,
            },
            Credentials::default(),
        )
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.server.stop();
    }
}
