//! Encrypts and decrypts the bytes of one connection.
//!
//! One thread reads from a connection, but another thread may have to write to it meanwhile, for
//! example to send a deferred reply. The rustls state is therefore behind a mutex, which we never
//! hold during a blocking system call:
//!
//! - A reader blocks in `recv` on its own buffer, and takes the lock only to decrypt.
//! - A writer encrypts and sends without blocking while it holds the lock. rustls keeps whatever
//!   the socket doesn't accept, and the writer then waits in `poll` without the lock.
//!
//! The socket's state says little about what a read would do. A readable socket may contain only
//! part of a record or a key update, and decrypted bytes may be waiting although the socket is
//! empty. Ask [`TlsSession::socket_state`] instead.
//!
//! A forked child must never send on an inherited session. It would reuse its parent's nonces,
//! which breaks AES-GCM. The socket's [`Descriptor`](mcomp_process::Descriptor) prevents this,
//! because it makes every system call of the child fail.
//!
//! We report a closed socket as end-of-file even if the peer sent no `close_notify`. This is safe
//! because frames are length-prefixed, so the caller detects truncation.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Instant;

use mcomp_wire::MAGIC;
use parking_lot::Mutex;
use rustix::event::PollFlags;
use rustix::net::sockopt::{Timeout, socket_timeout};
use rustls::Connection;
use rustls::pki_types::CertificateDer;

use super::io_error;
use crate::call_error::closed;
use crate::copy_speed::{PAGE, mid_page_offset, spacers};
use crate::socket::no_signal::{NoSignal, NoWait, poll_through_signals};
use crate::socket::state::{SocketState, WriteProgress};

/// The most bytes that we encrypt for one `send`, or receive in one `recv`. Larger batches would
/// save system calls, but no longer fit in the CPU's cache.
pub const BATCH_BYTES: usize = 128 << 10;

/// The smallest receive buffer, which is enough for a handshake or a small request.
const MIN_BUFFER_BYTES: usize = 4 << 10;

/// A receive buffer above this size is only needed for large frames.
const LARGE_BUFFER_BYTES: usize = 32 << 10;

/// We abort a handshake that hasn't finished after this many received bytes. Ours need less than
/// 1 KiB, and a ClientHello with post-quantum key shares about 2 KiB. rustls itself would let a
/// stranger make us parse and store 64 KiB per message.
const MAX_HANDSHAKE_BYTES: usize = 8 << 10;

/// A TLS session. It doesn't own its socket, so the caller passes the same one to every method.
/// After an error other than a timeout, the connection must be closed.
#[derive(Debug)]
pub(crate) struct TlsSession {
    /// Shared with the handles from [`TlsSession::sender`]. This is a leaf lock.
    connection: Arc<Mutex<Connection>>,
    input: Input,
    /// The number of bytes that we received during the handshake.
    handshake_bytes: usize,
}

/// The receiving side of a session, which only the reading thread uses.
///
/// Invariant: `unread` is empty unless `has_plaintext` or `end` is set. So if there is nothing to
/// read, polling the socket tells us when that might change.
#[derive(Debug, Default)]
struct Input {
    /// Receives ciphertext from the socket. On its own, rustls would read only 4 KiB at a time.
    buffer: Vec<u8>,
    /// The size of the caller's buffers in its latest `read`. We grow `buffer` no further, so that
    /// a connection with small frames stays small.
    wanted: usize,
    /// The part of `buffer` that we haven't passed to rustls yet.
    unread: Range<usize>,
    /// Whether decrypted bytes are waiting in rustls.
    has_plaintext: bool,
    /// Set once no more plaintext can arrive: `Ok` if the peer closed the connection, and `Err` if
    /// TLS failed. We report this only after the plaintext that preceded it has been read.
    end: Option<Result<(), rustls::Error>>,
}

/// The result of [`TlsSession::continue_handshake`].
#[derive(Debug)]
pub(crate) enum HandshakeStep {
    /// We need more bytes from the peer.
    Pending,
    /// The handshake has succeeded on this side.
    Done,
    /// The peer sent these bytes, which start like one of our frames, instead of a TLS record.
    Plaintext(Vec<u8>),
}

impl TlsSession {
    /// Wraps a connection that has received `handshake_bytes` of its handshake so far.
    pub(super) fn new(mut connection: Connection, handshake_bytes: usize) -> TlsSession {
        connection.set_buffer_limit(Some(BATCH_BYTES));
        TlsSession {
            connection: Arc::new(Mutex::new(connection)),
            input: Input::default(),
            handshake_bytes,
        }
    }

    /// Returns a second handle to this session, which must only be used for writing.
    pub(crate) fn sender(&self) -> TlsSession {
        TlsSession {
            connection: Arc::clone(&self.connection),
            input: Input::default(),
            handshake_bytes: 0,
        }
    }

