//! The membership section of the health report: Raft voters, zones, the cluster version, and
//! membership changes in progress. It is purely informational and doesn't affect the health level.

use std::collections::BTreeMap;

use mcomp_client::admin::ServerStatus;
use mcomp_wire::changes::MemberChange;
use mcomp_wire::printable;
use serde::Serialize;

use crate::process::ProcessStatus;
use crate::topology::Topology;

/// Maximum number of zone names that the one-line summary lists.
const MAX_ZONES: usize = 8;

/// A summary of a cluster's membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MemberSummary {
    /// IDs of the Raft voters, or `None` if no server has reported them.
    pub voters: Option<Vec<u32>>,
    /// IDs of the remaining servers, which receive the Raft log but don't vote. `None` if the
    /// voters are unknown.
    pub learners: Option<Vec<u32>>,
    /// IDs of the servers in each zone (failure domain), by zone name.
    pub zones: BTreeMap<String, Vec<u32>>,
    /// The active cluster version, which determines the formats that the servers use. `None` if no
    /// server has returned the member list.
    pub cluster_version: Option<u16>,
    /// The server moves, additions and removals that are in progress.
    pub changes: Vec<MemberChange>,
}

impl MemberSummary {
    pub(crate) fn of(
        topology: &Topology,
        servers: &[ProcessStatus<ServerStatus>],
    ) -> MemberSummary {
        let Topology {
            replicas,
            zones,
            voters,
            list,
            ..
        } = topology;
        let others = |voters: &Vec<u32>| {
            (0..servers.len() as u32)
                .filter(|server| !voters.contains(server))
                .collect()
        };
        let statuses: Vec<&ServerStatus> =
            servers.iter().flat_map(|server| &server.status).collect();
        MemberSummary {
            voters: voters.clone(),
            learners: voters.as_ref().map(others),
            zones: zones
                .iter()
                .map(|zone| (zone.clone(), topology.servers_in(zone)))
                .collect(),
            cluster_version: list.as_ref().map(|list| list.version),
            changes: list
                .iter()
                .flat_map(|list| MemberChange::all(list, *replicas, &statuses))
                .collect(),
        }
    }

    /// Returns a one-line summary such as "voters: 0, 1, 2; learners: 3; zones: a, b, c". The zones
    /// are omitted if there is only one.
    pub fn phrase(&self) -> String {
        let mut parts = vec![format!(
            "voters: {}",
            self.voters.as_deref().map_or("unknown".to_owned(), ranges)
        )];
        if let Some(learners) = self
            .learners
            .as_deref()
            .filter(|learners| !learners.is_empty())
        {
            parts.push(format!("learners: {}", ranges(learners)));
        }
        if self.zones.len() > 1 {
            let names: Vec<&str> = self
                .zones
                .keys()
                .take(MAX_ZONES)
                .map(String::as_str)
                .collect();
            let more = self.zones.len() - names.len();
            let more = if more > 0 {
                format!(" and {more} more")
            } else {
                String::new()
            };
            parts.push(format!("zones: {}{more}", names.join(", ")));
        }
        printable::line(&parts.join("; "))
    }

    /// Formats each membership change in progress as one line of text.
    pub fn change_lines(&self) -> impl Iterator<Item = String> {
        self.changes
            .iter()
            .map(|change| printable::line(&change.to_string()))
    }
}

/// Formats sorted IDs as a comma-separated list, abbreviating six or more consecutive IDs as in "5
/// to 99".
fn ranges(ids: &[u32]) -> String {
    let range = |range: &[u32]| match range {
        [first, _, _, _, _, .., last] => format!("{first} to {last}"),
        _ => range
            .iter()
            .map(u32::to_string)
            .collect::<Vec<_>>()
            .join(", "),
    };
    ids.chunk_by(|id, next| id.checked_add(1) == Some(*next))
        .map(range)
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::NoStatus;

    fn phrase(zones: impl Iterator<Item = String>, voters: Option<Vec<u32>>) -> String {
        let topology = Topology {
            zones: zones.collect(),
            voters,
            ..Topology::default()
        };
        let unresponsive = |id| ProcessStatus {
            id,
            address: String::new(),
            status: Err(NoStatus::new("timeout", "")),
        };
        let servers: Vec<_> = (0..topology.zones.len() as u32).map(unresponsive).collect();
        MemberSummary::of(&topology, &servers).phrase()
    }

    #[test]
    fn the_phrase_stays_short_for_many_servers() {
        assert_eq!(
            phrase(
                (0..100).map(|id| format!("z{}", id % 10)),
                Some(vec![0, 1, 2, 3, 5])
            ),
            "voters: 0, 1, 2, 3, 5; learners: 4, 6 to 99; zones: z0, z1, z2, z3, z4, z5, z6, z7 \
             and 2 more"
        );
    }

    #[test]
    fn unknown_voters_are_not_mistaken_for_none() {
        assert_eq!(
            phrase((0..3).map(|_| "a".to_owned()), None),
            "voters: unknown"
        );
    }
}
