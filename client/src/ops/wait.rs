//! Futex-like waiting for an 8-byte word to change, across machines.
//!
//! A WAIT request blocks on the server until its condition holds or it times out, and then returns
//! the word. The server applies the same checks to it as to a read. We in turn only send it over a
//! connection that reaches the same memory as our reads, and not, say, memory that has since been
//! restored from a snapshot.
//!
//! If a WAIT fails for any reason, we fall back to an ordinary read to get the value or the error.
//! So a lost wakeup or a failed WAIT only costs time, and never produces a wrong result.

use std::time::{Duration, Instant};

use mcomp_wire::control::{self, Notify, Until, Wait};
use mcomp_wire::timeouts::REPLICA_TIMEOUT;
use mcomp_wire::{Kind, ServerRange, limits};

use crate::transport::connection::SessionConnection;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error};

/// How often we poll the word with ordinary reads while WAIT requests fail, for example because the
/// server has reached its connection limit.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Cluster {
    /// Blocks until the `u64` at `addr` differs from `seen`, and returns its new value. Returns
    /// `None` if `timeout` expires first.
    ///
    /// This works like a futex across machines. Any call that changes the word wakes the waiters. A
    /// store through a mapping doesn't: follow it with [`Cluster::notify`], or the waiters can take
    /// up to a second to notice it. A waiter can miss a change that is quickly undone, so prefer
    /// counters that only grow. If the server is away, the call [waits for it](crate#outages) even
    /// beyond `timeout`, because only the server knows the answer.
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "wait", &ArraySpec::new(&[4096]))?;
    /// # let counters = array.handle();
    /// let producer = counters.clone();
    /// std::thread::spawn(move || producer.fetch_add(8, 1));
    /// let jobs = counters.wait(8, 0, std::time::Duration::MAX)?;
    /// assert_eq!(jobs, Some(1));
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    ///
    /// Waiting costs one round trip, plus one for each further second. Each waiting thread uses its
    /// own connection, which doesn't count towards
    /// [`Options::max_connections`](crate::Options::max_connections).
    pub fn wait(&self, addr: u64, seen: u64, timeout: Duration) -> Result<Option<u64>, Error> {
        let value = self.wait_until(addr, Until::Differs(seen), timeout)?;
        Ok((value != seen).then_some(value))
    }

    /// Like [`Cluster::wait`], but blocks until the `u64` at `addr` is at least `minimum`. The
    /// server evaluates the condition, so changes that stay below `minimum` send no message to the
    /// waiter.
    pub fn wait_at_least(
        &self,
        addr: u64,
        minimum: u64,
        timeout: Duration,
    ) -> Result<Option<u64>, Error> {
        let value = self.wait_until(addr, Until::AtLeast(minimum), timeout)?;
        Ok((value >= minimum).then_some(value))
    }

    /// Blocks until the `u64` at `addr` meets the condition `until`, and returns its value. If
    /// `timeout` expires first, returns the last value seen, so the caller must check the condition
    /// again.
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
        cluster.settle(pool)?;
        let left = || timeout.saturating_sub(began.elapsed());
        // Start with an ordinary read if the server is local, because that needs no message. We
        // also need one if this is our first contact with the server, to learn which memory the
        // WAIT connection must match.
        let mut must_read = pool.is_local() || !pool.is_epoch_checked() || timeout.is_zero();
        let mut has_failed = false;
        loop {
            if must_read {
                let value = cluster.read_word(addr)?;
                if until.is_met_by(value) || left().is_zero() {
                    return Ok(value);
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
                }
                Err(cancelled @ Error::Cancelled(_)) => return Err(cancelled),
                Err(_) => {
                    must_read = true;
                    has_failed = true;
                }
            }
            cluster.cancellation().check()?;
            // After a loss, the program that we are waiting for has probably failed.
            cluster.check_not_lost()?;
        }
    }

    /// Wakes all threads, on any machine, that are blocked in [`Cluster::wait`] on `addr`, so that
    /// they check the word again. Returns whether any thread was waiting.
    ///
    /// You only need this after a store through a mapping. All other writes wake the waiters
    /// automatically.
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

    pub(crate) fn read_word(&self, addr: u64) -> Result<u64, Error> {
        let mut word = [0; 8];
        self.read_at(addr, &mut word)?;
        Ok(u64::from_le_bytes(word))
    }

    /// Sends one WAIT request, which blocks on the server for up to a second, and returns the
    /// word's value. With replication, we send it to the first responsive replica, because
    /// notifications go there too.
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
        let mut connection = self.connection_for_wait(server, sleep + REPLICA_TIMEOUT.get())?;
        let value = connection.control(
            Kind::Wait,
            control::encode(&wait),
            Instant::now() + sleep + REPLICA_TIMEOUT.get(),
        );
        if connection.is_reusable() {
            self.metadata_pool().put(server, connection);
        }
        self.check_epoch(reconnect_epoch)?;
        value.map_err(|error| self.pool(server).label().no_reply(error, false, sleep))
    }

    /// Returns a connection for a WAIT request. It comes from outside the server's regular pool, so
    /// that waiting threads can't exhaust that pool.
    ///
    /// Fails if the connection reaches different memory than the pooled ones, for example after a
    /// restore from a snapshot.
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
