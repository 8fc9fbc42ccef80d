//! Targets for snapshot files and chains.

use std::fs;
use std::path::{Path, PathBuf};

use mcomp_net::auth::Keyring;
use mcomp_snapshot::file::{
    BLOCK_BYTES, Chain, ChunkBatch, Decoded, Dir, FileError, FileKeys, MAX_CHAIN_FILES, Mac, Meta,
    Parent, RangeContents, STRIPE_BYTES, SavedAllocation, ServerRecord, SnapshotFile, SnapshotKind,
    SnapshotWriter, Timing,
};
use mcomp_wire::meta::Extent;
use tempfile::TempDir;
use uuid::Uuid;

use crate::Seed;
use crate::bodies::check_chunk;

mod correct;
mod padding;
mod reads;

use padding::{MARKER, Padding};
pub use reads::{snapshot_read, snapshot_read_seeds};

/// Length of the header of a chunk.
const CHUNK_HEADER_BYTES: u64 = 28;

/// Maximum size of memory that is compared byte by byte.
const MODEL_BYTES_MAX: u64 = 4 << 20;

/// A file after a byte that selects corrections of checksums and sums. A file that opens has a
/// consistent table. A file that also passes the verification has one encoding.
pub fn snapshot_file(data: &[u8]) {
    let Some((how, bytes)) = data.split_first() else {
        return;
    };
    let folder = scratch();
    let path = folder.path().join("fuzz.mcs");
    let bytes = store(&path, bytes, *how);
    let Ok(snapshot) = opened(SnapshotFile::open(&path)) else {
        return;
    };
    let file_bytes = fs::metadata(&path).expect("a scratch file").len();
    check_table(&snapshot, file_bytes);
    match snapshot.verify(&mut |done, total| assert!(done <= total && total == file_bytes)) {
        // A single writer leaves no padding, so it can't reproduce a striped file.
        Ok(()) if file_bytes > STRIPE_BYTES => {}
        Ok(()) => check_written_again(&snapshot, &bytes, folder.path()),
        Err(error) => assert!(matches!(error, FileError::Bad { .. }), "{error}"),
    }
}

/// Writes the file that `input` stands for, with the corrections that `how` selects. Returns its
/// bytes without the padding.
fn store(path: &Path, input: &[u8], how: u8) -> Vec<u8> {
    let mut bytes = input.to_vec();
    let padding = Padding::take_from(&mut bytes);
    correct::correct(&mut bytes, how, &padding);
    padding.write(path, &bytes);
    bytes
}

/// Every error must be about the contents of the file.
fn opened<T>(result: Result<T, FileError>) -> Result<T, FileError> {
    if let Err(error) = &result {
        assert!(
            matches!(error, FileError::Bad { .. } | FileError::Chain { .. }),
            "{error}"
        );
    }
    result
}

fn check_table(snapshot: &SnapshotFile, file_bytes: u64) {
    let meta = snapshot.meta();
    meta.check().expect("the facts of a file that opened");
    assert_eq!(meta.name().as_str().parse().ok(), Some(meta.name()));
    let (mut end, mut stored) = (0, 0);
    for chunk in snapshot.chunks() {
        assert!(
            chunk.address >= end,
            "the chunk at {} begins before {end}",
            chunk.address
        );
        check_chunk(chunk.address, chunk.length, chunk.codec, chunk.stored);
        end = chunk.end();
        stored += CHUNK_HEADER_BYTES + u64::from(chunk.stored);
    }
    assert!(end <= meta.space_bytes() && stored < file_bytes);
}

/// Writes the metadata and the chunks again, and compares the bytes. A signed file is skipped
/// unless it has the key of this test.
fn check_written_again(snapshot: &SnapshotFile, bytes: &[u8], folder: &Path) {
    let mut chunks = snapshot.chunks().to_vec();
    chunks.sort_unstable_by_key(|chunk| chunk.offset);
    let dir = Dir::open(folder).expect("a scratch folder");
    let mac = snapshot.mac(Some(&keys()));
    if !matches!(mac, Mac::None | Mac::Valid) {
        return;
    }
    let allocations = snapshot
        .allocation_table()
        .expect("it was read a moment ago");
    assert_eq!(
        allocations
            .as_ref()
            .map(|table| table.iter().filter(|saved| saved.parent.is_none()).count() as u64),
        snapshot.allocation_count()
    );
    let mut writer = begin(
        &dir,
        snapshot.meta(),
        mac.is_signed(),
        allocations.as_deref(),
    );
    for chunk in chunks {
        let batch = ChunkBatch {
            entries: vec![chunk],
            bytes: bytes[chunk.offset as usize..][..chunk.file_bytes() as usize].to_vec(),
        };
        writer.append(&batch).expect("a chunk that was accepted");
    }
    writer.poison(snapshot.poisoned_blocks().ranges());
    let finished = writer.finish().expect("a table that was accepted");
    assert!(
        fs::read(finished.path).expect("what was written") == bytes,
        "written again, the bytes differ"
    );
}

