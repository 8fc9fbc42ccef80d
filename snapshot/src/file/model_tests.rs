//! Random memories and changes, compared with a plain `Vec<u8>`: a chain of snapshots must return
//! exactly the saved memory. Proptest prints the seed of a failure, and repeats it.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::fixture::{full, incremental, noise, write};
use super::*;

const K_BLOCKS: u64 = 150;
const SPACE_BLOCKS: u64 = 2 * K_BLOCKS;

/// Effect of an edit on a range of blocks.
#[derive(Debug, Clone, Copy)]
enum Edit {
    Zero,
    Fill(u8),
    Noise(u64),
    /// Changes one byte of the first block, so most of the block may be zero.
    Poke(u16),
}

fn edits() -> impl Strategy<Value = Vec<(u64, u64, Edit)>> {
    let edit = prop_oneof![
        Just(Edit::Zero),
        any::<u8>().prop_map(Edit::Fill),
        any::<u64>().prop_map(Edit::Noise),
        (0..4096u16).prop_map(Edit::Poke),
    ];
    proptest::collection::vec((0..SPACE_BLOCKS, 1..40u64, edit), 0..12)
}

/// Applies an edit, and adds the changed blocks to `changed`.
fn apply(memory: &mut [u8], changed: &mut BTreeSet<u64>, (first, blocks, edit): (u64, u64, Edit)) {
    let end = (first + blocks).min(SPACE_BLOCKS);
    let bytes = &mut memory[(first * BLOCK_BYTES) as usize..(end * BLOCK_BYTES) as usize];
    match edit {
        Edit::Zero => bytes.fill(0),
        Edit::Fill(byte) => bytes.fill(byte),
        Edit::Noise(seed) => bytes.copy_from_slice(&noise(seed, bytes.len())),
        Edit::Poke(at) => {
            bytes[usize::from(at)] ^= 0x5a;
            changed.insert(first);
            return;
        }
    }
    changed.extend(first..end);
}

fn check(path: &std::path::Path, memory: &[u8], out: &std::path::Path) {
    let chain = Chain::open(path).unwrap();
    let mut last = (0, 0);
    chain
        .verify(&mut |done, total| last = (done, total))
        .unwrap();
    assert_eq!(last, (chain.file_bytes(), chain.file_bytes()));

    let mut rebuilt = vec![0; memory.len()];
    let mut at = 0;
    let mut cursor = chain.cursor();
    while let Some(range) = cursor.next_range().unwrap() {
        assert!(range.address >= at, "ranges must ascend");
        at = range.end();
        if let RangeContents::Data(bytes) = range.contents {
            rebuilt[range.address as usize..at as usize].copy_from_slice(bytes);
        }
    }
    assert!(rebuilt == memory, "the ranges are not the memory");

    let mut random = fastrand::Rng::with_seed(chain.file_bytes());
    for longest in [1, 100, 5000, 100_000, memory.len()] {
        let start = random.usize(..memory.len());
        let expected = &memory[start..memory.len().min(start + random.usize(..=longest))];
        let mut found = vec![0xee; expected.len()];
        chain.read_at(start as u64, &mut found).unwrap();
        assert!(
            found == expected,
            "{} bytes at {start} are not the memory",
            found.len()
        );
    }

    chain.export(out, &mut |_, _| ()).unwrap();
    assert!(
        std::fs::read(out).unwrap() == memory,
        "the image is not the memory"
    );
    let mut stream = Vec::new();
    chain
        .export_stream(&mut stream, out, &mut |_, _| ())
        .unwrap();
    assert!(stream == memory, "the stream is not the memory");

    let end = memory
        .iter()
        .rposition(|b| *b != 0)
        .map_or(0, |last| last as u64 + 1);
    assert_eq!(chain.non_zero_end().unwrap(), end);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_chain_contains_the_memory_of_its_newest_cut(
        versions in proptest::collection::vec(edits(), 1..6)
    ) {
        let folder = tempfile::tempdir().unwrap();
        let dir = Dir::open(folder.path()).unwrap();
        let mut memory = vec![0; (SPACE_BLOCKS * BLOCK_BYTES) as usize];
        let mut parent: Option<Meta> = None;
        for (number, edits) in (1..).zip(versions) {
            let mut changed = BTreeSet::new();
            for edit in edits {
                apply(&mut memory, &mut changed, edit);
            }
            let meta = match &parent {
                None => full(number, K_BLOCKS),
                Some(parent) => incremental(number, parent),
            };
            let is_full = meta.is_full();
            let block = |b: u64| &memory[(b * BLOCK_BYTES) as usize..][..BLOCK_BYTES as usize];
            let wanted = |b| {
                if is_full { block(b).iter().any(|byte| *byte != 0) } else { changed.contains(&b) }
            };
            let finished = write(&dir, &meta, &memory, wanted);
            check(&finished.path, &memory, &folder.path().join("image"));
            parent = Some(meta);
        }
        let entries = Folder::open(folder.path()).unwrap().list().unwrap();
        prop_assert!(entries.iter().all(|entry| entry.state == SnapshotState::Complete));
    }
}

#[test]
fn an_image_is_sparse_where_the_memory_is_zero() {
    use std::os::unix::fs::MetadataExt;
    let folder = tempfile::tempdir().unwrap();
    let mut memory = vec![0; (SPACE_BLOCKS * BLOCK_BYTES) as usize];
    memory[5] = 1;
    let meta = full(1, K_BLOCKS);
    let finished = write(
        &Dir::open(folder.path()).unwrap(),
        &meta,
        &memory,
        |block| block < 200,
    );
    let image = folder.path().join("image");
    Chain::open(&finished.path)
        .unwrap()
        .export(&image, &mut |_, _| ())
        .unwrap();
    let metadata = image.metadata().unwrap();
    assert_eq!(metadata.len(), meta.space_bytes());
    assert!(
        metadata.blocks() * 512 <= 64 << 10,
        "{} bytes are allocated",
        metadata.blocks() * 512
    );
    assert_eq!(metadata.mode() & 0o777, 0o600);
}

#[test]
fn an_export_writes_to_devices_and_replaces_files() {
    let folder = tempfile::tempdir().unwrap();
    let memory = vec![7; (SPACE_BLOCKS * BLOCK_BYTES) as usize];
    let finished = write(
        &Dir::open(folder.path()).unwrap(),
        &full(1, K_BLOCKS),
        &memory,
        |_| true,
    );
    let chain = Chain::open(&finished.path).unwrap();
    chain.export("/dev/null", &mut |_, _| ()).unwrap();
    assert!(!std::fs::metadata("/dev/null").unwrap().is_file());
    let full_disk = chain.export("/dev/full", &mut |_, _| ());
    assert!(
        matches!(full_disk, Err(FileError::Io { .. })),
        "{full_disk:?}"
    );
    let (image, link) = (folder.path().join("image"), folder.path().join("link"));
    std::fs::write(&image, "old").unwrap();
    std::os::unix::fs::symlink("image", &link).unwrap();
    chain.export(&link, &mut |_, _| ()).unwrap();
    assert!(link.is_symlink() && std::fs::read(&image).unwrap() == memory);
}
