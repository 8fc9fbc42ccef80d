//! The Unix socket connection between a program and its pager. No operation blocks, because the
//! peer could be stopped indefinitely.
//!
//! Each message consists of a two-byte length and a postcard-encoded body. Messages are short
//! enough that the kernel never splits them, so we treat a partial read or write as a broken
//! connection.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, MutexGuard, PoisonError};

use mcomp_process::Descriptor;
use mcomp_wire::control;
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recv, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum number of file descriptors that one message can carry.
const FILES_MAX: usize = 2;

/// A queued message: its encoded bytes, and duplicates of the file descriptors to send with it.
type Unsent = (Vec<u8>, Vec<OwnedFd>);

#[derive(Debug)]
pub(crate) struct Channel {
    stream: Descriptor<UnixStream>,
    /// Messages that didn't fit into the socket buffer yet. This is a leaf lock. We avoid
    /// `parking_lot` here, because its global table of parked threads could remain locked in a
    /// forked child.
    unsent: Mutex<VecDeque<Unsent>>,
}

impl Channel {
    pub(crate) fn new(stream: UnixStream) -> Channel {
        Channel {
            stream: stream.into(),
            unsent: Mutex::default(),
        }
    }

    /// Sends a message, or queues it for [`Channel::flush`] if the socket buffer is full. On an
    /// error we shut the connection down, so that the thread that reads from it notices.
    pub(crate) fn send(&self, message: &impl Serialize) {
        self.send_with(message, &[]);
    }

    /// Like [`Channel::send`], but also passes file descriptors to the peer.
    pub(crate) fn send_with(&self, message: &impl Serialize, files: &[BorrowedFd<'_>]) {
        let body = control::encode(message);
        let len = u16::try_from(body.len()).expect("the text in a message is truncated to fit");
        let bytes = [&len.to_le_bytes(), &body[..]].concat();
        let mut unsent = self.unsent();
        if !unsent.is_empty() || !self.try_send(&bytes, files) {
            match files.iter().map(BorrowedFd::try_clone_to_owned).collect() {
                Ok(files) => unsent.push_back((bytes, files)),
                Err(_) => self.close(),
            }
        }
    }

    /// Sends as many queued messages as fit into the socket buffer. Returns whether the queue is
    /// now empty.
    pub(crate) fn flush(&self) -> bool {
        let mut unsent = self.unsent();
        let is_sent = |(bytes, files): &mut Unsent| {
            self.try_send(bytes, &Vec::from_iter(files.iter().map(AsFd::as_fd)))
        };
        while unsent.pop_front_if(is_sent).is_some() {}
        unsent.is_empty()
    }

    /// Returns the poll event to wait for. Normally that is an incoming message. While outgoing
    /// messages are queued, we instead wait for the socket to become writable, or for the events in
    /// `also`.
    pub(crate) fn event(&self, also: PollFlags) -> PollFd<'_> {
        PollFd::new(
            &self.stream,
            if self.unsent().is_empty() {
                PollFlags::IN
            } else {
                PollFlags::OUT | also
            },
        )
    }

    /// Receives the next message and its file descriptors, or returns `None` if no message is
    /// waiting. If this process is at its descriptor limit, the kernel silently drops the
    /// descriptors that don't fit.
    pub(crate) fn receive<T: DeserializeOwned>(&self) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
        let mut len = [0; 2];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
        let mut with = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        let head = match recvmsg(
            &self.stream,
            &mut [IoSliceMut::new(&mut len)],
            &mut with,
            flags,
        ) {
            Err(Errno::AGAIN) => return Ok(None),
            received => received?,
        };
        let files = with.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(files) => Some(files),
            _ => None,
        });
        let files = files.flatten().collect();
        let mut body = vec![0; u16::from_le_bytes(len).into()];
        if head.bytes < len.len()
            || recv(&self.stream, &mut body[..], RecvFlags::DONTWAIT)?.0 < body.len()
        {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the connection has ended",
            ));
        }
        Ok(Some((
            control::decode(&body).map_err(io::Error::other)?,
            files,
        )))
    }

    /// Shuts the connection down. Unlike closing the descriptor, this works even if a forked child
    /// holds a copy of the socket. Messages that have already arrived can still be read.
    pub(crate) fn close(&self) {
        if self.is_own() {
            // An error means that the connection is already closed.
            let _ = self.stream.shutdown(Shutdown::Both);
        }
    }

    /// Whether the file descriptor still refers to our socket. The user's program could have closed
    /// it behind our back.
    pub(crate) fn is_own(&self) -> bool {
        self.stream.is_own()
    }

    /// Tries to send one message. Returns `false` if the socket buffer is full and the caller
    /// should retry later. Any other failure shuts the connection down.
    fn try_send(&self, bytes: &[u8], files: &[BorrowedFd<'_>]) -> bool {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
        let mut with = SendAncillaryBuffer::new(&mut space);
        assert!(
            with.push(SendAncillaryMessage::ScmRights(files)),
            "at most {FILES_MAX} descriptors"
        );
        match sendmsg(
            &self.stream,
            &[IoSlice::new(bytes)],
            &mut with,
            SendFlags::NOSIGNAL | SendFlags::DONTWAIT,
        ) {
            Err(Errno::AGAIN) => return false,
            Ok(sent) if sent == bytes.len() => {}
            Ok(_) | Err(_) => self.close(),
        }
        true
    }

    /// Locks the queue of unsent messages. We ignore lock poisoning, because a panic can't leave
    /// the queue inconsistent.
    fn unsent(&self) -> MutexGuard<'_, VecDeque<Unsent>> {
        self.unsent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_wait_for_a_receiver_that_is_stopped() {
        let (near, far) = UnixStream::pair().unwrap();
        let near = Channel::new(near);
        let far = Channel::new(far);
        let file = std::fs::File::open("/dev/null").unwrap();
        for number in 0..20_000u32 {
            near.send(&number);
        }
        near.send_with(&20_000u32, &[file.as_fd()]);
        assert!(!near.flush());
        for expected in 0..=20_000 {
            near.flush();
            let (number, files) = far.receive::<u32>().unwrap().unwrap();
            assert_eq!(
                (number, files.len()),
                (expected, usize::from(expected == 20_000))
            );
        }
        assert!(near.flush() && far.receive::<u32>().unwrap().is_none());
        drop(near);
        assert!(far.receive::<u32>().is_err());
    }
}
