//! A blocking TLS connection on top of a TCP socket.
//!
//! - A timeout covers an entire handshake or read, so a peer can't extend it by trickling bytes. On
//!   the server side, the watchdog enforces the timeouts by shutting the socket down.
//! - We treat a closed socket as end-of-file even if the peer sent no `close_notify`. This is safe
//!   because frames are length-prefixed, so the caller detects truncation.
//! - After an error, the connection must be closed.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_process::Descriptor;
use mcomp_wire::{Kind, MAGIC, Status, limits};
use rustix::net::{RecvFlags, recv};
use rustls::{ClientConnection, Connection, ServerConnection};

use super::Tls;
use super::certificates::server_name;
use crate::call_error::{closed, denied};
use crate::cancel::is_timeout;
use crate::frame::{ReceiveBuffer, error_frame};
use crate::socket::no_signal::{NoSignal, receive_error};
use crate::{CallError, Cancellation};

/// A connected socket with its TLS session.
#[derive(Debug)]
pub struct TlsStream {
    socket: Arc<Descriptor<TcpStream>>,
    session: Connection,
    /// Number of decrypted bytes that are waiting to be read from the TLS session.
    waiting: usize,
    /// Encrypted bytes that we have read from the socket but not yet passed to the TLS session.
    received: Received,
}

/// Buffers up to [`MAX_BYTES`] of encrypted input to save system calls. On its own, rustls would
/// read only 4 KiB at a time, which is a quarter of a full TLS record.
#[derive(Debug, Default)]
struct Received {
    buffer: Vec<u8>,
    unread: Range<usize>,
}

/// The initial size of the input buffer, which is enough for one small request or reply.
const FIRST_BYTES: usize = 4 << 10;

/// The maximum size of the input buffer, which is enough for two full TLS records.
const MAX_BYTES: usize = 33 << 10;

