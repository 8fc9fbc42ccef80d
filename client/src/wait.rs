//! Waiting for the change of a word, across machines.
//!
//! The value always comes from an ordinary read. The request WAIT only fills the time between two reads. So a lost
//! notification or a failed WAIT costs time, and never a wrong result.

use std::time::{Duration, Instant};

use mcomp_wire::control::{self, Notify, Wait};
use mcomp_wire::{Kind, ServerRange, limits};

use crate::pool::REPLICA_TIMEOUT;
use crate::request::OutgoingRequest;
use crate::{Cluster, Error};

/// Time between two reads while no server executes WAIT, for example at its limit of connections.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Cluster {
    /// Waits until the 8 bytes at `addr` differ from `seen`, and returns their value. Returns `None` after `timeout`.
    ///
    /// This is a futex that spans machines. The writer changes the word by a call or through a mapping, and then calls
    /// [`Cluster::notify`]. A change without a notification is found within a second. A change that is undone before the next
    /// read is missed, so prefer words that only grow.
    ///
    /// ```no_run
    /// # fn f(cluster: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// // One program:
    /// let jobs = cluster.wait(4096, 0, std::time::Duration::MAX)?;
    /// // Another program:
    /// cluster.fetch_add(4096, 1)?;
    /// cluster.notify(4096)?;
    /// # Ok(()) }
    /// ```
    ///
    /// Each waiting thread has a connection in addition to [`Options::max_connections`](crate::Options::max_connections). The
    /// wait outlasts a server that is back within [`Options::timeout`](crate::Options::timeout).
    pub fn wait(&self, addr: u64, seen: u64, timeout: Duration) -> Result<Option<u64>, Error> {
        let cluster = self.pin_epoch()?;
        let place = cluster.locate_atomic(addr, 8)?;
        let (began, mut down_since) = (Instant::now(), None);
        loop {
            let left = timeout.saturating_sub(began.elapsed());
            let mut word = [0; 8];
            let slept = match cluster.read_at(addr, &mut word).map(|()| u64::from_le_bytes(word)) {
                Ok(value) if value != seen => return Ok(Some(value)),
                Ok(_) if left.is_zero() => return Ok(None),
                Ok(_) => {
                    down_since = None;
                    cluster.sleep_at_server(place, seen, left)
                }
                Err(error @ (Error::Unavailable(_) | Error::Busy(_))) if !left.is_zero() => {
                    if down_since.get_or_insert_with(Instant::now).elapsed() >= cluster.pool(place.server).timeout() {
                        return Err(error);
                    }
                    Err(error)
                }
                Err(error) => return Err(error),
            };
            match slept {
                Ok(()) => cluster.cancellation().check()?,
                Err(cancelled @ Error::Cancelled(_)) => return Err(cancelled),
                Err(_) => cluster.cancellation().sleep(left.min(POLL_INTERVAL))?,
            }
        }
    }

    /// Lets all callers of [`Cluster::wait`] for `addr` read the word again. Returns whether any of them was asleep.
    pub fn notify(&self, addr: u64) -> Result<bool, Error> {
        let ServerRange { server: home, addr, .. } = self.locate_atomic(addr, 8)?;
        let body = control::encode(&Notify { addr, generation: self.generation() });
        let request = OutgoingRequest::from_bytes(0, Kind::Notify, body, 1, false);
        self.call(home, request, |body| Ok(body == [1]))
    }

    /// Sends one WAIT to the server that also gets the notifications: the first replica that replies.
    fn sleep_at_server(&self, place: ServerRange, seen: u64, left: Duration) -> Result<(), Error> {
        let ServerRange { server: home, addr, .. } = place;
        let server = if self.replicas() > 1 { self.replicas_to_try(home)[0] } else { home };
        let sleep = left.min(Duration::from_millis(limits::MAX_SLEEP_MS));
        let wait =
            Wait { addr, seen, timeout_ms: sleep.as_nanos().div_ceil(1_000_000) as u64, generation: self.generation() };
        self.call_outside_pool(server, Kind::Wait, &control::encode(&wait), sleep + REPLICA_TIMEOUT)
    }
}
