//! Many threads write and read single words in many blocks, without any fault. No call fails.
//! Without a majority, a call fails soon.

use std::collections::HashMap;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use mcomp_client::{BatchOutcome, Cluster as Client, Options};

use super::{BLOCK, SERVERS};
use crate::harness::{Setup, TIMEOUT, scaled, seed_or};

const THREADS: u64 = 200;

/// Writes a word to each offset, and then reads all of them.
type WriteAndRead = fn(&Client, &[u64], &[u8]) -> Vec<u8>;

fn vectored(client: &Client, offsets: &[u64], words: &[u8]) -> Vec<u8> {
    let mut found = vec![0; words.len()];
    client.scatter(offsets, 8, words).expect("no fault");
    client.gather(offsets, 8, &mut found).expect("no fault");
    found
}

fn batched(client: &Client, offsets: &[u64], words: &[u8]) -> Vec<u8> {
    let mut found = vec![0; words.len()];
    let mut batch = client.batch();
    for (offset, word) in offsets.iter().zip(words.chunks(8)) {
        batch.write(*offset, word);
    }
    for (offset, word) in offsets.iter().zip(found.chunks_mut(8)) {
        batch.read_into(*offset, word);
    }
    for outcome in batch.run() {
        assert_eq!(outcome.expect("no fault"), BatchOutcome::Done);
    }
    found
}

/// Each thread has its own word in each block. The last of its writes to a word wins.
#[test]
fn two_hundred_threads_read_what_they_wrote() {
    let cluster = Setup::new(SERVERS, "2MiB")
        .replicated(3)
        .without_disk()
        .start_servers();
    cluster.wait_until_serving();
    let options = Options {
        timeout: TIMEOUT,
        ..Options::from_config(&cluster.config())
    };
    let client = Client::with_options(options).expect("a client");
    let (start, seed) = (Barrier::new(THREADS as usize), seed_or(1));
    let work = |thread: u64| {
        let mut random = fastrand::Rng::with_seed(seed.wrapping_add(thread));
        let blocks = (0..scaled(100)).map(|_| random.u64(..client.size() / BLOCK));
        let offsets: Vec<u64> = blocks.map(|block| block * BLOCK + thread * 8).collect();
        let words: Vec<u8> = offsets
            .iter()
            .flat_map(|_| random.u64(..).to_le_bytes())
            .collect();
        let last: HashMap<u64, &[u8]> = offsets.iter().copied().zip(words.chunks(8)).collect();
        let expected: Vec<u8> = offsets
            .iter()
            .flat_map(|offset| last[offset])
            .copied()
            .collect();
        let write_and_read: WriteAndRead = if thread.is_multiple_of(2) {
            vectored
        } else {
            batched
        };
        start.wait();
        assert!(
            write_and_read(&client, &offsets, &words) == expected,
            "the words of thread {thread}"
        );
    };
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || work(thread));
        }
    });
}

#[test]
fn a_batch_without_a_majority_does_not_wait_for_each_item() {
    let mut cluster = Setup::new(SERVERS, "2MiB")
        .replicated(3)
        .without_disk()
        .start_servers();
    cluster.wait_until_serving();
    let options = Options {
        timeout: Duration::from_secs(3),
        ..Options::from_config(&cluster.config())
    };
    let client = Client::with_options(options).expect("a client");
    cluster.kill_server(1);
    cluster.kill_server(2);
    let (mut batch, began) = (client.batch(), Instant::now());
    for block in 0..30 {
        batch.write(block * BLOCK, b"word");
    }
    assert!(batch.run().into_iter().all(|outcome| outcome.is_err()));
    // A timeout for each item would add up to 90 s.
    let took = began.elapsed();
    assert!(took < Duration::from_secs(30), "{took:?}");
}
