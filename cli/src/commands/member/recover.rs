//! `mcomp member recover`: bootstraps a new Raft log for the metadata from the best surviving log,
//! after a majority has been lost for good.
//!
//! 1. We inspect every server without changing anything, and check that each one has either replied
//!    or been declared `--gone`.
//! 2. Every process abandons its current log.
//! 3. We tell every process which server has the most advanced log, and that server bootstraps the
//!    new log from it.
//! 4. We wait until all servers follow the new log.
//!
//! We open our own connections instead of using the client library, because the servers may
//! disagree about the size of the cluster.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant, SystemTime};

use mcomp_config::Config;
use mcomp_net::tls::Tls;
use mcomp_net::{Connection, Credentials, Dialer, PeerAddress, Timeouts, in_effect};
use mcomp_wire::control::{Hello, features};
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::recover::{Contents, LogReport, RecoverStep, newest_memory, process_of};
use mcomp_wire::timeouts::RECOVER_REPLY_TIMEOUT;
use mcomp_wire::{Kind, Role};
use serde_json::json;

use super::POLL_INTERVAL;
use crate::commands::confirmation;
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::output;

/// How long we wait for processes that are no longer servers to receive the new log. The leader
/// doesn't wait for them either.
const FORMER_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses that didn't reply, each as a server ID and an error message.
type Failures = Vec<(u32, String)>;

/// A connection to a server process, together with its report on its log and its view of the
/// membership.
struct Process {
    connection: Connection,
    report: LogReport,
    list: MembersReport,
}

pub(super) fn recover(globals: &Globals, gone: &[u32], yes: bool) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let (mut processes, failures) = inspect_processes(&config)?;
    let newest = newest_list(&processes, &failures)?.clone();
    let servers = check_complete(&processes, &newest, &failures, gone)?;
    let inspected = reports_of(&processes);
    let is_server = |report: &LogReport| {
        let chosen = process_of(report.server, &newest, &inspected);
        report.server < servers && chosen.is_some_and(|chosen| chosen.location == report.location)
    };
    // Leave out non-members that have neither a log nor memory. They are just waiting to be added,
    // or for a server to move to them, and can keep waiting.
    let has_state =
        |report: &LogReport| report.end.index > 0 || report.memory.contents != Contents::Empty;
    processes.retain(|process| is_server(&process.report) || has_state(&process.report));
    let log_number = next_log_number(&processes)?;
    let is_empty = processes
        .iter()
        .all(|process| process.report.end.index == 0);
    if !yes && io::stdin().is_terminal() {
        confirm(&config, is_empty)?;
    }
    for process in &mut processes {
        process.step(&RecoverStep::Leave {
            log_number,
            is_empty,
        })?;
    }
    let reports = reports_of(&processes);
    let best = bootstrap_log(&mut processes, &reports, is_server)?;
    let last = best.end.index;
    await_processes(globals, &config, &reports, is_server)?;
    if !gone.is_empty() {
        globals.note(
            "stop the servers that are gone, if they run: a majority of them would continue the \
             old log",
        );
    }
    let applied = reports
        .iter()
        .map(|report| report.memory.applied)
        .max()
        .unwrap_or(0);
    print(
        globals,
        log_number,
        (!is_empty).then_some(best.server),
        last,
        applied.saturating_sub(last),
    )?;
    Ok(Exit::DONE)
}

/// Returns each process's latest report.
fn reports_of(processes: &[Process]) -> Vec<LogReport> {
    processes
        .iter()
        .map(|process| process.report.clone())
        .collect()
}

/// Asks the operator to confirm the recovery. `is_empty` means that no log has survived.
fn confirm(config: &Config, is_empty: bool) -> Result<(), CliError> {
    let log = if is_empty {
        "an empty log, without allocations"
    } else {
        "the best log that is left"
    };
    let question = format!("Continue cluster {} with {log}?", config.name());
    confirmation::ask(&question, "nothing was changed")
}

/// Tells all processes to follow the one with the most advanced log, which then bootstraps the new
/// log. Ties go to current servers, and then to the lowest ID. `reports` has one report per
/// process, and we return that of the chosen process.
fn bootstrap_log<'a>(
    processes: &mut [Process],
    reports: &'a [LogReport],
    is_server: impl Fn(&LogReport) -> bool,
) -> Result<&'a LogReport, CliError> {
    let (index, best) = reports
        .iter()
        .enumerate()
        .rev()
        .max_by_key(|(_, report)| (report.end, is_server(report)))
        .expect("a server has replied");
    let follow = RecoverStep::Follow {
        server: best.server,
        address: best.location.address.clone(),
    };
    for process in &mut *processes {
        process.step(&follow)?;
    }
    processes[index].step(&RecoverStep::Bootstrap(reports.to_vec()))?;
    Ok(best)
}

