//! Replacement for TLS in a build without it: types without values.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mcomp_process::Descriptor;
use mcomp_wire::Status;

use super::{CertificateProblem, TlsError};
use crate::{CallError, Cancellation};

/// A type without values.
#[derive(Clone, Debug)]
pub enum Tls {}

/// A type without values.
#[derive(Debug)]
pub enum TlsStream {}

/// There are no TLS errors.
pub(crate) fn objection(_: &io::Error) -> Option<(Status, String)> {
    None
}

/// There are no certificates.
pub(crate) fn problem_of_peer(_: &io::Error) -> Option<CertificateProblem> {
    None
}

impl Tls {
    /// Fails always, because this build cannot encrypt.
    pub fn load(_ca: &Path, _cert: &Path, _key: &Path) -> Result<Tls, TlsError> {
        Err(TlsError::Absent)
    }

    /// Never called.
    pub fn expiry(&self) -> Option<u64> {
        match *self {}
    }

    /// Never called.
    pub fn doubt(&self, _: Option<&str>, _: SystemTime) -> Option<CertificateProblem> {
        match *self {}
    }

    /// Never called.
    pub fn trusts_issuer_of(&self, _: &Tls) -> bool {
        match *self {}
    }

    /// Never called.
    pub fn is_same_as(&self, _: &Tls) -> bool {
        match *self {}
    }

    pub(crate) fn connect(
        &self,
        _: Arc<Descriptor<TcpStream>>,
        _: &str,
        _: Duration,
        _: &Cancellation,
    ) -> Result<TlsStream, CallError> {
        match *self {}
    }

    pub(crate) fn accept(&self, _: Arc<Descriptor<TcpStream>>) -> io::Result<TlsStream> {
        match *self {}
    }
}

impl TlsStream {
    pub(crate) fn socket(&self) -> &Arc<Descriptor<TcpStream>> {
        match *self {}
    }

    pub(crate) fn has_bytes(&self) -> bool {
        match *self {}
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        match *self {}
    }

    pub(crate) fn handshake(&mut self) -> io::Result<()> {
        match *self {}
    }

    pub(crate) fn say_goodbye(&mut self) {
        match *self {}
    }

    pub(crate) fn discard(&mut self, _: &mut [u8]) -> io::Result<usize> {
        match *self {}
    }

    pub(crate) fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        match *self {}
    }

    pub(crate) fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        match *self {}
    }

    pub(crate) fn read_vectored(&mut self, _: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        match *self {}
    }

    pub(crate) fn write_vectored(&mut self, _: &[IoSlice<'_>]) -> io::Result<usize> {
        match *self {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_without_tls_are_rejected_with_advice() {
        let nowhere = Path::new("/nowhere");
        let error = Tls::load_for("127.0.0.1:1", nowhere, nowhere, nowhere).unwrap_err();
        assert!(
            !error.is_io() && error.to_string().contains("this build has no TLS"),
            "{error}"
        );
    }
}
