//! The messages of `mcomp member recover`, which starts a new metadata log from the best surviving
//! copy after Raft has lost its quorum.
//!
//! The command sends each [`RecoverStep`] in a RECOVER request, and the server answers with a
//! [`LogReport`]. The steps go out in the order `Look`, `Leave`, `Follow`, `Bootstrap`. This module
//! also has the functions with which the command and the servers interpret those reports.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ClusterSize;
use crate::members::{ServerLocation, VersionRange};
use crate::meta::MembersReport;

/// One step of recovering the metadata log, which `mcomp member recover` sends to a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoverStep {
    /// Only requests the server's [`LogReport`], and changes nothing.
    Look,
    /// Tells the server to abandon its Raft log permanently, and to become a new Raft member with a
    /// new disk ID. It keeps the old entries on disk until it has stored the new log, so that an
    /// interrupted recovery can be repeated.
    Leave {
        /// The number of the new log, which must be higher than that of the server's current log.
        log_number: u64,
        /// Whether the recovery found no log on any server. A server that has acquired a log since
        /// then rejects the step, so that the log isn't replaced by an empty one.
        is_empty: bool,
    },
    /// Tells the server with the best surviving log to bootstrap the new log from it. The list
    /// contains every server's reply to [`RecoverStep::Leave`].
    Bootstrap(Vec<LogReport>),
    /// Tells a server which process is going to bootstrap the new log, so that it asks there first
    /// for the server list. Its own list might not contain that process. This step is sent before
    /// `Bootstrap`.
    Follow {
        /// The ID of the server that will bootstrap the new log.
        server: u32,
        /// The address of the server that will bootstrap the new log.
        address: String,
    },
}

/// A server process's reply to each [`RecoverStep`], describing the state of its Raft log and its
/// memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogReport {
    /// The server ID of the reporting process.
    pub server: u32,
    /// The process's addresses and zone, according to its own `mcomp.cfg`.
    pub location: ServerLocation,
    /// The process's current disk ID, the random number that identifies its copy of the Raft log.
    pub disk: u64,
    /// The disk ID that the process had before [`RecoverStep::Leave`] gave it a new one. The
    /// process always sends its current ID here, and `mcomp member recover` substitutes the value
    /// from the process's first report.
    pub former_disk: u64,
    /// Whether the process knows of a Raft leader.
    pub has_leader: bool,
    /// The last entry of the process's log, even if it has since abandoned that log.
    pub end: LogEnd,
    /// The highest Raft term that the process has seen.
    pub term: u64,
    /// The process ignores any log whose number is lower than this. If it exceeds `end.log_number`,
    /// the process has abandoned its log and is waiting for the recovery to provide a new one.
    pub min_log_number: u64,
    /// The cluster versions that the process can run.
    pub versions: Option<VersionRange>,
    /// The state of the process's memory segment.
    pub memory: MemoryReport,
}

/// The position of a Raft log's last entry. A more up-to-date log compares as greater. All fields
/// are 0 if there is no log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogEnd {
    /// Which of the cluster's successive logs this is. Each recovery starts a log with a higher
    /// number.
    pub log_number: u64,
    /// The Raft term of the last entry.
    pub term: u64,
    /// The index of the last entry.
    pub index: u64,
}

/// The state of a server's memory segment. A recovered log has to be consistent with it, because
/// the segment may reflect entries that no surviving log contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryReport {
    /// The segment's ID.
    pub id: Uuid,
    /// The ID of the cluster whose metadata log the segment has been following, or 0 if it has
    /// never followed one.
    pub log_id: u64,
    /// The cluster size that is recorded in the segment.
    pub size: ClusterSize,
    /// The number of server removals that the segment's replica layout reflects, or `None` if the
    /// memory is not replicated.
    pub removals: Option<u16>,
    /// Whether the segment holds the server's memory, and how it is affected by a move.
    pub contents: Contents,
    /// The index of the last log entry that was applied to the segment.
    pub applied: u64,
    /// The segment's restore epoch, which rises each time a snapshot is restored.
    pub restore_epoch: u64,
    /// The highest membership epoch (version of the replica set) in which the segment's blocks have
    /// taken part in Paxos rounds.
    pub membership_epoch: u64,
}

