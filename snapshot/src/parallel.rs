//! Runs bulk work on several threads, while the calling thread reports its progress.
//!
//! If a thread can't be started, the calling thread does that work itself, which is merely slower.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::{Builder, available_parallelism, scope};
use std::time::Duration;

use mcomp_config::Config;
use mcomp_process::free_addresses;
use mcomp_shm::{SnapshotBudget, free_memory, in_background, segment_owner};
use parking_lot::Mutex;

/// How often we report the progress of long work.
pub(crate) const REPORT_EVERY: Duration = Duration::from_millis(100);

/// How many threads share one machine's part of a snapshot while programs are running.
const BACKGROUND_THREADS: usize = 4;
/// A thread needs only a few MiB, but several snapshot processes can share the machine.
const FREE_BYTES_PER_THREAD: u64 = 64 << 20;
/// The threads take less than half of a [`BufferBudget`], which leaves the rest for the queues.
const BUDGET_PER_THREAD: u64 = 8 << 20;

/// How much of the machine some work is allowed to use.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effort {
    /// This many threads at normal priority.
    Threads(usize),
    /// Threads that yield to other programs, for work on `bytes` in total.
    Background { threads: usize, bytes: u64 },
}

impl Effort {
    /// Returns all `threads` if the work is urgent, and otherwise a few in the background.
    pub(crate) fn for_snapshot(is_urgent: bool, bytes: u64, threads: usize) -> Effort {
        if is_urgent {
            return Effort::Threads(threads);
        }
        let threads = threads.min(BACKGROUND_THREADS);
        Effort::Background { threads, bytes }
    }

    pub(crate) fn threads(self) -> usize {
        match self {
            Effort::Threads(threads) | Effort::Background { threads, .. } => threads,
        }
    }

    /// Calls `step` at this effort's priority until it breaks.
    pub(crate) fn repeat<T: Send>(self, step: impl FnMut() -> ControlFlow<T> + Send) -> T {
        match self {
            Effort::Threads(_) => in_background(0, step),
            Effort::Background { bytes, .. } => in_background(bytes, step),
        }
    }
}

/// The bytes that this snapshot process can use for buffers. However few that are, it still gets
/// one buffer of each kind, because a cluster that has filled its machine must be able to save.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BufferBudget(pub(crate) u64);

impl BufferBudget {
    /// Divides a job's [`SnapshotBudget`] among this machine's snapshot processes. A permanent
    /// cluster's processes share half of the free memory.
    pub(crate) fn measure(config: &Config, is_urgent: bool) -> BufferBudget {
        let of_machine = if config.is_scratch() {
            SnapshotBudget::measure(config.name(), config.n()).map(|budget| {
                if is_urgent {
                    budget.urgent_buffer_bytes
                } else {
                    budget.buffer_bytes
                }
            })
        } else {
            free_memory().map(|free| free / 2)
        };
        let local = (0..config.n()).filter(|id| segment_owner(config.name(), *id).is_some());
        let share = of_machine.unwrap_or(u64::MAX) / local.count().max(1) as u64;
        BufferBudget(share.min(free_addresses().unwrap_or(u64::MAX) / 2))
    }

    /// Returns how many times `bytes` fit into the budget, but at least 1.
    pub(crate) fn affords(self, bytes: u64) -> usize {
        (self.0 / bytes).max(1) as usize
    }

    /// Returns how many threads can copy or check a snapshot.
    pub(crate) fn threads(self) -> usize {
        cores().min(self.affords(BUDGET_PER_THREAD))
    }
}

/// Returns how many threads can work at once. A small container can see all cores of a large host,
/// and their buffers must not exhaust its memory.
pub(crate) fn cores() -> usize {
    let cores = available_parallelism().map_or(1, usize::from);
    let free = free_memory().into_iter().chain(free_addresses()).min();
    cores.min((free.unwrap_or(u64::MAX) / FREE_BYTES_PER_THREAD).max(1) as usize)
}

/// Calls `work` for each item, along with a state that belongs to the thread, such as a buffer.
/// No item is started after an error. Returns the error of the first item that has failed.
pub(crate) fn for_each<T: Sync, S: Default + Send, E: Send>(
    items: &[T],
    effort: Effort,
    work: impl Fn(&T, &mut S) -> Result<(), E> + Sync,
) -> Result<(), E> {
    // Relaxed ordering suffices, because `fetch_add` returns each index only once.
    let next = AtomicUsize::new(0);
    let errors = Mutex::new(Vec::new());
    let run = || {
        let mut state = S::default();
        effort.repeat(|| {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(index) else {
                return ControlFlow::Break(());
            };
            if let Err(error) = work(item, &mut state) {
                next.store(items.len(), Ordering::Relaxed);
                errors.lock().push((index, error));
            }
            ControlFlow::Continue(())
        })
    };
    scope(|scope| {
        for _ in 1..effort.threads().min(items.len()) {
            let _ = Builder::new().name("bulk".into()).spawn_scoped(scope, run);
        }
        run();
    });
    let errors = errors.into_inner().into_iter();
    match errors.min_by_key(|(index, _)| *index) {
        Some((_, error)) => Err(error),
        None => Ok(()),
    }
}

/// Runs `work` on another thread, and meanwhile calls `report` at intervals of [`REPORT_EVERY`].
pub(crate) fn with_reports<T: Send>(
    work: impl FnOnce() -> T + Send,
    mut report: impl FnMut(),
) -> T {
    let mut work = Some(work);
    let mut run = || work.take().expect("the work runs once")();
    let result = scope(|scope| {
        let (sender, results) = channel();
        let run = &mut run;
        let _ = Builder::new()
            .name("bulk".into())
            .spawn_scoped(scope, move || sender.send(run()));
        loop {
            match results.recv_timeout(REPORT_EVERY) {
                Err(RecvTimeoutError::Timeout) => report(),
                received => return received.ok(),
            }
        }
    });
    result.unwrap_or_else(run)
}
