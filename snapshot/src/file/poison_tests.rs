//! Marks: their bytes, invalid lists, and the operations that must not ignore them.

use std::ops::Range;
use std::path::{Path, PathBuf};

use super::fixture::{full, incremental, verify};
use super::*;

/// Writes a snapshot with ones in its first block. `blocks` are the poisoned ranges, as first and
/// last block.
fn write(dir: &Dir, meta: &Meta, blocks: &[(u64, u64)]) -> PathBuf {
    let ranges: Vec<_> = blocks
        .iter()
        .map(|(first, last)| first * BLOCK_BYTES..(last + 1) * BLOCK_BYTES)
        .collect();
    try_write(dir, meta, &ranges).unwrap().path
}

fn try_write(dir: &Dir, meta: &Meta, ranges: &[Range<u64>]) -> Result<FinishedSnapshot, FileError> {
    let mut writer = SnapshotWriter::create(dir, meta.clone()).unwrap();
    writer.append_memory(0, &[1; 4096]).unwrap();
    writer.poison(ranges);
    writer.finish()
}

fn scratch() -> (tempfile::TempDir, Folder) {
    let scratch = tempfile::tempdir().unwrap();
    let folder = Folder::open(scratch.path()).unwrap();
    (scratch, folder)
}

#[test]
fn marks_are_sorted_and_joined_before_the_totals() {
    let (_scratch, folder) = scratch();
    let path = write(folder.dir(), &full(1, 8), &[(8, 15), (0, 0), (7, 7)]);
    let file = SnapshotFile::open(&path).unwrap();
    assert_eq!(
        file.poisoned_blocks().ranges(),
        [0..0x1000, 0x7000..0x10000]
    );
    assert_eq!(
        (file.poisoned_blocks().count(), file.poisoned_blocks().end()),
        (10, 0x10000)
    );
    let bytes = std::fs::read(&path).unwrap();
    let (poison, tail) = bytes[bytes.len() - 32 - 112..].split_at(32);
    assert_eq!(
        poison,
        [0u64, 0x1000, 0x7000, 0x10000]
            .map(u64::to_le_bytes)
            .concat()
    );
    // A reader that knows no marks expects 32 + 56 bytes, and so rejects the file.
    assert_eq!(tail[72..80], (32u64 + 32 + 56).to_le_bytes());
}

#[test]
fn every_flipped_bit_of_a_poisoned_footer_is_detected() {
    let (_scratch, folder) = scratch();
    let path = write(folder.dir(), &full(1, 8), &[(0, 2), (8, 11)]);
    let original = std::fs::read(&path).unwrap();
    for bit in (original.len() - 32 - 112) * 8..original.len() * 8 {
        let mut bytes = original.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        std::fs::write(&path, bytes).unwrap();
        assert!(
            matches!(verify(&path), Err(FileError::Bad { .. })),
            "bit {bit}"
        );
    }
}

#[test]
fn invalid_marks_leave_no_file() {
    let (_scratch, folder) = scratch();
    for (start, end) in [
        (0x2000, 0x2000),
        (0x3000, 0x2000),
        (0x2001, 0x3000),
        (0x2000, 0x11000),
        (0, 0x2000),
    ] {
        let result = try_write(folder.dir(), &full(1, 8), &[0..0x1000, start..end]);
        assert!(
            matches!(
                result,
                Err(FileError::Rejected {
                    part: FilePart::PoisonedBlocks,
                    ..
                })
            ),
            "{result:?}"
        );
    }
    assert_eq!(folder.list().unwrap(), []);
}

#[test]
fn an_export_rejects_marks_until_they_are_accepted() {
    let (scratch, folder) = scratch();
    let (parent, image) = (full(1, 8), scratch.path().join("image"));
    let mut poisoned = Chain::open(write(folder.dir(), &parent, &[(0, 0)])).unwrap();
    let stream = |chain: &Chain| {
        let mut bytes = Vec::new();
        chain
            .export_stream(&mut bytes, Path::new("bytes"), &mut |_, _| ())
            .map(|()| bytes[0])
    };
    assert!(matches!(
        stream(&poisoned),
        Err(FileError::Poisoned {
            blocks: 1,
            first: 0,
            ..
        })
    ));
    assert!(
        matches!(
            poisoned.export(&image, &mut |_, _| ()),
            Err(FileError::Poisoned { .. })
        ) && !image.exists()
    );
    poisoned.accept_loss();
    assert_eq!(stream(&poisoned).unwrap(), 1);
    let child = Chain::open(write(folder.dir(), &incremental(2, &parent), &[])).unwrap();
    assert_eq!(stream(&child).unwrap(), 1);
}

#[test]
fn pruning_keeps_the_newest_unpoisoned_chain() {
    let (_scratch, folder) = scratch();
    let dir = folder.dir();
    write(dir, &full(1, 8), &[]);
    let parent = write(dir, &full(2, 8), &[(0, 0)]);
    let unpoisoned = write(dir, &incremental(3, &full(2, 8)), &[]);
    write(dir, &full(4, 8), &[(0, 0)]);
    let newest = write(dir, &full(5, 8), &[(0, 0)]);
    assert_eq!(
        SnapshotFile::open(&newest)
            .unwrap()
            .newest_unpoisoned()
            .unwrap()
            .as_ref(),
        Some(&unpoisoned)
    );
    let remaining = || {
        folder
            .list()
            .unwrap()
            .into_iter()
            .map(|entry| entry.path)
            .collect::<Vec<_>>()
    };
    folder.prune("demo", 1).unwrap();
    folder
        .clone()
        .into_backup()
        .prune_shared(&full(5, 8), 1)
        .unwrap();
    assert_eq!(remaining(), [parent, unpoisoned, newest]);
    let exact = write(dir, &full(6, 8), &[]);
    folder.prune("demo", 1).unwrap();
    assert_eq!(remaining(), [exact]);
}
