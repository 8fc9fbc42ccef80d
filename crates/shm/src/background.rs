//! Low-priority threads for the bulk work of a snapshot.
//!
//! A snapshot may copy, send and write the entire memory, which keeps all cores busy for a while.
//! At normal priority, that raises the p99 latency of writes several times as much as it does at
//! low priority. The threads that make the snapshot cut keep their normal priority, because replies
//! to clients are held back until they finish.
//!
//! On a machine that is never idle, low-priority work would never finish. So when we detect that a
//! thread is starving, we continue its work at normal priority.

use std::fs;
use std::mem::size_of;
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::thread::{Builder, scope};
use std::time::Duration;

/// The nice value of background threads. A normal thread on the same core gets about thirty times
/// as much CPU time.
const NICE: i32 = 15;

/// The scheduler time slice that background threads request. It is longer than the default, which
/// is at most 3 ms.
///
/// A waking thread preempts the running thread only if its own slice is shorter. Otherwise it waits
/// for up to one timer tick, which is 4 ms at 250 Hz. A long slice therefore lets normal threads
/// preempt us at once. Linux honors the request since version 6.12.
const SLICE_NS: u64 = 5_000_000;

/// How many bytes a background thread should transfer in one system call.
///
/// Most server kernels don't preempt a system call, so a large transfer would delay other threads
/// on the same core. Sending, receiving or writing a megabyte takes about a quarter of a
/// millisecond.
pub const STEP_BYTES: usize = 64 << 10;

/// A thread doesn't count as starved until it has waited this long for a core in total.
const MIN_WAIT: Duration = Duration::from_millis(200);

/// Jobs smaller than this take only a few milliseconds, so we run them at normal priority.
const MIN_BYTES: u64 = 16 << 20;

/// A thread counts as starved once it has waited for a core this many times longer than it has run.
///
/// The threshold lies between two cases. Background threads that compete only with each other reach
/// a ratio of up to 10 (with a snapshot master and three servers on two cores). A single busy
/// thread of normal priority raises the ratio to 30.
const MAX_WAIT_RATIO: u32 = 20;

/// Calls `step` on a low-priority thread until it returns a result. `bytes` is the total amount of
/// memory that the steps will process; small jobs simply run on the calling thread.
///
/// We need a separate thread because a thread can't raise its priority again. If that thread
/// starves or can't be spawned, the calling thread runs the remaining steps itself.
pub fn in_background<T: Send>(bytes: u64, step: impl FnMut() -> ControlFlow<T> + Send) -> T {
    in_background_with(bytes, read_schedstat, step)
}

/// Like [`in_background`]. The low-priority thread calls `schedstat` before each step, to get its
/// scheduler statistics.
fn in_background_with<T: Send>(
    bytes: u64,
    schedstat: impl FnMut() -> String + Send,
    mut step: impl FnMut() -> ControlFlow<T> + Send,
) -> T {
    if bytes >= MIN_BYTES
        && let Some(done) = run_at_low_priority(schedstat, &mut step)
    {
        return done;
    }
    loop {
        if let ControlFlow::Break(done) = step() {
            return done;
        }
    }
}

