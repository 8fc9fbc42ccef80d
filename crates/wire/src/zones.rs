//! Checks whether a cluster would survive the loss of a *zone*: a group of servers that can fail
//! together, such as those on one machine or in one rack.
//!
//! A block's replicas are on servers with consecutive IDs, so the order of the servers matters.
//! With three replicas, six servers in the zones a, a, b, b, c, c put two replicas of every block
//! in the same zone, whereas the order a, b, c, a, b, c survives the loss of any zone.
//! [`ZoneWarning::find`] is the one place that makes this check, and [`spread`] computes a good
//! order.
//!
//! This module doesn't choose the Raft voters. The leader does that.

use std::cmp::Reverse;
use std::fmt;

use crate::members::voters_for;
use crate::{ClusterSize, Problem, ProblemKind, Remedy, ReplicaPlacement};

/// The fewest zones with which a cluster can survive the loss of any one of them. With only two
/// zones, one always contains at least half of the replicas.
const MIN_ZONES: usize = 3;
/// The maximum number of zones or server IDs that one list in a warning shows.
const MAX_LISTED: usize = 24;

/// A warning that the loss of a single zone would make part of the cluster unavailable. `Display`
/// describes it for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneWarning {
    /// The zones that the cluster can't afford to lose, ordered by their lowest server ID. This is
    /// never empty.
    pub majorities: Vec<ZoneMajority>,
    /// What the operator can change to resolve the warning.
    pub remedy: ZoneRemedy,
}

/// A zone that is a single point of failure, because it contains a majority of the Raft voters or
/// of some blocks' replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneMajority {
    /// The zone's name.
    pub zone: String,
    /// The lowest ID of a server in the zone.
    pub server: u32,
    /// The IDs of the home servers whose blocks have a majority of their replicas in this zone.
    pub homes: Vec<u32>,
    /// Whether the zone contains a majority of the Raft voters.
    pub has_voters: bool,
}

/// A change that would let the cluster survive the loss of any one zone. `Display` prints it as
/// advice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ZoneRemedy {
    /// Reorder the existing servers. The list gives the zone that each server ID should be in.
    Order(Vec<String>),
    /// The replicas are spread well, but the Raft voters are not. The leader can fix that by
    /// choosing other voters.
    OtherVoters,
    /// No order of the existing servers helps, so the zones need more equal numbers of servers.
    EqualZones,
    /// The cluster has only two zones, so nothing short of a third zone helps.
    ThirdZone,
}

impl ZoneWarning {
    /// Returns a warning if some zone contains a majority of the Raft voters or of a block's
    /// replicas. `zones` gives the zone of each server, indexed by server ID. `voters` lists the
    /// voters' server IDs. If it is `None`, we assume that the voters are spread over the zones as
    /// evenly as possible.
    ///
    /// A cluster with a single zone never gets a warning. If the memory isn't replicated, only the
    /// voters are checked.
    pub fn find(zones: &[&str], replicas: u32, voters: Option<&[u32]>) -> Option<ZoneWarning> {
        let groups = groups(zones);
        if groups.len() < 2 {
            return None;
        }
        let majorities = majorities(zones, replicas, voters);
        if majorities.is_empty() {
            return None;
        }
        let is_apart = |zones: &[&str]| self::majorities(zones, replicas, None).is_empty();
        let order: Vec<&str> = spread(zones)
            .into_iter()
            .map(|server| zones[server])
            .collect();
        let remedy = if groups.len() < MIN_ZONES {
            ZoneRemedy::ThirdZone
        } else if is_apart(zones) {
            ZoneRemedy::OtherVoters
        } else if is_apart(&order) {
            ZoneRemedy::Order(order.into_iter().map(str::to_owned).collect())
        } else {
            ZoneRemedy::EqualZones
        };
        Some(ZoneWarning { majorities, remedy })
    }

    /// Converts the warning into a problem for the cluster's health report. Returns `None` if only
    /// a third zone would help, because running on two machines is a legitimate setup.
    pub fn problem(&self) -> Option<Problem> {
        if self.remedy == ZoneRemedy::ThirdZone {
            return None;
        }
        let remedy = Remedy::SpreadZones(self.remedy.to_string());
        Some(Problem::new(ProblemKind::Zones, self.to_string(), remedy))
    }
}

