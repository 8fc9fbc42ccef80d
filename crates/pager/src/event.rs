//! Helpers for event loops: polling several file descriptors, waking another thread from its poll,
//! and accepting connections from programs.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use mcomp_net::{Listener, PeerProcess};
use mcomp_process::Descriptor;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::retry_on_intr;

use crate::channel::Channel;
use crate::message::PagerMessage;

/// How long we back off after failing to accept a connection, for example because there are too
/// many open files.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// Wakes a thread that is blocked in poll(2). It wraps an eventfd(2), which is readable from
/// [`Waker::wake`] until [`Waker::reset`].
#[derive(Debug)]
pub(crate) struct Waker(Descriptor<OwnedFd>);

impl Waker {
    pub(crate) fn new() -> io::Result<Waker> {
        Ok(Waker(
            eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?.into(),
        ))
    }

    /// Whether the file descriptor still refers to our eventfd. The user's program could have
    /// closed it behind our back.
    pub(crate) fn is_own(&self) -> bool {
        self.0.is_own()
    }

    pub(crate) fn wake(&self) {
        // The write can fail only if the eventfd's counter is saturated, in which case it is
        // readable anyway.
        let _ = rustix::io::write(&self.0, &1u64.to_le_bytes());
    }

    pub(crate) fn reset(&self) {
        // The read can fail only if nobody has woken us, in which case there is nothing to reset.
        // We call libc, because `mcomp run` can reject other reads into this thread's stack.
        // SAFETY: the call writes only to the counter that we pass.
        unsafe { libc::eventfd_read(self.as_fd().as_raw_fd(), &mut 0) };
    }
}

impl AsFd for Waker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Returns a poll event that fires when the descriptor is readable or its peer has hung up.
pub(crate) fn readable(file: &impl AsFd) -> PollFd<'_> {
    PollFd::new(file, PollFlags::IN)
}

/// Checks without blocking whether a descriptor is readable or its peer has hung up. Returns false
/// if poll(2) fails.
pub(crate) fn is_readable(file: &impl AsFd) -> bool {
    wait([readable(file)], Some(Duration::ZERO)).is_ok_and(|ready| ready[0])
}

/// Waits until at least one of the events fires or the timeout passes. Returns a flag for each
/// event that says whether it fired.
pub(crate) fn wait<'a>(
    events: impl IntoIterator<Item = PollFd<'a>>,
    timeout: Option<Duration>,
) -> io::Result<Vec<bool>> {
    let mut events: Vec<_> = events.into_iter().collect();
    let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
    retry_on_intr(|| poll(&mut events, timeout.as_ref()))?;
    Ok(events
        .iter()
        .map(|event| !event.revents().is_empty())
        .collect())
}

/// Accepts connections until the listener is closed, and passes each to `serve`. Only our own user
/// and the user IDs in `others` are allowed. We reject everyone else right here, so that they can't
/// make us spawn threads.
pub(crate) fn accept_programs(
    listener: &Listener,
    others: &[u32],
    serve: impl Fn(UnixStream) -> io::Result<()>,
) {
    let is_allowed = |peer: PeerProcess| peer.is_own_user() || others.contains(&peer.user);
    loop {
        let served = match listener.accept_socket().map(UnixStream::from) {
            Ok(stream) if PeerProcess::of_socket(&stream).is_ok_and(is_allowed) => serve(stream),
            Err(_) if listener.is_closed() => return,
            Ok(stream) => {
                let reason = "this user is not in `mapping.users` of the server";
                Channel::new(stream).send(&PagerMessage::Ended(reason.to_owned()));
                Ok(())
            }
            Err(error) => Err(error),
        };
        if let Err(error) = served {
            tracing::warn!(%error, "a program could not connect to map memory");
            std::thread::sleep(ACCEPT_DELAY);
        }
    }
}
