//! Small snapshots for the tests of this module.

use uuid::Uuid;

use super::*;

/// A change that makes the facts of a snapshot invalid, and a word that the error must contain.
pub(super) type InvalidChange = (&'static str, fn(&mut Meta));

/// The cut id that consists of this byte.
pub(super) fn cut(byte: u8) -> Uuid {
    Uuid::from_bytes([byte; 16])
}

/// A full snapshot of cluster "demo" with two servers, with `number` as cut id and epoch.
pub(crate) fn full(number: u8, k_blocks: u64) -> Meta {
    let server = |id| ServerRecord {
        segment: cut(id),
        change_from_epoch: 0,
        cut_epoch: u64::from(number),
    };
    Meta {
        cluster: "demo".into(),
        k_bytes: k_blocks * BLOCK_BYTES,
        is_on_demand: false,
        is_handle_only: false,
        servers: vec![server(0xa0), server(0xa1)],
        cut: cut(number),
        parent: None,
        cut_epoch: u64::from(number),
        restore_epoch: 9,
        // 2026-01-02T03:04:05.678901Z, plus one second for each number.
        created_us: 1_767_323_045_678_901 + i64::from(number) * 1_000_000,
        number: number.into(),
        kind: SnapshotKind::Scheduled,
        timing: Timing::InTime,
        keep: None,
        work: Default::default(),
        cluster_id: 0,
        lineage: Lineage::default(),
    }
}

/// An incremental snapshot with this parent.
pub(super) fn incremental(number: u8, parent: &Meta) -> Meta {
    let mut meta = full(number, parent.k_bytes / BLOCK_BYTES);
    meta.parent = Some(Parent {
        cut: parent.cut,
        epoch: parent.cut_epoch,
    });
    for (server, parent) in meta.servers.iter_mut().zip(&parent.servers) {
        server.change_from_epoch = parent.cut_epoch;
    }
    meta
}

/// Bytes that cannot be compressed, the same for the same seed.
pub(super) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut out = vec![0; bytes];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut out);
    out
}

/// Writes a snapshot of `memory`. The blocks for which `wanted` returns true must be recorded.
pub(super) fn write(
    dir: &Dir,
    meta: &Meta,
    memory: &[u8],
    wanted: impl Fn(u64) -> bool,
) -> FinishedSnapshot {
    let mut writer = SnapshotWriter::create(dir, meta.clone()).unwrap();
    let blocks = 0..memory.len() as u64 / BLOCK_BYTES;
    let mut ranges = chunk_ranges(blocks.filter(|block| wanted(*block)), 2);
    // Chunks can come in any order.
    ranges.reverse();
    for range in ranges {
        let at = range.start * BLOCK_BYTES;
        let len = (range.end - range.start) * BLOCK_BYTES;
        let bytes = &memory[at as usize..(at + len) as usize];
        writer.append_memory(at, bytes).unwrap();
    }
    writer.finish().unwrap()
}

/// Writes a snapshot of the given chunks, each with address and memory.
pub(super) fn write_chunks(dir: &Dir, meta: &Meta, chunks: &[(u64, &[u8])]) -> FinishedSnapshot {
    let mut writer = SnapshotWriter::create(dir, meta.clone()).unwrap();
    for (address, memory) in chunks {
        writer.append_memory(*address, memory).unwrap();
    }
    writer.finish().unwrap()
}

/// Opens and verifies one file.
pub(super) fn verify(path: &std::path::Path) -> Result<(), FileError> {
    SnapshotFile::open(path)?.verify(&mut |_, _| ())
}
