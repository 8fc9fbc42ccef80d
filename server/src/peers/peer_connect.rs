//! Opens connections from this server to other servers.
//!
//! A connection that carries Raft or replication messages starts with IDENTIFY, in which we claim a
//! server ID and present a random token. The receiver connects to that server's known address, and
//! asks whether the token is its own. A process at another address therefore can't impersonate a
//! server, even if it has the node key. IDENTIFY and its reply also exchange the two servers' disk
//! IDs, which identify their copies of the Raft log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mcomp_config::Config;
use mcomp_net::tls::Tls;
use mcomp_net::{
    CallError, ConnectError, Connection, Credentials, Dialer, PeerAddress, Sockets, Timeouts,
};
use mcomp_shm::Segment;
use mcomp_wire::control::{Hello, Identify, features};
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::timeouts::Timeout;
use mcomp_wire::{Kind, Role, Status};
use uuid::Uuid;

use crate::peers::address_book::AddressBook;

/// How long we wait for another server to verify our identity and answer IDENTIFY.
const IDENTIFY_TIMEOUT: Timeout = Timeout::from_millis(2500);
/// The timeout for each address that we try when verifying another server's identity.
const CONFIRM_TIMEOUT: Timeout = Timeout::from_secs(1);

/// How long we wait for the first DNS lookup of a peer's name. If it takes longer, our next attempt
/// finds the answer.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_millis(2500);

/// Why we couldn't connect to another server, or couldn't prove our identity to it with IDENTIFY.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("it does not accept messages of this server: {0}")]
    Identify(#[from] CallError),
}

impl PeerError {
    /// Whether one side rejected the other's secret.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(
            self,
            PeerError::Connect(ConnectError::Rejected {
                status: Status::Denied,
                ..
            })
        )
    }

    /// Whether we know that the server isn't at this address, as opposed to merely being
    /// unresponsive.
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

/// Opens connections to other servers, authenticating with the node role.
#[derive(Clone, Debug)]
pub(crate) struct PeerConnector {
    hello: Hello,
    id: u32,
    /// The random value with which this process proves its identity to other servers. See
    /// [`Identify::token`].
    token: Uuid,
    /// The ID of this server's copy of the Raft log. Relaxed, because a connection that announced a
    /// stale ID is closed later anyway.
    disk: Arc<AtomicU64>,
    /// Set when server 0 appears to have bootstrapped a cluster of its own; see
    /// [`PeerConnector::take_stray_bootstrap`]. Relaxed, because it guards no other data.
    stray_bootstrap: Arc<AtomicBool>,
    pub(crate) book: Arc<AddressBook>,
    tls: Option<Tls>,
    /// Our segment, whose header stores the cluster ID.
    segment: Arc<Segment>,
}

impl PeerConnector {
    pub(crate) fn new(
        config: &Config,
        id: u32,
        tls: Option<Tls>,
        segment: Arc<Segment>,
    ) -> PeerConnector {
        let mut token = [0; 16];
        getrandom::fill(&mut token).expect("the operating system has random numbers");
        let token = Uuid::from_bytes(token);
        let book = Arc::new(AddressBook::new(config, id, &segment.seeds()));
        // Leave the number of servers out of the HELLO. While the cluster is growing, two servers
        // can legitimately disagree about it.
        let hello = Hello {
            features: features::CLUSTER_ID,
            ..Hello::new(config.name(), Role::Node, 0, config.k())
        };
        PeerConnector {
            hello,
            id,
            token,
            disk: Arc::default(),
            stray_bootstrap: Arc::default(),
            book,
            tls,
            segment,
        }
    }

    /// Returns the disk ID that we announce to other servers. It identifies our copy of the Raft
    /// log.
    pub(crate) fn disk(&self) -> u64 {
        self.disk.load(Ordering::Relaxed)
    }

    pub(crate) fn set_disk(&self, disk: u64) {
        self.disk.store(disk, Ordering::Relaxed);
    }

