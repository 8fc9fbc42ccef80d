//! `mcomp up`: runs all servers and snapshot processes that mcomp.cfg assigns to this machine, as
//! child processes.
//!
//! - When all children are ready, we print one line on stdout. If the whole cluster is on this
//!   machine, we first wait until it works.
//! - If a child fails to start, we stop the others and exit with that child's exit code. Memory
//!   that this start created is deleted, and memory that existed before is kept.
//! - Ctrl-C, SIGTERM or closing the terminal stops all children, and counts as success. Their
//!   memory stays in /dev/shm for the next `mcomp up`.
//! - If a child dies later, the others keep running, and we print the command that restarts it. We
//!   exit when no server is left, unless one was killed on purpose with `mcomp kill`.
//! - `mcomp up --restart`, `kill`, `freeze`, `thaw` and `start` control the children through a
//!   socket that only the same user can use.
//!
//! `mcomp up` never restarts a child automatically, and doesn't manage other machines.
//!
//! The main thread owns the children through a `Supervisor`. Other threads watch the children,
//! the signals and the control socket, and report to the main thread through one channel
//! (`Events`).

mod child;
mod cleanup;
mod control;
mod embedded;
mod events;
mod faults;
mod local_processes;
mod program;
mod progress;
mod respawn;
mod restart;
mod run;
mod server_line;
mod supervisor;
mod wait_ready;

pub use child::{Role, exit_with_parent, signal_name};
pub use control::{ControlClient, ControlRequest, ControlResult, WhichServer};
pub use events::{CLUSTER_STOP_SIGNAL, PRIVATE_STOP_SIGNAL, stop_signals};
pub use progress::StartProgress;
pub use server_line::SegmentOrigin;

pub(crate) use child::{LaunchError, wait_for_exit};
pub(crate) use embedded::run_servers;
pub(crate) use events::{Events, ProcessEvent, RECEIVE_TIMEOUT};
pub(crate) use respawn::RespawnReport;
pub(crate) use wait_ready::wait_for_servers;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::time::Duration;

use mcomp_client::snapshot::connect::order as failover_order;
use mcomp_config::{Config, format_size};
use mcomp_monitor::Installation;
use mcomp_monitor::phrases::count;
use mcomp_net::is_local;
use mcomp_process::spawn_thread;
use serde_json::Value;

use crate::{Console, Error};
use child::Messages;
use cleanup::{CleanupReport, ExistingSegments};
use control::ControlServer;
use local_processes::LocalProcesses;
use run::RunLoop;
use supervisor::{Launch, STOP_TIMEOUT, Supervisor, SupervisorEvent};
use wait_ready::{ClusterReadiness, NotReady};

/// How long a starting child can go without [progress](StartProgress). We add some time for each
/// GiB of memory, because clients of the control socket can't see that progress, and derive a fixed
/// timeout from this one.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READY_TIMEOUT_PER_GIB: Duration = Duration::from_secs(2);

/// The settings of [`run()`].
#[derive(Debug)]
pub struct UpOptions {
    /// The flags to pass to every child, in addition to `--config`.
    pub child_flags: Vec<OsString>,
    /// Prints a line from a child's stderr. It must not block, or the child would block too.
    pub print_child_line: fn(&str),
    /// Prints the ready line, as text and as JSON. If the cluster isn't ready at first, another
    /// thread calls this a second time once it is.
    pub print_ready: fn(&str, &Value) -> io::Result<()>,
}

/// Runs this machine's processes until a signal arrives. Must be called from the main thread.
pub fn run(console: &dyn Console, config: &Config, options: &UpOptions) -> Result<(), Error> {
    let mut processes = LocalProcesses::find(config, is_local)?;
    let timeout = ready_timeout(&processes);
    let events = Events::listen(&stop_signals())
        .map_err(|error| Error::system("listen for signals", error))?;
    let existing = ExistingSegments::find(config)?;
    let messages = Messages::Shown(options.print_child_line);
    let launch = launch(config, &options.child_flags, messages)?;
    let mut supervisor = Supervisor::new(&events, launch);
    let is_whole_cluster = processes.is_whole_cluster();
    let started = supervisor
        .start(&processes.roles(), timeout)
        .and_then(|()| {
            if is_whole_cluster {
                supervisor.wait_for_cluster(config, processes.server_ids())
            } else {
                // Don't wait for the whole cluster, because its other machines may be started much
                // later.
                Ok(wait_ready::readiness(config, processes.server_ids()))
            }
        });
    let problem = match started {
        Ok(readiness) => report_readiness(console, config, &mut processes, readiness),
        Err(LaunchError::Signal { signal }) => {
            report_killed(console, &supervisor);
            report_stop(console, config, signal);
            return Ok(());
        }
        Err(error) => {
            report_killed(console, &supervisor);
            report_cleanup(
                console,
                config,
                &existing.delete_new(&processes.roles(), &supervisor),
            );
            return Err(error.into());
        }
    };
    let control = open_control(console, config, &events);
    print_ready(
        options.print_ready,
        config,
        &processes,
        &supervisor,
        problem,
    )?;
    let has_control = control.is_some();
    let mut run = RunLoop {
        console,
        config,
        has_control,
        timeout,
        killed: BTreeSet::new(),
    };
    let result = run.run(&mut supervisor);
    if is_whole_cluster && matches!(result, Ok(Some(_))) {
        supervisor.stop_master(failover_order(config));
    }
    supervisor.stop();
    report_killed(console, &supervisor);
    if let Some(signal) = result? {
        report_stop(console, config, signal);
    }
    Ok(())
}

