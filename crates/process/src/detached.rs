//! Processes that the library starts, and that outlive the program.

use std::io;
use std::os::unix::process::CommandExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Child, Command};

use crate::signals;

/// Starts a process with a session of its own, so Ctrl-C does not reach it.
///
/// It inherits neither blocked nor ignored signals. It gets no descriptors above 2, because it would keep the pipes and locks
/// of the program open.
///
/// # Errors
///
/// Those of [`Command::spawn`].
pub fn spawn_detached(mut command: Command) -> io::Result<Child> {
    // SAFETY: `detach` makes only system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(detach) };
    // Without the mask, a handler of the program could run in the new process.
    let spawn = AssertUnwindSafe(|| signals::blocked(|| command.spawn()));
    // The standard library panics if the exec fails and the program has ignored SIGCHLD, or has reaped the process.
    catch_unwind(spawn).unwrap_or_else(|_| Err(io::Error::other("it is missing, or not executable")))
}

fn detach() -> io::Result<()> {
    rustix::process::setsid()?;
    signals::reset();
    // SAFETY: close_range(2) takes only numbers, and with this flag it closes nothing before the exec.
    match unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
