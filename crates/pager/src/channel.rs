//! The Unix socket between a program and a pager. No call waits, because the other side may be
//! stopped for any time.
//!
//! Each message has a length of two bytes and a postcard body. It is short, so the kernel does not
//! split it.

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

/// Maximum number of descriptors in a message.
const FILES_MAX: usize = 2;

/// The bytes of a message, and copies of its descriptors.
type Unsent = (Vec<u8>, Vec<OwnedFd>);

#[derive(Debug)]
pub(crate) struct Channel {
    stream: Descriptor<UnixStream>,
    /// Messages for which the socket had no room. A leaf lock. It is not of `parking_lot`, whose
    /// table of waiting threads may stay locked in the child of a fork.
    unsent: Mutex<VecDeque<Unsent>>,
}

impl Channel {
    pub(crate) fn new(stream: UnixStream) -> Channel {
        Channel {
            stream: stream.into(),
            unsent: Mutex::default(),
        }
    }

    /// Sends a message, or keeps it for [`Channel::flush`]. An error ends the connection, which the
    /// receiving thread notices.
    pub(crate) fn send(&self, message: &impl Serialize) {
        self.send_with(message, &[]);
    }

    /// Like [`Channel::send`], with descriptors.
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

    /// Sends the messages that were kept, as far as the socket has room. Returns whether none is
    /// left.
    pub(crate) fn flush(&self) -> bool {
        let mut unsent = self.unsent();
        let is_sent = |(bytes, files): &mut Unsent| {
            self.try_send(bytes, &Vec::from_iter(files.iter().map(AsFd::as_fd)))
        };
        while unsent.pop_front_if(is_sent).is_some() {}
        unsent.is_empty()
    }

    /// The event of room for kept messages if there are some, together with `also`. Otherwise that
    /// of a new message.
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

    /// Takes the next message with its descriptors, if there is one. The kernel drops those for
    /// which the process has no room.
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

    /// Ends the connection, also if the child of a fork has a copy of the socket. Messages that
    /// have arrived can still be read.
    pub(crate) fn close(&self) {
        if self.is_own() {
            // An error means that the connection has ended.
            let _ = self.stream.shutdown(Shutdown::Both);
        }
    }

    /// Whether the program has left the descriptor open.
    pub(crate) fn is_own(&self) -> bool {
        self.stream.is_own()
    }

    /// Returns `false` if the socket has no room.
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

    /// Ignores poison, because the queue is valid after each step.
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
