//! Computes a server's *neighbours*: the servers that store replicas of some of the same blocks.
//!
//! Only neighbours exchange messages about blocks. With R replicas per block, a server has at most
//! 2(R - 1) neighbours however large the cluster is, and at most one more while a server is being
//! added.

use std::collections::BTreeSet;

use mcomp_wire::ReplicaPlacement;

/// Returns the servers that share at least one block with `server`.
pub(super) fn neighbours(placement: ReplicaPlacement, server: u32) -> BTreeSet<u32> {
    let replicas = || 0..placement.replicas();
    let homes = replicas().filter_map(|replica| placement.home(server, replica));
    let holders =
        homes.flat_map(|home| replicas().map(move |replica| placement.server(home, replica)));
    holders.filter(|holder| *holder != server).collect()
}

/// Returns the neighbours of `server` and their neighbours.
///
/// A server is added in steps, in each of which one server receives replicas. That server's
/// vicinity includes every server that stores a block which moves in the next step.
pub(super) fn vicinity(placement: ReplicaPlacement, server: u32) -> BTreeSet<u32> {
    let near = neighbours(placement, server);
    let further = near
        .iter()
        .flat_map(|neighbour| neighbours(placement, *neighbour));
    further
        .chain(near.iter().copied())
        .filter(|other| *other != server)
        .collect()
}

#[cfg(test)]
mod tests {
    use mcomp_wire::ClusterSize;

    use super::*;

    /// Placements of a cluster that grows from as many servers as replicas to 24, each with the
    /// next one.
    fn growth(replicas: u32) -> impl Iterator<Item = [ReplicaPlacement; 2]> {
        let first = ClusterSize {
            n: replicas,
            ..ClusterSize::default()
        };
        let shapes = std::iter::successors(Some(first), move |shape| Some(shape.next(replicas)));
        let place = move |shape| ReplicaPlacement::new(shape, replicas).unwrap();
        shapes
            .take_while(|shape| shape.n < 24)
            .map(move |shape| [place(shape), place(shape.next(replicas))])
    }

    fn holders(placement: ReplicaPlacement, home: u32) -> BTreeSet<u32> {
        (0..placement.replicas())
            .map(|replica| placement.server(home, replica))
            .collect()
    }

    #[test]
    fn the_replicas_of_a_block_are_neighbours() {
        for [placement, _] in growth(3).chain(growth(5)) {
            for home in 0..placement.shape().n {
                for server in holders(placement, home) {
                    let near = neighbours(placement, server);
                    assert!(
                        holders(placement, home)
                            .iter()
                            .all(|other| *other == server || near.contains(other))
                    );
                    let most =
                        2 * (placement.replicas() - 1) + u32::from(placement.receiver().is_some());
                    assert!(near.len() as u32 <= most, "{placement:?} {server} {near:?}");
                }
            }
        }
    }

    #[test]
    fn the_vicinity_has_the_blocks_of_the_next_step() {
        for [now, next] in growth(3).chain(growth(5)) {
            let Some(receiver) = now.receiver() else {
                continue;
            };
            let asked = vicinity(now, receiver);
            for home in
                (0..now.shape().n).filter(|home| holders(now, *home) != holders(next, *home))
            {
                let involved = &holders(now, home) | &holders(next, home);
                assert!(
                    involved
                        .iter()
                        .all(|server| *server == receiver || asked.contains(server)),
                    "{now:?} {home}"
                );
            }
        }
    }
}
