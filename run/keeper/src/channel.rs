//! A Unix socket connection between a program and the keeper. Each message consists of a 4-byte
//! little-endian length and the serialized value, and can carry one file descriptor.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use mcomp_net::{own_user, socket_name};
use mcomp_wire::control;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::message::{KeeperError, Request};

/// Maximum size of a message. The largest message is the report for `mcomp run -v`.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// How long we keep trying to connect while the keeper's listen backlog is full, and the delay
/// between attempts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// One end of a connection to the keeper process, or between a process and its forked child. All
/// calls are blocking.
#[derive(Debug)]
pub struct Channel(pub(crate) UnixStream);

impl Channel {
    /// Connects to the keeper that listens on the socket name `keeper`. It must run as the same
    /// Unix user as we do.
    ///
    /// # Errors
    /// Fails if there is no such keeper, or if this process has run out of file descriptors.
    pub fn connect(keeper: &str) -> Result<Channel, KeeperError> {
        let user = own_user();
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            match socket_name::try_connect(keeper, |found| found == user) {
                Ok(socket) => {
                    socket.set_nonblocking(false)?;
                    return Ok(Channel(socket));
                }
                Err(error)
                    if error.kind() == ErrorKind::WouldBlock && Instant::now() < deadline =>
                {
                    std::thread::sleep(RETRY_DELAY);
                }
                Err(error) => return Err(unreachable_keeper(error)),
            }
        }
    }

    /// Creates two channels that are connected to each other.
    ///
    /// # Errors
    /// Fails if this process has run out of file descriptors.
    pub fn pair() -> io::Result<(Channel, Channel)> {
        let (one, other) = UnixStream::pair()?;
        Ok((Channel(one), Channel(other)))
    }

    /// Sends a request that the keeper doesn't reply to.
    pub fn tell(&self, request: &Request) {
        // If the connection is broken, the next request that expects a reply will report it.
        let _ = self.send(request, None);
    }

    /// Sends a request and waits for the reply.
    ///
    /// # Errors
    /// Fails if the keeper replies with an error or the connection breaks.
    pub fn call<T: DeserializeOwned>(&self, request: &Request) -> Result<T, KeeperError> {
        self.call_with_file(request).map(|(value, _)| value)
    }

    /// Like [`Channel::call`], but also returns the file descriptor attached to the reply, if any.
    ///
    /// # Errors
    /// The same as for [`Channel::call`].
    pub fn call_with_file<T: DeserializeOwned>(
        &self,
        request: &Request,
    ) -> Result<(T, Option<OwnedFd>), KeeperError> {
        self.send(request, None).map_err(unreachable_keeper)?;
        let (reply, file) = self
            .receive::<Result<T, KeeperError>>()
            .map_err(unreachable_keeper)?;
        Ok((reply?, file))
    }

    /// Sends any message, optionally with a file descriptor.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub fn send(
        &self,
        message: &impl Serialize,
        mut file: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let body = control::encode(message);
        let bytes = [&(body.len() as u32).to_le_bytes(), &body[..]].concat();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut ancillary = SendAncillaryBuffer::new(&mut space);
            let files = file.take();
            ancillary.push(SendAncillaryMessage::ScmRights(files.as_slice()));
            let slices = [IoSlice::new(rest)];
            let sent =
                retry_on_intr(|| sendmsg(&self.0, &slices, &mut ancillary, SendFlags::NOSIGNAL))?;
            rest = &rest[sent..];
        }
        Ok(())
    }

    /// Waits for the next message, and returns it with its file descriptor, if any.
    ///
    /// # Errors
    /// Fails if the connection has closed, or if the message is not a `T`.
    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Option<OwnedFd>)> {
        let mut len = [0; 4];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let head = retry_on_intr(|| {
            recvmsg(
                &self.0,
                &mut [IoSliceMut::new(&mut len)],
                &mut ancillary,
                RecvFlags::CMSG_CLOEXEC,
            )
        })?;
        let file = ancillary.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        (&self.0).read_exact(&mut len[head.bytes..])?;
        let len = u32::from_le_bytes(len) as usize;
        if len > MESSAGE_BYTES_MAX {
            return Err(Errno::MSGSIZE.into());
        }
        let mut body = vec![0; len];
        (&self.0).read_exact(&mut body)?;
        Ok((control::decode(&body).map_err(io::Error::other)?, file))
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn unreachable_keeper(error: io::Error) -> KeeperError {
    match Errno::from_io_error(&error) {
        Some(errno @ (Errno::MFILE | Errno::NFILE)) => errno.into(),
        _ => KeeperError::new(
            Errno::IO,
            format!(
                "the keeper of this run does not reply ({error}): it was killed, or this process \
                 has changed its user or its network namespace"
            ),
        ),
    }
}
