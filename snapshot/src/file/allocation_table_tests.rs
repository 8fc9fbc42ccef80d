//! Allocation tables in snapshot files: golden bytes, damaged bytes, and invalid tables.

use std::fs;

use mcomp_wire::meta::Extent;

use super::fixture::{full, incremental};
use super::*;

fn allocation(addr: u64, size: u64) -> SavedAllocation {
    SavedAllocation {
        addr,
        size,
        capacity: size,
        created_ms: 7,
        name: None,
        labels: Vec::new(),
        is_orphan: false,
        is_leased: false,
        extents: Vec::new(),
        parent: None,
    }
}

/// A split allocation, from the address and size of each extent.
fn split(extents: &[(u64, u64)]) -> SavedAllocation {
    let extents: Vec<Extent> = extents
        .iter()
        .map(|&(addr, size)| Extent { addr, size })
        .collect();
    let size = extents.iter().map(|extent| extent.size).sum();
    let capacity = extents.iter().map(|extent| extent.capacity()).sum();
    let first = allocation(extents[0].addr, size);
    SavedAllocation {
        capacity,
        extents,
        ..first
    }
}

fn child(addr: u64, parent: u64, position: u32) -> SavedAllocation {
    SavedAllocation {
        parent: Some((parent, position)),
        ..allocation(addr, 16)
    }
}

fn table() -> Vec<SavedAllocation> {
    let labels = vec![
        ("k".to_owned(), "v1".to_owned()),
        ("e".to_owned(), String::new()),
    ];
    let orphan = SavedAllocation {
        is_orphan: true,
        is_leased: false,
        ..allocation(16, 16)
    };
    vec![
        orphan,
        SavedAllocation {
            name: Some("ab".into()),
            labels,
            size: 5000,
            capacity: 8192,
            ..allocation(4096, 1)
        },
    ]
}

fn write(
    dir: &Dir,
    meta: Meta,
    allocations: Option<&[SavedAllocation]>,
) -> Result<FinishedSnapshot, FileError> {
    let mut writer = SnapshotWriter::begin(dir, meta.clone(), None, allocations)?;
    writer.append_memory(4096, &[0; 8192])?;
    writer.finish()
}

#[test]
fn an_allocation_table_can_be_written_and_read() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let many: Vec<SavedAllocation> = (0..40_000)
        .map(|i| {
            let labels = vec![("label".to_owned(), "x".repeat(i % 200))];
            SavedAllocation {
                name: Some(format!("n{i}")),
                labels,
                ..allocation(i as u64 * 16, 16)
            }
        })
        .collect();
    for (number, allocations) in [(1, Vec::new()), (2, table()), (3, many)] {
        let path = write(&dir, full(number, 256), Some(&allocations))
            .unwrap()
            .path;
        let snapshot = SnapshotFile::open(path).unwrap();
        assert_eq!(snapshot.allocation_count(), Some(allocations.len() as u64));
        assert_eq!(
            snapshot.allocations_end(),
            allocations
                .last()
                .map_or(0, |last| last.addr + last.capacity)
        );
        assert!(snapshot.allocation_table().unwrap() == Some(allocations));
    }
    let without = SnapshotFile::open(write(&dir, full(4, 8), None).unwrap().path).unwrap();
    assert_eq!(
        (
            without.allocation_count(),
            without.allocation_table().unwrap()
        ),
        (None, None)
    );
}

#[test]
fn extents_keep_their_order() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let grid = SavedAllocation {
        name: Some("grid".into()),
        ..split(&[(4096, 4096), (32_768, 8192), (0, 100)])
    };
    let allocations = vec![grid, allocation(8192, 16)];
    let snapshot =
        SnapshotFile::open(write(&dir, full(1, 8), Some(&allocations)).unwrap().path).unwrap();
    assert_eq!(snapshot.allocations_end(), 32_768 + 8192);
    assert_eq!(snapshot.allocation_table().unwrap(), Some(allocations));
}

