//! Creation, take-over, rejections, torn blocks and purge.

use std::fs::{self, File, OpenOptions, Permissions};
use std::mem::offset_of;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::time::Instant;

use mcomp_test_support::skip::is_root_or_skip;
use mcomp_test_support::wait::TIMEOUT;

use super::{SLOTS_BYTES, Scratch};
use crate::layout::{BlockEntry, RegionTable, SegmentHeader};
use crate::{
    Accepted, BlockError, CutError, Opened, PurgeOutcome, ReadError, ReplicaLayout, Segment,
    SegmentReader, SegmentSpec, SegmentState, ShmError, Torn, list, purge,
};

/// The file of a scratch segment, so that a test can damage it.
fn file(scratch: &Scratch) -> File {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(crate::file::object::path(&scratch.cluster, 0))
        .unwrap()
}

/// Makes the `seq` of a block odd, without a record in a redo slot.
fn make_odd(scratch: &Scratch, block: u64) {
    let at = 4096 + block * 64 + offset_of!(BlockEntry, seq) as u64;
    file(scratch).write_all_at(&7u64.to_le_bytes(), at).unwrap();
    file(scratch)
        .write_all_at(&1234u32.to_le_bytes(), 4096 + block * 64)
        .unwrap();
}

/// The kernel does not return locks in the order of their positions.
#[test]
fn all_mappings_are_found() {
    let scratch = Scratch::new();
    let (segment, _) = scratch.reopen(3);
    let mut open: Vec<_> = (0..5)
        .map(|_| segment.open_data(&(1..3), true).unwrap())
        .collect();
    for closed in [0, 3, 1] {
        let number = open.remove(closed).id;
        assert!(!segment.has_mapping(number).unwrap());
        open.push(segment.open_data(&(1..3), true).unwrap());
        let locked = |file: &crate::DataFile| crate::LockedMapping {
            id: file.id,
            blocks: 1..3,
            is_plain: true,
        };
        assert_eq!(
            segment.mappings().unwrap(),
            Vec::from_iter(open.iter().map(locked))
        );
        assert!(
            open.iter()
                .all(|file| segment.has_mapping(file.id).unwrap())
        );
    }
}

fn deadline() -> Instant {
    Instant::now() + TIMEOUT
}

#[test]
fn applied_index_belongs_to_a_log() {
    let scratch = Scratch::new();
    let (segment, _) = scratch.reopen(3);
    assert_eq!(segment.log_id(), 0);
    for (log, index) in [(7, 40), (7, 41), (8, 3)] {
        segment.set_applied_index(log, index);
        assert_eq!((segment.log_id(), segment.applied_index(log)), (log, index));
    }
    assert_eq!(
        segment.applied_index(7),
        0,
        "the memory follows another log now"
    );
    assert_eq!(segment.log_path(), None);
    for path in [
        "/srv/a/long/name/of/a/folder/demo.0.redb",
        "/b",
        &"/c".repeat(512),
    ] {
        segment.set_log_path(path.as_ref());
        assert_eq!(segment.log_path().as_deref(), Some(path.as_ref()));
    }
    segment.set_log_path("/d".repeat(513).as_ref());
    assert_eq!(segment.log_path(), None, "the path is too long");
}

#[test]
fn new_segment_is_zero_private_and_described() {
    let scratch = Scratch::new();
    let (segment, opened) = scratch.reopen(3);
    assert_eq!(opened, Opened::Created);
    segment
        .for_each_block(segment.span(0, 3 * 4096).unwrap(), |bytes| {
            assert!(bytes.iter().all(|&b| b == 0))
        })
        .unwrap();
    let stat = fs::metadata(segment.path()).unwrap();
    assert_eq!(stat.mode() & 0o7777, 0o600);
    assert_eq!(stat.len(), 4096 + 4096 + 3 * 4096 + SLOTS_BYTES + 3 * 4096);
    assert_eq!(
        stat.blocks() * 512,
        4096 + 4096 + 3 * 4096 + SLOTS_BYTES,
        "the shadow area has memory before a cut"
    );

    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    assert_eq!(
        (reader.k_bytes(), reader.n(), reader.id(), reader.blocks()),
        (3 * 4096, 1, 0, 3)
    );
    assert_eq!(
        (reader.state(), reader.pid()),
        (SegmentState::Serving, std::process::id())
    );
    assert_eq!(
        (reader.segment_id(), reader.incarnation()),
        (segment.segment_id(), segment.incarnation())
    );
    assert_eq!(
        (reader.restore_epoch(), reader.cut_word(), reader.held()),
        (1, 1 << 1, 0)
    );
}

