//! Messages of `mcomp member recover`, which begins a new metadata log from the best one that is
//! left.
//!
//! The command sends each [`RecoverStep`] in a RECOVER request, and the reply is a [`LogReport`].

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ClusterSize;
use crate::members::{ServerLocation, VersionRange};
use crate::meta::MembersReport;

/// A step of a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoverStep {
    /// Changes nothing.
    Look,
    /// The server leaves its log for good, and takes a new disk id. It keeps the entries until it
    /// has stored the next log.
    Leave {
        /// Number of the next log.
        log_number: u64,
        /// Whether the command has found no log. A server that has one by now rejects the step.
        is_empty: bool,
    },
    /// The server with the best log founds the next one. These are the replies of all servers to
    /// [`RecoverStep::Leave`].
    Found(Vec<LogReport>),
    /// The server takes the founder as its first seed, because its list may lack that process. This
    /// precedes `Found`.
    Follow {
        /// Server id of the founder.
        server: u32,
        /// Its address.
        address: String,
    },
}

/// The log and the memory of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogReport {
    /// Id of the server.
    pub server: u32,
    /// Its entry in its own mcomp.cfg.
    pub location: ServerLocation,
    /// Its disk id.
    pub disk: u64,
    /// Its disk id before [`RecoverStep::Leave`]. The process itself reports `disk` here, and the
    /// command keeps the first value.
    pub former_disk: u64,
    /// Whether it knows a leader.
    pub has_leader: bool,
    /// The end of the log that it follows or has left.
    pub end: LogEnd,
    /// The latest term that it has seen.
    pub term: u64,
    /// Lowest number of a log that it would follow. It waits for a recovery while this is above
    /// that of `end`.
    pub min_log_number: u64,
    /// Cluster versions that it can run.
    pub versions: Option<VersionRange>,
    /// Its segment.
    pub memory: MemoryReport,
}

/// The last entry of a log. A better log compares as greater. All numbers are 0 without a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogEnd {
    /// Number of the log.
    pub log_number: u64,
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}

/// The state of a segment, from which a new log must continue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryReport {
    /// Id of the segment.
    pub id: Uuid,
    /// Id of its cluster, or 0 if it has followed no log.
    pub log_id: u64,
    /// Size of its cluster.
    pub size: ClusterSize,
    /// With replicas: the number of removals that the layout of its blocks has followed.
    pub removals: Option<u16>,
    /// Its contents.
    pub contents: Contents,
    /// Last entry that was applied to it.
    pub applied: u64,
    /// Its restore epoch.
    pub restore_epoch: u64,
    /// Highest membership epoch in which it has voted.
    pub membership_epoch: u64,
}

/// The contents of a segment. Each number is the attempt of its last move, or 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// It is new, or has an incomplete copy.
    #[default]
    Empty,
    /// The memory of its server, which it serves.
    Open(u64),
    /// That memory, closed until the move is decided.
    Closed(u64),
    /// A complete copy, closed until the move is decided.
    Copy(u64),
    /// Memory that has moved away.
    Gone(u64),
}

/// The segment that has followed the last change of the cluster's size.
pub fn newest_memory(reports: &[LogReport]) -> Option<MemoryReport> {
    reports
        .iter()
        .map(|report| report.memory)
        .max_by_key(|memory| (memory.layout(), memory.applied, memory.size.n))
}

/// The process that is `server`. Several ones may have its id, and `list` may lack its last move.
///
/// 1. A process with the newest memory, unless `list` knows of newer memory.
/// 2. The process at the recorded address, or else with the recorded disk, unless its memory has
///    moved away since.
/// 3. Without a record: the closed source of a move, or else a process without memory.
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

/// Ranks the memory in `report` by its move attempt and then its membership epoch, so that newer
/// memory compares as greater. Returns `None` if the process holds no current memory of its server.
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
    let is_seen = |contents| {
        reports
            .iter()
            .any(|other| other.server == server && other.memory.contents == contents)
    };
    let has_won = |attempt| {
        is_seen(Contents::Gone(attempt))
            || (attempt == known_switch && !is_seen(Contents::Open(attempt)))
    };
    let attempt = match memory.contents {
        Contents::Open(attempt) if attempt >= known_switch || memory.removals.is_some() => attempt,
        Contents::Copy(attempt) if attempt >= known_switch && has_won(attempt) => attempt,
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

impl MemoryReport {
    /// With replicas: the removals and the size. Later layouts compare as greater.
    fn layout(&self) -> Option<(u16, u32, u32)> {
        self.removals
            .map(|removals| (removals, self.size.n, self.size.step))
    }

    /// Whether it has followed a change of the size that `list` lacks. `index` is the last entry of
    /// the log of `list`.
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