#[test]
fn children_keep_their_parent_and_position_and_are_not_counted() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let allocations = vec![child(0, 16, 1), allocation(16, 16), child(32, 16, 0)];
    let path = write(&dir, full(1, 8), Some(&allocations)).unwrap().path;
    let snapshot = SnapshotFile::open(&path).unwrap();
    assert_eq!(snapshot.allocation_count(), Some(1));
    assert_eq!(snapshot.allocation_table().unwrap(), Some(allocations));
    let mut first = [3u64, 0, 16, 16, 7].map(u64::to_le_bytes).concat();
    first.extend(b"\0\0\0\x03\x0c\0\0\0\x10\0\0\0\0\0\0\0\x01\0\0\0");
    assert_eq!(fs::read(path).unwrap()[580..][..first.len()], first);
}

/// If most servers have lost their metadata, scheduled snapshots have no allocation table.
#[test]
fn the_last_allocation_table_is_not_pruned() {
    let folder = tempfile::tempdir().unwrap();
    let folder = Folder::open(folder.path()).unwrap();
    let table = table();
    let kept = |tables: &[Option<&[SavedAllocation]>]| {
        for allocations in tables {
            let number = 1 + folder
                .list()
                .unwrap()
                .last()
                .map_or(0, |last| last.meta.as_ref().unwrap().cut_epoch as u8);
            write(folder.dir(), full(number, 8), *allocations).unwrap();
            folder.prune("demo", 2).unwrap();
        }
        folder
            .list()
            .unwrap()
            .iter()
            .map(|entry| entry.allocations)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        kept(&[Some(&table), None, None, None]),
        [Some(2), None, None]
    );
    assert_eq!(kept(&[None, Some(&table)]), [None, Some(2)]);
}

#[test]
fn the_bytes_of_an_allocation_table_do_not_change() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let meta = incremental(2, &full(1, 8));
    let new = fs::read(write(&dir, meta.clone(), Some(&table())).unwrap().path).unwrap();
    fs::remove_file(dir.path_of(meta.name().as_str())).unwrap();
    let old = fs::read(write(&dir, meta, None).unwrap().path).unwrap();
    let number = |number: u64| number.to_le_bytes();
    let mut section = [
        number(2),
        number(16),
        number(16),
        number(16),
        number(7),
        number(1 << 24),
    ]
    .concat();
    section.extend([number(4096), number(5000), number(8192), number(7)].concat());
    section.extend(b"\x02\0\x02\0\x0e\0\0\0ab\x01\0\x02\0kv1\x01\0\0\0e");
    section.extend(crc32fast::hash(&section).to_le_bytes());
    assert_eq!(
        (new[8], new[20], &new[169..177]),
        (4, 6, &number(section.len() as u64)[..])
    );
    assert_eq!(new[580..580 + section.len()], section);
    assert_eq!(new.len(), old.len() + section.len());
    assert_eq!(
        new[580 + section.len()..][..28],
        old[580..608],
        "the chunk follows the table"
    );
    let table = old.len() - 112 - 32;
    let hash = blake3::hash(
        &[
            &new[..580 + section.len()],
            &new[table + section.len()..][..32 + 24],
        ]
        .concat(),
    );
    assert_eq!(new[new.len() - 32..], *hash.as_bytes());
}

#[test]
fn every_damaged_byte_and_length_is_found() {
    let folder = tempfile::tempdir().unwrap();
    let path = write(
        &Dir::open(folder.path()).unwrap(),
        full(1, 8),
        Some(&table()),
    )
    .unwrap()
    .path;
    let original = fs::read(&path).unwrap();
    let is_rejected = |bytes: &[u8], what: &str| {
        fs::write(&path, bytes).unwrap();
        let result = SnapshotFile::open(&path).and_then(|snapshot| snapshot.verify(&mut |_, _| ()));
        assert!(
            matches!(result, Err(FileError::Bad { .. })),
            "{what}: {result:?}"
        );
    };
    for at in 0..original.len() {
        for flip in [0x01, 0x80, 0xff] {
            let mut bytes = original.clone();
            bytes[at] ^= flip;
            is_rejected(&bytes, &format!("byte {at} xor {flip:#x}"));
            // With correct CRCs of the header and the table, the later checks must detect the
            // change.
            let crc = crc32fast::hash(&bytes[..508]).to_le_bytes();
            bytes[508..512].copy_from_slice(&crc);
            let crc =
                crc32fast::hash(&bytes[580..original.len() - 112 - 32 - 28 - 4]).to_le_bytes();
            let crc_at = original.len() - 112 - 32 - 28 - 4;
            bytes[crc_at..crc_at + 4].copy_from_slice(&crc);
            if bytes != original {
                is_rejected(
                    &bytes,
                    &format!("byte {at} xor {flip:#x}, with correct CRCs"),
                );
            }
        }
        is_rejected(&original[..at], &format!("cut to {at} bytes"));
    }
}

