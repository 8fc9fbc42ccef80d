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
//! With `--resume`, the controller then loads a snapshot. If the cluster has a snapshot folder, the
//! controller saves an *exit snapshot* there after the job has ended.
//!
//! The controller's own machine always gets a node daemon, even if it runs no server, because
//! programs there need the configuration and secret in the folder.
//!
//! The cluster cannot outlive the controller. A node daemon removes the cluster from its machine as
//! soon as its connection closes, and exits if the controller never connects. A failed start leaves
//! nothing behind, and its error names the machine. The secret appears only in the launch spec and
//! in the private folders.
//!
//! A batch system sends SIGTERM to some or all processes of a job before it kills them. The
//! cluster's processes ignore that signal, so that the job can still save its work (`batch.rs`).
//!
//! A node daemon restarts its servers and snapshot processes when they die (`up/respawn.rs`). If
//! one keeps dying, the controller ends the job.
//!
//! A scratch cluster gets no new servers, and node daemons are not restarted. Workers that arrive
//! later join as clients (`client_node.rs`). See also docs/reference/scratch-clusters.md.

mod addresses;
mod batch;
mod channel;
mod client_node;
mod controller;
mod job;
mod launch_spec;
mod launcher;
mod node_daemon;
mod owner;
mod plan;
mod snapshots;
mod stragglers;

use std::sync::mpsc::channel;

use crate::exit::{CliError, Exit};
use crate::flags::ScratchArgs;
use crate::globals::Globals;
use controller::Controller;
use plan::ScratchPlan;
use snapshots::Snapshots;

pub(crate) fn run(globals: &Globals, args: &ScratchArgs) -> anyhow::Result<Exit> {
    if args.node_daemon {
        return node_daemon::run(globals, args.host.as_deref());
    }
    let machines = launcher::machines(args)?;
    let plan = ScratchPlan::new(args, machines.len(), Snapshots::find(args)?)?;
    let (sender, events) = channel();
    let _signals = job::catch_signals(sender.clone())
        .map_err(|error| CliError::io("listen for signals", &error))?;
    let mut controller = Controller::new(plan, machines, sender, events)?;
    match args.owner {
        Some(pid) => owner::serve(&mut controller, pid),
        None => job::run(globals, &mut controller, &args.command),
    }
}