/// Two files in one folder: a byte that selects corrections, the length of the first file in two
/// bytes, and both files. A valid chain contains the memory of its files, applied from the oldest
/// to the newest.
pub fn snapshot_chain(data: &[u8]) {
    let folder = scratch();
    for path in store_pair(folder.path(), data) {
        if let Ok(chain) = opened(Chain::open(&path)) {
            check_chain(&chain);
        }
    }
}

/// Encodes an input of [`snapshot_chain`].
fn pair(how: u8, first: &[u8], second: &[u8]) -> Vec<u8> {
    let [low, high] = (first.len() as u16).to_le_bytes();
    [&[how, low, high], first, second].concat()
}

/// Writes the files of a [`pair`] to `folder`, and returns their paths.
fn store_pair(folder: &Path, data: &[u8]) -> Vec<PathBuf> {
    let Some((&[how, low, high], files)) = data.split_first_chunk() else {
        return Vec::new();
    };
    let first_len = usize::from(u16::from_le_bytes([low, high])).min(files.len());
    let paths = vec![folder.join("first.mcs"), folder.join("second.mcs")];
    store(&paths[0], &files[..first_len], how);
    store(&paths[1], &files[first_len..], how);
    paths
}

fn check_chain(chain: &Chain) {
    assert!((1..=MAX_CHAIN_FILES).contains(&chain.files().len()));
    assert!(
        chain
            .files()
            .last()
            .is_some_and(|oldest| oldest.meta().is_full())
    );
    let is_sound = chain
        .verify(&mut |done, total| assert!(done <= total))
        .is_ok();
    let space = chain.meta().space_bytes();
    let mut model = (space <= MODEL_BYTES_MAX && is_sound).then(|| overlaid(chain, space as usize));
    let (mut at, mut non_zero_end, mut cursor) = (0, 0, chain.cursor());
    loop {
        let range = match cursor.next_range() {
            Ok(Some(range)) => range,
            Ok(None) => break,
            Err(error) => return assert!(!is_sound, "{error}"),
        };
        assert!(range.address >= at && range.end() > range.address && range.end() <= space);
        at = range.end();
        if let RangeContents::Data(bytes) = &range.contents
            && let Some(last) = bytes.iter().rposition(|byte| *byte != 0)
        {
            non_zero_end = range.address + last as u64 + 1;
        }
        if let Some(model) = &mut model {
            take(model, range.address as usize, &range.contents);
        }
    }
    if is_sound {
        assert_eq!(chain.non_zero_end().ok(), Some(non_zero_end));
        assert!(
            model.is_none_or(|model| model.iter().all(|byte| *byte == 0)),
            "recorded, and in no range"
        );
    }
}

/// Applies the files of a chain in order, as the documentation describes it.
fn overlaid(chain: &Chain, space: usize) -> Vec<u8> {
    let (mut memory, mut chunk) = (vec![0; space], Decoded::default());
    for file in chain.files().iter().rev() {
        for (i, entry) in file.chunks().iter().enumerate() {
            file.read_chunk(i, &mut chunk).expect("it was verified");
            let chunk = chunk.memory();
            memory[entry.address as usize..][..chunk.len()].copy_from_slice(chunk);
        }
    }
    memory
}

/// Compares a range with the model and clears it there, so that missing ranges show up at the end.
fn take(model: &mut [u8], at: usize, contents: &RangeContents) {
    match contents {
        RangeContents::Data(bytes) => {
            let part = &mut model[at..at + bytes.len()];
            assert!(*part == **bytes, "the range at {at} differs from the files");
            part.fill(0);
        }
        RangeContents::Zero(bytes) => {
            assert!(
                model[at..at + *bytes as usize]
                    .iter()
                    .all(|byte| *byte == 0),
                "the range at {at} is not zero"
            );
        }
    }
}

