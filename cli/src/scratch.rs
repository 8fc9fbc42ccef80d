//! `mcomp scratch`: a temporary cluster on the machines that a job already has.
//!
//! The *controller* is this command. A *launcher*, such as ssh, starts a *node daemon* on each
//! machine:
//!
//! 1. The launcher passes the launch spec with the secret to the node daemon's stdin, and returns
//!    the addresses that the node daemon prints.
//! 2. The controller connects to the node daemon, and both prove the secret.
//! 3. The node daemon creates the private folder, and reserves ports.
//! 4. The controller sends mcomp.cfg, and the node daemon starts its servers.
//!
//! The controller's machine always has a node daemon, because its programs need the folder.
//!
//! Promises
//! - A node daemon removes the cluster from its machine when its connection ends, and it ends if
//!   the connection never comes.
//! - A failed start names the machine, and leaves nothing.
//! - The secret is only in the launch spec and in the private folders.
//!
//! Leaves out growth, and restarts of node daemons. docs/jobs.md is the guide.

mod addresses;
mod channel;
mod controller;
mod job;
mod launch_spec;
mod launcher;
mod node_daemon;
mod owner;
mod plan;

use std::sync::mpsc::channel;

use crate::exit::{CliError, Exit};
use crate::flags::ScratchArgs;
use crate::globals::Globals;
use controller::Controller;
use plan::ScratchPlan;

pub(crate) fn run(globals: &Globals, args: &ScratchArgs) -> anyhow::Result<Exit> {
    if args.node_daemon {
        return node_daemon::run(globals, args.host.as_deref());
    }
    let machines = launcher::machines(args)?;
    let plan = ScratchPlan::new(args, machines.len())?;
    let (sender, events) = channel();
    job::catch_signals(sender.clone())
        .map_err(|error| CliError::io("listen for signals", &error))?;
    let mut controller = Controller::new(plan, machines, sender, events)?;
    match args.owner {
        Some(pid) => owner::serve(&mut controller, pid),
        None => job::run(globals, &mut controller, &args.command),
    }
}
