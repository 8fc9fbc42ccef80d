//! Starts helper processes without making them children of the host program.
//!
//! A program might wait for all its children, or kill them when it exits. So we use the double-fork
//! technique: an *intermediate* process starts the helper and exits, and the kernel reparents the
//! helper to init or to the nearest subreaper.
//!
//! The program would notice a real fork, so we create the intermediate process with clone(2):
//!
//! - It has no exit signal, so the program receives no SIGCHLD and wait(2) doesn't see it.
//! - It shares our memory while the calling thread is suspended, as with vfork(2). No page tables
//!   are copied, and no pthread_atfork(3) handlers run.

use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::{io, ptr};

use rustix::fs::{Mode, OFlags, RawDir, open};
use rustix::io::fcntl_dupfd_cloexec;

use crate::{signals, thread};

/// Stack size of the short-lived intermediate process that spawns the helper.
const STACK_BYTES: usize = 256 << 10;
/// The lowest descriptor number after stdin, stdout and stderr.
const FIRST_NON_STDIO: c_int = 3;

unsafe extern "C" {
    static mut environ: *const *mut c_char;
}

/// Everything that the intermediate process needs to spawn the helper. We prepare it in advance,
/// because that process must not allocate.
struct SpawnArgs {
    /// The program name, followed by its arguments.
    strings: Vec<CString>,
    /// Null-terminated array of pointers into `strings`.
    argv: Vec<*mut c_char>,
    /// The descriptor that becomes the helper's stdin, stdout and stderr. Its own number is
    /// above 2.
    streams: c_int,
}

/// Starts `program` as a process that is not a child of the caller, with `streams` as its stdin,
/// stdout and stderr. A name without a slash is looked up in `PATH`.
///
/// The process runs in a new session, so Ctrl-C doesn't reach it. It starts with no signals blocked
/// or ignored. It inherits no other descriptors, since those would keep the caller's pipes and
/// locks open.
///
/// # Errors
///
/// Returns the error of clone(2) or posix_spawnp(3).
pub fn spawn_detached(
    program: &OsStr,
    arguments: &[&CStr],
    streams: BorrowedFd<'_>,
) -> io::Result<()> {
    let streams = fcntl_dupfd_cloexec(streams, FIRST_NON_STDIO)?;
    let mut strings = vec![CString::new(program.as_bytes())?];
    strings.extend(arguments.iter().copied().map(CStr::to_owned));
    let argv = strings
        .iter()
        .map(|argument| argument.as_ptr().cast_mut())
        .chain([ptr::null_mut()])
        .collect();
    let spawn_args = Box::new(SpawnArgs {
        strings,
        argv,
        streams: streams.as_raw_fd(),
    });
    // Block signals, or one of the program's handlers could run in the intermediate process, which
    // shares our memory.
    signals::blocked(|| run_intermediate(spawn_args))
}

fn run_intermediate(spawn_args: Box<SpawnArgs>) -> io::Result<()> {
    // `u128` provides the 16-byte alignment that a stack needs.
    let mut stack = Box::<[u128]>::new_uninit_slice(STACK_BYTES / size_of::<u128>());
    let top: *mut MaybeUninit<u128> = stack.as_mut_ptr_range().end;
    let argument = ptr::from_ref(&*spawn_args).cast_mut().cast();
    // SAFETY: `stack` and `spawn_args` outlive the new process. It uses this thread's thread-local
    // storage, but `CLONE_VFORK` suspends this thread in the meantime.
    let pid = check(unsafe {
        libc::clone(
            intermediate,
            top.cast(),
            libc::CLONE_VM | libc::CLONE_VFORK,
            argument,
        )
    })?;
    let mut status = 0;
    // SAFETY: `waitpid` writes only to `status`.
    let reaped = unsafe { libc::waitpid(pid, &raw mut status, libc::__WCLONE) };
    if reaped != pid || !libc::WIFEXITED(status) {
        // The helper reads this memory until it calls exec. If the intermediate process was killed,
        // that may not have happened yet, so we leak the memory.
        std::mem::forget((spawn_args, stack));
        return Err(io::Error::other("its start was interrupted"));
    }
    match libc::WEXITSTATUS(status) {
        0 => Ok(()),
        errno => {
            // posix_spawnp(3) needs the same system call as a new thread does.
            thread::check_permitted()?;
            Err(io::Error::from_raw_os_error(errno))
        }
    }
}

