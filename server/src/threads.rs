//! Spawns a server's threads, and pools the ones that serve connections.
//!
//! Every connection has a thread to itself. We reuse idle threads because starting one costs as
//! much as dozens of small requests.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mcomp_process::{check_addresses, name_limit};
use parking_lot::{Condvar, Mutex};

/// The stack size of a server's threads. The deepest call path keeps a copy of one block on the
/// stack.
pub const STACK_BYTES: usize = 256 << 10;

/// The maximum number of idle threads. Any further threads exit when their connection closes.
const MAX_IDLE: usize = 8;
/// How long a thread stays idle before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The addresses that connections' threads must leave free under `ulimit -v`. We can reject a
/// connection, whereas a failed allocation would abort the server.
const SPARE_ADDRESS_BYTES: u64 = 32 << 20;

/// A function that spawns a named thread. Tests substitute their own to simulate a machine that has
/// run out of threads.
pub(crate) type SpawnThread = fn(&str, Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>>;

/// A closure that serves one connection until it closes.
type Job = Box<dyn FnOnce() + Send>;

pub(crate) fn spawn(name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES)
        .spawn(work)
        .map_err(name_limit)
}

/// The threads that serve a server's connections.
pub(crate) struct ThreadPool {
    spawn: SpawnThread,
    idle_timeout: Duration,
    /// The idle threads and their jobs. No other lock is acquired while this one is held.
    state: Mutex<ThreadPoolState>,
    /// Signalled when a job is queued, and at shutdown.
    changed: Condvar,
}

#[derive(Default)]
struct ThreadPoolState {
    /// The number of waiting threads, including those that are about to pick up a queued job.
    idle: usize,
    /// Jobs that are about to be picked up. There are never more than `idle`, so a new connection
    /// never has to wait for another one to close.
    jobs: VecDeque<Job>,
    /// The most threads that we have had at once.
    peak: usize,
    is_shut_down: bool,
}

impl ThreadPool {
    pub(crate) fn new(spawn: SpawnThread) -> Arc<ThreadPool> {
        ThreadPool::with_idle_timeout(spawn, IDLE_TIMEOUT)
    }

    fn with_idle_timeout(spawn: SpawnThread, idle_timeout: Duration) -> Arc<ThreadPool> {
        Arc::new(ThreadPool {
            spawn,
            idle_timeout,
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// Runs a job immediately, on an idle thread if there is one and otherwise on a new thread.
    /// Fails if no thread can be spawned.
    pub(crate) fn serve(self: &Arc<ThreadPool>, job: Job) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.idle > state.jobs.len() {
            state.jobs.push_back(job);
            drop(state);
            self.changed.notify_one();
            return Ok(());
        }
        // Each thread holds a reference to the pool. Up to the earlier peak we don't check, because
        // glibc keeps the stacks of ended threads mapped for reuse.
        let threads = Arc::strong_count(self);
        if threads > state.peak {
            check_addresses(SPARE_ADDRESS_BYTES)?;
            state.peak = threads;
        }
        drop(state);
        let pool = Arc::clone(self);
        (self.spawn)("conn", Box::new(move || pool.run_worker(job))).map(drop)
    }

    /// Makes the idle threads exit now, and the others when their connections close.
    pub(crate) fn shut_down(&self) {
        self.state.lock().is_shut_down = true;
        self.changed.notify_all();
    }

    /// A pool thread's main loop. If a job panics, the thread exits.
    fn run_worker(&self, first: Job) {
        let mut next = Some(first);
        while let Some(job) = next {
            job();
            next = self.wait();
        }
    }

    fn wait(&self) -> Option<Job> {
        let mut state = self.state.lock();
        if state.is_shut_down || state.idle == MAX_IDLE {
            return None;
        }
        state.idle += 1;
        let deadline = Instant::now() + self.idle_timeout;
        while state.jobs.is_empty() && !state.is_shut_down {
            if self.changed.wait_until(&mut state, deadline).timed_out() {
                break;
            }
        }
        state.idle -= 1;
        state.jobs.pop_front()
    }
}

impl fmt::Debug for ThreadPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ThreadPool")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::mpsc::channel;
    use std::thread::{ThreadId, current};

    use mcomp_test_support::wait::wait_until;

    use super::*;

    /// A pool whose idle threads don't exit until it is shut down.
    fn patient_pool() -> Arc<ThreadPool> {
        ThreadPool::with_idle_timeout(spawn, Duration::from_secs(3600))
    }

    fn wait_for_idle(pool: &ThreadPool, count: usize) {
        wait_until("the threads are idle", || pool.state.lock().idle == count);
    }

    #[test]
    fn successive_connections_share_a_thread() {
        let pool = patient_pool();
        let (sender, ids) = channel();
        let threads: Vec<ThreadId> = (0..3)
            .map(|_| {
                let sender = sender.clone();
                pool.serve(Box::new(move || sender.send(current().id()).unwrap()))
                    .unwrap();
                // A woken thread counts as idle until it runs, so first wait for its message.
                let thread = ids.recv().unwrap();
                wait_for_idle(&pool, 1);
                thread
            })
            .collect();
        assert_eq!(threads, [threads[0]; 3]);
        pool.shut_down();
        // Each thread holds a reference to the pool until it ends.
        wait_until("the thread has exited", || Arc::strong_count(&pool) == 1);
    }

    /// Each connection ends only when all are served, and some threads are idle when they arrive.
    #[test]
    fn no_connection_waits_for_another_to_end() {
        let pool = patient_pool();
        for count in [MAX_IDLE / 2, 4 * MAX_IDLE] {
            let all = Arc::new(Barrier::new(count + 1));
            for _ in 0..count {
                let all = Arc::clone(&all);
                let wait = move || {
                    all.wait();
                };
                pool.serve(Box::new(wait)).unwrap();
            }
            all.wait();
            wait_for_idle(&pool, count.min(MAX_IDLE));
        }
        pool.shut_down();
    }
}
