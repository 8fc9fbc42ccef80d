//! A private file descriptor table, whose descriptors the host program can't close.
//!
//! If the program closes one of our connections, we can reconnect. The descriptors behind a memory
//! mapping can't be replaced like that, and without them the pager could no longer revoke the
//! program's pages. This matters after a fork: Python remaps its arrays immediately, and a daemon
//! then closes all descriptors.
//!
//! In a forked child, we therefore keep such descriptors on a thread that has unshared its
//! descriptor table. Any threads that it starts share that table. Other processes simply use the
//! program's table, which saves the thread.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Sender, channel};

use rustix::fs::{Mode, OFlags, open};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

use crate::per_process::is_forked;
use crate::thread;

type Job = Box<dyn FnOnce() + Send>;

/// A file descriptor table. Its descriptors are valid only inside [`DescriptorTable::run`] and on
/// threads that were started from there.
#[derive(Debug)]
pub struct DescriptorTable {
    /// Sends jobs to the thread that owns the private table, or `None` if we use the program's
    /// table. That thread exits when the sender is dropped, and the kernel frees the table once no
    /// thread uses it.
    jobs: Option<Sender<Job>>,
}

impl DescriptorTable {
    /// Creates a private table in a forked child, and uses the program's table in any other
    /// process.
    ///
    /// # Errors
    ///
    /// Fails if [`thread::spawn`] can't start the thread that owns the table.
    pub fn new() -> io::Result<DescriptorTable> {
        if !is_forked() {
            return Ok(DescriptorTable { jobs: None });
        }
        DescriptorTable::private()
    }

    /// Creates a table that is separate from the program's, whether or not this process was forked.
    ///
    /// # Errors
    ///
    /// Fails if [`thread::spawn`] can't start the thread that owns the table.
    pub fn private() -> io::Result<DescriptorTable> {
        let (sender, jobs) = channel::<Job>();
        thread::spawn(c"mcomp-table", move || {
            // SAFETY: with `CLOSE_RANGE_UNSHARE`, this thread gets a new, empty table, and none of
            // the program's descriptors are closed. If the system forbids the call, the thread
            // keeps using the program's table.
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

    /// Runs `job` on a thread that uses this descriptor table, and waits for the result. The job
    /// must not use any of the program's descriptors, which also rules out logging. Only the
    /// process that created the table is allowed to call this.
    ///
    /// # Panics
    ///
    /// If this job or an earlier one panicked.
    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, result) = channel();
        self.start(move || drop(sender.send(job())));
        result.recv().expect("a thread of the library panicked")
    }

    /// Like [`DescriptorTable::run`], but doesn't wait for the closure to finish. Use this while
    /// the program's allocator may be locked, as in a fork handler. `run` could deadlock there,
    /// because it waits on a channel, and a thread's first such wait calls malloc(3).
    pub fn start(&self, job: impl FnOnce() + Send + 'static) {
        match &self.jobs {
            // The send fails only if an earlier job has panicked, which was reported then.
            Some(jobs) => drop(jobs.send(Box::new(job))),
            None => job(),
        }
    }
}

/// Duplicates the program's stderr, for a thread whose private descriptor table has no stderr.
///
/// # Errors
///
/// Fails if the program has no stderr, or if the system denies access to it.
pub fn copy_stderr() -> io::Result<OwnedFd> {
    let program = pidfd_open(getpid(), PidfdFlags::empty());
    let copy = program
        .and_then(|program| pidfd_getfd(program, libc::STDERR_FILENO, PidfdGetfdFlags::empty()));
    // Containers often forbid pidfd_getfd(2), so we fall back to reopening stderr through /proc.
    // The fallback doesn't work if stderr is a socket.
    let flags =
        OFlags::WRONLY | OFlags::APPEND | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(copy.or_else(|_| open("/proc/self/fd/2", flags, Mode::empty()))?)
}
