//! `mcomp scratch`: runs a temporary cluster on machines that a job already has.

use mcomp_launch::scratch::{self, NodeDaemonEnd, ScratchOptions};

use super::process::raise_open_files;
use crate::exit::Exit;
use crate::flags::ScratchArgs;
use crate::globals::Globals;
use crate::output::progress::show_step;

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
    let options = ScratchOptions {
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
        replicas: Some(args.replicas),
        snapshots: args.snapshots,
        resume: args.resume,
        every: args.every,
        keep: args.keep,
        no_compress: args.no_compress,
        no_encrypt: args.encryption.no_encrypt,
        sections: args.sections,
        show_progress: globals.shows_progress().then_some(show_step),
    };
    if let Some(pid) = args.owner {
        scratch::serve_owner(globals, &options, pid)?;
        return Ok(Exit::DONE);
    }
    let status = scratch::run_job(globals, &options, &args.command)?;
    Ok(Exit::of_command(status))
}
