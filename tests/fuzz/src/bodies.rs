//! Targets for bodies of data requests, and of replies that a client or the master parses.

use mcomp_snapshot::file::{ChunkBatch, ChunkEncoder, Codec, MAX_CHUNK_BYTES};
use mcomp_wire::{
    AccumulateOp, Accumulation, AtomicOp, AtomicReply, BLOCK_SIZE, BatchItems, Cas16Reply,
    Corrections, ElementType, Kind, ListedBlock, Pattern, Ranges, ReadReplicaReply, Request,
    Source, Status, StridedRange, emit_item, emit_reply_item, limits,
};
use uuid::Uuid;

use crate::Seed;

/// A request: its kind in the first byte, then its body. An accepted request has one encoding. Its
/// reply and the memory that it accesses are within the limits of the protocol.
pub fn request(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else {
        return;
    };
    let Ok(request) = Request::parse(*kind, body) else {
        return;
    };
    assert_eq!(request.kind() as u8, *kind);
    let mut emitted = Vec::new();
    request.emit(&mut emitted);
    assert_eq!(emitted, body);
    check_sizes(&request);
    if let Request::Batch(batch) = request {
        assert!(batch.len() <= limits::MAX_BATCH && batch.requests().count() == batch.len());
        assert_eq!(
            batch.requests().any(|one| one.modifies()),
            request.modifies()
        );
        for one in batch.requests() {
            check_sizes(&one);
        }
    }
}

fn check_sizes(request: &Request<'_>) {
    // Item headers and error messages of a batch are additional to the payload.
    let items = if let Request::Batch(batch) = request {
        batch.len()
    } else {
        0
    };
    let payload = request.reply_len() - 8 * items as u64;
    assert!(
        payload <= limits::MAX_PAYLOAD as u64,
        "{payload} bytes of answer"
    );
    assert!(
        8 * items + limits::MAX_BATCH_ERROR_TEXTS + limits::MAX_MESSAGE <= limits::MAX_OVERHEAD
    );
    assert!(
        request.touched_len() <= limits::MAX_SPAN,
        "{} bytes touched",
        request.touched_len()
    );
    match request {
        Request::Write { data, .. } | Request::Compare { data, .. } => {
            assert!(data.len() <= limits::MAX_PAYLOAD)
        }
        Request::ReadV(ranges) => check_ranges(ranges),
        Request::WriteV(ranges, data) => {
            check_ranges(ranges);
            check_data(ranges, data, None);
        }
        Request::Accumulate(accumulation, ranges, operands) => {
            check_ranges(ranges);
            check_data(ranges, operands, Some(*accumulation));
        }
        Request::Resumable(resumable) => {
            let ranges = resumable.ranges();
            check_ranges(&ranges);
            check_data(
                &ranges,
                resumable.operands(),
                Some(resumable.accumulation()),
            );
            assert_eq!(resumable.generation().get(), resumable.resume().generation);
        }
        _ => {}
    }
}

/// Checks the limits of a list, and cuts its ranges into blocks as a server does.
fn check_ranges(ranges: &Ranges<'_>) {
    let decoded = ranges.decode();
    assert!(
        decoded.unlisted().len() <= limits::MAX_RANGES && ranges.total() as u64 <= limits::MAX_SPAN
    );
    let mut total = 0;
    let mut pieces = 0;
    for piece in decoded
        .unlisted()
        .flat_map(|range| range.per_block(BLOCK_SIZE))
    {
        assert!(piece.len > 0 && piece.addr % BLOCK_SIZE + piece.span() <= BLOCK_SIZE);
        total += piece.len;
        pieces += 1;
    }
    // A server copies the ranges of a sorted list without further checks.
    let mut end = 0;
    for listed in decoded.listed() {
        let mut selected = 0;
        for range in listed.ranges() {
            assert!(!range.is_empty() && range.end as u64 <= BLOCK_SIZE);
            assert!(end <= listed.addr + range.start as u64, "{listed:?}");
            end = listed.addr + range.end as u64;
            selected += range.len();
        }
        assert!(selected > 0 && selected == listed.selected_len());
        total += selected as u64;
        pieces += 1;
    }
    assert_eq!(total, ranges.total() as u64);
    assert!(pieces < u16::MAX, "a progress record can count the pieces");
}