    /// Sends our pending handshake messages, then waits for one batch of bytes from the peer and
    /// processes it. If the wait times out, the caller can simply call this again.
    pub(crate) fn continue_handshake(
        &mut self,
        socket: BorrowedFd<'_>,
    ) -> io::Result<HandshakeStep> {
        self.flush(socket)?;
        self.input.receive(NoSignal(socket))?;
        let received = &self.input.buffer[self.input.unread.clone()];
        if self.handshake_bytes == 0 && received.first() == Some(&MAGIC[0]) {
            return Ok(HandshakeStep::Plaintext(received.to_vec()));
        }
        self.handshake_bytes += received.len();
        self.decrypt();
        if !self.connection.lock().is_handshaking() {
            self.flush(socket)?;
            return Ok(HandshakeStep::Done);
        }
        if self.input.end.is_some() {
            self.check_failure(socket)?;
            return Err(closed());
        }
        check_handshake_size(self.handshake_bytes)?;
        Ok(HandshakeStep::Pending)
    }

    /// Returns the certificate with which the peer has authenticated.
    pub(crate) fn peer_certificate(&self) -> Option<CertificateDer<'static>> {
        self.connection.lock().peer_certificates()?.first().cloned()
    }

    /// Whether a read would return without touching the socket.
    pub(crate) fn has_buffered(&self) -> bool {
        self.input.has_plaintext || self.input.end.is_some()
    }

    /// Decrypts whatever has arrived, without blocking, and returns what a read would find.
    pub(crate) fn socket_state(&mut self, socket: BorrowedFd<'_>) -> SocketState {
        while !self.has_buffered() {
            match self.input.receive(NoWait(socket)) {
                Ok(()) => self.decrypt(),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return SocketState::Empty,
                Err(_) => return SocketState::Closed,
            }
        }
        if self.input.has_plaintext {
            SocketState::Readable
        } else {
            SocketState::Closed
        }
    }

    /// Frees a large receive buffer, unless it contains unread bytes.
    pub(crate) fn shrink(&mut self) {
        if self.input.unread.is_empty() && self.input.is_large() {
            self.input.buffer = Vec::new();
            self.input.wanted = 0;
            self.input.unread = 0..0;
        }
    }

    /// Blocks until there is plaintext, and fills `buffers` with as much as has arrived. Returns 0
    /// at end-of-file.
    pub(crate) fn read(
        &mut self,
        socket: BorrowedFd<'_>,
        buffers: &mut [IoSliceMut<'_>],
    ) -> io::Result<usize> {
        self.input.wanted = buffers.iter().map(|buffer| buffer.len()).sum();
        self.wait_for_plaintext(socket)?;
        if !self.input.has_plaintext {
            self.check_failure(socket)?;
            return Ok(0);
        }
        let mut connection = self.connection.lock();
        let mut total = 0;
        for buffer in buffers {
            let mut filled = 0;
            while filled < buffer.len() && self.input.has_plaintext {
                filled += connection.reader().read(&mut buffer[filled..])?;
                self.input.decrypt(&mut connection);
            }
            total += filled;
        }
        Ok(total)
    }

    /// Blocks until there is plaintext or the stream has ended. The socket's timeout covers the
    /// whole wait, so that a peer can't extend it by trickling the bytes of a record.
    fn wait_for_plaintext(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let began = Instant::now();
        while !self.has_buffered() {
            self.input.receive(NoSignal(socket))?;
            self.decrypt();
            if !self.has_buffered()
                && let Some(timeout) = socket_timeout(socket, Timeout::Recv)?
            {
                let left = timeout.saturating_sub(began.elapsed());
                if left.is_zero() || !poll_through_signals(socket, PollFlags::IN, Some(left))? {
                    return Err(ErrorKind::WouldBlock.into());
                }
            }
        }
        Ok(())
    }

    fn decrypt(&mut self) {
        self.input.decrypt(&mut self.connection.lock());
    }

    /// If TLS has failed, tries to send the alert that tells the peer why, and returns the error.
    fn check_failure(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let Some(Err(error)) = &self.input.end else {
            return Ok(());
        };
        let _ = send_now(&mut self.connection.lock(), socket);
        Err(io_error(error.clone()))
    }

    /// Encrypts and sends up to [`BATCH_BYTES`] of `parts`, and returns the number of bytes taken.
    /// If the socket times out, the unsent bytes still count as written: they stay queued until the
    /// next write or [`TlsSession::flush`].
    pub(crate) fn write(&self, socket: BorrowedFd<'_>, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.flush(socket)?;
        let taken = self.connection.lock().writer().write_vectored(parts)?;
        match self.flush(socket) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(taken),
        }
    }

    /// Encrypts and sends `parts` until the socket is full, without blocking.
    pub(crate) fn write_now(
        &self,
        socket: BorrowedFd<'_>,
        mut parts: &mut [IoSlice<'_>],
    ) -> io::Result<WriteProgress> {
        let mut connection = self.connection.lock();
        let mut taken = 0;
        IoSlice::advance_slices(&mut parts, 0);
        while send_now(&mut connection, socket)? == WriteProgress::Done {
            if parts.is_empty() {
                return Ok(WriteProgress::Done);
            }
            let count = connection.writer().write_vectored(parts)?;
            if count == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            IoSlice::advance_slices(&mut parts, count);
            taken += count;
        }
        Ok(WriteProgress::Blocked { taken })
    }

    /// Blocks until the socket has accepted all queued records. Like a blocking `send`, this fails
    /// with `WouldBlock` if the socket accepts nothing for as long as its timeout.
    pub(crate) fn flush(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let mut has_timed_out = false;
        loop {
            let progress = send_now(&mut self.connection.lock(), socket)?;
            match progress {
                WriteProgress::Done => return Ok(()),
                WriteProgress::Blocked { taken: 0 } if has_timed_out => {
                    return Err(ErrorKind::WouldBlock.into());
                }
                WriteProgress::Blocked { .. } => {}
            }
            // `poll` reports a socket as writable only when much of its buffer is free. A slow
            // link might not get that far in time, so we try to send even after a timeout.
            let timeout = socket_timeout(socket, Timeout::Send)?;
            has_timed_out = !poll_through_signals(socket, PollFlags::OUT, timeout)?;
        }
    }

    /// Sends `close_notify` if the socket has room. Our own processes don't need it, but other TLS
    /// libraries report an error without it.
    pub(crate) fn send_close_notify(&self, socket: BorrowedFd<'_>) {
        let mut connection = self.connection.lock();
        connection.send_close_notify();
        let _ = send_now(&mut connection, socket);
    }
}

