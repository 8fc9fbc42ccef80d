//! A connected socket over TCP, TLS or a Unix socket, and the endpoint that it connects to.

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

/// Address to which a socket connects, or on which it listens.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Endpoint {
    /// `host:port`.
    Tcp(String),
    /// Name in the abstract namespace of Unix sockets. It needs no file, and disappears with its
    /// process.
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

/// Time to wait for the peer after the last frame.
const LINGER: Duration = Duration::from_millis(200);

/// A connected socket. It is closed when its last handle is dropped: see [`Stream::handle`].
#[derive(Debug)]
pub enum Stream {
    /// TCP, with TCP_NODELAY.
    Tcp(Arc<Descriptor<TcpStream>>),
    /// Unix socket.
    Unix(Arc<Descriptor<UnixStream>>),
    /// TCP with TLS.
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

/// State of the receiving side of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketState {
    /// No bytes have arrived.
    Nothing,
    /// There are bytes to read.
    Bytes,
    /// The connection has ended.
    End,
}

/// Evaluates an expression with the socket of any variant. For TLS, that is the TCP socket below.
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
    /// Connects within `timeout`. All addresses of a host name are tried.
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

    /// Adds TLS to a TCP connection if there are certificates, within `timeout`. Other connections
    /// stay as they are.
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

    /// Performs the TLS handshake of an accepted connection, if it uses TLS. Must be called before
    /// the first frame. If it fails, the peer has received the reason.
    pub fn shake_hands(&mut self) -> io::Result<()> {
        let Stream::Tls(tls) = self else {
            return Ok(());
        };
        let done = tls.shake_hands();
        if done.is_err() {
            self.drain();
        }
        done
    }

    /// Another handle of the same socket, to shut it down or check its state from another thread.
    /// It needs no further file descriptor. With TLS it is the TCP socket below, so do not read or
    /// write through it.
    pub fn handle(&self) -> Stream {
        match self {
            Stream::Tcp(socket) => Stream::Tcp(Arc::clone(socket)),
            Stream::Tls(tls) => Stream::Tcp(Arc::clone(tls.socket())),
            Stream::Unix(socket) => Stream::Unix(Arc::clone(socket)),
        }
    }

    /// Whether the descriptor still has this socket: see [`Descriptor::is_own`].
    pub fn is_own(&self) -> bool {
        on!(self, socket => socket.is_own())
    }

    /// Checks the descriptor once for a call of the program: see [`Descriptor::begin_call`].
    #[inline]
    pub fn begin_call(&self) -> bool {
        on!(self, socket => socket.begin_call())
    }

    /// Ends the effect of [`Stream::begin_call`].
    #[inline]
    pub fn end_call(&self) {
        on!(self, socket => socket.end_call());
    }

    /// Ends both directions. A thread that blocks in reading or writing wakes up.
    pub fn shutdown(&self) {
        if self.is_own() {
            // An error means that the peer has already closed the connection.
            let _ = on!(self, socket => socket.shutdown(Shutdown::Both));
        }
    }

    /// Ends the sending direction. The peer reads what was sent, and then the end of the stream.
    pub fn finish_writing(&mut self) {
        if let Stream::Tls(tls) = self {
            tls.say_goodbye();
        }
        let _ = on!(self, socket => socket.shutdown(Shutdown::Write));
    }

    /// Ends the receiving direction. A thread that blocks in reading wakes up. Bytes that wait to
    /// be sent are still sent.
    pub fn finish_reading(&self) {
        let _ = on!(self, socket => socket.shutdown(Shutdown::Read));
    }

    /// Closes the connection after the last frame. Ends the sending direction, and reads for a
    /// moment, because closing a socket with unread bytes discards what was sent.
    pub fn linger(&mut self) {
        self.finish_writing();
        self.drain();
    }

    /// Reads and discards bytes for a moment.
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

    /// Receives and discards bytes. Do not read frames after this.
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

    /// Limits how long sent bytes may stay unconfirmed by the peer's machine before the connection
    /// fails.
    ///
    /// Without this, the kernel repeats them at growing intervals. If the network fails for a
    /// minute, it could take another minute to notice that it works again. Unix sockets do not need
    /// this.
    pub fn set_unconfirmed(&self, max: Duration) -> io::Result<()> {
        match self {
            Stream::Tcp(socket) => SockRef::from(&**socket).set_tcp_user_timeout(Some(max)),
            Stream::Tls(tls) => SockRef::from(&**tls.socket()).set_tcp_user_timeout(Some(max)),
            Stream::Unix(_) => Ok(()),
        }
    }

    /// Sets how many sent bytes a Unix socket can hold, as far as the system allows it. For TCP the
    /// kernel adapts this by itself.
    pub fn set_unix_room(&self, bytes: usize) -> io::Result<()> {
        match self {
            Stream::Unix(socket) => SockRef::from(&**socket).set_send_buffer_size(bytes),
            Stream::Tcp(_) | Stream::Tls(_) => Ok(()),
        }
    }

    /// Whether TLS has received bytes that were not read yet. poll(2) of the socket does not report
    /// them.
    pub fn has_buffered(&self) -> bool {
        matches!(self, Stream::Tls(tls) if tls.has_bytes())
    }

    /// State of the receiving side. This neither blocks nor removes bytes.
    pub fn socket_state(&self) -> SocketState {
        if self.has_buffered() {
            return SocketState::Bytes;
        }
        let mut byte = [0u8; 1];
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        match on!(self, socket => recv(socket, &mut byte, flags)) {
            Ok((_, 1..)) => SocketState::Bytes,
            Err(Errno::AGAIN | Errno::INTR) => SocketState::Nothing,
            Ok(_) | Err(_) => SocketState::End,
        }
    }

    /// Whether the socket accepts a few bytes without blocking: at least a quarter of its buffer is
    /// free.
    pub fn has_room(&self) -> bool {
        let mut events = [on!(self, socket => PollFd::new(socket, PollFlags::OUT))];
        poll(&mut events, Some(&Timespec::default())).is_ok()
            && events[0].revents().contains(PollFlags::OUT)
    }

    /// Whether the peer has stopped sending, even if there are unread bytes. Does not block.
    pub fn has_ended(&self) -> bool {
        let flags = PollFlags::RDHUP;
        let mut events = [on!(self, socket => PollFd::new(socket, flags))];
        // This does not block, so it is never interrupted. An error says nothing about the peer.
        poll(&mut events, Some(&Timespec::default())).is_ok()
            && events[0]
                .revents()
                .intersects(flags | PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL)
    }

    /// Whether the peer runs on this machine: over a Unix socket or a loopback address.
    pub fn is_same_machine(&self) -> bool {
        match self {
            Stream::Unix(_) => true,
            Stream::Tcp(_) | Stream::Tls(_) => {
                self.peer_addr().is_ok_and(|peer| peer.ip().is_loopback())
            }
        }
    }

    /// Address of the peer, for logs and messages.
    pub fn peer(&self) -> String {
        match self {
            Stream::Unix(_) => "unix".to_owned(),
            Stream::Tcp(_) | Stream::Tls(_) => self
                .peer_addr()
                .map_or_else(|_| "gone".to_owned(), |peer| peer.to_string()),
        }
    }

    /// Writes as much of the parts as the socket accepts without blocking, and returns the number
    /// of bytes. With TLS it writes nothing, because records must be written as a whole.
    pub fn write_now(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let Some(socket) = self.open_socket() else {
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

    /// Writes all bytes to a process of this machine, and passes a file descriptor with the first
    /// one.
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

    /// Reads once, and returns the file descriptor that arrives with the bytes, if there is one.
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

    /// The socket, if bytes written to it reach the peer unchanged. None with TLS.
    pub fn open_socket(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Stream::Tcp(socket) => Some(socket.as_fd()),
            Stream::Unix(socket) => Some(socket.as_fd()),
            Stream::Tls(_) => None,
        }
    }

    /// Addresses of this side and of the peer. `None` for a Unix socket.
    pub(crate) fn addresses(&self) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
        let socket = match self {
            Stream::Unix(_) => return Ok(None),
            Stream::Tcp(socket) => socket,
            Stream::Tls(tls) => tls.socket(),
        };
        Ok(Some((socket.local_addr()?, socket.peer_addr()?)))
    }

    /// Address of the peer of a TCP connection.
    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Stream::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
            Stream::Tcp(socket) => socket.peer_addr(),
            Stream::Tls(tls) => tls.socket().peer_addr(),
        }
    }
}

/// The socket, for poll(2). With TLS it is the TCP socket below.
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

    /// Sends what an interrupted write has left in the TLS session.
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
        assert!(!near.has_ended() && near.socket_state() == SocketState::Bytes);
        far.finish_writing();
        assert!(near.has_ended() && near.socket_state() == SocketState::Bytes);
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
            .set_unconfirmed(Duration::from_secs(2))
            .unwrap();
        assert_eq!(
            SockRef::from(&handle).tcp_user_timeout().unwrap(),
            Some(Duration::from_secs(2))
        );
        Stream::from(UnixStream::pair().unwrap().0)
            .set_unconfirmed(Duration::from_secs(2))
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