/// Executes the first pieces of a write or an accumulation on one block.
fn check_data(ranges: &Ranges<'_>, data: &[u8], accumulation: Option<Accumulation>) {
    let decoded = ranges.decode();
    let mut source = decoded.source(data);
    assert_eq!(source.len(), ranges.total() as u64);
    let (mut block, mut scratch) = ([0; BLOCK_SIZE as usize], [0; BLOCK_SIZE as usize]);
    for range in decoded.iter().take(16) {
        let mut own = source.split_off(range.len);
        for piece in range.per_block(BLOCK_SIZE).take(4) {
            let bytes = own.split_off(piece.len).expand(&mut scratch);
            let in_block = StridedRange {
                addr: piece.addr % BLOCK_SIZE,
                ..piece
            };
            in_block.scatter(bytes, &mut block);
            let mut found = vec![0; bytes.len()];
            in_block.gather(&block, &mut found);
            assert_eq!(found, bytes);
            if let Some(accumulation) = accumulation
                && accumulation.is_aligned(range)
            {
                accumulation.apply(&mut found, bytes);
            }
        }
    }
}

/// The seeds of [`request`].
pub fn request_seeds() -> Vec<Seed> {
    let mut list = Vec::new();
    Ranges::emit(&[(0, 3), (4095, 2), (1 << 40, 0)], &mut list);
    let ranges = Ranges::parse(&list).expect("a list of ranges").0;
    let tile = Pattern::new(2, &[(3, 9000), (4, 6)]).expect("a pattern");
    let repeated = Pattern::new(2, &[(2, 2), (6, 0)]).expect("a pattern");
    let range = StridedRange {
        addr: 4090,
        len: 20,
        skip: 2,
        pattern: &tile,
    };
    let source = Source::broadcast(b"abcd", &repeated).expect("a source");
    let (mut strided, mut broadcast) = (Vec::new(), Vec::new());
    Ranges::emit_strided([range].into_iter(), None, &mut strided);
    Ranges::emit_strided(
        [range].into_iter(),
        Some(source.slice(2, 20)),
        &mut broadcast,
    );
    let strided = Ranges::parse(&strided).expect("a strided range").0;
    let (broadcast, operands) = Ranges::parse(&broadcast).expect("a strided range");
    let offsets = [100u16, 4094, 104].map(u16::to_le_bytes);
    let blocks = [(0, 0, &offsets[..2]), (BLOCK_SIZE, 4, &offsets[2..])];
    let blocks = blocks.map(|(addr, head, offsets)| ListedBlock::new(addr, head, 6, offsets));
    let mut sorted = Vec::new();
    Ranges::emit_sorted(
        &blocks.map(|listed| listed.expect("sorted")),
        None,
        &mut sorted,
    );
    let sorted = Ranges::parse(&sorted).expect("a sorted list").0;
    let mut items = Vec::new();
    let atomic = Request::Atomic {
        addr: 8,
        op: AtomicOp::CompareExchange,
        operand: 2,
        expected: 1,
    };
    for item in [
        Request::Read { addr: 1, len: 2 },
        atomic,
        Request::WriteV(ranges, b"abcde"),
    ] {
        emit_item(&item, &mut items);
    }
    let mut largest = Vec::new();
    emit_item(
        &Request::Read {
            addr: 0,
            len: limits::MAX_PAYLOAD as u64,
        },
        &mut largest,
    );
    let sum = Accumulation {
        op: AccumulateOp::Add,
        element: ElementType::I8,
    };
    let resume = mcomp_wire::Resume {
        record: 4096,
        generation: 1,
        position: 3,
    };
    let mut resumable = Vec::new();
    sum.emit_resumable(&resume, &mut resumable);
    Ranges::emit(&[(0, 2), (9, 3)], &mut resumable);
    resumable.extend_from_slice(b"abcde");
    let requests = [
        (
            "read",
            Request::Read {
                addr: 4096,
                len: limits::MAX_PAYLOAD as u64,
            },
        ),
        (
            "write",
            Request::Write {
                addr: 1,
                data: b"text",
            },
        ),
        (
            "fill",
            Request::Fill {
                addr: 0,
                len: limits::MAX_SPAN,
                byte: 0xff,
            },
        ),
        (
            "copy",
            Request::Copy {
                from: 1,
                to: 2,
                len: 3,
                source: None,
            },
        ),
        (
            "compare",
            Request::Compare {
                addr: 1,
                data: b"text",
            },
        ),
        ("checksum", Request::Checksum { addr: 0, len: 4096 }),
        ("atomic", atomic),
        (
            "cas16",
            Request::Cas16 {
                addr: 16,
                expected: 1,
                new: u128::MAX,
            },
        ),
        (
            "held",
            Request::ReadReplica {
                addr: 4095,
                len: limits::MAX_REPLICA_READ as u64,
                bytes: true,
            },
        ),
        (
            "write_staged",
            Request::WriteStaged {
                addr: 4097,
                len: limits::MAX_PAYLOAD as u64,
                at: 1,
            },
        ),
        ("readv", Request::ReadV(ranges)),
        ("readv_sorted", Request::ReadV(sorted)),
        ("writev_sorted", Request::WriteV(sorted, &[7; 18])),
        (
            "accumulate_sorted",
            Request::Accumulate(sum, sorted, &[7; 18]),
        ),
        ("readv_strided", Request::ReadV(strided)),
        ("writev_strided", Request::WriteV(strided, &[7; 20])),
        (
            "accumulate_broadcast",
            Request::Accumulate(sum, broadcast, operands),
        ),
        ("writev", Request::WriteV(ranges, b"abcde")),
        (
            "accumulate_resumable",
            Request::parse(mcomp_wire::Kind::Accumulate as u8, &resumable).expect("a request"),
        ),
        ("accumulate", Request::Accumulate(sum, ranges, b"abcde")),
        (
            "batch",
            Request::Batch(BatchItems::parse(&items).expect("a batch")),
        ),
        (
            "batch_of_the_largest",
            Request::Batch(BatchItems::parse(&largest).expect("a batch")),
        ),
    ];
    requests
        .map(|(name, request)| (name, with_kind(&request)))
        .to_vec()
}