impl Process {
    fn open(config: &Config, server: u32, address: &str) -> anyhow::Result<Process> {
        let hello = Hello {
            features: features::CLUSTER_ID,
            ..Hello::new(config.name(), Role::Admin, server, config.k())
        };
        let keyring = config.secret_file().map(in_effect::keyring).transpose()?;
        let tls = keyring.map(|keyring| Tls::new(&keyring, config.encrypt()));
        let owner = mcomp_shm::segment_owner(config.name(), server);
        let server_users: Vec<u32> = config.server_user().into_iter().chain(owner).collect();
        let credentials = Credentials {
            tls: tls.as_ref(),
            server_users: &server_users,
        };
        let timeouts = Timeouts {
            connect: config.client().connect_timeout,
            request: config.client().command_timeout,
        };
        let mut connection =
            Dialer::new(hello, credentials, timeouts).open(&PeerAddress::new(address))?;
        let report = connection.call(Kind::Recover, &RecoverStep::Look)?;
        let QueryResult::Members(list) = connection.call(Kind::Query, &Query::LocalMembers)? else {
            anyhow::bail!("its reply is not a list of servers");
        };
        connection.set_request_timeout(RECOVER_REPLY_TIMEOUT)?;
        Ok(Process {
            connection,
            report,
            list,
        })
    }

    fn step(&mut self, step: &RecoverStep) -> Result<(), CliError> {
        let server = self.report.server;
        let failed = |error| {
            unavailable(format!(
                "the recovery has failed at server {server}: {error}; repeat the command"
            ))
        };
        let report = self.connection.call(Kind::Recover, step).map_err(failed)?;
        self.report = LogReport {
            former_disk: self.report.former_disk,
            ..report
        };
        Ok(())
    }
}

/// Contacts every address in mcomp.cfg, and then every further address that the servers know of.
/// Returns the processes that replied, sorted by server ID, and the failures.
fn inspect_processes(config: &Config) -> Result<(Vec<Process>, Failures), CliError> {
    let mut open: Vec<(u32, String)> = (0..)
        .zip(config.servers())
        .map(|(id, entry)| (id, entry.address.to_string()))
        .collect();
    let mut asked = BTreeSet::new();
    let mut processes = Vec::<Process>::new();
    let mut failures = Vec::new();
    while let Some((server, address)) = open.pop() {
        if !asked.insert((server, address.clone())) {
            continue;
        }
        let process = match Process::open(config, server, &address) {
            Ok(process) => process,
            Err(error) => {
                failures.push((server, format!("{error:#}")));
                continue;
            }
        };
        let disk = process.report.disk;
        if processes.iter().any(|known| known.report.disk == disk) {
            continue;
        }
        for (id, _, record) in process.list.processes() {
            open.push((id, record.location.address.clone()));
        }
        processes.push(process);
    }
    let cluster_id = |process: &Process| process.connection.handshake().welcome.cluster_id();
    let cluster_ids: BTreeSet<_> = processes.iter().filter_map(cluster_id).collect();
    if cluster_ids.len() > 1 {
        let text =
            "the servers belong to different clusters with the same name: compare their mcomp.cfg";
        return Err(CliError::new(Exit::CONFIG, "config", text));
    }
    processes.sort_by_key(|process| process.report.server);
    Ok((processes, failures))
}

fn newest_list<'a>(
    processes: &'a [Process],
    failures: &Failures,
) -> Result<&'a MembersReport, CliError> {
    processes
        .iter()
        .map(|process| &process.list)
        .max_by_key(|list| list.position)
        .ok_or_else(|| {
            let reason = failures.last().map_or("", |(_, reason)| reason);
            unavailable(format!("no server replies: {reason}; start the servers"))
        })
}

/// Fails unless every server has either replied or been declared `gone`, because a missing server
/// might have the best log. Returns the number of servers in the cluster.
fn check_complete(
    processes: &[Process],
    newest: &MembersReport,
    failures: &Failures,
    gone: &[u32],
) -> Result<u32, CliError> {
    let reports = reports_of(processes);
    let last = reports
        .iter()
        .map(|report| report.end)
        .max()
        .unwrap_or_default()
        .index;
    let later = newest_memory(&reports).filter(|memory| memory.has_later_size(newest, last));
    let servers = later.map_or(newest.shape, |memory| memory.size).servers();
    let replies = |id: u32| process_of(id, newest, &reports).is_some();
    if let Some(id) = gone.iter().find(|id| **id >= servers || replies(**id)) {
        return Err(CliError::usage(format!(
            "server {id} replies, or does not exist: leave out --gone {id}"
        )));
    }
    if (0..servers).all(|id| gone.contains(&id)) {
        return Err(CliError::usage(
            "no server would be left: start one of those that --gone names, and leave out its id",
        ));
    }
    let Some(id) = (0..servers).find(|id| !replies(*id) && !gone.contains(id)) else {
        return Ok(servers);
    };
    let reason = failures
        .iter()
        .find(|(server, _)| *server == id)
        .map_or("its address is unknown", |(_, reason)| reason);
    Err(unavailable(format!(
        "server {id} may have the best log, and does not reply: {reason}; start it, or abandon \
         its log with --gone {id}"
    )))
}

