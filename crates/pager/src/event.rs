//! Waits for several descriptors, and a descriptor by which one thread ends the wait of another.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::retry_on_intr;

use crate::message::{self, Notice};

/// Delay after a connection could not be accepted, for example because there are too many open files.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// An eventfd(2): readable from [`Waker::wake`] until [`Waker::reset`].
#[derive(Debug)]
pub(crate) struct Waker(OwnedFd);

impl Waker {
    pub(crate) fn new() -> io::Result<Waker> {
        Ok(Waker(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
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

/// Waits until a descriptor is readable or has ended, and returns that for each of them.
pub(crate) fn wait<'a>(
    files: impl IntoIterator<Item = BorrowedFd<'a>>,
    timeout: Option<Duration>,
) -> io::Result<Vec<bool>> {
    let mut events: Vec<_> = files.into_iter().map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN)).collect();
    let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
    retry_on_intr(|| poll(&mut events, timeout.as_ref()))?;
    Ok(events.iter().map(|event| !event.revents().is_empty()).collect())
}

/// Passes each program of this user or of `others` to `serve`, until the listener is shut down. Other users cost no thread.
pub(crate) fn accept_programs(listener: &UnixListener, others: &[u32], serve: impl Fn(UnixStream) -> io::Result<()>) {
    let is_allowed = |user| user == mcomp_net::own_user() || others.contains(&user);
    loop {
        let served = match listener.accept() {
            Ok((stream, _)) if message::peer_user(&stream).is_some_and(is_allowed) => {
                stream.set_read_timeout(Some(message::REGISTER_TIMEOUT)).and_then(|()| serve(stream))
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Ok((stream, _)) => {
                // After an error the program has left.
                let _ = Notice::Revoked("this user is not in `mapping.users` of the server".to_owned()).send(&stream);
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
