//! `mcomp scratch`: runs a temporary cluster on machines that a job already has.

use std::ffi::OsString;

use mcomp_launch::scratch::named::{self, Entry, Observer};
use mcomp_launch::scratch::{self, NodeDaemonEnd, ScratchOptions, ShowProgress};
use mcomp_launch::{ScratchFolder, UnattendedDaemon};
use mcomp_wire::control::memory::Rounded;
use serde::Serialize;
use serde_json::json;

use super::process::raise_open_files;
use crate::exit::Exit;
use crate::flags::ScratchArgs;
use crate::globals::Globals;
use crate::output::progress::show_step;
use crate::output::{self, table};

/// What `--list` says about node daemons without a controller. The rules are in
/// launch/src/scratch/daemon_lifecycle.rs.
const UNATTENDED_ADVICE: &str = "\
The controller of these node daemons is silent or gone, but their job may still be running.
SIGTERM (`kill PID`) ends one, and saves first if it can. That takes a snapshot folder, and the
same signal on the job's other machines within a minute.
SIGHUP (`kill -HUP PID`) discards the memory at once, but is ignored under nohup and in a named
cluster.";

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
    if !args.allows_ranks() {
        scratch::ranks::refuse_if_unshared(args.name.is_some())?;
    }
    let show_progress: Option<ShowProgress> = match args.owner {
        Some(_) => Some(scratch::send_progress),
        None => globals.shows_progress().then_some(show_step),
    };
    let options = ScratchOptions {
        on: args.machines(),
        name: args.name,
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
        remote_snapshots: args.remote_snapshots,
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
    let warn = &|text: &str| match args.owner {
        Some(_) => tell(text),
        None => mcomp_launch::Console::warn(globals, &format!("mcomp scratch: {text}")),
    };
    let observer = Observer {
        tell,
        warn,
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

/// A row of `--list`, with the memory that its cluster holds on this machine, if we can tell.
#[derive(Serialize)]
struct Listed<'a, T> {
    #[serde(flatten)]
    item: &'a T,
    memory_bytes: Option<u64>,
}

impl<'a, T> Listed<'a, T> {
    fn new(item: &'a T, cluster: &str) -> Listed<'a, T> {
        let memory_bytes = ScratchFolder::of(cluster).and_then(|folder| folder.memory_bytes());
        Listed { item, memory_bytes }
    }
}

fn list(globals: &Globals) -> anyhow::Result<Exit> {
    let entries = named::list()?;
    let unattended = UnattendedDaemon::all()?;
    let mut clusters = Vec::new();
    for entry in &entries {
        clusters.push(Listed::new(entry, &entry.cluster));
    }
    let mut daemons = Vec::new();
    for daemon in &unattended {
        daemons.push(Listed::new(daemon, &daemon.cluster));
    }
    if globals.json {
        output::ok(json!({"clusters": clusters, "node_daemons": daemons}))?;
        return Ok(Exit::DONE);
    }
    if clusters.is_empty() {
        globals.note("you have no named clusters on this machine; running jobs are not listed");
    } else {
        show_clusters(globals, &clusters)?;
    }
    if !daemons.is_empty() {
        show_daemons(&daemons)?;
    }
    Ok(Exit::DONE)
}

fn show_clusters(globals: &Globals, clusters: &[Listed<'_, Entry>]) -> anyhow::Result<()> {
    let rows = clusters.iter().map(|Listed { item, memory_bytes }| {
        let description = &item.description;
        vec![
            item.name.clone(),
            description.state.to_string(),
            cell(description.pid),
            cell(memory_bytes.map(Rounded)),
            item.config.display().to_string(),
            cell(description.settings.get("snapshots")),
        ]
    });
    let headers = ["NAME", "STATE", "PID", "MEMORY", "CONFIG", "SNAPSHOTS"];
    output::line(table(&headers, rows))?;
    for Listed { item, .. } in clusters {
        if let Some(warning) = &item.description.warning {
            globals.note(format_args!("{}: {warning}", item.name));
        }
    }
    Ok(())
}

fn show_daemons(daemons: &[Listed<'_, UnattendedDaemon>]) -> anyhow::Result<()> {
    let rows = daemons.iter().map(|Listed { item, memory_bytes }| {
        vec![
            cell(item.pid),
            cell(memory_bytes.map(Rounded)),
            item.config.display().to_string(),
        ]
    });
    let table = table(&["NODE DAEMON PID", "MEMORY", "CONFIG"], rows);
    output::line(format_args!("\n{table}\n\n{UNATTENDED_ADVICE}"))?;
    Ok(())
}

fn cell(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}