#[test]
fn take_over_keeps_data_and_raises_the_incarnation() {
    let scratch = Scratch::new();
    let segment = scratch.segment(2);
    let span = segment.span(4000, 200).unwrap();
    segment.write(span, &[0xab; 200]).unwrap();
    segment.raise_restore_epoch(5);
    segment.set_restoring(true);
    let (id, incarnation) = (segment.segment_id(), segment.incarnation());
    drop(segment);

    let (segment, opened) = scratch.reopen(2);
    assert_eq!(
        opened,
        Opened::TakenOver {
            clean: false,
            repaired: 0,
            torn: 0
        }
    );
    assert_eq!(segment.compare(span, &[0xab; 200]).unwrap(), None);
    assert_eq!(
        (
            segment.segment_id(),
            segment.restore_epoch(),
            segment.is_restoring()
        ),
        (id, 5, true)
    );
    assert!(segment.incarnation() > incarnation);
    segment.mark_clean();
    drop(segment);
    assert_eq!(
        SegmentReader::open(&scratch.cluster, 0).unwrap().state(),
        SegmentState::Clean
    );

    let (_segment, opened) = scratch.reopen(2);
    assert_eq!(
        opened,
        Opened::TakenOver {
            clean: true,
            repaired: 0,
            torn: 0
        }
    );
}

#[test]
fn take_over_ends_the_cut_and_frees_shadow_pages() {
    let scratch = Scratch::new();
    let segment = scratch.segment(2);
    segment.switch(9).unwrap();
    segment.fill(segment.span(0, 4096).unwrap(), 1).unwrap();
    drop(segment);

    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    let mut bytes = [9; 4096];
    reader.cut_block(0, 9, &mut bytes, deadline()).unwrap();
    assert_eq!(bytes, [0; 4096]);

    let (segment, _) = scratch.reopen(2);
    assert_eq!((segment.cut_word(), segment.held()), (10 << 1, 0));
    assert_eq!(
        fs::metadata(segment.path()).unwrap().blocks() * 512,
        4096 + 4096 + 2 * 4096 + SLOTS_BYTES
    );
    let over = reader.cut_block(0, 9, &mut bytes, deadline());
    assert!(
        matches!(
            over,
            Err(CutError::Superseded {
                asked: 9,
                current: 10,
                active: false
            })
        ),
        "{over:?}"
    );
}

#[test]
fn torn_block_is_rejected_until_it_is_overwritten() {
    let scratch = Scratch::new();
    let segment = scratch.segment(3);
    segment.fill(segment.span(0, 3 * 4096).unwrap(), 1).unwrap();
    drop(segment);
    make_odd(&scratch, 1);

    let (segment, opened) = scratch.reopen(3);
    assert_eq!(
        opened,
        Opened::TakenOver {
            clean: false,
            repaired: 0,
            torn: 1
        }
    );
    let torn = Err(BlockError::Torn(Torn { block: 1 }));
    let all = segment.span(0, 3 * 4096).unwrap();
    let part = segment.span(4090, 10).unwrap();
    assert_eq!(segment.read_into(part, &mut [0; 10]), torn);
    let mut bytes = vec![1, 2, 3];
    assert_eq!(segment.read_append(all, &mut bytes), torn);
    assert_eq!(bytes, [1, 2, 3]);
    assert_eq!(segment.write(part, &[9; 10]), torn);
    assert_eq!(segment.fill(part, 9), torn);
    assert_eq!(
        segment.writer().copy(part, segment.span(0, 10).unwrap()),
        torn
    );
    assert_eq!(
        segment
            .writer()
            .update8(segment.word8(4096).unwrap(), |_| panic!(
                "called for a torn block"
            ))
            .map(|_| ()),
        torn
    );
    // The rejected operations had no effect, also not on the block before.
    assert_eq!(
        segment.compare(segment.span(0, 4096).unwrap(), &[1; 4096]),
        Ok(None)
    );

    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    let found = reader.read_into(reader.span(4096, 8).unwrap(), &mut [0; 8]);
    assert_eq!(found, Err(ReadError::Torn(Torn { block: 1 })));

    // The block is still torn after another take-over, but not newly torn.
    drop(segment);
    let (segment, opened) = scratch.reopen(3);
    assert_eq!(
        opened,
        Opened::TakenOver {
            clean: false,
            repaired: 0,
            torn: 0
        }
    );
    assert_eq!(segment.torn_blocks(), 1);

    segment
        .write(segment.span(4000, 2 * 4096).unwrap(), &[5; 2 * 4096])
        .unwrap();
    assert_eq!(segment.torn_blocks(), 0);
    assert_eq!(
        segment.compare(segment.span(4096, 4096).unwrap(), &[5; 4096]),
        Ok(None)
    );
}

