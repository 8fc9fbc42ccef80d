//! Calls of a program that concern the cache of its pager, and no server.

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

/// Time in which a pager reports the traffic.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(3);

impl MappedMemory {
    /// Takes the whole blocks inside `bytes` from all programs of this pager, frees them, and drops
    /// their unsent stores. The blocks then have unspecified older contents. A fill of them moves
    /// no pages afterwards, except blocks that were on their way. In place, it does nothing. The
    /// mapping may be read-only.
    ///
    /// It needs no reply of a server. But a pager that waits for one replies late, by up to a
    /// lease.
    ///
    /// # Errors
    /// - [`MapError::Place`] if the bytes are not all inside the mapping.
    /// - [`MapError::Ended`] if some of the memory is gone, and [`MapError::Cancelled`].
    pub fn discard(&self, bytes: Range<usize>) -> Result<(), MapError> {
        // The length of a reversed range is too large.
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

    /// Traffic of the pager for the blocks of this mapping since its start, for all programs.
    /// Blocks in place have none.
    ///
    /// # Errors
    /// - [`MapError::NoPager`] after 3 s, if the pager is stopped or waits for a server.
    /// - [`MapError::Ended`] if some of the memory is gone, and [`MapError::Cancelled`].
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

    /// Sends a message to the pager of a part, and waits for the reply. `message` gets the base and
    /// the number of the call.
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