/// Returns an order of the servers that spreads each zone around the ring, as indices into `zones`.
///
/// With `n` servers, any `R` consecutive ones in this order are in different zones, provided that
/// no zone has more than `n / R` servers. No placement can tolerate larger zones.
///
/// We write the servers into a table column by column, largest zone first, and then read it row by
/// row. The table has as many rows as the largest zone has servers.
pub fn spread(zones: &[&str]) -> Vec<usize> {
    let mut groups = groups(zones);
    groups.sort_by_key(|group| Reverse(group.len()));
    let rows = groups.first().map_or(0, Vec::len);
    let columns = groups.concat();
    (0..rows)
        .flat_map(|row| columns.iter().skip(row).step_by(rows).copied())
        .collect()
}

/// Groups the server IDs by zone. The groups are ordered by their lowest server ID.
fn groups(zones: &[&str]) -> Vec<Vec<usize>> {
    let mut groups: Vec<Vec<usize>> = Vec::new();
    for (server, zone) in zones.iter().enumerate() {
        match groups.iter_mut().find(|group| zones[group[0]] == *zone) {
            Some(group) => group.push(server),
            None => groups.push(vec![server]),
        }
    }
    groups
}

fn majorities(zones: &[&str], replicas: u32, voters: Option<&[u32]>) -> Vec<ZoneMajority> {
    let n = zones.len() as u32;
    let groups = groups(zones);
    let voters = voters.map_or_else(|| best_voters(&groups, n), <[u32]>::to_vec);
    let placement = if replicas > 1 {
        ReplicaPlacement::new(ClusterSize { n, step: 0 }, replicas)
    } else {
        None
    };
    let of_group = |group: &Vec<usize>| {
        let is_inside = |server: &u32| group.contains(&(*server as usize));
        let has_replicas = |home: &u32| {
            let Some(placement) = placement else {
                return false;
            };
            let servers = (0..replicas).map(|replica| placement.server(*home, replica));
            servers.filter(is_inside).count() > replicas as usize / 2
        };
        ZoneMajority {
            zone: zones[group[0]].to_owned(),
            server: group[0] as u32,
            homes: (0..n).filter(has_replicas).collect(),
            has_voters: voters.iter().copied().filter(is_inside).count() > voters.len() / 2,
        }
    };
    groups
        .iter()
        .map(of_group)
        .filter(|zone| zone.has_voters || !zone.homes.is_empty())
        .collect()
}

/// Returns the best choice of Raft voters, which picks servers from the zones in round-robin order.
fn best_voters(groups: &[Vec<usize>], n: u32) -> Vec<u32> {
    let in_turn =
        (0..n as usize).flat_map(|round| groups.iter().filter_map(move |group| group.get(round)));
    in_turn
        .take(voters_for(n))
        .map(|server| *server as u32)
        .collect()
}

impl fmt::Display for ZoneWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, others)) = self.majorities.split_first() else {
            return Ok(());
        };
        let servers = if first.homes.len() == 1 {
            "server"
        } else {
            "servers"
        };
        let copies = format!(
            "the copies of the memory of {servers} {}",
            list(&first.homes)
        );
        let held = match (first.homes.is_empty(), first.has_voters) {
            (true, _) => "the voters".to_owned(),
            (false, false) => copies,
            (false, true) => format!("the voters, and of {copies}"),
        };
        write!(
            f,
            "the cluster does not survive the loss of zone {}, which has a majority of {held}",
            first.zone
        )?;
        let others: Vec<&str> = others.iter().map(|other| other.zone.as_str()).collect();
        if others.is_empty() {
            Ok(())
        } else {
            write!(f, "; other zones with a majority are {}", list(&others))
        }
    }
}

impl fmt::Display for ZoneRemedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ZoneRemedy::Order(zones) => {
                write!(
                    f,
                    "arrange the servers in the order of zones {}",
                    list(zones)
                )
            }
            ZoneRemedy::OtherVoters => {
                f.write_str("start all servers, and wait until the leader has chosen other voters")
            }
            ZoneRemedy::EqualZones => f.write_str(
                "give each zone the same number of servers, and alternate between zones",
            ),
            ZoneRemedy::ThirdZone => f.write_str("only servers in a third zone can change that"),
        }
    }
}

