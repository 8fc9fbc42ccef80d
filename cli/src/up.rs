//! `mcomp up`: runs all servers and snapshot processes of mcomp.cfg that belong to this machine, as
//! child processes.
//!
//! Promises
//! - It prints one line on stdout when all processes are ready. If the whole cluster runs here, it
//!   also waits until the cluster works. If a process does not start, its exit code is returned,
//!   the others are stopped, and new memory is deleted; existing memory stays.
//! - Ctrl-C, SIGTERM or the end of the terminal stops all processes successfully. The memory stays
//!   for the next `mcomp up`.
//! - If a process dies later, the command that starts it again is printed, and the others continue.
//!   `mcomp up` ends when no server is left, except after `mcomp kill`.
//! - `mcomp up --restart`, `kill`, `freeze`, `thaw` and `start` control the processes through a
//!   socket for the same user.
//!
//! Leaves out automatic restarts, and other machines.

mod child;
mod cleanup;
mod control;
mod embedded;
mod events;
mod faults;
mod local_processes;
mod program;
mod restart;
mod run;
mod server_line;
mod supervisor;
mod wait_ready;

pub(crate) use child::{LaunchError, Messages, Role, end_with, signal_name, wait_for_exit};
pub(crate) use control::ControlRequest;
pub(crate) use embedded::run_servers;
pub(crate) use events::{Events, ProcessEvent, is_ignored, stop_signals};
pub(crate) use local_processes::LocalProcesses;
pub(crate) use server_line::{MovedLine, OrphanedLine, ReadyLine, RemovedLine, SegmentOrigin};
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

/// Time limit for the start of a process, with an addition for each GiB of memory.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READY_TIMEOUT_PER_GIB: Duration = Duration::from_secs(2);

/// Runs the processes until a signal arrives, or sends `--restart` to the running `mcomp up`.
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
                // Other machines may start much later.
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

/// Asks the running `mcomp up` to kill, freeze, thaw or start one of its processes.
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

/// Sends a request to the running `mcomp up`, and returns its result as a sentence.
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
    // Twice the time for one request, because an earlier request may be in progress.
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

/// Opens the control socket. The cluster runs also without it, for example if another `mcomp up` of
/// this user has it.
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
    })
}

fn ready_timeout(processes: &LocalProcesses<'_>) -> Duration {
    let gib = u32::try_from(processes.memory_bytes() >> 30).unwrap_or(u32::MAX);
    READY_TIMEOUT + READY_TIMEOUT_PER_GIB.saturating_mul(gib)
}

/// Reports differences between the cluster and mcomp.cfg. Returns the reason if the cluster is not
/// ready.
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

/// Prints the ready line. If the cluster is not ready because of `problem`, prints that, and the
/// ready line later. Ignores a closed stdout.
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
            // A closed stdout is not an error here.
            let _ = if json {
                output::json(&fields)
            } else {
                output::line(format_args!("mcomp up: ready: {text}"))
            };
        };
        // Without the thread, `mcomp health` still tells when the cluster is ready.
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

/// An `mcomp` command for the same cluster that works in any folder, in backquotes.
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

/// Reports processes that did not stop in time and were killed.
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

/// Reports the deletion of the memory after a failed start.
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
