//! `mcomp scratch`: runs a temporary cluster on machines that a job already has.
//!
//! The process that runs this command is the *controller*. It uses a *launcher*, such as ssh or
//! srun, to start a *node daemon* on each machine, and the node daemon runs that machine's servers.
//! Startup has four steps:
//!
//! 1. The launcher writes a *launch spec*, which contains the cluster's secret, to the node
//!    daemon's stdin. The node daemon starts listening, and prints its addresses.
//! 2. The controller connects to the node daemon, and both prove that they know the secret.
//! 3. The node daemon creates a private folder for the cluster, and reserves ports.
//! 4. The controller sends mcomp.cfg, and the node daemon starts its servers.
//!
//! With `--resume`, the controller then loads a snapshot. From there on, a state machine
//! (`lifecycle.rs`) decides when to save the memory: periodically, when a machine gives notice, and
//! in an *exit snapshot* after the job has ended.
//!
//! The controller's own machine always gets a node daemon, even if it runs no server, because
//! programs there need the configuration and secret in the folder.
//!
//! A node daemon removes the cluster from its machine when the controller dismisses it, and exits
//! if the controller never connects. A failed start leaves nothing behind, and its error names the
//! machine. The secret appears only in the launch spec and in the private folders.
//!
//! Silence deletes nothing. If a connection times out or is reset, both sides wait out the outage,
//! and the controller reconnects (`link.rs`). Node daemons that have lost their controller for good
//! save the memory by themselves, and then clean up (`daemon_lifecycle.rs`).
//!
//! A batch system sends SIGTERM to some or all processes of a job before it kills them. The
//! cluster's processes ignore that signal, so that the job can still save its work (`batch.rs`).
//!
//! A node daemon restarts its servers and snapshot processes when they die (`up/respawn.rs`). If
//! one keeps dying, the controller ends the job. If memory is lost for good, it tells all machines,
//! so that their programs stop waiting for it.
//!
//! A cluster with a name has no job, and stays until it is stopped (`named.rs`).
//!
//! A scratch cluster gets no new servers, and node daemons are not restarted. Workers that arrive
//! later join as clients (`client_node.rs`). See also docs/reference/scratch-clusters.md.

mod addresses;
mod batch;
mod channel;
mod client_node;
mod controller;
mod daemon_driver;
mod daemon_lifecycle;
mod daemon_signals;
mod driver;
pub mod fuzzing;
mod job;
mod launch_spec;
mod launcher;
mod lifecycle;
mod link;
pub mod named;
mod node_daemon;
mod options;
mod owner;
mod plan;
mod ports;
pub mod ranks;
mod snapshots;
mod status;
mod stragglers;

use std::ffi::OsString;
use std::process::ExitStatus;

use mcomp_config::Config;

use crate::{Console, Error};
use controller::Controller;

pub use client_node::NodeDaemonEnd;
pub use node_daemon::run_node_daemon;
pub use options::{Machines, Progress, ScratchOptions, ShowProgress};
pub use owner::send_progress;
pub use ports::{InvalidPortRange, PortRange};
pub use snapshots::prune_folder;

/// Starts a cluster, runs the *job* (a program and its arguments) to completion, and removes the
/// cluster. Returns the job's exit status.
pub fn run_job(
    console: &dyn Console,
    options: &ScratchOptions,
    job: &[OsString],
) -> Result<ExitStatus, Error> {
    let mut controller = Controller::new(options)?;
    controller.catch_signals()?;
    job::run(console, &mut controller, job)
}

/// Starts a cluster, and keeps it running until our parent process `owner` exits or closes our
/// stdin. `owner.rs` describes the lines that we exchange with that process.
pub fn serve_owner(
    console: &dyn Console,
    options: &ScratchOptions,
    owner: i32,
) -> Result<(), Error> {
    let mut controller = Controller::new(options)?;
    controller.catch_signals()?;
    owner::serve(console, &mut controller, owner)
}

/// A scratch cluster for this process's own use. Dropping it removes the cluster, without an exit
/// snapshot. Signals are left to the caller.
pub struct ScratchCluster {
    config: Config,
    _controller: Controller,
}

impl ScratchCluster {
    /// Starts a cluster, and waits until it is ready.
    pub fn start(options: &ScratchOptions) -> Result<ScratchCluster, Error> {
        let mut controller = Controller::new(options)?;
        let config = controller.start()?.config;
        Ok(ScratchCluster {
            config,
            _controller: controller,
        })
    }

    /// Returns the cluster's configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }
}
