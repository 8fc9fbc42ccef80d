//! Waits for several descriptors, and a descriptor by which one thread ends the wait of another.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use mcomp_net::{Listener, PeerProcess};
use mcomp_process::Descriptor;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::retry_on_intr;

use crate::channel::Channel;
use crate::message::PagerMessage;

/// Delay after a connection could not be accepted, for example because there are too many open
/// files.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// An eventfd(2): readable from [`Waker::wake`] until [`Waker::reset`].
#[derive(Debug)]
pub(crate) struct Waker(Descriptor<OwnedFd>);

impl Waker {
    pub(crate) fn new() -> io::Result<Waker> {
        Ok(Waker(
            eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?.into(),
        ))
    }

    /// Whether the program has left the descriptor open.
    pub(crate) fn is_own(&self) -> bool {
        self.0.is_own()
    }

    pub(crate) fn wake(&self) {
        // It fails only if the counter is full, and is readable then.
        let _ = rustix::io::write(&self.0, &1u64.to_le_bytes());
    }

    pub(crate) fn reset(&self) {
        // It fails only if there was no wake.
        let _ = rustix::io::read(&self.0, &mut [0; 8]);
    }
}

impl AsFd for Waker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The event that a descriptor is readable or has ended.
pub(crate) fn readable(file: &impl AsFd) -> PollFd<'_> {
    PollFd::new(file, PollFlags::IN)
}

/// Whether a descriptor is readable or has ended now. One that cannot be asked counts as not
/// readable.
pub(crate) fn is_readable(file: &impl AsFd) -> bool {
    wait([readable(file)], Some(Duration::ZERO)).is_ok_and(|ready| ready[0])
}

/// Waits for one of the events, and returns for each whether it has happened.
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

/// Passes each program of this user or of `others` to `serve`, until the listener is closed. Other
/// users cost no thread.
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
