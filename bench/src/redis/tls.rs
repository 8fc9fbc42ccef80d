//! A TLS client for Redis. It has the same library, protocol version, cipher and buffer size as
//! mcomp's client, so that a comparison doesn't penalize Redis for its client.

use std::io::{self, BufReader, IoSlice, Read, Write};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use mcomp_net::tls::{BATCH_BYTES, crypto_provider};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::version::TLS13;
use rustls::{CipherSuite, ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::process::{Process, on_path};
use crate::scratch::Scratch;
use crate::socket::{Address, Socket};

/// The server name in the certificate.
const HOST: &str = "redis";

/// Writes a self-signed certificate and its private key to these files.
pub(super) fn create_certificate(
    scratch: &Scratch,
    certificate: &Path,
    key: &Path,
) -> anyhow::Result<()> {
    let openssl = on_path("openssl").context("the program `openssl` is missing: install it")?;
    // By default, openssl marks the certificate as a CA, which rustls doesn't accept from a server.
    let words = format!(
        "req -x509 -newkey ed25519 -nodes -subj /CN={HOST} -addext subjectAltName=DNS:{HOST} \
         -addext basicConstraints=CA:FALSE"
    );
    let mut args: Vec<String> = words.split(' ').map(str::to_owned).collect();
    for (flag, path) in [("-out", certificate), ("-keyout", key)] {
        args.extend([flag.to_owned(), path.to_string_lossy().into_owned()]);
    }
    Process::run(scratch, "openssl", &openssl, &args, || Ok(()))?;
    Ok(())
}

/// Returns the settings of a client that trusts `certificate`.
pub(super) fn client_config(certificate: &Path) -> anyhow::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certificate)?)?;
    let mut provider = crypto_provider();
    provider
        .cipher_suites
        .retain(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// Connects to the server. The handshake happens in the first write.
pub(super) fn connect(
    address: &Address,
    config: &Arc<ClientConfig>,
) -> anyhow::Result<impl Read + Write + Send + use<>> {
    let socket =
        Socket::connect(address, None).with_context(|| format!("cannot connect to {address}"))?;
    let mut session = ClientConnection::new(Arc::clone(config), HOST.try_into()?)?;
    session.set_buffer_limit(Some(BATCH_BYTES));
    let socket = BufferedSocket(BufReader::with_capacity(BATCH_BYTES, socket));
    Ok(StreamOwned::new(session, socket))
}

/// A socket with buffered reads. Without the buffer, rustls would make a system call for as little
/// as 4 KiB.
struct BufferedSocket(BufReader<Socket>);

impl Read for BufferedSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for BufferedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
