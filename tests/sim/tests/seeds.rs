//! Runs a history of each seed, on all cores.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mcomp_test_support::scale::scaled;
use mcomp_test_support::stop::StopOnDrop;

/// Runs `count` histories times the scale. `history` gets a number that counts from 0, and the
/// first seed. Returns how many there were, and what they tell.
pub(crate) fn each<T: Send>(
    count: u64,
    history: impl Fn(u64, u64) -> Result<T, String> + Sync,
) -> (u64, Vec<T>) {
    let count = scaled(count);
    let first = std::env::var("MCOMP_TEST_SEED")
        .map_or(1, |text| text.parse().expect("MCOMP_TEST_SEED is a number"));
    // Relaxed: it only hands out numbers.
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let told = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(2, |threads| threads.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                let _stop = StopOnDrop(&stop);
                while !stop.load(Ordering::Relaxed) {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    if at >= count {
                        return;
                    }
                    let tally = history(at, first).unwrap_or_else(|wrong| panic!("{wrong}"));
                    told.lock().expect("no thread has failed").push(tally);
                }
            });
        }
    });
    (count, told.into_inner().expect("no thread has failed"))
}