/// A folder in memory, where syncs are fast.
fn scratch() -> TempDir {
    let prefix = format!("mcomp-fuzz-{}-", std::process::id());
    tempfile::Builder::new()
        .prefix(&prefix)
        .tempdir_in("/dev/shm")
        .expect("a scratch folder")
}

/// The seeds of [`snapshot_file`].
pub fn snapshot_file_seeds() -> Vec<Seed> {
    let (full, incremental) = facts();
    let how = |how: u8, bytes: &[u8]| [&[how], bytes].concat();
    let small = written(&incremental, &[(4096, &[0; 8192])], false);
    let (text, random) = ([b'm'; 8192], noise(4096));
    let every_chunk: [(u64, &[u8]); 3] = [(40960, &text), (0, &random), (16384, &[0; 4096])];
    let every_codec = written(&full, &every_chunk, false);
    let signed = written(&full, &every_chunk, true);
    vec![
        ("wrong_checksum", how(0, &every_codec)),
        ("signed", how(0, &signed)),
        ("signed_corrected", how(3, &signed)),
        ("every_codec", how(1, &every_codec)),
        (
            "side_by_side",
            how(
                3,
                &written(
                    &full,
                    &[0, 1, 2].map(|block| (4096 * block, &[0; 4096][..])),
                    false,
                ),
            ),
        ),
        ("incremental", how(1, &small)),
        ("incremental_sums", how(3, &small)),
        (
            "page_table",
            how(
                3,
                &written_with(&full, &every_chunk, false, Some(&allocations())),
            ),
        ),
        (
            "page_table_signed",
            how(
                3,
                &written_with(&incremental, &[], true, Some(&allocations())),
            ),
        ),
        (
            "children",
            how(3, &written_with(&full, &[], false, Some(&family()))),
        ),
        (
            "stripes",
            how(
                3,
                &striped(&written(&full, &[(0, &text), (40960, &text)], true)),
            ),
        ),
        ("marks", how(1, &written_with_poison(&full))),
        ("no_chunk", how(3, &written(&full, &[], false))),
        ("cut_short", how(3, &every_codec[..every_codec.len() - 60])),
    ]
}

/// The seeds of [`snapshot_chain`].
pub fn snapshot_chain_seeds() -> Vec<Seed> {
    let (full, incremental) = facts();
    let parent = written(&full, &[(0, &[5; 16384]), (40960, &[0; 4096])], false);
    let changed: [(u64, &[u8]); 3] = [(8192, &[6; 4096]), (12288, &[0; 4096]), (49152, &[7; 4096])];
    let child = written(&incremental, &changed, false);
    vec![
        ("wrong_checksum", pair(0, &parent, &child)),
        ("corrected", pair(1, &child, &parent)),
        ("sums", pair(3, &parent, &child)),
        ("orphan", pair(1, &child, &child)),
        (
            "signed_child",
            pair(3, &parent, &written(&incremental, &changed, true)),
        ),
    ]
}

/// Metadata of a full snapshot of two servers with eight blocks each, and of an incremental one.
fn facts() -> (Meta, Meta) {
    let id = |byte| Uuid::from_bytes([byte; 16]);
    let server = |byte| ServerRecord {
        segment: id(byte),
        change_from_epoch: 0,
        cut_epoch: 1,
    };
    let full = Meta {
        cluster: "demo".into(),
        k_bytes: 8 * BLOCK_BYTES,
        is_on_demand: false,
        is_handle_only: false,
        servers: vec![server(0xa0), server(0xa1)],
        cut: id(1),
        parent: None,
        cut_epoch: 1,
        restore_epoch: 9,
        created_us: 1_767_323_045_678_901,
        number: 1,
        kind: SnapshotKind::Checkpoint,
        timing: Timing::InTime,
        keep: None,
        work: Default::default(),
        lineage: Default::default(),
        cluster_id: 0,
    };
    let mut incremental = Meta {
        cut: id(2),
        cut_epoch: 2,
        ..full.clone()
    };
    incremental.parent = Some(Parent {
        cut: full.cut,
        epoch: full.cut_epoch,
    });
    for server in incremental.servers.iter_mut() {
        (server.change_from_epoch, server.cut_epoch) = (1, 2);
    }
    (full, incremental)
}

