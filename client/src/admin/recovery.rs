//! Bootstraps a new Raft log for the metadata from the best surviving log, after a majority has
//! been lost for good. `mcomp member recover` runs this.
//!
//! 1. We inspect every server without changing anything, and check that each one has either replied
//!    or been declared gone.
//! 2. Every process abandons its current log.
//! 3. We tell every process which server has the most advanced log, and that server bootstraps the
//!    new log from it.
//! 4. We wait until all servers follow the new log.
//!
//! We open our own connections instead of using the pools, because the servers may disagree about
//! the size of the cluster.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use mcomp_net::{CallError, ConnectError, Connection, PeerAddress};
use mcomp_wire::Kind;
use mcomp_wire::control::{Hello, features};
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::recover::{Contents, LogReport, RecoverStep, newest_memory, process_of};
use mcomp_wire::timeouts::RECOVER_REPLY_TIMEOUT;

use super::Admin;
use crate::transport::connector::Connector;

/// How long we wait for processes that are no longer servers to receive the new log. The leader
/// doesn't wait for them either.
const FORMER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often we ask a process whether it follows the new log.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Why a recovery has failed. Only [`Recovery::run`] changes anything, and it is safe to repeat.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// None of the addresses replies.
    #[error("no server replies: {0}; start the servers")]
    NoReply(InspectError),
    /// The servers report different cluster IDs.
    #[error("the servers belong to different clusters with the same name: compare their mcomp.cfg")]
    DifferentClusters,
    /// This server was declared gone, but it replies or isn't a member.
    #[error("server {0} replies, or does not exist: leave out --gone {0}")]
    NotGone(u32),
    /// All servers were declared gone.
    #[error("no server would be left: start one of those that --gone names, and leave out its id")]
    AllGone,
    /// This server neither replies nor was declared gone.
    #[error(
        "server {0} may have the best log, and does not reply: {1}; start it, or abandon its log \
         with --gone {0}"
    )]
    Missing(u32, InspectError),
    /// The current log works.
    #[error("the metadata has a leader, so there is nothing to recover: see `mcomp health`")]
    HasLeader,
    /// This server has failed to execute a step.
    #[error("the recovery has failed at server {0}: {1}; repeat the command")]
    Interrupted(u32, CallError),
    /// The new log exists, but this server hasn't caught up with it in time.
    #[error("server {0} does not follow the new log yet: see `mcomp health`")]
    NotFollowing(u32),
}

/// Why we have no report on a server's log.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// Neither the options nor any other server has its address.
    #[error("its address is unknown")]
    NoAddress,
    /// The connection or the handshake has failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A request has failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The server has answered with the wrong type of message.
    #[error("its reply is not a list of servers")]
    UnexpectedReply,
}

/// A recovery that [`Admin::plan_recovery`] has found possible. Dropping it changes nothing.
#[derive(Debug)]
pub struct Recovery<'a> {
    connector: &'a Connector,
    processes: Vec<Process>,
    log_number: u64,
}

/// The result of a recovery.
#[derive(Debug)]
pub struct Recovered {
    /// The number of the new log.
    pub log_number: u64,
    /// The server whose log was kept, or `None` if no log had survived.
    pub source: Option<u32>,
    /// The index of that log's last entry.
    pub last_entry: u64,
    /// The number of later entries that are lost, although they had been applied to memory.
    pub lost_entries: u64,
    /// The former server ID and the address of each process that is no longer a server, and that
    /// hasn't learned this from the new log. The operator has to stop them.
    pub strays: Vec<(u32, String)>,
}

/// The addresses that didn't reply, each as a server ID and the reason.
type Failures = Vec<(u32, InspectError)>;

/// A connection to a server process, together with its report on its log and its view of the
/// membership.
#[derive(Debug)]
struct Process {
    connection: Connection,
    report: LogReport,
    list: MembersReport,
    /// Whether this process is a server according to the newest membership.
    is_server: bool,
}

