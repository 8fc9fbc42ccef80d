//! The part of a mapping that belongs to one server: the state that its callers share with the
//! agent.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mcomp_net::{Cancellation, Cancelled};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::UserfaultLevel;

use crate::application::backing::Source;
use crate::application::pages::PartPages;
use crate::error::MapError;
use crate::message::{PinReply, Traffic};

/// Longest sleep of a thread that waits for the agent.
const WAIT_STEP: Duration = Duration::from_millis(250);

/// Settings of a mapping.
#[derive(Clone, Debug, Default)]
pub struct MapOptions {
    /// Whether each store is a SIGSEGV.
    pub is_read_only: bool,
    /// Address of the first page in this program. Default: any.
    pub start: Option<NonZeroUsize>,
    /// Time after which a fault that still waits ends the mapping. Default: none.
    pub wait_max: Option<Duration>,
    /// Session that the pager closes when this process ends.
    pub session: Option<u128>,
    /// Cancels the start of the mapping, and the waits of `sync`, `pin` and `discard`.
    pub cancellation: Cancellation,
}

/// Mapped blocks of one server.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) source: Source,
    pub(crate) pages: PartPages,
    pub(crate) is_read_only: bool,
    pub(crate) wait_max: Option<Duration>,
    pub(crate) session: Option<u128>,
    /// A leaf lock, held while the agent changes the pages. It is not of `parking_lot`, whose table
    /// of waiting threads may stay locked in the child of a fork.
    state: Mutex<PartState>,
    /// Signalled after each change of `state`.
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct PartState {
    /// Result of the start, until the caller takes it.
    pub(crate) started: Option<Result<UserfaultLevel, MapError>>,
    /// Size of the cache at the start.
    pub(crate) cache_bytes: Option<u64>,
    /// Reason why the memory is inaccessible.
    pub(crate) revoked: Option<String>,
    /// Whether the owner removes the pages. The agent leaves them alone from then on.
    pub(crate) is_dropped: bool,
    /// Whether the drop need not wait any more.
    pub(crate) is_released: bool,
    pub(crate) syncs_begun: u64,
    pub(crate) syncs_done: u64,
    pub(crate) last_call: u64,
    /// Calls for which a thread waits. Each has its reply when that has come.
    pub(crate) calls: BTreeMap<u64, Option<Traffic>>,
    /// Pins that the pager knows. Each has its reply when that has come.
    pub(crate) pins: BTreeMap<u64, Option<PinReply>>,
}

impl Part {
    pub(crate) fn new(source: Source, pages: PartPages, options: &MapOptions) -> Part {
        let MapOptions {
            is_read_only,
            wait_max,
            session,
            ..
        } = *options;
        Part {
            source,
            pages,
            is_read_only,
            wait_max,
            session,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub(crate) fn is_cached(&self) -> bool {
        self.source.backing.cache().is_some()
    }

    /// Addresses of the pages.
    pub(crate) fn addresses(&self) -> Range<u64> {
        self.pages.base()..self.pages.base() + self.pages.len()
    }

    /// Blocks that have these addresses of the part.
    pub(crate) fn blocks_at(&self, addresses: &Range<u64>) -> Range<u64> {
        let first = self.source.spec.blocks().start;
        let base = self.pages.base();
        first + (addresses.start - base) / BLOCK_SIZE
            ..first + (addresses.end - base).div_ceil(BLOCK_SIZE)
    }

    /// Fails if the mapping has ended.
    pub(crate) fn check(&self) -> Result<(), MapError> {
        match &self.lock().revoked {
            Some(reason) => Err(MapError::Ended(reason.clone())),
            None => Ok(()),
        }
    }

    /// Ignores poison, because each field is valid by itself.
    pub(crate) fn lock(&self) -> MutexGuard<'_, PartState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and wakes the threads that wait for that.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut PartState) -> T) -> T {
        let result = change(&mut self.lock());
        self.changed.notify_all();
        result
    }

    /// Hands the outcome of setting up the mapping to the thread that is waiting for it.
    pub(crate) fn finish_start(&self, result: Result<UserfaultLevel, MapError>) {
        self.change(|state| {
            state.started = Some(result);
        });
    }

    /// Wakes all waiting threads, after changes that were made directly through [`Part::lock`].
    pub(crate) fn wake_waiters(&self) {
        self.change(|_| ());
    }

    /// Unblocks the thread that is dropping this part.
    pub(crate) fn release(&self) {
        self.change(|state| {
            state.is_released = true;
        });
    }

    /// Checks `is_waiting` after each change, and at least every [`WAIT_STEP`].
    pub(crate) fn wait_while(
        &self,
        cancellation: &Cancellation,
        is_waiting: impl Fn(&mut PartState) -> bool,
    ) -> Result<(), Cancelled> {
        loop {
            let (state, waited) = self
                .changed
                .wait_timeout_while(self.lock(), cancellation.step(WAIT_STEP), &is_waiting)
                .unwrap_or_else(PoisonError::into_inner);
            drop(state);
            if !waited.timed_out() {
                return Ok(());
            }
            cancellation.check()?;
        }
    }
}