#[test]
fn a_cut_takes_memory_only_for_changed_blocks() {
    let scratch = Scratch::new();
    let segment = scratch.segment(1 << 10);
    segment.fill(segment.span(0, 8 * 4096).unwrap(), 9).unwrap();
    let allocated_bytes = || fs::metadata(segment.path()).unwrap().blocks() * 512;
    let before = allocated_bytes();
    segment.switch(9).unwrap();
    assert_eq!(allocated_bytes(), before);
    for _ in 0..2 {
        segment
            .fill(segment.span(5 * 4096 - 1, 2 + 4096).unwrap(), 1)
            .unwrap();
        assert_eq!(allocated_bytes(), before + 3 * 4096);
    }
    segment.end_cut().unwrap();
    assert_eq!(allocated_bytes(), before);
}

#[test]
fn a_cut_without_memory_is_given_up() {
    let scratch = Scratch::new();
    let mut segment = scratch.segment(2);
    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    let mut bytes = [0; 4096];
    segment.fill(segment.span(0, 4096).unwrap(), 1).unwrap();
    for epoch in [3, 5] {
        segment.switch(epoch).unwrap();
        reader.cut_block(0, epoch, &mut bytes, deadline()).unwrap();
        // No page can be allocated through a read-only descriptor.
        let read_only = fs::File::open(segment.path()).unwrap();
        let file = std::mem::replace(&mut segment.file.file, read_only);
        segment
            .fill(segment.span(0, 4096).unwrap(), epoch as u8)
            .unwrap();
        segment.file.file = file;
        assert_eq!(
            segment.compare(segment.span(0, 4096).unwrap(), &[epoch as u8; 4096]),
            Ok(None),
            "the write is lost"
        );
        let over = reader.cut_block(1, epoch, &mut bytes, deadline());
        assert!(
            matches!(over, Err(CutError::Superseded { active: false, .. })),
            "{over:?}"
        );
        assert!(segment.release(epoch));
        let error = segment.end_cut().unwrap_err();
        assert!(
            matches!(
                error,
                ShmError::CutFull {
                    saved_bytes: 0,
                    total_bytes: 1..,
                    ..
                }
            ),
            "{error}"
        );
        segment.end_cut().unwrap();
    }
    segment.switch(7).unwrap();
    segment.fill(segment.span(0, 4096).unwrap(), 2).unwrap();
    reader.cut_block(0, 7, &mut bytes, deadline()).unwrap();
    assert_eq!(bytes, [5; 4096], "the next cut has memory again");
}

#[test]
fn a_cut_has_the_marks_of_its_instant() {
    let scratch = Scratch::new();
    let segment = scratch.segment(4);
    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    segment.fill(segment.span(0, 4 * 4096).unwrap(), 1).unwrap();
    let check = |epoch, poison: [bool; 4]| {
        for (block, is_torn) in (0..).zip(poison) {
            let mut bytes = [0; 4096];
            let meta = reader
                .cut_block(block, epoch, &mut bytes, deadline())
                .unwrap();
            assert!(
                meta.is_torn == is_torn && meta.change_epoch < epoch && bytes == [1; 4096],
                "{block}: {meta:?}"
            );
        }
    };
    segment.lose(0);
    segment.lose(1);
    segment.switch(2).unwrap();
    assert!(segment.unpoison(1) && !segment.unpoison(3));
    segment.lose(2);
    check(2, [true, true, false, false]);
    segment.end_cut().unwrap();
    segment.switch(3).unwrap();
    check(3, [true, false, true, false]);
    assert_eq!(segment.torn_blocks(), 2);
}

