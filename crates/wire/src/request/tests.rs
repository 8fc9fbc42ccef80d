//! Golden bytes, round trips, and bytes that must be rejected.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::{AccumulateOp, ElementType};
use crate::{Status, emit_item, emit_reply_item};

fn emitted(request: &Request<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    request.emit(&mut out);
    out
}

#[test]
fn golden_bytes() {
    let read = Request::Read {
        addr: 0x0102,
        len: 3,
    };
    assert_eq!(
        emitted(&read),
        [2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]
    );
    let write = Request::Write {
        addr: 1,
        data: b"ab",
    };
    assert_eq!(emitted(&write), [1, 0, 0, 0, 0, 0, 0, 0, b'a', b'b']);
    let add = Request::Atomic {
        addr: 8,
        op: AtomicOp::Add,
        operand: 5,
        expected: 0,
    };
    let mut expected = [0u8; 32];
    (expected[0], expected[8], expected[16]) = (8, 2, 5);
    assert_eq!(emitted(&add), expected);
    let mut ranges = Vec::new();
    Ranges::emit(&[(9, 1)], &mut ranges);
    assert_eq!(
        ranges,
        [
            1, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0
        ]
    );
    let mut batch = Vec::new();
    emit_item(&write, &mut batch);
    assert_eq!(
        batch,
        [
            0x11, 0, 0, 0, 10, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, b'a', b'b'
        ]
    );
    assert_eq!(
        AtomicReply {
            previous: 7,
            applied: true
        }
        .emit(),
        [7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]
    );
}

#[test]
fn requests_round_trip() {
    let mut kinds = BTreeSet::new();
    let mut round_trip = |request: Request<'_>| {
        let body = emitted(&request);
        assert_eq!(Request::parse(request.kind() as u8, &body), Ok(request));
        assert_eq!(request.body_len(), body.len(), "{request:?}");
        kinds.insert(request.kind());
    };
    round_trip(Request::Read { addr: 1, len: 2 });
    round_trip(Request::Write { addr: 1, data: &[] });
    round_trip(Request::Fill {
        addr: 1,
        len: 2,
        byte: 3,
    });
    round_trip(Request::Copy {
        from: 1,
        to: 2,
        len: 3,
        source: None,
    });
    round_trip(Request::Copy {
        from: 1,
        to: 2,
        len: 3,
        source: Generation::new(4),
    });
    round_trip(Request::Compare {
        addr: 1,
        data: b"xyz",
    });
    round_trip(Request::Checksum { addr: 1, len: 9 });
    round_trip(Request::Cas16 {
        addr: 16,
        expected: 1 << 100,
        new: 2,
    });
    round_trip(Request::ReadReplica {
        addr: 1,
        len: 9,
        bytes: true,
    });
    round_trip(Request::WriteStaged {
        addr: 1,
        len: 9,
        at: 4097,
    });
    for &op in AtomicOp::ALL {
        round_trip(Request::Atomic {
            addr: 8,
            op,
            operand: 2,
            expected: u64::from(op == AtomicOp::CompareExchange),
        });
    }
    let mut list = Vec::new();
    Ranges::emit(&[(1, 2), (9, 1)], &mut list);
    let ranges = Ranges::parse(&list).unwrap().0;
    round_trip(Request::ReadV(ranges));
    round_trip(Request::WriteV(ranges, b"abc"));
    for (&op, &element) in AccumulateOp::ALL.iter().cycle().zip(ElementType::ALL) {
        round_trip(Request::Accumulate(
            Accumulation { op, element },
            ranges,
            b"abc",
        ));
    }
    let mut items = Vec::new();
    emit_item(&Request::Read { addr: 1, len: 2 }, &mut items);
    emit_item(&Request::WriteV(ranges, b"abc"), &mut items);
    round_trip(Request::Batch(BatchItems::parse(&items).unwrap()));
    let missing = Kind::ALL
        .iter()
        .find(|kind| kind.is_data() && !kinds.contains(kind));
    assert_eq!(missing, None, "add this kind to the list above");
}

