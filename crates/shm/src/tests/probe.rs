//! `probe` and `sizes` agree with `Segment::open`, and change nothing.

use std::fs::{self, OpenOptions, Permissions};
use std::mem::offset_of;
use std::os::unix::fs::{FileExt, PermissionsExt};

use super::Scratch;
use crate::layout::SegmentHeader;
use crate::{Opened, Segment, SegmentProbe, SegmentSpec, ShmError, Sizes, clusters, probe};

/// Overwrites a field of the header.
fn overwrite(scratch: &Scratch, offset: usize, bytes: &[u8]) {
    let path = crate::file::object::path(&scratch.cluster, 0);
    OpenOptions::new()
        .write(true)
        .open(path)
        .unwrap()
        .write_all_at(bytes, offset as u64)
        .unwrap();
}

/// The error of `probe`, which must be that of `Segment::open`.
fn error(spec: &SegmentSpec) -> String {
    let of_probe = probe(spec).unwrap_err().to_string();
    assert_eq!(
        Segment::open(spec).map(|_| ()).unwrap_err().to_string(),
        of_probe
    );
    of_probe
}

#[test]
fn probe_shows_each_state_of_a_segment() {
    let scratch = Scratch::new();
    let spec = scratch.spec(2);
    assert!(matches!(probe(&spec), Err(ShmError::Missing { .. })));
    let segment = scratch.segment(2);
    assert_eq!(
        probe(&spec).unwrap(),
        SegmentProbe::Served {
            pid: std::process::id()
        }
    );
    drop(segment);
    assert_eq!(probe(&spec).unwrap(), SegmentProbe::Left { clean: false });
    let (segment, opened) = scratch.reopen(2);
    assert_eq!(
        opened,
        Opened::TakenOver {
            clean: false,
            repaired: 0,
            torn: 0
        },
        "`probe` has changed the segment"
    );
    segment.mark_clean();
    drop(segment);
    assert_eq!(probe(&spec).unwrap(), SegmentProbe::Left { clean: true });
    overwrite(&scratch, offset_of!(SegmentHeader, magic), &[0; 8]);
    assert_eq!(probe(&spec).unwrap(), SegmentProbe::Unfinished);
    assert_eq!(scratch.reopen(2).1, Opened::Created);
    assert!(clusters().unwrap().contains(&scratch.cluster));
}

#[test]
fn probe_and_open_return_the_same_errors() {
    let scratch = Scratch::new();
    drop(scratch.segment(2));
    assert!(error(&scratch.spec(4)).contains("has k times replicas 8192 instead of 16384"));
    assert!(
        probe(&SegmentSpec {
            n: 3,
            ..scratch.spec(2)
        })
        .is_ok(),
        "clusters may grow"
    );
    overwrite(&scratch, offset_of!(SegmentHeader, boot_id), &[7]);
    assert!(error(&scratch.spec(2)).contains("boot id"));
    overwrite(&scratch, offset_of!(SegmentHeader, layout), &[99]);
    assert!(error(&scratch.spec(2)).contains("layout version 99"));
    fs::set_permissions(
        crate::file::object::path(&scratch.cluster, 0),
        Permissions::from_mode(0o644),
    )
    .unwrap();
    assert!(error(&scratch.spec(2)).contains("mode 0644"));
    assert!(
        error(&SegmentSpec {
            k_bytes: 5,
            ..scratch.spec(2)
        })
        .contains("k = 5")
    );
}

#[test]
fn sizes_are_those_of_the_real_segment() {
    let scratch = Scratch::new();
    let segment = scratch.segment(3);
    let Sizes {
        start_bytes,
        file_bytes,
    } = scratch.spec(3).sizes().unwrap();
    let listed = |what: &str| crate::list(&scratch.cluster).unwrap().pop().expect(what);
    let before = listed("the segment");
    assert_eq!(
        (before.allocated_bytes, before.file_bytes),
        (start_bytes, file_bytes)
    );
    segment.fill(segment.span(0, 3 * 4096).unwrap(), 9).unwrap();
    segment.switch(2).unwrap();
    segment.fill(segment.span(0, 3 * 4096).unwrap(), 1).unwrap();
    assert_eq!(
        listed("the segment in a cut").allocated_bytes,
        start_bytes + 3 * 4096
    );
}
