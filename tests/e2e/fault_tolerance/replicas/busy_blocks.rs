//! Many threads change one block, and others write ranges that contain it. Without a fault, no call
//! may fail, and each outcome is known.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use mcomp_client::Error;
use rustix::process::Signal;

use super::{BLOCK, setup};
use crate::harness::wait_until;

/// Calls of each thread.
const CALLS: u64 = 60;

#[test]
fn no_call_fails_beside_a_busy_block() {
    let cluster = setup().start_servers();
    cluster.wait_until_serving();
    for threads in [8, 32, 100] {
        let (counter, added) = (BLOCK + 8 * threads, AtomicU64::new(0));
        let shared = cluster.client();
        let run = |thread: u64| -> Result<(), Error> {
            // Half of the threads share a client.
            let own = thread.is_multiple_of(2).then(|| cluster.client());
            let client = own.as_ref().unwrap_or(&shared);
            for call in 0..CALLS {
                match thread % 8 {
                    // The ranges end before the counter.
                    0 => client.write_at(8, &[call as u8; BLOCK as usize])?,
                    1 => client.write_at(BLOCK, &[call as u8; 8])?,
                    2 => client.fill(8, BLOCK, call as u8)?,
                    _ => {
                        client.fetch_add(counter, 1)?;
                        added.fetch_add(1, Relaxed);
                    }
                }
            }
            Ok(())
        };
        let errors: Vec<Error> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..threads)
                .map(|thread| {
                    let run = &run;
                    scope.spawn(move || run(thread))
                })
                .collect();
            threads
                .into_iter()
                .filter_map(|thread| thread.join().expect("no panic").err())
                .collect()
        });
        assert!(
            errors.is_empty(),
            "{threads} threads: {} errors, such as {}",
            errors.len(),
            errors[0]
        );
        assert_eq!(
            shared.fetch_add(counter, 0).expect("three of three"),
            added.into_inner(),
            "{threads} threads"
        );
    }
}

/// The client waits for the frozen home server once, and returns to it when it replies again.
#[test]
fn a_frozen_server_delays_one_call() {
    let cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    client.write_at(0, b"before").expect("three of three");
    cluster.freeze_server(0);
    let (began, mut delayed) = (Instant::now(), 0);
    while began.elapsed() < Duration::from_secs(3) {
        let call = Instant::now();
        client.write_at(0, b"during").expect("two of three");
        delayed += u32::from(call.elapsed() > Duration::from_millis(450));
    }
    assert_eq!(delayed, 1);
    cluster.signal_server(0, Signal::CONT);
    let writes = || {
        client.admin().statuses()[0].as_ref().map_or(0, |status| {
            status.counters.ops.get("write").copied().unwrap_or(0)
        })
    };
    let before = writes();
    wait_until("writes reach the home server again", || {
        client.write_at(0, b"after.").expect("three of three");
        writes() > before
    });
}

#[test]
fn a_frozen_server_delays_few_lookups() {
    let cluster = setup().start_servers();
    cluster.wait_until_serving();
    cluster.ok(&["alloc", "64", "--name", "first"]);
    let client = cluster.client();
    let look_up = || {
        client
            .allocation_named("first")
            .map(|found| found.expect("it exists").addr)
    };
    cluster.freeze_server((look_up().expect("three of three") / client.space().k()) as u32);
    wait_until("the others have a leader", || look_up().is_ok());
    let is_delayed = |_: &u32| {
        let began = Instant::now();
        look_up().expect("two of three");
        began.elapsed() >= Duration::from_millis(300)
    };
    assert!(
        (0..20).filter(is_delayed).count() < 10,
        "each lookup has waited for the home server"
    );
}