/// Fails if the peer has sent too many bytes without finishing its handshake.
pub(super) fn check_handshake_size(received_bytes: usize) -> io::Result<()> {
    if received_bytes > MAX_HANDSHAKE_BYTES {
        let message = format!("the handshake exceeds {MAX_HANDSHAKE_BYTES} bytes");
        return Err(io_error(rustls::Error::General(message)));
    }
    Ok(())
}

/// Sends queued records without blocking.
fn send_now(connection: &mut Connection, socket: BorrowedFd<'_>) -> io::Result<WriteProgress> {
    let mut taken = 0;
    while connection.wants_write() {
        match connection.write_tls(&mut NoWait(socket)) {
            Ok(count) => taken += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Ok(WriteProgress::Blocked { taken });
            }
            Err(error) => return Err(error),
        }
    }
    Ok(WriteProgress::Done)
}

impl Input {
    fn is_large(&self) -> bool {
        self.buffer.len() > LARGE_BUFFER_BYTES
    }

    /// Reads from the socket once, replacing the buffer's contents.
    fn receive(&mut self, mut socket: impl Read) -> io::Result<()> {
        let len = self.wanted.clamp(MIN_BUFFER_BYTES, BATCH_BYTES);
        if self.buffer.len() < len {
            let slack = if len > LARGE_BUFFER_BYTES { PAGE } else { 0 };
            self.buffer = vec![0; len + slack];
        }
        let start = if self.is_large() {
            mid_page_offset(&self.buffer)
        } else {
            0
        };
        let received = loop {
            match socket.read(&mut self.buffer[start..]) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        self.unread = start..start + received;
        if received == 0 {
            self.end = Some(Ok(()));
        }
        Ok(())
    }

    /// Passes ciphertext to rustls until that yields plaintext, which restores the invariant.
    fn decrypt(&mut self, connection: &mut Connection) {
        loop {
            let next = connection.reader().into_first_chunk();
            self.has_plaintext = next.is_ok_and(|bytes| !bytes.is_empty());
            if self.has_plaintext || self.end.is_some() || self.unread.is_empty() {
                return;
            }
            let mut ciphertext = &self.buffer[self.unread.clone()];
            let processed = match connection.read_tls(&mut ciphertext) {
                Ok(taken) => {
                    self.unread.start += taken;
                    let _spacers = self.is_large().then(spacers);
                    connection.process_new_packets()
                }
                // Reading from a slice fails only if a handshake message exceeds rustls's limit.
                Err(error) => Err(rustls::Error::General(error.to_string())),
            };
            match processed {
                Ok(state) if state.peer_has_closed() => self.end = Some(Ok(())),
                Ok(_) => {}
                Err(error) => self.end = Some(Err(error)),
            }
        }
    }
}
