//! Receives the first message of a TLS handshake, without answering it yet.
//!
//! Answering a ClientHello takes a key exchange and a signature, whereas reading it costs almost
//! nothing. We separate the two steps, so that a server can ration just the expensive one.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::time::Instant;

use mcomp_wire::MAGIC;
use rustls::server::{Accepted, AcceptedAlert, Acceptor};

use super::session::{TlsSession, check_handshake_size};
use super::{Tls, io_error};
use crate::call_error::closed;

/// A complete, well-formed ClientHello.
pub(crate) struct ClientHello {
    accepted: Accepted,
    /// The number of bytes that we have received on the connection so far.
    received_bytes: usize,
}

impl ClientHello {
    /// Blocks until the ClientHello has arrived, but starts no read after `deadline`. Returns
    /// `None` if the peer doesn't use TLS, and has started to send one of our frames instead.
    pub(crate) fn read(
        socket: &mut (impl Read + Write),
        deadline: Option<Instant>,
    ) -> io::Result<Option<ClientHello>> {
        let mut acceptor = Acceptor::default();
        let mut buffer = [0; 4096];
        let mut received_bytes = 0;
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            let mut received = match socket.read(&mut buffer) {
                Ok(0) => return Err(closed()),
                Ok(len) => &buffer[..len],
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if received_bytes == 0 && received[0] == MAGIC[0] {
                return Ok(None);
            }
            received_bytes += received.len();
            check_handshake_size(received_bytes)?;
            while !received.is_empty() {
                acceptor.read_tls(&mut received)?;
            }
            let accepted = acceptor
                .accept()
                .map_err(|failure| alert(socket, failure))?;
            if let Some(accepted) = accepted {
                return Ok(Some(ClientHello {
                    accepted,
                    received_bytes,
                }));
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    /// Performs the key exchange, and returns the server side of the session with our reply queued.
    pub(crate) fn answer(self, tls: &Tls, socket: &mut impl Write) -> io::Result<TlsSession> {
        let mut connection = self
            .accepted
            .into_connection(Arc::clone(&tls.server))
            .map_err(|failure| alert(socket, failure))?;
        // More records might have arrived along with the ClientHello. The session would only look
        // at them after its next read, which can block.
        if let Err(error) = connection.process_new_packets() {
            let _ = connection.write_tls(socket);
            return Err(io_error(error));
        }
        Ok(TlsSession::new(connection.into(), self.received_bytes))
    }
}

/// Tries to send the alert that tells the peer why its handshake has failed, and returns the error.
fn alert(socket: &mut impl Write, (error, mut alert): (rustls::Error, AcceptedAlert)) -> io::Error {
    let _ = alert.write_all(socket);
    io_error(error)
}