#[test]
fn an_accumulation_is_checked() {
    const ACCUMULATE: u8 = Kind::Accumulate as u8;
    let accumulation = Accumulation {
        op: AccumulateOp::Max,
        element: ElementType::U16,
    };
    let mut body = accumulation.emit().to_vec();
    Ranges::emit(&[(4, 2)], &mut body);
    body.extend_from_slice(b"ab");
    assert_eq!(
        body[..17],
        [3, 6, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 4]
    );
    let error_with = |at: usize, byte| {
        let mut body = body.clone();
        body[at] = byte;
        Request::parse(ACCUMULATE, &body).unwrap_err()
    };
    assert_eq!(error_with(0, 255), Malformed::Accumulation(255, 6));
    assert_eq!(error_with(1, 0), Malformed::Accumulation(3, 0));
    assert_eq!(error_with(7, 1), Malformed::Reserved);
    assert_eq!(
        error_with(9, 64),
        Malformed::TooMany {
            count: 16_385,
            max: limits::MAX_RANGES
        }
    );
    assert_eq!(
        error_with(24, 4),
        Malformed::LengthMismatch { ranges: 4, data: 2 }
    );
    let mut items = Vec::new();
    emit_item(&Request::parse(ACCUMULATE, &body).unwrap(), &mut items);
    assert!(BatchItems::parse(&items).unwrap().modifies());
}

#[test]
fn a_resumable_accumulation_is_checked() {
    const ACCUMULATE: u8 = Kind::Accumulate as u8;
    let accumulation = Accumulation {
        op: AccumulateOp::Add,
        element: ElementType::U16,
    };
    let body_with = |resume: Resume| {
        let mut body = Vec::new();
        accumulation.emit_resumable(&resume, &mut body);
        Ranges::emit(&[(4, 2)], &mut body);
        body.extend_from_slice(b"ab");
        body
    };
    let resume = Resume {
        record: 4096,
        generation: 7,
        position: u64::MAX - 2,
    };
    let body = body_with(resume);
    let request = Request::parse(ACCUMULATE, &body).unwrap();
    assert_eq!(emitted(&request), body);
    assert_eq!(request.body_len(), body.len());
    let Request::Resumable(resumable) = request else {
        panic!("parsed as {request:?}");
    };
    assert_eq!(resumable.accumulation(), accumulation);
    assert_eq!(resumable.resume(), resume);
    assert_eq!(resumable.operands(), b"ab");

    let mut items = Vec::new();
    emit_item(&request, &mut items);
    let batch = Request::parse(Kind::Batch as u8, &items).unwrap();
    assert_eq!(batch.newest_generation(), crate::Generation::new(7));

    let error_with = |resume| Request::parse(ACCUMULATE, &body_with(resume)).unwrap_err();
    let unowned = Resume {
        generation: 0,
        ..resume
    };
    assert_eq!(error_with(unowned), Malformed::NoGeneration);
    let overflowing = Resume {
        position: u64::MAX - 1,
        ..resume
    };
    assert_eq!(error_with(overflowing), Malformed::Reserved);
}

/// Encodes a list with one entry as docs/internals/protocol.md describes it, followed by `data`.
/// `head` has the form and the two numbers of axes.
fn one_entry(head: [u8; 3], words: &[u64], data: &[u8]) -> Vec<u8> {
    let mut body = vec![1, 0, 0, 0, head[0], head[1], head[2], 0];
    body.extend(words.iter().flat_map(|word| word.to_le_bytes()));
    body.extend_from_slice(data);
    body
}

#[test]
fn a_list_of_equal_ranges_sends_their_length_once() {
    let mut body = Vec::new();
    Ranges::emit(&[(7, 4), (99, 4), (3, 4)], &mut body);
    let words = [3 + (1 << 32), 4, 7, 99, 3].map(u64::to_le_bytes);
    assert_eq!(body, words.as_flattened());
}

/// Encodes a sorted list as docs/internals/protocol.md describes it. Each block has its distance
/// from block `first`, its head and its offsets.
fn sorted_list(first: u64, run: u32, blocks: &[(u32, u16, &[u16])]) -> Vec<u8> {
    let offsets: Vec<u16> = blocks.iter().flat_map(|block| block.2).copied().collect();
    let mut body = (blocks.len() as u32).to_le_bytes().to_vec();
    body.extend([3, 0, 0, 0]);
    body.extend(first.to_le_bytes());
    body.extend((offsets.len() as u32).to_le_bytes());
    body.extend(run.to_le_bytes());
    for (distance, head, offsets) in blocks {
        body.extend(distance.to_le_bytes());
        body.extend(head.to_le_bytes());
        body.extend((offsets.len() as u16).to_le_bytes());
    }
    body.extend(offsets.iter().flat_map(|offset| offset.to_le_bytes()));
    body
}

