//! Checks connections out of a pool, and returns them.
//!
//! On the fast path, a thread finds the connection from its previous call in the thread cache,
//! without locking. We only need the pool's lock to use the shared idle list, to open a connection,
//! to wait for one, or to hand one over to a waiting thread.
//!
//! Waiting threads have priority over new calls: a connection that is returned while threads are
//! waiting is reserved for one of them. Otherwise, a busy thread could keep grabbing it again
//! before the waiter wakes up.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use mcomp_net::CallError;
use mcomp_wire::control::features;
use mcomp_wire::timeouts::SLOW_REPLICA_TIMEOUT;
use mcomp_wire::{Kind, Status};
use uuid::Uuid;

use super::thread_cache::IdleConnection;
use super::{OpenError, Pool, PoolState};
use crate::Error;
use crate::lock::MutexGuard;
use crate::transport::connection::SessionConnection;
use crate::transport::outage::NOTICE_AFTER;

/// A connection that is checked out for one call. Dropping it returns the connection to the pool,
/// or closes it if it can't be reused.
#[derive(Debug)]
pub(crate) struct PooledConnection<'p> {
    pub(super) pool: &'p Pool,
    /// The reconnect epoch (the number of `Cluster::reconnect` calls) in which the call began.
    pub(super) reconnect_epoch: u32,
    /// The connection. This is only `None` while it is being opened, and during `drop`.
    pub(super) inner: Option<Box<IdleConnection>>,
}

/// How a call reconnects after its connection has broken or its server has moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reopen {
    /// Resume the session at the original address, even if the server has moved. Only the process
    /// there can know whether it executed our requests.
    SameProcess,
    /// Resume the session at the server's current address.
    SameSession,
    /// Start a new session at the server's current address.
    NewSession,
}

/// What the pool grants to a call that needs a connection.
enum Grant {
    Idle(Box<IdleConnection>),
    /// Permission to open a new connection, which `PoolState::open` already counts.
    Permit,
}

