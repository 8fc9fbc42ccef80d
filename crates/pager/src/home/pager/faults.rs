//! The server thread that handles the page faults of one local process.
//!
//! For each fault we *pin* (reserve) the needed blocks, which recalls them from other machines. The
//! thread never blocks on an individual pin, because a pager with an expired lease can hold on to a
//! block for minutes. Instead it keeps a list of waiting faults, and resolves each as soon as its
//! blocks are available.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_coherence::{PinState, common, range_around};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::Mode;
use parking_lot::Mutex;

use super::Context;
use crate::areas::AREA_BLOCKS;
use crate::event::{self, Waker};
use crate::home::directory::Pin;
use crate::message::Wait;
use crate::program::{
    ACCESS_BYTES_MAX, Mappings, PageTable, Program, STAY_MIN, failure_reason, lost_reason,
};
use crate::userfault::Fault;

/// The number of blocks that we map for an isolated read fault. This matches the kernel's default
/// fault-around for file mappings.
const LOAD_BLOCKS: u64 = 16;
/// How often we recheck waiting page faults. We have to poll, because nothing wakes this thread
/// when a lease overrun is resolved, or a final pause ends.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state of one local process that is shared between the server's message thread and its page
/// fault thread. Both mutexes are leaf locks.
pub(super) struct LocalProgram {
    pub(super) program: Arc<Program>,
    pub(super) mappings: Mutex<Mappings>,
    /// The oldest page fault that is still blocked: its mapping's start address, when it began, and
    /// an explanation for the user.
    oldest_fault: Mutex<Option<(u64, Instant, String)>>,
    /// Wakes the page fault thread when blocks that it is waiting for become available, and when it
    /// should exit.
    waker: Arc<Waker>,
    /// Tells the page fault thread to exit. Relaxed ordering is enough, because the waker provides
    /// the synchronization.
    is_ending: AtomicBool,
}

struct WaitingFault<'a> {
    fault: Fault,
    mapping: Arc<PageTable>,
    block: u64,
    /// The faulting block together with its read-ahead.
    blocks: Range<u64>,
    /// Whether another machine held a conflicting copy of the block when the fault arrived.
    is_contested: bool,
    /// Reserves the blocks against remote pagers. It is `None` until we first try to serve the
    /// fault, while the program is blocked because its `mcomp pager` has overrun a lease, and while
    /// a store waits for the end of a final pause.
    pin: Option<Pin<'a>>,
    since: Instant,
}

impl LocalProgram {
    pub(super) fn new(program: Program) -> io::Result<LocalProgram> {
        Ok(LocalProgram {
            program: Arc::new(program),
            mappings: Mutex::default(),
            oldest_fault: Mutex::default(),
            waker: Arc::new(Waker::new()?),
            is_ending: AtomicBool::new(false),
        })
    }

    pub(super) fn end_faults(&self) {
        self.is_ending.store(true, Relaxed);
        self.waker.wake();
    }

    pub(super) fn oldest_wait(&self) -> Option<Wait> {
        self.oldest_fault
            .lock()
            .clone()
            .map(|(base, since, cause)| Wait {
                base,
                time: since.elapsed(),
                cause,
            })
    }
}

impl Context {
    pub(super) fn serve_faults(&self, local: &LocalProgram) -> io::Result<()> {
        let Some(userfault) = &local.program.userfault else {
            return Ok(());
        };
        let mut waiting: Vec<WaitingFault<'_>> = Vec::new();
        while !local.is_ending.load(Relaxed) {
            let timeout = (!waiting.is_empty()).then_some(POLL_INTERVAL);
            let events = [event::readable(&*local.waker), event::readable(userfault)];
            let was_woken = event::wait(events, timeout)?[0];
            if was_woken {
                local.waker.reset();
            }
            self.timers.check();
            for fault in userfault.faults()? {
                let Some((mapping, block)) = local.mappings.lock().find(fault) else {
                    continue;
                };
                // A thread that is interrupted by a signal faults again afterwards, so we can see
                // the same fault more than once.
                let is_duplicate = waiting
                    .iter()
                    .any(|known| known.fault == fault && Arc::ptr_eq(&known.mapping, &mapping));
                if !is_duplicate {
                    waiting.push(self.plan_fault(fault, mapping, block));
                }
            }
            let mut has_moved = false;
            let served: Vec<_> = waiting
                .extract_if(.., |fault| self.try_serve(fault, local, &mut has_moved))
                .collect();
            // Keep the blocks pinned for a moment, so that the woken threads can use them before
            // another machine takes them back.
            if has_moved {
                std::thread::sleep(STAY_MIN);
            }
            drop(served);
            let oldest = waiting
                .first()
                .filter(|fault| fault.since.elapsed() >= POLL_INTERVAL);
            *local.oldest_fault.lock() =
                oldest.map(|fault| (fault.mapping.base(), fault.since, self.cause(fault)));
        }
        Ok(())
    }