#[test]
fn a_sorted_list_cuts_its_ranges_between_blocks() {
    let body = sorted_list(2, 6, &[(0, 0, &[100, 4094]), (1, 4, &[4090]), (9, 4, &[])]);
    let (ranges, _) = Ranges::parse(&body).unwrap();
    let decoded = ranges.decode();
    let found: Vec<_> = decoded
        .iter()
        .map(|range| (range.addr, range.len))
        .collect();
    assert_eq!(
        found,
        [(8292, 6), (12286, 2), (12288, 4), (16378, 6), (45056, 4)]
    );
    assert_eq!(ranges.total(), 22);
    // The second block has a gap, so it must not pass for one that a write replaces.
    let spans: Vec<_> = Request::ReadV(ranges).access().reads.iter().collect();
    assert_eq!(spans, [(8292, 3996), (12288, 1), (12289, 4095), (45056, 4)]);
    let mut emitted = Vec::new();
    Ranges::emit_sorted(&decoded.listed().collect::<Vec<_>>(), None, &mut emitted);
    assert_eq!(emitted, body);
}

#[test]
fn a_sorted_list_is_checked() {
    let error = |body: Vec<u8>| Ranges::parse(&body).unwrap_err();
    for blocks in [
        &[(0, 0, &[8, 4][..])][..],
        &[(0, 0, &[4, 4])],
        &[(0, 0, &[4, 7])],
        &[(0, 5, &[4])],
        &[(0, 0, &[4096])],
        &[(0, 4097, &[])],
        &[(0, 0, &[])],
        &[(1, 0, &[0]), (0, 0, &[0])],
        &[(0, 0, &[0]), (0, 0, &[8])],
    ] {
        assert_eq!(
            error(sorted_list(0, 4, blocks)),
            Malformed::Unsorted,
            "{blocks:?}"
        );
    }
    for run in [0, 4097, (1 << 16) + 4] {
        assert_eq!(
            error(sorted_list(0, run, &[(0, 0, &[0])])),
            Malformed::Unsorted
        );
    }
    assert_eq!(
        error(sorted_list(1 << 52, 4, &[(0, 0, &[0])])),
        Malformed::Reserved
    );
    let mut miscounted = sorted_list(0, 4, &[(0, 0, &[0])]);
    miscounted[30] = 2;
    assert_eq!(error(miscounted), Malformed::Reserved);
    let whole: Vec<_> = (0..257).map(|distance| (distance, 4096, &[][..])).collect();
    assert!(matches!(
        error(sorted_list(0, 4, &whole)),
        Malformed::TooLarge { .. }
    ));
    let too_many = sorted_list(0, 1, &[(0, 0, &vec![0; limits::MAX_LISTED + 1])]);
    assert!(matches!(error(too_many), Malformed::TooMany { .. }));
}

#[test]
fn a_strided_write_can_broadcast_its_data() {
    // Bytes 1 to 4 of three runs of 2 bytes, from the sequence "ababab".
    let body = one_entry([2, 1, 1], &[2, 3, 10, 101, 4, 1, 2, 3, 0, 1], b"ab");
    let Request::WriteV(ranges, data) = Request::parse(Kind::WriteV as u8, &body).unwrap() else {
        panic!("another kind");
    };
    let decoded = ranges.decode();
    let range = decoded.iter().next().unwrap();
    let mut memory = [b'.'; 122];
    range.scatter(decoded.source(data).expand(&mut [0; 4]), &mut memory);
    assert_eq!(&memory[100..], b".b........ab........a.");
    let mut emitted = Vec::new();
    Ranges::emit_strided(decoded.unlisted(), Some(decoded.source(data)), &mut emitted);
    assert_eq!(emitted, body);
}

