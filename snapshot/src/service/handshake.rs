//! The snapshot process's side of the connection handshake. We authenticate the peer, and then
//! check its HELLO against mcomp.cfg.

use std::io;

use mcomp_net::{Rejection, admit, may_use_plaintext};
use mcomp_wire::control::{Hello, Welcome, features};
use mcomp_wire::{BLOCK_SIZE, Kind, Mismatch};

use super::PeerConnection;

impl PeerConnection {
    /// Performs the handshake. If we reject the peer, we send it the reason and return an error,
    /// which closes the connection.
    pub(super) fn shake_hands(&mut self) -> io::Result<()> {
        if let Some(tls) = &self.service.tls {
            self.service
                .handshakes
                .accept_tls(&mut self.stream, tls, self.origin, |error| {
                    self.service.reject_connection(error)
                })?;
        }
        let frame = self.next_frame(false)?;
        let admitted = admit(&self.stream, &self.input, &frame);
        let hello = match admitted.and_then(|hello| self.check(&hello).map(|()| hello)) {
            Ok(hello) => hello,
            Err(rejection) => {
                self.reject(frame.header, &rejection)?;
                self.stream.linger();
                return Err(io::Error::other(rejection.message));
            }
        };
        self.role = hello.role;
        self.n = hello.n;
        let mut agreed = hello.features & features::CHECKSUM;
        if may_use_plaintext(&self.stream, self.service.tls.as_ref(), &hello) {
            agreed |= features::PLAINTEXT;
        }
        self.requires_checksums = agreed & features::CHECKSUM != 0;
        let welcome = Welcome {
            server: self.service.id,
            block_size: BLOCK_SIZE as u32,
            features: agreed,
            ..Welcome::default()
        };
        self.reply(frame.header, Kind::Hello, 0, &welcome)?;
        if agreed & features::PLAINTEXT != 0 {
            self.stream.stop_encrypting()?;
        }
        Ok(())
    }

    fn check(&self, hello: &Hello) -> Result<(), Rejection> {
        let config = &self.service.config;
        let id = self.service.id;
        // We don't compare the number of servers, because the cluster may have been resized since
        // either side started.
        let mismatch = if hello.cluster != config.name() {
            Mismatch::Cluster
        } else if hello.server != id {
            Mismatch::Id
        } else if hello.k != config.k() {
            Mismatch::Size {
                process: config.k(),
                client: hello.k,
            }
        } else {
            return Ok(());
        };
        let describe = |id: u32, cluster: &str, k: u64| {
            // Control characters in the peer's name could manipulate the terminal that shows it.
            let cluster = cluster.escape_debug();
            format!("snapshot process {id} of cluster \"{cluster}\" with {k} bytes on each server")
        };
        let message = format!(
            "this is {}, but the client expects {}: use the same mcomp.cfg on both sides",
            describe(id, config.name(), config.k()),
            describe(hello.server, &hello.cluster, hello.k)
        );
        Err(Rejection::wrong_cluster(mismatch, message))
    }
}
