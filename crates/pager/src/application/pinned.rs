//! Pinned pages in the program: buffers for io_uring(7) and O_DIRECT.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_process::process_number;
use mcomp_wire::mapping::UserfaultLevel;

use crate::application::mapping::{MappedMemory, send};
use crate::application::part::{Part, PartState};
use crate::error::MapError;
use crate::message::{PinReply, ProgramMessage};

/// Time in which all pages must be writable at once.
const PIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after the first attempt. It doubles each time, so that many threads that retry leave the
/// processor to the pager.
const RETRY_DELAY: Duration = Duration::from_micros(200);
/// Longest delay between two attempts.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(25);
/// Delay between two attempts during the cut of a snapshot.
const CUT_DELAY: Duration = Duration::from_millis(5);

/// Number of the last pin of this process. Relaxed: it orders nothing.
static LAST_PIN: AtomicU64 = AtomicU64::new(0);

/// Pages that stay with this program, at most as long as their mapping. Dropping it unpins them.
#[derive(Debug)]
#[must_use]
pub struct PinnedPages {
    /// Number of the pin at each part.
    pins: Vec<(Arc<Part>, u64)>,
    /// `None` if no pager takes these pages.
    end: Option<Instant>,
    /// The process that has the pins.
    process: u32,
}

impl MappedMemory {
    /// Keeps the pages of these bytes writable in this program, for 1.5 s; with a short
    /// `mapping.lease`, for two fifths of it.
    ///
    /// The kernel accesses buffers of io_uring(7) and O_DIRECT without the page table. Without a
    /// pin, snapshots and other machines can miss what it writes there. Requests, snapshots and
    /// other machines that need pinned pages wait meanwhile. On another machine than the server's,
    /// later recalls and [`MappedMemory::sync`] wait too. The call waits for the cut of a snapshot.
    /// With [`UserfaultLevel::UserCode`](mcomp_wire::mapping::UserfaultLevel::UserCode), a pin also
    /// lets all system calls use the pages.
    ///
    /// # Errors
    /// - [`MapError::Place`] if the bytes are not all inside the mapping, or if it is read-only.
    /// - [`MapError::NotPinned`] if others take the pages away all the time.
    pub fn pin(&self, bytes: Range<usize>) -> Result<PinnedPages, MapError> {
        self.check_writable()?;
        // The length of a reversed range is too large.
        let first = self
            .array::<u8>(bytes.start, bytes.end.wrapping_sub(bytes.start))?
            .addr();
        let addresses = first as u64..(first + bytes.len()) as u64;
        let mut deadline = None;
        let mut delay = RETRY_DELAY;
        loop {
            self.check()?;
            for byte in self.byte_of_each_page(bytes.clone())? {
                // A store that changes nothing. The compiler would turn `fetch_or(0)` into a load.
                let _ = byte.fetch_update(Relaxed, Relaxed, Some);
            }
            match self.try_pin(&addresses) {
                Ok(pinned) => return Ok(pinned),
                // The server limits the time of a cut.
                Err(PinReply::AfterCut) => {
                    deadline = None;
                    self.options.cancellation.sleep(CUT_DELAY)?;
                    continue;
                }
                Err(_) => {}
            }
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + PIN_TIMEOUT);
            if Instant::now() >= deadline {
                return Err(MapError::NotPinned(
                    "others need them all the time, or they exceed the cache",
                ));
            }
            self.options.cancellation.sleep(delay)?;
            delay = MAX_RETRY_DELAY.min(2 * delay);
        }
    }

    fn try_pin(&self, addresses: &Range<u64>) -> Result<PinnedPages, PinReply> {
        let mut pinned = PinnedPages {
            pins: Vec::new(),
            end: None,
            process: process_number(),
        };
        if self.userfault_level() == UserfaultLevel::Plain {
            return Ok(pinned);
        }
        for part in &self.parts {
            let own = addresses.start.max(part.addresses().start)
                ..addresses.end.min(part.addresses().end);
            if own.is_empty() {
                continue;
            }
            // The pager counts from a later instant.
            let asked = Instant::now();
            let pin = LAST_PIN.fetch_add(1, Relaxed) + 1;
            pinned.pins.push((Arc::clone(part), pin));
            let reply = self.ask_for_pin(part, pin, &own);
            let PinReply::Granted(time) = reply else {
                return Err(reply);
            };
            pinned.end = Some(pinned.end.map_or(asked + time, |end| end.min(asked + time)));
            if pinned.has_expired() {
                return Err(PinReply::Rejected);
            }
        }
        Ok(pinned)
    }

    /// Silence counts as a rejection, and so does a cancellation. Call [`unpin`] in any case.
    fn ask_for_pin(&self, part: &Arc<Part>, pin: u64, addresses: &Range<u64>) -> PinReply {
        part.lock().pins.insert(pin, None);
        let request = ProgramMessage::Pin {
            base: part.pages.base(),
            pin,
            blocks: part.blocks_at(addresses),
        };
        if send(part, request).is_ok() {
            let deadline = Instant::now() + PIN_TIMEOUT;
            let is_waiting = |state: &mut PartState| {
                state.pins.get(&pin) == Some(&None)
                    && state.revoked.is_none()
                    && Instant::now() < deadline
            };
            // The caller checks the cancellation too.
            let _ = part.wait_while(&self.options.cancellation, is_waiting);
        }
        part.lock()
            .pins
            .get(&pin)
            .copied()
            .flatten()
            .unwrap_or(PinReply::Rejected)
    }
}

/// Ends a pin. Returns whether its pager still knew it.
fn unpin(part: &Arc<Part>, pin: u64) -> bool {
    let is_known = part.change(|state| state.pins.remove(&pin).is_some() && !state.is_dropped);
    is_known && send(part, ProgramMessage::Unpin(pin)).is_ok()
}

impl PinnedPages {
    /// Unpins the pages.
    ///
    /// # Errors
    /// [`MapError::NotPinned`] if the pin has ended before. Repeat the input or output then.
    pub fn unpin(mut self) -> Result<(), MapError> {
        let has_expired = self.has_expired();
        let were_all_known = self.end_pins();
        if has_expired || !were_all_known {
            return Err(MapError::NotPinned(
                "the pin has expired, or the server has restarted",
            ));
        }
        Ok(())
    }

    fn has_expired(&self) -> bool {
        self.end.is_some_and(|end| Instant::now() >= end)
    }

    /// Returns whether all pagers still knew their pins. The child of a fork leaves them to its
    /// parent.
    fn end_pins(&mut self) -> bool {
        if self.process != process_number() {
            return false;
        }
        let mut were_all_known = true;
        for (part, pin) in self.pins.drain(..) {
            were_all_known &= unpin(&part, pin);
        }
        were_all_known
    }
}

impl Drop for PinnedPages {
    fn drop(&mut self) {
        self.end_pins();
    }
}