/// Calls `step` on a new low-priority thread. Returns `None` if that thread starves before the work
/// is done, or cannot be spawned.
fn run_at_low_priority<T: Send>(
    mut schedstat: impl FnMut() -> String + Send,
    mut step: impl FnMut() -> ControlFlow<T> + Send,
) -> Option<T> {
    let steps = move || {
        lower_priority();
        while !is_starved(&schedstat()) {
            if let ControlFlow::Break(done) = step() {
                return Some(done);
            }
        }
        None
    };
    scope(|scope| {
        let thread = Builder::new()
            .name("background".into())
            .stack_size(512 << 10)
            .spawn_scoped(scope, steps)
            .ok()?;
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Returns the calling thread's scheduler statistics, which are empty if the kernel provides none.
fn read_schedstat() -> String {
    fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default()
}

/// Whether a thread with these scheduler statistics is getting almost no CPU time. Without
/// statistics, we assume that it is starved.
fn is_starved(schedstat: &str) -> bool {
    // The file starts with the time spent running and the time spent in the run queue, both in
    // nanoseconds.
    let mut times = schedstat
        .split_whitespace()
        .map_while(|time| time.parse().ok())
        .map(Duration::from_nanos);
    let Some(ran) = times.next() else {
        return true;
    };
    let Some(waited) = times.next() else {
        return true;
    };
    waited > MIN_WAIT && waited > ran * MAX_WAIT_RATIO
}

/// Permanently lowers the priority of the calling thread. Other threads are unaffected; see
/// `sched_setattr(2)`.
pub fn lower_priority() {
    // A sandbox may forbid these system calls, in which case the thread just keeps its priority.
    let Ok(nice) = rustix::process::nice(NICE) else {
        return;
    };
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_BATCH as u32,
        sched_flags: 0,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: SLICE_NS,
        sched_deadline: 0,
        sched_period: 0,
    };
    let this_thread = 0;
    let no_flags = 0u32;
    // SAFETY: the kernel reads `size` bytes of `attributes`, which outlives the call, and writes
    // nothing.
    let _ = unsafe {
        libc::syscall(
            libc::SYS_sched_setattr,
            this_thread,
            &raw const attributes,
            no_flags,
        )
    };
}

/// The most threads of [`on_all_cores`]. Their stacks count against `ulimit -v`.
const MAX_CORES: u64 = 32;

/// Runs `work` on one thread per core, including the caller's, but on at most `max_threads`.
pub(crate) fn on_all_cores<E: Send>(
    max_threads: u64,
    work: impl Fn() -> Result<(), E> + Sync,
) -> Result<(), E> {
    if max_threads <= 1 {
        return work();
    }
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    std::thread::scope(|scope| {
        let mut helpers = Vec::new();
        for _ in 1..cores.min(max_threads).min(MAX_CORES) {
            // If a thread fails to spawn, the others do its share.
            let thread = Builder::new()
                .name("populate".to_owned())
                .stack_size(256 << 10);
            helpers.extend(thread.spawn_scoped(scope, &work));
        }
        work()?;
        for helper in helpers {
            helper.join().expect("populating does not panic")?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use mcomp_test_support::skip::skip;

    use super::*;

    #[test]
    fn steps_run_in_order_until_one_has_a_result() {
        let mut count = 0;
        for bytes in [0, MIN_BYTES] {
            let last = in_background(bytes, || {
                count += 1;
                if count % 5 == 0 {
                    ControlFlow::Break(count)
                } else {
                    ControlFlow::Continue(())
                }
            });
            assert_eq!(last, count);
        }
        assert_eq!(count, 10);
    }

    #[test]
    fn starved_work_continues_at_normal_priority() {
        let priority = || {
            rustix::process::getpriority_process(None).expect("a thread can read its own priority")
        };
        let usual = priority();
        let low = (usual + NICE).min(19);
        // The thread first waits only briefly, then competes with other background threads, and
        // finally with a busy thread of normal priority.
        let mut times_ms = [(0, 100), (30, 300), (30, 900)].into_iter();
        let schedstat = || {
            let (ran, waited) = times_ms.next().expect("a starved thread exits");
            format!("{} {} 7\n", ran * 1_000_000, waited * 1_000_000)
        };
        let mut priorities = Vec::new();
        in_background_with(MIN_BYTES, schedstat, || {
            priorities.push(priority());
            if priorities.len() == 4 {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        assert_eq!(priorities, [low, low, usual, usual]);
    }

    /// Otherwise every thread would count as starved, and no work would run at low priority.
    #[test]
    fn scheduler_statistics_are_readable() {
        if !fs::exists("/proc/self/schedstat").unwrap() {
            return skip("this kernel provides no scheduler statistics");
        }
        let schedstat = read_schedstat();
        let numbers = schedstat
            .split_whitespace()
            .map_while(|number| number.parse::<u64>().ok());
        assert!(numbers.count() >= 2, "{schedstat:?}");
    }

    #[test]
    fn only_the_calling_thread_gets_a_lower_priority() {
        let nice_of_a_thread = |steps_back: bool| {
            let thread = std::thread::spawn(move || {
                if steps_back {
                    lower_priority();
                }
                rustix::process::getpriority_process(None)
                    .expect("a thread can read its own priority")
            });
            thread.join().expect("no panic")
        };
        let usual = nice_of_a_thread(false);
        assert_eq!(nice_of_a_thread(true), (usual + NICE).min(19));
        assert_eq!(nice_of_a_thread(false), usual);
    }
}
