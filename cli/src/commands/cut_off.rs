//! Checks whether a new secret or new certificates would cut a process off from the cluster. A
//! process runs this check before it reloads its configuration, and so does `mcomp config check`.
//!
//! We can't tell from the files alone. A new secret that shares no key with the one in use is a
//! mistake, unless the one in use was the mistake. Retiring an old key is harmless, unless a peer
//! missed the rotation. So we let the cluster decide, by attempting a handshake with each of its
//! processes using the new credentials. If no process accepts them, they must at least be
//! compatible with the credentials in use, which clients may still have.
//!
//! We can't check clients or unreachable processes, because their credentials are unknown.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use mcomp_client::Cluster;
use mcomp_config::{Config, HostPort, Origin};
use mcomp_net::auth::Keyring;
use mcomp_net::tls::{CertificateProblem, Tls, TlsError};
use mcomp_net::{Acceptance, Cancellation, Credentials, in_effect, is_local, probe, resolve};
use mcomp_shm::segment_owner;
use mcomp_wire::control::Hello;
use mcomp_wire::{ProblemKind, Role};

use crate::exit::{CliError, Exit};

/// Timeout for each step of a trial handshake with a peer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The advice that we append to the error when we reject new credentials.
const ADVICE: &str = "restore the previous files, and change them step by step as \
                      docs/operations.md describes; or restart all processes with the new ones";

/// A parsed mcomp.cfg, together with the secret and the TLS certificates that it refers to.
pub(super) struct Settings {
    pub(super) config: Config,
    keyring: Option<Keyring>,
    tls: Option<Tls>,
}

/// A server or snapshot process that is listed in mcomp.cfg.
#[derive(Clone, Copy)]
struct Peer<'a> {
    id: u32,
    address: &'a HostPort,
    is_server: bool,
}

impl Settings {
    pub(super) fn load(config: Config) -> anyhow::Result<Settings> {
        let keyring = config.secret_file().map(Keyring::load).transpose()?;
        Settings::with_keyring(config, keyring)
    }

    /// Like [`Settings::load`], but uses `keyring` instead of reading the secret from its file.
    pub(super) fn with_keyring(
        config: Config,
        keyring: Option<Keyring>,
    ) -> anyhow::Result<Settings> {
        let tls = config
            .tls()
            .map(|files| Tls::load(&files.ca, &files.cert, &files.key))
            .transpose()?;
        Ok(Settings {
            config,
            keyring,
            tls,
        })
    }

    /// Makes this secret and these certificates the ones that the whole process uses, even if their
    /// files change later.
    pub(super) fn put_into_effect(&self) {
        let secret = self
            .config
            .secret_file()
            .map(Path::to_owned)
            .zip(self.keyring.clone());
        in_effect::set(in_effect::Contents {
            secret,
            tls: self.certificate_path().zip(self.tls.clone()),
        });
    }

    pub(super) fn has_secret_of(&self, other: &Settings) -> bool {
        self.keyring == other.keyring
    }

    pub(super) fn has_certificates_of(&self, other: &Settings) -> bool {
        match (&self.tls, &other.tls) {
            (Some(own), Some(other)) => own.is_same_as(other),
            (own, other) => own.is_none() && other.is_none(),
        }
    }

    /// Fails if reloading from these settings to `next` would cut this process off from the
    /// cluster. `address` is the process's own address in mcomp.cfg, or `None` for a gateway, which
    /// is only a client.
    pub(super) fn check_reload(
        &self,
        next: &Settings,
        address: Option<&HostPort>,
    ) -> anyhow::Result<()> {
        if self.has_secret_of(next) && self.has_certificates_of(next) {
            return Ok(());
        }
        let roles = if address.is_some() {
            Role::ALL
        } else {
            &[Role::Client]
        };
        if !self.has_secret_of(next) {
            next.check_roles(roles)?;
        }
        if !self.has_certificates_of(next) {
            let needs_own_authority = self
                .tls
                .as_ref()
                .is_none_or(|tls| tls.trusts_issuer_of(tls));
            next.check_certificate(None, needs_own_authority)?;
            next.check_certificate(address, needs_own_authority)?;
        }
        let others: Vec<Peer<'_>> = peers(&self.config)
            .filter(|peer| Some(peer.address) != address)
            .collect();
        let found = probe_all(&others, |peer| {
            (self.probe_peer(peer, roles), next.probe_peer(peer, roles))
        });
        let mut lost = Vec::new();
        let mut gained = 0;
        for (peer, acceptances) in others.iter().zip(&found) {
            match acceptances {
                (Acceptance::Accepted, Acceptance::Denied(reason)) => {
                    lost.push(peer.denial(reason))
                }
                (Acceptance::Denied(_), Acceptance::Accepted) => gained += 1,
                _ => {}
            }
        }
        // Losing a peer is acceptable if we gain at least as many. A reload that repairs wrong
        // credentials can lose a peer that still has the same wrong ones, such as the other process
        // on this machine.
        if lost.len() > gained {
            return Err(rejection(&lost[0]).into());
        }
        let is_accepted = found.iter().any(|(_, next)| *next == Acceptance::Accepted);
        match self.incompatibility(next, roles) {
            Some(incompatibility) if !is_accepted => Err(rejection(&incompatibility).into()),
            _ => Ok(()),
        }
    }

