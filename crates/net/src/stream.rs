//! [`Stream`], a common interface to connected TCP, TLS and Unix sockets, and [`Endpoint`], their
//! address type.

use std::fmt;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_process::Descriptor;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recv, recvmsg, send, sendmsg,
};
use socket2::SockRef;

use crate::socket::dial;
use crate::socket::no_signal::{MAX_PARTS, NoSignal, receive_error};
use crate::tls::{Tls, TlsStream};
use crate::{CallError, Cancellation};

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
#[derive(Debug)]
pub enum Stream {
    /// A plain TCP connection, with `TCP_NODELAY` set.
    Tcp(Arc<Descriptor<TcpStream>>),
    /// A Unix stream socket.
    Unix(Arc<Descriptor<UnixStream>>),
    /// A TCP connection encrypted with TLS.
    Tls(Box<TlsStream>),
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Stream {
        Stream::Tcp(Arc::new(socket.into()))
    }
}

impl From<UnixStream> for Stream {
    fn from(socket: UnixStream) -> Stream {
        Stream::Unix(Arc::new(socket.into()))
    }
}

/// What a read from a socket would currently find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketState {
    /// No data is available, so a read would block.
    Empty,
    /// Data is available to read.
    Readable,
    /// The connection has been closed or has failed.
    Closed,
}

/// Evaluates an expression with `$socket` bound to a [`Stream`]'s socket, whichever variant it is.
/// For TLS, this is the underlying TCP socket.
macro_rules! on {
    ($stream:expr, $socket:ident => $do:expr) => {
        match $stream {
            Stream::Tcp($socket) => $do,
            Stream::Unix($socket) => $do,
            Stream::Tls(tls) => {
                let $socket = tls.socket();
                $do
            }
        }
    };
}

impl Stream {
    /// Connects to `endpoint` within `timeout`. If a host name resolves to several addresses, they
    /// are all tried.
    pub fn connect(endpoint: &Endpoint, timeout: Duration) -> io::Result<Stream> {
        let deadline = Instant::now() + timeout;
        let never = Cancellation::default();
        match endpoint {
            Endpoint::Tcp(address) => {
                let found = dial::resolve(address, deadline, &never)?;
                dial::tcp(found, deadline, &never)
                    .map(Arc::new)
                    .map(Stream::Tcp)
            }
            Endpoint::Unix(name) => dial::unix(name, deadline, &never)
                .map(Arc::new)
                .map(Stream::Unix),
        }
    }

    /// Performs the client's TLS handshake within `timeout`, if this is a TCP connection and `tls`
    /// is set. Any other connection is returned unchanged.
    pub(crate) fn secure(
        self,
        tls: Option<&Tls>,
        endpoint: &Endpoint,
        timeout: Duration,
        cancellation: &Cancellation,
    ) -> Result<Stream, CallError> {
        match (self, tls, endpoint) {
            (Stream::Tcp(socket), Some(tls), Endpoint::Tcp(address)) => tls
                .connect(socket, address, timeout, cancellation)
                .map(Box::new)
                .map(Stream::Tls),
            (stream, ..) => Ok(stream),
        }
    }

    /// Performs the server's TLS handshake on an accepted connection, or does nothing if it doesn't
    /// use TLS. Call this before reading the first frame. On failure, we have already tried to tell
    /// the peer why.
    pub fn handshake(&mut self) -> io::Result<()> {
        let Stream::Tls(tls) = self else {
            return Ok(());
        };
        let done = tls.handshake();
        if done.is_err() {
            self.drain();
        }
        done
    }

    /// Returns another handle to the same socket, which lets another thread shut it down or check
    /// its state. This doesn't use an extra file descriptor.
    ///
    /// For TLS, the handle refers to the underlying TCP socket, so don't read or write through it.
    pub fn handle(&self) -> Stream {
        match self {
            Stream::Tcp(socket) => Stream::Tcp(Arc::clone(socket)),
            Stream::Tls(tls) => Stream::Tcp(Arc::clone(tls.socket())),
            Stream::Unix(socket) => Stream::Unix(Arc::clone(socket)),
        }
    }

    /// Whether this process opened the socket and its file descriptor still refers to it. This is
    /// false in a forked child, or if the application has closed the descriptor behind our back.
    /// See [`Descriptor::is_own`].
    pub fn is_own(&self) -> bool {
        on!(self, socket => socket.is_own())
    }

    /// Checks that the file descriptor is still ours, and returns whether it is usable. In a forked
    /// child, this saves repeating the check before every operation until [`Stream::end_call`]. See
    /// [`Descriptor::begin_call`].
    #[inline]
    pub fn begin_call(&self) -> bool {
        on!(self, socket => socket.begin_call())
    }

    /// Marks the end of the library call that [`Stream::begin_call`] started. A forked child goes
    /// back to checking the file descriptor before every operation.
    #[inline]
    pub fn end_call(&self) {
        on!(self, socket => socket.end_call());
    }

