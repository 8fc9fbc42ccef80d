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
//! The main thread owns the children through a [`Supervisor`]. Other threads watch the children,
//! the signals and the control socket, and report to the main thread through one channel
//! ([`Events`]).

mod child;
mod cleanup;
mod control;
mod embedded;
mod events;
mod faults;
mod local_processes;
mod program;
mod respawn;
mod restart;
mod run;
mod server_line;
mod supervisor;
mod wait_ready;

pub(crate) use child::{LaunchError, Messages, Role, exit_with_parent, signal_name, wait_for_exit};
pub(crate) use control::ControlRequest;
pub(crate) use embedded::run_servers;
pub(crate) use events::{Events, PRIVATE_STOP_SIGNAL, ProcessEvent, stop_signals};
pub(crate) use local_processes::LocalProcesses;
pub(crate) use respawn::RespawnReport;
pub(crate) use server_line::{
    MovedLine, OrphanedLine, ReadyLine, RemovedLine, SavingLine, SegmentOrigin,
};
pub(crate) use supervisor::{Launch, Supervisor, SupervisorEvent};
pub(crate) use wait_ready::{NotReady, wait_for_servers};

use std::collections::BTreeSet;
use std::time::Duration;

use mcomp_config::{Config, format_size};
use mcomp_monitor::Installation;
use mcomp_net::is_local;

use crate::exit::{CliError, Exit};
use crate::flags::value::WhichServer;
use crate::flags::{ProcessArgs, UpArgs};
use crate::globals::Globals;
use crate::output::{self, count};
use crate::report::line as print_line;
use crate::secret_file;
use cleanup::{CleanupReport, ExistingSegments};
use control::{ControlClient, ControlCommand, ControlServer};
use run::RunLoop;
use supervisor::STOP_TIMEOUT;
use wait_ready::ClusterReadiness;

/// How long a child has to become ready. We add some time for each GiB of memory.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READY_TIMEOUT_PER_GIB: Duration = Duration::from_secs(2);

/// Runs this machine's processes until a signal arrives. With `--restart`, sends a restart request
/// to the `mcomp up` that is already running instead.
pub(crate) fn run(globals: &Globals, args: &UpArgs) -> anyhow::Result<Exit> {
    if !args.restart.is_empty() {
        return restart(globals, &args.restart);
    }
    let config = globals.config_of_process()?;
    let mut processes = LocalProcesses::find(&config, is_local)?;
    let timeout = ready_timeout(&processes);
    let events = Events::listen(&stop_signals())
        .map_err(|error| CliError::io("listen for signals", &error))?;
    let existing = ExistingSegments::find(&config)?;
    secret_file::create_pending(&config)?;
    let mut supervisor = Supervisor::new(&events, launch(globals, &config)?);
    let started = supervisor
        .start(&processes.roles(), timeout)
        .and_then(|()| {
            if processes.is_whole_cluster() {
                supervisor.wait_for_cluster(&config, processes.server_ids())
            } else {
                // Don't wait for the whole cluster, because its other machines may be started much
                // later.
                Ok(wait_ready::readiness(&config, processes.server_ids()))
            }
        });
    let problem = match started {
        Ok(readiness) => report_readiness(&config, &mut processes, readiness),
        Err(LaunchError::Signal { signal }) => {
            report_killed(&supervisor);
            return Ok(stopped(globals, &config, signal));
        }
        Err(error) => {
            report_killed(&supervisor);
            report_cleanup(
                globals,
                &config,
                &existing.delete_new(&processes.roles(), &supervisor),
            );
            return Err(CliError::from(error).into());
        }
    };
    let control = open_control(&config, &events);
    print_ready(globals, &config, &processes, &supervisor, problem)?;
    let has_control = control.is_some();
    let mut run = RunLoop {
        globals,
        config: &config,
        has_control,
        timeout,
        killed: BTreeSet::new(),
    };
    let result = run.run(&mut supervisor);
    supervisor.stop();
    report_killed(&supervisor);
    Ok(result?.map_or(Exit::DONE, |signal| stopped(globals, &config, signal)))
}

/// Asks the running `mcomp up` to restart servers.
fn restart(globals: &Globals, which: &[WhichServer]) -> anyhow::Result<Exit> {
    send(globals, |processes| {
        let command = |id, is_named| ControlCommand {
            request: ControlRequest::Restart { id },
            is_named,
        };
        let commands = which.iter().flat_map(|which| match which {
            WhichServer::One(id) => vec![command(*id, true)],
            WhichServer::All => processes
                .server_ids()
                .iter()
                .map(|id| command(*id, false))
                .collect(),
        });
        commands.collect()
    })
}

/// Asks the running `mcomp up` to kill, freeze, thaw or start one of its child processes.
pub(crate) fn control_process(
    globals: &Globals,
    request: fn(Role) -> ControlRequest,
    args: &ProcessArgs,
) -> anyhow::Result<Exit> {
    let role = if args.snapshotter {
        Role::Snapshotter(args.id)
    } else {
        Role::Server(args.id)
    };
    send(globals, |_| {
        vec![ControlCommand {
            request: request(role),
            is_named: true,
        }]
    })
}

