//! Connections from this server to others.
//!
//! A connection for messages between servers begins with IDENTIFY. The receiver asks the server at
//! the claimed address whether it has opened the connection. So a process elsewhere cannot send
//! messages of a server, even if it has the key of a node. The claim and the reply name the disks
//! of the two.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{
    CallError, ConnectError, Connection, Credentials, Dialer, PeerAddress, Sockets, Timeouts,
};
use mcomp_shm::Segment;
use mcomp_wire::control::{Hello, Identify, features};
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::{Kind, Role, Status};
use uuid::Uuid;

use crate::peers::address_book::AddressBook;

/// Timeout for another server to confirm this one, or to reject it.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout for each address at which a server may confirm a connection.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Further time for a slow lookup. More would not help, because the peer looks up this server
/// before it replies to IDENTIFY.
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
        matches!(
            self,
            PeerError::Connect(ConnectError::Rejected {
                status: Status::Denied,
                ..
            })
        )
    }

    /// Whether the server is known to be absent from the address, and not only silent.
    fn is_absent(&self) -> bool {
        let PeerError::Connect(error) = self else {
            return false;
        };
        error.has_no_listener()
            || matches!(
                error,
                ConnectError::Rejected {
                    status: Status::WrongCluster,
                    ..
                }
            )
    }
}

/// Opens connections to other servers, in the role of a node.
#[derive(Clone, Debug)]
pub(crate) struct PeerConnector {
    hello: Hello,
    id: u32,
    /// See [`Identify::token`].
    token: Uuid,
    /// The disk id of this server. Relaxed: a connection that has named another one is closed
    /// later.
    disk: Arc<AtomicU64>,
    /// See [`PeerConnector::has_met_stray_founder`]. Relaxed: it guards nothing.
    stray_founder: Arc<AtomicBool>,
    pub(crate) book: Arc<AddressBook>,
    keyring: Option<Arc<Keyring>>,
    tls: Option<Tls>,
    /// It has the id of the cluster.
    segment: Arc<Segment>,
}

impl PeerConnector {
    pub(crate) fn new(
        config: &Config,
        id: u32,
        keyring: Option<Arc<Keyring>>,
        tls: Option<Tls>,
        segment: Arc<Segment>,
    ) -> PeerConnector {
        let mut token = [0; 16];
        getrandom::fill(&mut token).expect("the operating system has random numbers");
        let token = Uuid::from_bytes(token);
        let book = Arc::new(AddressBook::new(config, id, &segment.seeds()));
        // The HELLO matches any number of servers: while the cluster grows, one server may know of
        // more than the other.
        let hello = Hello {
            features: features::CLUSTER_ID,
            ..Hello::new(config.name(), Role::Node, 0, config.k())
        };
        PeerConnector {
            hello,
            id,
            token,
            disk: Arc::default(),
            stray_founder: Arc::default(),
            book,
            keyring,
            tls,
            segment,
        }
    }

    /// The disk id that this server names to others.
    pub(crate) fn disk(&self) -> u64 {
        self.disk.load(Ordering::Relaxed)
    }

    pub(crate) fn set_disk(&self, disk: u64) {
        self.disk.store(disk, Ordering::Relaxed);
    }

    /// Opens a connection for messages to the process of server `peer` whose record has `address`.
    /// Returns it with the disk id of that process, which has confirmed the identity of this one.
    pub(crate) fn open_for_messages(
        &self,
        address: &str,
        peer: u32,
        timeout: Duration,
    ) -> Result<(Connection, u64), PeerError> {
        let identify = |address: &str| self.identify(address, peer, timeout);
        let Some(seed) = self.book.other_seed(peer, address) else {
            return identify(address);
        };
        if seed.is_same == Some(true) {
            let opened = identify(&seed.address);
            if opened.as_ref().is_err_and(PeerError::is_absent) {
                self.book.note_seed(peer, address, None);
            }
            return opened;
        }
        let recorded = identify(address);
        if recorded.is_ok() && seed.is_same == Some(false) {
            return recorded;
        }
        let wanted = recorded.as_ref().map_or(seed.disk, |(_, disk)| Some(*disk));
        let seeded = identify(&seed.address)
            .ok()
            .filter(|(_, disk)| Some(*disk) == wanted);
        let is_same = match (&seeded, &recorded) {
            (Some(_), _) => Some(true),
            (None, Ok(_)) => Some(false),
            (None, Err(_)) => None,
        };
        self.book.note_seed(peer, address, is_same);
        seeded.map_or(recorded, Ok)
    }

    fn identify(
        &self,
        address: &str,
        peer: u32,
        timeout: Duration,
    ) -> Result<(Connection, u64), PeerError> {
        let mut connection = self.dial(address, peer, timeout)?;
        connection
            .set_request_timeout(IDENTIFY_TIMEOUT)
            .map_err(CallError::from)?;
        let claim = Identify {
            server: self.id,
            token: self.token,
            disk: self.disk(),
        };
        let reply = connection.call(Kind::Identify, &claim);
        if reply.is_err() {
            self.note_stray(peer);
        }
        let disk = reply?;
        connection
            .set_request_timeout(timeout)
            .map_err(CallError::from)?;
        Ok((connection, disk))
    }

    /// Addresses of the processes that may claim to be `server`.
    pub(crate) fn addresses_of(&self, server: u32) -> Vec<String> {
        let processes = self.book.processes(self.disk()).into_iter();
        processes
            .filter(|(id, _)| *id == server)
            .map(|(_, address)| address)
            .collect()
    }