impl<'a> Admin<'a> {
    /// Inspects all servers, and prepares to replace a metadata log that has lost its majority.
    /// `gone` lists the servers that will never return. Requires
    /// [`Role::Admin`](crate::Role::Admin).
    pub fn plan_recovery(&self, gone: &[u32]) -> Result<Recovery<'a>, RecoveryError> {
        let connector = self.cluster.list().connector();
        let (mut processes, mut failures) = inspect_processes(connector)?;
        let lists = processes.iter().map(|process| &process.list);
        let Some(newest) = lists.max_by_key(|list| list.position).cloned() else {
            let (_, reason) = failures.pop().expect("a cluster has servers");
            return Err(RecoveryError::NoReply(reason));
        };
        let reports = reports_of(&processes);
        let servers = check_complete(&reports, &newest, failures, gone)?;
        for process in &mut processes {
            let report = &process.report;
            let chosen = process_of(report.server, &newest, &reports);
            process.is_server = report.server < servers
                && chosen.is_some_and(|chosen| chosen.location == report.location);
        }
        // Leave out non-members that have neither a log nor memory. They are just waiting to be
        // added, or for a server to move to them, and can keep waiting.
        let has_state =
            |report: &LogReport| report.end.index > 0 || report.memory.contents != Contents::Empty;
        processes.retain(|process| process.is_server || has_state(&process.report));
        Ok(Recovery {
            connector,
            log_number: next_log_number(&processes)?,
            processes,
        })
    }
}

impl Recovery<'_> {
    /// Whether no log has survived, so that the new one starts without allocations.
    pub fn is_empty(&self) -> bool {
        self.processes
            .iter()
            .all(|process| process.report.end.index == 0)
    }

    /// Replaces the log, and waits until all servers follow the new one.
    pub fn run(mut self) -> Result<Recovered, RecoveryError> {
        let log_number = self.log_number;
        let is_empty = self.is_empty();
        for process in &mut self.processes {
            process.step(&RecoverStep::Leave {
                log_number,
                is_empty,
            })?;
        }
        let reports = reports_of(&self.processes);
        let best = self.bootstrap_log(&reports)?;
        let strays = self.await_processes(&reports)?;
        let applied = reports.iter().map(|report| report.memory.applied).max();
        Ok(Recovered {
            log_number,
            source: (!is_empty).then_some(best.server),
            last_entry: best.end.index,
            lost_entries: applied.unwrap_or(0).saturating_sub(best.end.index),
            strays,
        })
    }

    /// Tells all processes to follow the one with the most advanced log, which then bootstraps the
    /// new log. Ties go to current servers, and then to the lowest ID. `reports` has one report per
    /// process, and we return that of the chosen process.
    fn bootstrap_log<'a>(
        &mut self,
        reports: &'a [LogReport],
    ) -> Result<&'a LogReport, RecoveryError> {
        let (index, best) = reports
            .iter()
            .enumerate()
            .rev()
            .max_by_key(|(index, report)| (report.end, self.processes[*index].is_server))
            .expect("a server has replied");
        let follow = RecoverStep::Follow {
            server: best.server,
            address: best.location.address.clone(),
        };
        for process in &mut self.processes {
            process.step(&follow)?;
        }
        self.processes[index].step(&RecoverStep::Bootstrap(reports.to_vec()))?;
        Ok(best)
    }

    /// Waits until the processes follow the new Raft log, and returns the
    /// [strays](Recovered::strays). `left` contains the reports that the processes returned when
    /// they abandoned their old logs.
    fn await_processes(&self, left: &[LogReport]) -> Result<Vec<(u32, String)>, RecoveryError> {
        let (servers, others): (Vec<_>, Vec<_>) = left
            .iter()
            .zip(&self.processes)
            .partition(|(_, process)| process.is_server);
        let deadline = Instant::now() + RECOVER_REPLY_TIMEOUT.get();
        for (report, _) in servers {
            if !follows_by(self.connector, report, true, deadline) {
                return Err(RecoveryError::NotFollowing(report.server));
            }
        }
        let deadline = Instant::now() + FORMER_TIMEOUT;
        let mut strays = Vec::new();
        for (report, _) in others {
            if !follows_by(self.connector, report, false, deadline) {
                strays.push((report.server, report.location.address.clone()));
            }
        }
        Ok(strays)
    }
}

/// Returns each process's latest report.
fn reports_of(processes: &[Process]) -> Vec<LogReport> {
    processes
        .iter()
        .map(|process| process.report.clone())
        .collect()
}

impl Process {
    fn open(connector: &Connector, server: u32, address: &str) -> Result<Process, InspectError> {
        let options = &connector.options;
        let hello = Hello {
            features: features::CLUSTER_ID,
            ..Hello::new(&options.cluster, options.role, server, options.space.k())
        };
        let mut connection =
            connector.open(&PeerAddress::new(address), &hello, options.connect_timeout)?;
        let report = connection.call(Kind::Recover, &RecoverStep::Look)?;
        let QueryResult::Members(list) = connection.call(Kind::Query, &Query::LocalMembers)? else {
            return Err(InspectError::UnexpectedReply);
        };
        connection
            .set_request_timeout(RECOVER_REPLY_TIMEOUT.get())
            .map_err(CallError::from)?;
        Ok(Process {
            connection,
            report,
            list,
            is_server: false,
        })
    }

