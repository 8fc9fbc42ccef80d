//! Waiting for the change of a word, across machines.
//!
//! The request WAIT sleeps at a server, and returns the word. The server checks it like a read, and
//! the client accepts it only from a connection to the memory that its reads use. After any failure
//! of WAIT, an ordinary read gives the value or the error. So a lost wake or a failed WAIT costs
//! time, and never a wrong result.

use std::time::{Duration, Instant};

use mcomp_wire::control::{self, Notify, Until, Wait};
use mcomp_wire::{Kind, ServerRange, limits};

use crate::transport::connection::SessionConnection;
use crate::transport::pool::REPLICA_TIMEOUT;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error};

/// Time between two reads while no server executes WAIT, for example at its limit of connections.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Cluster {
    /// Waits until the 8 bytes at `addr` differ from `seen`, and returns their value. Returns
    /// `None` after `timeout`.
    ///
    /// This is a futex that spans machines. Each call that changes the word ends the wait. A store
    /// through a mapping needs [`Cluster::notify`], or is found within a second. A change that is
    /// undone at once may be missed, so prefer words that only grow. A wait costs one round trip
    /// for each second that it begins.
    ///
    /// ```no_run
    /// # fn f(cluster: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// // One program:
    /// let jobs = cluster.wait(4096, 0, std::time::Duration::MAX)?;
    /// // Another program:
    /// cluster.fetch_add(4096, 1)?;
    /// # Ok(()) }
    /// ```
    ///
    /// Each waiting thread has a connection in addition to
    /// [`Options::max_connections`](crate::Options::max_connections). The wait outlasts a server
    /// that is back within [`Options::timeout`](crate::Options::timeout).
    pub fn wait(&self, addr: u64, seen: u64, timeout: Duration) -> Result<Option<u64>, Error> {
        let value = self.wait_until(addr, Until::Differs(seen), timeout)?;
        Ok((value != seen).then_some(value))
    }

    /// Like [`Cluster::wait`], until the word is at least `minimum`. Smaller changes cost no
    /// message.
    pub fn wait_at_least(
        &self,
        addr: u64,
        minimum: u64,
        timeout: Duration,
    ) -> Result<Option<u64>, Error> {
        let value = self.wait_until(addr, Until::AtLeast(minimum), timeout)?;
        Ok((value >= minimum).then_some(value))
    }

    /// Returns the first value that meets the condition, or the value after `timeout`.
    pub(crate) fn wait_until(
        &self,
        addr: u64,
        until: Until,
        timeout: Duration,
    ) -> Result<u64, Error> {
        let cluster = self.pin_epoch()?;
        let place = cluster.locate_atomic(addr, 8)?;
        let pool = cluster.pool(place.server);
        let began = Instant::now();
        let mut down_since = None;
        let left = || timeout.saturating_sub(began.elapsed());
        // A segment on this machine has the word without a message. The first read also identifies
        // the memory.
        let mut must_read = pool.is_local() || !pool.is_epoch_checked() || timeout.is_zero();
        let mut has_failed = false;
        loop {
            if must_read {
                match cluster.read_word(addr) {
                    Ok(value) if until.is_met_by(value) || left().is_zero() => return Ok(value),
                    Ok(_) => down_since = None,
                    Err(error @ (Error::Unavailable(_) | Error::Busy(_))) => {
                        let since = *down_since.get_or_insert_with(Instant::now);
                        if left().is_zero() || since.elapsed() >= pool.timeout() {
                            return Err(error);
                        }
                    }
                    Err(error) => return Err(error),
                }
            }
            if has_failed {
                cluster.cancellation().sleep(left().min(POLL_INTERVAL))?;
            }
            match cluster.sleep_at_server(place, until, left()) {
                Ok(value) if until.is_met_by(value) || left().is_zero() => return Ok(value),
                Ok(_) => {
                    must_read = false;
                    has_failed = false;
                    down_since = None;
                }
                Err(cancelled @ Error::Cancelled(_)) => return Err(cancelled),
                Err(_) => {
                    must_read = true;
                    has_failed = true;
                }
            }
            cluster.cancellation().check()?;
        }
    }

    /// Lets all callers of [`Cluster::wait`] for `addr` read the word again, after a store through
    /// a mapping. Returns whether any of them was asleep.
    pub fn notify(&self, addr: u64) -> Result<bool, Error> {
        let ServerRange {
            server: home, addr, ..
        } = self.locate_atomic(addr, 8)?;
        let body = control::encode(&Notify {
            addr,
            generation: self.generation(),
        });
        let request = OutgoingRequest::from_bytes(0, Kind::Notify, body, 1, false);
        self.call(home, request, |body| Ok(body == [1]))
    }

    fn read_word(&self, addr: u64) -> Result<u64, Error> {
        let mut word = [0; 8];
        self.read_at(addr, &mut word)?;
        Ok(u64::from_le_bytes(word))
    }

    /// Sends one WAIT to the server that also gets the notifications: the first replica that
    /// replies.
    fn sleep_at_server(
        &self,
        place: ServerRange,
        until: Until,
        left: Duration,
    ) -> Result<u64, Error> {
        let ServerRange {
            server: home, addr, ..
        } = place;
        let server = if self.replicas() > 1 {
            self.replicas_to_try(home)?[0]
        } else {
            home
        };
        let sleep = left.min(Duration::from_millis(limits::MAX_SLEEP_MS));
        let timeout_ms = sleep.as_nanos().div_ceil(1_000_000) as u64;
        let wait = Wait {
            addr,
            until,
            timeout_ms,
            generation: self.generation(),
            fence: self.fence(),
        };
        let reconnect_epoch = self.reconnect_epoch()?;
        let mut connection = self.connection_for_wait(server, sleep + REPLICA_TIMEOUT)?;
        let value = connection.control(
            Kind::Wait,
            control::encode(&wait),
            Instant::now() + sleep + REPLICA_TIMEOUT,
        );
        if connection.is_reusable() {
            self.metadata_pool().put(server, connection);
        }
        self.check_epoch(reconnect_epoch)?;
        value.map_err(|error| self.pool(server).label().no_reply(error, false, sleep))
    }

    /// A connection outside the pool, to the same memory as the connections of the pool.
    fn connection_for_wait(
        &self,
        server: u32,
        timeout: Duration,
    ) -> Result<SessionConnection, Error> {
        let pool = self.pool(server);
        while let Some(idle) = self.metadata_pool().take(server) {
            if pool.has_memory_of(&idle) {
                return Ok(idle);
            }
        }
        let connection = pool.dedicated_within(timeout)?;
        if pool.has_memory_of(&connection) {
            Ok(connection)
        } else {
            Err(pool.label().stale_epoch())
        }
    }
}