/// Chooses the new Raft log's number, which must be higher than that of any earlier log. Fails if
/// there is nothing to recover: the current log has a leader, and no server is waiting for an
/// interrupted recovery to finish.
fn next_log_number(processes: &[Process]) -> Result<u64, CliError> {
    let reports = || processes.iter().map(|process| &process.report);
    let current = reports()
        .map(|report| report.end.log_number)
        .max()
        .unwrap_or(0);
    let awaited = reports()
        .map(|report| report.min_log_number)
        .max()
        .unwrap_or(0);
    let has_leader = reports().any(|report| report.has_leader && report.end.log_number == current);
    if has_leader && awaited <= current {
        return Err(CliError::usage(
            "the metadata has a leader, so there is nothing to recover: see `mcomp health`",
        ));
    }
    // Lost servers and running clients may have seen a higher log number than any surviving server
    // has. Using at least the current Unix time puts us above those too.
    let by_clock = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs();
    Ok(current.max(awaited).max(1).saturating_add(1).max(by_clock))
}

/// Waits until the processes follow the new Raft log. `left` contains the reports that they
/// returned when they abandoned their old logs.
fn await_processes(
    globals: &Globals,
    config: &Config,
    left: &[LogReport],
    is_server: impl Fn(&LogReport) -> bool,
) -> Result<(), CliError> {
    let (servers, others): (Vec<&LogReport>, Vec<_>) =
        left.iter().partition(|report| is_server(report));
    let deadline = Instant::now() + RECOVER_REPLY_TIMEOUT;
    for report in servers {
        if !follows_by(config, report, true, deadline) {
            return Err(unavailable(format!(
                "server {} does not follow the new log yet: see `mcomp health`",
                report.server
            )));
        }
    }
    let deadline = Instant::now() + FORMER_TIMEOUT;
    for report in others {
        if !follows_by(config, report, false, deadline) {
            globals.note(format_args!(
                "the process at {} is no longer server {}: stop it",
                report.location.address, report.server
            ));
        }
    }
    Ok(())
}

/// Polls a process until it follows the new Raft log, and returns false if the deadline passes
/// first.
///
/// We reconnect for every poll, because a server restarts if the new log's membership differs from
/// its mcomp.cfg. A process that is no longer a server may exit instead, which counts as success.
fn follows_by(config: &Config, left: &LogReport, is_server: bool, deadline: Instant) -> bool {
    let follows = |now: &LogReport| {
        let has_applied = !matches!(now.memory.contents, Contents::Open(_))
            || now.memory.restore_epoch > left.memory.restore_epoch;
        let has_new_log = now.end.log_number >= left.min_log_number;
        let is_caught_up = now.has_leader && has_applied;
        has_new_log && (is_caught_up || !is_server)
    };
    loop {
        let process = Process::open(config, left.server, &left.location.address);
        let is_done = process.map_or(!is_server, |process| follows(&process.report));
        if is_done || Instant::now() >= deadline {
            return is_done;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints the result of the recovery. `source` is the server whose log was kept, and `last` is the
/// index of that log's last entry. `lost` is the number of later entries that had already been
/// applied to memory.
fn print(
    globals: &Globals,
    log_number: u64,
    source: Option<u32>,
    last: u64,
    lost: u64,
) -> anyhow::Result<()> {
    if globals.json {
        return Ok(output::json(&json!({
            "outcome": "ok", "log_number": log_number, "from_server": source,
            "last_entry": last, "lost_entries": lost,
        }))?);
    }
    match source {
        Some(server) => output::line(format_args!(
            "the metadata continues with the log of server {server}, up to entry {last}"
        ))?,
        None => output::line("no log was left: the metadata begins without allocations")?,
    }
    if lost > 0 {
        output::line(format_args!(
            "entries {} to {} are lost, and were applied to the memory: their allocations are \
             unknown, and names may have other contents",
            last + 1,
            last + lost
        ))?;
    }
    Ok(())
}

fn unavailable(text: String) -> CliError {
    CliError::new(Exit::UNAVAILABLE, "unavailable", text)
}
