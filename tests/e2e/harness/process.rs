//! Child processes of the tests: how they start, stop, freeze and print.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, geteuid, kill_process, pidfd_open};

use super::{MCOMP, TIMEOUT, scale_timeouts_of, skip, wait_until};

/// A child process that is killed when it is dropped.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A program that uses mcomp. It has the test's timeouts, but none of its `MCOMP_…` variables.
pub(crate) fn isolated(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    let ours = std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("MCOMP_"));
    for (name, _) in ours {
        command.env_remove(name);
    }
    scale_timeouts_of(&mut command);
    command
}

/// An `mcomp` command without a cluster.
pub(crate) fn mcomp(args: &[&str]) -> Command {
    let mut command = isolated(MCOMP);
    command.args(args).stdin(Stdio::null());
    command
}

/// The same command behind the words of `prefix`, a program that runs the rest of its command line.
/// Examples are `["env", "NAME=value"]` and `["sh", "-c", "ulimit -n 64 && exec \"$@\"", "sh"]`.
pub(crate) fn with_prefix(prefix: &[&str], command: Command) -> Command {
    let Some((program, words)) = prefix.split_first() else {
        return command;
    };
    let mut prefixed = Command::new(program);
    prefixed
        .args(words)
        .arg(command.get_program())
        .args(command.get_args())
        .stdin(Stdio::null());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => prefixed.env(name, value),
            None => prefixed.env_remove(name),
        };
    }
    if let Some(dir) = command.get_current_dir() {
        prefixed.current_dir(dir);
    }
    prefixed
}

/// The same command as a user who has no account. Unlike `CommandExt::uid`, `setpriv` can still
/// start a program that lies below a closed folder such as /root.
pub(crate) fn as_stranger(command: Command) -> Command {
    let ids = ["--reuid=54321", "--regid=54321", "--clear-groups"];
    with_prefix(&[&["setpriv"], &ids[..]].concat(), command)
}

/// The prefix that gives a process its own mounts, for example a small /dev/shm. Skips the test if
/// there is none.
pub(crate) fn private_mounts() -> Option<Vec<&'static str>> {
    // The second one creates a user namespace, for ordinary users.
    let prefixes = [vec!["unshare", "-m"], vec!["unshare", "-Urm"]];
    let can_mount = |prefix: &Vec<&str>| {
        let mut mount = Command::new("sh");
        mount.args(["-c", "mount -t tmpfs -o size=64k tmpfs /tmp"]);
        with_prefix(prefix, mount)
            .output()
            .is_ok_and(|output| output.status.success())
    };
    let found = prefixes.into_iter().find(can_mount);
    if found.is_none() {
        skip("this machine allows no private mounts (unshare -m, unshare -Urm)");
    }
    found
}

/// The prefix that makes a process obey file permissions also as root. Skips the test if there is
/// none.
pub(crate) fn without_root_access() -> Option<Vec<&'static str>> {
    if !geteuid().is_root() {
        return Some(vec!["env"]);
    }
    let prefix = vec!["setpriv", "--bounding-set=-dac_override,-dac_read_search"];
    if with_prefix(&prefix, Command::new("true"))
        .status()
        .is_ok_and(|status| status.success())
    {
        return Some(prefix);
    }
    skip("setpriv is not installed, or root may not drop capabilities");
    None
}

/// The lines of a child's output as they arrive, each with its newline. The channel closes with the
/// pipe.
pub(crate) fn lines_of(stdout: impl std::io::Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        let (mut stdout, mut line) = (BufReader::new(stdout), String::new());
        while stdout.read_line(&mut line).expect("lines are UTF-8") > 0 {
            // Reads on without a receiver, because a full pipe would block the child.
            let _ = sender.send(std::mem::take(&mut line));
        }
    });
    lines
}

/// Copies a program that a test will run.
///
/// `cp` does it, because a file that this process writes would also be open in a child that another
/// test starts at the same moment. Linux does not run a file that is open for writing.
pub(crate) fn copy_program(from: &Path, to: &Path) {
    let copied = Command::new("cp")
        .args([from, to])
        .status()
        .expect("cp runs");
    assert!(
        copied.success(),
        "{} was not copied to {}",
        from.display(),
        to.display()
    );
}