    /// Decides which blocks to map for a new page fault, including read-ahead.
    fn plan_fault(&self, fault: Fault, mapping: Arc<PageTable>, block: u64) -> WaitingFault<'_> {
        mapping.faults.fetch_add(1, Relaxed);
        self.directory.faults.fetch_add(1, Relaxed);
        let conflicting_holders = self.directory.conflicting_holders(block, fault.mode());
        let initial_len = if fault.stores || conflicting_holders != 0 {
            1
        } else {
            LOAD_BLOCKS
        };
        let ahead = read_ahead(&mapping.last_range.lock(), block, initial_len);
        *mapping.last_range.lock() = ahead.clone();
        // Read ahead only over blocks that have the same remote holders as the faulting block, so
        // that we don't disturb any additional machines.
        let is_alike =
            |block| self.directory.conflicting_holders(block, fault.mode()) == conflicting_holders;
        let mut blocks = range_around(block, &common(&ahead, &mapping.blocks), is_alike);
        if conflicting_holders != 0 && may_cross(fault) {
            // The instruction might straddle two pages, so reserve both blocks together. Otherwise
            // other machines could keep taking one block away while the thread waits for the other.
            blocks.end = blocks.end.max(mapping.blocks.end.min(block + 2));
        }
        WaitingFault {
            fault,
            mapping,
            block,
            blocks,
            is_contested: conflicting_holders != 0,
            pin: None,
            since: Instant::now(),
        }
    }

    /// Tries to resolve a waiting page fault, and returns whether we are done with it. Sets
    /// `has_moved` if the block was taken from another machine.
    fn try_serve<'a>(
        &'a self,
        waiting: &mut WaitingFault<'a>,
        local: &LocalProgram,
        has_moved: &mut bool,
    ) -> bool {
        let mapping = Arc::clone(&waiting.mapping);
        let has_overrun = mapping.program.has_overrun.lock();
        if mapping.is_gone.load(Relaxed) || mapping.revoked_at.lock().is_some() {
            // The mapping was unmapped or revoked, so drop the fault. The program wakes the
            // faulting thread itself once it has replaced the pages.
            return true;
        }
        if *has_overrun || self.is_paused(waiting.fault) {
            waiting.pin = None;
            return false;
        }
        let range = (waiting.blocks.clone(), waiting.fault.mode().into());
        let pin = waiting
            .pin
            .get_or_insert_with(|| self.directory.pin_for_fault(range, &local.waker));
        match pin.state() {
            PinState::Ready => {}
            // An expired pager holds one of these blocks, but possibly just a read-ahead block.
            // Retry with only the faulting block, so we don't wait for data the thread never asked
            // for.
            PinState::Blocked(_) if waiting.blocks.end - waiting.blocks.start > 1 => {
                waiting.blocks = waiting.block..waiting.block + 1;
                waiting.pin = None;
                local.waker.wake();
                return false;
            }
            PinState::Blocked(_) | PinState::Waiting => return false,
        }
        let reason = match self.serve_fault(waiting) {
            // Before Linux 6.4, userfaultfd can't install a page write-protected. Treat the read
            // fault as a write fault instead.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput && !waiting.fault.stores => {
                waiting.fault = waiting.fault.with_mode(Mode::Write);
                waiting.pin = None;
                local.waker.wake();
                return false;
            }
            Err(error) => Some(failure_reason(&error)),
            Ok(false) => Some(lost_reason(self.addr_of(waiting.block))),
            Ok(true) => None,
        };
        // If the fault failed, revoke the mapping. We keep tracking it until the program has
        // unmapped its pages, so that they can't expose stale data in the meantime.
        if let Some(reason) = reason {
            *mapping.revoked_at.lock() = Some(Instant::now());
            mapping.program.revoke(mapping.base(), &reason);
        } else if waiting.is_contested {
            self.directory
                .count_move(waiting.block * BLOCK_SIZE + u64::from(waiting.fault.offset()));
            *has_moved = true;
        }
        true
    }

    /// Installs the pages for a fault whose blocks we have reserved. Returns `false` if the
    /// faulting block is unreadable because it is torn or lost.
    fn serve_fault(&self, waiting: &WaitingFault<'_>) -> io::Result<bool> {
        let WaitingFault {
            fault,
            ref mapping,
            block,
            ref blocks,
            is_contested,
            ..
        } = *waiting;
        let mut blocks = blocks.clone();
        if self.segment.torn_blocks() > 0 {
            if self.segment.is_torn(block) {
                return Ok(false);
            }
            blocks = range_around(block, &blocks, |block| !self.segment.is_torn(block));
        }
        let allow = |blocks: Range<u64>, are_present| {
            let mut allowed = Ok(());
            if !blocks.is_empty() {
                let grant = |blocks| {
                    allowed = mapping.allow(&blocks, fault.mode(), are_present);
                };
                self.segment.serve_fault(
                    mapping.registration.mapping_id,
                    blocks,
                    fault.stores,
                    grant,
                );
            }
            allowed
        };
        // Install the neighbouring pages first. Installing the faulting page wakes the thread,
        // which might access them immediately.
        allow(blocks.start..block, fault.is_protected)?;
        if is_contested && may_cross(fault) {
            allow(block + 1..blocks.end.min(block + 2), false)?;
        }
        allow(block..blocks.end, fault.is_protected)?;
        Ok(true)
    }

    fn is_paused(&self, fault: Fault) -> bool {
        fault.stores && self.segment.is_in_final_pause()
    }

    fn cause(&self, waiting: &WaitingFault<'_>) -> String {
        let addr = self.addr_of(waiting.block);
        match waiting.pin.as_ref().map(Pin::state) {
            None if self.is_paused(waiting.fault) => {
                "the cluster is saving its last snapshot".to_owned()
            }
            None => "the pager of this machine has not renewed its lease".to_owned(),
            Some(PinState::Blocked(pager)) => {
                format!(
                    "the pager of machine {:?} has the block at {addr}, and is expired",
                    self.directory.machine_of(pager)
                )
            }
            Some(_) => format!("another machine has not returned the block at {addr}"),
        }
    }
}

