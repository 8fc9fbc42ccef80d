//! Threads of a server. Connections share a pool.
//!
//! Idle threads of the pool are reused, because starting one costs as much as dozens of small
//! requests.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Stack of each thread of a server. The deepest path has a copy of one block on it.
pub const STACK_BYTES: usize = 256 << 10;

/// Maximum number of idle threads. Further threads end with their connection.
const MAX_IDLE: usize = 8;
/// Time after which an idle thread ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Function that starts a thread with a name. Tests replace it to simulate a machine without free
/// threads.
pub(crate) type SpawnThread = fn(&str, Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>>;

/// Serves one connection until it ends.
type Job = Box<dyn FnOnce() + Send>;

pub(crate) fn spawn(name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES)
        .spawn(work)
}

/// Threads for the connections of a server.
pub(crate) struct ThreadPool {
    spawn: SpawnThread,
    /// Guards the idle threads and their jobs. No other lock is taken under it.
    state: Mutex<ThreadPoolState>,
    /// Signalled for a new job and at the shutdown.
    changed: Condvar,
}

#[derive(Default)]
struct ThreadPoolState {
    /// Waiting threads, including those that a job in `jobs` is about to wake.
    idle: usize,
    /// At most `idle` jobs, so no connection waits for another one to end.
    jobs: VecDeque<Job>,
    is_shut_down: bool,
}

impl ThreadPool {
    pub(crate) fn new(spawn: SpawnThread) -> Arc<ThreadPool> {
        Arc::new(ThreadPool {
            spawn,
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// Runs a job at once, on an idle thread or else on a new one. Fails if no thread can be
    /// started.
    pub(crate) fn serve(self: &Arc<ThreadPool>, job: Job) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.idle > state.jobs.len() {
            state.jobs.push_back(job);
            drop(state);
            self.changed.notify_one();
            return Ok(());
        }
        drop(state);
        let pool = Arc::clone(self);
        (self.spawn)("conn", Box::new(move || pool.run_worker(job))).map(drop)
    }

    /// Ends idle threads now, and the others when their connection ends.
    pub(crate) fn shut_down(&self) {
        self.state.lock().is_shut_down = true;
        self.changed.notify_all();
    }

    /// Main function of a thread. A job that panics also ends it.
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
        let deadline = Instant::now() + IDLE_TIMEOUT;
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
    use std::thread::{ThreadId, current, yield_now};

    use super::*;

    fn wait_for_idle(pool: &ThreadPool, count: usize) {
        while pool.state.lock().idle != count {
            yield_now();
        }
    }

    #[test]
    fn successive_connections_share_a_thread() {
        let pool = ThreadPool::new(spawn);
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
        while Arc::strong_count(&pool) > 1 {
            yield_now();
        }
    }

    /// Each connection ends only when all are served, and some threads are idle when they arrive.
    #[test]
    fn no_connection_waits_for_another_to_end() {
        let pool = ThreadPool::new(spawn);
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
