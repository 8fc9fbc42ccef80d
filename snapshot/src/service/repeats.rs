//! Answers a repeated request for a snapshot with the file of its first attempt.
//!
//! A client that loses its connection asks again, while the master finishes the first snapshot
//! anyway. A second file would cost time, and would push an older checkpoint out of its rotation.

use std::collections::VecDeque;
use std::sync::Arc;

use mcomp_wire::control::{SnapshotCreate, SnapshotCreated};
use parking_lot::Mutex;

/// How many requests we remember. A repeat of an older one takes a new snapshot.
const MAX_REQUESTS: usize = 256;

/// A request's snapshot, once it has succeeded. A running attempt holds the lock.
type Slot = Arc<Mutex<Option<SnapshotCreated>>>;

/// The latest requests that have an [idempotency key](SnapshotCreate::FIRST_KEY), oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentRequests(Mutex<VecDeque<(u64, Slot)>>);

impl RecentRequests {
    /// Calls `create`, unless an earlier attempt with the same key has succeeded. If that attempt
    /// is still running, we wait for it.
    pub(super) fn create_once<E>(
        &self,
        request_id: u64,
        create: impl FnOnce() -> Result<SnapshotCreated, E>,
    ) -> Result<SnapshotCreated, E> {
        if request_id < SnapshotCreate::FIRST_KEY {
            return create();
        }
        let slot = self.slot_of(request_id);
        let mut earlier = slot.lock();
        if let Some(created) = &*earlier {
            return Ok(created.clone());
        }
        let created = create()?;
        *earlier = Some(created.clone());
        Ok(created)
    }

    fn slot_of(&self, key: u64) -> Slot {
        let mut requests = self.0.lock();
        if let Some((_, slot)) = requests.iter().find(|(known, _)| *known == key) {
            return Arc::clone(slot);
        }
        if requests.len() == MAX_REQUESTS {
            requests.pop_front();
        }
        let slot = Slot::default();
        requests.push_back((key, Arc::clone(&slot)));
        slot
    }
}
