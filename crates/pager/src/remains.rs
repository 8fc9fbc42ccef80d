//! The pages of a process that has left a cache without unmapping them.
//!
//! They are protected only while some process has the userfault descriptor. Under `mcomp run`, a killed process loses its own one
//! before all of its threads have ended. A thread inside read(2) would then store to the cache unnoticed. So the pager keeps the
//! descriptor until the pages are gone. A server keeps it with the missing mapping, see `programs`.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_wire::BLOCK_SIZE;

use crate::event;
use crate::program::{Mappings, Program};
use crate::userfault::Userfault;

/// Bounds of the interval in which the pages are checked. The kernel reports neither an exec nor an unmapping.
const CHECK_MIN: Duration = Duration::from_micros(500);
const CHECK_MAX: Duration = Duration::from_millis(50);
/// Time for which a fault waits if the kernel cannot fail it. A killed thread leaves its fault at once.
const FAULT_TIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Remains {
    userfault: Arc<Userfault>,
    /// The process, if it has announced its exit. Its threads must wait for that in their faults.
    exiting: Option<Arc<OwnedFd>>,
    bases: Vec<u64>,
}

impl Remains {
    /// `None` without mappings.
    pub(crate) fn of(program: &Program, mappings: &Mappings, is_announced: bool) -> Option<Remains> {
        let bases =
            Some(Vec::from_iter(mappings.iter().map(|mapping| mapping.base()))).filter(|all| !all.is_empty())?;
        // Without a descriptor of the process, its exit could not be told from its end.
        let exiting = if is_announced { Some(program.process.clone()?) } else { None };
        Some(Remains { userfault: program.userfault.clone()?, exiting, bases })
    }

    /// Waits until the pages are gone, or `is_stopping`.
    ///
    /// A debugger or the child of vfork(2) keeps the pages of an ended process while it waits for one. So its faults fail.
    pub(crate) fn outlast(mut self, is_stopping: impl Fn() -> bool) {
        let (began, mut unanswered_since) = (Instant::now(), None);
        while !is_stopping() && self.has_pages() {
            if self.exiting.as_deref().is_none_or(event::is_readable) {
                self.userfault.faults().iter().flatten().for_each(|fault| _ = self.userfault.poison(*fault));
                let since = unanswered_since.unwrap_or_else(Instant::now);
                unanswered_since = self.userfault.has_waiting_threads().then_some(since);
                if since.elapsed() >= FAULT_TIME {
                    return;
                }
            }
            std::thread::sleep(began.elapsed().clamp(CHECK_MIN, CHECK_MAX));
        }
    }

    /// The pages are protected already, so the call only tells whether they exist.
    fn has_pages(&mut self) -> bool {
        while self.bases.pop_if(|base| self.userfault.protect(*base, BLOCK_SIZE).is_err()).is_some() {}
        !self.bases.is_empty()
    }
}
