//! Gathers the input for all of the doctor's checks up front: the configuration, and the current
//! state of this machine and the cluster.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use mcomp_client::Cluster;
use mcomp_config::{Config, HostPort, ServerEntry};
use mcomp_monitor::{ClusterStatus, Installation};
use mcomp_net::auth::{Keyring, SecretError};
use mcomp_net::own_user;
use mcomp_server::segment_spec;
use mcomp_shm::{SegmentInfo, SegmentProbe, ShmError, Sizes, list, probe};
use mcomp_snapshot::file::{FileError, Folder, SnapshotEntry};
use mcomp_wire::{ClusterProcess, Role};

/// The configuration and the observed state that the doctor's checks examine.
#[derive(Debug)]
pub(super) struct Environment {
    pub(super) config: Config,
    /// The servers' current addresses, according to the running cluster. If no server replied,
    /// these are the addresses from `config`.
    pub(super) members: Vec<HostPort>,
    /// The configured servers that belong to this machine, sorted by ID. Empty if `is_guest` is
    /// set.
    pub(super) locals: Vec<Local>,
    /// Whether we are merely a client of this machine's servers, because they run as another user
    /// or our secret lacks the servers' keys. Our own permissions and limits then say nothing about
    /// whether they can start.
    pub(super) is_guest: bool,
    pub(super) installation: Installation,
    /// The secret that mcomp.cfg names, if any, or the error from loading it.
    pub(super) secret: Result<Option<Keyring>, SecretError>,
    /// The status of all servers and snapshot processes in the cluster.
    pub(super) status: ClusterStatus,
    /// The cluster's segments on this machine, or the error from listing them.
    pub(super) segments: Result<Vec<SegmentInfo>, ShmError>,
    /// The snapshot folder and its files, or the error from reading it.
    pub(super) snapshots: Result<(Folder, Vec<SnapshotEntry>), FileError>,
    /// The shell-quoted flags that make another `mcomp` command use the same configuration, for use
    /// in suggested fixes.
    pub(super) flags: String,
    /// Whether `-v` was given, which also lists the segments of other clusters.
    pub(super) verbose: bool,
}

/// A server that mcomp.cfg assigns to this machine, whether or not it is running.
#[derive(Debug)]
pub(super) struct Local {
    pub(super) id: u32,
    pub(super) entry: ServerEntry,
    /// How large the server's segment should be, according to mcomp.cfg.
    pub(super) sizes: Sizes,
    /// The state in which the server would find its segment if it started now.
    pub(super) found: Result<SegmentProbe, ShmError>,
    /// How much memory the segment currently occupies.
    pub(super) allocated_bytes: u64,
    /// The PID of the process that has the segment locked, even if that process doesn't reply or
    /// uses a different mcomp.cfg.
    pub(super) holder: Option<u32>,
    /// The server's PID, if it answered our status request.
    pub(super) server_pid: Option<u32>,
    /// The snapshot process's PID, if it answered our status request.
    pub(super) snapshotter_pid: Option<u32>,
}

impl Local {
    /// Whether the server's memory is already allocated, because the server is running or has left
    /// its segment behind for the next start.
    pub(super) fn has_memory(&self) -> bool {
        self.server_pid.is_some()
            || matches!(
                self.found,
                Ok(SegmentProbe::Served { .. } | SegmentProbe::Left { .. })
            )
    }
}

impl Environment {
    /// Inspects this machine and queries the cluster. Fails if the configuration describes an
    /// invalid segment. `is_local` is [`mcomp_net::is_local`], except in tests.
    pub(super) fn collect(
        config: Config,
        verbose: bool,
        is_local: impl Fn(SocketAddr) -> bool,
    ) -> anyhow::Result<Environment> {
        let secret = config.secret_file().map(Keyring::load).transpose();
        let mut current = config.clone();
        let status = match &secret {
            Ok(_) => {
                let cluster = Cluster::for_command(&config)?;
                let status = ClusterStatus::request(&config, &cluster);
                current = cluster.admin().config_with_servers(&config);
                status
            }
            // Don't send any requests if the secret can't be loaded, because every process would
            // reject them.
            Err(error) => ClusterStatus::not_sent(&config, &error.to_string()),
        };
        let members = current
            .servers()
            .iter()
            .map(|server| server.address.clone())
            .collect();
        let segments = list(config.name());
        let installation = Installation::new(&config, &status.servers);
        let mut local_ids = config.server_ids_local(is_local);
        local_ids.retain(|id| {
            current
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
        let is_guest = if runs_here {
            is_client || installation.other_user().is_some()
        } else {
            local_ids
                .iter()
                .any(|id| has_run_as_other_user(&config, *id))
        };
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

    /// Returns the server with this ID, if it belongs to this machine.
    pub(super) fn local(&self, id: u32) -> Option<&Local> {
        self.locals.iter().find(|local| local.id == id)
    }

    /// Returns the shell command that starts one of this machine's processes.
    pub(super) fn start_command(&self, process: ClusterProcess) -> String {
        let command = self
            .installation
            .supervision(process)
            .start_command(process);
        self.installation.command(command, process.id())
    }

    /// Returns the most data that a snapshot could contain now.
    pub(super) fn data_bytes(&self) -> u64 {
        match self.status.on_demand {
            Some(memory) => memory.reserved_bytes,
            None => self.config.space(),
        }
    }

    /// Whether any server answered our status request.
    pub(super) fn has_reply(&self) -> bool {
        self.status
            .servers
            .iter()
            .any(|server| server.status.is_ok())
    }

    /// Whether a server with this ID has been removed from the cluster.
    pub(super) fn was_removed(&self, id: u32) -> bool {
        self.status
            .topology
            .list
            .iter()
            .flat_map(|list| &list.removed)
            .any(|removed| removed.server == id)
    }

    /// Returns the IDs of this machine's servers.
    pub(super) fn local_ids(&self) -> Vec<u32> {
        self.locals.iter().map(|local| local.id).collect()
    }

    /// Whether mcomp.cfg schedules periodic snapshots.
    pub(super) fn is_scheduled(&self) -> bool {
        self.config.snapshot().every.is_some()
    }
}

/// Whether a stopped server last ran as another user, judging by the owner of its metadata file.
/// That user must own the folder too, because otherwise the file could have been planted.
fn has_run_as_other_user(config: &Config, id: u32) -> bool {
    let owner = |path: &Path| Some(path.metadata().ok()?.uid());
    let Some(user) = owner(&config.metadata_file(id)) else {
        return false;
    };
    user != own_user() && owner(&config.metadata().dir) == Some(user)
}
