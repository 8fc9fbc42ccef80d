//! The snapshot process's side of the connection handshake. [`Admission`] authenticates the peer,
//! and we then check its HELLO against mcomp.cfg.

use std::io;
use std::sync::Arc;

use mcomp_net::{Admission, AdmissionStep, Rejection, admit_without_secret};
use mcomp_wire::control::{Hello, Welcome};
use mcomp_wire::error_texts::{Mismatch, Sides};
use mcomp_wire::{BLOCK_SIZE, Header, Kind, Status, flags};

use super::PeerConnection;

impl PeerConnection {
    /// Performs the TLS handshake if the connection uses TLS.
    pub(super) fn secure(&mut self) -> io::Result<()> {
        let Err(error) = self.stream.handshake() else {
            return Ok(());
        };
        tracing::debug!(peer = self.stream.peer(), %error, "the TLS handshake failed");
        Err(error)
    }

    /// Performs the mcomp handshake. If we reject the peer, we send it the reason and return an
    /// error, which closes the connection.
    pub(super) fn shake_hands(&mut self) -> io::Result<()> {
        let (last, authenticated) = self.authenticate()?;
        match authenticated.and_then(|hello| self.check(&hello).map(|()| hello)) {
            Ok(hello) => {
                self.role = hello.role;
                self.n = hello.n;
                let kind = Kind::from_wire(last.kind).unwrap_or(Kind::Hello);
                let welcome = Welcome {
                    server: self.service.id,
                    block_size: BLOCK_SIZE as u32,
                    ..Welcome::default()
                };
                self.reply(last, kind, 0, &welcome)
            }
            Err(rejection) => {
                self.reject(last, &rejection)?;
                self.stream.linger();
                Err(io::Error::other(rejection.message))
            }
        }
    }

    /// Exchanges frames until the peer is authenticated or rejected. Returns the outcome, along
    /// with the header of the peer's last frame, which the caller must reply to.
    fn authenticate(&mut self) -> io::Result<(Header, Result<Hello, Rejection>)> {
        let service = Arc::clone(&self.service);
        let mut admission = Admission::new(service.keyring.as_ref());
        loop {
            let frame = self
                .next_frame(false)
                .inspect_err(|error| self.count_leaving(&admission, error))?;
            let reply = Header {
                request_id: frame.header.request_id,
                flags: flags::REPLY,
                ..Header::default()
            };
            let hello = match admission.step(&frame.header, self.input.body(&frame), reply) {
                Ok(AdmissionStep::Challenge(challenge)) => {
                    // Don't start a new timeout for this write, because a single timeout covers the
                    // whole handshake.
                    self.write_in_phase(&challenge)?;
                    continue;
                }
                Ok(AdmissionStep::Proven(hello, keys)) => {
                    keys.install(&mut self.input, &mut self.encoder, &mut self.unproven_bytes);
                    Ok(hello)
                }
                Ok(AdmissionStep::NoSecret(hello)) => {
                    self.check_without_secret(&hello).map(|()| hello)
                }
                Err(rejection) => Err(rejection),
            };
            return Ok((frame.header, hello));
        }
    }

    /// Updates the rejection metrics if the peer disconnected during the handshake. Timeouts are
    /// counted separately, in `run`.
    fn count_leaving(&self, admission: &Admission<'_>, error: &io::Error) {
        let has_left =
            error.kind() == io::ErrorKind::UnexpectedEof && self.watch.overdue().is_none();
        if has_left && let Some(cause) = admission.cause_of_leaving() {
            self.service.rejections.count_cause(cause);
        }
    }

    fn check_without_secret(&self, hello: &Hello) -> Result<(), Rejection> {
        if !hello.auth.is_empty() {
            let message = "this process has no secret, but the peer has one: set \
                           security.secret_file here too";
            return Err(Rejection::new(Status::Denied, message));
        }
        admit_without_secret(&self.stream, hello.role)
    }

    fn check(&self, hello: &Hello) -> Result<(), Rejection> {
        let config = &self.service.config;
        let id = Sides {
            process: self.service.id,
            client: hello.server,
        };
        let cluster = Sides {
            process: config.name().to_owned(),
            client: hello.cluster.clone(),
        };
        let k = Sides {
            process: config.k(),
            client: hello.k,
        };
        // We don't compare the number of servers, because the cluster may have been resized since
        // either side started.
        if id.differ() || cluster.differ() || k.differ() {
            return Err(Rejection::new(
                Status::WrongCluster,
                Mismatch::Snapshotter { id, cluster, k }.to_string(),
            ));
        }
        Ok(())
    }
}
