//! Accepts connections up to the configured limits, and serves each on its own thread from the
//! pool.
//!
//! A connection over the limit receives an error message, and is counted as rejected. Established
//! connections are not affected.

use std::sync::Arc;
use std::time::Duration;

use mcomp_net::{
    AcceptError, Accepted, ConnectionHandler, HandshakeSlot, Listener, PeerOrigin, Phase,
    RejectionCause, Stream,
};

use crate::connection::ServedConnection;
use crate::connections::ConnectionGuard;
use crate::context::ServerContext;
use crate::threads::ThreadPool;

/// Accepts connections until the listener is closed.
pub(crate) fn run(listener: &Listener, context: Arc<ServerContext>, pool: Arc<ThreadPool>) {
    let slots = context.handshake_slots.clone();
    mcomp_net::accept(listener, &ServerHandler { context, pool }, slots);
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
            origin,
            watch,
            permit,
        })
    }

    fn serve(
        &self,
        Accepted {
            stream,
            origin,
            watch,
            permit,
        }: Accepted<ConnectionGuard>,
        slot: HandshakeSlot,
    ) -> Result<(), AcceptError> {
        // A stopping server shuts down every connection that the watchdog knows, but this one may
        // have been registered too late for that.
        if self.context.is_stopping() {
            return Ok(());
        }
        if self.context.tls.is_some() {
            self.context.handshakes.check(origin)?;
        }
        let context = Arc::clone(&self.context);
        // Construct the `ServedConnection` on its own thread. Dropping one shuts the socket down,
        // so if we built it here and no thread could be started, we couldn't tell the peer why.
        let serve = move || ServedConnection::new(stream, permit, watch, context).run(slot);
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
        let accepted = handler.admit(stream.into(), PeerOrigin::User(0)).unwrap();
        let slots = &handler.context.handshake_slots;
        let slot = slots.take(accepted.origin, &accepted.stream).unwrap();
        handler.serve(accepted, slot).unwrap();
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