    fn step(&mut self, step: &RecoverStep) -> Result<(), RecoveryError> {
        let failed = |error| RecoveryError::Interrupted(self.report.server, error);
        let report = self.connection.call(Kind::Recover, step).map_err(failed)?;
        self.report = LogReport {
            former_disk: self.report.former_disk,
            ..report
        };
        Ok(())
    }
}

/// Contacts every address in the options, and then every further address that the servers know of.
/// Returns the processes that replied, sorted by server ID, and the failures.
fn inspect_processes(connector: &Connector) -> Result<(Vec<Process>, Failures), RecoveryError> {
    let mut open: Vec<(u32, String)> = (0..).zip(connector.options.servers.clone()).collect();
    let mut asked = BTreeSet::new();
    let mut processes = Vec::<Process>::new();
    let mut failures = Vec::new();
    while let Some((server, address)) = open.pop() {
        if !asked.insert((server, address.clone())) {
            continue;
        }
        let process = match Process::open(connector, server, &address) {
            Ok(process) => process,
            Err(error) => {
                failures.push((server, error));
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
        return Err(RecoveryError::DifferentClusters);
    }
    processes.sort_by_key(|process| process.report.server);
    Ok((processes, failures))
}

/// Fails unless every server has either replied or been declared `gone`, because a missing server
/// might have the best log. Returns the number of servers in the cluster.
fn check_complete(
    reports: &[LogReport],
    newest: &MembersReport,
    failures: Failures,
    gone: &[u32],
) -> Result<u32, RecoveryError> {
    let last = reports
        .iter()
        .map(|report| report.end)
        .max()
        .unwrap_or_default()
        .index;
    let later = newest_memory(reports).filter(|memory| memory.has_later_size(newest, last));
    let servers = later.map_or(newest.shape, |memory| memory.size).servers();
    let replies = |id: u32| process_of(id, newest, reports).is_some();
    if let Some(id) = gone.iter().find(|id| **id >= servers || replies(**id)) {
        return Err(RecoveryError::NotGone(*id));
    }
    if (0..servers).all(|id| gone.contains(&id)) {
        return Err(RecoveryError::AllGone);
    }
    let Some(id) = (0..servers).find(|id| !replies(*id) && !gone.contains(id)) else {
        return Ok(servers);
    };
    let reason = failures
        .into_iter()
        .find(|(server, _)| *server == id)
        .map_or(InspectError::NoAddress, |(_, reason)| reason);
    Err(RecoveryError::Missing(id, reason))
}

/// Chooses the new Raft log's number, which must be higher than that of any earlier log. Fails if
/// there is nothing to recover: the current log has a leader, and no server is waiting for an
/// interrupted recovery to finish.
fn next_log_number(processes: &[Process]) -> Result<u64, RecoveryError> {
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
        return Err(RecoveryError::HasLeader);
    }
    // Lost servers and running clients may have seen a higher log number than any surviving server
    // has. Using at least the current Unix time puts us above those too.
    let by_clock = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs();
    Ok(current.max(awaited).max(1).saturating_add(1).max(by_clock))
}

/// Polls a process until it follows the new Raft log, and returns false if the deadline passes
/// first.
///
/// We reconnect for every poll, because a server restarts if the new log's membership differs from
/// its mcomp.cfg. A process that is no longer a server may exit instead, which counts as success.
fn follows_by(connector: &Connector, left: &LogReport, is_server: bool, deadline: Instant) -> bool {
    let follows = |now: &LogReport| {
        let has_applied = !matches!(now.memory.contents, Contents::Open(_))
            || now.memory.restore_epoch > left.memory.restore_epoch;
        let has_new_log = now.end.log_number >= left.min_log_number;
        let is_caught_up = now.has_leader && has_applied;
        has_new_log && (is_caught_up || !is_server)
    };
    loop {
        let process = Process::open(connector, left.server, &left.location.address);
        let is_done = process.map_or(!is_server, |process| follows(&process.report));
        if is_done || Instant::now() >= deadline {
            return is_done;
        }
        if connector.options.cancellation.sleep(POLL_INTERVAL).is_err() {
            return false;
        }
    }
}
