//! Opening a connection to the process that is the server now, or to the one that was it before.

use std::sync::Arc;
use std::time::Duration;

use mcomp_net::{ConnectError, Connection};
use mcomp_wire::control::Hello;
use mcomp_wire::{BLOCK_SIZE, Status};
use uuid::Uuid;

use super::{Pool, REPLICA_TIMEOUT};
use crate::Error;
use crate::records::ServerAddress;
use crate::transport::server_list::SeedOrder;

/// Maximum number of addresses that one attempt follows.
const MAX_ADDRESSES: u32 = 3;

/// Reason for which a connection was not opened.
#[derive(Debug)]
pub(crate) enum OpenError {
    /// No process listens there: the process that knew the session has ended.
    NoListener(Error),
    /// A later attempt may succeed.
    TryLater(Error),
    /// No later attempt can succeed.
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
    /// Whether an earlier connection has found the server's address on this machine.
    pub(crate) fn has_local_address(&self) -> bool {
        self.list
            .records()
            .listed(self.label.server)
            .is_some_and(|address| address.peer.is_local())
    }

    /// Opens a connection for a caller that sends no data requests, and handles failures itself.
    pub(crate) fn connect_without_session(&self, timeout: Duration) -> Result<Connection, Error> {
        Ok(self.connect(Uuid::nil(), 0, timeout)?.0)
    }

    /// Connects to the present address of the server. A failure or the WELCOME may show that this
    /// is another one.
    ///
    /// `progress` has the features for the session's progress record. `timeout` applies to each
    /// address.
    pub(super) fn connect(
        &self,
        session: Uuid,
        progress: u32,
        timeout: Duration,
    ) -> Result<(Connection, Arc<ServerAddress>), OpenError> {
        let server = self.label.server;
        for _ in 0..MAX_ADDRESSES {
            let address = self.list.address(server).map_err(OpenError::Permanent)?;
            let opened = self.dial(&address, session, progress, timeout);
            let checked = match &opened {
                Ok(socket) => self
                    .list
                    .check(server, &address, &socket.handshake().welcome),
                Err(error) => self.renew_after(error, &address),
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

    /// Connects to the process at `address`, also if the server has left it.
    pub(super) fn connect_at(
        &self,
        address: &ServerAddress,
        session: Uuid,
        progress: u32,
    ) -> Result<Connection, OpenError> {
        let timeout = self.connect_timeout();
        self.dial(address, session, progress, timeout)
            .map_err(|error| self.not_opened(error, timeout))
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
        let connection = connector.open(&address.peer, &hello, timeout)?;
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
        address.record_attempt(true);
        Ok(connection)
    }

    /// Renews the list if the server may have left `address`.
    fn renew_after(&self, error: &ConnectError, address: &ServerAddress) -> Result<(), Error> {
        let order = match error {
            ConnectError::Cancelled(_)
            | ConnectError::Rejected {
                status: Status::Busy,
                ..
            } => return Ok(()),
            // The process there may be another server of the cluster.
            ConnectError::Rejected {
                status: Status::Moved | Status::WrongCluster,
                ..
            } => SeedOrder::First(self.label.server),
            _ => SeedOrder::Without(self.label.server),
        };
        self.list.renew_after_failure(address, order)
    }

    fn not_opened(&self, error: ConnectError, timeout: Duration) -> OpenError {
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

    /// Renews the list after MOVED from `address`. It stays the same until the move is decided.
    pub(crate) fn renew_after_moved(&self, address: &ServerAddress) -> Result<(), Error> {
        /// Threads that get MOVED within this time share a renewal.
        const MAX_AGE: Duration = Duration::from_millis(2);
        self.list
            .renew(MAX_AGE, SeedOrder::First(self.label.server), |_| {
                address.is_stale()
            })
    }

    /// Maximum time for a connection and its handshake. Shorter if other replicas can be tried.
    pub(super) fn connect_timeout(&self) -> Duration {
        let timeout = self.options().connect_timeout.min(self.timeout());
        if self.is_replicated() {
            timeout.min(REPLICA_TIMEOUT)
        } else {
            timeout
        }
    }
}