#[test]
fn zeroing_a_part_of_a_lost_block_keeps_its_mark() {
    let scratch = Scratch::new();
    let segment = scratch.segment(2);
    segment.fill(segment.span(0, 8192).unwrap(), 1).unwrap();
    segment.lose(0);
    segment.lose(1);
    segment.zero(segment.span(16, 8192 - 16).unwrap()).unwrap();
    assert!(segment.unpoison(0) && !segment.is_torn(1));
    let mut bytes = Vec::new();
    segment
        .read_append(segment.span(0, 8192).unwrap(), &mut bytes)
        .unwrap();
    assert_eq!(bytes, [vec![1; 16], vec![0; 8192 - 16]].concat());
}

/// The block is overwritten after the cut, but was torn at the cut.
#[test]
fn a_cut_has_the_last_bytes_of_a_torn_block() {
    let scratch = Scratch::new();
    drop(scratch.segment(2));
    make_odd(&scratch, 0);
    let segment = scratch.segment(2);
    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    segment.switch(2).unwrap();
    let mut bytes = [1; 4096];
    let before = reader.cut_block(0, 2, &mut bytes, deadline()).unwrap();
    assert!(before.is_torn && bytes == [0; 4096]);
    segment.fill(segment.span(0, 4096).unwrap(), 3).unwrap();
    assert_eq!(
        (
            reader.cut_block(0, 2, &mut bytes, deadline()).unwrap(),
            bytes
        ),
        (before, [0; 4096])
    );
    segment.end_cut().unwrap();
    segment.switch(3).unwrap();
    assert_eq!(
        reader
            .cut_block(0, 3, &mut bytes, deadline())
            .unwrap()
            .change_epoch,
        2
    );
    assert_eq!(bytes, [3; 4096]);
}

#[test]
fn readers_of_an_odd_block_give_up_at_the_deadline() {
    let scratch = Scratch::new();
    let segment = scratch.segment(1);
    segment.switch(2).unwrap();
    drop(segment);
    make_odd(&scratch, 0);
    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    let found = reader.cut_meta(0, 2, Instant::now());
    assert!(
        matches!(found, Err(CutError::Contended { block: 0 })),
        "{found:?}"
    );
    let found = reader.read_into(reader.span(0, 8).unwrap(), &mut [0; 8]);
    assert_eq!(found, Err(ReadError::Contended { block: 0 }));
}

#[test]
fn second_server_is_rejected() {
    let scratch = Scratch::new();
    let _segment = scratch.segment(1);
    let second = Segment::open(&scratch.spec(1)).map(|_| ());
    assert!(
        matches!(second, Err(ShmError::Busy { pid, .. }) if pid == std::process::id()),
        "{second:?}"
    );
    // A mismatch is reported first, because stopping the first server would not help.
    let other = Segment::open(&scratch.spec(2)).map(|_| ());
    assert!(
        matches!(
            other,
            Err(ShmError::Mismatch {
                what: "k times replicas",
                ..
            })
        ),
        "{other:?}"
    );
    // The rejected servers have changed nothing.
    assert_eq!(
        SegmentReader::open(&scratch.cluster, 0).unwrap().state(),
        SegmentState::Serving
    );
}

#[test]
fn error_names_both_values_of_a_mismatch() {
    let scratch = Scratch::new();
    drop(scratch.segment(2));
    let message = Segment::open(&scratch.spec(4))
        .map(|_| ())
        .unwrap_err()
        .to_string();
    assert!(
        message.contains("has k times replicas 8192 instead of 16384"),
        "{message}"
    );
    assert!(message.contains("`mcomp purge`"), "{message}");
}

#[test]
fn number_of_servers_may_differ() {
    let scratch = Scratch::new();
    drop(scratch.segment(2));
    let (segment, opened) = Segment::open(&SegmentSpec {
        n: 3,
        ..scratch.spec(2)
    })
    .unwrap();
    assert!(matches!(opened, Opened::TakenOver { .. }), "{opened:?}");
    assert_eq!(
        (segment.servers(), segment.replica_layout(3)),
        (1, None),
        "the server sets both"
    );
    segment.set_servers(3);
    let layout = ReplicaLayout {
        removals: 4,
        n: 2,
        step: 1,
        parts: [0, 2, 1, 3, 4],
    };
    segment.set_replica_layout(layout);
    drop(segment);
    assert_eq!(SegmentReader::open(&scratch.cluster, 0).unwrap().n(), 3);
    let (segment, _) = scratch.reopen(2);
    assert_eq!(
        (segment.servers(), segment.replica_layout(3)),
        (3, Some(layout))
    );
}

