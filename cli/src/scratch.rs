//! `mcomp scratch`: a temporary cluster on the machines that a job already has.
//!
//! The *creator* is this command. A *launcher*, such as ssh, starts a *guard* on each machine:
//!
//! 1. The launcher passes the invitation with the secret to the guard's stdin, and returns the addresses that the guard prints.
//! 2. The creator connects to the guard, and both prove the secret.
//! 3. The guard creates the private folder, and reserves ports.
//! 4. The creator sends mcomp.cfg, and the guard starts its servers.
//!
//! The creator's machine always has a guard, because its programs need the folder.
//!
//! Promises
//! - A guard removes the cluster from its machine when its connection ends, and it ends if the connection never comes.
//! - A failed start names the machine, and leaves nothing.
//! - The secret is only in the invitation and in the private folders.
//!
//! Leaves out growth, and restarts of guards. docs/jobs.md is the guide.

mod addresses;
mod channel;
mod creator;
mod guard;
mod invitation;
mod job;
mod launcher;
mod owner;
mod plan;

use std::sync::mpsc::channel;

use crate::exit::{CliError, Exit};
use crate::flags::ScratchArgs;
use crate::globals::Globals;
use creator::Creator;
use plan::Plan;

pub(crate) fn run(globals: &Globals, args: &ScratchArgs) -> anyhow::Result<Exit> {
    if args.guard {
        return guard::run(globals, args.host.as_deref());
    }
    let machines = launcher::machines(args)?;
    let plan = Plan::new(args, machines.len())?;
    let (sender, events) = channel();
    job::catch_signals(sender.clone()).map_err(|error| CliError::io("listen for signals", &error))?;
    let mut creator = Creator::new(plan, machines, sender, events)?;
    match args.owner {
        Some(pid) => owner::serve(&mut creator, pid),
        None => job::run(globals, &mut creator, &args.command),
    }
}