#[test]
fn hostile_descriptors_are_rejected() {
    use InvalidPattern::{BeyondEnd, Empty, Overflow, Overlap, TooManyAxes};
    let error = |head, words: &[u64], data: &[u8]| {
        Request::parse(Kind::WriteV as u8, &one_entry(head, words, data)).unwrap_err()
    };
    // The words are the run, a count and a stride, and then the address and the length.
    for (words, expected) in [
        ([0, 2, 8, 0, 1], Empty),
        ([1, 0, 8, 0, 1], Empty),
        ([2, u64::MAX, 8, 0, 1], Overflow),
        ([1, 3, 1 << 63, 0, 1], Overflow),
        ([2, 2, 1, 0, 1], Overlap),
        ([1, 2, 0, 0, 1], Overlap),
        ([1, 2, 8, 0, 3], BeyondEnd),
    ] {
        assert_eq!(error([0, 1, 0], &words, b"a"), expected.into(), "{words:?}");
    }
    assert_eq!(
        error([2, 1, 0], &[1, 2, 8, 0, 1, u64::MAX], b"a"),
        BeyondEnd.into()
    );
    assert_eq!(error([0, 9, 0], &[1; 21], b"a"), TooManyAxes.into());
    assert_eq!(
        error([0, 1, 0], &[4, 2, 4, 0, 1], b"a"),
        Malformed::Reserved
    );
    assert_eq!(error([2, 0, 0], &[0, 1, 0], b"a"), Malformed::Reserved);
    assert_eq!(error([4, 0, 0], &[0, 1], b"a"), Malformed::Reserved);
    assert_eq!(error([3, 1, 0], &[0, 1], b"a"), Malformed::Reserved);
    let too_many_blocks = error([0, 1, 0], &[1, 1 << 20, 8192, 0, 16_385], &[0; 16_385]);
    let too_long = error([0, 0, 1], &[0, 1 << 40, 1, 1 << 40, 0, 0], b"a");
    for error in [too_many_blocks, too_long] {
        assert!(matches!(error, Malformed::TooLarge { .. }), "{error}");
    }
    // These layouts need more data than there is, or select fewer bytes than the range has.
    for words in [
        [0, 8, 2, 4, 0, 0],
        [0, 8, 1, 7, 0, 0],
        [0, 8, 1, 8, 0, u64::MAX],
    ] {
        let error = error([0, 0, 1], &words, b"a");
        assert!(matches!(error, Malformed::LengthMismatch { .. }), "{error}");
    }
    let read = one_entry([0, 0, 1], &[0, 1 << 26, 1, 1 << 26, 0, 0], b"");
    assert_eq!(
        Request::parse(Kind::ReadV as u8, &read),
        Err(Malformed::Reserved)
    );
}

#[test]
fn the_document_lists_all_data_requests() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/internals/protocol.md"
    );
    let document = std::fs::read_to_string(path).expect("docs/internals/protocol.md");
    for kind in Kind::ALL.iter().filter(|kind| kind.is_data()) {
        let row = format!("\n| {:#04x} {} | ", *kind as u8, kind.word().to_uppercase());
        assert!(document.contains(&row), "no row for {kind}");
    }
}

#[test]
fn malformed_requests_are_rejected() {
    assert_eq!(Request::parse(0x10, &[0; 15]), Err(Malformed::Short));
    assert_eq!(Request::parse(0x10, &[0; 17]), Err(Malformed::Trailing(1)));
    assert_eq!(Request::parse(0x16, &[0; 32]), Err(Malformed::AtomicOp(0)));
    let addition = emitted(&Request::Atomic {
        addr: 8,
        op: AtomicOp::Add,
        operand: 2,
        expected: 1,
    });
    assert_eq!(
        Request::parse(0x16, &addition),
        Err(Malformed::Reserved),
        "only a compare-and-swap has an expected value"
    );
    assert_eq!(Request::parse(0x77, &[]), Err(Malformed::Kind(0x77)));
    let huge = emitted(&Request::Read {
        addr: 0,
        len: u64::MAX,
    });
    assert!(matches!(
        Request::parse(0x10, &huge),
        Err(Malformed::TooLarge { .. })
    ));
    let mut nested = Vec::new();
    emit_item(
        &Request::Batch(BatchItems::parse(&[]).unwrap()),
        &mut nested,
    );
    assert_eq!(
        BatchItems::parse(&nested),
        Err(Malformed::Kind(Kind::Batch as u8))
    );
    let mut held = Vec::new();
    emit_item(
        &Request::ReadReplica {
            addr: 0,
            len: 1,
            bytes: true,
        },
        &mut held,
    );
    assert_eq!(
        BatchItems::parse(&held),
        Err(Malformed::Kind(Kind::ReadReplica as u8))
    );
    let mut staged = Vec::new();
    emit_item(
        &Request::WriteStaged {
            addr: 0,
            len: 1,
            at: 0,
        },
        &mut staged,
    );
    assert_eq!(
        BatchItems::parse(&staged),
        Err(Malformed::Kind(Kind::WriteStaged as u8))
    );
    let mut replied = Vec::new();
    emit_reply_item(Kind::Fill, &mut replied, |out| {
        Request::Fill {
            addr: 0,
            len: 1,
            byte: 2,
        }
        .emit(out);
        Status::Busy
    });
    assert_eq!(
        BatchItems::parse(&replied),
        Err(Malformed::Reserved),
        "only replies have a status"
    );
    let mut list = Vec::new();
    Ranges::emit(&[(0, u64::MAX), (0, u64::MAX)], &mut list);
    assert!(matches!(
        Ranges::parse(&list),
        Err(Malformed::TooLarge { .. })
    ));
    let claim = [0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0];
    assert!(matches!(
        Ranges::parse(&claim),
        Err(Malformed::TooMany { .. })
    ));
}