    /// Shuts the socket down in both directions, which wakes any thread that is blocked reading or
    /// writing.
    pub fn shutdown(&self) {
        if self.is_own() {
            // An error means that the peer has already closed the connection.
            let _ = on!(self, socket => socket.shutdown(Shutdown::Both));
        }
    }

    /// Shuts down the sending direction. The peer can read everything that we have sent, followed
    /// by end-of-file.
    pub fn finish_writing(&mut self) {
        if let Stream::Tls(tls) = self {
            tls.say_goodbye();
        }
        let _ = on!(self, socket => socket.shutdown(Shutdown::Write));
    }

    /// Shuts down the receiving direction, which wakes any thread that is blocked reading. Sending
    /// is unaffected.
    pub fn finish_reading(&self) {
        let _ = on!(self, socket => socket.shutdown(Shutdown::Read));
    }

    /// Prepares to close the connection after our last frame, by shutting down the sending
    /// direction and briefly draining the input. Closing a socket that has unread input resets the
    /// connection, which can discard what we sent.
    pub fn linger(&mut self) {
        self.finish_writing();
        self.drain();
    }

    /// Reads and discards input until the peer disconnects or about [`LINGER`] has passed.
    fn drain(&mut self) {
        if self.set_timeout(Some(LINGER)).is_err() {
            return;
        }
        let deadline = Instant::now() + LINGER;
        let mut unread = [0; 4096];
        while Instant::now() < deadline {
            if let Ok(0) | Err(_) = self.discard(&mut unread) {
                break;
            }
        }
    }

    /// Reads and discards some input, using `buffer` as scratch space. Frames can't be read
    /// afterwards.
    pub fn discard(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(socket) => NoSignal(socket).read(buffer),
            Stream::Unix(socket) => NoSignal(socket).read(buffer),
            Stream::Tls(tls) => tls.discard(buffer),
        }
    }

    /// Limits how long one read or write may block.
    pub fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        on!(self, socket => {
            socket.set_read_timeout(timeout)?;
            socket.set_write_timeout(timeout)
        })
    }

    /// Sets how long sent data can remain unacknowledged before the connection fails
    /// (`TCP_USER_TIMEOUT`). Does nothing for Unix sockets.
    ///
    /// Without this limit, the kernel keeps retransmitting with exponential backoff. After a
    /// one-minute network outage, it could take another minute to notice that the network is back.
    pub fn set_tcp_user_timeout(&self, max: Duration) -> io::Result<()> {
        match self {
            Stream::Tcp(socket) => SockRef::from(&**socket).set_tcp_user_timeout(Some(max)),
            Stream::Tls(tls) => SockRef::from(&**tls.socket()).set_tcp_user_timeout(Some(max)),
            Stream::Unix(_) => Ok(()),
        }
    }

    /// Sets the send buffer size of a Unix socket, up to the system's limit. Does nothing for TCP,
    /// where the kernel tunes the buffer automatically.
    pub fn set_unix_send_buffer(&self, bytes: usize) -> io::Result<()> {
        match self {
            Stream::Unix(socket) => SockRef::from(&**socket).set_send_buffer_size(bytes),
            Stream::Tcp(_) | Stream::Tls(_) => Ok(()),
        }
    }

    /// Whether the TLS layer has buffered input that we haven't read yet. Check this before calling
    /// poll(2) on the socket, which doesn't know about that input.
    pub fn has_buffered(&self) -> bool {
        matches!(self, Stream::Tls(tls) if tls.has_bytes())
    }

    /// Checks whether the socket is readable or closed, without blocking or consuming any data.
    pub fn socket_state(&self) -> SocketState {
        if self.has_buffered() {
            return SocketState::Readable;
        }
        let mut byte = [0u8; 1];
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        match on!(self, socket => recv(socket, &mut byte, flags)) {
            Ok((_, 1..)) => SocketState::Readable,
            Err(Errno::AGAIN | Errno::INTR) => SocketState::Empty,
            Ok(_) | Err(_) => SocketState::Closed,
        }
    }

    /// Whether a small write would succeed without blocking. The kernel reports a socket as
    /// writable only when much of its send buffer is free: about a third for TCP, and three
    /// quarters for a Unix socket.
    pub fn has_room(&self) -> bool {
        let mut events = [on!(self, socket => PollFd::new(socket, PollFlags::OUT))];
        poll(&mut events, Some(&Timespec::default())).is_ok()
            && events[0].revents().contains(PollFlags::OUT)
    }

    /// Whether the peer has closed its sending direction or the connection has failed, even if
    /// unread data remains. Never blocks.
    pub fn has_ended(&self) -> bool {
        let flags = PollFlags::RDHUP;
        let mut events = [on!(self, socket => PollFd::new(socket, flags))];
        // A failed `poll`, for example one that a signal has interrupted, tells us nothing about
        // the peer, so we assume that it is still connected.
        poll(&mut events, Some(&Timespec::default())).is_ok()
            && events[0]
                .revents()
                .intersects(flags | PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL)
    }

    /// Whether the peer is connected over a Unix socket or a loopback address, and must therefore
    /// be on this machine.
    pub fn is_same_machine(&self) -> bool {
        match self {
            Stream::Unix(_) => true,
            Stream::Tcp(_) | Stream::Tls(_) => {
                self.peer_addr().is_ok_and(|peer| peer.ip().is_loopback())
            }
        }
    }

    /// Describes the peer's address for logs and error messages.
    pub fn peer(&self) -> String {
        match self {
            Stream::Unix(_) => "unix".to_owned(),
            Stream::Tcp(_) | Stream::Tls(_) => self
                .peer_addr()
                .map_or_else(|_| "gone".to_owned(), |peer| peer.to_string()),
        }
    }

    /// Writes as much of `parts` as the socket accepts without blocking, and returns the number of
    /// bytes written. With TLS, this always writes nothing, because a TLS record must be written in
    /// full.
    pub fn write_now(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let Some(socket) = self.plaintext_socket() else {
            return Ok(0);
        };
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let sent = match &parts[..parts.len().min(MAX_PARTS)] {
            [alone] => send(socket, alone, flags),
            parts => sendmsg(socket, parts, &mut SendAncillaryBuffer::default(), flags),
        };
        match sent {
            Err(Errno::AGAIN | Errno::INTR) => Ok(0),
            sent => Ok(sent?),
        }
    }

    /// Writes all of `bytes` to a Unix socket, and passes the file descriptor `file` along with the
    /// first byte.
    pub fn write_with_file(&mut self, bytes: &[u8], file: BorrowedFd<'_>) -> io::Result<()> {
        let Stream::Unix(socket) = self else {
            return Err(io::ErrorKind::Unsupported.into());
        };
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
        let Stream::Unix(socket) = self else {
            return Err(io::ErrorKind::Unsupported.into());
        };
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
        match self {
            Stream::Tcp(socket) => Some(socket.as_fd()),
            Stream::Unix(socket) => Some(socket.as_fd()),
            Stream::Tls(_) => None,
        }
    }

    /// Returns the local and the peer address of a TCP connection, or `None` for a Unix socket.
    pub(crate) fn addresses(&self) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
        let socket = match self {
            Stream::Unix(_) => return Ok(None),
            Stream::Tcp(socket) => socket,
            Stream::Tls(tls) => tls.socket(),
        };
        Ok(Some((socket.local_addr()?, socket.peer_addr()?)))
    }

    /// Returns the peer's address. Fails for a Unix socket.
    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Stream::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
            Stream::Tcp(socket) => socket.peer_addr(),
            Stream::Tls(tls) => tls.socket().peer_addr(),
        }
    }
}

