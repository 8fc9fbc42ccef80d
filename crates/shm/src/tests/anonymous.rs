//! Segments in anonymous files.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;

use super::Scratch;
use crate::{AnonymousFile, Opened, Segment, SegmentReader, ShmError};
use crate::{list, segment_owner, segment_path};

fn hold(scratch: &Scratch) -> AnonymousFile {
    AnonymousFile::hold(segment_path(&scratch.cluster, 0)).unwrap()
}

#[test]
fn a_segment_outlives_its_server() {
    let scratch = Scratch::new();
    let mut holder = hold(&scratch);
    let first = scratch.segment(2);
    let id = first.segment_id();
    assert!(matches!(
        Segment::open(&scratch.spec(2)),
        Err(ShmError::Busy { .. })
    ));
    assert!(list(&scratch.cluster).unwrap()[0].allocated_bytes > 8192);

    assert!(!first.has_lost_name() && !first.must_move(&scratch.cluster));
    drop(first);
    holder.renew_if_retired().unwrap();

    let (second, opened) = scratch.reopen(2);
    assert!(matches!(opened, Opened::TakenOver { .. }));
    assert!(second.path().is_symlink());
    assert_eq!(
        SegmentReader::open(&scratch.cluster, 0)
            .unwrap()
            .segment_id(),
        id
    );
}

#[test]
fn a_discarded_segment_is_replaced_by_a_new_file() {
    let scratch = Scratch::new();
    let mut holder = hold(&scratch);
    let first = scratch.segment(2);
    let file = first.file_id().unwrap();
    first.retire_and_unlink().unwrap();
    holder.renew_if_retired().unwrap();

    let (second, opened) = scratch.reopen(2);
    assert!(matches!(opened, Opened::Created));
    assert!(second.path().is_symlink());
    assert_ne!(second.file_id().unwrap(), file);
}

#[test]
fn a_link_whose_descriptor_was_reused_leads_nowhere() {
    let other = Scratch::new();
    let _holder = hold(&other);
    let unrelated = fs::File::open(segment_path(&other.cluster, 0)).unwrap();
    let scratch = Scratch::new();
    let target = format!("/proc/self/fd/{}", unrelated.as_raw_fd());
    symlink(target, segment_path(&scratch.cluster, 0)).unwrap();

    assert!(Segment::open(&scratch.spec(2)).is_err());
    assert_eq!(segment_owner(&scratch.cluster, 0), None);
    assert_eq!(unrelated.metadata().unwrap().len(), 0);
}
