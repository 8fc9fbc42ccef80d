//! Per-process state for metadata requests: a pool of connections, the queues in which threads wait
//! for a server to finish zeroing newly allocated memory, and the memory that is known to be ready.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use mcomp_net::Cancellation;
use mcomp_wire::control::AwaitApplied;
use mcomp_wire::limits;
use mcomp_wire::meta::Allocation;

use crate::Error;
use crate::lock::{Condvar, Mutex};
use crate::transport::connection::SessionConnection;

/// The longest time that a thread waits for a notification before it rechecks the queue anyway.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// The maximum number of idle connections that we keep, over all servers.
const MAX_IDLE: usize = 256;
/// How many [`ReadyPart`]s we remember before we start over. They take less than 1 MiB.
const MAX_READY_PARTS: usize = 1 << 14;

/// A server's reply that it has zeroed its part of an allocation.
///
/// The reply must have arrived on a pooled connection. Within one reconnect epoch, the pool rejects
/// a server whose memory was restored or lost, or that belongs to another cluster, so our reads and
/// writes can only reach the memory that the reply was about. A forked child remembers nothing.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReadyPart {
    reconnect_epoch: u32,
    generation: u64,
    /// The log entry that we waited for. An allocation keeps its generation when it grows or its
    /// lease is transferred, but then has to wait for a later entry.
    ready_at: u64,
    pub(crate) server: u32,
}

impl ReadyPart {
    pub(crate) fn new(reconnect_epoch: u32, allocation: &Allocation, server: u32) -> ReadyPart {
        ReadyPart {
            reconnect_epoch,
            generation: allocation.generation,
            ready_at: allocation.ready_at,
            server,
        }
    }
}

/// Connections for metadata commands, queries and WAIT requests. These requests can block for a
/// long time, so they don't share the connection pools for reads and writes.
#[derive(Debug)]
pub(crate) struct MetadataPool {
    /// The idle connections, each with its server's ID. We never acquire another lock or do IO
    /// while holding this lock.
    idle: Mutex<Vec<(u32, SessionConnection)>>,
    /// The server to send metadata requests to first: the Raft leader, if we know it. Relaxed is
    /// enough, because any other server can handle the request too.
    pub(crate) preferred: AtomicU32,
    /// Whether the servers take their memory on demand. We learn that with the first metadata
    /// request. Relaxed is enough, because it guards no other data.
    pub(crate) is_on_demand: AtomicBool,
    /// The threads that are waiting for a server to zero newly allocated memory, with one queue per
    /// possible server ID.
    pub(crate) ready: Vec<SingleFlight>,
    /// The memory that we needn't wait for again. We never acquire another lock while holding this
    /// one.
    ready_parts: Mutex<BTreeSet<ReadyPart>>,
    /// The metadata session in which this process's mappings register their references to
    /// allocations, as long as there are any mappings.
    ///
    /// The session owns a `Cluster`, which owns this pool. So the pointer is weak to avoid a
    /// reference cycle, and type-erased to avoid an import cycle. We never acquire another lock
    /// while holding this one.
    pub(crate) reference_session: Mutex<Option<Weak<dyn Any + Send + Sync>>>,
    /// Like `reference_session`, for the session in which our arrays lock their appends.
    pub(crate) append_session: Mutex<Option<Weak<dyn Any + Send + Sync>>>,
}

impl Default for MetadataPool {
    fn default() -> MetadataPool {
        MetadataPool {
            idle: Mutex::default(),
            preferred: AtomicU32::new(0),
            is_on_demand: AtomicBool::new(false),
            ready: (0..limits::MAX_SERVERS)
                .map(|_| SingleFlight::new())
                .collect(),
            ready_parts: Mutex::default(),
            reference_session: Mutex::default(),
            append_session: Mutex::default(),
        }
    }
}

impl MetadataPool {
    /// In a forked child, closes the idle connections inherited from the parent. The parent's own
    /// descriptors stay open.
    pub(crate) fn close_copies(&self) {
        if let Some(mut idle) = self.idle.try_lock() {
            idle.clear();
        }
    }

    pub(crate) fn is_ready(&self, part: &ReadyPart) -> bool {
        self.ready_parts.lock().contains(part)
    }

    pub(crate) fn remember_ready(&self, parts: Vec<ReadyPart>) {
        let mut ready_parts = self.ready_parts.lock();
        if ready_parts.len() >= MAX_READY_PARTS {
            ready_parts.clear();
        }
        ready_parts.extend(parts);
    }

