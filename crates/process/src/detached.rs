//! Processes that the library starts, and that are no children of the program.
//!
//! A program may wait for all its children, or kill them when it ends. So an *intermediate* process
//! starts the new one and ends, as in a double fork. The kernel then gives the new process to init,
//! or to the nearest subreaper.
//!
//! The intermediate process comes from clone(2), because the program would notice a fork:
//!
//! - It has no exit signal. So the program gets no SIGCHLD, and wait(2) does not see it.
//! - It borrows the memory while the calling thread waits. So no page table is copied, and no
//!   handler of pthread_atfork(3) runs.

use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::{io, ptr};

use rustix::io::fcntl_dupfd_cloexec;

use crate::signals;

/// Size of the stack of the intermediate process.
const STACK_BYTES: usize = 256 << 10;
/// First descriptor after stdin, stdout and stderr.
const FIRST_OTHER: c_int = 3;

unsafe extern "C" {
    static mut environ: *const *mut c_char;
}

/// All that the intermediate process needs, because it must not allocate.
struct SpawnArgs {
    /// The program and its arguments.
    words: Vec<CString>,
    /// Pointers to the words, and a null pointer.
    argv: Vec<*mut c_char>,
    /// The standard streams of the new process. The number is not one of theirs.
    streams: c_int,
}

/// Starts `program`, which may be a name on the `PATH`. It gets `streams` as stdin, stdout and
/// stderr.
///
/// The process is in a new session, so Ctrl-C does not reach it. It inherits neither blocked nor
/// ignored signals. It gets no other descriptor, because it would keep the pipes and locks of the
/// program open.
///
/// # Errors
///
/// Those of clone(2) and posix_spawnp(3).
pub fn spawn_detached(
    program: &OsStr,
    arguments: &[&CStr],
    streams: BorrowedFd<'_>,
) -> io::Result<()> {
    let streams = fcntl_dupfd_cloexec(streams, FIRST_OTHER)?;
    let mut words = vec![CString::new(program.as_bytes())?];
    words.extend(arguments.iter().copied().map(CStr::to_owned));
    let argv = words
        .iter()
        .map(|word| word.as_ptr().cast_mut())
        .chain([ptr::null_mut()])
        .collect();
    let spawn_args = Box::new(SpawnArgs {
        words,
        argv,
        streams: streams.as_raw_fd(),
    });
    // Without the mask, a handler of the program could run in the intermediate process.
    signals::blocked(|| run_intermediate(spawn_args))
}

fn run_intermediate(spawn_args: Box<SpawnArgs>) -> io::Result<()> {
    // The type gives the alignment of a stack.
    let mut stack = Box::<[u128]>::new_uninit_slice(STACK_BYTES / size_of::<u128>());
    let top: *mut MaybeUninit<u128> = stack.as_mut_ptr_range().end;
    let argument = ptr::from_ref(&*spawn_args).cast_mut().cast();
    // SAFETY: the stack and the plan outlive the process. It uses the thread-local storage of this
    // thread, which waits meanwhile.
    let pid = check(unsafe {
        libc::clone(
            intermediate,
            top.cast(),
            libc::CLONE_VM | libc::CLONE_VFORK,
            argument,
        )
    })?;
    let mut status = 0;
    // SAFETY: the call writes only the status.
    let reaped = unsafe { libc::waitpid(pid, &raw mut status, libc::__WCLONE) };
    if reaped != pid || !libc::WIFEXITED(status) {
        // The new process reads the plan until its exec, and a killed intermediate process has not
        // waited for that.
        std::mem::forget((spawn_args, stack));
        return Err(io::Error::other("its start was interrupted"));
    }
    match libc::WEXITSTATUS(status) {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

/// Main function of the intermediate process. Its exit code is an error number, or 0.
extern "C" fn intermediate(spawn_args: *mut c_void) -> c_int {
    // SAFETY: `run_intermediate` has passed a plan that outlives this process.
    let spawn_args = unsafe { &*spawn_args.cast::<SpawnArgs>() };
    if let Err(error) = detach(spawn_args.streams) {
        return error.raw_os_error().unwrap_or(libc::EINVAL);
    }
    let program = spawn_args.words[0].as_ptr();
    let mut pid = 0;
    // SAFETY: both lists consist of C strings, and end with a null pointer. The contract of
    // setenv(3) forbids a change of the environment meanwhile. Without actions and attributes, the
    // call allocates nothing.
    unsafe {
        libc::posix_spawnp(
            &raw mut pid,
            program,
            ptr::null(),
            ptr::null(),
            spawn_args.argv.as_ptr(),
            environ,
        )
    }
}

/// Leaves the session, the signal settings and the descriptors of the program.
fn detach(streams: c_int) -> io::Result<()> {
    rustix::process::setsid()?;
    signals::reset();
    for number in 0..FIRST_OTHER {
        // SAFETY: this process has a copy of the program's descriptors, and uses none of them.
        check(unsafe { libc::dup2(streams, number) })?;
    }
    // SAFETY: as above.
    check(unsafe { libc::syscall(libc::SYS_close_range, FIRST_OTHER, u32::MAX, 0) } as c_int)
        .map(drop)
}

fn check(result: c_int) -> io::Result<c_int> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use super::*;

    fn output_of(program: &str, arguments: &[&CStr]) -> io::Result<String> {
        let (near, far) = UnixStream::pair()?;
        spawn_detached(program.as_ref(), arguments, far.as_fd())?;
        drop(far);
        near.set_read_timeout(Some(Duration::from_secs(30)))?;
        io::read_to_string(near)
    }

    #[test]
    fn a_process_gets_only_its_streams() {
        let inheritable = rustix::io::dup(io::stderr()).unwrap();
        let script = CString::new(format!(
            "test -e /proc/self/fd/{} || echo closed >&2",
            inheritable.as_raw_fd()
        ));
        assert_eq!(
            output_of("sh", &[c"-c", &script.unwrap()]).unwrap(),
            "closed\n"
        );
    }

    #[test]
    fn a_missing_program_is_an_error() {
        assert_eq!(
            output_of("/nowhere", &[]).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }

    #[test]
    fn many_threads_start_processes_and_get_no_child() {
        let start = || {
            assert_eq!(output_of("echo", &[c"started"]).unwrap(), "started\n");
            assert_eq!(
                std::fs::read_to_string("/proc/thread-self/children").unwrap_or_default(),
                ""
            );
        };
        std::thread::scope(|scope| {
            for _ in 0..16 {
                scope.spawn(start);
            }
        });
    }
}
