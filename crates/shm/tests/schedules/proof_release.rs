//! Release: an area returns its memory while a program writes or reads it by plain address.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crate::explore::{self, fails};
use crate::layout::FLAG_HANDLE_ONLY;
use crate::machine::start;
use crate::mistake::{Mistake, mistaken, sites_of};
use crate::segment::{Segment, full_of, value_of};

/// An area with the leftovers of a freed allocation.
fn freed_area() -> Arc<Segment> {
    let segment = Segment::with_conflicts(1, 2);
    segment.make_on_demand();
    segment
        .write(segment.block(0), &full_of(1))
        .expect("not torn");
    segment
}

fn area_is_written() {
    let segment = freed_area();
    let span = segment.block(0);
    let writes = Arc::clone(&segment);
    let writer = start(move || {
        writes.use_by_address(0..1).expect("the model has memory");
        writes.write(span, &full_of(2)).expect("not torn");
    });
    segment.release_area(0..1);
    writer.join();
    segment.release_area(0..1);
    let mut bytes = [0; 16];
    segment.read_into(span, &mut bytes).expect("not torn");
    assert_eq!(value_of(&bytes), 2, "an acknowledged write is lost");
}

fn area_is_read() {
    let segment = freed_area();
    let reader = segment.reader();
    let span = segment.block(0);
    let reads = start(move || {
        let mut bytes = [9; 16];
        if reader.read_into(span, &mut bytes).is_ok() {
            assert!(value_of(&bytes) <= 1);
        }
    });
    segment.release_area(0..1);
    reads.join();
}

#[test]
fn a_release_loses_no_plain_write() {
    explore::all(2, area_is_written);
}

#[test]
fn a_release_mixes_no_read() {
    explore::all(3, area_is_read);
}

#[test]
fn each_mistake_in_a_release_is_found() {
    let skipped = |file, what, value| Mistake::Skipped { file, what, value };
    let sites = sites_of(|| explore::sample(1, area_is_read));
    let sites = sites
        .into_iter()
        .filter(|site| site.file == "release.rs")
        .collect();
    let mistakes: [(Mistake, fn()); 4] = [
        (
            skipped("release.rs", "flags", FLAG_HANDLE_ONLY.into()),
            area_is_written,
        ),
        (skipped("change.rs", "reserved", 1), area_is_written),
        (skipped("block.rs", "reserved", 1), area_is_read),
        (Mistake::Weaker { sites, to: Relaxed }, area_is_read),
    ];
    for (mistake, model) in mistakes {
        assert!(
            mistaken(mistake.clone(), || fails(30_000, model)),
            "the model did not fail: {mistake:?}"
        );
    }
}