impl Received {
    /// Returns the unread bytes, first reading from the socket if there are none. An empty result
    /// means end-of-file.
    fn fill(&mut self, socket: &Descriptor<TcpStream>) -> io::Result<&[u8]> {
        while self.unread.is_empty() {
            // If the previous read filled the whole buffer, more data was probably waiting, so grow
            // the buffer.
            let is_small = self.unread.end == self.buffer.len();
            let len = if is_small && !self.buffer.is_empty() {
                MAX_BYTES
            } else {
                FIRST_BYTES
            };
            if self.buffer.len() < len {
                self.buffer.resize(len, 0);
            }
            match NoSignal(socket).read(&mut self.buffer) {
                Ok(0) => break,
                Ok(received) => self.unread = 0..received,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(&self.buffer[self.unread.clone()])
    }
}

impl Tls {
    /// Performs the client side of the TLS handshake within `timeout`. The server's certificate
    /// must match the host in `address`.
    pub(crate) fn connect(
        &self,
        socket: Arc<Descriptor<TcpStream>>,
        address: &str,
        timeout: Duration,
        cancellation: &Cancellation,
    ) -> Result<TlsStream, CallError> {
        let deadline = Instant::now() + timeout;
        let name = server_name(address).ok_or_else(|| {
            denied(format!(
                "there can be no certificate for the host in {address:?}: use a DNS name or an IP \
                 address"
            ))
        })?;
        let session = ClientConnection::new(self.client.clone(), name).map_err(tls_error)?;
        let mut stream = TlsStream {
            socket,
            session: session.into(),
            waiting: 0,
            received: Received::default(),
        };
        stream.flush()?;
        // Peek at the first byte to detect a server that replies with a plaintext frame.
        let mut first = [0];
        let peeked = stream.in_steps(deadline, timeout, cancellation, |stream| {
            peek(&stream.socket, &mut first)
        })?;
        let is_plain_frame = peeked == 1 && first[0] == MAGIC[0];
        if is_plain_frame {
            return Err(stream.plain_reply(deadline, timeout));
        }
        while stream.session.is_handshaking() {
            if !stream.in_steps(deadline, timeout, cancellation, TlsStream::receive)? {
                return Err(closed().into());
            }
        }
        Ok(stream)
    }

    /// Creates the server side of a TLS connection, without starting the handshake yet.
    pub(crate) fn accept(&self, socket: Arc<Descriptor<TcpStream>>) -> io::Result<TlsStream> {
        let session = ServerConnection::new(self.server.clone()).map_err(tls_error)?;
        Ok(TlsStream {
            socket,
            session: session.into(),
            waiting: 0,
            received: Received::default(),
        })
    }
}

impl TlsStream {
    pub(crate) fn socket(&self) -> &Arc<Descriptor<TcpStream>> {
        &self.socket
    }

    /// Whether we have buffered input, decrypted or not, that polling the socket wouldn't reveal.
    pub(crate) fn has_bytes(&self) -> bool {
        self.waiting > 0 || !self.received.unread.is_empty()
    }

    /// Discards buffered input, or else reads and discards raw bytes from the socket without
    /// waiting for a complete TLS record. The stream can't be read normally afterwards.
    pub(crate) fn discard(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let thrown =
            std::mem::take(&mut self.waiting) + std::mem::take(&mut self.received.unread).len();
        if thrown > 0 {
            Ok(thrown)
        } else {
            NoSignal(&self.socket).read(buffer)
        }
    }

    /// Performs the server side of the TLS handshake. On failure, we tell the peer why, using a
    /// plaintext error frame if it doesn't speak TLS.
    pub(crate) fn handshake(&mut self) -> io::Result<()> {
        let result = self.try_handshake();
        if result.is_err() {
            // An error means that the peer has already disconnected.
            let _ = self.socket.shutdown(Shutdown::Write);
        }
        result
    }

    fn try_handshake(&mut self) -> io::Result<()> {
        let mut first = [0];
        if peek(&self.socket, &mut first)? == 1 && first[0] == MAGIC[0] {
            let mut out = Vec::new();
            let message = "it requires TLS: name certificates in mcomp.cfg here too ([security] \
                           tls_ca, tls_cert, tls_key)";
            error_frame(&mut out, Kind::Hello as u8, 0, Status::Denied, message);
            NoSignal(&self.socket).write_all(&out)?;
            return Err(tls_error(rustls::Error::General(
                "the peer does not use TLS".into(),
            )));
        }
        while self.session.is_handshaking() {
            if !self.receive()? {
                return Err(closed());
            }
        }
        Ok(())
    }

    /// Sends `close_notify`, if the handshake is complete.
    pub(crate) fn say_goodbye(&mut self) {
        if !self.session.is_handshaking() {
            self.session.send_close_notify();
            // Ignore errors, because our peers don't require a `close_notify`.
            let _ = self.flush();
        }
    }

    // The read and write functions are marked `#[cold]` to keep the callers' plaintext paths as
    // short as in a build without TLS. The extra call is negligible compared with encrypting a
    // record.

    #[cold]
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_vectored(&mut [IoSliceMut::new(buffer)])
    }

    #[cold]
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    #[cold]
    pub(crate) fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        self.wait_for_bytes()?;
        let mut all = 0;
        for buffer in buffers {
            let mut at = 0;
            while at < buffer.len() && self.waiting > 0 {
                let count = self.session.reader().read(&mut buffer[at..])?;
                self.waiting = if count == 0 {
                    0
                } else {
                    self.waiting.saturating_sub(count)
                };
                at += count;
                all += count;
            }
        }
        Ok(all)
    }

