//! Checkout and return of connections.
//!
//! A thread usually finds the connection of its last call in the thread cache, and needs no lock.
//! Opening a connection, waiting for one, and handing one to a waiting thread use the lock of the
//! pool.
//!
//! Waiting threads are served before new calls. A connection that is returned while threads wait is
//! reserved for one of them. Otherwise a busy thread could take it again and again before the
//! waiting thread wakes up.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::Instant;

use mcomp_wire::control::features;
use uuid::Uuid;

use super::thread_cache::IdleConnection;
use super::{OpenError, Pool, PoolState};
use crate::Error;
use crate::lock::MutexGuard;
use crate::transport::connection::SessionConnection;

/// A connection that one call uses. Dropping it returns it to the pool, or closes it if later calls
/// cannot use it.
#[derive(Debug)]
pub(crate) struct PooledConnection<'p> {
    pub(super) pool: &'p Pool,
    /// Reconnect epoch of the call.
    pub(super) reconnect_epoch: u32,
    /// `None` until the connection is opened, and after `drop` has taken it.
    pub(super) inner: Option<Box<IdleConnection>>,
}

/// The way in which a call continues on another connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reopen {
    /// With the same session at the same address, because only the process there can know the
    /// outcome of a request.
    SameProcess,
    /// With the same session at the present address of the server.
    SameSession,
    /// With a new session at the present address of the server.
    NewSession,
}