/// In a known layout version, the state retired would remove the segment.
#[test]
fn other_layout_versions_are_rejected_and_kept() {
    let scratch = Scratch::new();
    drop(scratch.segment(2));
    let store = |at: usize, word: u32| {
        file(&scratch)
            .write_all_at(&word.to_le_bytes(), at as u64)
            .unwrap()
    };
    for (found, state) in [
        (1, SegmentState::CLEAN),
        (3, SegmentState::SERVING),
        (9, SegmentState::RETIRED),
    ] {
        store(offset_of!(SegmentHeader, layout), found);
        store(offset_of!(SegmentHeader, state), state);
        for error in [
            Segment::open(&scratch.spec(2)).map(|_| ()).unwrap_err(),
            SegmentReader::open(&scratch.cluster, 0)
                .map(|_| ())
                .unwrap_err(),
        ] {
            let message = error.to_string();
            assert!(
                message.contains(&format!(
                    "layout version {found}, but this mcomp requires version 8"
                )),
                "{message}"
            );
            let steps =
                ["snapshot create", "mcomp purge", "mcomp restore"].map(|step| message.find(step));
            assert!(
                steps.is_sorted() && steps[0].is_some(),
                "the steps are missing or in another order: {message}"
            );
        }
    }
    store(offset_of!(SegmentHeader, layout), crate::LAYOUT_VERSION);
    store(offset_of!(SegmentHeader, state), SegmentState::CLEAN);
    assert!(matches!(
        scratch.reopen(2).1,
        Opened::TakenOver { clean: true, .. }
    ));
}

/// Each field that is compared is damaged in turn. Server and reader reject the segment and change
/// nothing.
#[test]
fn damaged_headers_are_rejected() {
    let scratch = Scratch::new();
    drop(scratch.segment(2));
    let table = offset_of!(SegmentHeader, region_table);
    let fields = [
        (offset_of!(SegmentHeader, magic), "magic"),
        (offset_of!(SegmentHeader, cluster) + 1, "cluster name"),
        (offset_of!(SegmentHeader, cluster), "cluster name"),
        (offset_of!(SegmentHeader, id), "server id"),
        (offset_of!(SegmentHeader, block_bytes), "block size"),
        (offset_of!(SegmentHeader, boot_id) + 3, "boot id"),
        (offset_of!(SegmentHeader, k_bytes), "sizes"),
        (table + offset_of!(RegionTable, table_bytes), "table size"),
        (table + offset_of!(RegionTable, data_offset), "data offset"),
        (
            table + offset_of!(RegionTable, shadow_offset),
            "shadow offset",
        ),
        (
            table + offset_of!(RegionTable, file_bytes),
            "end of the file",
        ),
    ];
    for (at, what) in fields {
        let mut byte = [0];
        file(&scratch).read_exact_at(&mut byte, at as u64).unwrap();
        file(&scratch)
            .write_all_at(&[byte[0] ^ 0x15], at as u64)
            .unwrap();
        for error in [
            Segment::open(&scratch.spec(2)).map(|_| ()).unwrap_err(),
            SegmentReader::open(&scratch.cluster, 0)
                .map(|_| ())
                .unwrap_err(),
        ] {
            assert!(
                matches!(error, ShmError::Mismatch { what: found, .. } if found == what),
                "{what}: {error}"
            );
        }
        file(&scratch).write_all_at(&byte, at as u64).unwrap();
    }
    file(&scratch).set_len(4 * 4096).unwrap();
    let short = SegmentReader::open(&scratch.cluster, 0)
        .map(|_| ())
        .unwrap_err();
    assert!(
        matches!(
            short,
            ShmError::Mismatch {
                what: "file size",
                ..
            }
        ),
        "{short}"
    );
}

#[test]
fn purge_spares_a_served_segment_with_a_wrong_mode() {
    let scratch = Scratch::new();
    let _served = scratch.segment(1);
    let path = crate::file::object::path(&scratch.cluster, 0);
    fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
    let purged = purge(&scratch.cluster).unwrap();
    assert!(matches!(purged[0].outcome, PurgeOutcome::Busy { .. }));
    assert!(path.exists());
}