    /// Encrypts and sends as much of `parts` as the TLS session accepts. If the socket times out,
    /// the unsent data still counts as written: it stays buffered until the next write or
    /// [`TlsStream::flush`].
    #[cold]
    pub(crate) fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.flush()?;
        let taken = self.session.writer().write_vectored(parts)?;
        match self.flush() {
            Err(error) if !is_timeout(&error) => Err(error),
            _ => Ok(taken),
        }
    }

    /// Blocks until decrypted data is available or the stream has ended.
    fn wait_for_bytes(&mut self) -> io::Result<()> {
        let mut deadline = None;
        while self.waiting == 0 {
            if !self.receive()? || self.waiting > 0 {
                break;
            }
            if !self.received.unread.is_empty() {
                continue;
            }
            // Only part of a TLS record has arrived. Apply the socket's timeout to the record as a
            // whole, so that a peer can't keep us waiting by trickling bytes.
            let Some(limit) = self.socket.read_timeout()? else {
                continue;
            };
            let now = Instant::now();
            let deadline = *deadline.get_or_insert(now + limit);
            if now >= deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
        Ok(())
    }

    /// Passes one batch of input to the TLS session and processes its records. Returns false at
    /// end-of-file.
    fn receive(&mut self) -> io::Result<bool> {
        let mut bytes = self.received.fill(&self.socket)?;
        let taken = self.session.read_tls(&mut bytes)?;
        self.received.unread.start += taken;
        let state = self.session.process_new_packets();
        // Flush before checking for an error, so that the peer receives the TLS alert that explains
        // it.
        let sent = self.flush();
        let state = state.map_err(tls_error)?;
        sent?;
        self.waiting = state.plaintext_bytes_to_read();
        Ok(taken > 0 && !state.peer_has_closed())
    }

    /// Writes all of the TLS session's pending output to the socket.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        while self.session.wants_write() {
            match self.session.write_tls(&mut NoSignal(&self.socket)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Calls `read` repeatedly until it completes, `deadline` passes, or the application cancels
    /// the call. If the call can be cancelled, each attempt blocks for at most one cancellation
    /// polling interval. `timeout` is used only in the error.
    fn in_steps<T>(
        &mut self,
        deadline: Instant,
        timeout: Duration,
        cancellation: &Cancellation,
        mut read: impl FnMut(&mut TlsStream) -> io::Result<T>,
    ) -> Result<T, CallError> {
        let result = cancellation.wait(deadline, |time| {
            let result = self
                .socket
                .set_read_timeout(Some(time.max(Duration::from_millis(1))))
                .and_then(|()| read(self));
            match result {
                Err(error) if is_timeout(&error) => None,
                result => Some(result),
            }
        })?;
        Ok(result.ok_or(CallError::TimedOut(timeout))??)
    }

    /// Sets the socket's read timeout to the time left until `deadline`, or fails if none is left.
    /// `timeout` is used only in the error.
    fn wait_at_most(&self, deadline: Instant, timeout: Duration) -> Result<(), CallError> {
        match deadline.checked_duration_since(Instant::now()) {
            Some(left) if !left.is_zero() => Ok(self.socket.set_read_timeout(Some(left))?),
            _ => Err(CallError::TimedOut(timeout)),
        }
    }

    /// Builds the error for a server that answered our TLS handshake with a plaintext frame.
    ///
    /// An overloaded server rejects connections with a plaintext BUSY reply, so we pass that on. We
    /// don't trust any other plaintext reply, because anyone could have forged it, and just report
    /// that the server doesn't use TLS.
    fn plain_reply(&mut self, deadline: Instant, timeout: Duration) -> CallError {
        let mut input = ReceiveBuffer::new(limits::MAX_MESSAGE);
        let reply = loop {
            match input.take() {
                Ok(Some(frame)) => break Some(frame),
                Err(_) => break None,
                Ok(None) => {}
            }
            if self.wait_at_most(deadline, timeout).is_err()
                || !matches!(input.fill(&mut NoSignal(&self.socket)), Ok(1..))
            {
                break None;
            }
        };
        if let Some(frame) =
            reply.filter(|frame| Status::from_wire(frame.header.status) == Status::Busy)
        {
            return CallError::Rejected {
                status: Status::Busy,
                message: limits::decode_message(input.body(&frame)),
            };
        }
        denied(
            "it does not use TLS, and this side has certificates: name some in its mcomp.cfg too \
             ([security] tls_ca, tls_cert, tls_key), or none here",
        )
    }
}

/// Waits for data to arrive and copies it to `into`, without consuming it from the socket.
fn peek(socket: &Descriptor<TcpStream>, into: &mut [u8]) -> io::Result<usize> {
    loop {
        match recv(socket, &mut *into, RecvFlags::PEEK)
            .map_err(|errno| receive_error(socket, errno))
        {
            Ok((_, received)) => return Ok(received),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn tls_error(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
