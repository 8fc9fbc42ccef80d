//! Adapts a segment to the new replica placement after a server was added or removed.
//!
//! A segment has one *part* for each home server whose blocks it stores. When the placement
//! changes, some parts are reassigned to a different home.
//!
//! For example, suppose server 3 of four is removed. Server 0 used to store the blocks of servers
//! 0, 3 and 2, and now stores those of 0, 2 and 1. Server 2's blocks stay where they are, and we
//! keep voting on them. Server 1's blocks are rebuilt into the part that server 3's blocks have
//! vacated.

use std::ops::Range;

use mcomp_shm::{REGISTER_BYTES, ReplicaLayout, ReplicaState, Segment};
use mcomp_wire::meta::MembersReport;
use mcomp_wire::replica::BLOCK_LEN;
use mcomp_wire::{ClusterSize, ReplicaPlacement};

/// A part of the segment that will store the blocks of a different home server.
struct ChangedPart {
    blocks: Range<u64>,
    /// Whether the part stored any server's blocks before.
    was_used: bool,
    /// The server whose blocks the part stores from now on, if any.
    home: Option<u32>,
}

/// Returns the segment layout for the cluster size in `members`. `parts` maps each replica index to
/// a part of the segment.
pub(super) fn layout_of(members: &MembersReport, parts: [u8; 5]) -> ReplicaLayout {
    let ClusterSize { n, step } = members.shape;
    ReplicaLayout {
        removals: members.removals,
        n,
        step,
        parts,
    }
}

/// Adapts the segment of server `id` to the placement in `members`. Call this before serving
/// clients.
///
/// We don't vote on newly assigned blocks until they have been rebuilt. The exception is a newly
/// added server's address range: nobody has ever voted on those blocks, so we know that they are
/// empty.
///
/// This is safe against being killed at any point, since the next start repeats the work. If the
/// log has lost the size change by then, the segment's epoch is ahead of the log's, which keeps the
/// server from voting.
pub(super) fn relocate_copies(segment: &Segment, id: u32, replicas: u32, members: &MembersReport) {
    let mut after = layout_of(members, ReplicaLayout::FIRST_PARTS);
    let before = match segment.replica_layout(replicas) {
        Some(before) if segment.replica_state() != ReplicaState::Unknown => before,
        _ => return segment.set_replica_layout(after),
    };
    let age = |layout: ReplicaLayout| (layout.removals, layout.n, layout.step);
    let placement =
        |ReplicaLayout { n, step, .. }| ReplicaPlacement::new(ClusterSize { n, step }, replicas);
    if age(before) >= age(after) {
        return;
    }
    let Some((old, new)) = placement(before).zip(placement(after)) else {
        return;
    };
    let kept: Vec<Option<u32>> = (0..replicas)
        .map(|replica| kept_replica(id, replica, [old, new], after.removals - before.removals))
        .collect();
    let mut free = (0..replicas).filter(|replica| !kept.contains(&Some(*replica)));
    let part_blocks = segment.blocks() / u64::from(replicas);
    let mut changed = Vec::new();
    for (replica, kept) in (0..).zip(&kept) {
        let former = kept
            .or_else(|| free.next())
            .expect("there are as many parts as replicas");
        let part = before.parts[former as usize];
        after.parts[replica as usize] = part;
        if kept.is_none() {
            let blocks = u64::from(part) * part_blocks..u64::from(part + 1) * part_blocks;
            changed.push(ChangedPart {
                blocks,
                was_used: old.home(id, former).is_some(),
                home: new.home(id, replica),
            });
        }
    }
    segment.set_replica_epoch(members.epoch);
    // Normally, homes beyond the old cluster size are new and their blocks are empty. After a
    // removal, server IDs can have been reused, so we can't assume that for any home.
    let first_new_home = if before.removals == after.removals {
        before.n
    } else {
        u32::MAX
    };
    prepare(segment, &changed, first_new_home);
    tracing::info!(
        parts = changed.len(),
        servers = new.shape().servers(),
        step = after.step,
        "replicas moved in the segment"
    );
    segment.set_replica_layout(after);
}

/// If server `id` has continuously stored the blocks that it now stores under index `replica`,
/// returns their replica index in the old placement. `removals` is the number of servers removed
/// between the two placements.
fn kept_replica(
    id: u32,
    replica: u32,
    [old, new]: [ReplicaPlacement; 2],
    removals: u16,
) -> Option<u32> {
    let home = new.home(id, replica);
    let is_one_removal = removals == 1
        && new.shape()
            == ClusterSize {
                n: old.shape().servers() - 1,
                step: 0,
            };
    if is_one_removal {
        return old.replica_of(id, home?);
    }
    // If servers were removed, we might have missed intermediate placements in which we didn't
    // store these blocks. That can only affect replicas that wrap around the end of the server
    // ring.
    let may_have_left = removals > 0 && home.is_none_or(|home| home > id);
    (old.home(id, replica) == home && !may_have_left).then_some(replica)
}

