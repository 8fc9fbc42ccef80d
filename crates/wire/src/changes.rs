//! Describes the membership changes in progress (moving, adding or removing a server) for
//! `mcomp health`, the web page and the metrics.
//!
//! The server list in the metadata says which changes are under way. The progress of a copy comes
//! from the status of the server that is doing it.

use std::fmt;

use serde::Serialize;

use crate::ReplicaPlacement;
use crate::control::ServerStatus;
use crate::members::{ServerMove, ServerRecord};
use crate::meta::MembersReport;
use crate::moves::{MovePhase, MoveProgress};

/// A membership change in progress. `Display` describes it in one line for an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MemberChange {
    /// Whether a server is being moved, added or removed, or an old process is leaving.
    pub kind: ChangeKind,
    /// The ID of the affected server.
    pub server: u32,
    /// The address of the process that is joining or leaving the cluster.
    pub address: String,
    /// How much of the change is complete, from 0 to 100.
    pub percent: u8,
    /// A description of the current step, or of what the change is waiting for.
    pub state: String,
}

crate::numbered! {
    /// The kind of a [`MemberChange`].
    #[derive(Serialize)]
    #[serde(rename_all = "snake_case")]
    ChangeKind {
        /// A server is being moved to another address.
        Move = 0 "move",
        /// A server is being added.
        Add = 1 "add",
        /// The server with the highest ID is being removed.
        Remove = 2 "remove",
        /// A server has been moved or removed, but its old process is still a Raft member.
        Leave = 3 "leave",
    }
}

impl MemberChange {
    /// Returns all changes that are in progress according to the server list. `replicas` is the
    /// cluster's replication factor.
    ///
    /// `statuses` can come from any subset of the servers. If the status of the server doing the
    /// work is missing, its change is still listed, but with too little progress.
    pub fn all(
        list: &MembersReport,
        replicas: u32,
        statuses: &[&ServerStatus],
    ) -> Vec<MemberChange> {
        let moving = list
            .moving
            .iter()
            .map(|moving| MemberChange::of_move(moving, statuses));
        let leaving = list.leaving.iter().map(|(server, record)| {
            MemberChange::new(
                ChangeKind::Leave,
                *server,
                record,
                "waiting until all servers have stored the voters",
            )
        });
        let resizing = MemberChange::of_removal(list)
            .or_else(|| MemberChange::of_addition(list, replicas, statuses));
        moving.chain(resizing).chain(leaving).collect()
    }

    fn of_removal(list: &MembersReport) -> Option<MemberChange> {
        let check = list.open_removal()?;
        let record = list.servers.get(check.server as usize)?;
        let change = MemberChange::new(
            ChangeKind::Remove,
            check.server,
            record,
            "looking for written blocks",
        );
        let majority = check.replicas as usize / 2 + 1;
        Some(MemberChange {
            percent: (100 * check.unwritten_on.len() / majority).min(100) as u8,
            ..change
        })
    }

    fn of_move(moving: &ServerMove, statuses: &[&ServerStatus]) -> MemberChange {
        let with_state =
            |state: &str| MemberChange::new(ChangeKind::Move, moving.server, &moving.target, state);
        let mut reports = statuses.iter().filter_map(|status| status.moving.as_ref());
        match reports.find(|progress| progress.attempt == moving.attempt) {
            None => with_state(WAITS_FOR_TARGET),
            Some(progress) => MemberChange {
                percent: (100.0 * progress.fraction()) as u8,
                ..with_state(&state_of_copy(progress))
            },
        }
    }

    fn of_addition(
        list: &MembersReport,
        replicas: u32,
        statuses: &[&ServerStatus],
    ) -> Option<MemberChange> {
        let receiver = ReplicaPlacement::new(list.shape, replicas)?.receiver()?;
        let server = list.shape.n;
        let step = list.shape.step;
        let steps = replicas - 1;
        let status = statuses
            .iter()
            .find(|status| status.id == receiver && status.cluster_size == list.shape);
        let received = status
            .and_then(|status| status.state.rebuilt_percent())
            .unwrap_or(0)
            .min(100);
        let percent = (100 * u64::from(step - 1) + received) / u64::from(steps);

        let state = format!("server {receiver} receives copies in step {step} of {steps}");
        let change = MemberChange::new(
            ChangeKind::Add,
            server,
            list.servers.get(server as usize)?,
            &state,
        );
        Some(MemberChange {
            percent: percent as u8,
            ..change
        })
    }

