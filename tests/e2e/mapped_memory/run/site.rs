//! A server on machine 0, where programs map in place, and machines 1 and 2, where they start
//! pagers.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::setup;
use crate::harness::{
    Cluster, Process, Setup, TIMEOUT, lines_of, pause_between_polls, shared_library, skip,
    with_prefix,
};
use crate::mapped_memory::mapping::machines::Machines;

/// File name of the preloaded library.
pub(super) const LIBRARY: &str = "libmcomp_preload.so";
/// Time limit for a program. Some programs need several seconds of a processor that other tests use
/// too.
pub(super) const RUN_TIMEOUT: Duration = Duration::from_secs(120);
/// Pause between two looks at a program. It is longer than that of the harness, because programs
/// run for seconds.
const POLL_DELAY: Duration = Duration::from_millis(5);

/// Path of the preloaded library.
pub(crate) fn library() -> PathBuf {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| shared_library("mcomp-preload", LIBRARY));
    PATH.clone()
}

/// Whether this user has the full userfault level, which a heap needs. Otherwise
/// skips the test.
pub(super) fn allows_heap_or_skip() -> bool {
    let is_for_all =
        fs::read("/proc/sys/vm/unprivileged_userfaultfd").is_ok_and(|text| text == b"1\n");
    let has_device = File::options()
        .read(true)
        .write(true)
        .open("/dev/userfaultfd")
        .is_ok();
    let allows = geteuid().is_root() || is_for_all || has_device;
    if !allows {
        skip("a heap needs the full userfault level");
    }
    allows
}

/// Three machines. Dropping them kills all processes of their runs.
pub(super) struct Site {
    /// First processes of the namespaces of machines 1 and 2, if the machines are isolated.
    inits: Vec<Process>,
    pub(super) machines: Machines,
    runs: Cell<u32>,
}

impl Site {
    /// Machines that differ only in the names of their pagers.
    pub(super) fn new() -> Site {
        Site::with(setup())
    }

    /// Like [`Site::new`], with another cluster.
    pub(super) fn with(setup: Setup) -> Site {
        Site {
            inits: Vec::new(),
            machines: Machines::bare(setup.start_servers()),
            runs: Cell::new(0),
        }
    }

    /// Machines with their own network, process ids and /dev/shm. Without the rights, reports a
    /// skip and is [`Site::new`].
    pub(super) fn isolated() -> Site {
        let Some(machines) = Machines::bare_in_namespaces(setup()) else {
            return Site::new();
        };
        let start_init = |_| {
            let mut command = Command::new("unshare");
            // The shell reaps orphans while it waits for `cat`, which ends with the test.
            let script = "mount -t tmpfs tmpfs /dev/shm && echo && cat; exit";
            command.args([
                "--pid",
                "--fork",
                "--kill-child",
                "--mount-proc",
                "sh",
                "-c",
                script,
            ]);
            let mut init = Process(
                command
                    .stdin(Stdio::piped())
                    .stdout(Stdio::piped())
                    .spawn()
                    .expect("unshare"),
            );
            lines_of(init.0.stdout.take().expect("a pipe"))
                .recv_timeout(TIMEOUT)
                .expect("namespaces");
            init
        };
        Site {
            inits: (1..=2).map(start_init).collect(),
            machines,
            runs: Cell::new(0),
        }
    }

    pub(super) fn is_isolated(&self) -> bool {
        !self.inits.is_empty()
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.machines.cluster
    }

    pub(super) fn folder(&self) -> &Path {
        self.cluster().dir.path()
    }

    /// The command `mcomp run FLAGS -- PROGRAM` on a machine.
    pub(super) fn command(&self, machine: usize, flags: &[&str], program: &[&str]) -> Command {
        let mut command = self.cluster().command(&[]);
        command
            .arg("run")
            .args(flags)
            .arg("--")
            .args(program)
            .env("MCOMP_PRELOAD", library());
        if let Some(init) = machine
            .checked_sub(1)
            .and_then(|index| self.inits.get(index))
        {
            let namespaces = format!("/proc/{}/ns", init.0.id());
            let (mounts, pids) = (
                format!("--mount={namespaces}/mnt"),
                format!("--pid={namespaces}/pid_for_children"),
            );
            let folder = self.folder().to_str().expect("text");
            command = with_prefix(&["nsenter", &mounts, &pids, "env", "-C", folder], command);
        }
        self.machines.on(machine, command)
    }

    /// Starts `mcomp run FLAGS -- PROGRAM` on a machine.
    pub(super) fn start(&self, machine: usize, flags: &[&str], program: &[&str]) -> Run {
        self.spawn(self.command(machine, flags, program))
    }

    /// Starts any command. Its output goes to files, so it never blocks.
    pub(super) fn spawn(&self, mut command: Command) -> Run {
        let number = self.runs.replace(self.runs.get() + 1);
        let [stdout, stderr] =
            ["out", "err"].map(|stream| self.folder().join(format!("run-{number}.{stream}")));
        let create = |path| File::create(path).expect("a file");
        // The logs of pagers end with the cluster. The variable also marks the processes of this
        // site.
        command
            .env("TMPDIR", self.folder())
            .current_dir(self.folder());
        let child = command
            .stdin(Stdio::piped())
            .stdout(create(&stdout))
            .stderr(create(&stderr))
            .spawn();
        Run {
            process: Process(child.expect("a program")),
            line: format!("{command:?}"),
            stdout,
            stderr,
        }
    }

