//! Reads and writes of a socket that are independent of the program's signals.
//!
//! A closed socket is an error and no SIGPIPE, which would end a program in C. A timeout of the
//! socket also expires under the signals of a timer or a profiler, although each repeated system
//! call begins its timeout anew.
//!
//! The system calls bypass the standard library. It calls the C library, which checks for thread
//! cancellation before and after each of them. That takes longer than everything else on the way
//! into the kernel.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, readv, retry_on_intr};
use rustix::net::sockopt::{Timeout, socket_timeout};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, send, sendmsg};

/// Maximum number of parts in one system call: `IOV_MAX` of limits.h.
pub(crate) const MAX_PARTS: usize = 1024;

/// A socket that raises no signal. The caller repeats a call after `Interrupted`.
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
        readv(&self.0, buffers).map_err(|errno| receive_error(&self.0, errno))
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

/// Error of a system call that receives. After a signal, this first waits for bytes, at most for
/// the timeout of the socket. Then the error is `Interrupted` if there are some, and `WouldBlock`
/// otherwise.
#[cold]
pub fn receive_error(socket: impl AsFd, errno: Errno) -> io::Error {
    if errno != Errno::INTR {
        return errno.into();
    }
    finish_wait(socket.as_fd(), Timeout::Recv, PollFlags::IN).into()
}

/// Like [`receive_error`], for a system call that sends.
#[cold]
fn send_error(socket: impl AsFd, errno: Errno) -> io::Error {
    if errno != Errno::INTR {
        return errno.into();
    }
    finish_wait(socket.as_fd(), Timeout::Send, PollFlags::OUT).into()
}

fn finish_wait(socket: BorrowedFd<'_>, timeout: Timeout, event: PollFlags) -> Errno {
    let Ok(Some(timeout)) = socket_timeout(socket, timeout) else {
        return Errno::INTR;
    };
    let began = Instant::now();
    let wait = || {
        let left = Timespec::try_from(timeout.saturating_sub(began.elapsed())).ok();
        poll(&mut [PollFd::new(&socket, event)], left.as_ref())
    };
    if retry_on_intr(wait) == Ok(0) {
        Errno::AGAIN
    } else {
        Errno::INTR
    }
}