fn with_kind(request: &Request<'_>) -> Vec<u8> {
    let mut bytes = vec![request.kind() as u8];
    request.emit(&mut bytes);
    bytes
}

/// The reply to a batch: its items are contiguous, and their number is within the limit.
pub fn batch_reply(data: &[u8]) {
    let Ok(batch) = BatchItems::parse_reply(data) else {
        return;
    };
    assert!(batch.len() <= limits::MAX_BATCH && batch.is_empty() == data.is_empty());
    let mut emitted = Vec::new();
    for item in batch.items() {
        emitted.extend_from_slice(&[item.kind, 0]);
        emitted.extend_from_slice(&item.status.to_le_bytes());
        emitted.extend_from_slice(&(item.body.len() as u32).to_le_bytes());
        emitted.extend_from_slice(item.body);
        let _ = Status::from_wire(item.status).word();
    }
    assert_eq!(emitted, data);
}

/// The seeds of [`batch_reply`].
pub fn batch_reply_seeds() -> Vec<Seed> {
    let mut replies = Vec::new();
    let mut reply = |kind, status, body: &[u8]| {
        emit_reply_item(kind, &mut replies, |out| {
            out.extend_from_slice(body);
            status
        });
    };
    reply(Kind::Read, Status::Ok, b"what was there");
    reply(Kind::Write, Status::Ok, b"");
    reply(
        Kind::Atomic,
        Status::Ok,
        &AtomicReply {
            previous: 7,
            applied: true,
        }
        .emit(),
    );
    reply(Kind::Fill, Status::OutOfRange, b"address 9 is outside");
    vec![("answers", replies), ("none", Vec::new())]
}

/// The reply to a read of a replica, after the address and length of the read. It has one encoding,
/// with a ballot for each block.
pub fn replica_read_reply(data: &[u8]) {
    let Some(([addr, len], body)) = data
        .split_first_chunk::<16>()
        .map(|(asked, body)| (words(asked), body))
    else {
        return;
    };
    let asked = Request::ReadReplica {
        addr,
        len,
        bytes: true,
    };
    if len > limits::MAX_REPLICA_READ as u64 {
        return;
    }
    let Ok(reply) = ReadReplicaReply::parse(body, addr, len) else {
        return;
    };
    let mut emitted = Vec::new();
    ReadReplicaReply::emit(
        reply.epoch,
        (0..reply.blocks()).map(|block| reply.ballot(block)),
        &mut emitted,
    );
    assert_eq!([&emitted, reply.bytes].concat(), body);
    assert!(reply.bytes.is_empty() || asked.reply_len() == body.len() as u64);
}

