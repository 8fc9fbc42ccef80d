//! Socket reads and writes that work regardless of how the application handles signals.
//!
//! Writing to a closed socket returns an error instead of raising `SIGPIPE`, which would kill a C
//! program. Socket timeouts also still expire when a timer or profiler keeps sending signals, even
//! though retrying an interrupted system call would normally restart its timeout.
//!
//! We make the system calls directly, bypassing the standard library and libc. The libc wrappers
//! check for pthread cancellation before and after each call, which costs more than the rest of the
//! path into the kernel.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::sockopt::{Timeout, socket_timeout};
use rustix::net::{
    RecvAncillaryBuffer, RecvFlags, SendAncillaryBuffer, SendFlags, recv, recvmsg, send, sendmsg,
};

/// Maximum number of buffers in one vectored system call (`IOV_MAX` in `limits.h`).
pub(crate) const MAX_PARTS: usize = 1024;

/// Wraps a socket so that writes never raise `SIGPIPE` and signals can't postpone timeouts forever.
/// Callers should retry an operation that fails with `Interrupted`.
pub(crate) struct NoSignal<S>(pub(crate) S);

impl<S: AsFd> Read for NoSignal<S> {
    #[inline]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (received, _) = recv(&self.0, buffer, RecvFlags::empty())
            .map_err(|errno| receive_error(&self.0, errno))?;
        Ok(received)
    }

    #[inline]
    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let count = buffers.len().min(MAX_PARTS);
        // readv(2) would do, but `mcomp run` rejects it unless it is called through libc.
        let received = recvmsg(
            &self.0,
            &mut buffers[..count],
            &mut RecvAncillaryBuffer::default(),
            RecvFlags::empty(),
        );
        let received = received.map_err(|errno| receive_error(&self.0, errno))?;
        Ok(received.bytes)
    }
}

impl<S: AsFd> Write for NoSignal<S> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        send(&self.0, bytes, SendFlags::NOSIGNAL).map_err(|errno| send_error(&self.0, errno))
    }

    #[inline]
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let parts = &parts[..parts.len().min(MAX_PARTS)];
        let sent = sendmsg(
            &self.0,
            parts,
            &mut SendAncillaryBuffer::default(),
            SendFlags::NOSIGNAL,
        );
        sent.map_err(|errno| send_error(&self.0, errno))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Like [`NoSignal`], but fails with `WouldBlock` instead of waiting.
pub(crate) struct NoWait<S>(pub(crate) S);

impl<S: AsFd> Read for NoWait<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (received, _) = recv(&self.0, buffer, RecvFlags::DONTWAIT)?;
        Ok(received)
    }
}

impl<S: AsFd> Write for NoWait<S> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    #[inline]
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        Ok(match &parts[..parts.len().min(MAX_PARTS)] {
            [only] => send(&self.0, only, flags)?,
            parts => sendmsg(&self.0, parts, &mut SendAncillaryBuffer::default(), flags)?,
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Converts the error from a receive system call, making sure that signals can't postpone the
/// socket's timeout forever.
///
/// Retrying after `EINTR` would restart the timeout. So we first poll for up to one socket timeout,
/// ignoring further signals. We then return `Interrupted` if the caller should retry because data
/// has arrived, or `WouldBlock` if the wait timed out.
#[cold]
pub fn receive_error(socket: impl AsFd, errno: Errno) -> io::Error {
    if errno != Errno::INTR {
        return errno.into();
    }
    finish_wait(socket.as_fd(), Timeout::Recv, PollFlags::IN).into()
}

/// Like [`receive_error`], but for a send system call.
#[cold]
fn send_error(socket: impl AsFd, errno: Errno) -> io::Error {
    if errno != Errno::INTR {
        return errno.into();
    }
    finish_wait(socket.as_fd(), Timeout::Send, PollFlags::OUT).into()
}

/// Polls an interrupted socket for `event` until the socket's timeout expires, ignoring signals.
/// Returns `EAGAIN` on timeout, or `EINTR` if the system call should be retried.
fn finish_wait(socket: BorrowedFd<'_>, timeout: Timeout, event: PollFlags) -> Errno {
    let Ok(Some(timeout)) = socket_timeout(socket, timeout) else {
        return Errno::INTR;
    };
    if poll_through_signals(socket, event, Some(timeout)) == Ok(false) {
        Errno::AGAIN
    } else {
        Errno::INTR
    }
}

/// Waits for `event`, and returns false if `timeout` expires first. Signals neither end nor extend
/// the wait.
pub(crate) fn poll_through_signals(
    socket: BorrowedFd<'_>,
    event: PollFlags,
    timeout: Option<Duration>,
) -> Result<bool, Errno> {
    let began = Instant::now();
    let wait = || {
        let left = timeout.map(|timeout| timeout.saturating_sub(began.elapsed()));
        let left = left.and_then(|left| Timespec::try_from(left).ok());
        poll(&mut [PollFd::new(&socket, event)], left.as_ref())
    };
    Ok(retry_on_intr(wait)? > 0)
}