    /// Runs a program on machines 1 and 2 at once, with its side as the last argument. Both must
    /// succeed in silence.
    pub(super) fn run_pair(&self, flags: &[&str], program: &[&str]) {
        let mut runs = [(1, "0"), (2, "1")]
            .map(|(at, side)| self.start(at, flags, &[program, &[side]].concat()));
        // One side would wait for ever after a failure of the other one.
        await_programs("both sides have ended", || {
            let statuses = runs.each_mut().map(Run::status);
            assert!(
                statuses.iter().flatten().all(ExitStatus::success),
                "{statuses:?}"
            );
            statuses.iter().all(Option::is_some)
        });
        for run in runs {
            drop(run.succeeds());
        }
    }

    /// Names of all allocations.
    pub(super) fn names(&self) -> Vec<String> {
        let allocations = self.cluster().client().allocations().expect("a list");
        allocations
            .into_iter()
            .filter_map(|allocation| allocation.name)
            .collect()
    }

    /// Whether all bytes of the cluster are free.
    pub(super) fn is_empty(&self) -> bool {
        let space = self.cluster().client().space_report().expect("a report");
        (space.allocations, space.allocated, space.retained) == (0, 0, 0)
    }

    pub(super) fn await_empty(&self) {
        await_programs("all bytes are free", || self.is_empty());
    }

    /// Waits until programs, keepers and pagers have ended by themselves.
    pub(super) fn await_end_of_processes(&self) {
        await_programs("all processes have ended", || self.processes().is_empty());
    }

    /// Kills all programs, keepers and pagers.
    pub(super) fn kill_processes(&self) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let processes = self.processes();
            if processes.is_empty() || Instant::now() > deadline {
                return;
            }
            // A process may have ended meanwhile.
            for pid in processes {
                _ = kill_process(pid, Signal::KILL);
            }
            pause_between_polls();
        }
    }

    fn processes(&self) -> Vec<Pid> {
        let mark = format!("TMPDIR={}", self.folder().display());
        let own_pid = |entry: fs::DirEntry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let variables = fs::read(entry.path().join("environ")).ok()?;
            variables
                .split(|byte| *byte == 0)
                .any(|variable| variable == mark.as_bytes())
                .then_some(pid)
        };
        fs::read_dir("/proc")
            .expect("Linux has it")
            .flatten()
            .filter_map(own_pid)
            .collect()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.kill_processes();
    }
}

fn await_programs(what: &str, mut event: impl FnMut() -> bool) {
    let deadline = Instant::now() + RUN_TIMEOUT;
    while !event() {
        assert!(
            Instant::now() < deadline,
            "waited {RUN_TIMEOUT:?} in vain until {what}"
        );
        std::thread::sleep(POLL_DELAY);
    }
}

/// A started command. A failing test prints its output.
pub(super) struct Run {
    process: Process,
    line: String,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Run {
    pub(super) fn pid(&self) -> u32 {
        self.process.0.id()
    }

    pub(super) fn stdout(&self) -> String {
        fs::read_to_string(&self.stdout).unwrap_or_default()
    }

    pub(super) fn stderr(&self) -> String {
        fs::read_to_string(&self.stderr).unwrap_or_default()
    }

    pub(super) fn take_stdin(&mut self) -> ChildStdin {
        self.process.0.stdin.take().expect("a pipe")
    }

    /// Waits for a line of the output that begins with `word`, and returns its rest.
    pub(super) fn await_line(&mut self, word: &str) -> String {
        let mut found = None;
        await_programs(&format!("the program prints {word}"), || {
            let status = self.status();
            found = self
                .stdout()
                .lines()
                .find_map(|line| Some(line.strip_prefix(word)?.trim().to_owned()));
            assert!(
                found.is_some() || status.is_none(),
                "the program has ended without {word}: {status:?}"
            );
            found.is_some()
        });
        found.expect("a line")
    }

    /// Waits until a C program is in `await_test`, and returns its process id.
    pub(super) fn await_ready(&mut self) -> u32 {
        self.await_line("ready").parse().expect("a process id")
    }

    /// Waits for the end, and leaves the standard input open.
    pub(super) fn await_end(&mut self) -> ExitStatus {
        await_programs("the program has ended", || self.status().is_some());
        self.status().expect("it has ended")
    }

    /// Closes the standard input, and waits for the end with this exit code.
    pub(super) fn exits(mut self, code: i32) -> Run {
        drop(self.process.0.stdin.take());
        let status = self.await_end();
        assert_eq!(status.code(), Some(code), "{status}");
        self
    }

    /// Like [`Run::exits`], with code 0 and an empty stderr. Returns the output.
    pub(super) fn succeeds(self) -> String {
        let run = self.exits(0);
        assert_eq!(run.stderr(), "");
        run.stdout()
    }

    /// Checks that stderr is one line with `word`, and returns the line.
    pub(super) fn says(&self, word: &str) -> String {
        let stderr = self.stderr();
        assert!(
            stderr.lines().count() == 1 && stderr.contains(word),
            "expected one line with {word}"
        );
        stderr
    }

    fn status(&mut self) -> Option<ExitStatus> {
        self.process.0.try_wait().expect("a child")
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- {}\n{}{}", self.line, self.stdout(), self.stderr());
        }
    }
}
