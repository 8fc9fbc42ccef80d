//! Checks whether a new secret would cut a process off from the cluster. A process runs this check
//! before it reloads its configuration, and so does `mcomp config check`.
//!
//! We can't tell from the files alone. A new secret that shares no key with the one in use is a
//! mistake, unless the one in use was the mistake. Retiring an old key is harmless, unless a peer
//! missed the rotation. So we let the cluster decide, by attempting a handshake with each of its
//! processes using the new secret. If no process accepts it, it must at least be compatible with
//! the secret in use, which clients may still have.
//!
//! We can't check clients or unreachable processes, because their secrets are unknown. A change of
//! `security.encrypt` needs no check: peers that disagree about it just stay encrypted.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_config::{Config, HostPort, Origin, SECRET_FILE_KEY};
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{Acceptance, Cancellation, Credentials, in_effect, is_local, probe, resolve};
use mcomp_server::check_keys;
use mcomp_shm::segment_owner;
use mcomp_wire::control::Hello;
use mcomp_wire::{ProblemKind, Role};

use crate::exit::{CliError, Exit};

/// Timeout for each step of a trial handshake with a peer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The advice that we append to the error when we reject a new secret.
const ADVICE: &str = "restore the previous files, and change them step by step as \
                      docs/operate/secure.md describes; or restart all processes with the new ones";

/// A parsed mcomp.cfg, together with the secret that it refers to.
pub(super) struct Settings {
    pub(super) config: Config,
    keyring: Option<Keyring>,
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
        Ok(Settings { config, keyring })
    }

    /// Returns the settings of a new cluster whose secret hasn't been generated yet.
    pub(super) fn without_secret(config: Config) -> Settings {
        Settings {
            config,
            keyring: None,
        }
    }

    /// Makes this secret the one that the whole process uses, even if its file changes later.
    pub(super) fn put_into_effect(&self) {
        let secret = self
            .config
            .secret_file()
            .map(Path::to_owned)
            .zip(self.keyring.clone());
        in_effect::set(secret);
    }

    pub(super) fn has_secret_of(&self, other: &Settings) -> bool {
        self.keyring == other.keyring
    }

    /// Fails if reloading from these settings to `next` would cut this process off from the
    /// cluster. `address` is the process's own address in mcomp.cfg, or `None` for a gateway, which
    /// is only a client.
    pub(super) fn check_reload(
        &self,
        next: &Settings,
        address: Option<&HostPort>,
    ) -> anyhow::Result<()> {
        if self.has_secret_of(next) {
            return Ok(());
        }
        let roles = if address.is_some() {
            Role::ALL
        } else {
            &[Role::Client]
        };
        next.check_roles(roles)?;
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
        // Losing a peer is acceptable if we gain at least as many. A reload that repairs a wrong
        // secret can lose a peer that still has the same wrong one, such as the other process on
        // this machine.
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
    /// running process off from the cluster. If a process rejects the secret but a reload
    /// wouldn't make matters worse, returns a warning instead.
    pub(super) fn check_before_reload(&self) -> anyhow::Result<Option<String>> {
        let config = &self.config;
        let peers: Vec<Peer<'_>> = peers(config).collect();
        if peers.iter().any(|peer| peer.reads_secret_of(config)) {
            self.check_roles(Role::ALL)?;
        }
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
        let has_metadata = |peer: &Peer<'_>| config.metadata_file(peer.id).exists();
        if self.keyring.is_none() && !peers.iter().any(has_metadata) {
            // The configuration has no secret and no server's metadata, so it belongs to a
            // client that simply lacks access. It is valid, and no server will reload it.
            return Ok(Some(format!("WARNING: {first}")));
        }
        let server_denies = denials.iter().any(|(is_server, _)| *is_server);
        let most_deny = denials.len() > accepted;
        if most_deny || (server_denies && !is_partitioned(config)) {
            return Err(rejection(first).into());
        }
        Ok(Some(format!(
            "WARNING: {first}; the other processes accept it, so reload that one"
        )))
    }

    /// Fails if the secret lacks a key for one of `roles`.
    pub(super) fn check_roles(&self, roles: &[Role]) -> anyhow::Result<()> {
        Ok(check_keys(&self.config, self.keyring.as_ref(), roles)?)
    }

    /// Returns the reason why a peer that still uses these settings would reject a process that
    /// uses `next`, or `None` if the two are compatible.
    fn incompatibility(&self, next: &Settings, roles: &[Role]) -> Option<String> {
        match (&self.keyring, &next.keyring) {
            (None, None) => None,
            (None, Some(_)) => Some("the secret would be switched on".to_owned()),
            (Some(_), None) => Some("the secret would be switched off".to_owned()),
            (Some(old), Some(new)) => {
                for &role in roles {
                    if old.of(role).next().is_some() && !old.shares_key_with(new, role) {
                        return Some(format!(
                            "the new secret keeps none of the previous keys for the role {role}"
                        ));
                    }
                }
                None
            }
        }
    }

    /// Attempts a handshake with `peer` in each of the `roles` that we have a key for, and stops at
    /// the first one that isn't accepted. Without a secret we try only the client role, because the
    /// other roles aren't open to all users.
    fn probe_peer(&self, peer: Peer<'_>, roles: &[Role]) -> Acceptance {
        let Settings { config, keyring } = self;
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
        let tls = keyring
            .as_ref()
            .map(|keyring| Tls::new(keyring, config.encrypt()));
        let credentials = Credentials {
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

    /// Whether this peer runs on this machine, and would load the secret file that `config` names.
    ///
    /// It wouldn't if `config` belongs to a client on the same machine. We recognize such a
    /// configuration because the server's metadata isn't in its folder, or because the secret was
    /// named by an override such as an environment variable.
    fn reads_secret_of(&self, config: &Config) -> bool {
        let is_in_file = config
            .shown()
            .iter()
            .any(|shown| shown.key == SECRET_FILE_KEY && shown.origin == Origin::File);
        let has_metadata = config.metadata_file(self.id).exists();
        is_in_file && has_metadata && self.has_segment(config) && self.is_local()
    }

    fn denial(&self, reason: &str) -> String {
        let kind = if self.is_server {
            "server"
        } else {
            "snapshot process"
        };
        format!(
            "the secret does not fit {kind} {} at {} ({reason})",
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
    let statuses = Cluster::for_command(config)
        .map(|cluster| cluster.admin().statuses())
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