/// Opens the control socket. If that fails, for example because the same user is running another
/// `mcomp up` for this cluster, we print a warning and carry on without it.
fn open_control(console: &dyn Console, config: &Config, events: &Events) -> Option<ControlServer> {
    match ControlServer::open(config, events.sender()) {
        Ok(server) => Some(server),
        Err(error) => {
            console.warn(&format!(
                "mcomp up: cannot open the control socket: {error}. `mcomp up --restart`, `kill`, \
                 `freeze`, `thaw` and `start` do not work"
            ));
            None
        }
    }
}

fn launch(config: &Config, child_flags: &[OsString], messages: Messages) -> Result<Launch, Error> {
    let program = program::path().map_err(|error| Error::system("find this executable", error))?;
    let mut flags = vec!["--config".into(), config.path().into()];
    flags.extend_from_slice(child_flags);
    let cluster = config.name().to_owned();
    let metadata_dir = config.metadata().dir.clone();
    Ok(Launch {
        cluster,
        metadata_dir,
        program,
        flags,
        messages,
        is_scratch: false,
        stop_timeout: STOP_TIMEOUT.get(),
    })
}

fn ready_timeout(processes: &LocalProcesses<'_>) -> Duration {
    // With memory on demand, the servers have far more addresses than the machine has memory.
    let machine_bytes = mcomp_shm::machine_bytes().unwrap_or(u64::MAX);
    let gib = u32::try_from(processes.memory_bytes().min(machine_bytes) >> 30).unwrap_or(u32::MAX);
    READY_TIMEOUT + READY_TIMEOUT_PER_GIB.saturating_mul(gib)
}

/// Returns the reason why the cluster isn't ready, if any. If it is ready but has fewer servers
/// than mcomp.cfg lists, prints advice and drops the extra servers from `processes`.
fn report_readiness(
    console: &dyn Console,
    config: &Config,
    processes: &mut LocalProcesses<'_>,
    readiness: ClusterReadiness,
) -> Option<NotReady> {
    match readiness {
        ClusterReadiness::Ready => {}
        ClusterReadiness::NotReady(problem) => return Some(problem),
        ClusterReadiness::Smaller { n, was_removed } => {
            processes.keep_first(n);
            let add = command(
                &format!("member add {}", config.servers()[n as usize].address),
                config,
            );
            let advice = if was_removed {
                format!("server {n} was removed, so delete its [[server]], and set n = {n}")
            } else {
                format!("{add} adds server {n}")
            };
            console.warn(&format!(
                "mcomp up: {} lists {} servers, but the cluster has only the first {n}, with {}: \
                 {advice}",
                config.path().display(),
                config.n(),
                format_size(processes.memory_bytes()),
            ));
        }
    }
    None
}

/// Prints the line that says that all processes are ready. If there is a `problem`, prints that
/// instead, and a background thread prints the ready line once the problem is gone. A closed stdout
/// isn't an error.
fn print_ready(
    print: fn(&str, &Value) -> io::Result<()>,
    config: &Config,
    processes: &LocalProcesses<'_>,
    supervisor: &Supervisor<'_>,
    problem: Option<NotReady>,
) -> Result<(), Error> {
    let mut fields = processes.json(supervisor.running());
    let ready = format!("mcomp up: ready: {processes}");
    let printed = match &problem {
        None => print(&ready, &fields),
        Some(problem) => {
            fields["ready"] = false.into();
            print(
                &format!("mcomp up: not ready yet: {processes}: {problem}"),
                &fields,
            )
        }
    };
    if problem.is_some() {
        let config = config.clone();
        let servers = processes.server_ids().to_vec();
        let print_later = move || {
            wait_ready::wait_without_limit(&config, &servers);
            fields["ready"] = true.into();
            // Ignore errors, because stdout may have been closed by now.
            let _ = print(&ready, &fields);
        };
        // If the thread can't be spawned, the ready line is never printed, but the user can still
        // run `mcomp health`.
        let _ = spawn_thread("ready", print_later);
    }
    match printed {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Error::system("print the ready line", error))
        }
        _ => Ok(()),
    }
}

/// Formats an `mcomp` command in backquotes, for use in a message. It includes the flags that
/// select this cluster, so that it works from any folder.
fn command(subcommand: &str, config: &Config) -> String {
    format!(
        "`mcomp {subcommand} {}`",
        Installation::new(config, &[]).flags()
    )
}

fn report_stop(console: &dyn Console, config: &Config, signal: i32) {
    let purge = command("purge", config);
    console.note(&format!(
        "mcomp up: stopped by {}; the memory stays until a reboot or {purge}",
        signal_name(signal)
    ));
}

/// Reports the children that we had to kill because they didn't stop in time.
fn report_killed(console: &dyn Console, supervisor: &Supervisor<'_>) {
    for (role, pid) in supervisor.killed() {
        let memory = if role.is_server() {
            "; its memory stays"
        } else {
            ""
        };
        console.warn(&format!(
            "mcomp up: {role} (pid {pid}) did not stop in time and was killed{memory}"
        ));
    }
}

/// Reports which new segments were deleted after a failed start, and which couldn't be.
fn report_cleanup(console: &dyn Console, config: &Config, report: &CleanupReport) {
    if report.deleted > 0 {
        console.note(&format!(
            "mcomp up: deleted {} of this start",
            count(report.deleted, "new memory segment")
        ));
    }
    for path in &report.left {
        let purge = command("purge", config);
        console.warn(&format!(
            "mcomp up: cannot delete {}, which this start created: run {purge}",
            path.display()
        ));
    }
}
