//! `mcomp member recover`: continues the metadata with the best surviving Raft log, after a
//! majority has been lost for good.

use std::io::{self, IsTerminal};

use mcomp_client::admin::{Recovered, RecoveryError};
use serde_json::json;

use crate::commands::confirmation;
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::operations::admin;
use crate::output;

pub(super) fn recover(globals: &Globals, gone: &[u32], yes: bool) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let cluster = admin(&config)?;
    let recovery = cluster
        .admin()
        .plan_recovery(gone)
        .map_err(with_exit_code)?;
    if !yes && io::stdin().is_terminal() {
        let log = if recovery.is_empty() {
            "an empty log, without allocations"
        } else {
            "the best log that is left"
        };
        let question = format!("Continue cluster {} with {log}?", config.name());
        confirmation::ask(&question, "nothing was changed")?;
    }
    let recovered = recovery.run().map_err(with_exit_code)?;
    for (server, address) in &recovered.strays {
        globals.note(format_args!(
            "the process at {address} is no longer server {server}: stop it"
        ));
    }
    if !gone.is_empty() {
        globals.note(
            "stop the servers that are gone, if they run: a majority of them would continue the \
             old log",
        );
    }
    print(globals, &recovered)?;
    Ok(Exit::DONE)
}

fn print(globals: &Globals, recovered: &Recovered) -> anyhow::Result<()> {
    let last = recovered.last_entry;
    let lost = recovered.lost_entries;
    if globals.json {
        return Ok(output::json(&json!({
            "outcome": "ok", "log_number": recovered.log_number,
            "from_server": recovered.source, "last_entry": last, "lost_entries": lost,
        }))?);
    }
    match recovered.source {
        Some(server) => output::line(format_args!(
            "the metadata continues with the log of server {server}, up to entry {last}"
        ))?,
        None => output::line("no log was left: the metadata begins without allocations")?,
    }
    if lost > 0 {
        output::line(format_args!(
            "entries {} to {} are lost, and were applied to the memory: their allocations are \
             unknown, names may have other contents, and arrays may have lost idempotency keys \
             whose additions they contain",
            last + 1,
            last + lost
        ))?;
    }
    Ok(())
}

fn with_exit_code(error: RecoveryError) -> CliError {
    let (exit, kind) = match error {
        RecoveryError::DifferentClusters => (Exit::CONFIG, "config"),
        RecoveryError::NotGone(_) | RecoveryError::AllGone | RecoveryError::HasLeader => {
            (Exit::USAGE, "usage")
        }
        RecoveryError::NoReply(_)
        | RecoveryError::Missing(..)
        | RecoveryError::Interrupted(..)
        | RecoveryError::NotFollowing(_) => (Exit::UNAVAILABLE, "unavailable"),
    };
    CliError::new(exit, kind, error.to_string())
}
