//! The pages of a process that has left a cache without unmapping them.
//!
//! They are protected only while some process has the userfault descriptor. Under `mcomp run`, a
//! killed process loses its own one before all of its threads have ended. A thread inside read(2)
//! would then store to the cache unnoticed. So the pager keeps the descriptor until the address
//! space is gone. A server keeps it with the missing mapping, see `programs`.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::event;
use crate::program::Program;
use crate::userfault::Userfault;

/// Bounds of the interval in which the address space is checked. The kernel does not report an
/// exec.
const CHECK_MIN: Duration = Duration::from_micros(500);
const CHECK_MAX: Duration = Duration::from_millis(50);
/// Time for which a fault waits if the kernel cannot fail it. A killed thread leaves its fault at
/// once.
const FAULT_TIME: Duration = Duration::from_secs(2);
/// Time after which a process is not dying. It has only closed its connection, and has removed the
/// pages itself.
const DYING_TIME: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Remains {
    userfault: Arc<Userfault>,
    /// The process, if it has announced its exit. Its threads must wait for that in their faults.
    exiting: Option<Arc<OwnedFd>>,
}

impl Remains {
    pub(crate) fn of(program: &Program, is_announced: bool) -> Option<Remains> {
        // Without a descriptor of the process, its exit could not be told from its end.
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

    /// Waits until the address space is gone, or `is_stopping`.
    ///
    /// A debugger or the child of vfork(2) keeps the pages of an ended process while it waits for
    /// one. So its faults fail.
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