fn prepare(segment: &Segment, changed: &[ChangedPart], first_new_home: u32) {
    let needs_rebuild = |part: &ChangedPart| part.home.is_some_and(|home| home < first_new_home);
    if segment.replica_state() == ReplicaState::Complete && changed.iter().any(needs_rebuild) {
        for block in 0..segment.blocks() {
            segment.mark_rebuilt(block);
        }
        segment.set_replica_state(ReplicaState::Rebuilding);
    }
    for part in changed {
        for block in part.blocks.clone() {
            segment.mark_missing(block);
        }
        if needs_rebuild(part) {
            // The rebuild will overwrite the old contents. Until then, we keep voting on our other
            // blocks.
            continue;
        }
        if part.was_used {
            // Zero the blocks even if the part stays unused for now. The last step of adding a
            // server, which all servers take at the same time, then only has to set flags.
            for block in part.blocks.clone() {
                segment.set_register(block, &[0; BLOCK_LEN], &[0; REGISTER_BYTES]);
            }
        }
        if part.home.is_some() {
            for block in part.blocks.clone() {
                segment.mark_rebuilt(block);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mcomp_shm::SegmentSpec;

    use super::*;

    /// Number of blocks of each home server.
    const PART: u64 = 2;

    struct Scratch(SegmentSpec);

    impl Scratch {
        fn new() -> Scratch {
            let cluster = format!("relocate-{}", uuid::Uuid::new_v4().simple());
            Scratch(SegmentSpec {
                cluster,
                id: 0,
                n: 3,
                k_bytes: 3 * PART * 4096,
                registers: true,
                is_on_demand: false,
            })
        }

        fn segment(&self) -> Segment {
            Segment::open(&self.0).expect("a scratch segment").0
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = mcomp_shm::purge(&self.0.cluster);
        }
    }

    fn relocate(segment: &Segment, n: u32, step: u32, epoch: u64) {
        relocate_after(0, segment, n, step, epoch);
    }

    fn relocate_after(removals: u16, segment: &Segment, n: u32, step: u32, epoch: u64) {
        let members = MembersReport {
            shape: ClusterSize { n, step },
            removals,
            epoch,
            ..MembersReport::default()
        };
        relocate_copies(segment, 0, 3, &members);
    }

    /// For each part of the segment: whether its blocks vote, and the first byte and the accepted
    /// ballot of one block.
    fn parts(segment: &Segment) -> [(bool, u8, u64); 3] {
        std::array::from_fn(|replica| {
            let block = replica as u64 * PART + 1;
            let votes =
                segment.replica_state() == ReplicaState::Complete || segment.is_rebuilt(block);
            let mut contents = [0; BLOCK_LEN];
            segment.register(block, &mut contents, &mut [0; REGISTER_BYTES]);
            (votes, contents[0], segment.ballots(block).1)
        })
    }

    fn fill(segment: &Segment, replica: u64, byte: u8) {
        for block in replica * PART..(replica + 1) * PART {
            let mut register = [0; REGISTER_BYTES];
            register[8] = byte;
            segment.set_register(block, &[byte; BLOCK_LEN], &register);
            segment.mark_rebuilt(block);
        }
    }

    /// A complete segment in a cluster of three servers.
    fn complete(scratch: &Scratch) -> Segment {
        let segment = scratch.segment();
        relocate(&segment, 3, 0, 3);
        segment.set_replica_state(ReplicaState::Complete);
        for replica in 0..3 {
            fill(&segment, replica, 1 + replica as u8);
        }
        segment
    }

    #[test]
    fn blocks_with_a_new_home_vote_after_their_rebuild() {
        let scratch = Scratch::new();
        let segment = complete(&scratch);
        let kept = (true, 1, 1);
        for _ in 0..2 {
            relocate(&segment, 3, 1, 4);
            assert_eq!(
                parts(&segment),
                [kept, (true, 0, 0), (true, 0, 0)],
                "the unused parts"
            );
            assert_eq!(
                (segment.replica_state(), segment.replica_epoch()),
                (ReplicaState::Complete, 4)
            );
        }
        relocate(&segment, 3, 2, 6);
        assert_eq!(parts(&segment), [kept, (true, 0, 0), (false, 0, 0)]);
        assert_eq!(segment.replica_state(), ReplicaState::Rebuilding);
        fill(&segment, 2, 7);
        segment.set_replica_state(ReplicaState::Complete);
        relocate(&segment, 4, 0, 7);
        assert_eq!(
            parts(&segment),
            [kept, (true, 0, 0), (true, 7, 7)],
            "no replica has voted on the new part"
        );
        assert_eq!(
            segment.replica_state(),
            ReplicaState::Complete,
            "nothing must be rebuilt"
        );
        // A repeated step, and steps of an older log, have no effect.
        fill(&segment, 1, 9);
        for (n, step) in [(4, 0), (3, 2), (3, 0)] {
            relocate(&segment, n, step, 4);
            assert_eq!(
                (parts(&segment)[1], segment.replica_epoch()),
                ((true, 9, 9), 7)
            );
        }
    }

    #[test]
    fn several_steps_can_be_made_at_once() {
        let scratch = Scratch::new();
        drop(complete(&scratch));
        let segment = scratch.segment();
        relocate(&segment, 4, 0, 7);
        assert_eq!(parts(&segment), [(true, 1, 1), (true, 0, 0), (false, 3, 3)]);
        assert_eq!(segment.replica_state(), ReplicaState::Rebuilding);
    }

    /// A complete segment in a cluster of four servers. It has the blocks of the servers 0, 3
    /// and 2.
    fn one_of_four(scratch: &Scratch) -> Segment {
        let segment = scratch.segment();
        relocate(&segment, 4, 0, 4);
        segment.set_replica_state(ReplicaState::Complete);
        for replica in 0..3 {
            fill(&segment, replica, 1 + replica as u8);
        }
        segment
    }

    #[test]
    fn a_removal_keeps_the_vote_of_a_replica_with_a_new_number() {
        let scratch = Scratch::new();
        let segment = one_of_four(&scratch);
        for _ in 0..2 {
            relocate_after(1, &segment, 3, 0, 5);
            assert_eq!(
                parts(&segment).map(|(votes, ..)| votes),
                [true, false, true]
            );
            assert_eq!(segment.replica_layout(3).unwrap().parts[..3], [0, 2, 1]);
        }
        relocate(&segment, 4, 0, 4);
        assert_eq!(
            segment.replica_layout(3).unwrap().n,
            3,
            "an older log has no effect"
        );
        fill(&segment, 1, 7);
        segment.set_replica_state(ReplicaState::Complete);
        relocate_after(1, &segment, 4, 0, 9);
        assert_eq!(
            parts(&segment),
            [(true, 1, 1), (false, 7, 7), (true, 0, 0)],
            "the new server 3 is empty"
        );
    }

    #[test]
    fn a_missed_removal_and_addition_need_a_rebuild() {
        let scratch = Scratch::new();
        let segment = one_of_four(&scratch);
        relocate_after(1, &segment, 4, 0, 9);
        assert_eq!(
            parts(&segment).map(|(votes, ..)| votes),
            [true, false, false]
        );
    }

    /// The replicas that keep their vote are all except that of the removed server, also if its
    /// addition was incomplete.
    #[test]
    fn a_removal_replaces_one_replica_of_a_block() {
        for (replicas, n) in [3, 5]
            .into_iter()
            .flat_map(|replicas| (replicas..14).map(move |n| (replicas, n)))
        {
            let place = |n, step| ReplicaPlacement::new(ClusterSize { n, step }, replicas).unwrap();
            for old in (1..replicas)
                .map(|step| place(n, step))
                .chain([place(n + 1, 0)])
            {
                let new = place(n, 0);
                for home in 0..n {
                    let is_kept = |replica: &u32| {
                        kept_replica(new.server(home, *replica), *replica, [old, new], 1).is_some()
                    };
                    let kept = (0..replicas).filter(is_kept).count() as u32;
                    assert_eq!(
                        kept,
                        replicas - u32::from(old.replica_of(n, home).is_some()),
                        "{old:?}, home {home}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_new_segment_takes_any_placement() {
        let scratch = Scratch::new();
        let segment = scratch.segment();
        for (n, step) in [(4, 0), (3, 1)] {
            relocate(&segment, n, step, 4);
            assert_eq!(
                segment
                    .replica_layout(3)
                    .map(|layout| (layout.n, layout.step)),
                Some((n, step))
            );
        }
        assert_eq!(
            (segment.replica_state(), segment.replica_epoch()),
            (ReplicaState::Unknown, 0)
        );
    }
}