#[test]
fn a_change_of_an_open_allocation_table_is_detected() {
    let folder = tempfile::tempdir().unwrap();
    let path = write(
        &Dir::open(folder.path()).unwrap(),
        full(1, 8),
        Some(&table()),
    )
    .unwrap()
    .path;
    let snapshot = SnapshotFile::open(&path).unwrap();
    let mut bytes = fs::read(&path).unwrap();
    bytes[580 + 8 + 24] ^= 1;
    let crc_at = bytes.len() - 112 - 32 - 28 - 4;
    let crc = crc32fast::hash(&bytes[580..crc_at]).to_le_bytes();
    bytes[crc_at..crc_at + 4].copy_from_slice(&crc);
    fs::write(&path, bytes).unwrap();
    assert!(matches!(
        snapshot.allocation_table(),
        Err(FileError::Bad {
            part: FilePart::Allocations,
            ..
        })
    ));
}

#[test]
fn invalid_allocation_tables_are_not_written() {
    let folder = tempfile::tempdir().unwrap();
    let dir = Dir::open(folder.path()).unwrap();
    let named = |addr, name: &str| SavedAllocation {
        name: Some(name.into()),
        ..allocation(addr, 16)
    };
    let labelled = |labels: Vec<(&str, String)>| {
        let labels = labels
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect();
        vec![SavedAllocation {
            labels,
            ..allocation(0, 16)
        }]
    };
    let wrong = [
        (vec![allocation(0, 0)], "size"),
        (
            vec![SavedAllocation {
                capacity: 15,
                ..allocation(0, 16)
            }],
            "size",
        ),
        (vec![allocation(16, 16), allocation(0, 16)], "predecessor"),
        (vec![allocation(0, 17), allocation(16, 16)], "predecessor"),
        (
            vec![allocation(2 * 8 * 4096 - 16, 17)],
            "exceeds the memory",
        ),
        (vec![allocation(u64::MAX, 1)], "exceeds the memory"),
        (
            vec![split(&[(0, 4096), (2 * 8 * 4096, 1)])],
            "exceeds the memory",
        ),
        (vec![split(&[(0, 4096)])], "extents"),
        (vec![split(&[(0, 100), (8192, 4096)])], "extents"),
        (vec![split(&[(0, 4096), (8200, 1)])], "extents"),
        (
            vec![SavedAllocation {
                size: 4096,
                ..split(&[(0, 4096), (8192, 1)])
            }],
            "extents",
        ),
        (vec![split(&[(0, 4096), (0, 1)])], "overlap"),
        (
            vec![split(&[(0, 4096), (8192, 1)]), allocation(8208, 16)],
            "overlap",
        ),
        (
            vec![allocation(16, 16), split(&[(8192, 4096), (0, 1)])],
            "overlap",
        ),
        (vec![named(0, "a\nb")], "name"),
        (vec![named(0, "")], "name"),
        (vec![named(0, "a"), named(16, "a")], "name"),
        (vec![child(0, 16, 0)], "parent"),
        (vec![child(0, 0, 0)], "parent"),
        (vec![allocation(0, 16), child(16, 0, 1)], "positions"),
        (
            vec![allocation(0, 16), child(16, 0, 0), child(32, 0, 0)],
            "positions",
        ),
        (
            vec![
                allocation(0, 16),
                SavedAllocation {
                    name: Some("a".into()),
                    ..child(16, 0, 0)
                },
            ],
            "child",
        ),
        (labelled(vec![("", "v".into())]), "label"),
        (
            labelled(vec![("k", "v".repeat(mcomp_wire::limits::MAX_LABEL))]),
            "label",
        ),
        (labelled(vec![("k", "v".into()); 17]), "labels"),
    ];
    for (allocations, word) in wrong {
        let text = write(&dir, full(1, 8), Some(&allocations))
            .unwrap_err()
            .to_string();
        assert!(text.contains(word), "{text}");
    }
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
}
