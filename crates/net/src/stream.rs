//! [`Stream`], a connected TCP or Unix socket with optional TLS, and [`Endpoint`], its address
//! type.

use std::fmt;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_process::Descriptor;
use mcomp_wire::Role;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recv, recvmsg, sendmsg,
};
use socket2::{SockAddr, Socket};

use crate::Cancellation;
use crate::socket::dial;
use crate::socket::no_signal::{NoSignal, NoWait, receive_error};
use crate::socket::state::{SocketState, WriteProgress};
use crate::tls::TlsSession;

pub(crate) mod dead_path;
pub(crate) mod deadline;
mod tls_handshake;

/// An address to connect to or listen on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Endpoint {
    /// A TCP address in the form `host:port`.
    Tcp(String),
    /// A Unix socket name in the abstract namespace. It has no file, and disappears when its
    /// process exits.
    Unix(String),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Tcp(address) => f.write_str(address),
            Endpoint::Unix(name) => write!(f, "@{name}"),
        }
    }
}

/// How long we keep draining a socket after sending our last frame, to give the peer time to read
/// that frame and disconnect.
const LINGER: Duration = Duration::from_millis(200);

/// A connected socket. Several handles can share it (see [`Stream::handle`]), and it is closed when
/// the last one is dropped.
///
/// A stream starts out unencrypted. [`Stream::connect_tls`] and [`Stream::accept_tls`] turn on TLS.
#[derive(Debug)]
pub struct Stream {
    socket: Arc<Descriptor<Socket>>,
    is_unix: bool,
    /// Set while the connection is encrypted.
    tls: Option<Box<TlsSession>>,
    peer_role: Option<Role>,
    /// The user of a local TCP peer, if the accept loop has already found it.
    pub(crate) peer_user: Option<u32>,
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Stream {
        Stream::tcp(Socket::from(socket).into())
    }
}

impl From<UnixStream> for Stream {
    fn from(socket: UnixStream) -> Stream {
        Stream::unix(Socket::from(socket).into())
    }
}

impl Stream {
    pub(crate) fn tcp(socket: Descriptor<Socket>) -> Stream {
        Stream {
            socket: Arc::new(socket),
            is_unix: false,
            tls: None,
            peer_role: None,
            peer_user: None,
        }
    }

    fn unix(socket: Descriptor<Socket>) -> Stream {
        Stream {
            is_unix: true,
            ..Stream::tcp(socket)
        }
    }

    /// Connects to `endpoint` within `timeout`. If a host name resolves to several addresses, they
    /// are all tried.
    pub fn connect(endpoint: &Endpoint, timeout: Duration) -> io::Result<Stream> {
        let deadline = Instant::now() + timeout;
        let never = Cancellation::default();
        match endpoint {
            Endpoint::Tcp(address) => {
                let found = crate::resolve(address, deadline, &never)?;
                dial::tcp(found, deadline, &never).map(Stream::tcp)
            }
            Endpoint::Unix(name) => dial::unix(name, deadline, &never).map(Stream::unix),
        }
    }

    /// Whether this is a Unix socket, as opposed to TCP.
    pub fn is_unix(&self) -> bool {
        self.is_unix
    }

    /// Whether reads and writes currently go through TLS.
    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns another handle to the same socket, which lets another thread shut it down or check
    /// its state. This doesn't use an extra file descriptor.
    ///
    /// The handle bypasses TLS. To write from another thread, use [`Stream::sender`].
    pub fn handle(&self) -> Stream {
        Stream {
            socket: Arc::clone(&self.socket),
            tls: None,
            ..*self
        }
    }

    /// Returns a handle through which another thread can write, even while this one is blocked
    /// reading. The caller must ensure that only one thread writes at a time, and must not read
    /// from the new handle.
    pub fn sender(&self) -> Stream {
        Stream {
            tls: self.tls.as_ref().map(|tls| Box::new(tls.sender())),
            ..self.handle()
        }
    }

    /// Whether this process opened the socket and its file descriptor still refers to it. This is
    /// false in a forked child, or if the application has closed the descriptor behind our back.
    /// See [`Descriptor::is_own`].
    pub fn is_own(&self) -> bool {
        self.socket.is_own()
    }

    /// Checks that the file descriptor is still ours, and returns whether it is usable. In a forked
    /// child, this saves repeating the check before every operation until [`Stream::end_call`]. See
    /// [`Descriptor::begin_call`].
    #[inline]
    pub fn begin_call(&self) -> bool {
        self.socket.begin_call()
    }