/// Corrections of a large read, after its length. They have one encoding and are within the read.
pub fn corrections(data: &[u8]) {
    let Some((len, body)) = data.split_first_chunk::<4>() else {
        return;
    };
    let len = u32::from_le_bytes(*len) as usize;
    if len > limits::MAX_PAYLOAD {
        return;
    }
    if let Ok(corrections) = Corrections::parse(body, len) {
        corrections.apply(&mut vec![0; len]);
    }
}

/// The seeds of [`corrections`].
pub fn corrections_seeds() -> Vec<Seed> {
    let mut two = 100u32.to_le_bytes().to_vec();
    for (offset, bytes) in [(3, &b"first"[..]), (95, b"last!")] {
        Corrections::emit_head(offset, bytes.len() as u32, &mut two);
        two.extend_from_slice(bytes);
    }
    vec![("none", 100u32.to_le_bytes().to_vec()), ("two", two)]
}

fn words(bytes: &[u8; 16]) -> [u64; 2] {
    let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    [word(0), word(8)]
}

/// The seeds of [`replica_read_reply`].
pub fn replica_read_reply_seeds() -> Vec<Seed> {
    let seed = |addr: u64, bytes: &[u8]| {
        let mut seed = [addr.to_le_bytes(), 5u64.to_le_bytes()].concat();
        ReadReplicaReply::emit(7, [1 << 16, 2 << 16].into_iter(), &mut seed);
        seed.extend_from_slice(bytes);
        seed
    };
    vec![
        ("bytes_of_two_blocks", seed(4094, b"bytes")),
        ("ballots_alone", seed(4094, b"")),
    ]
}

/// Replies to atomic operations. Each has one encoding.
pub fn atomic_reply(data: &[u8]) {
    if let Ok(reply) = AtomicReply::parse(data) {
        assert_eq!(reply.emit(), data);
    }
    if let Ok(reply) = Cas16Reply::parse(data) {
        assert_eq!(reply.emit(), data);
    }
}

/// The seeds of [`atomic_reply`].
pub fn atomic_reply_seeds() -> Vec<Seed> {
    vec![
        (
            "applied",
            AtomicReply {
                previous: 7,
                applied: true,
            }
            .emit()
            .to_vec(),
        ),
        (
            "lost",
            AtomicReply {
                previous: u64::MAX,
                applied: false,
            }
            .emit()
            .to_vec(),
        ),
        (
            "cas16_applied",
            Cas16Reply {
                previous: 7,
                applied: true,
            }
            .emit()
            .to_vec(),
        ),
        (
            "cas16_lost",
            Cas16Reply {
                previous: u128::MAX,
                applied: false,
            }
            .emit()
            .to_vec(),
        ),
    ]
}

/// Chunks for the master. They have one encoding, and are accepted only if a file can have them.
pub fn chunk(data: &[u8]) {
    let Ok(batch) = ChunkBatch::parse(data, true) else {
        return;
    };
    for entry in &batch.entries {
        check_chunk(entry.address, entry.length, entry.codec, entry.stored);
    }
    assert_eq!([batch.emit_entries(), batch.bytes].concat(), data);
}

/// Checks the form of a chunk against `docs/internals/snapshot-format.md`.
pub(crate) fn check_chunk(address: u64, length: u32, codec: Codec, stored: u32) {
    assert!(
        address.is_multiple_of(4096) && length.is_multiple_of(4096),
        "{length} bytes at {address}"
    );
    assert!((4096..=MAX_CHUNK_BYTES).contains(&length), "{length} bytes");
    let stored_by_codec = match codec {
        Codec::Raw => length..=length,
        Codec::Zstd => 1..=length - 1,
        Codec::Zero => 0..=0,
    };
    assert!(
        stored_by_codec.contains(&stored),
        "{stored} bytes stored as {codec:?} for {length}"
    );
}

/// The seeds of [`chunk`].
pub fn chunk_seeds() -> Vec<Seed> {
    let noise: Vec<u8> = (0..4096u32)
        .map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect();
    let seed = |addr, memory: &[u8]| {
        let encoder = ChunkEncoder {
            cut: Uuid::from_u128(7),
            level: 1,
            is_signed: true,
        };
        let mut batch = ChunkBatch::default();
        encoder.encode(addr, memory, &mut batch).expect("a chunk");
        [batch.emit_entries(), batch.bytes].concat()
    };
    vec![
        ("zero", seed(0, &[0; 8192])),
        ("zstd", seed(4096, &[5; 4096])),
        ("raw", seed(1 << 30, &noise)),
    ]
}