    /// Asks the server at one of `addresses`, or at its seed, whether it has opened a connection
    /// with this claim.
    pub(crate) fn confirms(&self, claim: &Identify, addresses: &[String]) -> bool {
        let confirms = |address: &String| self.confirms_at(address, claim.server, claim.token);
        if addresses.iter().any(confirms) {
            return true;
        }
        let seed = self.book.renew_seed(claim);
        seed.is_some_and(|seed| !addresses.contains(&seed) && confirms(&seed))
    }

    /// Asks the process of `server` at `address` whether it has this token.
    pub(crate) fn confirms_at(&self, address: &str, server: u32, token: Uuid) -> bool {
        let Ok(mut connection) = self.open(address, server, CONFIRM_TIMEOUT) else {
            return false;
        };
        matches!(connection.call(Kind::ConfirmIdentity, &token), Ok(()))
    }

    /// Whether the process at `address` is this server too: its log has `disk` at its address. Call
    /// this before this one replies.
    pub(crate) fn has_twin_at(&self, address: &str, disk: u64) -> bool {
        let Ok(mut connection) = self.dial(address, self.id, CONFIRM_TIMEOUT) else {
            return false;
        };
        let mut query = |query: Query| connection.call(Kind::Query, &query).ok();
        let has_log = match query(Query::Consensus) {
            Some(QueryResult::Consensus(report)) => report.applied > 0,
            _ => false,
        };
        let Some(QueryResult::Members(list)) = query(Query::LocalMembers) else {
            return false;
        };
        has_log
            && list
                .process(self.id, disk)
                .is_some_and(|(_, record)| record.location.address == address)
    }

    /// Whether server 0 has replied for another cluster since the last call, or has not confirmed
    /// this server.
    pub(crate) fn has_met_stray_founder(&self) -> bool {
        self.stray_founder.swap(false, Ordering::Relaxed)
    }

    fn note_stray(&self, peer: u32) {
        self.stray_founder.fetch_or(peer == 0, Ordering::Relaxed);
    }

    /// Replaces the kept seeds, also in the segment. Only the driver calls this.
    pub(crate) fn keep_seeds(&self, seeds: impl IntoIterator<Item = (u32, String)>) {
        self.segment.set_seeds(&self.book.keep(seeds));
    }

    /// Sends the id of the cluster and its list to the process of `server` at `address`, if that
    /// runs.
    pub(crate) fn invite(
        &self,
        address: &str,
        server: u32,
        list: &MembersReport,
    ) -> Result<(), CallError> {
        let Ok(mut connection) = self.open_any_cluster(address, server, CONFIRM_TIMEOUT) else {
            return Ok(());
        };
        connection.call(Kind::MoveInvite, &(self.segment.log_id(), list))
    }

    /// See [`Identify::token`].
    pub(crate) fn token(&self) -> Uuid {
        self.token
    }

    /// A connector whose frames have checksums.
    pub(crate) fn with_checksums(&self) -> PeerConnector {
        let hello = Hello {
            features: self.hello.features | features::CHECKSUM,
            ..self.hello.clone()
        };
        PeerConnector {
            hello,
            ..self.clone()
        }
    }

    /// Whether this process opens connections with this token.
    pub(crate) fn has_token(&self, token: Uuid) -> bool {
        self.token == token
    }

    /// Connects to server `peer` at `address`. `timeout` applies to the connect and to each
    /// request. The peer must also confirm sent bytes in this time.
    pub(crate) fn open(
        &self,
        address: &str,
        peer: u32,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let seed = self
            .book
            .other_seed(peer, address)
            .filter(|seed| seed.is_same == Some(true));
        self.dial(
            seed.as_ref().map_or(address, |seed| &seed.address),
            peer,
            timeout,
        )
    }

    /// Like [`PeerConnector::open`], also if the peer belongs to another cluster with the same
    /// name.
    fn open_any_cluster(
        &self,
        address: &str,
        peer: u32,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let hello = Hello {
            server: peer,
            ..self.hello.clone()
        };
        let timeouts = Timeouts {
            connect: timeout,
            request: timeout,
        };
        let credentials = Credentials {
            keyring: self.keyring.as_deref(),
            tls: self.tls.as_ref(),
            ..Credentials::default()
        };
        let dialer = Dialer {
            sockets: Sockets::UnixIfLocal,
            extra_lookup_time: SLOW_LOOKUP,
            ..Dialer::new(hello, credentials, timeouts)
        };
        dialer.open(&PeerAddress::new(address))
    }

    fn dial(
        &self,
        address: &str,
        peer: u32,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let connection = self.open_any_cluster(address, peer, timeout)?;
        let own = self.segment.log_id();
        let theirs = connection.handshake().welcome.cluster_id();
        if own != 0 && theirs.is_some_and(|theirs| theirs != own) {
            self.note_stray(peer);
            let endpoint = connection.endpoint().clone();
            let message = format!(
                "it belongs to another cluster named {:?}",
                self.hello.cluster
            );
            tracing::warn!(
                peer,
                %endpoint,
                "a server of another cluster with the same name and secret: compare mcomp.cfg"
            );
            return Err(ConnectError::Rejected {
                endpoint,
                status: Status::WrongCluster,
                message,
            });
        }
        // Without this option the server only notices later that a broken network works again.
        let _ = connection.stream().set_unconfirmed(timeout);
        Ok(connection)
    }
}