    /// Marks the end of the library call that [`Stream::begin_call`] started. A forked child goes
    /// back to checking the file descriptor before every operation.
    #[inline]
    pub fn end_call(&self) {
        self.socket.end_call();
    }

    /// Shuts the socket down in both directions, which wakes any thread that is blocked reading or
    /// writing.
    pub fn shutdown(&self) {
        if self.is_own() {
            // An error means that the peer has already closed the connection.
            let _ = self.socket.shutdown(Shutdown::Both);
        }
    }

    /// Makes closing a TCP socket reset the connection and discard any unsent data. Otherwise the
    /// kernel would keep retransmitting that data, even after this process has exited.
    pub fn discard_on_close(&self) {
        if !self.is_unix && self.is_own() {
            // If this fails, the connection is already gone, and so is its data.
            let _ = self.socket.set_linger(Some(Duration::ZERO));
        }
    }

    /// Shuts down the sending direction, without blocking. The peer can read everything that we
    /// have sent, followed by end-of-file.
    pub fn finish_writing(&self) {
        if let Some(tls) = &self.tls {
            tls.send_close_notify(self.as_fd());
        }
        let _ = self.socket.shutdown(Shutdown::Write);
    }

    /// Shuts down the receiving direction, which wakes any thread that is blocked reading. Sending
    /// is unaffected.
    pub fn finish_reading(&self) {
        let _ = self.socket.shutdown(Shutdown::Read);
    }

    /// Prepares to close the connection after our last frame. This shuts down the sending
    /// direction, and discards input until the peer disconnects or about 200 ms have passed.
    /// Closing a socket that has unread input resets the connection, which can discard what we
    /// sent.
    pub fn linger(&self) {
        self.finish_writing();
        if self.set_timeout(Some(LINGER)).is_err() {
            return;
        }
        let deadline = Instant::now() + LINGER;
        let mut unread = [0; 4096];
        while Instant::now() < deadline {
            if let Ok(0) | Err(_) = NoSignal(self).read(&mut unread) {
                break;
            }
        }
    }

