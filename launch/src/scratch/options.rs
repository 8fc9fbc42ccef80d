//! What the user can choose about a scratch cluster.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use super::named::Name;
use super::ports::PortRange;

/// The settings of a scratch cluster. `mcomp scratch --help` explains them in more detail.
#[derive(Clone, Debug, Default)]
pub struct ScratchOptions {
    /// The name of a cluster that has no job. Only [`super::named`] can start one.
    pub name: Option<Name>,
    /// The machines on which we start servers. If there are none, here or in `owner_machines`, all
    /// servers run on this machine.
    pub on: Option<Machines>,
    /// The shell command that reaches those machines, instead of ssh or srun.
    pub launcher: Option<String>,
    /// The names of the machines on which the owning program starts the node daemons.
    pub owner_machines: Vec<String>,
    /// The `$MCOMP_CONFIG` of the owning program.
    pub owner_config: Option<PathBuf>,
    /// The network interface for the servers.
    pub interface: Option<String>,
    /// The ports on which the cluster can listen. By default, the kernel chooses them.
    pub ports: Option<PortRange>,
    /// Whether to avoid loopback addresses, because workers on other machines will join.
    pub remote_workers: bool,
    /// This machine's address on the network of those workers, if all servers run here.
    pub own_address: Option<IpAddr>,
    /// The number of servers. The default is one per machine, or one per replica on this machine.
    pub servers: Option<u32>,
    /// The memory per server, in bytes. By default, the servers take memory on demand, unless
    /// there are replicas.
    pub size: Option<u64>,
    /// The number of copies of each block. The default is 1.
    pub replicas: Option<u32>,
    /// A snapshot folder that outlives the cluster.
    pub snapshots: Option<PathBuf>,
    /// Whether that folder may be one that only the servers' machines see.
    pub remote_snapshots: bool,
    /// The snapshot file to start from, or a folder in which to look for one.
    pub resume: Option<PathBuf>,
    /// The interval of periodic snapshots, which also declares that any instant is a valid state.
    pub every: Option<Duration>,
    /// How many automatic snapshots of this work the folder keeps. The default is 3.
    pub keep: Option<u32>,
    /// Whether to compress snapshots, which is the default.
    pub compress: Option<bool>,
    /// Whether to encrypt data between machines, which is the default.
    pub encrypt: Option<bool>,
    /// TOML sections to append to the configuration.
    pub sections: String,
    /// Shows how far the cluster has got with starting or ending, or hides that again if it
    /// receives `None`. Several threads call it.
    pub show_progress: Option<ShowProgress>,
}

/// See [`ScratchOptions::show_progress`].
pub type ShowProgress = fn(Option<Progress>);

pub(super) const DEFAULT_KEEP: u32 = 3;

/// How often we report the progress of starting and stopping the servers.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The state of one step in starting or ending a cluster.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Progress {
    /// What is happening, such as "resuming".
    pub step: &'static str,
    /// The bytes that are finished.
    pub done: u64,
    /// All bytes, or 0 if the step can't be measured.
    pub total: u64,
}

impl Progress {
    /// Converts another process's report. Returns `None` for a step that we don't know.
    pub(super) fn of_step(step: &str, done: u64, total: u64) -> Option<Progress> {
        let steps = ["starting", "resuming", "saving", "closing"];
        let step = steps.into_iter().find(|known| *known == step)?;
        Some(Progress { step, done, total })
    }
}

/// The machines on which a scratch cluster runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Machines {
    /// The nodes of the current Slurm job.
    Slurm,
    /// One or more hosts, without duplicates.
    Hosts(Vec<String>),
}
