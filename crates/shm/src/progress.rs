//! Owners of progress records. `accumulate` uses the word of a record, and the server decides which
//! session has which record.
//!
//! A session leaves its record before the word is reset. So a kill between two stores never shows a
//! session another word than its own. All stores are SeqCst for that order.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use crate::segment::{Segment, words_to_bytes};

/// The session that has a progress record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgressOwner {
    /// Id of the session, not 0.
    pub session: u128,
    /// Origin of its connections, as the server encodes it.
    pub origin: u128,
    /// Position among the sessions that have lost their connection; 0 while it has one.
    pub left_at: u64,
}

impl Segment {
    /// Number of progress records; 0 if the blocks are replicated.
    pub fn progress_records(&self) -> u32 {
        self.map.regions().progress_count
    }

    /// Owner of a record, or `None` if the record is free.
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

    /// Gives a record to a new session that has a connection.
    pub fn assign_progress(&self, record: u32, session: u128, origin: u128) {
        self.free_progress(record);
        let record = self.map.progress(record);
        record.word.store(0, SeqCst);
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

    /// Takes a record from its session.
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