#[test]
fn segment_with_a_wrong_mode_can_only_be_purged() {
    let scratch = Scratch::new();
    drop(scratch.segment(1));
    fs::set_permissions(
        crate::file::object::path(&scratch.cluster, 0),
        Permissions::from_mode(0o640),
    )
    .unwrap();
    assert!(matches!(
        Segment::open(&scratch.spec(1)),
        Err(ShmError::Exposed { mode: 0o640, .. })
    ));
    assert!(matches!(
        SegmentReader::open(&scratch.cluster, 0),
        Err(ShmError::Exposed { .. })
    ));
    assert!(matches!(
        purge(&scratch.cluster).unwrap()[0].outcome,
        PurgeOutcome::Removed
    ));
    assert!(matches!(
        SegmentReader::open(&scratch.cluster, 0),
        Err(ShmError::Missing { .. })
    ));
}

#[test]
fn segments_of_other_users_are_rejected_and_kept() {
    if !is_root_or_skip("only root can give a segment to another user") {
        return;
    }
    let scratch = Scratch::new();
    drop(scratch.segment(1));
    let path = crate::file::object::path(&scratch.cluster, 0);
    std::os::unix::fs::chown(&path, Some(54321), None).unwrap();
    assert!(matches!(
        Segment::open(&scratch.spec(1)),
        Err(ShmError::Foreign { owner: 54321, .. })
    ));
    assert!(matches!(
        SegmentReader::open(&scratch.cluster, 0),
        Err(ShmError::Foreign { owner: 54321, .. })
    ));
    assert!(matches!(
        purge(&scratch.cluster).unwrap()[0].outcome,
        PurgeOutcome::Foreign { owner: 54321 }
    ));
    assert!(path.exists());
}

#[test]
fn symbolic_links_are_not_followed() {
    let scratch = Scratch::new();
    std::os::unix::fs::symlink("/dev/null", crate::file::object::path(&scratch.cluster, 0))
        .unwrap();
    assert!(matches!(
        Segment::open(&scratch.spec(1)),
        Err(ShmError::NotAFile { .. })
    ));
}

#[test]
fn unfinished_segment_is_created_again() {
    let scratch = Scratch::new();
    drop(scratch.segment(1));
    file(&scratch).write_all_at(&[0; 8], 0).unwrap();
    assert!(matches!(
        SegmentReader::open(&scratch.cluster, 0),
        Err(ShmError::Unfinished { .. })
    ));
    let (segment, opened) = scratch.reopen(2);
    assert_eq!((opened, segment.blocks()), (Opened::Created, 2));
    drop(segment);

    fs::remove_file(crate::file::object::path(&scratch.cluster, 0)).unwrap();
    File::create(crate::file::object::path(&scratch.cluster, 0))
        .and_then(|file| file.set_permissions(Permissions::from_mode(0o600)))
        .unwrap();
    assert_eq!(scratch.reopen(1).1, Opened::Created);
}

/// The server that creates the segment has not stored its process id yet. The error must not advise
/// to stop process 0, because `kill 0` would end the user's own shell.
#[test]
fn error_for_an_unfinished_segment_names_no_process() {
    let scratch = Scratch::new();
    let segment = scratch.segment(1);
    file(&scratch).write_all_at(&[0; 8], 0).unwrap();
    let error = Segment::open(&scratch.spec(1)).map(|_| ()).unwrap_err();
    assert!(matches!(error, ShmError::Unfinished { .. }), "{error}");
    drop(segment);
}

#[test]
fn purge_removes_only_segments_without_a_server() {
    let scratch = Scratch::new();
    let other = SegmentSpec {
        id: 1,
        n: 2,
        ..scratch.spec(1)
    };
    let served = Segment::open(&SegmentSpec {
        n: 2,
        ..scratch.spec(1)
    })
    .unwrap()
    .0;
    drop(Segment::open(&other).unwrap());
    let reader = SegmentReader::open(&scratch.cluster, 1).unwrap();

    let listed = list(&scratch.cluster).unwrap();
    assert_eq!(
        listed
            .iter()
            .map(|l| (l.id, l.served_by))
            .collect::<Vec<_>>(),
        [(0, Some(std::process::id())), (1, None)]
    );
    let purged = purge(&scratch.cluster).unwrap();
    assert!(
        matches!(purged[0].outcome, PurgeOutcome::Busy { pid } if pid == std::process::id()),
        "{purged:?}"
    );
    assert!(
        matches!(purged[1].outcome, PurgeOutcome::Removed),
        "{purged:?}"
    );
    assert_eq!(reader.state(), SegmentState::Retired);
    assert_eq!(
        reader.read_into(reader.span(0, 1).unwrap(), &mut [0]),
        Err(ReadError::Retired)
    );
    assert!(matches!(
        reader.cut_meta(0, 1, deadline()),
        Err(CutError::Retired)
    ));

    served.retire_and_unlink().unwrap();
    assert!(list(&scratch.cluster).unwrap().is_empty());
}

