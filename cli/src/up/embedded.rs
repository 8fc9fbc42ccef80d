//! The processes of `mcomp up` under another command: the guard of a scratch cluster.
//!
//! The caller names the servers, waits for the cluster, and removes the memory. `mcomp kill` and
//! its siblings work as usual.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use mcomp_config::Config;

use super::run::RunLoop;
use super::{
    Events, Launch, LocalProcesses, Messages, Supervisor, launch, open_control, ready_timeout,
};
use crate::exit::{CliError, Exit};
use crate::globals::Globals;

/// Starts the processes of the servers `ids`, calls `on_start`, and stops them after a signal. Call
/// this from the main thread.
///
/// The error of a failed start contains the messages of the processes.
pub(crate) fn run_servers(
    globals: &Globals,
    config: &Config,
    ids: Vec<u32>,
    events: &Events,
    on_start: impl FnOnce(),
) -> Result<(), CliError> {
    let processes = LocalProcesses::of_servers(config, ids);
    let timeout = ready_timeout(&processes);
    let messages = Arc::new(Mutex::new(Vec::new()));
    // These variables belong to another cluster.
    let variables = std::env::vars_os().map(|(name, _)| name);
    let hidden_variables = variables
        .filter(|name| name.as_encoded_bytes().starts_with(b"MCOMP_"))
        .collect();
    let launch = Launch {
        hidden_variables,
        messages: Messages::Stored(Arc::clone(&messages)),
        ..launch(globals, config)?
    };
    let mut supervisor = Supervisor::new(events, launch);
    if let Err(error) = supervisor.start(&processes.roles(), timeout) {
        let messages = messages.lock().unwrap_or_else(PoisonError::into_inner);
        let text = if messages.is_empty() {
            CliError::from(error).to_string()
        } else {
            messages.join(" ")
        };
        return Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text));
    }
    let has_servers = !processes.server_ids().is_empty();
    let control = if has_servers {
        open_control(config, events)
    } else {
        None
    };
    on_start();
    let mut run = RunLoop {
        globals,
        config,
        has_control: control.is_some(),
        timeout,
        killed: BTreeSet::new(),
    };
    // The programs of this machine need the guard also after the death of its last server.
    while run.run(&mut supervisor).is_err() {}
    supervisor.stop();
    Ok(())
}
