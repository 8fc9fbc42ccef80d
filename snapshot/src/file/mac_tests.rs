//! Signed files: their bytes, and forgeries with correct checksums and hashes, but without the key.

use mcomp_net::auth::Keyring;

use super::fixture::{cut, full, incremental, noise};
use super::*;

const HEAD: usize = 512 + 2 * 32 + 4;
const ENTRY: usize = 64;
const TAIL: usize = 112;

pub(super) const OLD_KEY: &str = "1111111111111111111111111111111111111111111111111111111111111111";
const NEW_KEY: &str = "2222222222222222222222222222222222222222222222222222222222222222";

pub(super) fn keys(nodes: &[&str]) -> FileKeys {
    let lines: String = nodes.iter().map(|key| format!("node {key}\n")).collect();
    let other = "f".repeat(64);
    FileKeys::of(&Keyring::parse(&format!("client {other}\nserver {other}\n{lines}")).unwrap())
}

/// Writes a signed snapshot of the given chunks, each with address and memory.
fn signed(dir: &Dir, meta: &Meta, keys: &FileKeys, chunks: &[(u64, &[u8])]) -> FinishedSnapshot {
    let mut writer = SnapshotWriter::begin(dir, meta.clone(), Some(keys), None).unwrap();
    for (address, memory) in chunks {
        writer.append_memory(*address, memory).unwrap();
    }
    writer.finish().unwrap()
}

/// A file with each codec, signed with the old key.
fn small(dir: &Dir) -> FinishedSnapshot {
    let (text, random) = (vec![b'm'; 8192], noise(1, 4096));
    signed(
        dir,
        &full(2, 8),
        &keys(&[OLD_KEY]),
        &[(40960, &text), (0, &random), (16384, &[0; 4096])],
    )
}

/// Verifies a file with the key, and returns the result of the MAC check.
fn verify_signed(path: &std::path::Path) -> Result<Mac, FileError> {
    let snapshot = SnapshotFile::open(path)?;
    snapshot.verify(&mut |_, _| ())?;
    Ok(snapshot.mac(Some(&keys(&[OLD_KEY]))))
}

fn u64_at(file: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(file[at..at + 8].try_into().unwrap())
}

