//! Keeps guarding the pages of a process that disconnected from the pager without unmapping them.
//!
//! Write protection stays in effect only while some process holds the userfaultfd open. Under
//! `mcomp run`, a killed process can lose its own descriptor before all its threads have exited,
//! and a thread that is still inside read(2) could then write to the cache unnoticed. The pager
//! therefore holds on to its copy of the descriptor until the address space is gone. Servers do the
//! same for disconnected in-place mappings (see `home::programs`).

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::event;
use crate::program::Program;
use crate::userfault::Userfault;

/// Bounds of the interval at which we check whether the address space still exists. We have to
/// poll, because the kernel doesn't notify us of an exec.
const CHECK_MIN: Duration = Duration::from_micros(500);
const CHECK_MAX: Duration = Duration::from_millis(50);
/// How long we leave a thread blocked in a page fault that the kernel can't make fail. A killed
/// thread leaves its fault immediately, so a thread that waits this long isn't about to die.
const FAULT_TIME: Duration = Duration::from_secs(2);
/// If the address space still exists after this long, the process isn't dying. It must have just
/// closed its connection, and unmapped the pages itself.
const DYING_TIME: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Remains {
    userfault: Arc<Userfault>,
    /// The process's pidfd, if it announced that it is exiting. Until it has exited, its threads
    /// must stay blocked in their page faults rather than get SIGBUS.
    exiting: Option<Arc<OwnedFd>>,
}

impl Remains {
    pub(crate) fn of(program: &Program, is_announced: bool) -> Option<Remains> {
        // Without a pidfd, we couldn't tell whether a process that announced its exit is still
        // exiting or already dead, so we don't guard its pages.
        let exiting = if is_announced {
            Some(program.process.clone()?)
        } else {
            None
        };
        Some(Remains {
            userfault: program.userfault.clone()?,
            exiting,
        })
    }

    /// Holds the userfaultfd open until the process's address space is gone, or until `is_stopping`
    /// returns true.
    ///
    /// Meanwhile we make new page faults fail. Otherwise a debugger or a vfork(2) child that is
    /// blocked in a fault would keep the dead process's address space alive forever.
    pub(crate) fn outlast(self, is_stopping: impl Fn() -> bool) {
        let began = Instant::now();
        let mut unanswered_since = None;
        while !is_stopping() && self.userfault.has_address_space() {
            if self.exiting.as_deref().is_none_or(event::is_readable) {
                for fault in self.userfault.faults().unwrap_or_default() {
                    let _ = self.userfault.poison(fault);
                }
                let since = unanswered_since.unwrap_or_else(Instant::now);
                unanswered_since = self.userfault.has_waiting_threads().then_some(since);
                if since.elapsed() >= FAULT_TIME || began.elapsed() >= DYING_TIME {
                    return;
                }
            }
            std::thread::sleep(began.elapsed().clamp(CHECK_MIN, CHECK_MAX));
        }
    }
}