    /// Opens a connection for Raft or replication messages to server `peer`, whose address in the
    /// log is `address`, and identifies us on it. Returns the connection and the peer's disk ID.
    ///
    /// If mcomp.cfg lists a different address for the peer, we prefer that one as long as it
    /// reaches the same process.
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
                // The peer has left its mcomp.cfg address, so compare both addresses next time.
                self.book.note_seed(peer, address, None);
            }
            return opened;
        }
        let recorded = identify(address);
        let expected_disk = match &recorded {
            Ok(_) if seed.is_same == Some(false) => return recorded,
            Ok((_, disk)) => Some(*disk),
            Err(_) => seed.disk,
        };
        if let Ok((connection, disk)) = identify(&seed.address)
            && Some(disk) == expected_disk
        {
            self.book.note_seed(peer, address, Some(true));
            return Ok((connection, disk));
        }
        // If the recorded address has failed too, we have learned nothing.
        let is_same = if recorded.is_ok() { Some(false) } else { None };
        self.book.note_seed(peer, address, is_same);
        recorded
    }

    fn identify(
        &self,
        address: &str,
        peer: u32,
        timeout: Duration,
    ) -> Result<(Connection, u64), PeerError> {
        let mut connection = self.dial(address, peer, timeout)?;
        connection
            .set_request_timeout(IDENTIFY_TIMEOUT.get())
            .map_err(CallError::from)?;
        let claim = Identify {
            server: self.id,
            token: self.token,
            disk: self.disk(),
        };
        let reply = connection.call(Kind::Identify, &claim);
        if reply.is_err() {
            self.note_stray_bootstrap(peer);
        }
        let disk = reply?;
        connection
            .set_request_timeout(timeout)
            .map_err(CallError::from)?;
        Ok((connection, disk))
    }

    /// Returns the addresses of the processes that can legitimately identify themselves as
    /// `server`. There can be several while that server is being moved.
    pub(crate) fn addresses_of(&self, server: u32) -> Vec<String> {
        let processes = self.book.processes(self.disk()).into_iter();
        processes
            .filter(|(id, _)| *id == server)
            .map(|(_, address)| address)
            .collect()
    }

    /// Verifies a peer's claim to be a certain server, by asking that server whether the claim's
    /// token is its own. We try each of `addresses`, and then the server's address in mcomp.cfg.
    pub(crate) fn confirms(&self, claim: &Identify, addresses: &[String]) -> bool {
        let confirms = |address: &String| self.confirms_at(address, claim.server, claim.token);
        if addresses.iter().any(confirms) {
            return true;
        }
        let seed = self.book.reload_seed(claim);
        seed.is_some_and(|seed| !addresses.contains(&seed) && confirms(&seed))
    }

    /// Asks the process at `address`, which must be `server`, whether `token` is its identity
    /// token.
    pub(crate) fn confirms_at(&self, address: &str, server: u32, token: Uuid) -> bool {
        let Ok(mut connection) = self.open(address, server, CONFIRM_TIMEOUT.get()) else {
            return false;
        };
        matches!(connection.call(Kind::ConfirmIdentity, &token), Ok(()))
    }

    /// Whether the process at `address` is running as this same server with the same disk ID, which
    /// means that our disk is a clone of its disk. Call this before we start answering requests, in
    /// case `address` leads back to us.
    pub(crate) fn has_twin_at(&self, address: &str, disk: u64) -> bool {
        let Ok(mut connection) = self.dial(address, self.id, CONFIRM_TIMEOUT.get()) else {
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

    /// Whether, since the last call, server 0 has turned out to belong to another cluster or has
    /// failed to confirm our identity. Either suggests that it has lost its log and bootstrapped a
    /// cluster of its own.
    pub(crate) fn take_stray_bootstrap(&self) -> bool {
        self.stray_bootstrap.swap(false, Ordering::Relaxed)
    }

    fn note_stray_bootstrap(&self, peer: u32) {
        self.stray_bootstrap.fetch_or(peer == 0, Ordering::Relaxed);
    }

    /// Replaces the fallback addresses that we would use after losing our log, and saves them in
    /// the segment. Only the Raft driver thread calls this.
    pub(crate) fn keep_seeds(&self, seeds: impl IntoIterator<Item = (u32, String)>) {
        self.segment.set_seeds(&self.book.keep(seeds));
    }

    /// Invites the process at `address` to join our cluster as `server`, by sending it the
    /// cluster's ID and server list. It isn't an error if we can't connect to that process.
    pub(crate) fn invite(
        &self,
        address: &str,
        server: u32,
        list: &MembersReport,
    ) -> Result<(), CallError> {
        let Ok(mut connection) = self.open_any_cluster(address, server, CONFIRM_TIMEOUT.get())
        else {
            return Ok(());
        };
        connection.call(Kind::MoveInvite, &(self.segment.log_id(), list))
    }

    /// Returns the random value with which this process proves its identity to other servers. See
    /// [`Identify::token`].
    pub(crate) fn token(&self) -> Uuid {
        self.token
    }

    /// Returns a copy of this connector whose connections checksum every frame.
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

    /// Whether `token` is the identity token that this process presents to other servers.
    pub(crate) fn has_token(&self, token: Uuid) -> bool {
        self.token == token
    }

    /// Connects to server `peer` at `address`, or at its mcomp.cfg address if that is known to
    /// reach the same process. `timeout` applies to connecting, to each request, and to TCP
    /// acknowledgements of the bytes that we send.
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

    /// Connects to server `peer` at exactly this address, even if it belongs to a different cluster
    /// with the same name.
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
            tls: self.tls.as_ref(),
            ..Credentials::default()
        };
        let dialer = Dialer {
            sockets: Sockets::UnixIfLocal,
            first_lookup_timeout: FIRST_LOOKUP_TIMEOUT,
            ..Dialer::new(hello, credentials, timeouts)
        };
        dialer.open(&PeerAddress::new(address))
    }

    /// Connects to server `peer` at exactly this address, and checks that it belongs to our
    /// cluster.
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
            self.note_stray_bootstrap(peer);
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
                mismatch: None,
            });
        }
        // Failing to set this socket option is harmless. We would only take longer to reconnect
        // after a network outage.
        let _ = connection.stream().set_tcp_user_timeout(timeout);
        Ok(connection)
    }
}
