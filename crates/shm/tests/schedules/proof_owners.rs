//! Owners: a client that reads the segment never accepts bytes of the next owner of its memory.
//!
//! The word `ended` is the real one. The steps around it are those of `client/src/ops/read.rs` and
//! `server/src/metadata/apply.rs`.

use std::sync::Arc;

use crate::explore::{self, fails};
use crate::machine::start;
use crate::reader::SegmentReader;
use crate::segment::{Segment, full_of, value_of};
use crate::span::Span;
use crate::sync::atomic::{AtomicU32, Ordering::Relaxed};

const LOG: u64 = 1;
const RESTORE_EPOCH: u64 = 1;
/// Values of the server's table.
const LIVE: u32 = 0;
const ENDED: u32 = 1;

/// Order of the steps around the word `ended`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Right,
    LoadedBeforeCopy,
    LoadedAfterConfirmation,
    RaisedBeforeTable,
    RaisedAfterZeroing,
}

/// A client reads twice through a handle, while its allocation ends and the next owner writes.
pub(crate) fn client_reads_during_a_free() {
    read_during_a_free(Order::Right);
}

fn read_during_a_free(order: Order) {
    let segment = Segment::without_conflicts(1);
    segment.set_applied_index(LOG, 1);
    // Relaxed: the table has a lock, but that does not order it with the word.
    let table = Arc::new(AtomicU32::shared("table", 0, LIVE));
    let (reader, span, seen_table) = (segment.reader(), segment.block(0), Arc::clone(&table));
    let reads = start(move || read_twice(&reader, span, &seen_table, order));
    let raise_if = |is_due| {
        if is_due {
            segment.raise_ended_index(LOG, 2);
        }
    };
    raise_if(order == Order::RaisedBeforeTable);
    table.store(ENDED, Relaxed);
    raise_if(!matches!(
        order,
        Order::RaisedBeforeTable | Order::RaisedAfterZeroing
    ));
    segment.write(span, &full_of(1)).expect("not torn");
    raise_if(order == Order::RaisedAfterZeroing);
    reads.join();
}

/// The server's check runs in the client's thread, because a request orders the two threads.
fn read_twice(reader: &SegmentReader, span: Span, table: &AtomicU32, order: Order) {
    let load_if = |is_due: bool| is_due.then(|| reader.header().ended.load(Relaxed));
    let (mut confirmed, mut bytes) = (None, [0; 16]);
    for _ in 0..2 {
        let early = load_if(order == Order::LoadedBeforeCopy);
        let Ok(ended) = reader.read_as_client(span, &mut bytes, RESTORE_EPOCH) else {
            continue;
        };
        let ended = early.unwrap_or(ended);
        if confirmed != Some(ended) {
            if table.load(Relaxed) == ENDED {
                return;
            }
            confirmed = load_if(order == Order::LoadedAfterConfirmation).or(Some(ended));
        }
        assert_eq!(
            value_of(&bytes),
            0,
            "a client has read bytes of the next owner"
        );
    }
}

#[test]
fn a_client_never_reads_bytes_of_the_next_owner() {
    explore::all(3, client_reads_during_a_free);
}

#[test]
fn each_wrong_order_around_ended_is_found() {
    use Order::*;
    for order in [
        LoadedBeforeCopy,
        LoadedAfterConfirmation,
        RaisedBeforeTable,
        RaisedAfterZeroing,
    ] {
        assert!(
            fails(30_000, move || read_during_a_free(order)),
            "the model did not fail: {order:?}"
        );
    }
}