pub(crate) fn allocation(addr: u64, size: u64, name: Option<&str>) -> SavedAllocation {
    SavedAllocation {
        addr,
        size,
        capacity: size,
        created_ms: 7,
        name: name.map(str::to_owned),
        labels: Vec::new(),
        is_orphan: false,
        is_leased: false,
        extents: Vec::new(),
        parent: None,
    }
}

/// An allocation without optional fields, and one with a name and labels.
fn allocations() -> Vec<SavedAllocation> {
    let labeled = SavedAllocation {
        capacity: 8192,
        labels: vec![("by".into(), "me".into()), ("empty".into(), String::new())],
        ..allocation(4096, 5000, Some("table"))
    };
    vec![allocation(0, 5, None), labeled]
}

/// An allocation that is split in two, with a child on each side of its first extent.
fn family() -> Vec<SavedAllocation> {
    let child = |addr, position| SavedAllocation {
        parent: Some((4096, position)),
        ..allocation(addr, 4096, None)
    };
    let parent = SavedAllocation {
        extents: [4096, 32768]
            .map(|addr| Extent { addr, size: 20480 })
            .to_vec(),
        ..allocation(4096, 40960, Some("array"))
    };
    vec![child(0, 1), parent, child(24576, 0)]
}

/// Moves the last chunk of a file to the second stripe and the footer to the third, as if another
/// machine had written that chunk. The result needs all corrections.
fn striped(file: &[u8]) -> Vec<u8> {
    let folder = scratch();
    let path = folder.path().join("seed.mcs");
    store(&path, file, 0);
    let snapshot = SnapshotFile::open(&path).expect("a valid seed");
    let last = snapshot.chunks().last().expect("a chunk");
    let (head, rest) = file.split_at(last.offset as usize);
    let (chunk, footer) = rest.split_at(last.file_bytes() as usize);
    let entry_bytes = if last.digest.is_some() { 64 } else { 32 };
    let offset_field = (snapshot.chunks().len() - 1) * entry_bytes + 16;
    let mut footer = footer.to_vec();
    footer[offset_field..][..8].copy_from_slice(&STRIPE_BYTES.to_le_bytes());

    let input = [head, MARKER, chunk, MARKER, &footer].concat();
    store(&path, &input, 3);
    let snapshot = SnapshotFile::open(&path).expect("a valid seed");
    snapshot.verify(&mut |_, _| {}).expect("a valid seed");
    input
}

/// The key of these files.
fn keys() -> FileKeys {
    FileKeys::of(&Keyring::parse(&format!("node {}\n", "1".repeat(64))).expect("a secret"))
}

fn begin(
    dir: &Dir,
    meta: &Meta,
    is_signed: bool,
    allocations: Option<&[SavedAllocation]>,
) -> SnapshotWriter {
    let keys = is_signed.then(keys);
    SnapshotWriter::begin(dir, meta.clone(), keys.as_ref(), allocations)
        .expect("facts that are accepted")
}

/// Writes a file with these chunks.
fn written(meta: &Meta, chunks: &[(u64, &[u8])], is_signed: bool) -> Vec<u8> {
    written_with(meta, chunks, is_signed, None)
}

/// Like `written`, with an allocation table.
fn written_with(
    meta: &Meta,
    chunks: &[(u64, &[u8])],
    is_signed: bool,
    allocations: Option<&[SavedAllocation]>,
) -> Vec<u8> {
    let folder = scratch();
    let mut writer = begin(
        &Dir::open(folder.path()).expect("a scratch folder"),
        meta,
        is_signed,
        allocations,
    );
    for (address, memory) in chunks {
        writer.append_memory(*address, memory).expect("written");
    }
    fs::read(writer.finish().expect("a snapshot").path).expect("what was written")
}

/// Writes a file with two ranges of poisoned blocks.
fn written_with_poison(meta: &Meta) -> Vec<u8> {
    let folder = scratch();
    let mut writer = begin(
        &Dir::open(folder.path()).expect("a scratch folder"),
        meta,
        false,
        None,
    );
    writer.poison(&[0..4096, 8192..16384]);
    fs::read(writer.finish().expect("a snapshot").path).expect("what was written")
}

/// Incompressible bytes, always the same.
fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}
