//! Many writers on a few blocks: no block is ever torn, and no add is lost.
//!
//! Half of the threads use TCP and half the Unix socket, and both must lock the same blocks. Every
//! write fills a whole block with one value, so every read must find one value in each block.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use mcomp_client::{Cluster as Client, Error, Options};

use crate::harness::{Cluster, Setup, StopOnDrop, scaled, seed};

const BLOCK: usize = 4096;
/// Blocks that all threads use, on the same server.
const BLOCKS: u64 = 4;
const WRITERS: usize = 32;
const READERS: usize = 6;
/// The writers go on until the readers have made this many checks beside them.
const CHECKS_MIN: usize = 101;

/// A client that connects over the Unix socket or TCP.
fn client(cluster: &Cluster, unix: bool) -> Client {
    let options = Options {
        unix,
        ..Options::from_config(&cluster.config())
    };
    Client::with_options(options).expect("a client")
}

/// Fills one block with one value, by one of the possible requests.
fn write_block(client: &Client, random: &mut fastrand::Rng) -> Result<(), Error> {
    let (addr, byte) = (random.u64(..BLOCKS) * BLOCK as u64, random.u8(..));
    let bytes = [byte; BLOCK];
    match random.u32(..5) {
        0 | 1 => client.write_at(addr, &bytes),
        2 => client.fill(addr, BLOCK as u64, byte),
        3 => client.scatter(&[addr], BLOCK, &bytes),
        _ => {
            let mut batch = client.batch();
            batch.write(addr, &bytes[..]);
            batch
                .run()
                .into_iter()
                .try_for_each(|outcome| outcome.map(drop))
        }
    }
}

/// Checks one or more blocks, by one of the possible requests.
fn check_blocks(client: &Client, random: &mut fastrand::Rng, sums: &[u32]) {
    let block = random.u64(..BLOCKS) * BLOCK as u64;
    match random.u32(..4) {
        0 => {
            let sum = client.checksum(block, BLOCK as u64).expect("a checksum");
            assert!(
                sums.contains(&sum),
                "checksum {sum:#x} is not that of a uniform block"
            );
        }
        1 => {
            let mut blocks = vec![0; 2 * BLOCK];
            let starts = [block, (BLOCKS - 1) * BLOCK as u64];
            client
                .gather(&starts, BLOCK, &mut blocks)
                .expect("a gather");
            check_uniform(&blocks[..BLOCK]);
            check_uniform(&blocks[BLOCK..]);
        }
        2 => check_uniform(&client.read_vec(block, BLOCK as u64).expect("a read")),
        _ => check_uniform(
            &client
                .read_vec(0, BLOCKS * BLOCK as u64)
                .expect("a read of all"),
        ),
    }
}

fn check_uniform(bytes: &[u8]) {
    for block in bytes.chunks(BLOCK) {
        let other = block.iter().position(|byte| *byte != block[0]);
        let mixed =
            other.map(|at| format!("{:#x} up to byte {at}, then {:#x}", block[0], block[at]));
        assert_eq!(mixed, None, "a block is mixed");
    }
}

#[test]
fn smoke_concurrent_writes_never_tear_a_block() {
    let writes = scaled(300).max(50);
    let seed = seed();
    let cluster = Setup::new(2, "64KiB").start_servers();
    let clients = [client(&cluster, true), client(&cluster, false)];
    let sums: Vec<u32> = (0..=u8::MAX)
        .map(|byte| crc32fast::hash(&[byte; BLOCK]))
        .collect();
    let (stop, checks) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let _stop_readers = StopOnDrop(&stop);
        let mut writers = Vec::new();
        for thread in 0..WRITERS + READERS {
            let (client, stop, checks, sums) = (&clients[thread % 2], &stop, &checks, &sums);
            let mut random = fastrand::Rng::with_seed(seed.wrapping_add(thread as u64));
            if thread < WRITERS {
                writers.push(scope.spawn(move || {
                    for _ in 0..writes {
                        write_block(client, &mut random).expect("a block is written")
                    }
                    while checks.load(Ordering::Relaxed) < CHECKS_MIN
                        && !stop.load(Ordering::Relaxed)
                    {
                        write_block(client, &mut random).expect("a block is written")
                    }
                }));
            } else {
                scope.spawn(move || {
                    let _stop_writers = StopOnDrop(stop);
                    while !stop.load(Ordering::Relaxed) {
                        check_blocks(client, &mut random, sums);
                        checks.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        }
        for writer in writers {
            writer.join().expect("a writer");
        }
    });
    let end = clients[0]
        .read_vec(0, BLOCKS * BLOCK as u64)
        .expect("the end is read");
    check_uniform(&end);
}

#[test]
fn concurrent_adds_are_never_lost() {
    let adds = scaled(400);
    let cluster = Setup::new(1, "16KiB").start_servers();
    let clients = [client(&cluster, true), client(&cluster, false)];
    let addr = 4096 - 8;
    let mut previous_values: Vec<u64> = std::thread::scope(|scope| {
        let count = |thread: usize| {
            let client = &clients[thread % 2];
            scope.spawn(move || {
                (0..adds)
                    .map(|_| client.fetch_add(addr, 1).expect("an add"))
                    .collect::<Vec<u64>>()
            })
        };
        let threads: Vec<_> = (0..WRITERS).map(count).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("a thread that counts"))
            .collect()
    });
    previous_values.sort_unstable();
    let total = adds * WRITERS as u64;
    assert!(
        previous_values.into_iter().eq(0..total),
        "every value was there before exactly one add"
    );
    assert_eq!(
        clients[1].fetch_add(addr, 0).expect("the counter is read"),
        total
    );
    assert_eq!(
        clients[0].read_vec(addr, 8).expect("a read"),
        total.to_le_bytes()
    );
}
