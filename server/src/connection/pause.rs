//! Pauses a connection's writes while a job's snapshot has no memory for them, or during a
//! [final pause](crate::cut_participant::final_pause).
//!
//! A client can have many writes in flight. If the snapshot ended between two of them, the second
//! would overtake the rejected first. So a connection stays paused until its client, which has seen
//! all rejections by then, sends RESUME_WRITES.

use std::time::{Duration, Instant};

use mcomp_shm::SnapshotBudget;
use mcomp_wire::control::CutProtect;
use mcomp_wire::{Header, Status};

use super::ServedConnection;
use crate::memory::RequestError;
use crate::metadata::FINAL_PAUSE_MESSAGE;

/// How long a cut waits for the requests that began before it had a budget. One of them might in
/// turn be waiting for a pager that the cut has paused.
const RUNNING_REQUESTS_TIMEOUT: Duration = Duration::from_secs(1);

const NO_MEMORY: &str = "writes are paused until a snapshot has been saved, because there is no \
                         memory to keep the old values for it: set a longer timeout, or none";

impl ServedConnection {
    /// Handles CUT_PROTECT.
    pub(super) fn protect_cut(&self, request: &CutProtect) -> Result<(), RequestError> {
        let context = &self.context;
        let budget = SnapshotBudget::measure(&context.cluster, context.space.n());
        context.cuts.protect(self.guard.id, request, budget)?;
        if context.segment.is_shadow_scarce() {
            // The running requests have reserved nothing, so we let them finish before the switch.
            let deadline = Instant::now() + RUNNING_REQUESTS_TIMEOUT;
            context
                .connections
                .wait_for_requests_while(|| Instant::now() < deadline);
        }
        Ok(())
    }

    /// Whether a modifying request might have to be paused, which rules out the fast paths.
    #[inline]
    pub(super) fn might_pause(&self) -> bool {
        self.is_paused || self.context.segment.is_shadow_scarce()
    }

    /// Rejects a modifying request, and all later ones until RESUME_WRITES.
    #[cold]
    pub(super) fn pause_writes(&mut self, request: Header) {
        self.is_paused = true;
        self.reject(request, Status::Paused, self.reason_for_pause());
    }

    /// Handles RESUME_WRITES.
    pub(super) fn resume_writes(&mut self, request: Header) {
        if self.context.cuts.are_writes_paused() || self.context.segment.is_in_final_pause() {
            return self.reply_error(request, Status::Paused, self.reason_for_pause());
        }
        self.is_paused = false;
        self.reply_to_control(request, &[]);
    }

    fn reason_for_pause(&self) -> &'static str {
        if self.context.segment.is_in_final_pause() {
            FINAL_PAUSE_MESSAGE
        } else {
            NO_MEMORY
        }
    }
}
