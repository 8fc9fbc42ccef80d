//! A forked process that runs one closure and reports its result.

use std::io::{PipeReader, Read, pipe};
use std::os::fd::AsRawFd;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Seconds after which the kernel ends a forked process that hangs.
const MAX_SECONDS: u32 = 30;

/// A forked process.
pub(crate) struct Child {
    pid: libc::pid_t,
    report: PipeReader,
}

impl Child {
    /// Forks. The new process runs `work`, reports its result, and ends without any destructor of
    /// this process.
    pub(crate) fn fork(work: impl FnOnce() -> String) -> Child {
        let (report, out) = pipe().unwrap();
        // SAFETY: the C library and the Rust runtime allow allocations and threads after a fork on
        // Linux.
        match unsafe { libc::fork() } {
            -1 => panic!("fork: {}", std::io::Error::last_os_error()),
            0 => {
                // SAFETY: sets a timer of the new process.
                unsafe { libc::alarm(MAX_SECONDS) };
                // SAFETY: nothing uses stdin. There, the report survives the closing of all
                // descriptors above 2.
                unsafe { libc::dup2(out.as_raw_fd(), 0) };
                let result = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
                    let text = panic.downcast_ref::<String>().map(String::as_str);
                    format!(
                        "panicked: {}",
                        text.or(panic.downcast_ref::<&str>().copied())
                            .unwrap_or("?")
                    )
                });
                let _ = rustix::io::write(std::io::stdin(), result.as_bytes());
                // SAFETY: ends the new process.
                unsafe { libc::_exit(0) }
            }
            pid => Child { pid, report },
        }
    }

    /// Waits for the end of the process. If a signal ended it, the report says so.
    pub(crate) fn report(mut self) -> String {
        let mut report = String::new();
        self.report.read_to_string(&mut report).unwrap();
        let mut status = 0;
        // SAFETY: the kernel writes one integer.
        unsafe { libc::waitpid(self.pid, &raw mut status, 0) };
        match libc::WTERMSIG(status) {
            0 => report,
            libc::SIGALRM => format!("no end within {MAX_SECONDS} s"),
            signal => format!("ended by signal {signal}"),
        }
    }
}