    /// The check behind `mcomp config check`: fails if reloading with these settings would cut a
    /// running process off from the cluster. If a process rejects the credentials but a reload
    /// wouldn't make matters worse, returns a warning instead.
    pub(super) fn check_before_reload(&self) -> anyhow::Result<Option<String>> {
        let config = &self.config;
        let peers: Vec<Peer<'_>> = peers(config).collect();
        self.check_local_credentials(&peers)?;
        // Skip local peers whose server has no shared memory segment, and so can't be running.
        // Whatever listens on their address could belong to another cluster.
        let may_run = |peer: Peer<'_>| peer.has_segment(config) || !peer.is_local();
        let found = probe_all(&peers, |peer| {
            if may_run(peer) {
                self.probe_peer(peer, Role::ALL)
            } else {
                Acceptance::Unknown
            }
        });
        let accepted = found
            .iter()
            .filter(|found| **found == Acceptance::Accepted)
            .count();
        let mut denials = Vec::new();
        for (peer, found) in peers.iter().zip(&found) {
            if let Acceptance::Denied(reason) = found {
                denials.push((peer.is_server, peer.denial(reason)));
            }
        }
        let Some((_, first)) = denials.first() else {
            return Ok(None);
        };
        let has_credentials = self.keyring.is_some() || self.tls.is_some();
        let has_metadata = |peer: &Peer<'_>| config.metadata_file(peer.id).exists();
        if !has_credentials && !peers.iter().any(has_metadata) {
            // The configuration has no credentials and no server's metadata, so it belongs to a
            // client that simply lacks access. It is valid, and no server will reload it.
            return Ok(Some(format!("WARNING: {first}")));
        }
        let server_denies = denials.iter().any(|(is_server, _)| *is_server);
        let most_deny = denials.len() > accepted;
        if most_deny || (server_denies && !is_partitioned(config)) {
            return Err(rejection(first).into());
        }
        Ok(Some(format!(
            "WARNING: {first}; the other processes accept them, so reload that one"
        )))
    }

    /// Checks that the secret and the certificate are sufficient for a client, and for each process
    /// on this machine that would load them.
    fn check_local_credentials(&self, peers: &[Peer<'_>]) -> anyhow::Result<()> {
        self.check_certificate(None, false)?;
        let config = &self.config;
        for peer in peers {
            if !peer.has_segment(config) || !peer.is_local() {
                continue;
            }
            if peer.reads(config, "security.secret_file") {
                self.check_roles(Role::ALL)?;
            }
            if peer.reads(config, "security.tls_cert") {
                self.check_certificate(Some(peer.address), false)?;
            }
        }
        Ok(())
    }

    fn check_roles(&self, roles: &[Role]) -> Result<(), CliError> {
        let Some((keyring, path)) = self.keyring.as_ref().zip(self.config.secret_file()) else {
            return Ok(());
        };
        let Some(role) = roles
            .iter()
            .find(|role| keyring.of(**role).next().is_none())
        else {
            return Ok(());
        };
        let text = format!(
            "the secret {} has no key for the role {role}: copy the whole secret",
            path.display()
        );
        Err(CliError::new(Exit::CONFIG, "config", text))
    }

    /// Checks that our certificate is valid for a process listening on `address`, or for a client
    /// if that is `None`. An issuer that we don't trust ourselves is an error only if
    /// `needs_own_authority` is set, because peers might trust other certificate authorities than
    /// we do.
    fn check_certificate(
        &self,
        address: Option<&HostPort>,
        needs_own_authority: bool,
    ) -> Result<(), TlsError> {
        let Some((tls, path)) = self.tls.as_ref().zip(self.certificate_path()) else {
            return Ok(());
        };
        match tls.doubt(address.map(HostPort::as_str), SystemTime::now()) {
            None => Ok(()),
            Some(CertificateProblem::Authority(_)) if !needs_own_authority => Ok(()),
            Some(problem) => Err(TlsError::Bad {
                what: "certificate",
                path,
                why: problem.to_string(),
            }),
        }
    }

    /// Returns the reason why a peer that still uses these settings would reject a process that
    /// uses `next`, or `None` if the two are compatible.
    fn incompatibility(&self, next: &Settings, roles: &[Role]) -> Option<String> {
        match (&self.keyring, &next.keyring) {
            (None, None) => {}
            (None, Some(_)) => return Some("the secret would be switched on".to_owned()),
            (Some(_), None) => return Some("the secret would be switched off".to_owned()),
            (Some(old), Some(new)) => {
                for &role in roles {
                    if old.of(role).next().is_some() && !old.shares_key_with(new, role) {
                        return Some(format!(
                            "the new secret keeps none of the previous keys for the role {role}"
                        ));
                    }
                }
            }
        }
        let reason = match (&self.tls, &next.tls) {
            (None, None) => return None,
            (None, Some(_)) => "TLS would be switched on",
            (Some(_), None) => "TLS would be switched off",
            (Some(old), Some(new)) => {
                let trust_each_other = old.trusts_issuer_of(new) && new.trusts_issuer_of(old);
                if trust_each_other || !old.trusts_issuer_of(old) {
                    return None;
                }
                "the new certificates come from a different authority than the previous ones"
            }
        };
        Some(reason.to_owned())
    }

    /// Attempts a handshake with `peer` in each of the `roles` that we have a key for, and stops at
    /// the first one that isn't accepted. Without a secret we try only the client role, because the
    /// other roles aren't open to all users.
    fn probe_peer(&self, peer: Peer<'_>, roles: &[Role]) -> Acceptance {
        let Settings {
            config,
            keyring,
            tls,
        } = self;
        let has_key = |role: &Role| {
            keyring.as_ref().map_or(*role == Role::Client, |keys| {
                keys.of(*role).next().is_some()
            })
        };
        let server_users: Vec<u32> = config
            .server_user()
            .into_iter()
            .chain(segment_owner(config.name(), peer.id))
            .collect();
        let credentials = Credentials {
            keyring: keyring.as_ref(),
            tls: tls.as_ref(),
            server_users: &server_users,
        };
        let mut found = Acceptance::Unknown;
        for role in roles.iter().copied().filter(has_key) {
            let hello = Hello::new(config.name(), role, peer.id, config.k());
            found = probe(peer.address.as_str(), &hello, credentials, PROBE_TIMEOUT);
            if found != Acceptance::Accepted {
                break;
            }
        }
        found
    }

    fn certificate_path(&self) -> Option<PathBuf> {
        self.config.tls().map(|files| files.cert.clone())
    }
}

impl Peer<'_> {
    fn has_segment(&self, config: &Config) -> bool {
        segment_owner(config.name(), self.id).is_some()
    }

