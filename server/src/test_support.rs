//! Segments and servers for the tests of this crate, which delete their files.

use std::sync::Arc;

use mcomp_config::Config;
use mcomp_net::{
    ConnectError, Connection, Credentials, Endpoint, PeerOrigin, Timeouts, Watchdog, WatchdogLimits,
};
use mcomp_shm::{MemoryState, Segment, SegmentSpec};
use mcomp_test_support::scratch::{ScratchCluster, Shape};
use mcomp_test_support::wait::{TIMEOUT, wait_until};
use mcomp_wire::Role;
use mcomp_wire::control::Hello;
use uuid::Uuid;

use crate::connections::{ConnectionGuard, Connections};
use crate::threads::{SpawnThread, spawn};
use crate::{Server, ServerOptions};

/// Size of each memory.
pub(crate) const K_BYTES: u64 = 64 << 10;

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
            is_on_demand: false,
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
    // With the default limits, the server would disconnect a test that stalls for a few seconds.
    let mut shape = Shape::new(1, K_BYTES).with("[limits]");
    for key in ["handshake_timeout", "frame_timeout", "write_timeout"] {
        shape = shape.with(&format!("{key} = \"{}s\"", TIMEOUT.as_secs()));
    }
    cluster.write_config(&shape);
    cluster
}

/// Adds a connection of a user.
pub(crate) fn enter(connections: &Arc<Connections>) -> ConnectionGuard {
    let limits = WatchdogLimits {
        handshake: TIMEOUT,
        frame: TIMEOUT,
        write: TIMEOUT,
        request: TIMEOUT,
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
        // The start waits only briefly for the metadata log, which has to accept the new memory.
        wait_until("the memory is open", || {
            server.context.memory_state() == MemoryState::Accepted
        });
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
                connect: TIMEOUT,
                request: TIMEOUT,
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
