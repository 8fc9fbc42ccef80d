//! Target for messages between servers about replicated blocks, and for retry ids. Each has one
//! encoding.

use mcomp_wire::replica::{
    BLOCK_LEN, BlockChange, BlockFence, BlockMessage, BlockStep, BlockValue, Envelope, OpResult,
    ReplicaMessage, RetryId, Runs,
};

use crate::Seed;

/// A whole frame. The messages that can be decoded have the same encoding as the start of the
/// input.
pub fn replica_message(data: &[u8]) {
    let Ok((envelope, items)) = Envelope::parse(data) else {
        return;
    };
    let mut again = Vec::new();
    envelope.emit(&mut again);
    for item in items.map_while(Result::ok) {
        let at = again.len();
        item.emit(&mut again);
        assert_eq!(again.len() - at, item.size(), "{item:?}");
        assert!(item.size() <= BlockMessage::MAX, "{item:?}");
        if let ReplicaMessage::AcceptChange(_, change) = item.payload
            && let Some(runs) = change.runs
        {
            check_runs(runs);
        }
    }
    assert_eq!(again, data[..again.len()]);
    if let Ok((name, rest)) = RetryId::parse(data) {
        assert_eq!([&name.emit()[..], rest].concat(), data);
    }
}

/// Runs that were accepted can be applied to a block, and encoding that change again gives runs
/// with the same effect.
fn check_runs(runs: Runs<'_>) {
    let old = [0; BLOCK_LEN];
    let mut new = old;
    runs.apply(&mut new);
    if let Some(encoded) = Runs::encode(&old, &new) {
        let mut again = old;
        Runs::parse(&encoded).expect("valid runs").apply(&mut again);
        assert!(again == new, "{runs:?}");
    }
}

/// The seeds of [`replica_message`]: one message of each kind.
pub fn replica_message_seeds() -> Vec<Seed> {
    let results = OpResult {
        session: 1,
        number: 2,
        previous: 3,
        applied: true,
        is_fenced: false,
    }
    .emit();
    let page = [7; BLOCK_LEN];
    let value = BlockValue {
        clock: 5,
        expired_up_to: 3,
        generation: 2,
        was_allocated: true,
        is_handle_only: true,
        fences: [BlockFence { id: 4, number: 9 }; 2],
        parent: 6,
        expired_parts: [8, 9, 10, 11],
        added: 1,
        results: &results,
        page: Some(&page),
    };
    let empty = BlockValue {
        clock: 0,
        expired_up_to: 0,
        generation: 0,
        was_allocated: false,
        is_handle_only: false,
        fences: [BlockFence::default(); 2],
        parent: 0,
        expired_parts: [0; 4],
        added: 0,
        results: &[],
        page: None,
    };
    let change = BlockChange {
        step: BlockStep {
            parent: 6,
            expired_parts: value.expired_parts,
            floor: 4,
            results: &results,
        },
        expired_up_to: 3,
        generation: 2,
        was_allocated: true,
        is_handle_only: true,
        fences: value.fences,
        runs: Runs::parse(&[5, 0, 2, 0, 1, 2, 0xff, 0x0f, 1, 0, 3]).ok(),
    };
    let zeroing = BlockChange {
        step: BlockStep {
            expired_parts: [u64::MAX; 4],
            ..change.step
        },
        fences: empty.fences,
        runs: None,
        ..change
    };
    let words = [
        ("accept-change", ReplicaMessage::AcceptChange(9, change)),
        ("accept-zeros", ReplicaMessage::AcceptChangeLazy(9, zeroing)),
        ("missing-parent", ReplicaMessage::MissingParent),
        ("promised-without-value", ReplicaMessage::Promised),
        ("report", ReplicaMessage::GetBallot),
        ("prepare", ReplicaMessage::Prepare(9, 8)),
        ("accept", ReplicaMessage::Accept(9, value)),
        ("accept-no-hurry", ReplicaMessage::AcceptLazy(9, value)),
        ("show", ReplicaMessage::GetState),
        ("reported", ReplicaMessage::Ballot(8)),
        ("promised", ReplicaMessage::Promise(8, empty)),
        ("accepted", ReplicaMessage::Accepted),
        ("shown", ReplicaMessage::State(9, 8, value)),
        ("refused", ReplicaMessage::Nack(11)),
        ("digest", ReplicaMessage::GetDigest),
        ("digested", ReplicaMessage::DigestValue(u64::MAX)),
        ("probe", ReplicaMessage::Probe(0)),
        ("probed", ReplicaMessage::ProbeReply(0)),
    ];
    let frame = |payload: ReplicaMessage<'_>| {
        let mut body = Vec::new();
        Envelope {
            from: 2,
            epoch: 3,
            restore_epoch: 1,
            cut_epoch: 4,
            is_paused: true,
            can_read_segment: false,
            hears_receiver: false,
        }
        .emit(&mut body);
        BlockMessage {
            block: 6,
            attempt: 7,
            payload,
        }
        .emit(&mut body);
        body
    };
    words
        .into_iter()
        .map(|(name, payload)| (name, frame(payload)))
        .collect()
}