/// Sends a control request to the running `mcomp up`, and returns a human-readable description of
/// the result.
pub(crate) fn request(globals: &Globals, request: ControlRequest) -> anyhow::Result<String> {
    with_client(globals, |client, _| {
        Ok(client.request(request)?.to_string())
    })
}

fn send(
    globals: &Globals,
    commands: impl Fn(&LocalProcesses<'_>) -> Vec<ControlCommand>,
) -> anyhow::Result<Exit> {
    with_client(globals, |client, processes| {
        client.send(&commands(processes))
    })
}

fn with_client<T>(
    globals: &Globals,
    call: impl FnOnce(ControlClient<'_>, &LocalProcesses<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let config = globals.config()?;
    let processes = LocalProcesses::find(&config, is_local)?;
    // Allow twice the time that one request can take, because ours may be queued behind another.
    let timeout = globals
        .timeout
        .unwrap_or(2 * (STOP_TIMEOUT + ready_timeout(&processes)));
    let start = command("up", &config);
    call(
        ControlClient {
            globals,
            config: &config,
            timeout,
            start: &start,
        },
        &processes,
    )
}

/// Opens the control socket. If that fails, for example because the same user is running another
/// `mcomp up` for this cluster, we print a warning and carry on without it.
fn open_control(config: &Config, events: &Events) -> Option<ControlServer> {
    match ControlServer::open(config, events.sender()) {
        Ok(server) => Some(server),
        Err(error) => {
            print_line(&format!(
                "mcomp up: cannot open the control socket: {error}. `mcomp up --restart`, `kill`, \
                 `freeze`, `thaw` and `start` do not work"
            ));
            None
        }
    }
}

fn launch(globals: &Globals, config: &Config) -> Result<Launch, CliError> {
    let program = program::path().map_err(|error| CliError::io("find this executable", &error))?;
    let flags = globals.child_flags(config);
    let cluster = config.name().to_owned();
    let metadata_dir = config.metadata().dir.clone();
    Ok(Launch {
        cluster,
        metadata_dir,
        program,
        flags,
        hidden_variables: Vec::new(),
        messages: Messages::Shown,
        ignores_job_signals: false,
    })
}

fn ready_timeout(processes: &LocalProcesses<'_>) -> Duration {
    let gib = u32::try_from(processes.memory_bytes() >> 30).unwrap_or(u32::MAX);
    READY_TIMEOUT + READY_TIMEOUT_PER_GIB.saturating_mul(gib)
}

/// Returns the reason why the cluster isn't ready, if any. If it is ready but has fewer servers
/// than mcomp.cfg lists, prints advice and drops the extra servers from `processes`.
fn report_readiness(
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
            print_line(&format!(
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
    globals: &Globals,
    config: &Config,
    processes: &LocalProcesses<'_>,
    supervisor: &Supervisor<'_>,
    problem: Option<NotReady>,
) -> anyhow::Result<()> {
    let json = globals.json;
    let mut fields = processes.json(supervisor.running());
    let text = processes.to_string();
    if problem.is_some() {
        fields["ready"] = false.into();
    }
    let printed = match (&problem, json) {
        (_, true) => output::json(&fields),
        (None, false) => output::line(format_args!("mcomp up: ready: {text}")),
        (Some(problem), false) => {
            output::line(format_args!("mcomp up: not ready yet: {text}: {problem}"))
        }
    };
    if problem.is_some() {
        let config = config.clone();
        let servers = processes.server_ids().to_vec();
        let print_later = move || {
            wait_ready::wait_without_limit(&config, &servers);
            fields["ready"] = true.into();
            // Ignore errors, because stdout may have been closed by now.
            let _ = if json {
                output::json(&fields)
            } else {
                output::line(format_args!("mcomp up: ready: {text}"))
            };
        };
        // If the thread can't be spawned, the ready line is never printed, but the user can still
        // run `mcomp health`.
        let _ = std::thread::Builder::new()
            .name("ready".into())
            .spawn(print_later);
    }
    match printed {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(CliError::io("print the ready line", &error).into())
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

fn stopped(globals: &Globals, config: &Config, signal: i32) -> Exit {
    let purge = command("purge", config);
    globals.note(format_args!(
        "mcomp up: stopped by {}; the memory stays until a reboot or {purge}",
        signal_name(signal)
    ));
    Exit::DONE
}

/// Reports the children that we had to kill because they didn't stop in time.
fn report_killed(supervisor: &Supervisor<'_>) {
    for (role, pid) in supervisor.killed() {
        let memory = if role.is_server() {
            "; its memory stays"
        } else {
            ""
        };
        print_line(&format!(
            "mcomp up: {role} (pid {pid}) did not stop in time and was killed{memory}"
        ));
    }
}

/// Reports which new segments were deleted after a failed start, and which couldn't be.
fn report_cleanup(globals: &Globals, config: &Config, report: &CleanupReport) {
    if report.deleted > 0 {
        globals.note(format_args!(
            "mcomp up: deleted {} of this start",
            count(report.deleted, "new memory segment")
        ));
    }
    for path in &report.left {
        let purge = command("purge", config);
        print_line(&format!(
            "mcomp up: cannot delete {}, which this start created: run {purge}",
            path.display()
        ));
    }
}