fn put(file: &mut [u8], at: usize, bytes: &[u8]) {
    file[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Corrects everything that needs no key: the CRCs, the hashes of the chunks, and the hash in the
/// trailer. It follows the document.
fn fix_checksums(file: &mut [u8]) {
    for (from, to) in [(0, 508), (512, HEAD - 4)] {
        let crc = crc32fast::hash(&file[from..to]);
        put(file, to, &crc.to_le_bytes());
    }
    let tail = file.len() - TAIL;
    let table = tail - 3 * ENTRY;
    for entry in (table..tail).step_by(ENTRY) {
        let stored = u64_at(file, entry + 8) >> 32;
        let (from, end) = (
            u64_at(file, entry + 16),
            u64_at(file, entry + 16).saturating_add(28 + stored),
        );
        if from < HEAD as u64 || end > table as u64 {
            continue;
        }
        let (from, end) = (from as usize, end as usize);
        let covered = [
            &file[40..56],
            &file[entry..entry + 12],
            &file[entry + 24..entry + 25],
            &file[from + 28..end],
        ];
        let crc = crc32fast::hash(&covered.concat()).to_le_bytes();
        put(file, entry + 28, &crc);
        put(file, from + 24, &crc);
        let digest = blake3::hash(&file[from..end]);
        put(file, entry + 32, digest.as_bytes());
    }
    let hash = blake3::hash(&[&file[..HEAD], &file[table..tail + 24]].concat());
    put(file, tail + 80, hash.as_bytes());
}

#[test]
fn no_byte_can_be_changed_without_the_key() {
    let folder = tempfile::tempdir().unwrap();
    let path = small(&Dir::open(folder.path()).unwrap()).path;
    assert_eq!(verify_signed(&path).unwrap(), Mac::Valid);
    let original = std::fs::read(&path).unwrap();
    let mut unchanged = original.clone();
    fix_checksums(&mut unchanged);
    assert_eq!(
        unchanged, original,
        "the checksums of an intact file are correct already"
    );
    let (mut wrong, mut unknown) = (0, 0);
    for at in 0..original.len() {
        for has_checksums in [false, true] {
            let mut bytes = original.clone();
            bytes[at] ^= 0x01;
            if has_checksums {
                fix_checksums(&mut bytes);
            }
            // Correcting the checksums may undo the change.
            if bytes == original {
                continue;
            }
            std::fs::write(&path, &bytes).unwrap();
            match verify_signed(&path) {
                Err(FileError::Bad { .. }) => {}
                Ok(Mac::Wrong) => wrong += 1,
                Ok(Mac::UnknownKey) => unknown += 1,
                other => panic!("byte {at}, with correct checksums {has_checksums}: {other:?}"),
            }
        }
    }
    assert!(wrong > 4096, "only the MAC was wrong in {wrong} forgeries");
    assert_eq!(
        unknown,
        16 + 16,
        "one for each byte of the key id, and of the cut id, from which it is derived"
    );
}

/// The MAC is checked before a chunk is read. A chunk that is replaced later does not match the
/// hash in the table.
#[test]
fn a_chunk_replaced_after_the_mac_check_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let path = small(&Dir::open(folder.path()).unwrap()).path;
    let snapshot = SnapshotFile::open(&path).unwrap();
    assert_eq!(snapshot.mac(Some(&keys(&[OLD_KEY]))), Mac::Valid);
    let i = snapshot
        .chunks()
        .iter()
        .position(|chunk| chunk.address == 0)
        .unwrap();
    let entry = snapshot.chunks()[i];
    assert_eq!(entry.codec, Codec::Raw);
    let mut bytes = std::fs::read(&path).unwrap();
    let data = entry.offset as usize + 28..entry.offset as usize + 28 + 4096;
    // Change the bytes without changing their CRC. A CRC is linear, so a multiple of its polynomial
    // can be added.
    let polynomial: [u8; 5] = [0x41, 0x06, 0x71, 0xdb, 0x01];
    for (byte, bits) in bytes[data.start..data.start + 5].iter_mut().zip(polynomial) {
        *byte ^= bits;
    }
    std::fs::write(&path, &bytes).unwrap();
    let error = snapshot
        .read_chunk(i, &mut Decoded::default())
        .unwrap_err()
        .to_string();
    assert!(error.contains("hash in the chunk table"), "{error}");
}

#[test]
fn a_key_is_accepted_while_it_is_in_the_secret() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let old = SnapshotFile::open(signed(&dir, &full(1, 8), &keys(&[OLD_KEY]), &[]).path).unwrap();
    let new = SnapshotFile::open(signed(&dir, &full(2, 8), &keys(&[NEW_KEY, OLD_KEY]), &[]).path)
        .unwrap();
    let plain = SnapshotFile::open(fixture::write_chunks(&dir, &full(3, 8), &[]).path).unwrap();
    let results =
        |nodes: &[&str]| [&old, &new, &plain].map(|snapshot| snapshot.mac(Some(&keys(nodes))));
    assert_eq!(
        results(&[OLD_KEY]),
        [Mac::Valid, Mac::UnknownKey, Mac::None]
    );
    assert_eq!(
        results(&[NEW_KEY, OLD_KEY]),
        [Mac::Valid, Mac::Valid, Mac::None]
    );
    assert_eq!(
        results(&[NEW_KEY]),
        [Mac::UnknownKey, Mac::Valid, Mac::None]
    );
    assert_eq!(results(&[]), [Mac::UnknownKey, Mac::UnknownKey, Mac::None]);
    assert_eq!(
        [&old, &new, &plain].map(|snapshot| snapshot.mac(None)),
        [Mac::NotChecked, Mac::NotChecked, Mac::None]
    );
    let unsigned = SnapshotWriter::begin(&dir, full(4, 8), Some(&keys(&[])), None).unwrap_err();
    assert!(unsigned.to_string().contains("no node key"), "{unsigned}");
}

