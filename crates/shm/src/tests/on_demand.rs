//! Segments that take their memory on demand.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::time::Instant;

use super::Scratch;
use crate::{
    AnonymousFile, Margin, Released, Segment, SegmentReader, SegmentSpec, Span, segment_path,
};

const MIB: u64 = 1 << 20;
/// An odd size, whose last area has only three blocks.
const BLOCKS: u64 = (1 << 28) + 3;

struct Fixture {
    scratch: Scratch,
    _holder: AnonymousFile,
}

impl Fixture {
    fn new() -> Fixture {
        let scratch = Scratch::new();
        let holder = AnonymousFile::hold(segment_path(&scratch.cluster, 0)).unwrap();
        Fixture {
            scratch,
            _holder: holder,
        }
    }

    fn open(&self) -> Segment {
        let spec = SegmentSpec {
            is_on_demand: true,
            ..self.scratch.spec(BLOCKS)
        };
        Segment::open(&spec).unwrap().0
    }

    fn reader(&self) -> SegmentReader {
        SegmentReader::open(&self.scratch.cluster, 0).unwrap()
    }
}

fn memory(segment: &Segment) -> u64 {
    segment.file.stat().unwrap().blocks() * 512
}

fn reserve(segment: &Segment, blocks: Range<u64>) {
    segment
        .reserve(&[blocks], Margin::Narrow, || false)
        .unwrap();
}

fn first_area(segment: &Segment) -> Span {
    segment.span(0, MIB).unwrap()
}

#[test]
fn unreserved_memory_reads_as_zeros_and_stays_free() {
    let fixture = Fixture::new();
    let empty = memory(&fixture.open());
    let segment = fixture.open();
    let span = segment.span(1 << 39, MIB).unwrap();
    let zeros = vec![0; MIB as usize];
    let mut bytes = vec![1; MIB as usize];
    fixture.reader().read_into(span, &mut bytes).unwrap();
    assert!(bytes == zeros);
    assert_eq!(segment.compare(span, &zeros), Ok(None));
    segment.zero(span).unwrap();
    segment.omit_from_snapshot(|_| true);
    segment.switch(2).unwrap();
    let mut block = [1; 4096];
    fixture
        .reader()
        .cut_block(77, 2, &mut block, Instant::now())
        .unwrap();
    assert_eq!(block, [0; 4096]);
    segment.end_cut().unwrap();
    assert_eq!(segment.bytes_used(), 0);
    assert_eq!(memory(&segment), empty);
}

#[test]
fn reservations_and_writes_take_whole_areas() {
    let fixture = Fixture::new();
    let segment = fixture.open();
    // These areas lie in two words of the bitmap.
    reserve(&segment, 64 * 256 - 1..64 * 256 + 1);
    let last_byte = segment.span(BLOCKS * 4096 - 1, 1).unwrap();
    segment.write(last_byte, &[7]).unwrap();
    assert_eq!(segment.compare(last_byte, &[7]), Ok(None));
    let reserved = Vec::from_iter(segment.reserved_ranges(0..u64::MAX));
    assert_eq!(reserved, [63 * 256..65 * 256, BLOCKS - 3..BLOCKS]);
}

#[test]
fn a_released_area_is_zero_in_the_next_increment() {
    let fixture = Fixture::new();
    let segment = fixture.open();
    segment.fill(first_area(&segment), 7).unwrap();
    segment.switch(2).unwrap();
    assert_eq!(segment.release_area(0..256), Released::NotYet);
    segment.end_cut().unwrap();

    let full = memory(&segment);
    assert_eq!(segment.release_area(0..256), Released::Yes);
    assert!(memory(&segment) < full);
    segment.switch(3).unwrap();
    // Neither the released area nor a new one needs shadow pages.
    reserve(&segment, 0..512);
    let reserved = memory(&segment);
    segment.fill(segment.span(0, 2 * MIB).unwrap(), 8).unwrap();
    assert_eq!(memory(&segment), reserved);
    let mut bytes = [1; 4096];
    let meta = fixture
        .reader()
        .cut_block(5, 3, &mut bytes, Instant::now())
        .unwrap();
    assert_eq!((meta.change_epoch, bytes), (2, [0; 4096]));
}

#[test]
fn an_area_stays_for_plain_bytes_and_for_pagers() {
    let fixture = Fixture::new();
    let segment = fixture.open();
    reserve(&segment, 0..256);
    segment.set_holders(9, 1, false);
    assert_eq!(segment.release_area(0..256), Released::NotYet);
    segment.set_holders(9, 0, false);
    segment.use_by_address(255..256).unwrap();
    assert_eq!(segment.release_area(0..256), Released::No);
}

#[test]
fn the_next_server_finishes_an_interrupted_release() {
    let fixture = Fixture::new();
    let segment = fixture.open();
    segment.fill(first_area(&segment), 7).unwrap();
    let full = memory(&segment);
    segment.map.clear_reserved(0);
    drop(segment);

    let segment = fixture.open();
    assert!(memory(&segment) < full);
    reserve(&segment, 0..256);
    assert_eq!(
        segment.compare(first_area(&segment), &vec![0; MIB as usize]),
        Ok(None)
    );
}

#[test]
fn without_holes_no_snapshot_sees_the_shadow_page_of_an_earlier_one() {
    let fixture = Fixture::new();
    let mut segment = fixture.open();
    segment.can_punch_holes = false;
    segment.fill(first_area(&segment), 1).unwrap();
    for (epoch, is_garbage, expected) in [(2, false, 1), (3, false, 2), (4, true, 0)] {
        segment.omit_from_snapshot(|_| is_garbage);
        segment.switch(epoch).unwrap();
        segment.fill(first_area(&segment), epoch as u8).unwrap();
        let mut bytes = [9; 4096];
        let reader = fixture.reader();
        reader
            .cut_block(5, epoch, &mut bytes, Instant::now())
            .unwrap();
        assert_eq!(bytes, [expected; 4096]);
        segment.end_cut().unwrap();
        assert_ne!(segment.shadow_bytes(), 0);
    }
    assert_eq!(segment.release_area(0..256), Released::No);
}
