//! Background work: threads with low priority that process whole segments for a snapshot.
//!
//! A snapshot copies, sends and writes up to all memory, which keeps all cores busy for a while.
//! With a low priority this hardly delays writers: their p99 is 2 to 3 times that without a
//! snapshot, instead of 12 to 14 times. The threads that make the cut keep their priority, because
//! replies are withheld until they have finished.
//!
//! On a machine without idle time, work of low priority would never end. So a starved thread
//! continues at normal priority.

use std::fs;
use std::mem::size_of;
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::thread::{Builder, scope};
use std::time::Duration;

/// Nice value. On the same core, a thread of normal priority gets about thirty times as much time.
const NICE: i32 = 15;

/// Requested time slice, longer than the default of at most 3 ms.
///
/// A thread that wakes up interrupts a running thread only if its own slice is shorter. Otherwise
/// it waits for up to a tick of the clock, 4 ms with 250 ticks a second. Linux uses the requested
/// slice since version 6.12.
const SLICE_NS: u64 = 5_000_000;

/// Bytes that a background thread should move in one system call.
///
/// Most server kernels finish a system call before another thread gets the core. To send, receive
/// or write a megabyte takes about a quarter of a millisecond.
pub const STEP_BYTES: usize = 64 << 10;

/// Minimum total time that a thread has waited for a core before it counts as starved.
const MIN_WAIT: Duration = Duration::from_millis(200);

/// Work on less memory takes a few milliseconds, and keeps its priority.
const MIN_BYTES: u64 = 16 << 20;

/// Maximum ratio of waiting to running before a thread counts as starved. Background threads also
/// wait for each other, up to ten times as long as they run if a master and three servers share two
/// cores. One busy thread of normal priority makes them wait thirty times as long.
const MAX_WAIT_RATIO: u32 = 20;

/// Calls `step` until it returns a result, in a thread of low priority. All steps together process
/// `bytes` of memory.
///
/// A thread cannot raise its priority again, so the steps need a thread of their own. If that
/// thread is starved, the caller continues with the next step.
pub fn in_background<T: Send>(bytes: u64, mut step: impl FnMut() -> ControlFlow<T> + Send) -> T {
    if bytes >= MIN_BYTES
        && let Some(done) = run_at_low_priority(&mut step)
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
fn run_at_low_priority<T: Send>(mut step: impl FnMut() -> ControlFlow<T> + Send) -> Option<T> {
    let steps = move || {
        step_back();
        while !is_starved() {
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

/// Whether the calling thread gets almost no time on a core. Without statistics from the kernel,
/// the result is `true`.
fn is_starved() -> bool {
    // Nanoseconds on a core, and nanoseconds in the run queue.
    let times = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let mut times = times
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

/// Lowers the priority of the calling thread, for ever. Other threads keep theirs, see
/// `sched_setattr(2)`.
pub fn step_back() {
    // A sandbox may forbid these calls. Then the thread keeps its priority.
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

#[cfg(test)]
mod tests {
    use std::hint::spin_loop;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use mcomp_test_support::stop::StopOnDrop;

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

    /// Busy threads of normal priority use all cores, and the work still ends.
    #[test]
    fn starved_work_continues_at_normal_priority() {
        let priority = || {
            rustix::process::getpriority_process(None).expect("a thread can read its own priority")
        };
        let usual = priority();
        let mut began_lower = false;
        let is_done = AtomicBool::new(false);
        scope(|scope| {
            let _stop = StopOnDrop(&is_done);
            for _ in 0..4 * std::thread::available_parallelism().map_or(1, usize::from) {
                scope.spawn(|| {
                    while !is_done.load(Relaxed) {
                        spin_loop();
                    }
                });
            }
            // The thread can be starved before its first step. Such an attempt shows nothing.
            for _ in 0..50 {
                in_background(MIN_BYTES, || {
                    began_lower |= priority() > usual;
                    for _ in 0..10_000 {
                        spin_loop();
                    }
                    if priority() == usual {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                });
                if began_lower {
                    break;
                }
            }
        });
        assert!(began_lower, "the work began at normal priority");
    }

    #[test]
    fn only_the_calling_thread_gets_a_lower_priority() {
        let nice_of_a_thread = |steps_back: bool| {
            let thread = std::thread::spawn(move || {
                if steps_back {
                    step_back();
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