impl Pool {
    /// Returns a connection for a call of `reconnect_epoch`: an idle one, a new one, or the next
    /// one that is returned.
    pub(crate) fn checkout(&self, reconnect_epoch: u32) -> Result<PooledConnection<'_>, Error> {
        // A cached connection of this epoch shows that the pool has reached the epoch.
        if let Some(idle) = self.thread_cache.take()
            && let Some(connection) = self.use_idle(idle, reconnect_epoch)
        {
            return Ok(connection);
        }
        // The thread that reconnected may not have reached this pool yet.
        self.advance_to(reconnect_epoch);
        loop {
            match self.idle_or_permit(reconnect_epoch)? {
                Some(idle) => {
                    if let Some(connection) = self.use_idle(idle, reconnect_epoch) {
                        return Ok(connection);
                    }
                }
                None => return self.open(reconnect_epoch),
            }
        }
    }

    /// Checks out an idle connection if the call can use it. Discards a stale one, and returns one
    /// of another epoch.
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

    /// Opens a connection that `open` already counts.
    fn open(&self, reconnect_epoch: u32) -> Result<PooledConnection<'_>, Error> {
        // Counts it out again when an error drops it.
        let mut pooled = PooledConnection {
            pool: self,
            reconnect_epoch,
            inner: None,
        };
        let connection = self.open_session(reconnect_epoch)?;
        pooled.inner = Some(Box::new(IdleConnection {
            reconnect_epoch,
            connection,
        }));
        Ok(pooled)
    }

    fn open_session(&self, reconnect_epoch: u32) -> Result<SessionConnection, OpenError> {
        let session = Uuid::new_v4();
        let progress = features::PROGRESS | features::NEW_PROGRESS;
        let (socket, address) = self.connect(session, progress, self.connect_timeout())?;
        self.admit(&socket, &address, reconnect_epoch)
            .map_err(OpenError::Permanent)?;
        Ok(SessionConnection::new(
            socket,
            address,
            session,
            self.timeout,
        ))
    }

    /// Returns a clean connection, to the thread cache if possible.
    ///
    /// A thread that waits or reconnects first announces that, and then looks into the cache. This
    /// thread first caches the connection, and then looks for announcements. With a fence between
    /// the two steps on both sides, at least one of the threads sees the other. So no cached
    /// connection is overlooked by a waiting thread, or survives a reconnect.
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

    /// Whether a thread waits for a connection, or the epoch of the connection has ended. Relaxed:
    /// the fence in `put_back` orders it.
    fn must_not_cache(&self, reconnect_epoch: u32) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
            || self.reconnect_epoch.load(Ordering::Relaxed) != reconnect_epoch
    }

    /// Puts a connection into the list, for a waiting thread or a later call. Closes it if its
    /// epoch has ended.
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
        // Without the lock, because closing sends a frame.
        if let Some(stale) = stale {
            stale.connection.close();
        }
    }

    /// Notes that one connection less is open.
    fn discard(&self) {
        let mut state = self.state.lock();
        state.open -= 1;
        self.reserve_for_waiter(state);
    }

    /// Reserves the connection or permit that became available for a waiting thread, if there is
    /// one.
    fn reserve_for_waiter(&self, mut state: MutexGuard<'_, PoolState>) {
        if state.reserved < self.waiters.load(Ordering::Relaxed) {
            state.reserved += 1;
            drop(state);
            self.reserved.notify_one();
        }
    }

    /// Returns an idle connection, or `None` as the permit to open one.
    fn idle_or_permit(&self, reconnect_epoch: u32) -> Result<Option<Box<IdleConnection>>, Error> {
        let mut state = self.state.lock();
        self.check_reconnect_epoch(reconnect_epoch)?;
        if state.idle.len() > state.reserved {
            return Ok(state.idle.pop());
        }
        // From here on returned connections go to the list. Those cached before are found below;
        // see `put_back`.
        self.waiters.fetch_add(1, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let found = match self.thread_cache.take_any() {
            Some(idle) => Ok(Some(idle)),
            None => self.permit_or_wait(&mut state, reconnect_epoch),
        };
        let others = self.waiters.fetch_sub(1, Ordering::Relaxed) - 1;
        if found.is_err() {
            // Passes on a notification that this thread may have received.
            state.reserved = state.reserved.min(others);
            self.reserved.notify_one();
        }
        found
    }

    /// Returns the permit to open a connection, or waits for a reservation.
    fn permit_or_wait(
        &self,
        state: &mut MutexGuard<'_, PoolState>,
        reconnect_epoch: u32,
    ) -> Result<Option<Box<IdleConnection>>, Error> {
        let max = self.options().max_connections;
        if state.available(max) > state.reserved {
            return Ok(state.take_available(max));
        }
        let timeout = self.timeout;
        let reserved = self.cancellation().wait(Instant::now() + timeout, |time| {
            self.reserved.wait_for(state, time);
            if let Err(error) = self.check_reconnect_epoch(reconnect_epoch) {
                return Some(Err(error));
            }
            if state.reserved == 0 {
                return None;
            }
            state.reserved -= 1;
            Some(Ok(state.take_available(max)))
        })?;
        reserved.unwrap_or_else(|| {
            Err(self
                .label
                .timeout(format!("all {max} connections were in use for {timeout:?}")))
        })
    }

    /// Rejects a call of another epoch than the pool's. Valid as long as the caller holds the lock
    /// of `state`.
    pub(super) fn check_reconnect_epoch(&self, reconnect_epoch: u32) -> Result<(), Error> {
        if self.reconnect_epoch.load(Ordering::Relaxed) == reconnect_epoch {
            Ok(())
        } else {
            Err(Error::Reconnected)
        }
    }
}

impl PoolState {
    /// Number of calls that could get a connection now: an idle one or a new one.
    fn available(&self, max: usize) -> usize {
        self.idle.len() + max - self.open
    }

    /// Takes an idle connection, or returns `None` as the permit to open one.
    fn take_available(&mut self, max: usize) -> Option<Box<IdleConnection>> {
        assert!(
            self.available(max) > self.reserved,
            "too many reserved connections: {} of {max} open",
            self.open
        );
        let idle = self.idle.pop();
        if idle.is_none() {
            self.open += 1;
        }
        idle
    }
}

impl<'p> PooledConnection<'p> {
    pub(crate) fn pool(&self) -> &'p Pool {
        self.pool
    }

    /// Reconnects once, and returns whether the server still has the session's replies.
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
                let new = pool.open_session(self.reconnect_epoch)?;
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
                // Closed after the lock is released, so that no thread waits for it.
                if let Some(idle) = unusable {
                    idle.connection.close();
                }
            }
        }
    }
}