/// Entry point of the intermediate process, which spawns the helper and exits. Its exit code is 0
/// on success, and an errno value otherwise.
extern "C" fn intermediate(spawn_args: *mut c_void) -> c_int {
    // SAFETY: `run_intermediate` passed a pointer to `SpawnArgs` that outlive this process.
    let spawn_args = unsafe { &*spawn_args.cast::<SpawnArgs>() };
    if let Err(error) = detach(spawn_args.streams) {
        return error.raw_os_error().unwrap_or(libc::EINVAL);
    }
    let program = spawn_args.strings[0].as_ptr();
    let mut pid = 0;
    // SAFETY: `argv` and `environ` are null-terminated arrays of C strings, and setenv(3) forbids
    // changing the environment concurrently. Without file actions or attributes, `posix_spawnp`
    // doesn't allocate.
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

/// Detaches the calling process from the program: starts a new session, resets all signal settings,
/// and replaces the inherited descriptors with `streams`.
fn detach(streams: c_int) -> io::Result<()> {
    // SAFETY: the call has no arguments. rustix's wrapper panics in gVisor, where it returns 0.
    check(unsafe { libc::setsid() })?;
    signals::reset();
    for number in 0..FIRST_NON_STDIO {
        // SAFETY: this process has its own copy of the descriptor table, and nothing in it uses the
        // descriptor that we replace.
        check(unsafe { libc::dup2(streams, number) })?;
    }
    // SAFETY: this closes descriptors only in this process's own copy of the table.
    if unsafe { libc::syscall(libc::SYS_close_range, FIRST_NON_STDIO, u32::MAX, 0) } == 0 {
        return Ok(());
    }
    close_listed_descriptors()
}

/// Closes all descriptors above stderr one by one, without allocating. This replaces close_range(2)
/// before Linux 5.9, and under the seccomp profiles of old container runtimes.
fn close_listed_descriptors() -> io::Result<()> {
    let folder = open(c"/proc/self/fd", OFlags::DIRECTORY, Mode::empty())?;
    let mut buffer = [MaybeUninit::uninit(); 1024];
    let mut entries = RawDir::new(&folder, &mut buffer);
    while let Some(entry) = entries.next() {
        if let Ok(name) = entry?.file_name().to_str()
            && let Ok(number) = name.parse::<c_int>()
            && number >= FIRST_NON_STDIO
            && number != folder.as_raw_fd()
        {
            // SAFETY: this closes a descriptor only in this process's own copy of the table.
            unsafe { libc::close(number) };
        }
    }
    Ok(())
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

    use mcomp_test_support::wait::TIMEOUT;

    use super::*;

    fn output_of(program: &str, arguments: &[&CStr]) -> io::Result<String> {
        let (near, far) = UnixStream::pair()?;
        spawn_detached(program.as_ref(), arguments, far.as_fd())?;
        drop(far);
        near.set_read_timeout(Some(TIMEOUT))?;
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

    /// Runs `test` on a thread on which the system call `number` fails with EPERM.
    fn with_forbidden(number: libc::c_long, test: fn()) {
        let instruction = |code: u32, jf, k| libc::sock_filter {
            code: code as u16,
            jt: 0,
            jf,
            k,
        };
        let mut filter = [
            instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
            instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, number as u32),
            instruction(
                libc::BPF_RET,
                0,
                libc::SECCOMP_RET_ERRNO | libc::EPERM as u32,
            ),
            instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        ];
        let run = move || {
            let program = libc::sock_fprog {
                len: filter.len() as u16,
                filter: filter.as_mut_ptr(),
            };
            rustix::thread::set_no_new_privs(true).unwrap();
            let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
            // SAFETY: `program` and `filter` outlive the call, which copies them.
            check(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }).unwrap();
            test();
        };
        std::thread::spawn(run).join().unwrap();
    }

    #[test]
    fn close_range_is_not_needed() {
        with_forbidden(libc::SYS_close_range, a_process_gets_only_its_streams);
    }

    #[test]
    fn a_forbidden_clone3_is_named() {
        with_forbidden(libc::SYS_clone3, || {
            // Both succeed with a C library that doesn't use clone3.
            let errors = [
                output_of("true", &[]).err(),
                thread::spawn(c"test", || {}).err(),
            ];
            for error in errors.into_iter().flatten() {
                assert!(error.to_string().contains("clone3"), "{error}");
            }
        });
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