/// Exposes the socket for poll(2). For TLS, this is the underlying TCP socket.
impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        on!(self, socket => socket.as_fd())
    }
}

impl Read for Stream {
    #[inline]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(socket) => NoSignal(socket).read(buffer),
            Stream::Unix(socket) => NoSignal(socket).read(buffer),
            Stream::Tls(tls) => tls.read(buffer),
        }
    }

    #[inline]
    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(socket) => NoSignal(socket).read_vectored(buffers),
            Stream::Unix(socket) => NoSignal(socket).read_vectored(buffers),
            Stream::Tls(tls) => tls.read_vectored(buffers),
        }
    }
}

impl Write for Stream {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(socket) => NoSignal(socket).write(bytes),
            Stream::Unix(socket) => NoSignal(socket).write(bytes),
            Stream::Tls(tls) => tls.write(bytes),
        }
    }

    #[inline]
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(socket) => NoSignal(socket).write_vectored(parts),
            Stream::Unix(socket) => NoSignal(socket).write_vectored(parts),
            Stream::Tls(tls) => tls.write_vectored(parts),
        }
    }

    /// Sends any data that a timed-out write has left buffered in the TLS session. Does nothing for
    /// other sockets.
    fn flush(&mut self) -> io::Result<()> {
        if let Stream::Tls(tls) = self {
            tls.flush()
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use socket2::{Domain, SockAddr, Socket, Type};

    use super::*;

    #[test]
    fn the_end_is_seen_despite_unread_bytes() {
        let (near, far) = UnixStream::pair().unwrap();
        let near = Stream::from(near);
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
        let taken = near.write_now(&[IoSlice::new(&bytes)]).unwrap();
        assert!((1..bytes.len()).contains(&taken));
        assert_eq!(near.write_now(&[IoSlice::new(&bytes)]).unwrap(), 0);
        far.read_exact(&mut vec![0; taken]).unwrap();
        assert!(near.write_now(&[IoSlice::new(b"more")]).unwrap() > 0);
        let (near, _far) = UnixStream::pair().unwrap();
        let parts = vec![IoSlice::new(b"x"); MAX_PARTS + 1];
        assert_eq!(
            Stream::from(near).write_now(&parts).unwrap(),
            MAX_PARTS,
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