    /// Limits how long one read or write may block.
    pub fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        set_socket_timeout(self, Timeout::Recv, timeout)?;
        Ok(set_socket_timeout(self, Timeout::Send, timeout)?)
    }

    /// Sets how long sent data can remain unacknowledged before the connection fails
    /// (`TCP_USER_TIMEOUT`). Does nothing for Unix sockets.
    ///
    /// Without this limit, the kernel keeps retransmitting with exponential backoff. After a
    /// one-minute network outage, it could take another minute to notice that the network is back.
    pub fn set_tcp_user_timeout(&self, max: Duration) -> io::Result<()> {
        if self.is_unix {
            return Ok(());
        }
        self.socket.set_tcp_user_timeout(Some(max))
    }

    /// Sets the send buffer size of a Unix socket, up to the system's limit. Does nothing for TCP,
    /// where the kernel tunes the buffer automatically.
    pub fn set_unix_send_buffer(&self, bytes: usize) -> io::Result<()> {
        if !self.is_unix {
            return Ok(());
        }
        self.socket.set_send_buffer_size(bytes)
    }

    /// Frees the buffer that the TLS layer has allocated for large reads, unless it is in use. That
    /// buffer is about as large as the largest read, up to [`crate::tls::BATCH_BYTES`].
    pub fn shrink(&mut self) {
        if let Some(tls) = &mut self.tls {
            tls.shrink();
        }
    }

    /// Whether the TLS layer has decrypted input that we haven't read yet. Check this before
    /// calling poll(2) on the socket, which doesn't know about that input.
    pub fn has_buffered(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_buffered())
    }

    /// Whether a read would block although poll(2) has reported the socket as readable. This
    /// happens with TLS if only part of a record or a key update has arrived.
    pub fn is_spurious_wakeup(&mut self) -> bool {
        self.is_encrypted() && self.socket_state() == SocketState::Empty
    }

    /// Returns what a read would find, without blocking or consuming any data.
    pub fn socket_state(&mut self) -> SocketState {
        let socket = self.socket.as_fd();
        if let Some(tls) = &mut self.tls {
            return tls.socket_state(socket);
        }
        match recv(socket, &mut [0u8; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
            Ok((_, 1..)) => SocketState::Readable,
            Err(Errno::AGAIN | Errno::INTR) => SocketState::Empty,
            Ok(_) | Err(_) => SocketState::Closed,
        }
    }

    /// Whether a small write would succeed without blocking. The kernel reports a socket as
    /// writable only when much of its send buffer is free: about a third for TCP, and three
    /// quarters for a Unix socket.
    pub fn has_room(&self) -> bool {
        let mut events = [PollFd::new(self, PollFlags::OUT)];
        poll(&mut events, Some(&Timespec::default())).is_ok()
            && events[0].revents().contains(PollFlags::OUT)
    }

    /// Whether the peer has closed its sending direction or the connection has failed, even if
    /// unread data remains. Never blocks.
    pub fn has_ended(&self) -> bool {
        let flags = PollFlags::RDHUP;
        let mut events = [PollFd::new(self, flags)];
        // A failed `poll`, for example one that a signal has interrupted, tells us nothing about
        // the peer, so we assume that it is still connected.
        poll(&mut events, Some(&Timespec::default())).is_ok()
            && events[0]
                .revents()
                .intersects(flags | PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL)
    }

    /// Describes the peer's address for logs and error messages.
    pub fn peer(&self) -> String {
        if self.is_unix {
            return "unix".to_owned();
        }
        self.peer_addr()
            .map_or_else(|_| "gone".to_owned(), |peer| peer.to_string())
    }

    /// Writes as much of `parts` as the socket accepts without blocking. This may modify `parts`.
    pub fn write_now(&self, parts: &mut [IoSlice<'_>]) -> io::Result<WriteProgress> {
        if let Some(tls) = &self.tls {
            return tls.write_now(self.as_fd(), parts);
        }
        let taken = match NoWait(self).write_vectored(parts) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            sent => sent?,
        };
        if taken == parts.iter().map(|part| part.len()).sum() {
            Ok(WriteProgress::Done)
        } else {
            Ok(WriteProgress::Blocked { taken })
        }
    }

    /// Returns the socket if it can pass file descriptors, which requires an unencrypted Unix
    /// socket.
    fn socket_for_files(&self) -> io::Result<BorrowedFd<'_>> {
        let socket = self.plaintext_socket().filter(|_| self.is_unix);
        socket.ok_or_else(|| io::ErrorKind::Unsupported.into())
    }

    /// Writes all of `bytes` to a Unix socket, and passes the file descriptor `file` along with the
    /// first byte.
    pub fn write_with_file(&mut self, bytes: &[u8], file: BorrowedFd<'_>) -> io::Result<()> {
        let socket = self.socket_for_files()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let files = [file];
        let mut with = SendAncillaryBuffer::new(&mut space);
        assert!(
            with.push(SendAncillaryMessage::ScmRights(&files)),
            "there is space for one"
        );
        let sent = sendmsg(
            socket,
            &[IoSlice::new(bytes)],
            &mut with,
            SendFlags::NOSIGNAL,
        )?;
        self.write_all(&bytes[sent..])
    }

    /// Reads once from a Unix socket. If a file descriptor was passed along with the data, it is
    /// stored in `file`.
    pub(crate) fn read_with_file(
        &self,
        buffer: &mut [u8],
        file: &mut Option<OwnedFd>,
    ) -> io::Result<usize> {
        let socket = self.socket_for_files()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut with = RecvAncillaryBuffer::new(&mut space);
        let received = recvmsg(
            socket,
            &mut [IoSliceMut::new(buffer)],
            &mut with,
            RecvFlags::CMSG_CLOEXEC,
        );
        let received = received.map_err(|errno| receive_error(socket, errno))?;
        for message in with.drain() {
            if let RecvAncillaryMessage::ScmRights(files) = message {
                for received in files {
                    *file = Some(received);
                }
            }
        }
        Ok(received.bytes)
    }

    /// Returns the raw socket if the caller can write to it directly. Returns `None` for TLS, where
    /// all data must go through the encryption layer.
    pub fn plaintext_socket(&self) -> Option<BorrowedFd<'_>> {
        self.tls.is_none().then(|| self.as_fd())
    }

    /// Returns the local and the peer address of a TCP connection, or `None` for a Unix socket.
    pub fn addresses(&self) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
        if self.is_unix {
            return Ok(None);
        }
        let local = ip_address(&self.socket.local_addr()?)?;
        Ok(Some((local, self.peer_addr()?)))
    }

    /// Returns the peer's address. Fails for a Unix socket.
    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        ip_address(&self.socket.peer_addr()?)
    }
}

fn ip_address(address: &SockAddr) -> io::Result<SocketAddr> {
    address
        .as_socket()
        .ok_or_else(|| io::ErrorKind::Unsupported.into())
}

