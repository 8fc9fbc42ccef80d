//! Target for the tables of idempotency keys, which any client can overwrite. Their parsers are
//! private to `mcomp-client`, so we compile them here from the same sources.

#[path = "../../../client/src/array/keys/claim.rs"]
#[allow(
    dead_code,
    unreachable_pub,
    rustdoc::broken_intra_doc_links,
    reason = "we only decode claims"
)]
mod claim;
#[path = "../../../client/src/array/keys/labels.rs"]
mod labels;

use mcomp_wire::BLOCK_SIZE;

use crate::Seed;
use claim::Claim;

const ARRAY_SIZE: u64 = 9000;

/// A slot, the size of the table in eight bytes, and its two labels on a line each. A claim has one
/// encoding, and a slot counts as free only if a compare-and-swap from zero can take it.
pub fn key_table(data: &[u8]) {
    let Some((slot, rest)) = data.split_first_chunk::<{ Claim::LEN }>() else {
        return;
    };
    let expected = Claim::parse(slot).map_or(0, Claim::to_bits);
    assert_eq!(Claim::is_damaged(slot), expected.to_le_bytes() != *slot);
    if let Some((size, text)) = rest.split_first_chunk()
        && let Ok(text) = str::from_utf8(text)
        && let Some((main, ends)) = text.split_once('\n')
    {
        for can_append in [false, true] {
            check_labels([main, ends], u64::from_le_bytes(*size), can_append);
        }
    }
}

/// The slots and the records fill the table in whole blocks, and each byte of the array has a
/// record unless the table has none at all.
fn check_labels(texts: [&str; 2], table_size: u64, can_append: bool) {
    let Some((label, streams)) = labels::parse(texts, table_size, ARRAY_SIZE, can_append) else {
        return;
    };
    assert!(label.slots > 0 && label.slot_size >= Claim::LEN as u64);
    let mut end = BLOCK_SIZE + label.slots * label.slot_size;
    for stream in 0..streams.count() {
        let records = label.records_of(stream);
        assert!(records.start == end && end.is_multiple_of(BLOCK_SIZE));
        end = records.end;
    }
    assert_eq!(end, table_size);
    if streams.count() > 0 {
        for offset in [0, ARRAY_SIZE / 2, ARRAY_SIZE - 1] {
            let shard = streams.ends.partition_point(|end| *end <= offset);
            assert!(offset < streams.ends[shard]);
            assert!(label.records_of(streams.of_shards[shard]).end <= table_size);
        }
    }
}

/// The seeds of [`key_table`].
pub fn key_table_seeds() -> Vec<Seed> {
    let seed = |slot: u128, slots: u64, can_append: bool, streams: &[usize], ends: &str| {
        let label = labels::Label {
            round: 7,
            slots,
            slot_size: labels::slot_size(can_append),
            private: false,
            streams: streams.to_vec(),
        };
        let count = streams.iter().max().map_or(0, |last| last + 1);
        let size = label.records_of(count).start;
        let main = serde_json::to_string(&label).expect("JSON");
        assert!(labels::parse([&main, ends], size, ARRAY_SIZE, can_append).is_some());
        let text = format!("{main}\n{ends}");
        [
            &slot.to_le_bytes()[..],
            &size.to_le_bytes(),
            text.as_bytes(),
        ]
        .concat()
    };
    vec![
        ("replicated", seed(0, 1024, false, &[], "[]")),
        (
            "split",
            seed(0x701, 2048, true, &[0, 1, 0], "[4096,8192,9000]"),
        ),
        ("largest", seed(u128::MAX, 1 << 40, true, &[0], "[9000]")),
        ("overwritten_slot", seed(4, 1024, false, &[0], "[9000]")),
    ]
}
