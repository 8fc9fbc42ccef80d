//! Files that several processes write.

use std::fs::File;
use std::os::unix::fs::{FileExt, symlink};

use super::fixture::{cut, full, noise, verify};
use super::*;

fn batch(address: u64, memory: &[u8]) -> ChunkBatch {
    let encoder = ChunkEncoder {
        cut: cut(1),
        level: 0,
        is_signed: false,
    };
    let mut batch = ChunkBatch::default();
    encoder.encode(address, memory, &mut batch).unwrap();
    batch
}

/// Has another writer put one chunk into a new stripe, and returns the stripe's offset.
fn write_stripe(dir: &Dir, writer: &mut SnapshotWriter, batch: &ChunkBatch) -> u64 {
    let mut other = SnapshotOutput::join(dir, &writer.share().unwrap(), cut(1)).unwrap();
    let offset = writer.reserve_stripe().unwrap();
    other.seek(offset).unwrap();
    other.put(&batch.bytes).unwrap();
    other.sync().unwrap();
    writer.record(offset, batch);
    offset
}

#[test]
fn the_master_writes_around_reserved_stripes() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let memory = noise(1, 70 << 20);
    let mut writer = SnapshotWriter::create(&dir, full(1, 35 << 8)).unwrap();
    let mut stripes = Vec::new();
    for (index, part) in memory.chunks(1 << 20).enumerate() {
        let batch = batch((index as u64) << 20, part);
        if [0, 5, 68].contains(&index) {
            stripes.push(write_stripe(&dir, &mut writer, &batch) / STRIPE_BYTES);
        } else {
            writer.append(&batch).unwrap();
        }
    }
    assert_eq!(stripes, [1, 2, 4]);
    let chain = Chain::open(writer.finish().unwrap().path).unwrap();
    assert_eq!(chain.newest().body.end, 5 * STRIPE_BYTES);
    chain.verify(&mut |_, _| {}).unwrap();
    let mut found = vec![0; memory.len()];
    chain.read_at(0, &mut found).unwrap();
    assert!(found == memory);
}

#[test]
fn the_spans_cover_every_byte_of_chunks_and_padding() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let mut writer = SnapshotWriter::create(&dir, full(1, 8)).unwrap();
    write_stripe(&dir, &mut writer, &batch(0, &noise(1, 16384)));
    let FinishedSnapshot { name, path, .. } = writer.finish().unwrap();
    let snapshot = SnapshotFile::open(&path).unwrap();
    let reader = SpanReader::open(&dir, name.as_str(), cut(1)).unwrap();
    let file = File::options().read(true).write(true).open(&path).unwrap();
    let flip = |offset| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[!byte[0]], offset).unwrap();
    };
    let mut buffers = SpanBuffers::default();
    let mut at = snapshot.body.start;
    for range in snapshot.span_ranges() {
        assert_eq!(range.start, at);
        at = range.end;
        let span = snapshot.span(&range);
        reader.check(&span, &mut buffers).unwrap();
        for offset in [range.start, range.start.midpoint(range.end), range.end - 1] {
            flip(offset);
            assert!(reader.check(&span, &mut buffers).is_err(), "{offset}");
            flip(offset);
        }
    }
    assert_eq!(at, 2 * STRIPE_BYTES);
    flip(at - 1);
    assert!(verify(&path).unwrap_err().to_string().contains("padding"));
}

#[test]
fn a_stripe_without_chunks_fails_the_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let mut writer = SnapshotWriter::create(&dir, full(1, 8)).unwrap();
    writer.reserve_stripe().unwrap();
    assert!(matches!(writer.finish(), Err(FileError::Rejected { .. })));
}

#[test]
fn a_writer_joins_only_the_unfinished_file_of_its_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let elsewhere = Dir::open_or_create(folder.path().join("elsewhere")).unwrap();
    let mut writer = SnapshotWriter::create(&dir, full(1, 8)).unwrap();
    let name = writer.share().unwrap();
    SnapshotOutput::join(&dir, &name, cut(1)).unwrap();
    SnapshotOutput::join(&dir, &name, cut(2)).unwrap_err();
    SnapshotOutput::join(&elsewhere, &name, cut(1)).unwrap_err();
    SnapshotOutput::join(&elsewhere, &format!("../{name}"), cut(1)).unwrap_err();
    symlink(dir.path_of(&name), elsewhere.path_of(&name)).unwrap();
    SnapshotOutput::join(&elsewhere, &name, cut(1)).unwrap_err();
    let finished = writer.finish().unwrap();
    SnapshotOutput::join(&dir, finished.name.as_str(), cut(1)).unwrap_err();
}
