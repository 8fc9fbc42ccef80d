//! Input of all checks: the configuration, and the state of this machine and of the cluster at one
//! time.

use std::net::SocketAddr;

use mcomp_client::Cluster;
use mcomp_config::{Config, HostPort, ServerEntry};
use mcomp_monitor::{ClusterStatus, Installation};
use mcomp_net::auth::{Keyring, SecretError};
use mcomp_server::segment_spec;
use mcomp_shm::{SegmentInfo, SegmentProbe, ShmError, Sizes, list, probe};
use mcomp_snapshot::file::{FileError, Folder, SnapshotEntry};
use mcomp_wire::{ClusterProcess, Role};

/// Input of all checks.
#[derive(Debug)]
pub(super) struct Environment {
    pub(super) config: Config,
    /// Addresses of the present servers. Without a reply, they are those of `config`.
    pub(super) members: Vec<HostPort>,
    /// Servers of the configuration that belong to this machine, sorted by id. Empty for a guest.
    pub(super) locals: Vec<Local>,
    /// Whether servers of this machine run with another user or with more keys. Then this process
    /// is only their client, and its rights say nothing about their start.
    pub(super) is_guest: bool,
    pub(super) installation: Installation,
    /// The secret of the configuration, or the reason why it cannot be loaded.
    pub(super) secret: Result<Option<Keyring>, SecretError>,
    /// Status of all processes of the cluster.
    pub(super) status: ClusterStatus,
    /// Segments of the cluster on this machine, or the reason why they cannot be listed.
    pub(super) segments: Result<Vec<SegmentInfo>, ShmError>,
    /// The snapshot folder and its files, or the reason why it cannot be read.
    pub(super) snapshots: Result<(Folder, Vec<SnapshotEntry>), FileError>,
    /// Flags that give another command the same configuration, quoted for a shell.
    pub(super) flags: String,
    /// Whether to include other clusters.
    pub(super) verbose: bool,
}

/// A server that belongs to this machine.
#[derive(Debug)]
pub(super) struct Local {
    pub(super) id: u32,
    pub(super) entry: ServerEntry,
    /// Size of its segment.
    pub(super) sizes: Sizes,
    /// State that the next start of the server will find.
    pub(super) found: Result<SegmentProbe, ShmError>,
    /// Memory that its segment uses now.
    pub(super) allocated_bytes: u64,
    /// The process that holds the segment, even if it does not reply or has another mcomp.cfg.
    pub(super) holder: Option<u32>,
    /// The server process, if it replies.
    pub(super) server_pid: Option<u32>,
    /// The snapshot process, if it replies.
    pub(super) snapshotter_pid: Option<u32>,
}

impl Local {
    /// Returns whether the server runs, or its next start finds the memory.
    pub(super) fn has_memory(&self) -> bool {
        self.server_pid.is_some()
            || matches!(
                self.found,
                Ok(SegmentProbe::Served { .. } | SegmentProbe::Left { .. })
            )
    }
}

impl Environment {
    /// Collects the input. Fails if the configuration describes an impossible segment. `is_local`
    /// is [`mcomp_net::is_local`], except in tests.
    pub(super) fn collect(
        config: Config,
        verbose: bool,
        is_local: impl Fn(SocketAddr) -> bool,
    ) -> anyhow::Result<Environment> {
        let secret = config.secret_file().map(Keyring::load).transpose();
        let mut present = config.clone();
        let status = match &secret {
            Ok(_) => request_status(&config, &mut present)?,
            // Without the secret, all processes would reject the requests.
            Err(error) => ClusterStatus::not_sent(&config, &error.to_string()),
        };
        let members = present
            .servers()
            .iter()
            .map(|server| server.address.clone())
            .collect();
        let segments = list(config.name());
        let installation = Installation::new(&config, &status.servers);
        let mut local_ids = config.server_ids_local(is_local);
        local_ids.retain(|id| {
            present
                .server(*id)
                .is_ok_and(|at| at.address == config.servers()[*id as usize].address)
        });
        let runs_here = local_ids
            .iter()
            .any(|id| status.servers[*id as usize].status.is_ok());
        let is_client = secret
            .iter()
            .flatten()
            .any(|keyring| keyring.of(Role::Node).next().is_none());
        let is_guest = runs_here && (is_client || installation.other_user().is_some());
        if is_guest {
            local_ids.clear();
        }
        let mut locals = Vec::new();
        for id in local_ids {
            let spec = segment_spec(&config, id);
            let listed = segments.iter().flatten().find(|listed| listed.id == id);
            let snapshotter = status.snapshotters.iter().find(|process| process.id == id);
            locals.push(Local {
                id,
                entry: config.server(id)?.clone(),
                sizes: spec.sizes()?,
                found: probe(&spec),
                allocated_bytes: listed.map_or(0, |listed| listed.allocated_bytes),
                holder: listed.and_then(|listed| listed.served_by),
                server_pid: status.servers[id as usize]
                    .status
                    .as_ref()
                    .ok()
                    .map(|status| status.pid),
                snapshotter_pid: snapshotter
                    .and_then(|process| Some(process.status.as_ref().ok()?.pid)),
            });
        }
        let snapshots = Folder::open(&config.snapshot().dir).and_then(|folder| {
            let entries = folder.list()?;
            Ok((folder, entries))
        });
        let flags = installation.flags();
        Ok(Environment {
            config,
            members,
            locals,
            is_guest,
            installation,
            secret,
            status,
            segments,
            snapshots,
            flags,
            verbose,
        })
    }

    /// The server with this id, if it belongs to this machine.
    pub(super) fn local(&self, id: u32) -> Option<&Local> {
        self.locals.iter().find(|local| local.id == id)
    }

    /// The command that starts a process of this machine.
    pub(super) fn start_command(&self, process: ClusterProcess) -> String {
        self.installation.command(
            &self
                .installation
                .supervision(process)
                .start_command(process),
            process.id(),
        )
    }

    /// Whether any server has replied.
    pub(super) fn has_reply(&self) -> bool {
        self.status
            .servers
            .iter()
            .any(|server| server.status.is_ok())
    }

    /// Whether the cluster has removed a server with this id.
    pub(super) fn was_removed(&self, id: u32) -> bool {
        self.status
            .topology
            .list
            .iter()
            .flat_map(|list| &list.removed)
            .any(|removed| removed.server == id)
    }

    /// Ids of the servers of this machine.
    pub(super) fn local_ids(&self) -> Vec<u32> {
        self.locals.iter().map(|local| local.id).collect()
    }

    /// Returns whether snapshots are scheduled.
    pub(super) fn is_scheduled(&self) -> bool {
        self.config.snapshot().every.is_some()
    }
}

/// Requests the status of all processes. An invalid certificate prevents the requests, and is
/// reported by its own check. `present` gets the servers of the status.
fn request_status(
    config: &Config,
    present: &mut Config,
) -> Result<ClusterStatus, mcomp_client::Error> {
    match Cluster::connect(config) {
        Ok(cluster) => {
            let status = ClusterStatus::request(config, &cluster);
            *present = cluster.config_with_servers(config);
            Ok(status)
        }
        Err(error) if config.tls().is_some() => {
            Ok(ClusterStatus::not_sent(config, &error.to_string()))
        }
        Err(error) => Err(error),
    }
}