    /// Removes an idle connection to `server` from the pool and returns it. Returns `None` if there
    /// is none, or if the one we find is no longer usable.
    ///
    /// We don't call [`SessionConnection::begin_call`], which checks the file descriptor just once
    /// per API call. Background heartbeats also use these connections, and the program could close
    /// the descriptor at any time during one.
    pub(crate) fn take(&self, server: u32) -> Option<SessionConnection> {
        let mut idle = self.idle.lock();
        let at = idle.iter().position(|(of, _)| *of == server)?;
        let (_, mut connection) = idle.swap_remove(at);
        drop(idle);
        (!connection.is_stale()).then_some(connection)
    }

    /// Closes the idle connections to `server`.
    pub(crate) fn close_idle(&self, server: u32) {
        let mut idle = self.idle.lock();
        let closed: Vec<_> = idle.extract_if(.., |(of, _)| *of == server).collect();
        drop(idle);
        drop(closed);
    }

    /// Puts a connection back into the pool for later requests, or drops it if the pool is full.
    pub(crate) fn put(&self, server: u32, mut connection: SessionConnection) {
        connection.mark_idle();
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE {
            idle.push((server, connection));
        }
    }
}

/// Coalesces the requests of threads that are waiting for one server to apply Raft log entries.
/// Only one thread sends a request at a time, on behalf of all of them.
#[derive(Debug)]
pub(crate) struct SingleFlight {
    /// The waiting threads. We never acquire another lock or send a request while holding this
    /// lock.
    queue: Mutex<WaitQueue>,
    request_ended: Condvar,
}

#[derive(Debug, Default)]
struct WaitQueue {
    /// Whether some thread is currently asking the server on behalf of the waiters.
    is_asking: bool,
    last_ticket: u64,
    waiting: BTreeMap<u64, AppliedWaiter>,
}

#[derive(Debug)]
struct AppliedWaiter {
    /// The index of the Raft log entry that this thread is waiting for the server to apply.
    index: u64,
    /// The addresses that this thread wants to use.
    ranges: Vec<Range<u64>>,
    /// The result for this waiter, once another thread's request has covered it.
    result: Option<Result<(), Error>>,
}

impl SingleFlight {
    fn new() -> SingleFlight {
        SingleFlight {
            queue: Mutex::default(),
            request_ended: Condvar::new(),
        }
    }

    /// Blocks until the server has applied the Raft log entries up to `index` to `ranges`.
    ///
    /// If no other thread asks on our behalf, we call `ask`, which must send the request and wait
    /// for its reply. The request has the highest index and the ranges of all waiting threads.
    pub(crate) fn wait(
        &self,
        index: u64,
        ranges: Vec<Range<u64>>,
        cancellation: &Cancellation,
        ask: impl FnOnce(AwaitApplied) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut queue = self.queue.lock();
        queue.last_ticket += 1;
        let ticket = queue.last_ticket;
        queue.waiting.insert(
            ticket,
            AppliedWaiter {
                index,
                ranges,
                result: None,
            },
        );
        while queue.is_asking {
            self.request_ended
                .wait_for(&mut queue, cancellation.max_wait(MAX_WAIT));
            if let Some(result) = queue.take_result(ticket) {
                return result;
            }
            if let Err(cancelled) = cancellation.check() {
                queue.waiting.remove(&ticket);
                return Err(cancelled.into());
            }
        }
        queue.is_asking = true;
        let last_covered = queue.last_ticket;
        let mut latest = index;
        let mut all_ranges = Vec::new();
        for waiter in queue.waiting.values() {
            latest = latest.max(waiter.index);
            all_ranges.extend_from_slice(&waiter.ranges);
        }
        drop(queue);
        let result = ask(AwaitApplied::within(latest, all_ranges));
        let mut queue = self.queue.lock();
        queue.is_asking = false;
        queue.waiting.remove(&ticket);
        // If our own call was cancelled, the result says nothing about the server. Don't share it,
        // so that another waiter sends the request again.
        let is_for_all = !matches!(result, Err(Error::Cancelled(_)));
        // Skip waiters that already have a result. The previous request answered them, and they
        // just haven't woken up yet.
        for (_, waiter) in queue.waiting.range_mut(..=last_covered) {
            if is_for_all && waiter.result.is_none() {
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
                single_flight.wait(5, Vec::new(), &Cancellation::default(), |request| {
                    begun.send(request.index).unwrap();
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
                        let ranges = std::iter::once(index..index + 1).collect();
                        single_flight.wait(index, ranges, &Cancellation::default(), |request| {
                            requests.fetch_add(1, SeqCst);
                            assert_eq!(request.index, OTHERS);
                            assert_eq!(request.within.unwrap().len() as u64, OTHERS);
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
                results.iter().all(Result::is_ok),
                "the first request had none of their ranges"
            );
        });
        assert_eq!(requests.load(SeqCst), 1);
        assert!(single_flight.queue.lock().waiting.is_empty());
    }
}
