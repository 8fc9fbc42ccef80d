//! Pinned pages in the program: buffers for io_uring(7) and O_DIRECT.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_process::process_number;
use mcomp_shm::BLOCK_BYTES;

use crate::error::MapError;
use crate::mapping::MappedMemory;
use crate::message::PinReply;
use crate::part::Part;

/// Time in which all pages must be writable at once.
const PIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after the first attempt. It doubles each time, so that many threads that retry leave the processor to the pager.
const RETRY_DELAY: Duration = Duration::from_micros(200);
/// Longest delay between two attempts.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(25);
/// Delay between two attempts during the cut of a snapshot.
const CUT_DELAY: Duration = Duration::from_millis(5);

/// Pages that stay with this program. Dropping it unpins them.
#[derive(Debug)]
#[must_use]
pub struct PinnedPages<'a> {
    /// Number of the pin at each part.
    pins: Vec<(&'a Part, u64)>,
    /// `None` if no pager takes these pages.
    end: Option<Instant>,
    /// The process that has the pins.
    process: u32,
}

impl MappedMemory {
    /// Keeps the pages of these bytes writable in this program, for 1.5 s; with a short `mapping.lease`, for two fifths of it.
    ///
    /// The kernel accesses buffers of io_uring(7) and O_DIRECT without the page table. Without a pin, snapshots and other
    /// machines can miss what it writes there. Requests, snapshots and other machines that need pinned pages wait meanwhile.
    /// On another machine than the server's, later recalls and [`MappedMemory::sync`] wait too.
    /// The call waits for the cut of a snapshot.
    /// With [`Grade::UserCode`](mcomp_wire::mapping::Grade::UserCode), a pin also lets all system calls use the pages.
    ///
    /// # Errors
    /// - [`MapError::Place`] if the bytes are not all inside the mapping.
    /// - [`MapError::NotPinned`] if others take the pages away all the time.
    pub fn pin(&self, bytes: Range<usize>) -> Result<PinnedPages<'_>, MapError> {
        // The length of a reversed range is too large.
        let first = self.array::<u8>(bytes.start, bytes.end.wrapping_sub(bytes.start))?.addr();
        let (addresses, mut deadline) = (first as u64..(first + bytes.len()) as u64, None);
        let mut delay = RETRY_DELAY;
        loop {
            self.check()?;
            let pages =
                (first / BLOCK_BYTES..(first + bytes.len()).div_ceil(BLOCK_BYTES)).filter(|_| !bytes.is_empty());
            for page in pages {
                let byte = self.atomic_u8(bytes.start + (page * BLOCK_BYTES).saturating_sub(first))?;
                // A store that changes nothing. The compiler would turn `fetch_or(0)` into a load.
                let _ = byte.fetch_update(Relaxed, Relaxed, Some);
            }
            match self.try_pin(&addresses) {
                Ok(pinned) => return Ok(pinned),
                // The server limits the time of a cut.
                Err(PinReply::AfterCut) => {
                    deadline = None;
                    self.cancellation.sleep(CUT_DELAY)?;
                    continue;
                }
                Err(_) => {}
            }
            if Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + PIN_TIMEOUT) {
                return Err(MapError::NotPinned("others need them all the time, or they exceed mapping.cache"));
            }
            self.cancellation.sleep(delay)?;
            delay = MAX_RETRY_DELAY.min(2 * delay);
        }
    }

    fn try_pin(&self, addresses: &Range<u64>) -> Result<PinnedPages<'_>, PinReply> {
        let mut pinned = PinnedPages { pins: Vec::new(), end: None, process: process_number() };
        for part in self.parts.iter().filter(|part| part.has_userfault()) {
            let own = addresses.start.max(part.addresses().start)..addresses.end.min(part.addresses().end);
            if own.is_empty() {
                continue;
            }
            // The pager counts from a later instant.
            let asked = Instant::now();
            let (number, reply) = part.pin(own, PIN_TIMEOUT, &self.cancellation);
            pinned.pins.push((part, number));
            let PinReply::Granted(time) = reply else { return Err(reply) };
            pinned.end = Some(pinned.end.map_or(asked + time, |end| end.min(asked + time)));
            if pinned.has_expired() {
                return Err(PinReply::Rejected);
            }
        }
        Ok(pinned)
    }
}

impl PinnedPages<'_> {
    /// Unpins the pages.
    ///
    /// # Errors
    /// [`MapError::NotPinned`] if the pin has ended before. Repeat the input or output then.
    pub fn unpin(mut self) -> Result<(), MapError> {
        let has_expired = self.has_expired();
        match self.end_pins() && !has_expired {
            true => Ok(()),
            false => Err(MapError::NotPinned("the pin has expired, or the server has restarted")),
        }
    }

    fn has_expired(&self) -> bool {
        self.end.is_some_and(|end| Instant::now() >= end)
    }

    /// Returns whether all pagers still knew their pins. The child of a fork leaves them to its parent.
    fn end_pins(&mut self) -> bool {
        if self.process != process_number() {
            return false;
        }
        self.pins.drain(..).filter(|(part, number)| !part.unpin(*number)).count() == 0
    }
}

impl Drop for PinnedPages<'_> {
    fn drop(&mut self) {
        self.end_pins();
    }
}
