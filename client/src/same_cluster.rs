//! Check that all addresses of the client lead to one cluster.
//!
//! Two clusters can have the same name, and an mcomp.cfg can list servers of both. A server that lists the same addresses
//! as the client is one that the client means. For any other server, the client compares the cluster ids of all servers
//! before its first request. Servers that do not reply are left out. If one of them later names another cluster, all
//! servers must confirm that.

use std::convert::Infallible;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use mcomp_net::HelperThreads;
use mcomp_process::thread;
use mcomp_wire::control::{Welcome, address_checksum};

use crate::pool::{Pool, REPLICA_TIMEOUT};
use crate::{Error, Options};

/// Interval at which a thread looks whether the comparison of another one has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Result of the check. The atomics are relaxed: a thread that reads an old value compares the servers again.
#[derive(Debug)]
pub(crate) struct SameCluster {
    address_checksum: u32,
    /// Id of the cluster that has passed the check last, or 0.
    passed: AtomicU64,
    /// Whether a thread asks the servers. Others wait a while for its result, so that they do not all open connections.
    is_running: AtomicBool,
}

impl SameCluster {
    pub(crate) fn new(options: &Options) -> SameCluster {
        let address_checksum = address_checksum(&options.servers);
        SameCluster { address_checksum, passed: AtomicU64::new(0), is_running: AtomicBool::new(false) }
    }

    /// Fails if the server of `pool`, which has sent `welcome`, belongs to another cluster than one of `all`. Leaves the
    /// caller a part of its `timeout`.
    pub(crate) fn check(&self, pool: &Pool, welcome: &Welcome, all: &[Pool], timeout: Duration) -> Result<(), Error> {
        let Some(own) = welcome.cluster_id() else { return Ok(()) };
        if welcome.lists_addresses(self.address_checksum) {
            self.passed.store(own, Relaxed);
        }
        let timeout = REPLICA_TIMEOUT.min(timeout / 3);
        let wait_until = Instant::now() + timeout;
        while self.passed.load(Relaxed) != own {
            if self.is_running.swap(true, Relaxed) && Instant::now() < wait_until {
                pool.cancellation().sleep(POLL_INTERVAL)?;
                continue;
            }
            let compared = self.compare(pool, own, all, timeout).map(|()| self.passed.store(own, Relaxed));
            self.is_running.store(false, Relaxed);
            return compared;
        }
        Ok(())
    }

    /// Forgets the cluster, because the program accepts a new one.
    pub(crate) fn reset(&self) {
        self.passed.store(0, Relaxed);
    }

    fn compare(&self, pool: &Pool, own: u64, all: &[Pool], timeout: Duration) -> Result<(), Error> {
        let id_of = |other: &Pool| match other.label().server == pool.label().server {
            true => Ok(Some(own)),
            false => Ok(other.connect_without_session(timeout)?.handshake().welcome.cluster_id()),
        };
        let mut is_confirmed = true;
        for (other, id) in all.iter().zip(ask_all(all, id_of)) {
            match id {
                Ok(Some(id)) if id != own => return Err(pool.other_cluster_than(other)),
                Ok(Some(_)) => {}
                Err(cancelled @ Error::Cancelled(_)) => return Err(cancelled),
                Ok(None) | Err(_) => is_confirmed = false,
            }
        }
        let is_first = [0, own].contains(&self.passed.load(Relaxed));
        if is_first || is_confirmed { Ok(()) } else { Err(pool.label().stale_epoch()) }
    }
}

/// Calls `ask` for all servers at once, so that several dead servers cost no more time than one.
pub(crate) fn ask_all<T: Send>(pools: &[Pool], ask: impl Fn(&Pool) -> T + Sync) -> Vec<T> {
    let helpers = HelperThreads::new(pools[0].cancellation());
    let mut replies: Vec<Option<T>> = pools.iter().map(|_| None).collect();
    thread::scope(|scope| {
        let (end, running) = channel::<Infallible>();
        for (pool, reply) in pools.iter().zip(&mut replies) {
            let (helpers, end, ask) = (helpers.clone(), end.clone(), &ask);
            // If the system has no thread left, the caller's thread asks below.
            let _ = scope.spawn(c"mcomp-ask", move || {
                helpers.join();
                *reply = Some(ask(pool));
                drop(end);
            });
        }
        drop(end);
        helpers.receive(&running);
    });
    pools.iter().zip(replies).map(|(pool, reply)| reply.unwrap_or_else(|| ask(pool))).collect()
}
