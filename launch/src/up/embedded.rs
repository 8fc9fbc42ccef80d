//! Lets another command supervise servers the way that `mcomp up` does. The node daemon of a
//! scratch (temporary) cluster uses this.
//!
//! The caller chooses the servers, and is responsible for waiting until the cluster is ready and
//! for deleting its memory. `mcomp kill`, `freeze`, `thaw` and `start` work as usual. Unlike
//! `mcomp up`, we restart a process that dies (`respawn.rs`).

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::{Arc, Mutex, PoisonError};

use mcomp_config::Config;

use super::respawn::{RespawnReport, Respawner};
use super::run::RunLoop;
use super::{
    ControlRequest, Events, Launch, LocalProcesses, Messages, Supervisor, SupervisorEvent, launch,
    open_control, ready_timeout,
};
use crate::{Console, Error};

/// Starts the servers `ids` and their snapshot processes, calls `on_start`, and then supervises
/// them until `events` reports a stop signal. Must be called from the main thread. The processes
/// ignore SIGTERM and SIGINT, so that the caller alone decides when they stop. `report` is
/// called when one of them dies or is restarted.
///
/// If the start fails, the error includes what the processes wrote to stderr.
pub(crate) fn run_servers(
    console: &dyn Console,
    config: &Config,
    child_flags: &[OsString],
    ids: Vec<u32>,
    events: &Events,
    on_start: impl FnOnce(),
    report: &dyn Fn(RespawnReport),
) -> Result<(), Error> {
    let processes = LocalProcesses::of_servers(config, ids);
    let timeout = ready_timeout(&processes);
    let messages = Arc::new(Mutex::new(Vec::new()));
    let launch = Launch {
        is_scratch: true,
        ..launch(config, child_flags, Messages::Stored(Arc::clone(&messages)))?
    };
    let mut supervisor = Supervisor::new(events, launch);
    if let Err(error) = supervisor.start(&processes.roles(), timeout) {
        let messages = messages.lock().unwrap_or_else(PoisonError::into_inner);
        let text = if messages.is_empty() {
            Error::from(error).to_string()
        } else {
            messages.join(" ")
        };
        return Err(Error::Unavailable(text));
    }
    let has_servers = !processes.server_ids().is_empty();
    let control = if has_servers {
        open_control(console, config, events)
    } else {
        None
    };
    on_start();
    let mut run = RunLoop {
        console,
        config,
        has_control: control.is_some(),
        timeout,
        killed: BTreeSet::new(),
    };
    let mut respawner = Respawner::new(config, &processes.roles(), timeout, report);
    loop {
        let event = match respawner.next_start() {
            Some(at) => supervisor.next_before(at),
            None => Some(supervisor.next()),
        };
        match event {
            // Dropping the supervisor kills the processes. A graceful stop would only spend time on
            // preserving memory that the caller is about to delete.
            Some(SupervisorEvent::Signal { .. }) => return Ok(()),
            Some(SupervisorEvent::Exited(exit)) => respawner.on_exit(&supervisor, exit),
            Some(SupervisorEvent::Control(pending)) => {
                if let ControlRequest::Kill(role) = pending.request {
                    respawner.cancel(role);
                }
                let reply = run.execute_and_report(&mut supervisor, pending.request);
                pending.reply(reply);
            }
            Some(SupervisorEvent::Revive) => respawner.revive(&mut supervisor),
            Some(SupervisorEvent::Warning(text)) => report(RespawnReport::Warning(text)),
            None => respawner.start_next(&mut supervisor),
        }
        respawner.report_if_revived(&supervisor);
    }
}