/// Waits for the end of a child. Returns `None` if it still runs after [`TIMEOUT`].
pub(crate) fn wait_for_exit(child: &mut Child) -> Option<ExitStatus> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = child.try_wait().expect("a child can be waited for") {
            return Some(status);
        }
        let left =
            Timespec::try_from(deadline.checked_duration_since(Instant::now())?).expect("seconds");
        let end = pidfd_open(Pid::from_child(child), PidfdFlags::empty())
            .expect("a child has a descriptor");
        // The loop checks the child again, whatever has ended the poll.
        let _ = poll(&mut [PollFd::new(&end, PollFlags::IN)], Some(&left));
    }
}

/// Sends a signal to a child that has not been waited for, so that its pid is still its own.
pub(crate) fn send_signal(child: u32, signal: Signal) {
    let pid = Pid::from_raw(child.cast_signed()).expect("a pid");
    kill_process(pid, signal).expect("a child can be signalled");
}

/// Kills a child, and waits until all its threads have exited, which closes its sockets. The child
/// isn't reaped, so its owner can still signal it and wait for it.
pub(crate) fn kill_and_await_exit(child: u32) {
    send_signal(child, Signal::KILL);
    await_exit(child);
}

/// Waits until all threads of any process have exited. Its command line and environment vanish from
/// /proc earlier, while it still holds its sockets and locks.
pub(crate) fn await_exit(pid: u32) {
    let pid = Pid::from_raw(pid.cast_signed()).expect("a pid");
    let exit = match pidfd_open(pid, PidfdFlags::empty()) {
        Ok(exit) => exit,
        // Its parent has already reaped it. Older kernels return EINVAL if that is under way.
        Err(Errno::SRCH | Errno::INVAL) => return,
        Err(error) => panic!("cannot open a pidfd for {pid:?}: {error}"),
    };
    wait_until("the process has exited", || {
        let no_wait = Timespec::default();
        poll(&mut [PollFd::new(&exit, PollFlags::IN)], Some(&no_wait)) == Ok(1)
    });
}

/// Freezes a child, and waits until all its threads have stopped.
pub(crate) fn freeze(child: u32) {
    send_signal(child, Signal::STOP);
    await_frozen(child);
}

/// Waits until a signal has stopped all threads of a process.
pub(crate) fn await_frozen(child: u32) {
    wait_until("every thread of the process has stopped", || {
        are_all_threads_in('T', child)
    });
}

/// Waits until all threads of a process are blocked, for example on a frozen server.
pub(crate) fn await_blocked(child: u32) {
    wait_until("every thread of the process is blocked", || {
        are_all_threads_in('S', child)
    });
}

/// Like [`await_blocked`], for a child that can also exit. We must not have reaped it.
pub(crate) fn await_blocked_or_exited(child: u32) {
    wait_until("the process is blocked or has exited", || {
        are_all_threads_in('S', child) || are_all_threads_in('Z', child)
    });
}

/// Whether all threads of a process have this state of proc_pid_stat(5).
fn are_all_threads_in(wanted: char, pid: u32) -> bool {
    let mut tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the process lives");
    let state = |task: std::io::Result<fs::DirEntry>| {
        let stat = fs::read_to_string(task.ok()?.path().join("stat")).ok()?;
        // The state follows the name, which may contain spaces and ends with the last parenthesis.
        stat.rsplit(')').next()?.trim_start().chars().next()
    };
    tasks.all(|task| state(task) == Some(wanted))
}

/// Compiles C source into a library for `LD_PRELOAD` in `folder`, and returns its path.
pub(crate) fn preloadable(folder: &Path, source: &str) -> PathBuf {
    let [file, library] = ["preload.c", "preload.so"].map(|name| folder.join(name));
    std::fs::write(&file, source).expect("the source");
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &file])
        .arg("-ldl")
        .status();
    assert!(built.expect("a C compiler").success());
    library
}
