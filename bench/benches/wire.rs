//! Work on each request: frames with and without a checksum of their body, checksums of large
//! bodies, and the split of a range by server.

use std::hint::black_box;

use divan::Bencher;
use divan::counter::BytesCount;
use mcomp_net::{begin_frame, finish_frame};
use mcomp_wire::{Header, Kind, Request, Space};

const SIZES: [usize; 3] = [8, 4096, 1 << 20];

/// The size of one piece of a long transfer in the client.
const PIECE_BYTES: u64 = 256 << 10;

fn main() {
    divan::main();
}

fn header() -> Header {
    Header {
        kind: Kind::Read as u8,
        request_id: 7,
        restore_epoch: 1,
        length: 16,
        ..Header::default()
    }
}

#[divan::bench(sample_size = 512)]
fn emit_header(bencher: Bencher) {
    bencher.bench_local(|| black_box(header()).emit());
}

#[divan::bench(sample_size = 512)]
fn parse_header(bencher: Bencher) {
    let bytes = header().emit();
    bencher.bench_local(|| Header::parse(black_box(&bytes)));
}

#[divan::bench(sample_size = 512)]
fn parse_read_request(bencher: Bencher) {
    let mut body = Vec::new();
    let request = Request::Read { addr: 4096, len: 8 };
    request.emit(&mut body);
    bencher
        .bench_local(|| Request::parse(black_box(request.kind() as u8), black_box(&body)).is_ok());
}

#[divan::bench(args = SIZES, sample_size = 64)]
fn frame(bencher: Bencher, body_bytes: usize) {
    finish(&mut framed(body_bytes), bencher, false);
}

#[divan::bench(args = SIZES, sample_size = 64)]
fn frame_with_checksum(bencher: Bencher, body_bytes: usize) {
    finish(
        &mut framed(body_bytes),
        bencher.counter(BytesCount::new(body_bytes)),
        true,
    );
}

/// Room for a header and a body that is already in place, as a server builds its replies.
fn framed(body_bytes: usize) -> Vec<u8> {
    let mut out = Vec::new();
    begin_frame(&mut out);
    out.resize(out.len() + body_bytes, 0x5a);
    out
}

fn finish(out: &mut [u8], bencher: Bencher, checksum: bool) {
    bencher.bench_local(|| finish_frame(black_box(out), 0, header(), checksum));
}

#[divan::bench(args = [4 << 10, 1 << 20], sample_size = 64)]
fn crc32(bencher: Bencher, size_bytes: usize) {
    let bytes = vec![0x5a; size_bytes];
    bencher
        .counter(BytesCount::new(size_bytes))
        .bench_local(|| crc32fast::hash(black_box(&bytes)));
}

fn space() -> Space {
    Space::new(1 << 30, 3).expect("it fits into 64 bits")
}

/// Cost of each small request.
#[divan::bench(sample_size = 512)]
fn check_and_first_piece(bencher: Bencher) {
    let space = black_box(space());
    bencher.bench_local(|| {
        let range = space.check(black_box(4096), black_box(8)).expect("inside");
        range.pieces(PIECE_BYTES).next()
    });
}

/// A mebibyte across the border of two servers.
#[divan::bench(sample_size = 512)]
fn pieces_of_1_mib(bencher: Bencher) {
    let range = space()
        .check((1 << 30) - (512 << 10), 1 << 20)
        .expect("inside");
    bencher.bench_local(|| {
        black_box(range)
            .pieces(PIECE_BYTES)
            .map(|piece| piece.len)
            .sum::<u64>()
    });
}
