//! Connections for metadata requests, and threads that wait until allocated memory is ready.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use mcomp_net::Cancellation;
use mcomp_wire::limits;

use crate::Error;
use crate::lock::{Condvar, Mutex};
use crate::transport::connection::SessionConnection;

/// Time after which a waiting thread looks at the queue without a notification.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of idle connections.
const MAX_IDLE: usize = 256;

/// Connections for commands, queries and waits, apart from those for memory.
#[derive(Debug)]
pub(crate) struct MetadataPool {
    /// Guards the idle connections, each with its server. A leaf lock, not held during IO.
    idle: Mutex<Vec<(u32, SessionConnection)>>,
    /// Server to ask first: the leader, if it is known. Relaxed, because any server can reply.
    pub(crate) preferred: AtomicU32,
    /// For each possible server: threads that wait until allocated memory is ready there.
    pub(crate) ready: Vec<SingleFlight>,
    /// The session of mappings, while there are any. It is weak, and its type is unknown here,
    /// because a session keeps its cluster. A leaf lock.
    pub(crate) reference_session: Mutex<Option<Weak<dyn Any + Send + Sync>>>,
}

impl Default for MetadataPool {
    fn default() -> MetadataPool {
        MetadataPool {
            idle: Mutex::default(),
            preferred: AtomicU32::new(0),
            ready: (0..limits::MAX_SERVERS)
                .map(|_| SingleFlight::new())
                .collect(),
            reference_session: Mutex::default(),
        }
    }
}

impl MetadataPool {
    /// After a fork, closes this process's copies of the idle connections.
    pub(crate) fn close_copies(&self) {
        if let Some(mut idle) = self.idle.try_lock() {
            idle.clear();
        }
    }

    /// Takes an idle connection to `server`, if there is one. Discards a stale one.
    ///
    /// Heartbeats use these connections between the calls of the program, so
    /// [`SessionConnection::begin_call`] does not apply.
    pub(crate) fn take(&self, server: u32) -> Option<SessionConnection> {
        let mut idle = self.idle.lock();
        let at = idle.iter().position(|(of, _)| *of == server)?;
        let (_, connection) = idle.swap_remove(at);
        drop(idle);
        (!connection.is_stale()).then_some(connection)
    }

    /// Returns a connection for later requests.
    pub(crate) fn put(&self, server: u32, mut connection: SessionConnection) {
        connection.mark_idle();
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE {
            idle.push((server, connection));
        }
    }
}

/// Joins the requests of threads that wait for log entries on one server: one thread asks for all
/// of them.
#[derive(Debug)]
pub(crate) struct SingleFlight {
    /// Guards the waiting threads. A leaf lock, not held during the request.
    queue: Mutex<WaitQueue>,
    request_ended: Condvar,
}

#[derive(Debug, Default)]
struct WaitQueue {
    /// Whether a request is in progress.
    is_asking: bool,
    last_ticket: u64,
    waiting: BTreeMap<u64, AppliedWaiter>,
}

#[derive(Debug)]
struct AppliedWaiter {
    /// Log entry that the server must have applied.
    index: u64,
    /// Result of a request that another thread made.
    result: Option<Result<(), Error>>,
}

impl SingleFlight {
    fn new() -> SingleFlight {
        SingleFlight {
            queue: Mutex::default(),
            request_ended: Condvar::new(),
        }
    }

    /// Waits until the server has applied the log entry at `index`.
    ///
    /// `ask` requests that for the given index, which may be later: a server that has applied an
    /// entry has applied all earlier ones.
    pub(crate) fn wait(
        &self,
        index: u64,
        cancellation: &Cancellation,
        ask: impl FnOnce(u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut queue = self.queue.lock();
        queue.last_ticket += 1;
        let ticket = queue.last_ticket;
        queue.waiting.insert(
            ticket,
            AppliedWaiter {
                index,
                result: None,
            },
        );
        while queue.is_asking {
            self.request_ended
                .wait_for(&mut queue, cancellation.step(MAX_WAIT));
            if let Some(result) = queue.take_result(ticket) {
                return result;
            }
            if let Err(cancelled) = cancellation.check() {
                queue.waiting.remove(&ticket);
                return Err(cancelled.into());
            }
        }
        queue.is_asking = true;
        let latest = queue
            .waiting
            .values()
            .map(|waiter| waiter.index)
            .max()
            .unwrap_or(index);
        drop(queue);
        let result = ask(latest);
        let mut queue = self.queue.lock();
        queue.is_asking = false;
        queue.waiting.remove(&ticket);
        // A cancelled request says nothing about the server, so another waiter repeats it.
        let is_for_all = !matches!(result, Err(Error::Cancelled(_)));
        // Waiters that have a result belong to the previous request and have not woken up yet.
        for waiter in queue.waiting.values_mut() {
            if is_for_all && waiter.result.is_none() && waiter.index <= latest {
                waiter.result = Some(result.clone());
            }
        }
        drop(queue);
        self.request_ended.notify_all();
        result
    }
}

impl WaitQueue {
    fn take_result(&mut self, ticket: u64) -> Option<Result<(), Error>> {
        let result = self.waiting.get_mut(&ticket)?.result.take()?;
        self.waiting.remove(&ticket);
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
    use std::sync::mpsc::channel;

    use mcomp_test_support::stop::StopOnDrop;

    use super::*;

    /// The first request is for one thread, and lasts until all others wait. The second request is
    /// for all of them.
    #[test]
    fn one_request_serves_all_waiting_threads() {
        const OTHERS: u64 = 20;
        let single_flight = SingleFlight::new();
        let requests = AtomicU64::new(0);
        let (begun, begins) = channel();
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let single_flight = &single_flight;
            let requests = &requests;
            let stop = &stop;
            let _stop = StopOnDrop(stop);
            scope.spawn(move || {
                let all_wait = || single_flight.queue.lock().waiting.len() as u64 == OTHERS + 1;
                single_flight.wait(5, &Cancellation::default(), |index| {
                    begun.send(index).unwrap();
                    while !all_wait() && !stop.load(SeqCst) {
                        std::thread::yield_now();
                    }
                    Err(Error::Usage("the first".to_owned()))
                })
            });
            assert_eq!(begins.recv(), Ok(5));
            let others: Vec<_> = (1..=OTHERS)
                .map(|index| {
                    scope.spawn(move || {
                        let _stop = StopOnDrop(stop);
                        single_flight.wait(index, &Cancellation::default(), |latest| {
                            requests.fetch_add(1, SeqCst);
                            assert_eq!(latest, OTHERS);
                            Ok(())
                        })
                    })
                })
                .collect();
            let results: Vec<_> = others
                .into_iter()
                .map(|other| other.join().unwrap())
                .collect();
            assert!(
                results[..5].iter().all(Result::is_err),
                "the first request covered entries up to 5"
            );
            assert!(results[5..].iter().all(Result::is_ok));
        });
        assert_eq!(requests.load(SeqCst), 1);
        assert!(single_flight.queue.lock().waiting.is_empty());
    }
}