/// What a segment contains. The number in each variant is the ID of the last attempt to move the
/// server to another address (the index of the log entry that announced the move), or 0 if there
/// has been none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// The segment is new, or contains only an incomplete copy.
    #[default]
    Empty,
    /// The segment contains the server's memory, and is being served.
    Open(u64),
    /// The segment is the source of a move. It contains the server's memory, but isn't served until
    /// the move is committed or cancelled.
    Closed(u64),
    /// The segment is the target of a move. It contains a complete copy, but isn't served until the
    /// move is committed.
    Copy(u64),
    /// The memory has moved to another process, so this segment is stale.
    Gone(u64),
}

/// Returns the segment that reflects the most recent addition or removal of a server. A recovery
/// takes the cluster size from it if the surviving log is out of date.
pub fn newest_memory(reports: &[LogReport]) -> Option<MemoryReport> {
    reports
        .iter()
        .map(|report| report.memory)
        .max_by_key(|memory| (memory.layout(), memory.applied, memory.size.n))
}

/// Chooses the process that will act as `server` after a recovery. Several processes can claim the
/// same server ID, such as both ends of a move, and the surviving server list might predate that
/// move. In order of preference, we choose:
///
/// 1. The process with the server's newest memory, unless `list` knows of even newer memory.
/// 2. The process at the address in `list`, or else the one with the disk ID in `list`, unless its
///    memory has since moved away.
/// 3. If `list` has no record of the server: the source of an undecided move, or else a process
///    with an empty segment.
pub fn process_of<'a>(
    server: u32,
    list: &MembersReport,
    reports: &'a [LogReport],
) -> Option<&'a LogReport> {
    let processes = || reports.iter().filter(|report| report.server == server);
    let record = list.servers.get(server as usize);
    let is_recorded = |report: &LogReport| list.address(server) == Some(&report.location.address);

    let with_newest_memory = processes()
        .filter_map(|report| Some((memory_rank(report, list, reports)?, report)))
        .max_by_key(|(rank, report)| (*rank, is_recorded(report)));
    if let Some((_, report)) = with_newest_memory {
        return Some(report);
    }

    let Some(record) = record else {
        let is_closed = |report: &&LogReport| matches!(report.memory.contents, Contents::Closed(_));
        let is_new = |report: &&LogReport| report.memory.contents == Contents::Empty;
        return processes()
            .find(is_closed)
            .or_else(|| processes().find(is_new));
    };
    let has_left = |report: &LogReport| match report.memory.contents {
        Contents::Gone(attempt) => attempt > record.switched,
        _ => false,
    };
    let remaining = || processes().filter(|report| !has_left(report));
    remaining()
        .find(|report| is_recorded(report))
        .or_else(|| remaining().find(|report| record.disk == Some(report.former_disk)))
}

/// Returns a sort key for choosing the newest memory among several processes that claim the same
/// server ID. The key is the ID of the last server move that the reported segment took part in
/// (later moves have higher IDs), followed by the segment's membership epoch. Returns `None` if the
/// segment doesn't hold a current copy of the server's memory.
fn memory_rank(
    report: &LogReport,
    list: &MembersReport,
    reports: &[LogReport],
) -> Option<(u64, u64)> {
    let server = report.server;
    let memory = &report.memory;
    let known_switch = list
        .servers
        .get(server as usize)
        .map_or(0, |record| record.switched);
    let attempt = match memory.contents {
        Contents::Open(attempt) if attempt >= known_switch || memory.removals.is_some() => attempt,
        Contents::Copy(attempt) if is_committed(server, attempt, known_switch, reports) => attempt,
        _ => return None,
    };
    let is_other_replica = list
        .members
        .get(&server)
        .is_some_and(|member| member.memory != memory.id);
    let is_superseded = is_other_replica && memory.membership_epoch <= list.epoch;
    if is_superseded || list.has_removed(0, memory.id) {
        return None;
    }
    Some((attempt, memory.membership_epoch))
}

