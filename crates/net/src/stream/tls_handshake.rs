//! Starts and stops TLS on a [`Stream`].

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use mcomp_wire::{Kind, Role, Status, limits};
use rustix::net::sockopt::{Timeout, socket_timeout};

use super::Stream;
use crate::auth::PublicKey;
use crate::call_error::{closed, denied};
use crate::cancel::is_timeout;
use crate::frame::{ReceiveBuffer, error_frame};
use crate::tls::{
    ClientHello, HandshakeStep, Tls, TlsSession, explain_tls_error, no_key, public_key_in,
};
use crate::{CallError, Cancellation};

impl Stream {
    /// Performs the client's TLS handshake within `timeout`, authenticating with our key for
    /// `role`. This changes the socket's timeout.
    ///
    /// In TLS 1.3, the client finishes before the server has checked the client's key. If the
    /// server rejects it, we learn that from the error of a later read.
    pub fn connect_tls(
        &mut self,
        tls: &Tls,
        role: Role,
        timeout: Duration,
        cancellation: &Cancellation,
    ) -> Result<(), CallError> {
        let Some(mut session) = tls.client_session(role)? else {
            return Err(denied(format!(
                "this side's secret has no key for the role {role}: set security.secret_file to \
                 one that has"
            )));
        };
        let deadline = Instant::now() + timeout;
        let finished = cancellation.wait(deadline, |time| {
            let step = self
                .set_timeout(Some(time.max(Duration::from_millis(1))))
                .and_then(|()| session.continue_handshake(self.as_fd()));
            match step {
                Ok(HandshakeStep::Pending) => None,
                Ok(HandshakeStep::Done) => Some(Ok(())),
                Ok(HandshakeStep::Plaintext(start)) => {
                    let reply = start.as_slice().chain(&mut *self);
                    Some(Err(explain_plaintext_reply(reply, deadline)))
                }
                Err(error) if is_timeout(&error) => None,
                Err(error) => Some(Err(explain_tls_error(error.into(), role))),
            }
        })?;
        finished.ok_or(CallError::TimedOut(timeout))??;
        self.tls = Some(Box::new(session));
        Ok(())
    }

    /// Performs the server's TLS handshake, after which [`Stream::peer_role`] is known. If the
    /// socket has a timeout, the whole handshake takes at most twice as long.
    ///
    /// On failure, the connection must be closed. If the peer's key or protocol was wrong, we have
    /// tried to tell it.
    pub fn accept_tls(&mut self, tls: &Tls) -> io::Result<()> {
        self.accept_tls_unless_busy(tls, || None)
    }

    /// Like [`Stream::accept_tls`], but calls `busy_message` once the ClientHello has arrived. If
    /// that returns a message, we reject the peer with BUSY instead of performing the key exchange.
    pub(crate) fn accept_tls_unless_busy(
        &mut self,
        tls: &Tls,
        busy_message: impl FnOnce() -> Option<String>,
    ) -> io::Result<()> {
        let session = self
            .await_client(tls, busy_message)
            .inspect_err(|_| self.linger())?;
        let certificate = session.peer_certificate().ok_or_else(no_key)?;
        self.peer_role = Some(tls.role_of(&certificate).ok_or_else(no_key)?);
        self.tls = Some(Box::new(session));
        Ok(())
    }

    fn await_client(
        &mut self,
        tls: &Tls,
        busy_message: impl FnOnce() -> Option<String>,
    ) -> io::Result<TlsSession> {
        let timeout = socket_timeout(&*self, Timeout::Recv)?;
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        let Some(hello) = ClientHello::read(self, deadline)? else {
            // This client has no secret, and wouldn't understand a TLS alert.
            // The client shows this message to its user, so "it" is the server.
            let message = "it requires a secret, and this side has none: set security.secret_file \
                           to the cluster's secret";
            self.reject_in_plaintext(Status::Denied, message)?;
            return Err(no_key());
        };
        if let Some(message) = busy_message() {
            self.reject_in_plaintext(Status::Busy, &message)?;
            return Err(io::Error::other(message));
        }
        let mut session = hello.answer(tls, self)?;
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            if let HandshakeStep::Done = session.continue_handshake(self.as_fd())? {
                return Ok(session);
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Sends an error reply to a peer with which we have no TLS session. The frame is neither
    /// encrypted nor authenticated. This doesn't block, because it fits in any socket buffer.
    pub(crate) fn reject_in_plaintext(&mut self, status: Status, message: &str) -> io::Result<()> {
        let mut reply = Vec::new();
        error_frame(&mut reply, Kind::Hello as u8, 0, status, message);
        self.write_all(&reply)
    }

    /// Returns the role whose key the peer presented in [`Stream::accept_tls`], or `None` if we
    /// haven't authenticated it.
    pub fn peer_role(&self) -> Option<Role> {
        self.peer_role
    }

    /// Returns the key with which the peer has authenticated, or `None` if the stream isn't
    /// encrypted.
    pub(crate) fn peer_key(&self) -> Option<PublicKey> {
        public_key_in(&self.tls.as_ref()?.peer_certificate()?).ok()
    }

    /// Drops the TLS session and continues on the bare socket. Both sides must do this at the same
    /// point of the conversation, with nothing in flight.
    ///
    /// # Errors
    /// `ConnectionAborted` if the TLS layer has already received another complete record or the
    /// start of a plaintext frame, which would be lost.
    pub fn stop_encrypting(&mut self) -> io::Result<()> {
        if self.has_buffered() {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the peer sent more bytes before the handshake had ended",
            ));
        }
        self.tls = None;
        Ok(())
    }
}

/// Builds the error for a server that answered our TLS handshake with a plaintext frame.
///
/// An overloaded server rejects connections with BUSY before any handshake, so we pass that on. Any
/// other frame means that the server doesn't expect TLS. We never continue without TLS, because
/// anyone could have forged the frame.
fn explain_plaintext_reply(mut reply: impl Read, deadline: Instant) -> CallError {
    let mut input = ReceiveBuffer::new(limits::MAX_MESSAGE);
    while matches!(input.fill(&mut reply), Ok(1..)) {
        match input.take() {
            // A reply that has arrived counts even after the deadline, since it names the problem.
            Ok(None) if Instant::now() >= deadline => break,
            Ok(None) => {}
            Ok(Some(frame)) if frame.header.status == Status::Busy as u16 => {
                return CallError::Rejected {
                    status: Status::Busy,
                    message: limits::decode_message(input.body(&frame)),
                };
            }
            Ok(Some(_)) | Err(_) => {
                return denied(
                    "it has no secret, and this side has one: set security.secret_file there too, \
                     or check the address",
                );
            }
        }
    }
    // We can't tell what an incomplete frame says, so let the caller try again.
    closed().into()
}
