//! Lets a program pin mapped pages for a short time, so that it can use them as buffers for
//! io_uring(7) or `O_DIRECT`.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_net::Backoff;
use mcomp_process::process_identity;
use mcomp_wire::mapping::UserfaultLevel;
use mcomp_wire::timeouts::Timeout;

use crate::application::mapping::{MappedMemory, send};
use crate::application::part::{Part, PartState};
use crate::error::MapError;
use crate::message::{PinReply, ProgramMessage};

/// How long we keep trying to make all pages of a pin writable at the same time.
const PIN_TIMEOUT: Timeout = Timeout::from_secs(5);
/// The delays between attempts to pin. They grow so that many retrying threads don't starve the
/// pager of CPU time.
const BACKOFF: Backoff = Backoff::new(Duration::from_micros(200), Duration::from_millis(25));
/// Delay between attempts to pin while the server is taking a snapshot cut.
const CUT_DELAY: Duration = Duration::from_millis(5);

/// The last pin ID that this process has used. It is only a counter, so relaxed ordering is enough.
static LAST_PIN: AtomicU64 = AtomicU64::new(0);

/// A guard that keeps mapped pages writable in this program, until the pin expires or the mapping
/// is dropped. Dropping the guard unpins the pages.
#[derive(Debug)]
#[must_use]
pub struct PinnedPages {
    /// Each mapping part that contains pinned pages, with the ID of the pin at its pager.
    pins: Vec<(Arc<Part>, u64)>,
    /// When the earliest of the pins expires. `None` if nothing had to be pinned, as in a mapping
    /// without userfaultfd.
    end: Option<Instant>,
    /// Identifies the process that created the pins, so that a forked child doesn't release them.
    process: u32,
}

impl MappedMemory {
    /// Pins the pages that contain `bytes`, so that they stay writable in this program for 1.5 s,
    /// or for two fifths of `mapping.lease` if that is shorter.
    ///
    /// With io_uring(7) and `O_DIRECT`, the kernel accesses buffers without going through the page
    /// table, so the pager can't intercept its writes. Unless the pages are pinned, snapshots and
    /// other machines can miss those writes. With
    /// [`UserfaultLevel::UserCode`](mcomp_wire::mapping::UserfaultLevel::UserCode), pinning also
    /// makes the pages usable in ordinary system calls.
    ///
    /// Client requests, snapshots and other machines that need a pinned page wait until it is
    /// unpinned. If the server is remote, so do [`MappedMemory::sync`] and any block recalls that
    /// are queued behind the waiting one. If the server is taking a snapshot cut, this call waits
    /// for that to finish.
    ///
    /// # Errors
    /// - [`MapError::Place`] if the bytes are not all inside the mapping, or if it is read-only.
    /// - [`MapError::NotPinned`] if the pages keep being taken away before we can pin them all.
    pub fn pin(&self, bytes: Range<usize>) -> Result<PinnedPages, MapError> {
        self.check_writable()?;
        // If the range is reversed, the subtraction wraps to a huge length, which fails the bounds
        // check.
        let first = self
            .array::<u8>(bytes.start, bytes.end.wrapping_sub(bytes.start))?
            .addr();
        let addresses = first as u64..(first + bytes.len()) as u64;
        let mut deadline = None;
        let mut backoff = BACKOFF;
        loop {
            self.check()?;
            for byte in self.byte_of_each_page(bytes.clone())? {
                // Trigger a write fault by storing the byte's own value. We can't use
                // `fetch_or(0)`, because the compiler would optimize it into a load.
                let _ = byte.try_update(Relaxed, Relaxed, Some);
            }
            match self.try_pin(&addresses) {
                Ok(pinned) => return Ok(pinned),
                // The server is taking a snapshot cut. It bounds that time itself, so restart our
                // timeout instead of counting the wait against it.
                Err(PinReply::AfterCut) => {
                    deadline = None;
                    self.options.cancellation.sleep(CUT_DELAY)?;
                    continue;
                }
                Err(_) => {}
            }
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + PIN_TIMEOUT.get());
            if Instant::now() >= deadline {
                return Err(MapError::NotPinned(
                    "others need them all the time, or they exceed the cache",
                ));
            }
            self.options.cancellation.sleep(backoff.next_delay())?;
        }
    }

    fn try_pin(&self, addresses: &Range<u64>) -> Result<PinnedPages, PinReply> {
        let mut pinned = PinnedPages {
            pins: Vec::new(),
            end: None,
            process: process_identity(),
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
            // Measure the pin's lifetime from before we send the request. The pager starts counting
            // later, so our view of the expiry is conservative.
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

    /// Asks a part's pager to pin an address range, and waits for the reply. A timeout or a
    /// cancellation counts as a rejection. The caller must call [`unpin`] whatever the result,
    /// because the pager might still grant the pin.
    fn ask_for_pin(&self, part: &Arc<Part>, pin: u64, addresses: &Range<u64>) -> PinReply {
        part.lock().pins.insert(pin, None);
        let request = ProgramMessage::Pin {
            base: part.pages.base(),
            pin,
            blocks: part.blocks_at(addresses),
        };
        if send(part, request).is_ok() {
            let deadline = Instant::now() + PIN_TIMEOUT.get();
            let is_waiting = |state: &mut PartState| {
                state.pins.get(&pin) == Some(&None)
                    && state.revoked.is_none()
                    && Instant::now() < deadline
            };
            // We can ignore a cancellation here, because the retry loop in `pin` checks for it too.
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

/// Releases a pin. Returns false if the pin had already been invalidated, for example by a server
/// restart.
fn unpin(part: &Arc<Part>, pin: u64) -> bool {
    let is_known = part.change(|state| state.pins.remove(&pin).is_some() && !state.is_dropped);
    is_known && send(part, ProgramMessage::Unpin(pin)).is_ok()
}

impl PinnedPages {
    /// Unpins the pages, and checks that they were pinned the whole time.
    ///
    /// # Errors
    /// [`MapError::NotPinned`] if the pin expired or was invalidated earlier. The caller must then
    /// redo the IO, because its data may have been lost.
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

    /// Releases all pins, and returns whether all of them were still valid. In a forked child this
    /// does nothing, because the pins belong to the parent.
    fn end_pins(&mut self) -> bool {
        if self.process != process_identity() {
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
