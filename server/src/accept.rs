//! Accepts connections up to the limits, and serves each on a thread of the pool.
//!
//! Rejected connections get an error message and are counted. Other connections are not affected.

use std::sync::Arc;
use std::time::Duration;

use mcomp_net::{
    AcceptError, Accepted, ConnectionHandler, Listener, PeerOrigin, Phase, RejectionCause, Stream,
};

use crate::connection::ServedConnection;
use crate::connections::ConnectionGuard;
use crate::context::ServerContext;
use crate::threads::ThreadPool;

/// Accepts connections until the listener is closed.
pub(crate) fn run(listener: &Listener, context: Arc<ServerContext>, pool: Arc<ThreadPool>) {
    mcomp_net::accept(listener, &ServerHandler { context, pool });
}

struct ServerHandler {
    context: Arc<ServerContext>,
    pool: Arc<ThreadPool>,
}

impl ConnectionHandler for ServerHandler {
    type Permit = ConnectionGuard;

    fn admit(
        &self,
        stream: Stream,
        origin: PeerOrigin,
    ) -> Result<Accepted<ConnectionGuard>, AcceptError> {
        let permit = self
            .context
            .connections
            .enter(origin, &self.context.watchdog)?;
        let watch = self
            .context
            .watchdog
            .watch(&stream, origin, Phase::Handshake);
        Ok(Accepted {
            stream,
            watch,
            permit,
        })
    }

    fn serve(
        &self,
        Accepted {
            stream,
            watch,
            permit,
        }: Accepted<ConnectionGuard>,
    ) -> Result<(), AcceptError> {
        // A stop shuts down all watched connections. This one may have been too late for that.
        if self.context.is_stopping() {
            return Ok(());
        }
        let context = Arc::clone(&self.context);
        // Made on its own thread: dropping a `ServedConnection` shuts the socket down, and without
        // a thread the peer could not get the reason.
        let serve = move || ServedConnection::new(stream, permit, watch, context).run();
        self.pool
            .serve(Box::new(serve))
            .map_err(AcceptError::Thread)
    }

    fn rejected(&self, error: &AcceptError) -> String {
        self.context.reject_connection(error)
    }

    fn timed_out(&self) {
        self.context
            .counters
            .count_cause(RejectionCause::HandshakeTimeout);
    }

    fn pause(&self, duration: Duration) {
        self.context.pause(duration);
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::os::unix::net::UnixStream;

    use mcomp_net::ConnectError;
    use mcomp_wire::Status;
    use uuid::Uuid;

    use super::*;
    use crate::ServerOptions;
    use crate::test_support::Running;
    use crate::threads::spawn;

    #[test]
    fn a_connection_during_a_stop_is_not_served() {
        let mut running = Running::start();
        assert!(running.server.stop());
        let context = Arc::clone(&running.server.context);
        let handler = ServerHandler {
            context,
            pool: ThreadPool::new(|_, _| panic!("it needs no thread")),
        };
        let (_peer, stream) = UnixStream::pair().unwrap();
        handler
            .serve(handler.admit(stream.into(), PeerOrigin::User(0)).unwrap())
            .unwrap();
        assert_eq!(handler.context.connections.count(), 0);
    }

    /// The machine has no thread left for connections.
    #[test]
    fn a_connection_without_a_thread_is_rejected() {
        let running = Running::start_by(&ServerOptions::default(), |name, work| match name {
            "conn" => Err(io::ErrorKind::WouldBlock.into()),
            _ => spawn(name, work),
        });
        for count in 1..=3 {
            let error = running.connect(Uuid::nil()).unwrap_err();
            let ConnectError::Rejected {
                status, message, ..
            } = error
            else {
                panic!("no reason: {error}")
            };
            assert_eq!(status, Status::Busy);
            assert!(message.contains("cannot start another thread"), "{message}");
            let status = running.server.status();
            assert_eq!(
                (status.connections, status.counters.rejected["threads"]),
                (0, count)
            );
        }
    }
}