    fn new(kind: ChangeKind, server: u32, record: &ServerRecord, state: &str) -> MemberChange {
        MemberChange {
            kind,
            server,
            address: record.location.address.clone(),
            percent: 0,
            state: state.to_owned(),
        }
    }
}

const WAITS_FOR_TARGET: &str = "waiting for the new process";

fn state_of_copy(progress: &MoveProgress) -> String {
    let phase = match progress.phase {
        MovePhase::Waiting => WAITS_FOR_TARGET,
        MovePhase::Copying => "copying",
        MovePhase::Closed | MovePhase::Done => "closed until the log decides",
    };
    if progress.blocker.is_empty() {
        phase.to_owned()
    } else {
        format!("{phase}; {}", progress.blocker)
    }
}

impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MemberChange {
            kind,
            server,
            address,
            percent,
            state,
        } = self;
        match kind {
            ChangeKind::Move => write!(
                f,
                "server {server} is moving to {address}: {percent}%, {state}"
            ),
            ChangeKind::Add => write!(
                f,
                "server {server} is being added at {address}: {percent}%, {state}"
            ),
            ChangeKind::Remove => write!(
                f,
                "server {server} at {address} is being removed: {percent}%, {state}"
            ),
            ChangeKind::Leave => write!(
                f,
                "the former process of server {server} at {address} is leaving: {state}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterSize;
    use crate::members::{RemovalCheck, ServerLocation};

    fn record(address: &str) -> ServerRecord {
        ServerRecord {
            location: ServerLocation::at(address),
            ..ServerRecord::default()
        }
    }

    fn lines(list: &MembersReport, replicas: u32, statuses: &[&ServerStatus]) -> Vec<String> {
        MemberChange::all(list, replicas, statuses)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn only_the_present_attempt_of_a_move_counts() {
        let moving = Some(ServerMove {
            server: 1,
            attempt: 7,
            target: record("new:1"),
        });
        let list = MembersReport {
            moving,
            ..MembersReport::default()
        };
        let status = |attempt| {
            let phase = MovePhase::Copying;
            let blocker = "process 5 maps it".to_owned();
            let progress = MoveProgress {
                attempt,
                phase,
                copied_bytes: 1,
                total_bytes: 4,
                blocker,
                ..Default::default()
            };
            ServerStatus {
                moving: Some(progress),
                ..ServerStatus::default()
            }
        };
        assert_eq!(
            lines(&list, 1, &[&status(6)]),
            ["server 1 is moving to new:1: 0%, waiting for the new process"]
        );
        assert_eq!(
            lines(&list, 1, &[&status(7)]),
            ["server 1 is moving to new:1: 25%, copying; process 5 maps it"]
        );
    }

    #[test]
    fn a_removal_is_shown_until_its_check_ends() {
        let list = |written| MembersReport {
            servers: vec![record("h:1"); 4],
            removal: Some(RemovalCheck {
                server: 3,
                replicas: 3,
                epoch: 5,
                unwritten_on: vec![0],
                written,
            }),
            ..MembersReport::default()
        };
        assert_eq!(
            lines(&list(None), 3, &[]),
            ["server 3 at h:1 is being removed: 50%, looking for written blocks"]
        );
        assert_eq!(lines(&list(Some(0)), 3, &[]), [""; 0]);
    }

    #[test]
    fn each_step_of_an_addition_has_the_same_share() {
        let shape = ClusterSize { n: 3, step: 2 };
        let list = MembersReport {
            shape,
            servers: vec![record("h:1"); 4],
            ..MembersReport::default()
        };
        let receiver = ServerStatus {
            state: crate::control::ServerState::Rebuilding { percent: 50 },
            cluster_size: shape,
            ..Default::default()
        };
        let line = |percent| {
            format!(
                "server 3 is being added at h:1: {percent}%, server 0 receives copies in step 2 \
                 of 2"
            )
        };
        assert_eq!(lines(&list, 3, &[]), [line(50)]);
        assert_eq!(lines(&list, 3, &[&receiver]), [line(75)]);
        assert_eq!(
            lines(
                &MembersReport {
                    shape: shape.next(3),
                    ..list
                },
                3,
                &[&receiver]
            ),
            [""; 0]
        );
    }
}