/// Whether the move `attempt` of `server` was committed, and isn't older than `known_switch`, the
/// last move that the surviving server list records.
fn is_committed(server: u32, attempt: u64, known_switch: u64, reports: &[LogReport]) -> bool {
    let is_reported = |contents| {
        reports
            .iter()
            .any(|report| report.server == server && report.memory.contents == contents)
    };
    let source_is_gone = is_reported(Contents::Gone(attempt));
    match attempt.cmp(&known_switch) {
        Ordering::Less => false,
        Ordering::Equal => source_is_gone || !is_reported(Contents::Open(attempt)),
        Ordering::Greater => source_is_gone,
    }
}

impl MemoryReport {
    /// Returns a sort key under which later replica layouts compare as greater, or `None` if the
    /// memory is not replicated. The number of removals comes first, because the cluster only grows
    /// between two removals.
    fn layout(&self) -> Option<(u16, u32, u32)> {
        self.removals
            .map(|removals| (removals, self.size.n, self.size.step))
    }

    /// Whether this segment has seen a server addition or removal that `list` doesn't know about.
    /// `index` is the last index of the log from which `list` was taken.
    pub fn has_later_size(&self, list: &MembersReport, index: u64) -> bool {
        if list.servers.is_empty() {
            return true;
        }
        match self.layout() {
            Some(layout) => layout > (list.removals, list.shape.n, list.shape.step),
            None => self.applied > index && self.size != list.shape,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::ServerRecord;

    /// The address of server 0 among processes at `a:1` and `b:1`, which both have a log.
    fn chosen(record: Option<(&str, u64)>, contents: [Option<Contents>; 2]) -> Option<String> {
        let record = record.map(|(address, switched)| ServerRecord {
            location: ServerLocation::at(address),
            switched,
            ..ServerRecord::default()
        });
        let list = MembersReport {
            servers: record.into_iter().collect(),
            ..MembersReport::default()
        };
        let report = |(address, contents): (&str, Option<Contents>)| {
            let end = LogEnd {
                index: 9,
                ..LogEnd::default()
            };
            let memory = MemoryReport {
                contents: contents?,
                ..MemoryReport::default()
            };
            Some(LogReport {
                location: ServerLocation::at(address),
                end,
                memory,
                ..LogReport::default()
            })
        };
        let reports: Vec<LogReport> = ["a:1", "b:1"]
            .into_iter()
            .zip(contents)
            .filter_map(report)
            .collect();
        process_of(0, &list, &reports).map(|report| report.location.address.clone())
    }

    #[test]
    fn segments_tell_the_result_of_a_move_that_the_log_lacks() {
        use Contents::{Closed, Copy, Gone, Open};
        for record in [Some(("a:1", 0)), None] {
            let chosen = |source, target| chosen(record, [Some(source), Some(target)]).unwrap();
            assert_eq!(
                [
                    chosen(Gone(7), Open(7)),
                    chosen(Closed(7), Open(7)),
                    chosen(Gone(7), Copy(7))
                ],
                ["b:1"; 3]
            );
            assert_eq!(
                [chosen(Open(7), Copy(7)), chosen(Closed(7), Copy(7))],
                ["a:1"; 2]
            );
        }
    }

    #[test]
    fn a_cancelled_move_outweighs_a_switch_that_was_never_committed() {
        assert_eq!(
            chosen(
                Some(("b:1", 7)),
                [Contents::Open(7), Contents::Copy(7)].map(Some)
            )
            .unwrap(),
            "a:1"
        );
    }

    #[test]
    fn a_former_process_does_not_reply_for_its_server() {
        for former in [
            Contents::Empty,
            Contents::Open(0),
            Contents::Closed(7),
            Contents::Gone(7),
        ] {
            assert_eq!(chosen(Some(("b:1", 7)), [Some(former), None]), None);
            assert_eq!(
                chosen(Some(("b:1", 7)), [Some(former), Some(Contents::Empty)]).unwrap(),
                "b:1"
            );
        }
    }
}
