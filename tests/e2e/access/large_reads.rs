//! Large reads are sent from the segment without a copy, and corrected afterwards. Clients never
//! see a torn block, and a cut holds the last frame back.

use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_client::{Cluster as Client, Options};
use mcomp_wire::control::{self, CutPrepare, CutRelease, CutSwitch, Hello, features};
use mcomp_wire::{Kind, Request, Role, Status};
use uuid::Uuid;

use crate::harness::{Cluster, Setup, StopOnDrop, has_mutants_or_skip, scaled, seed};
use crate::raw::{Peer, body, hello, tcp};

const BLOCK: u64 = 4096;
const K: u64 = 1 << 20;

/// Writers that pause within each block.
fn slow_writers() -> Setup {
    Setup::new(1, "1MiB").env("MCOMP_STRETCH_COPY_US", "200")
}

/// Reads all memory while writers fill whole blocks with one value. Returns the first block with
/// mixed values.
fn first_mixed_block(cluster: &Cluster, reads: u64) -> Option<String> {
    let seed = seed();
    let is_done = AtomicBool::new(false);
    let clients = [true, false].map(|unix| {
        let options = Options {
            unix,
            segment: false,
            ..Options::from_config(&cluster.config())
        };
        Client::with_options(options).expect("a client")
    });
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        for writer in 0..4 {
            let (client, is_done) = (&clients[writer % 2], &is_done);
            let mut random = fastrand::Rng::with_seed(seed.wrapping_add(writer as u64));
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    let block = [random.u8(..); BLOCK as usize];
                    client
                        .write_at(random.u64(..K / BLOCK) * BLOCK, &block)
                        .expect("a block is written");
                }
            });
        }
        (0..reads).find_map(|read| {
            let bytes = clients[read as usize % 2]
                .read_vec(0, K)
                .expect("all of it is read");
            let is_mixed = |block: &[u8]| block.iter().any(|byte| *byte != block[0]);
            let at = bytes.chunks(BLOCK as usize).position(is_mixed)?;
            Some(format!("block {at} is mixed in read {read}, seed {seed}"))
        })
    })
}

#[test]
fn large_reads_contain_no_torn_block() {
    if !has_mutants_or_skip() {
        return;
    }
    assert_eq!(
        first_mixed_block(&slow_writers().start_servers(), scaled(300)),
        None
    );
}

#[test]
fn missing_corrections_are_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    let found = first_mixed_block(
        &slow_writers()
            .env("MCOMP_MUTANT", "uncorrected")
            .start_servers(),
        10_000,
    );
    eprintln!("{}", found.expect("a mixed block"));
}

#[test]
fn a_cut_holds_back_the_end_of_a_large_read() {
    let cluster = Setup::new(1, "1MiB")
        .with("[snapshot]\nhold_max = \"10s\"")
        .start_servers();
    let mut node = Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Node));
    let hello = Hello {
        features: features::CORRECTIONS,
        ..hello(&cluster, 0, Role::Client)
    };
    let mut reader = Peer::open(&tcp(&cluster, 0), &hello);
    let cut = Uuid::new_v4();
    for (kind, request) in [
        (Kind::CutPrepare, control::encode(&CutPrepare { cut })),
        (
            Kind::CutSwitch,
            control::encode(&CutSwitch { cut, epoch: 9 }),
        ),
    ] {
        assert_eq!(
            node.call(kind as u8, 2, &request).status(),
            Status::Ok,
            "{kind}"
        );
    }
    reader.request(
        Kind::Read as u8,
        3,
        &body(&Request::Read { addr: 0, len: K }),
    );
    let first = reader.next().expect("the bytes as they are met");
    assert!(
        first.header.has_more() && first.body.len() as u64 == K,
        "{:?}",
        first.header
    );
    // The server replies to others meanwhile, so it had time to send more.
    for id in 4..100 {
        assert_eq!(node.call(Kind::Status as u8, id, &[]).status(), Status::Ok);
    }
    assert!(!reader.has_bytes(), "the data may belong to the new epoch");
    assert_eq!(
        node.call(
            Kind::CutRelease as u8,
            100,
            &control::encode(&CutRelease { cut })
        )
        .status(),
        Status::Ok
    );
    let last = reader.next().expect("the end of the answer");
    assert!(
        !last.header.has_more() && last.status() == Status::Ok && last.body.is_empty(),
        "{last:?}"
    );
}