/// Exposes the underlying socket, for example for poll(2).
impl AsFd for Stream {
    #[inline]
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Read for Stream {
    #[inline]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => tls.read(self.socket.as_fd(), &mut [IoSliceMut::new(buffer)]),
            None => NoSignal(&self.socket).read(buffer),
        }
    }

    #[inline]
    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => tls.read(self.socket.as_fd(), buffers),
            None => NoSignal(&self.socket).read_vectored(buffers),
        }
    }
}

impl Write for Stream {
    #[inline(always)]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.write(self.as_fd(), &[IoSlice::new(bytes)]),
            None => NoSignal(&self.socket).write(bytes),
        }
    }

    #[inline]
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.write(self.as_fd(), parts),
            None => NoSignal(&self.socket).write_vectored(parts),
        }
    }

    /// Sends any data that a timed-out or non-blocking write has left queued in the TLS layer.
    #[inline]
    fn flush(&mut self) -> io::Result<()> {
        match &self.tls {
            Some(tls) => tls.flush(self.as_fd()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use socket2::{Domain, SockRef, Type};

    use super::*;
    use crate::socket::no_signal::MAX_PARTS;

    #[test]
    fn the_end_is_seen_despite_unread_bytes() {
        let (near, far) = UnixStream::pair().unwrap();
        let mut near = Stream::from(near);
        let mut far = Stream::from(far);
        assert!(!near.has_ended());
        far.write_all(b"last words").unwrap();
        assert!(!near.has_ended() && near.socket_state() == SocketState::Readable);
        far.finish_writing();
        assert!(near.has_ended() && near.socket_state() == SocketState::Readable);
    }

    #[test]
    fn write_now_does_not_block() {
        let (near, mut far) = UnixStream::pair().unwrap();
        let near = Stream::from(near);
        let bytes = vec![7; 64 << 20];
        let write = |bytes| near.write_now(&mut [IoSlice::new(bytes)]).unwrap();
        let WriteProgress::Blocked { taken: taken @ 1.. } = write(&bytes) else {
            panic!("the socket accepts only a part");
        };
        assert_eq!(write(&bytes), WriteProgress::Blocked { taken: 0 });
        far.read_exact(&mut vec![0; taken]).unwrap();
        assert_eq!(write(b"more"), WriteProgress::Done);
        let (near, _far) = UnixStream::pair().unwrap();
        let mut parts = vec![IoSlice::new(b"x"); MAX_PARTS + 1];
        assert_eq!(
            Stream::from(near).write_now(&mut parts).unwrap(),
            WriteProgress::Blocked { taken: MAX_PARTS },
            "the kernel accepts no more"
        );
    }

    #[test]
    fn a_stream_can_send_after_it_has_finished_reading() {
        let (near, far) = UnixStream::pair().unwrap();
        let mut near = Stream::from(near);
        let mut far = Stream::from(far);
        near.finish_reading();
        assert_eq!(near.read(&mut [0]).unwrap(), 0);
        assert!(!far.has_ended());
        near.write_all(b"x").unwrap();
        assert_eq!(far.read(&mut [0]).unwrap(), 1);
    }

    #[test]
    fn set_unconfirmed_sets_the_tcp_user_timeout() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let handle = socket.try_clone().unwrap();
        Stream::from(socket)
            .set_tcp_user_timeout(Duration::from_secs(2))
            .unwrap();
        assert_eq!(
            SockRef::from(&handle).tcp_user_timeout().unwrap(),
            Some(Duration::from_secs(2))
        );
        Stream::from(UnixStream::pair().unwrap().0)
            .set_tcp_user_timeout(Duration::from_secs(2))
            .unwrap();
    }

    #[test]
    fn connecting_to_a_frozen_unix_listener_times_out() {
        let name = format!("mcomp-net-frozen.{}", std::process::id());
        let frozen = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        let address = SockAddr::unix(format!("\0{name}")).unwrap();
        frozen.bind(&address).unwrap();
        frozen.listen(0).unwrap();
        let endpoint = Endpoint::Unix(name);
        let limit = Duration::from_millis(50);
        let connected: Vec<_> = (0..3).map(|_| Stream::connect(&endpoint, limit)).collect();
        assert!(
            connected[0].is_ok(),
            "the queue has space for the first one: {connected:?}"
        );
        let last = connected[2].as_ref().unwrap_err();
        assert_eq!(last.kind(), io::ErrorKind::WouldBlock, "{last}");
    }
}
