//! Writes for which a closed socket is an error and no SIGPIPE, which would end a program in C.

use std::io::{self, IoSlice, Write};
use std::os::fd::AsFd;

use rustix::net::{SendAncillaryBuffer, SendFlags, send, sendmsg};

/// Maximum number of parts in one system call: `IOV_MAX` of limits.h.
pub(crate) const MAX_PARTS: usize = 1024;

/// A socket whose writes raise no signal.
pub(crate) struct NoSignal<S>(pub(crate) S);

impl<S: AsFd> Write for NoSignal<S> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(send(&self.0, bytes, SendFlags::NOSIGNAL)?)
    }

    #[inline]
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let parts = &parts[..parts.len().min(MAX_PARTS)];
        Ok(sendmsg(&self.0, parts, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
