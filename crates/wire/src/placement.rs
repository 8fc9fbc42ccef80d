//! Determines which servers store the replicas of a block, including while a server is being added.
//!
//! The servers form a ring. A block's replicas are on its home server and on the servers that
//! follow it. A new server is inserted at the end of the ring, so every replica that had wrapped
//! around the end must shift by one server.
//!
//! This happens in several steps. In each step a single server receives replicas, and at most one
//! replica of any block moves, so no server needs room for extra replicas. After the last step, the
//! new server's own range is added to the address space.

use serde::{Deserialize, Serialize};

use crate::limits;

/// The number of servers in a cluster, and the progress of adding another one. This type is
/// deliberately not `Ord`: servers can also be removed, so a larger size isn't necessarily newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClusterSize {
    /// The number of servers that make up the address space. A server that is still being added
    /// doesn't count.
    pub n: u32,
    /// The current step of moving replicas for a new server, starting at 1. It is 0 if no server is
    /// being added.
    pub step: u32,
}

impl ClusterSize {
    /// Whether this size is within the protocol's limits. Call this on any value that comes from a
    /// peer or a file.
    pub fn is_sound(self) -> bool {
        self.n > 0 && self.servers() <= limits::MAX_SERVERS && self.step < limits::MAX_REPLICAS
    }

    /// Returns the number of servers, including one that is still being added.
    pub fn servers(self) -> u32 {
        self.n.saturating_add(u32::from(self.step > 0))
    }

    /// Returns the size after the next step of adding a server. The final step increments `n`.
    pub fn next(self, replicas: u32) -> ClusterSize {
        if self.step + 1 < replicas {
            ClusterSize {
                step: self.step + 1,
                ..self
            }
        } else {
            ClusterSize {
                n: self.n + 1,
                step: 0,
            }
        }
    }
}

/// Maps the replicas of each block to servers, for a given cluster size and replication factor.
///
/// Invariants: `shape` is valid, `1 <= replicas <= shape.n`, and `shape.step < replicas`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaPlacement {
    shape: ClusterSize,
    replicas: u32,
}

impl ReplicaPlacement {
    /// Returns the placement, or `None` if the size is invalid or doesn't fit the number of
    /// replicas.
    pub fn new(shape: ClusterSize, replicas: u32) -> Option<ReplicaPlacement> {
        let is_sound =
            shape.is_sound() && replicas >= 1 && replicas <= shape.n && shape.step < replicas;
        is_sound.then_some(ReplicaPlacement { shape, replicas })
    }

    /// Returns the cluster size that this placement is for.
    pub fn shape(self) -> ClusterSize {
        self.shape
    }

    /// Returns the number of replicas per block.
    pub fn replicas(self) -> u32 {
        self.replicas
    }

    /// Returns the server that stores the given replica of the blocks whose home server is `home`.
    /// Replica 0 is on the home server itself. Requires `home < n` and `replica < replicas`.
    #[inline]
    pub fn server(self, home: u32, replica: u32) -> u32 {
        let ClusterSize { n, step } = self.shape;
        let at = home + replica;
        match at.checked_sub(n) {
            None => at,
            Some(beyond) if beyond >= step => beyond,
            // This replica has already moved to its place in the enlarged ring, where the new
            // server `n` comes before server 0.
            Some(0) => n,
            Some(beyond) => beyond - 1,
        }
    }

    /// Returns the index of the replica that `server` stores of the blocks whose home server is
    /// `home`, or `None` if it stores no replica of them.
    #[inline]
    pub fn replica_of(self, server: u32, home: u32) -> Option<u32> {
        if home >= self.shape.n {
            return None;
        }
        (0..self.replicas).find(|replica| self.server(home, *replica) == server)
    }

    /// Returns the home server of the blocks that `server` stores under the given replica index.
    /// While a server is being added, an index can be unused, and the result is `None`.
    pub fn home(self, server: u32, replica: u32) -> Option<u32> {
        // Count backwards from `server` in both the current ring and the enlarged one, and see
        // which candidate really places this replica on `server`.
        let behind = |ring: u32| (server + ring).checked_sub(replica).map(|home| home % ring);
        let homes = [behind(self.shape.n), behind(self.shape.servers())];
        homes
            .into_iter()
            .flatten()
            .find(|home| *home < self.shape.n && self.server(*home, replica) == server)
    }

