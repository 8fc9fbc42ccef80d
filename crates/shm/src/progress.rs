//! Tracks which client session owns each progress record. A progress record counts how much of the
//! session's last modifying request has been applied (see the module `resume`). The server decides
//! how records are assigned.
//!
//! When we reassign a record, we remove the old session before resetting the counter, and add the
//! new session last. So even after a crash between two stores, a session never sees a counter that
//! isn't its own. All stores are SeqCst to keep that order.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use crate::segment::{Segment, words_to_bytes};

/// The client session that owns a progress record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgressOwner {
    /// The session's ID, which is never 0.
    pub session: u128,
    /// The address or local user that the session connects from, in the server's own encoding.
    pub origin: u128,
    /// Orders the sessions by when they lost their connection. It is 0 while the session is
    /// connected.
    pub left_at: u64,
}

impl Segment {
    /// Returns the number of progress records, which is 0 if blocks are replicated.
    pub fn progress_records(&self) -> u32 {
        self.map.regions().progress_count
    }

    /// Returns the session that owns a progress record, or `None` if the record is free.
    pub fn progress_owner(&self, record: u32) -> Option<ProgressOwner> {
        let record = self.map.progress(record);
        let session = load(&record.session);
        let origin = load(&record.origin);
        (session != 0).then(|| ProgressOwner {
            session,
            origin,
            left_at: record.left_at.load(SeqCst),
        })
    }

    /// Resets a progress record and assigns it to a new, connected session.
    pub fn assign_progress(&self, record: u32, session: u128, origin: u128) {
        self.free_progress(record);
        let record = self.map.progress(record);
        record.word.store(0, SeqCst);
        record.chain_start.store(0, SeqCst);
        record.left_at.store(0, SeqCst);
        store(&record.origin, origin);
        store(&record.session, session);
    }

    /// Sets [`ProgressOwner::origin`].
    pub fn set_progress_origin(&self, record: u32, origin: u128) {
        store(&self.map.progress(record).origin, origin);
    }

    /// Sets [`ProgressOwner::left_at`].
    pub fn set_progress_left_at(&self, record: u32, left_at: u64) {
        self.map.progress(record).left_at.store(left_at, SeqCst);
    }

    /// Frees a progress record, so that it no longer belongs to any session.
    pub fn free_progress(&self, record: u32) {
        store(&self.map.progress(record).session, 0);
    }
}

fn load(words: &[AtomicU64; 2]) -> u128 {
    u128::from_le_bytes(words_to_bytes(words))
}

fn store([low, high]: &[AtomicU64; 2], value: u128) {
    low.store(value as u64, SeqCst);
    high.store((value >> 64) as u64, SeqCst);
}
