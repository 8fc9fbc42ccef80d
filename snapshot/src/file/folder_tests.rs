//! The folder: what failed, dropped and killed writers leave behind, which chains open, and what
//! retention removes.

use std::collections::BTreeSet;
use std::path::Path;

use super::fixture::{InvalidChange, cut, full, incremental, noise, write_chunks};
use super::*;

fn scratch() -> (tempfile::TempDir, Folder) {
    let scratch = tempfile::tempdir().unwrap();
    let folder = Folder::open_or_create(scratch.path().join("a/b")).unwrap();
    (scratch, folder)
}

fn names(folder: &Folder) -> BTreeSet<String> {
    let entries = std::fs::read_dir(folder.dir().path()).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

/// Writes a snapshot with one chunk, and returns its facts.
fn put(folder: &Folder, meta: Meta) -> Meta {
    write_chunks(folder.dir(), &meta, &[(0, &[1; 4096])]);
    meta
}

fn path(folder: &Folder, meta: &Meta) -> std::path::PathBuf {
    folder.dir().path().join(meta.name().as_str())
}

fn remaining(folder: &Folder) -> Vec<u8> {
    let entries = folder.list().unwrap();
    entries
        .iter()
        .filter_map(|entry| entry.meta.as_ref().map(|m| m.cut.as_bytes()[0]))
        .collect()
}

fn break_file(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes.pop();
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn a_folder_is_created_for_its_owner_alone() {
    use std::os::unix::fs::PermissionsExt;
    let (_scratch, folder) = scratch();
    assert_eq!(
        folder.dir().path().metadata().unwrap().permissions().mode() & 0o777,
        0o700
    );
    let meta = put(&folder, full(1, 8));
    assert_eq!(
        path(&folder, &meta)
            .metadata()
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
}

#[test]
fn a_writer_that_fails_or_is_dropped_leaves_no_file() {
    let (_scratch, folder) = scratch();
    // The second chunk overlaps the first, or exceeds the memory.
    for address in [4096, 15 * BLOCK_BYTES] {
        let mut writer = SnapshotWriter::create(folder.dir(), full(1, 8)).unwrap();
        assert_eq!(names(&folder).len(), 1);
        writer.append_memory(0, &[1; 8192]).unwrap();
        writer.append_memory(address, &[1; 8192]).unwrap();
        assert!(matches!(writer.finish(), Err(FileError::Rejected { .. })));
    }
    drop(SnapshotWriter::create(folder.dir(), full(1, 8)).unwrap());
    assert!(names(&folder).is_empty());
}

#[test]
fn a_new_snapshot_replaces_no_file() {
    let (_scratch, folder) = scratch();
    let path = path(&folder, &full(1, 8));
    std::fs::write(&path, "precious").unwrap();
    let result = SnapshotWriter::create(folder.dir(), full(1, 8))
        .unwrap()
        .finish();
    assert!(matches!(result, Err(FileError::Io { .. })), "{result:?}");
    assert_eq!(std::fs::read(&path).unwrap(), b"precious");
    assert_eq!(names(&folder).len(), 1);
}

#[test]
fn a_sweep_removes_only_the_files_of_dead_writers() {
    let (_scratch, folder) = scratch();
    let stale = ".mcs-4242-0123456789abcdef.tmp";
    for name in [
        stale,
        ".mcs-x-0123456789abcdef.tmp",
        ".mcs-1-0123.tmp",
        "other.tmp",
    ] {
        std::fs::write(folder.dir().path().join(name), "").unwrap();
    }
    let writer = SnapshotWriter::create(folder.dir(), full(1, 8)).unwrap();
    assert_eq!(
        folder.leftovers().unwrap().abandoned,
        [stale],
        "it is listed and not removed"
    );
    assert_eq!(folder.sweep().unwrap(), [stale]);
    assert_eq!(folder.leftovers().unwrap().abandoned, [""; 0]);
    assert_eq!(names(&folder).len(), 4);
    let finished = writer.finish().unwrap();
    assert_eq!(folder.sweep().unwrap(), [""; 0]);
    assert!(finished.path.exists());
}

#[test]
fn a_writer_holds_an_fcntl_lock_and_no_flock() {
    let (_scratch, folder) = scratch();
    let temp = super::temp::TempFile::create(folder.dir()).unwrap();
    // A classic POSIX lock would end here, when a descriptor of the file is closed.
    drop(std::fs::File::open(temp.path()).unwrap());
    let other = std::fs::File::open(temp.path()).unwrap();
    let shared = rustix::fs::FlockOperation::NonBlockingLockShared;
    let locked = rustix::fs::fcntl_lock(&other, shared);
    assert_eq!(locked, Err(rustix::io::Errno::WOULDBLOCK));
    other.try_lock().expect("nobody holds an flock");
}

#[test]
fn a_snapshot_without_chunks_has_no_memory() {
    let (_scratch, folder) = scratch();
    let finished = SnapshotWriter::create(folder.dir(), full(1, 8))
        .unwrap()
        .finish()
        .unwrap();
    let chain = Chain::open(&finished.path).unwrap();
    assert_eq!((finished.chunks, chain.non_zero_end().unwrap()), (0, 0));
    assert_eq!(chain.cursor().next_range().unwrap(), None);
}

#[test]
fn a_chain_opens_only_with_all_ancestors() {
    let (_scratch, folder) = scratch();
    let first = put(&folder, full(1, 8));
    let second = put(&folder, incremental(2, &first));
    let third = put(&folder, incremental(3, &second));
    assert_eq!(Chain::open(path(&folder, &third)).unwrap().files().len(), 3);
    // Ancestors are found by cut id, not by name. A link leads to the folder of its target.
    let renamed = folder.dir().path().join("kept.mcs");
    std::fs::rename(path(&folder, &second), &renamed).unwrap();
    let outside = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(path(&folder, &third), outside.path().join("link")).unwrap();
    assert_eq!(
        Chain::open(outside.path().join("link"))
            .unwrap()
            .files()
            .len(),
        3
    );

    let error = |meta: &Meta| Chain::open(path(&folder, meta)).unwrap_err().to_string();
    break_file(&renamed);
    assert!(error(&third).contains("broken"), "{}", error(&third));
    std::fs::remove_file(&renamed).unwrap();
    assert!(error(&third).contains(&second.cut.to_string()));
    assert!(matches!(
        folder.list().unwrap()[1].state,
        SnapshotState::Broken(_)
    ));
}

/// Damage inside a copy is only detected when the whole copy is read.
#[test]
fn a_parent_with_its_original_name_is_preferred() {
    let (_scratch, folder) = scratch();
    let first = put(&folder, full(1, 8));
    let second = put(&folder, incremental(2, &first));
    for copy in ["a.mcs", "z.mcs"] {
        std::fs::copy(path(&folder, &first), folder.dir().path().join(copy)).unwrap();
    }
    assert_eq!(
        Chain::open(path(&folder, &second)).unwrap().files()[1].path(),
        path(&folder, &first)
    );
}

#[test]
fn a_parent_of_another_memory_is_rejected() {
    let wrong: [InvalidChange; 6] = [
        ("cluster", |m| m.cluster = "other".into()),
        ("bytes", |m| m.k_bytes *= 2),
        ("servers", |m| m.servers.truncate(1)),
        ("segment", |m| m.servers[1].segment = cut(77)),
        ("epochs", |m| m.servers[0].change_from_epoch += 1),
        ("epoch", |m| {
            m.parent = Some(Parent {
                cut: cut(1),
                epoch: 0,
            })
        }),
    ];
    for (word, change) in wrong {
        let (_scratch, folder) = scratch();
        let first = put(&folder, full(1, 8));
        let mut second = incremental(2, &first);
        change(&mut second);
        put(&folder, second.clone());
        let text = Chain::open(path(&folder, &second)).unwrap_err().to_string();
        assert!(text.contains(word), "{word}: {text}");
        let entries = folder.list().unwrap();
        assert!(
            entries.iter().any(
                |entry| matches!(&entry.state, SnapshotState::Broken(why) if text.contains(why))
            )
        );
    }
}

#[test]
fn names_are_resolved_in_the_folder_and_paths_anywhere() {
    let (scratch, folder) = scratch();
    let meta = put(&folder, full(1, 8));
    let (name, path) = (meta.name(), path(&folder, &meta));
    assert_eq!(folder.resolve(name.as_str()).unwrap(), path);
    assert_eq!(folder.resolve(path.to_str().unwrap()).unwrap(), path);
    let outside = scratch.path().join("copy");
    std::fs::copy(&path, &outside).unwrap();
    assert_eq!(folder.resolve(outside.to_str().unwrap()).unwrap(), outside);
    for missing in ["absent.mcs", "", "/absent/file.mcs"] {
        assert!(
            matches!(folder.resolve(missing), Err(FileError::NotFound { .. })),
            "{missing:?}"
        );
    }
}

#[test]
fn links_and_names_with_control_characters_are_rejected() {
    let (scratch, folder) = scratch();
    let meta = put(&folder, full(1, 8));
    let outside = scratch.path().join("outside.mcs");
    std::fs::rename(path(&folder, &meta), &outside).unwrap();
    for (name, target) in [
        ("link.mcs", &outside),
        ("nothing.mcs", &scratch.path().join("nothing")),
    ] {
        std::os::unix::fs::symlink(target, folder.dir().path().join(name)).unwrap();
        let error = folder.resolve(name).unwrap_err().to_string();
        assert!(error.contains("it is a link"), "{error}");
    }
    let entries = folder.list().unwrap();
    assert!(
        entries.iter().all(
            |e| matches!(&e.state, SnapshotState::Broken(why) if why.contains("it is a link"))
        )
    );
    assert!(
        folder.prune("demo", 1).unwrap().removed.is_empty(),
        "a link does not prevent pruning"
    );
    assert_eq!(entries.len(), 2);
    for name in ["a\nb.mcs", "\u{1b}[2J.mcs", "\u{9b}2J.mcs"] {
        std::fs::copy(&outside, folder.dir().path().join(name)).unwrap();
        assert!(matches!(
            folder.resolve(name),
            Err(FileError::NotFound { .. })
        ));
    }
    assert_eq!(folder.list().unwrap(), entries);
}

#[test]
fn replacing_an_open_folder_redirects_no_write() {
    let (scratch, folder) = scratch();
    let (aside, trap) = (scratch.path().join("aside"), scratch.path().join("trap"));
    let writer = SnapshotWriter::create(folder.dir(), full(1, 8)).unwrap();
    std::fs::rename(folder.dir().path(), &aside).unwrap();
    std::fs::create_dir(&trap).unwrap();
    std::os::unix::fs::symlink(&trap, folder.dir().path()).unwrap();
    let name = writer.finish().unwrap().name;
    assert!(aside.join(name.as_str()).exists());
    assert_eq!(folder.prune("demo", 1).unwrap(), Pruned::default());
    put(&folder, full(2, 8));
    assert_eq!(folder.prune("demo", 1).unwrap().removed.len(), 1);
    assert_eq!(std::fs::read_dir(&trap).unwrap().count(), 0);
}

/// After a power failure, the schedule saves an empty memory again and again.
#[test]
fn the_last_snapshot_of_lost_memory_stays_until_a_restore() {
    let (_scratch, folder) = scratch();
    let put = |numbers: std::ops::RangeInclusive<u8>, segments: [u8; 2], restore_epoch: u64| {
        for number in numbers {
            let mut meta = full(number, 8);
            meta.restore_epoch = restore_epoch;
            for (server, id) in meta.servers.iter_mut().zip(segments) {
                server.segment = cut(id);
            }
            self::put(&folder, meta);
        }
        folder.prune("demo", 2).unwrap();
        remaining(&folder)
    };
    assert_eq!(put(1..=4, [0xa0, 0xa1], 9), [3, 4]);
    assert_eq!(
        put(5..=8, [0xa0, 0xb1], 9),
        [4, 7, 8],
        "one server has new memory"
    );
    assert_eq!(
        put(9..=12, [0xc0, 0xc1], 1),
        [4, 8, 11, 12],
        "both have new memory"
    );
    assert_eq!(
        put(13..=16, [0xd0, 0xd1], 1),
        [4, 12, 15, 16],
        "the newest and the first one, at most `keep`"
    );
    assert_eq!(
        put(17..=17, [0xd0, 0xd1], 2),
        [16, 17],
        "one of them was restored"
    );
    assert_eq!(put(18..=20, [0xd0, 0xe1], 2), [17, 19, 20]);
    assert_eq!(put(21..=22, [0xd0, 0xe1], 3), [21, 22]);
}

#[test]
fn empty_snapshots_do_not_replace_lost_memory() {
    for keep in [1, 2] {
        let (_scratch, folder) = scratch();
        let put = |number: u8, has_memory: bool| {
            let mut meta = full(number, 8);
            meta.restore_epoch = 1;
            for server in &mut meta.servers {
                server.segment = cut(number);
            }
            if has_memory {
                self::put(&folder, meta);
            } else {
                SnapshotWriter::create(folder.dir(), meta)
                    .unwrap()
                    .finish()
                    .unwrap();
            }
            folder.prune("demo", keep).unwrap();
        };
        for number in 1..=3 {
            put(number, true);
        }
        for number in 4..=9 {
            put(number, false);
        }
        let expected: &[u8] = if keep == 1 { &[3, 9] } else { &[1, 3, 8, 9] };
        assert_eq!(remaining(&folder), expected);
        let (entries, mut next) = (folder.list().unwrap(), full(10, 8));
        let lost = |next: &Meta| {
            newest_lost(&entries, next).and_then(|entry| Some(entry.meta.as_ref()?.cut))
        };
        next.restore_epoch = 1;
        assert_eq!(lost(&next), Some(cut(3)), "empty snapshots do not count");
        next.restore_epoch = 2;
        assert_eq!(lost(&next), None, "something was restored");
    }
}

#[test]
fn pruning_keeps_the_newest_and_their_ancestors() {
    let (_scratch, folder) = scratch();
    let first = put(&folder, full(1, 8));
    let second = put(&folder, incremental(2, &first));
    let third = put(&folder, full(3, 8));
    let fourth = put(&folder, incremental(4, &third));
    put(&folder, incremental(5, &fourth));
    let mut foreign = full(6, 8);
    foreign.cluster = "other".into();
    put(&folder, foreign);

    assert!(folder.prune("demo", 5).unwrap().removed.is_empty());
    let removed = |pruned: Pruned| {
        pruned
            .removed
            .iter()
            .map(|e| e.name.clone())
            .collect::<Vec<_>>()
    };
    assert!(
        removed(folder.prune("demo", 4).unwrap()).is_empty(),
        "2 is kept and needs 1"
    );
    let gone = removed(folder.prune("demo", 1).unwrap());
    assert_eq!(
        gone,
        [second.name().to_string(), first.name().to_string()],
        "children go first"
    );
    assert_eq!(remaining(&folder), [3, 4, 5, 6]);
}

#[test]
fn pruning_keeps_the_last_chain_and_broken_and_renamed_files() {
    let (_scratch, folder) = scratch();
    let first = put(&folder, full(1, 8));
    let second = put(&folder, incremental(2, &first));
    let third = put(&folder, full(3, 8));
    put(&folder, incremental(4, &third));
    break_file(&path(&folder, &third));
    for keep in [0, 1] {
        let pruned = folder.prune("demo", keep).unwrap();
        assert!(pruned.removed.is_empty());
        assert_eq!(
            pruned.broken.len(),
            2,
            "the broken file, and the one that builds on it"
        );
    }
    put(&folder, full(5, 8));
    std::fs::rename(
        path(&folder, &second),
        folder.dir().path().join("release.mcs"),
    )
    .unwrap();
    assert!(
        folder.prune("demo", 1).unwrap().removed.is_empty(),
        "the renamed file needs its parent"
    );
    put(&folder, full(6, 8));
    assert_eq!(folder.prune("demo", 1).unwrap().removed.len(), 1);
    assert_eq!(remaining(&folder), [1, 2, 3, 4, 6]);
}

/// Flips a bit of the first chunk, which is only detected by reading it.
fn damage(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[700] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn verified_pruning_keeps_the_last_chain_without_damage() {
    let (_scratch, folder) = scratch();
    let put = |meta: Meta| {
        write_chunks(folder.dir(), &meta, &[(0, &noise(1, 4096))]);
        meta
    };
    let second = put(full(2, 8));
    let third = put(incremental(3, &second));
    let fourth = put(full(4, 8));
    put(incremental(5, &fourth));
    damage(&path(&folder, &fourth));
    let prune = |keep| {
        folder
            .prune_verified("demo", keep, PruneScope::Scheduled, None, &mut |_, _| ())
            .unwrap()
    };
    let pruned = prune(1);
    assert!(pruned.removed.is_empty(), "{pruned:?}");
    assert_eq!(
        pruned.broken.len(),
        2,
        "the damaged one and what builds on it"
    );
    assert!(matches!(
        &pruned.broken[0].state,
        SnapshotState::Broken(why) if why.contains(fourth.name().as_str())
    ));

    // The previous snapshot is damaged too, but not its parent.
    damage(&path(&folder, &third));
    let first = put(full(1, 8));
    let pruned = prune(1);
    assert_eq!(
        (pruned.removed.len(), pruned.broken.len()),
        (1, 3),
        "{pruned:?}"
    );
    assert_eq!(pruned.removed[0].name, first.name().as_str());
    put(full(6, 8));
    assert_eq!(
        prune(1).removed.len(),
        4,
        "a newer valid one replaces all of them"
    );
}

/// Verifying may take minutes, and a snapshot process may prune meanwhile.
#[test]
fn pruning_ignores_files_that_are_already_removed() {
    let (_scratch, folder) = scratch();
    let [first, second, _] = [1, 2, 3].map(|number| put(&folder, full(number, 8)));
    let remove_first = &mut |_, _| drop(std::fs::remove_file(path(&folder, &first)));
    let pruned = folder
        .prune_verified("demo", 1, PruneScope::Scheduled, None, remove_first)
        .unwrap();
    let removed: Vec<&str> = pruned
        .removed
        .iter()
        .map(|entry| entry.name.as_str())
        .collect();
    assert_eq!(removed, [second.name().as_str()]);
}

#[test]
fn a_damaged_chunk_stops_an_export_and_leaves_no_image() {
    let (scratch, folder) = scratch();
    let finished = write_chunks(folder.dir(), &full(1, 8), &[(0, &noise(1, 4096))]);
    damage(&finished.path);
    let image = scratch.path().join("image");
    let result = Chain::open(&finished.path)
        .unwrap()
        .export(&image, &mut |_, _| ());
    assert!(matches!(result, Err(FileError::Bad { .. })), "{result:?}");
    assert_eq!(
        std::fs::read_dir(scratch.path()).unwrap().count(),
        1,
        "only the folder itself is left"
    );
}

/// The clock was ten years ahead at one snapshot.
#[test]
fn the_order_of_snapshots_does_not_depend_on_their_dates() {
    let (_scratch, folder) = scratch();
    let first = put(&folder, full(1, 8));
    put(
        &folder,
        Meta {
            created_us: first.created_us + 3650 * DAY_US,
            ..full(2, 8)
        },
    );
    put(&folder, full(3, 8));
    put(&folder, full(4, 8));
    assert_eq!(remaining(&folder), [1, 2, 3, 4]);
    folder.prune("demo", 2).unwrap();
    assert_eq!(remaining(&folder), [3, 4]);
}

#[test]
fn a_snapshot_of_a_person_stays_until_a_person_removes_it() {
    let (_scratch, folder) = scratch();
    let first = put(&folder, full(1, 8));
    put(
        &folder,
        Meta {
            kind: SnapshotKind::Checkpoint,
            ..incremental(2, &first)
        },
    );
    for number in 3..=6 {
        put(&folder, full(number, 8));
    }
    folder.prune("demo", 1).unwrap();
    assert_eq!(
        remaining(&folder),
        [1, 2, 6],
        "it is kept with its parent, and does not count"
    );
    let pruned = folder
        .prune_verified("demo", 1, PruneScope::All, None, &mut |_, _| ())
        .unwrap();
    assert_eq!((pruned.removed.len(), remaining(&folder)), (2, vec![6]));
}

/// Each reboot loses the memory, and nothing is restored.
#[test]
fn lost_memory_is_replaced_after_a_week() {
    let (_scratch, folder) = scratch();
    let put = |number: u8, segment: u8, day: i64| {
        let mut meta = full(number, 8);
        meta.created_us += day * DAY_US;
        meta.restore_epoch = 1;
        for server in &mut meta.servers {
            server.segment = cut(segment);
        }
        self::put(&folder, meta);
        folder.prune("demo", 2).unwrap();
        remaining(&folder)
    };
    assert_eq!(put(1, 0xa0, 0), [1]);
    assert_eq!(put(2, 0xb0, 1), [1, 2]);
    assert_eq!(
        put(3, 0xb0, 3650),
        [1, 2, 3],
        "one wrong clock removes nothing"
    );
    assert_eq!(put(4, 0xb0, 2), [1, 3, 4]);
    assert_eq!(put(5, 0xb0, 8), [1, 4, 5]);
    assert_eq!(put(6, 0xb0, 9), [5, 6]);
}

const DAY_US: i64 = 24 * 3600 * 1_000_000;

/// A snapshot of memory of its own, as after a power failure, in the timeline that began with
/// `restored`.
fn in_timeline(number: u8, timeline: u64, restored: Option<&Meta>) -> Meta {
    let mut meta = Meta {
        cluster_id: 1,
        restore_epoch: timeline + 1,
        ..full(number, 8)
    };
    for server in &mut meta.servers {
        server.segment = cut(0xa0 + timeline as u8);
    }
    let ancestors = restored
        .map(Meta::ancestors_after_restore)
        .unwrap_or_default();
    Meta {
        lineage: Lineage {
            log_index: number.into(),
            timeline,
            ancestors,
        },
        ..meta
    }
}

#[test]
fn a_wrong_clock_does_not_change_the_order_of_a_backup() {
    let (_scratch, folder) = scratch();
    let (folder, mut last) = (folder.into_backup(), None);
    for (number, days) in (1..).zip([0, 3650, -3650, 1, 0]) {
        let meta = in_timeline(number, number.into(), last.as_ref());
        last = Some(put(
            &folder,
            Meta {
                created_us: meta.created_us + days * DAY_US,
                ..meta
            },
        ));
    }
    assert_eq!(remaining(&folder), [1, 2, 3, 4, 5]);
    assert_eq!(
        folder.list().unwrap()[4].meta,
        last,
        "the lineage is in the file"
    );
    folder.prune_shared(&last.unwrap(), 2).unwrap();
    assert_eq!(remaining(&folder), [4, 5]);
}

#[test]
fn snapshots_that_a_rollback_has_passed_over_stay() {
    let (_scratch, folder) = scratch();
    let [_, restored, _, _] = [1, 2, 3, 4].map(|number| put(&folder, in_timeline(number, 0, None)));
    for number in 5..=8 {
        put(&folder, in_timeline(number, 5, Some(&restored)));
    }
    folder.prune("demo", 2).unwrap();
    assert_eq!(remaining(&folder), [3, 4, 7, 8]);
    folder
        .prune_verified("demo", 1, PruneScope::All, None, &mut |_, _| ())
        .unwrap();
    assert_eq!(remaining(&folder), [3, 4, 8]);
    folder
        .prune_verified("demo", 1, PruneScope::Unreplaced, None, &mut |_, _| ())
        .unwrap();
    assert_eq!(remaining(&folder), [8]);
}

#[test]
fn the_descent_leads_through_more_restores_than_a_file_lists() {
    let (_scratch, folder) = scratch();
    (1..=20).fold(None, |last, number| {
        Some(put(
            &folder,
            in_timeline(number, number.into(), last.as_ref()),
        ))
    });
    folder.prune("demo", 1).unwrap();
    assert_eq!(remaining(&folder), [20]);
}

#[test]
fn the_schedule_removes_nothing_on_the_word_of_a_damaged_file() {
    let (_scratch, folder) = scratch();
    put(&folder, full(1, 8));
    damage(&write_chunks(folder.dir(), &full(2, 8), &[(0, &noise(1, 4096))]).path);
    assert_eq!(folder.prune("demo", 1).unwrap().removed, []);
    let child = put(&folder, incremental(3, &full(2, 8)));
    assert_eq!(folder.prune_shared(&child, 1).unwrap().removed, []);
}

/// A bucket protects the files from 5 on, because they are young.
#[test]
fn a_denied_removal_keeps_only_its_chain() {
    let (_scratch, folder) = scratch();
    let [first, third] = [1, 3].map(|number| put(&folder, full(number, 8)));
    let second = put(&folder, incremental(2, &first));
    let young = put(
        &folder,
        incremental(5, &put(&folder, incremental(4, &third))),
    );
    let mut removed = Vec::new();
    let remove = |name: &str| {
        if name == young.name().as_str() {
            let source = std::io::ErrorKind::PermissionDenied.into();
            return Err(FileError::Io {
                doing: "remove",
                path: name.into(),
                source,
            });
        }
        removed.push(name.to_owned());
        Ok(())
    };
    let spent = folder.list().unwrap().into_iter().rev().collect();
    super::folder::remove_children_first(spent, remove).expect_err("the denial is reported");
    assert_eq!(removed, [second, first].map(|meta| meta.name().to_string()));
}

#[test]
fn a_listing_without_the_new_copy_removes_nothing() {
    let (_scratch, folder) = scratch();
    for number in 1..=2 {
        put(&folder, full(number, 8));
    }
    assert_eq!(folder.prune_shared(&full(3, 8), 1).unwrap().removed, []);
}

/// This cluster has restored the last file of the other one, which may still run.
#[test]
fn the_files_of_another_cluster_stay_at_any_age() {
    let (_scratch, folder) = scratch();
    let [_, other] = [1, 2].map(|number| {
        put(
            &folder,
            Meta {
                cluster_id: 2,
                ..in_timeline(number, 0, None)
            },
        )
    });
    let [_, newest] = [3, 4].map(|number| {
        put(
            &folder,
            Meta {
                created_us: other.created_us + 100 * DAY_US,
                ..in_timeline(number, 3, Some(&other))
            },
        )
    });
    folder.prune("demo", 1).unwrap();
    folder
        .clone()
        .into_backup()
        .prune_shared(&newest, 1)
        .unwrap();
    assert_eq!(remaining(&folder), [1, 2, 4]);
}

#[test]
fn an_owner_prunes_only_its_own_files() {
    let (_scratch, folder) = scratch();
    let (own, twin) = (1, 2);
    for (number, cluster_id) in (1..).zip([twin, own, own, twin, twin]) {
        put(
            &folder,
            Meta {
                cluster_id,
                ..full(number, 8)
            },
        );
    }
    let folder = folder.into_backup().owned_by(own);
    folder
        .prune_verified("demo", 1, PruneScope::All, None, &mut |_, _| ())
        .unwrap();
    assert_eq!(remaining(&folder), [3, 1, 4, 5]);
}
