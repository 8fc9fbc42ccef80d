//! Operations on a mapping that the local pager answers by itself, without contacting a server.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_coherence::common;
use mcomp_wire::BLOCK_SIZE;

use crate::application::mapping::{MappedMemory, send};
use crate::application::part::Part;
use crate::error::MapError;
use crate::message::{ProgramMessage, Traffic};
use crate::userfault::Userfault;

/// How long we wait for a pager to report its traffic counters.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(3);
/// How often we resend an unanswered `PauseStores` request. The request is lost if it goes to a
/// server on this machine that is just restarting.
const PAUSE_INTERVAL: Duration = Duration::from_millis(250);

impl MappedMemory {
    /// Drops the blocks that lie entirely within `bytes` from the pager's cache, without writing
    /// back their dirty data. This affects all programs that use the same pager, and works on
    /// read-only mappings too. It does nothing for memory that is mapped directly from a local
    /// server.
    ///
    /// Afterwards, the blocks have unspecified older contents. Overwriting them with a fill request
    /// then transfers no pages, except for any that were already in flight.
    ///
    /// The call doesn't need a reply from a server. However, a pager that is already blocked on a
    /// server can take up to one lease period to answer.
    ///
    /// # Errors
    /// - [`MapError::Place`] if the bytes are not all inside the mapping.
    /// - [`MapError::Ended`] if any of the memory has been revoked.
    /// - [`MapError::Cancelled`] if the wait was cancelled.
    pub fn discard(&self, bytes: Range<usize>) -> Result<(), MapError> {
        // If the range is reversed, the subtraction wraps to a huge length, which fails the bounds
        // check.
        let first = self
            .array::<u8>(bytes.start, bytes.end.wrapping_sub(bytes.start))?
            .addr() as u64;
        let whole = first.next_multiple_of(BLOCK_SIZE)
            ..(first + bytes.len() as u64) / BLOCK_SIZE * BLOCK_SIZE;
        self.check()?;
        for part in self.parts.iter().filter(|part| part.is_cached()) {
            let own = common(&whole, &part.addresses());
            if !own.is_empty() {
                self.call(part, None, |base, call| ProgramMessage::Discard {
                    base,
                    call,
                    blocks: part.blocks_at(&own),
                })?;
            }
        }
        Ok(())
    }

    /// Returns how many bytes of this mapping's blocks the pager has fetched and sent since the
    /// mapping was created, on behalf of any program. Memory that is mapped directly from a local
    /// server causes no traffic.
    ///
    /// # Errors
    /// - [`MapError::NoPager`] after 3 s, if the pager is frozen or blocked on a server.
    /// - [`MapError::Ended`] if any of the memory has been revoked.
    /// - [`MapError::Cancelled`] if the wait was cancelled.
    pub fn traffic(&self) -> Result<Traffic, MapError> {
        self.check()?;
        let deadline = Instant::now() + TRAFFIC_TIMEOUT;
        let mut sum = Traffic::default();
        for part in self.parts.iter().filter(|part| part.is_cached()) {
            let own = self.call(part, Some(deadline), |base, call| {
                ProgramMessage::AskTraffic { base, call }
            })?;
            sum.fetched_bytes = sum.fetched_bytes.saturating_add(own.fetched_bytes);
            sum.sent_bytes = sum.sent_bytes.saturating_add(own.sent_bytes);
        }
        Ok(sum)
    }

    /// Asks the pager to shrink its caches to fit the machine's free memory, and waits until it
    /// has. `untouched_bytes` is memory that a program has allocated but not touched yet, which the
    /// pager should count as used. Returns `false` if this mapping doesn't go through a cache.
    ///
    /// # Errors
    /// - [`MapError::Ended`] if the memory has been revoked.
    /// - [`MapError::Cancelled`] if the wait was cancelled.
    pub fn make_room(&self, untouched_bytes: u64) -> Result<bool, MapError> {
        self.check()?;
        let Some(part) = self.parts.iter().find(|part| part.is_cached()) else {
            return Ok(false);
        };
        self.call(part, None, |base, call| ProgramMessage::MakeRoom {
            base,
            call,
            untouched_bytes,
        })?;
        Ok(true)
    }

    /// Blocks all stores through this mapping, including those of system calls, until
    /// [`MappedMemory::resume_stores`]. Loads continue, and other mappings are not affected.
    ///
    /// # Errors
    /// Fails before Linux 6.4, or if the memory has been revoked. The stores are then not paused.
    pub fn pause_stores(&self) -> Result<(), MapError> {
        self.check()?;
        let (userfault, _) = Userfault::create()?;
        userfault
            .check_protected_show()
            .map_err(MapError::io("pause stores before Linux 6.4"))?;
        for part in &self.parts {
            if let Err(error) = self.pause_part(part) {
                self.resume_stores();
                return Err(error);
            }
        }
        Ok(())
    }

    /// Ends the pause that [`MappedMemory::pause_stores`] began.
    pub fn resume_stores(&self) {
        for part in &self.parts {
            part.lock().are_stores_paused = false;
            let base = part.pages.base();
            // Sending fails only if our thread that talks to the pager has exited. The mapping is
            // dead in that case, so there is nothing to resume.
            let _ = send(part, ProgramMessage::ResumeStores { base });
        }
    }

    fn pause_part(&self, part: &Arc<Part>) -> Result<(), MapError> {
        part.lock().are_stores_paused = true;
        loop {
            let deadline = Instant::now() + PAUSE_INTERVAL;
            let request = |base, call| ProgramMessage::PauseStores { base, call };
            match self.call(part, Some(deadline), request) {
                Ok(_) => break,
                Err(MapError::NoPager(_)) => {}
                Err(error) => return Err(error),
            }
        }
        // The pager now makes no more pages writable, but some already are. Remove all pages from
        // the page table, so that the next access faults. Write-protecting them instead would
        // allocate page tables for the entire mapping, even where it has never been used.
        part.pages.hide().map_err(MapError::io("pause stores"))
    }

    /// Sends a request to a part's pager and waits for the reply. `message` builds the request from
    /// the part's start address and a new call ID.
    fn call(
        &self,
        part: &Arc<Part>,
        deadline: Option<Instant>,
        message: impl FnOnce(u64, u64) -> ProgramMessage,
    ) -> Result<Traffic, MapError> {
        let mut state = part.lock();
        state.last_call += 1;
        let call = state.last_call;
        state.calls.insert(call, None);
        drop(state);
        let waited = send(part, message(part.pages.base(), call)).and_then(|()| {
            let has_time = || deadline.is_none_or(|deadline| Instant::now() < deadline);
            Ok(part.wait_while(&self.options.cancellation, |state| {
                state.calls[&call].is_none() && state.revoked.is_none() && has_time()
            })?)
        });
        let reply = part.lock().calls.remove(&call).flatten();
        waited?;
        part.check()?;
        reply.ok_or_else(|| MapError::NoPager(io::ErrorKind::TimedOut.into()))
    }
}
