//! Connections from this server to others.
//!
//! A connection for messages between servers begins with IDENTIFY. The receiver asks the server at the claimed address
//! whether it has opened the connection. So a process elsewhere cannot send messages of a server, even if it has the
//! key of a node.

use std::sync::Arc;
use std::time::Duration;

use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{CallError, ConnectError, Connection, Credentials, Dialer, PeerAddress, Sockets, Timeouts};
use mcomp_shm::Segment;
use mcomp_wire::control::{Hello, Identify, features};
use mcomp_wire::{Kind, Role, Status};
use uuid::Uuid;

/// Timeout for another server to confirm this one, or to reject it.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout for each address at which a server may confirm a connection.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Further time for a slow lookup. More would not help, because the peer looks up this server before it replies to IDENTIFY.
const SLOW_LOOKUP: Duration = IDENTIFY_TIMEOUT;

/// Reason why a server has no connection for messages to another one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("it does not accept messages of this server: {0}")]
    Identify(#[from] CallError),
}

impl PeerError {
    /// Whether one side has rejected the secret or the certificate of the other.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, PeerError::Connect(ConnectError::Rejected { status: Status::Denied, .. }))
    }
}

/// Opens connections to other servers, in the role of a node.
#[derive(Clone, Debug)]
pub(crate) struct PeerConnector {
    hello: Hello,
    identity: Identify,
    /// Number of servers in mcomp.cfg.
    listed: u32,
    keyring: Option<Arc<Keyring>>,
    tls: Option<Tls>,
    /// It has the id of the cluster.
    segment: Arc<Segment>,
}

impl PeerConnector {
    pub(crate) fn new(
        config: &Config,
        id: u32,
        listed: u32,
        keyring: Option<Arc<Keyring>>,
        tls: Option<Tls>,
        segment: Arc<Segment>,
    ) -> PeerConnector {
        let mut token = [0; 16];
        getrandom::fill(&mut token).expect("the operating system has random numbers");
        let identity = Identify { server: id, token: Uuid::from_bytes(token) };
        // The HELLO matches any number of servers: while the cluster grows, one server may know of more than the other.
        let hello = Hello { features: features::CLUSTER_ID, ..Hello::new(config.name(), Role::Node, 0, config.k()) };
        PeerConnector { hello, identity, listed, keyring, tls, segment }
    }

    /// Opens a connection for messages to server `peer`, which first confirms the identity of this server.
    pub(crate) fn open_for_messages(
        &self,
        address: &str,
        peer: u32,
        timeout: Duration,
    ) -> Result<Connection, PeerError> {
        let mut connection = self.open(address, peer, timeout)?;
        connection.set_request_timeout(IDENTIFY_TIMEOUT).map_err(CallError::from)?;
        connection.call::<_, ()>(Kind::Identify, &self.identity)?;
        connection.set_request_timeout(timeout).map_err(CallError::from)?;
        Ok(connection)
    }

    /// Asks the server at one of `addresses` whether it has opened a connection with this claim.
    pub(crate) fn confirms(&self, claim: &Identify, addresses: &[String]) -> bool {
        addresses.iter().any(|address| {
            let connection = self.open(address, claim.server, CONFIRM_TIMEOUT);
            connection
                .is_ok_and(|mut connection| connection.call(Kind::ConfirmIdentity, &claim.token).is_ok_and(|()| true))
        })
    }

    /// Whether this process opens connections with this token.
    pub(crate) fn has_token(&self, token: Uuid) -> bool {
        self.identity.token == token
    }

    /// Number of servers in mcomp.cfg.
    pub(crate) fn listed_servers(&self) -> u32 {
        self.listed
    }

    /// Connects to server `peer` at `address`. `timeout` applies to the connect and to each request. The peer must also
    /// confirm sent bytes in this time.
    pub(crate) fn open(&self, address: &str, peer: u32, timeout: Duration) -> Result<Connection, ConnectError> {
        let hello = Hello { server: peer, ..self.hello.clone() };
        let timeouts = Timeouts { connect: timeout, request: timeout };
        let credentials =
            Credentials { keyring: self.keyring.as_deref(), tls: self.tls.as_ref(), ..Credentials::default() };
        let dialer = Dialer {
            sockets: Sockets::UnixIfLocal,
            extra_lookup_time: SLOW_LOOKUP,
            ..Dialer::new(hello, credentials, timeouts)
        };
        let connection = dialer.open(&PeerAddress::new(address))?;
        let (own, theirs) = (self.segment.log_id(), connection.handshake().welcome.cluster_id());
        if own != 0 && theirs.is_some_and(|theirs| theirs != own) {
            let endpoint = connection.endpoint().clone();
            let message = format!("it belongs to another cluster named {:?}", self.hello.cluster);
            tracing::warn!(peer, %endpoint, "a server of another cluster with the same name and secret: compare mcomp.cfg");
            return Err(ConnectError::Rejected { endpoint, status: Status::WrongCluster, message });
        }
        // Without this option the server only notices later that a broken network works again.
        let _ = connection.stream().set_unconfirmed(timeout);
        Ok(connection)
    }
}