    /// Returns the server that receives replicas in the current step of adding a server, or `None`
    /// if no server is being added.
    pub fn receiver(self) -> Option<u32> {
        match self.shape.step {
            0 => None,
            1 => Some(self.shape.n),
            step => Some(step - 2),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn placements() -> impl Iterator<Item = ReplicaPlacement> {
        [1, 3, 5].into_iter().flat_map(|replicas| {
            let shapes = (replicas..12)
                .flat_map(move |n| (0..replicas).map(move |step| ClusterSize { n, step }));
            shapes.map(move |shape| ReplicaPlacement::new(shape, replicas).unwrap())
        })
    }

    #[test]
    fn replicas_are_on_different_servers() {
        for placement in placements() {
            let ClusterSize { n, .. } = placement.shape();
            for home in 0..n {
                let servers: BTreeSet<u32> = (0..placement.replicas())
                    .map(|replica| placement.server(home, replica))
                    .collect();
                assert_eq!(
                    servers.len() as u32,
                    placement.replicas(),
                    "{placement:?} home {home}"
                );
                assert!(
                    servers
                        .iter()
                        .all(|server| *server < placement.shape().servers()),
                    "{placement:?}"
                );
                assert_eq!(placement.server(home, 0), home, "a home keeps its own");
            }
        }
    }

    #[test]
    fn server_home_and_replica_number_agree() {
        for placement in placements() {
            let servers = placement.shape().servers();
            for home in 0..placement.shape().n {
                for replica in 0..placement.replicas() {
                    let server = placement.server(home, replica);
                    assert_eq!(
                        placement.replica_of(server, home),
                        Some(replica),
                        "{placement:?}"
                    );
                    assert_eq!(
                        placement.home(server, replica),
                        Some(home),
                        "{placement:?} {server} {replica}"
                    );
                }
            }
            // Each used place leads back to its home server, so no place is used twice.
            let places = (0..servers)
                .flat_map(|server| (0..placement.replicas()).map(move |replica| (server, replica)));
            let used = places
                .filter(|(server, replica)| placement.home(*server, *replica).is_some())
                .count() as u32;
            assert_eq!(
                used,
                placement.shape().n * placement.replicas(),
                "{placement:?}"
            );
            assert_eq!(placement.replica_of(0, placement.shape().n), None);
        }
    }

    #[test]
    fn each_step_moves_one_replica_of_a_block() {
        for before in placements() {
            let after = match before.shape().step {
                0 if before.replicas() > 1 => ClusterSize {
                    step: 1,
                    ..before.shape()
                },
                0 => ClusterSize {
                    n: before.shape().n + 1,
                    step: 0,
                },
                _ => before.shape().next(before.replicas()),
            };
            let after = ReplicaPlacement::new(after, before.replicas()).unwrap();
            for home in 0..before.shape().n {
                let moved: Vec<u32> = (0..before.replicas())
                    .filter(|replica| before.server(home, *replica) != after.server(home, *replica))
                    .collect();
                assert!(moved.len() <= 1, "{before:?} {after:?} home {home}");
                for replica in moved {
                    let to = after.server(home, replica);
                    assert_eq!(Some(to), after.receiver(), "{before:?} {after:?}");
                    assert_eq!(
                        before.home(to, replica),
                        None,
                        "the place that it goes to is free"
                    );
                }
            }
            if after.receiver().is_none() {
                // The replicas of the new part use free places.
                for replica in 0..after.replicas() {
                    let server = after.server(before.shape().n, replica);
                    assert_eq!(
                        before.home(server, replica),
                        None,
                        "{before:?} {server} {replica}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_grown_cluster_equals_a_new_one() {
        let mut shape = ClusterSize { n: 3, step: 1 };
        let mut steps = 0;
        while shape.step > 0 {
            shape = shape.next(3);
            steps += 1;
        }
        assert_eq!((shape, steps), (ClusterSize { n: 4, step: 0 }, 2));
        let placement = ReplicaPlacement::new(shape, 3).unwrap();
        for home in 0..4 {
            assert_eq!(
                [0, 1, 2].map(|replica| placement.server(home, replica)),
                [0, 1, 2].map(|r| (home + r) % 4)
            );
        }
    }

    #[test]
    fn invalid_placements_are_rejected() {
        assert_eq!(
            ReplicaPlacement::new(ClusterSize { n: 2, step: 0 }, 3),
            None
        );
        assert_eq!(
            ReplicaPlacement::new(ClusterSize { n: 3, step: 3 }, 3),
            None
        );
        assert_eq!(
            ReplicaPlacement::new(ClusterSize { n: 1, step: 1 }, 1),
            None
        );
        for (n, step) in [(u32::MAX, 1), (0, 0), (257, 0), (256, 1), (9, u32::MAX)] {
            assert_eq!(ReplicaPlacement::new(ClusterSize { n, step }, 5), None);
        }
        assert!(ReplicaPlacement::new(ClusterSize { n: 1, step: 0 }, 1).is_some());
    }
}