fn list(items: &[impl ToString]) -> String {
    let listed: Vec<String> = items
        .iter()
        .take(MAX_LISTED)
        .map(ToString::to_string)
        .collect();
    let rest = if items.len() > MAX_LISTED {
        ", and so on"
    } else {
        ""
    };
    listed.join(", ") + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is the zone of a server.
    fn zones(letters: &str) -> Vec<&str> {
        (0..letters.len()).map(|at| &letters[at..=at]).collect()
    }

    fn remedy(letters: &str, replicas: u32) -> Option<ZoneRemedy> {
        ZoneWarning::find(&zones(letters), replicas, None).map(|warning| warning.remedy)
    }

    /// All ways to write `n` as a sum of ascending sizes, of which none is above `max`.
    fn partitions(n: usize, max: usize) -> Vec<Vec<usize>> {
        if n == 0 {
            return vec![Vec::new()];
        }
        let ending_with = |size| {
            partitions(n - size, size)
                .into_iter()
                .map(move |rest| [rest, vec![size]].concat())
        };
        (1..=n.min(max)).flat_map(ending_with).collect()
    }

    #[test]
    fn the_order_keeps_zones_apart_whenever_a_table_could() {
        for (replicas, n) in [3, 5]
            .into_iter()
            .flat_map(|replicas| (replicas..=20).map(move |n| (replicas, n)))
        {
            for sizes in partitions(n, n / replicas) {
                let letters: String = ('a'..)
                    .zip(&sizes)
                    .map(|(zone, size)| zone.to_string().repeat(*size))
                    .collect();
                let zones = zones(&letters);
                let mut order = spread(&zones);
                let ring: Vec<&str> = order.iter().map(|server| zones[*server]).collect();
                let is_apart = |home: usize| {
                    (1..replicas).all(|replica| ring[home] != ring[(home + replica) % n])
                };
                assert!((0..n).all(is_apart), "{ring:?} with {replicas} replicas");
                assert_eq!(
                    ZoneWarning::find(&ring, replicas as u32, None),
                    None,
                    "{ring:?}"
                );
                order.sort_unstable();
                assert!(order.into_iter().eq(0..n), "{letters}");
            }
        }
    }

    #[test]
    fn a_good_order_stays() {
        for letters in ["abcabc", "cba", "aaa", "abcdef"] {
            assert!(
                spread(&zones(letters)).into_iter().eq(0..letters.len()),
                "{letters}"
            );
        }
    }

    #[test]
    fn each_warning_has_its_remedy() {
        let order = zones("abcabc").into_iter().map(str::to_owned).collect();
        assert_eq!(remedy("aabbcc", 3), Some(ZoneRemedy::Order(order)));
        assert_eq!(
            remedy("abca", 3),
            Some(ZoneRemedy::EqualZones),
            "the ring closes"
        );
        assert_eq!(
            remedy("aaabc", 1),
            Some(ZoneRemedy::EqualZones),
            "three of five voters"
        );
        assert_eq!(
            [remedy("aba", 1), remedy("abab", 3)],
            [const { Some(ZoneRemedy::ThirdZone) }; 2]
        );
        for (letters, replicas) in [
            ("aaa", 3),
            ("a", 1),
            ("ab", 1),
            ("aabbcc", 1),
            ("aabbc", 5),
            ("", 1),
        ] {
            assert_eq!(remedy(letters, replicas), None, "{letters}");
        }
    }

    #[test]
    fn the_real_voters_count() {
        let find = |voters: &[u32]| ZoneWarning::find(&zones("abca"), 1, Some(voters));
        assert_eq!(find(&[0, 1, 2]), None);
        assert_eq!(
            find(&[0, 1, 3]).map(|warning| warning.remedy),
            Some(ZoneRemedy::OtherVoters)
        );
        assert_eq!(
            find(&[0, 900, u32::MAX]),
            None,
            "ids from a peer may be wrong"
        );
    }

    #[test]
    fn two_zones_are_no_problem_of_health() {
        let problem = |letters| {
            ZoneWarning::find(&zones(letters), 3, None).and_then(|warning| warning.problem())
        };
        assert_eq!(problem("aab"), None);
        assert_eq!(
            problem("aabbcc").unwrap().text,
            "the cluster does not survive the loss of zone a, which has a majority of the copies \
             of the memory of servers 0, 5; other zones with a majority are b, c"
        );
    }
}