/// Whether the fault is so close to the end of its page that the instruction might access the next
/// page too.
fn may_cross(fault: Fault) -> bool {
    u64::from(fault.offset()) > BLOCK_SIZE - ACCESS_BYTES_MAX
}

/// Returns the block range to map for a fault at `block`, given the range `last` of the previous
/// fault. The length doubles as long as faults are sequential, in either direction. A fault that
/// doesn't continue the previous one gets `initial_len` blocks.
fn read_ahead(last: &Range<u64>, block: u64, initial_len: u64) -> Range<u64> {
    let len = (2 * (last.end - last.start)).min(AREA_BLOCKS);
    let continues_upward = !last.is_empty() && (last.start + 1..=last.end).contains(&block);
    let continues_downward = !last.is_empty() && block + 1 == last.start;
    if continues_upward {
        block..block + len
    } else if continues_downward {
        last.start.saturating_sub(len)..last.start
    } else {
        block..block + initial_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_in_both_directions_need_few_faults() {
        for blocks in [Vec::from_iter(0..4096), Vec::from_iter((0..4096).rev())] {
            let mut last = 0..0;
            let mut faults = 0;
            for block in blocks {
                if !last.contains(&block) {
                    last = read_ahead(&last, block, 1);
                    faults += 1;
                }
            }
            assert_eq!(faults, 24);
        }
    }
}