/// Without the key, files with the same key cannot be matched.
#[test]
fn the_key_id_differs_in_every_file() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let ids = [1, 2].map(|number| {
        let path = signed(&dir, &full(number, 8), &keys(&[OLD_KEY]), &[]).path;
        std::fs::read(path).unwrap()[153..169].to_vec()
    });
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn a_chain_is_accepted_only_if_all_its_files_are() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let (parent, known) = (full(1, 8), keys(&[OLD_KEY]));
    fixture::write_chunks(&dir, &parent, &[]);
    let chain = Chain::open(signed(&dir, &incremental(2, &parent), &known, &[]).path).unwrap();
    let error = chain
        .authenticate(Some(&known), Unsigned::Reject)
        .unwrap_err();
    assert!(
        matches!(
            &error,
            FileError::Unauthenticated { path, .. } if path == chain.files()[1].path()
        ),
        "{error}"
    );
    assert!(error.to_string().contains("--unsigned"), "{error}");
    assert_eq!(
        chain.authenticate(Some(&known), Unsigned::Accept).unwrap(),
        [Mac::Valid, Mac::None]
    );
    assert_eq!(
        chain.authenticate(None, Unsigned::Reject).unwrap(),
        [Mac::NotChecked, Mac::None]
    );
}

/// `--unsigned` does not accept a wrong MAC, because the file was certainly changed.
#[test]
fn a_wrong_mac_is_always_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let path = small(&Dir::open(folder.path()).unwrap()).path;
    let mut bytes = std::fs::read(&path).unwrap();
    let mac = bytes.len() - 56 - 32;
    bytes[mac..mac + 32].fill(0);
    std::fs::write(&path, bytes).unwrap();
    let chain = Chain::open(&path).unwrap();
    for unsigned in [Unsigned::Reject, Unsigned::Accept] {
        let error = chain
            .authenticate(Some(&keys(&[OLD_KEY])), unsigned)
            .unwrap_err();
        assert!(
            matches!(&error, FileError::Bad { path: named, .. } if *named == path),
            "{error}"
        );
    }
}

/// Parts of a signed file with their offsets, where it differs from one without a MAC.
const GOLDEN: &[(usize, &str)] = &[
    (0, "4d434f4d50534e5004000000000200000010000005000000"),
    (153, "7864945fab5b42a70085f8306f83791b"),
    (
        640,
        "ea6b08197f945f5f3f94ef452a526d55ba11e18f1336e809fbcadca6de9acfe5",
    ),
    (
        696,
        "fb976f2f40a19e410413092cd340da912d565368ce4522496d4eabd93ad5564d",
    ),
];

#[test]
fn the_bytes_of_a_signed_file_do_not_change() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let meta = incremental(2, &full(1, 8));
    let path = signed(&dir, &meta, &keys(&[OLD_KEY]), &[(4096, &[0; 8192])]).path;
    let bytes = std::fs::read(path).unwrap();
    assert_eq!(bytes.len(), 752 + 32);
    for (at, hex) in GOLDEN {
        let found: String = bytes[*at..*at + hex.len() / 2]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        assert_eq!(found, *hex, "at {at}");
    }
    // Compute the same values from the document alone.
    let key = blake3::Hash::from_hex(OLD_KEY).unwrap();
    let derived = |purpose: &str, context: &[u8]| {
        let length = (purpose.len() as u64).to_le_bytes();
        blake3::keyed_hash(
            key.as_bytes(),
            &[&length, purpose.as_bytes(), context].concat(),
        )
    };
    assert_eq!(
        bytes[153..169],
        derived("mcomp snapshot key id", cut(2).as_bytes()).as_bytes()[..16]
    );
    assert_eq!(bytes[640..672], *blake3::hash(&bytes[580..608]).as_bytes());
    let hash = blake3::hash(&[&bytes[..580], &bytes[608..672 + 24]].concat());
    assert_eq!(bytes[752..784], *hash.as_bytes());
    let mac_key = derived("mcomp snapshot file", b"demo");
    assert_eq!(
        bytes[696..728],
        *blake3::keyed_hash(mac_key.as_bytes(), hash.as_bytes()).as_bytes()
    );
}