#[test]
fn a_bool_is_0_or_1() {
    let (mut atomic, mut cas16) = ([0; AtomicReply::LEN], [0; Cas16Reply::LEN]);
    (atomic[8], cas16[16]) = (2, 2);
    assert_eq!(AtomicReply::parse(&atomic), Err(Malformed::Reserved));
    assert_eq!(Cas16Reply::parse(&cas16), Err(Malformed::Reserved));
}

#[test]
fn a_replica_says_a_ballot_for_each_block() {
    let asked = Request::ReadReplica {
        addr: 4095,
        len: 4098,
        bytes: true,
    };
    let mut body = Vec::new();
    ReadReplicaReply::emit(7, [1, 2, 3].into_iter(), &mut body);
    let ballots = ReadReplicaReply::parse(&body, 4095, 4098).unwrap();
    assert_eq!(
        (
            ballots.epoch,
            ballots.blocks(),
            ballots.ballot(2),
            ballots.bytes
        ),
        (7, 3, 3, &[][..])
    );
    assert_eq!(
        ReadReplicaReply::parse(&body, 4095, 8194),
        Err(Malformed::Short),
        "that would be a block more"
    );
    body.resize(body.len() + 4098, 9);
    assert_eq!(
        ReadReplicaReply::parse(&body, 4095, 4098).unwrap().bytes,
        [9; 4098]
    );
    assert_eq!(asked.reply_len(), body.len() as u64);
    assert_eq!(
        ReadReplicaReply::parse(&body[1..], 4095, 4098),
        Err(Malformed::Trailing(4097))
    );
}

/// Bytes that are neither in the request nor in its reply cost the client nothing, so their number
/// must be limited.
#[test]
fn a_batch_touches_no_more_than_one_request_may() {
    let batch = |requests: &[Request<'_>]| {
        let mut items = Vec::new();
        for request in requests {
            emit_item(request, &mut items);
        }
        BatchItems::parse(&items).map(|batch| Request::Batch(batch).touched_len())
    };
    let half = limits::MAX_SPAN / 2;
    let fill = Request::Fill {
        addr: 0,
        len: half,
        byte: 0,
    };
    let read = Request::Read { addr: 0, len: 8 };
    assert_eq!(
        batch(&[
            fill,
            read,
            Request::Copy {
                from: 0,
                to: 1,
                len: half,
                source: None
            }
        ]),
        Ok(limits::MAX_SPAN)
    );
    let too_large = Err(Malformed::TooLarge {
        length: limits::MAX_SPAN + 1,
        max: limits::MAX_SPAN,
    });
    assert_eq!(
        batch(&[
            fill,
            Request::Copy {
                from: 0,
                to: 1,
                len: half + 1,
                source: None
            }
        ]),
        too_large
    );
    assert_eq!(
        batch(&[fill, fill, Request::Checksum { addr: 0, len: 1 }]),
        too_large
    );
}

proptest! {
    #[test]
    fn no_body_panics(kind in 0u8..0x20, body in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(request) = Request::parse(kind, &body) {
            let _ = (request.modifies(), request.reply_len());
            prop_assert_eq!(emitted(&request), body);
        }
    }
}

#[test]
fn an_item_may_have_a_generation() {
    let (read, write) = (
        Request::Read { addr: 1, len: 2 },
        Request::Write {
            addr: 3,
            data: b"ab",
        },
    );
    let (generation, mut items) = (Generation::new(9), Vec::new());
    emit_item(&read, &mut items);
    let at = items.len();
    emit_item(&write, &mut items);
    emit_item_generation(generation.unwrap(), at, &mut items);
    assert_eq!(
        items[at..][..16],
        [
            Kind::Write as u8,
            1,
            0,
            0,
            10,
            0,
            0,
            0,
            9,
            0,
            0,
            0,
            0,
            0,
            0,
            0
        ]
    );
    let batch = BatchItems::parse(&items).unwrap();
    assert_eq!(
        batch
            .items()
            .map(|item| (item.generation, item.request()))
            .collect::<Vec<_>>(),
        [(None, read), (generation, write)]
    );
    assert_eq!(Request::Batch(batch).newest_generation(), generation);
    items[at + ITEM_HEADER] = 0;
    assert_eq!(BatchItems::parse(&items), Err(Malformed::NoGeneration));
    items.clear();
    emit_item(
        &Request::Copy {
            from: 1,
            to: 2,
            len: 3,
            source: generation,
        },
        &mut items,
    );
    assert_eq!(
        BatchItems::parse(&items),
        Err(Malformed::Trailing(8)),
        "an item has only one generation"
    );
}
