//! Opens a pool's connections. We normally connect to the server's current address, and follow the
//! server if it has moved. To resume a session, we can also connect to its previous address.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mcomp_net::{ConnectError, Connection};
use mcomp_wire::control::Hello;
use mcomp_wire::timeouts::REPLICA_TIMEOUT;
use mcomp_wire::{BLOCK_SIZE, Status};
use uuid::Uuid;

use super::Pool;
use crate::Error;
use crate::records::ServerAddress;
use crate::transport::connection::SessionConnection;
use crate::transport::connector::is_refusal;
use crate::transport::server_list::SeedOrder;

/// The maximum number of addresses that one connection attempt tries, if the server's address keeps
/// changing.
const MAX_ADDRESSES: u32 = 3;

/// Why we couldn't open a connection, classified by whether retrying can help.
#[derive(Debug)]
pub(crate) enum OpenError {
    /// Nothing is listening at the address, so the server process that knew our session has exited.
    NoListener(Error),
    /// The failure might be temporary, so it is worth trying again.
    TryLater(Error),
    /// Retrying can't help.
    Permanent(Error),
}

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Error {
        let (OpenError::NoListener(error)
        | OpenError::TryLater(error)
        | OpenError::Permanent(error)) = error;
        error
    }
}

impl Pool {
    /// Whether an earlier connection has shown that the server's address belongs to this machine.
    pub(crate) fn has_local_address(&self) -> bool {
        self.list
            .records()
            .listed(self.label.server)
            .is_some_and(|address| address.peer.is_local())
    }

    /// Opens a plain connection without a session, for a caller that sends no memory requests and
    /// handles failures itself.
    pub(crate) fn connect_without_session(&self, timeout: Duration) -> Result<Connection, Error> {
        Ok(self.connect(Uuid::nil(), 0, timeout)?.0)
    }

    /// Connects to the server's current address. A failure, or the server's handshake reply, might
    /// reveal that our server list is outdated. We then refresh the list and try the new address.
    ///
    /// `progress` holds the feature bits that create or resume the session's progress record, which
    /// makes modifying requests safe to resend. `timeout` applies to each address separately.
    pub(super) fn connect(
        &self,
        session: Uuid,
        progress: u32,
        timeout: Duration,
    ) -> Result<(Connection, Arc<ServerAddress>), OpenError> {
        let server = self.label.server;
        for _ in 0..MAX_ADDRESSES {
            let address = self.list.address(server).map_err(OpenError::Permanent)?;
            self.check_not_lost()?;
            let opened = self.dial(&address, session, progress, timeout);
            if opened.is_err() {
                self.check_not_lost()?;
            }
            let checked = match &opened {
                Ok(socket) => self
                    .list
                    .check(server, &address, &socket.handshake().welcome),
                Err(error) => self.refresh_if_moved(error, &address),
            };
            checked.map_err(OpenError::Permanent)?;
            if !address.is_stale() {
                let socket = opened.map_err(|error| self.not_opened(error, timeout))?;
                return Ok((socket, address));
            }
            if let Ok(socket) = opened {
                socket.close();
            }
        }
        Err(OpenError::TryLater(
            self.label.unavailable("its address keeps changing"),
        ))
    }

    /// Connects to `address`, even if the server has since moved elsewhere.
    pub(super) fn connect_at(
        &self,
        address: &ServerAddress,
        session: Uuid,
        progress: u32,
    ) -> Result<Connection, OpenError> {
        self.check_not_lost()?;
        let timeout = self.connect_timeout();
        self.dial(address, session, progress, timeout)
            .map_err(|error| self.not_opened(error, timeout))
    }

    fn check_not_lost(&self) -> Result<(), OpenError> {
        if self.outages.lost_servers().contains(self.label.server) {
            return Err(OpenError::Permanent(self.label.lost()));
        }
        Ok(())
    }