impl Pool {
    /// Checks out a connection for a call that began in `reconnect_epoch`. We reuse an idle
    /// connection or open a new one. If the pool is at its limit, we wait until a connection is
    /// returned.
    pub(crate) fn checkout(&self, reconnect_epoch: u32) -> Result<PooledConnection<'_>, Error> {
        // Fast path. If our cached connection belongs to the call's epoch, the pool must already
        // have reached that epoch, so we can skip `advance_to`.
        if let Some(idle) = self.thread_cache.take()
            && let Some(connection) = self.use_idle(idle, reconnect_epoch)
        {
            return Ok(connection);
        }
        // Another thread might be in the middle of `Cluster::reconnect`, and not have reset this
        // pool yet.
        self.advance_to(reconnect_epoch);
        loop {
            match self.idle_or_permit(reconnect_epoch)? {
                Grant::Idle(idle) => {
                    if let Some(connection) = self.use_idle(idle, reconnect_epoch) {
                        return Ok(connection);
                    }
                }
                Grant::Permit => return self.open(reconnect_epoch, self.connect_timeout()),
            }
        }
    }

    /// Like [`Pool::checkout`], but returns `None` instead of waiting for other calls to return a
    /// connection, and spends at most `timeout` on opening one. It can't deadlock, whatever other
    /// connections the caller holds.
    pub(crate) fn try_checkout(
        &self,
        reconnect_epoch: u32,
        timeout: Duration,
    ) -> Result<Option<PooledConnection<'_>>, Error> {
        self.advance_to(reconnect_epoch);
        let max = self.options().max_connections;
        let grant = match self.thread_cache.take_any() {
            Some(idle) => Grant::Idle(idle),
            None => {
                let mut state = self.state.lock();
                if state.available(max) <= state.reserved {
                    return Ok(None);
                }
                state.take_available(max)
            }
        };
        match grant {
            Grant::Idle(idle) => Ok(self.use_idle(idle, reconnect_epoch)),
            Grant::Permit => {
                let timeout = timeout.min(self.connect_timeout());
                self.open(reconnect_epoch, timeout).map(Some)
            }
        }
    }

    /// Checks out an idle connection if the call can use it. A dead connection is discarded, and
    /// one from a different reconnect epoch is handed back to the pool.
    fn use_idle(
        &self,
        idle: Box<IdleConnection>,
        reconnect_epoch: u32,
    ) -> Option<PooledConnection<'_>> {
        if idle.reconnect_epoch != reconnect_epoch {
            self.put_in_list(idle);
            return None;
        }
        let mut connection = PooledConnection {
            pool: self,
            reconnect_epoch,
            inner: Some(idle),
        };
        if !connection.begin_call() {
            connection.mark_broken();
            return None;
        }
        Some(connection)
    }

    /// Opens a new connection. The caller must already have counted it in `PoolState::open`.
    fn open(&self, reconnect_epoch: u32, timeout: Duration) -> Result<PooledConnection<'_>, Error> {
        // Create the guard first. If connecting fails, dropping it decrements the pool's connection
        // count again.
        let mut pooled = PooledConnection {
            pool: self,
            reconnect_epoch,
            inner: None,
        };
        let connection = self.open_session(reconnect_epoch, timeout)?;
        pooled.inner = Some(Box::new(IdleConnection {
            reconnect_epoch,
            connection,
        }));
        Ok(pooled)
    }

    fn open_session(
        &self,
        reconnect_epoch: u32,
        timeout: Duration,
    ) -> Result<SessionConnection, OpenError> {
        let session = Uuid::new_v4();
        let progress = features::PROGRESS | features::NEW_PROGRESS;
        let (socket, address) = self.connect(session, progress, timeout)?;
        self.admit(&socket, &address, reconnect_epoch)
            .map_err(OpenError::Permanent)?;
        Ok(SessionConnection::new(
            socket,
            address,
            session,
            self.timeout,
        ))
    }

    /// Returns a reusable connection to the pool, preferably to the lock-free thread cache.
    ///
    /// This races with threads that start waiting for a connection or reset the pool. They first
    /// announce that, and then look in the cache. We first fill the cache, and then look for an
    /// announcement. With a fence between the two steps on both sides, at least one side sees the
    /// other. So a waiter never overlooks a cached connection, and no cached connection survives a
    /// reset.
    fn put_back(&self, idle: Box<IdleConnection>) {
        let reconnect_epoch = idle.reconnect_epoch;
        if self.must_not_cache(reconnect_epoch) {
            return self.put_in_list(idle);
        }
        let displaced = self.thread_cache.put(idle);
        fence(Ordering::SeqCst);
        let wanted = if self.must_not_cache(reconnect_epoch) {
            self.thread_cache.take()
        } else {
            None
        };
        if let Some(displaced) = displaced {
            self.put_in_list(displaced);
        }
        if let Some(wanted) = wanted {
            self.put_in_list(wanted);
        }
    }

    /// Whether a returned connection must bypass the thread cache, because a thread is waiting for
    /// one or the pool has been reset since it was opened. Relaxed is enough, because the fence in
    /// `put_back` provides the ordering.
    fn must_not_cache(&self, reconnect_epoch: u32) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
            || self.reconnect_epoch.load(Ordering::Relaxed) != reconnect_epoch
    }

    /// Puts a connection into the pool's shared idle list, and wakes a waiting thread if there is
    /// one. A connection from before the last `Cluster::reconnect` is closed instead.
    pub(super) fn put_in_list(&self, idle: Box<IdleConnection>) {
        let mut state = self.state.lock();
        let stale = if self.reconnect_epoch.load(Ordering::Relaxed) == idle.reconnect_epoch {
            state.idle.push(idle);
            None
        } else {
            state.open -= 1;
            Some(idle)
        };
        self.reserve_for_waiter(state);
        // Closing sends a frame, so we only do it after releasing the lock.
        if let Some(stale) = stale {
            stale.connection.close();
        }
    }

    /// Removes a connection from the pool's count, which lets a waiting thread open a new one.
    fn discard(&self) {
        let mut state = self.state.lock();
        state.open -= 1;
        self.reserve_for_waiter(state);
    }

    /// Called when a connection has become idle, or a new one can be opened. If some waiting thread
    /// has no reservation yet, reserves this connection and wakes a waiter. Releases the lock.
    fn reserve_for_waiter(&self, mut state: MutexGuard<'_, PoolState>) {
        if state.reserved < self.waiters.load(Ordering::Relaxed) {
            state.reserved += 1;
            drop(state);
            self.reserved.notify_one();
        }
    }

    /// Returns an idle connection or a permit to open one, waiting if the pool is at its limit.
    fn idle_or_permit(&self, reconnect_epoch: u32) -> Result<Grant, Error> {
        let mut state = self.state.lock();
        self.check_reconnect_epoch(reconnect_epoch)?;
        if state.idle.len() > state.reserved
            && let Some(idle) = state.idle.pop()
        {
            return Ok(Grant::Idle(idle));
        }
        // Announce that we are waiting, so that other threads stop returning connections to the
        // thread cache. Then search the cache for any that were put there earlier. See `put_back`
        // for the race.
        self.waiters.fetch_add(1, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let found = match self.thread_cache.take_any() {
            Some(idle) => Ok(Grant::Idle(idle)),
            None => self.permit_or_wait(&mut state, reconnect_epoch),
        };
        let others = self.waiters.fetch_sub(1, Ordering::Relaxed) - 1;
        if found.is_err() {
            // We are giving up, but might have consumed a wakeup. Pass it on to another waiter, and
            // drop any reservation that no waiter is left to claim.
            state.reserved = state.reserved.min(others);
            self.reserved.notify_one();
        }
        found
    }

    /// Claims an unreserved connection if there is one, and otherwise waits until a connection is
    /// reserved for us or the timeout expires.
    fn permit_or_wait<'s>(
        &'s self,
        state: &mut MutexGuard<'s, PoolState>,
        reconnect_epoch: u32,
    ) -> Result<Grant, Error> {
        let max = self.options().max_connections;
        if state.available(max) > state.reserved {
            return Ok(state.take_available(max));
        }
        let timeout = self.timeout;
        let began = Instant::now();
        // The connections might all belong to writes that a snapshot has paused.
        let waited = || self.outages().waited_since_pause(began);
        let mut wait = |time: Duration| {
            self.reserved.wait_for(state, time.min(NOTICE_AFTER));
            if waited() >= NOTICE_AFTER {
                let reason = format!(
                    "all {max} connections to server {} are in use",
                    self.label.server
                );
                let report = || self.outages().report(waited(), &reason);
                self.state.unlocked(state, report);
            }
            if let Err(error) = self.check_reconnect_epoch(reconnect_epoch) {
                return Some(Err(error));
            }
            if state.reserved == 0 {
                return None;
            }
            state.reserved -= 1;
            Some(Ok(state.take_available(max)))
        };
        loop {
            let deadline = Instant::now() + timeout.saturating_sub(waited());
            if let Some(reserved) = self.cancellation().wait(deadline, &mut wait)? {
                return reserved;
            }
            if waited() >= timeout {
                let message = format!("all {max} connections were in use for {timeout:?}");
                return Err(self.label.timeout(message));
            }
        }
    }

    /// Fails if the program has called `Cluster::reconnect` since the call began in
    /// `reconnect_epoch`. The result only stays valid while the caller holds the `state` lock.
    pub(super) fn check_reconnect_epoch(&self, reconnect_epoch: u32) -> Result<(), Error> {
        if self.reconnect_epoch.load(Ordering::Relaxed) == reconnect_epoch {
            Ok(())
        } else {
            Err(Error::Reconnected)
        }
    }
}

