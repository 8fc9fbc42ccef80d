//! `mcomp scratch`: runs a temporary cluster on machines that a job already has.

use std::ffi::OsString;

use mcomp_launch::scratch::named::{self, Entry, Observer};
use mcomp_launch::scratch::{self, NodeDaemonEnd, ScratchOptions, ShowProgress};
use serde_json::json;

use super::process::raise_open_files;
use crate::exit::Exit;
use crate::flags::ScratchArgs;
use crate::globals::Globals;
use crate::output::progress::show_step;
use crate::output::{self, table};

pub(crate) fn run(globals: &Globals, args: ScratchArgs) -> anyhow::Result<Exit> {
    if args.node_daemon {
        // A node daemon keeps several pipes and anonymous files open for each server.
        raise_open_files();
        let flags = globals.child_flags();
        return match scratch::run_node_daemon(globals, args.host.as_deref(), &flags)? {
            NodeDaemonEnd::Done => Ok(Exit::DONE),
            NodeDaemonEnd::TooLate => Ok(Exit::UNAVAILABLE),
        };
    }
    if args.list {
        return list(globals);
    }
    let show_progress: Option<ShowProgress> = match args.owner {
        Some(_) => Some(scratch::send_progress),
        None => globals.shows_progress().then_some(show_step),
    };
    let options = ScratchOptions {
        name: args.name,
        on: args.on,
        launcher: args.launcher,
        owner_machines: args.machine,
        owner_config: args.owner_config,
        interface: args.interface,
        ports: args.ports,
        remote_workers: args.remote_workers,
        own_address: args.own_address,
        servers: args.servers,
        size: args.size,
        replicas: args.replicas,
        snapshots: args.snapshots,
        resume: args.resume,
        every: args.every,
        keep: args.keep,
        compress: args.compress.or(args.no_compress.then_some(false)),
        encrypt: args.encrypt.or(args.encryption.no_encrypt.then_some(false)),
        sections: args.sections,
        show_progress,
    };
    let tell = &|text: &str| match args.owner {
        Some(_) => drop(output::json(&json!({"note": text}))),
        None => globals.note(format_args!("mcomp scratch: {text}")),
    };
    let observer = Observer {
        tell,
        show_progress,
    };
    if let Some(name) = &args.stop {
        named::stop(name, args.only.as_deref(), observer)?;
        if globals.json {
            output::ok(json!({"stopped": name.to_string()}))?;
        }
        return Ok(Exit::DONE);
    }
    if let Some(name) = &options.name {
        if args.controller {
            named::serve(name, &options)?;
            return Ok(Exit::DONE);
        }
        let entry = if args.join {
            named::join(name, observer)?
        } else {
            named::start_or_join(name, &options, observer)?
        };
        return use_named(globals, &entry, &args.command);
    }
    if let Some(pid) = args.owner {
        scratch::serve_owner(globals, &options, pid)?;
        return Ok(Exit::DONE);
    }
    let status = scratch::run_job(globals, &options, &args.command)?;
    Ok(Exit::of_command(status))
}

/// Replaces this process with `command`, or prints the cluster's configuration file if it is empty.
fn use_named(globals: &Globals, entry: &Entry, command: &[OsString]) -> anyhow::Result<Exit> {
    if !command.is_empty() {
        return Err(entry.exec(command).into());
    }
    output::reply(globals.json, entry, entry.config.display())?;
    Ok(Exit::DONE)
}

fn list(globals: &Globals) -> anyhow::Result<Exit> {
    let entries = named::list()?;
    if globals.json {
        output::ok(json!({"clusters": entries}))?;
        return Ok(Exit::DONE);
    }
    if entries.is_empty() {
        globals.note("you have no named clusters on this machine");
        return Ok(Exit::DONE);
    }
    let rows = entries.iter().map(|entry| {
        let description = &entry.description;
        vec![
            entry.name.clone(),
            description.state.to_string(),
            description
                .pid
                .map_or("-".to_owned(), |pid| pid.to_string()),
            entry.config.display().to_string(),
            description
                .settings
                .get("snapshots")
                .unwrap_or("-")
                .to_owned(),
        ]
    });
    output::line(table(
        &["NAME", "STATE", "PID", "CONFIG", "SNAPSHOTS"],
        rows,
    ))?;
    for entry in &entries {
        if let Some(warning) = &entry.description.warning {
            globals.note(format_args!("{}: {warning}", entry.name));
        }
    }
    Ok(Exit::DONE)
}