#[test]
fn error_for_missing_memory_has_the_numbers() {
    let scratch = Scratch::new();
    let spec = SegmentSpec {
        k_bytes: 1 << 45,
        ..scratch.spec(1)
    };
    let error = Segment::open(&spec).map(|_| ()).unwrap_err();
    assert!(
        matches!(error, ShmError::Full { needed_bytes, .. } if needed_bytes > 1 << 45),
        "{error}"
    );
    assert!(list(&scratch.cluster).unwrap().is_empty());
}

#[test]
fn cut_needs_a_newer_epoch() {
    let scratch = Scratch::new();
    let segment = scratch.segment(1);
    assert!(matches!(
        segment.switch(1),
        Err(ShmError::EpochNotNewer {
            asked: 1,
            current: 1
        })
    ));
    for far in [u64::MAX, u64::MAX >> 1, 1 << 40] {
        assert!(
            matches!(segment.switch(far), Err(ShmError::EpochNotNewer { .. })),
            "{far} leaves too few epochs"
        );
        assert!(
            !segment.raise_restore_epoch(far),
            "{far} leaves too few epochs"
        );
    }
    segment.switch(4).unwrap();
    assert_eq!(
        (segment.held(), segment.epoch(), segment.is_cutting()),
        (4, 4, true)
    );
    assert!(!segment.release(3));
    assert!(segment.release(4) && !segment.release(4));
    segment.end_cut().unwrap();
    assert_eq!(
        (segment.held(), segment.epoch(), segment.is_cutting()),
        (0, 4, false)
    );
    assert!(!segment.release(0));
}

/// After a panic in the caller's closure, the block is unlocked and its `seq` is even.
#[test]
fn block_is_usable_after_a_panic_in_a_closure() {
    let scratch = Scratch::new();
    let segment = scratch.segment(1);
    let word = segment.word8(16).unwrap();
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let _ = segment.writer().update8(word, |_| panic!("on purpose"));
    }));
    assert!(panicked.is_err());
    assert_eq!(segment.writer().update8(word, |old| Some(old + 1)), Ok(0));
    let mut bytes = [0; 8];
    segment.read_into(word.span(), &mut bytes).unwrap();
    assert_eq!(bytes, 1u64.to_le_bytes());
}

/// A replica copies a block of another segment only if its ballot and epoch are the requested ones.
#[test]
fn replica_copies_only_the_requested_value() {
    let (source, target) = (Scratch::new(), Scratch::new());
    let open = |scratch: &Scratch| {
        Segment::open(&SegmentSpec {
            registers: true,
            ..scratch.spec(3)
        })
        .unwrap()
        .0
    };
    let (from, to) = (open(&source), open(&target));
    from.set_replica_epoch(4);
    let mut register = [0; crate::REGISTER_BYTES];
    register[..16].copy_from_slice(&[8_u64.to_le_bytes(), 7_u64.to_le_bytes()].concat());
    register[100] = 5;
    from.set_register(1, &[9; 4096], &register);
    let reader = SegmentReader::open(&source.cluster, 0).unwrap();
    let copy = |block, ballot, epoch| {
        to.copy_register_from(
            2,
            &reader,
            Accepted {
                block,
                ballot,
                epoch,
            },
            12,
        )
    };
    assert_eq!(
        [copy(1, 6, 4), copy(0, 7, 4), copy(1, 7, 3)],
        [false; 3],
        "another ballot, block and epoch"
    );
    assert_eq!(to.ballots(2), (0, 0));
    assert!(copy(1, 7, 4));
    let (mut page, mut register) = ([0; 4096], [0; crate::REGISTER_BYTES]);
    to.register(2, &mut page, &mut register);
    assert_eq!(
        (to.ballots(2), page, register[100]),
        ((12, 7), [9; 4096], 5)
    );
}