    fn is_local(&self) -> bool {
        let found = resolve(
            self.address.as_str(),
            Instant::now() + PROBE_TIMEOUT,
            &Cancellation::default(),
        );
        found.is_ok_and(|addresses| addresses.into_iter().any(is_local))
    }

    /// Whether this local peer would load the file that the setting `key` names in `config`.
    ///
    /// It wouldn't if `config` belongs to a client on the same machine. We recognize such a
    /// configuration because the server's metadata isn't in its folder, or because `key` was set by
    /// an override such as an environment variable.
    fn reads(&self, config: &Config, key: &str) -> bool {
        let is_in_file = config
            .shown()
            .iter()
            .any(|shown| shown.key == key && shown.origin == Origin::File);
        is_in_file && config.metadata_file(self.id).exists()
    }

    fn denial(&self, reason: &str) -> String {
        let kind = if self.is_server {
            "server"
        } else {
            "snapshot process"
        };
        format!(
            "the secret or the certificates do not fit {kind} {} at {} ({reason})",
            self.id, self.address
        )
    }
}

fn peers(config: &Config) -> impl Iterator<Item = Peer<'_>> {
    (0..).zip(config.servers()).flat_map(|(id, entry)| {
        let snapshotter = entry.snapshot.iter().map(move |address| Peer {
            id,
            address,
            is_server: false,
        });
        std::iter::once(Peer {
            id,
            address: &entry.address,
            is_server: true,
        })
        .chain(snapshotter)
    })
}

/// Calls `ask` for all peers in parallel, so that the timeouts of unresponsive peers don't add up.
/// Returns the results in the order of `peers`.
fn probe_all<T: Send>(peers: &[Peer<'_>], ask: impl Fn(Peer<'_>) -> T + Sync) -> Vec<T> {
    let ask = &ask;
    thread::scope(|scope| {
        let mut started = Vec::new();
        for &peer in peers {
            let builder = thread::Builder::new().name("probe".into());
            started.push((peer, builder.spawn_scoped(scope, move || ask(peer))));
        }
        let mut replies = Vec::new();
        for (peer, thread) in started {
            let reply = thread.ok().and_then(|thread| thread.join().ok());
            // If the thread failed to start or panicked, ask the peer from this thread instead.
            replies.push(reply.unwrap_or_else(|| ask(peer)));
        }
        replies
    })
}

/// Whether the cluster is partitioned: a server that we can reach with `config` reports that it
/// gets no messages from another server.
fn is_partitioned(config: &Config) -> bool {
    let statuses = Cluster::connect(config)
        .map(|cluster| cluster.statuses())
        .unwrap_or_default();
    let mut problems = statuses
        .into_iter()
        .flatten()
        .flat_map(|status| status.problems);
    problems.any(|problem| problem.kind == ProblemKind::PeerGone)
}

fn rejection(reason: &str) -> CliError {
    CliError::new(
        Exit::CONFIG,
        "config",
        format!("a reload would cut a process off, because {reason}: {ADVICE}"),
    )
}