    fn dial(
        &self,
        address: &ServerAddress,
        session: Uuid,
        progress: u32,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let connector = self.list.connector();
        let server = self.label.server;
        let hello = Hello {
            n: self.list.records().servers(),
            session,
            ..connector.hello(server, progress)
        };
        let mut connection = connector.open(&address.peer, &hello, timeout)?;
        let welcome = &connection.handshake().welcome;
        if welcome.server != server || u64::from(welcome.block_size) != BLOCK_SIZE {
            let message = format!(
                "server {} with blocks of {} bytes replied",
                welcome.server, welcome.block_size
            );
            return Err(ConnectError::Protocol {
                endpoint: connection.endpoint().clone(),
                message,
            });
        }
        // Only the connections of the pool ask for a progress record. The others wait on purpose,
        // for example for a lock.
        if progress != 0 && !self.is_replicated() {
            self.watch_long_waits(&mut connection)
                .map_err(|source| ConnectError::Unreachable {
                    endpoint: connection.endpoint().clone(),
                    source,
                })?;
        }
        address.record_attempt(true);
        Ok(connection)
    }

    /// Makes a call say what it is waiting for if the server is frozen or the network is down. We
    /// break the connection if its packets vanish, so that the call replaces it. We also do if the
    /// server won't return, and the attempt to reconnect then says why.
    fn watch_long_waits(&self, connection: &mut Connection) -> io::Result<()> {
        let outages = Arc::clone(&self.outages);
        let label = self.label.clone();
        let stream = connection.stream().handle();
        stream.probe_when_idle()?;
        connection.on_long_wait(move |waited| {
            let server = label.server;
            if outages.has_given_up_on(server) {
                return Err(io::ErrorKind::HostUnreachable.into());
            }
            let address = label.address();
            outages.report(
                waited,
                &format_args!("server {server} at {address} does not reply"),
            );
            stream.check_path(waited)
        })
    }

    /// Like [`Pool::dedicated_within`], for a request that its caller repeats after an outage.
    pub(super) fn dedicated_and_watched(&self) -> Result<SessionConnection, Error> {
        let session = Uuid::new_v4();
        let (mut socket, address) = self.connect(session, 0, self.connect_timeout())?;
        self.watch_long_waits(&mut socket)
            .map_err(|error| self.label.unavailable(error.to_string()))?;
        Ok(SessionConnection::new(
            socket,
            address,
            session,
            self.timeout,
        ))
    }

    /// Refreshes the server list after a failure to connect, if the error suggests that the server
    /// might have moved away from `address`.
    fn refresh_if_moved(&self, error: &ConnectError, address: &ServerAddress) -> Result<(), Error> {
        let order = match error {
            ConnectError::Cancelled(_)
            | ConnectError::Rejected {
                status: Status::Busy,
                ..
            } => return Ok(()),
            // A process did answer at this address. It might be another server of our cluster and
            // know the current list, so ask it first.
            ConnectError::Rejected {
                status: Status::Moved | Status::WrongCluster,
                ..
            } => SeedOrder::First(self.label.server),
            _ => SeedOrder::Without(self.label.server),
        };
        self.list.refresh_after_failure(address, order)
    }

    fn not_opened(&self, error: ConnectError, timeout: Duration) -> OpenError {
        if is_refusal(&error) && self.list.connector().detect_end() {
            return OpenError::NoListener(self.label.unavailable("its scratch cluster has ended"));
        }
        let classify = match &error {
            _ if error.has_no_listener() => OpenError::NoListener,
            ConnectError::Unreachable { .. }
            | ConnectError::Rejected {
                status: Status::Busy | Status::Stopping | Status::Moved,
                ..
            } => OpenError::TryLater,
            _ => OpenError::Permanent,
        };
        classify(self.label.not_connected(error, timeout))
    }

    /// Refreshes the server list after the server at `address` has replied that it is moving. The
    /// list will keep showing the old address until the cluster has committed the move.
    pub(crate) fn refresh_after_moved(&self, address: &ServerAddress) -> Result<(), Error> {
        /// Threads that learn of the move within this interval share a single refresh of the server
        /// list.
        const MAX_AGE: Duration = Duration::from_millis(2);
        self.list
            .refresh(MAX_AGE, SeedOrder::First(self.label.server), |_| {
                address.is_stale()
            })
    }

    /// Returns the timeout for connecting, including the handshake. It is shorter with replication,
    /// because we can fail over to another replica.
    pub(super) fn connect_timeout(&self) -> Duration {
        let timeout = self.full_connect_timeout();
        if self.is_replicated() {
            timeout.min(REPLICA_TIMEOUT.get())
        } else {
            timeout
        }
    }

    /// Returns the timeout for connecting if no other server can take this one's place.
    pub(super) fn full_connect_timeout(&self) -> Duration {
        self.options().connect_timeout.min(self.timeout())
    }
}
