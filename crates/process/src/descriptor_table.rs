//! A table of file descriptors that the program cannot close.
//!
//! A connection that the program has closed can be opened again. The descriptors of a mapping
//! cannot: without them, its pager could no longer take pages away. Python maps its arrays again
//! right after a fork, and a daemon then closes all descriptors. So in the child of a fork, such
//! descriptors belong to a thread with a table of its own. Threads that it starts share that table.
//! Any other process uses the table of the program, and saves the thread.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Sender, channel};

use rustix::fs::{Mode, OFlags, open};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

use crate::per_process::is_forked;
use crate::thread;

type Job = Box<dyn FnOnce() + Send>;

/// A table of descriptors. They are valid only inside [`DescriptorTable::run`], and in threads that
/// were started there.
#[derive(Debug)]
pub struct DescriptorTable {
    /// `None` for the table of the program. The thread ends with this sender, and a private table
    /// with its last thread.
    jobs: Option<Sender<Job>>,
}

impl DescriptorTable {
    /// Chooses the table for this process.
    ///
    /// # Errors
    ///
    /// Those of [`thread::spawn`].
    pub fn new() -> io::Result<DescriptorTable> {
        if !is_forked() {
            return Ok(DescriptorTable { jobs: None });
        }
        DescriptorTable::private()
    }

    /// A table that is not that of the program, also without a fork.
    ///
    /// # Errors
    ///
    /// Those of [`thread::spawn`].
    pub fn private() -> io::Result<DescriptorTable> {
        let (sender, jobs) = channel::<Job>();
        thread::spawn(c"mcomp-table", move || {
            // SAFETY: the call gives this thread an empty table, and closes nothing in that of the
            // program. If the system forbids it, the thread keeps the table of the program.
            unsafe {
                libc::syscall(
                    libc::SYS_close_range,
                    0,
                    u32::MAX,
                    libc::CLOSE_RANGE_UNSHARE,
                )
            };
            for job in jobs {
                job();
            }
        })?;
        Ok(DescriptorTable { jobs: Some(sender) })
    }

    /// Runs `job` with this table, and waits for its result. The job must use no descriptor of the
    /// program, so it must not log. Only the process that has made the table may call this.
    ///
    /// # Panics
    ///
    /// If a job has panicked.
    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let Some(jobs) = &self.jobs else { return job() };
        let (sender, result) = channel();
        // After an error there is no result.
        let _ = jobs.send(Box::new(move || drop(sender.send(job()))));
        result.recv().expect("a thread of the library panicked")
    }
}

/// Copy of the program's stderr, for a thread whose table has none.
///
/// # Errors
///
/// The program has no stderr, or the system forbids the access.
pub fn copy_stderr() -> io::Result<OwnedFd> {
    let program = pidfd_open(getpid(), PidfdFlags::empty());
    let copy = program
        .and_then(|program| pidfd_getfd(program, libc::STDERR_FILENO, PidfdGetfdFlags::empty()));
    // Containers often forbid that call. This one fails for a socket.
    let flags =
        OFlags::WRONLY | OFlags::APPEND | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(copy.or_else(|_| open("/proc/self/fd/2", flags, Mode::empty()))?)
}
