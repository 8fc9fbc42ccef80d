//! A mapping consists of one *part* for each server that it spans. This module holds a part's
//! state, which the program's threads share with the agent thread.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mcomp_net::{Cancellation, Cancelled, LostServers};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::UserfaultLevel;

use crate::application::backing::Source;
use crate::application::pages::PartPages;
use crate::error::MapError;
use crate::message::{PinReply, Traffic};

/// A thread that is waiting for the agent rechecks its condition at least this often.
const WAIT_STEP: Duration = Duration::from_millis(250);

/// Options for creating a mapping.
#[derive(Clone, Debug, Default)]
pub struct MapOptions {
    /// Whether to map the memory read-only, so that a store raises SIGSEGV.
    pub is_read_only: bool,
    /// The address at which to map the first page. By default, the kernel chooses.
    pub start: Option<NonZeroUsize>,
    /// If a page fault blocks for longer than this, the mapping is revoked and the access raises
    /// SIGBUS. By default, faults wait indefinitely.
    pub wait_max: Option<Duration>,
    /// The memory of these servers is revoked, because a page fault on it would wait forever.
    pub lost_servers: LostServers,
    /// The ID of a metadata session that the pager should close when this process exits.
    pub session: Option<u128>,
    /// Lets the program cancel the creation of the mapping, and blocking calls such as `sync`,
    /// `pin` and `discard`.
    pub cancellation: Cancellation,
}

/// The portion of a mapping whose blocks are stored on one server.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) source: Source,
    pub(crate) pages: PartPages,
    pub(crate) is_read_only: bool,
    pub(crate) wait_max: Option<Duration>,
    pub(crate) lost_servers: LostServers,
    pub(crate) session: Option<u128>,
    /// A leaf lock, which the agent thread holds while it remaps the part's pages. We avoid
    /// `parking_lot` here, because its global table of parked threads could remain locked in a
    /// forked child.
    state: Mutex<PartState>,
    /// Notified whenever `state` changes.
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct PartState {
    /// The outcome of setting up the part. The agent thread stores it, and the thread that is
    /// creating the mapping takes it.
    pub(crate) started: Option<Result<UserfaultLevel, MapError>>,
    /// The pager's cache capacity when the part was mapped. `None` if the part is mapped directly
    /// from a local server.
    pub(crate) cache_bytes: Option<u64>,
    /// If the memory has been revoked, the reason to show to the user.
    pub(crate) revoked: Option<String>,
    /// Set when the mapping is dropped, just before its pages are unmapped. The agent thread must
    /// not remap them afterwards.
    pub(crate) is_dropped: bool,
    /// Set when the mapping's destructor can stop waiting for the pager to confirm the unmap.
    pub(crate) is_released: bool,
    /// Whether the program has asked to block all writes to this part of the mapping, with
    /// `MappedMemory::pause_stores`.
    pub(crate) are_stores_paused: bool,
    pub(crate) syncs_begun: u64,
    pub(crate) syncs_done: u64,
    pub(crate) last_call: u64,
    /// Requests to the pager that a thread is waiting for, by call ID. The value is `None` until
    /// the reply arrives.
    pub(crate) calls: BTreeMap<u64, Option<Traffic>>,
    /// Page pins that we have requested from the pager, by pin ID. The value is `None` until the
    /// reply arrives. We remove an entry if the pager can no longer honor the pin.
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
            lost_servers: options.lost_servers.clone(),
            session,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub(crate) fn is_cached(&self) -> bool {
        self.source.backing.cache().is_some()
    }

    /// Returns the part's address range in this process.
    pub(crate) fn addresses(&self) -> Range<u64> {
        self.pages.base()..self.pages.base() + self.pages.len()
    }

    /// Converts an address range within this part to the server's block numbers, rounding outward.
    pub(crate) fn blocks_at(&self, addresses: &Range<u64>) -> Range<u64> {
        let first = self.source.spec.blocks().start;
        let base = self.pages.base();
        first + (addresses.start - base) / BLOCK_SIZE
            ..first + (addresses.end - base).div_ceil(BLOCK_SIZE)
    }

    /// Returns an error if the part has been revoked.
    pub(crate) fn check(&self) -> Result<(), MapError> {
        match &self.lock().revoked {
            Some(reason) => Err(MapError::Ended(reason.clone())),
            None => Ok(()),
        }
    }

    /// Locks the part's state. We ignore lock poisoning, because no invariant spans several fields.
    pub(crate) fn lock(&self) -> MutexGuard<'_, PartState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Modifies the state under its lock, then wakes all threads that are waiting on this part.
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

    /// Blocks until `is_waiting` returns false or the wait is cancelled. The condition is evaluated
    /// after every state change and at least every [`WAIT_STEP`], so it can include a deadline.
    pub(crate) fn wait_while(
        &self,
        cancellation: &Cancellation,
        is_waiting: impl Fn(&mut PartState) -> bool,
    ) -> Result<(), Cancelled> {
        loop {
            let (state, waited) = self
                .changed
                .wait_timeout_while(self.lock(), cancellation.max_wait(WAIT_STEP), &is_waiting)
                .unwrap_or_else(PoisonError::into_inner);
            drop(state);
            if !waited.timed_out() {
                return Ok(());
            }
            cancellation.check()?;
        }
    }
}