impl PoolState {
    /// Returns how many calls could get a connection right now, by reusing an idle one or opening a
    /// new one.
    fn available(&self, max: usize) -> usize {
        self.idle.len() + max - self.open
    }

    /// Pops an idle connection. If there is none, counts a new one for the caller to open.
    fn take_available(&mut self, max: usize) -> Grant {
        assert!(
            self.available(max) > self.reserved,
            "too many reserved connections: {} of {max} open",
            self.open
        );
        if let Some(idle) = self.idle.pop() {
            return Grant::Idle(idle);
        }
        self.open += 1;
        Grant::Permit
    }
}

impl<'p> PooledConnection<'p> {
    /// Polls the server until its snapshot no longer pauses writes. No reply may be outstanding. If
    /// the program's own timeout passes, counted from `began`, this fails with PAUSED.
    pub(crate) fn resume_writes(&mut self, began: Instant) -> Result<(), CallError> {
        let mut timeout = self.pool.timeout;
        if self.pool.is_replicated() {
            timeout = timeout.min(SLOW_REPLICA_TIMEOUT.get());
        }
        loop {
            let resumed = self.control(Kind::ResumeWrites, Vec::new(), Instant::now() + timeout);
            let is_paused = resumed
                .as_ref()
                .is_err_and(|error| error.is_rejected(Status::Paused));
            if !is_paused || !self.pool.outages().wait_for_snapshot(began)? {
                return resumed;
            }
        }
    }

    pub(crate) fn pool(&self) -> &'p Pool {
        self.pool
    }

    /// Makes one attempt to reconnect. Returns whether the server still has the session's cached
    /// replies, which it needs to detect resent requests.
    pub(crate) fn reopen(&mut self, how: Reopen) -> Result<bool, OpenError> {
        let pool = self.pool;
        let session = self.session();
        let (socket, address) = match how {
            Reopen::SameProcess => (
                pool.connect_at(self.address(), session, features::PROGRESS)?,
                Arc::clone(self.address()),
            ),
            Reopen::SameSession => {
                pool.connect(session, features::PROGRESS, pool.connect_timeout())?
            }
            Reopen::NewSession => {
                let new = pool.open_session(self.reconnect_epoch, pool.connect_timeout())?;
                self.replace(new);
                return Ok(false);
            }
        };
        pool.admit(&socket, &address, self.reconnect_epoch)
            .map_err(OpenError::Permanent)?;
        Ok(self.resume(socket, address, pool.timeout))
    }
}

impl Deref for PooledConnection<'_> {
    type Target = SessionConnection;

    fn deref(&self) -> &SessionConnection {
        &self.inner.as_ref().expect("present until drop").connection
    }
}

impl DerefMut for PooledConnection<'_> {
    fn deref_mut(&mut self) -> &mut SessionConnection {
        &mut self.inner.as_mut().expect("present until drop").connection
    }
}

impl Drop for PooledConnection<'_> {
    fn drop(&mut self) {
        match self.inner.take() {
            Some(mut idle) if idle.connection.is_reusable() => {
                idle.connection.mark_idle();
                self.pool.put_back(idle);
            }
            unusable => {
                self.pool.discard();
                // Close the connection only after `discard` has released the lock, so that no other
                // thread waits for the IO.
                if let Some(idle) = unusable {
                    idle.connection.close();
                }
            }
        }
    }
}
