//! The demo: alone, twice at the same time, and interrupted. It leaves no process, segment or file.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::mpsc::Receiver;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{NO_PROCESSES, segments, signal_pid};
use crate::harness::{
    TIMEOUT, await_blocked_or_exited, await_exit, lines_of, mcomp, preloadable, wait_until,
    with_prefix,
};
use crate::repository::readme;

/// The steps of the demo.
const STEPS: [&str; 9] = [
    "start", "store", "count", "snapshot", "stop", "resume", "finish", "share", "clean up",
];

fn scratch_folder() -> TempDir {
    let folder = tempfile::Builder::new().prefix("mcomp-test-").tempdir();
    folder.expect("a scratch folder")
}

/// Keeps some of a demo's child processes from starting, so that a test can signal the demo without
/// having to be faster than its remaining steps.
struct Gate {
    /// For `LD_PRELOAD`. In those children, it waits for our lock before `main`.
    library: PathBuf,
    lock: File,
    _folder: TempDir,
}

impl Gate {
    /// Holds back the children that have an argument starting with `flag`.
    fn for_children_with(flag: &str) -> Gate {
        const SOURCE: &str = r#"
#include <fcntl.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>
__attribute__((constructor)) static void hold(int count, char **arguments) {
    for (int i = 1; i < count; i++) {
        if (strncmp(arguments[i], FLAG, strlen(FLAG)) != 0) continue;
        int lock = open(LOCK, O_RDONLY);
        flock(lock, LOCK_SH);
        close(lock);
    }
}
"#;
        let folder = scratch_folder();
        let path = folder.path().join("lock");
        let lock = File::create(&path).expect("a lock file");
        lock.lock().expect("a lock");
        let source = format!("#define FLAG {flag:?}\n#define LOCK {path:?}\n{SOURCE}");
        Gate {
            library: preloadable(folder.path(), &source),
            lock,
            _folder: folder,
        }
    }

    fn open(&self) {
        self.lock.unlock().expect("an unlock");
    }
}

/// A demo with its own temporary folder. Dropping it kills the process.
#[derive(Debug)]
struct Demo {
    child: Child,
    lines: Receiver<String>,
    /// Taken when another demo should find this one's files.
    dir: Option<TempDir>,
    /// The clusters whose servers we have seen running.
    clusters: BTreeSet<String>,
}

impl Demo {
    fn start(flags: &[&str]) -> Demo {
        Demo::start_in(scratch_folder(), flags, None)
    }

    fn start_behind(gate: &Gate) -> Demo {
        Demo::start_in(scratch_folder(), &[], Some(gate))
    }

    fn start_in(dir: TempDir, flags: &[&str], gate: Option<&Gate>) -> Demo {
        // SIGHUP must stop the demo even if the tests run under nohup.
        let demo = mcomp(&[&["demo"], flags].concat());
        let mut command = with_prefix(&["env", "--default-signal=HUP"], demo);
        // The demo ignores variables for real clusters.
        command
            .env("TMPDIR", dir.path())
            .env("MCOMP_CONFIG", "/no/such/mcomp.cfg")
            .env("MCOMP_CLUSTER_K", "nonsense");
        command
            .current_dir("/")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if let Some(gate) = gate {
            command.env("LD_PRELOAD", &gate.library);
        }
        let mut child = command.spawn().expect("the demo starts");
        let lines = lines_of(child.stdout.take().expect("piped"));
        Demo {
            child,
            lines,
            dir: Some(dir),
            clusters: BTreeSet::new(),
        }
    }

    /// The next line of stdout.
    fn line(&self) -> String {
        self.lines
            .recv_timeout(4 * TIMEOUT)
            .expect("the demo goes on")
    }

    /// The temporary folder.
    fn dir(&self) -> &Path {
        self.dir.as_ref().expect("it has not been taken").path()
    }

    /// Returns the demo's processes, which all inherit its `$TMPDIR`, and records their clusters.
    fn processes(&mut self) -> Vec<u32> {
        let variable = format!("TMPDIR={}\0", self.dir().display());
        let mut pids = Vec::new();
        for entry in fs::read_dir("/proc").expect("every Linux has it").flatten() {
            let read = |name| fs::read(entry.path().join(name)).unwrap_or_default();
            if let Ok(pid) = entry.file_name().to_string_lossy().parse()
                && String::from_utf8_lossy(&read("environ")).contains(&variable)
            {
                pids.push(pid);
                if let Some((_, rest)) =
                    String::from_utf8_lossy(&read("cmdline")).split_once("/dev/shm/mcomp-")
                    && let Some((cluster, _)) = rest.split_once('/')
                {
                    self.clusters.insert(cluster.to_owned());
                }
            }
        }
        pids
    }

    /// Counts the files of the recorded clusters in /dev/shm: their segments, and their folders.
    fn shared_files(&self) -> [usize; 2] {
        ['.', '-'].map(|separator| {
            let files = self.clusters.iter();
            files
                .flat_map(|cluster| segments(&format!("mcomp{separator}{cluster}")))
                .count()
        })
    }

    /// Waits until the demo has ended.
    fn wait(&mut self) -> ExitStatus {
        let mut status = None;
        wait_until("the demo ends", || {
            self.processes();
            status = self.child.try_wait().expect("a child can be waited for");
            status.is_some()
        });
        status.expect("that was waited for")
    }

    /// Waits for the demo to exit with `code`, and returns its remaining lines. Each step has its
    /// own deadline, because all of them take long on a loaded machine.
    fn exits(&mut self, code: i32) -> Vec<String> {
        let mut lines = Vec::new();
        while let Ok(line) = self.lines.recv_timeout(TIMEOUT) {
            lines.push(line);
            self.processes();
        }
        assert_eq!(self.wait().code(), Some(code), "{}", self.stderr());
        self.check_removed();
        lines
    }

    /// The messages on stderr. The demo must have ended.
    fn stderr(&mut self) -> String {
        let stderr = self.child.stderr.take().expect("piped");
        std::io::read_to_string(stderr).expect("messages are UTF-8")
    }

    fn check_removed(&mut self) {
        assert_eq!(self.processes(), NO_PROCESSES, "processes");
        assert_eq!(self.shared_files(), [0, 0], "segments and folders");
        assert_eq!(
            fs::read_dir(self.dir())
                .expect("the scratch folder")
                .count(),
            0,
            "files"
        );
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn smoke_the_demo_prints_what_the_readme_shows() {
    let printed = Demo::start(&[]).exits(0);
    let fits_one_screen =
        printed.len() < 24 && printed.iter().all(|line| line.chars().count() <= 80);
    assert!(fits_one_screen, "{printed:#?}");

    // Numbers vary from run to run, and one line depends on whether userfaultfd is available.
    let comparable = |text: &str| -> Vec<String> {
        text.lines()
            .filter(|line| !line.contains("pager") && !line.contains("userfaultfd"))
            .map(|line| line.replace(char::is_numeric, ""))
            .collect()
    };
    let transcript = |path: &str| comparable(readme::blocks(&readme::read(path), "text")[0]);
    let shown = transcript("docs/reference/commands.md");

    // The README has an excerpt of that transcript.
    let mut remaining = shown.iter();
    for line in transcript("README.md").iter().filter(|line| *line != "...") {
        assert!(remaining.any(|other| other == line), "{line}");
    }

    let printed = printed.concat();
    if cfg!(debug_assertions) {
        assert_eq!(comparable(&printed), shown);
    } else {
        assert!(printed.contains("B/s"), "{printed}");
    }
}

#[test]
fn the_demo_fails_without_its_keys() {
    let mut demo = Demo::start(&["--no-keys"]);
    demo.exits(70);
    let stderr = demo.stderr();
    assert!(stderr.contains("but a serial count gives"), "{stderr}");
}

#[test]
fn the_demo_counts_the_whole_of_a_given_file() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let path = file.path().to_str().expect("a plain path");
    for len in [2, (9 << 20) + 1] {
        fs::write(path, vec![b'a'; len]).expect("the input");
        let printed = Demo::start(&[path]).exits(0).concat();
        assert!(
            printed.contains(&format!(" {} pairs", len - 1)),
            "{printed}"
        );
    }
}

#[test]
fn the_demo_rejects_an_unusable_file_before_it_starts_anything() {
    let [empty, huge] = [0, 8 << 40].map(|len| {
        let file = tempfile::NamedTempFile::new().expect("a file");
        file.as_file().set_len(len).expect("a sparse file");
        file
    });
    for (path, code) in [
        (Path::new("/no/such/file"), 74),
        (Path::new("/dev/zero"), 64),
        (empty.path(), 64),
        (huge.path(), 73),
    ] {
        let printed = Demo::start(&[path.to_str().expect("a plain path")]).exits(code);
        assert!(printed.is_empty(), "{printed:?}");
    }
}

#[test]
fn two_demos_at_once_succeed_and_leave_nothing() {
    let [mut text_demo, mut json_demo] = [Demo::start(&[]), Demo::start(&["--json"])];
    for (number, step) in (1..).zip(STEPS) {
        let head = format!("✓ {number} {step}");
        // Details of the previous step begin with spaces.
        let line = (0..20)
            .map(|_| text_demo.line())
            .find(|line| !line.starts_with(' '))
            .expect("a step");
        assert!(line.starts_with(&head), "{line} is not {head}");
        text_demo.processes();
        json_demo.processes();
    }
    let report: Value = serde_json::from_str(&json_demo.line()).expect("JSON");
    let names: Vec<&str> = report["steps"]
        .as_array()
        .expect("steps")
        .iter()
        .flat_map(|step| step["name"].as_str())
        .collect();
    assert_eq!(
        (&report["outcome"], names),
        (&json!("ok"), STEPS.to_vec()),
        "{report}"
    );
    for demo in [&mut text_demo, &mut json_demo] {
        assert_eq!(
            (demo.wait().code(), demo.stderr()),
            (Some(0), String::new()),
            "no messages"
        );
    }
    let last = text_demo.line();
    assert!(last.starts_with("all steps succeeded"), "{last}");
    assert_eq!(
        json_demo.lines.iter().count(),
        0,
        "one JSON object and nothing else"
    );
    text_demo.check_removed();
    json_demo.check_removed();
}

/// Waits until the demo has completed `steps` steps, and at least until its first server runs.
fn wait_for_steps(demo: &mut Demo, steps: usize) {
    wait_until("a server is being started", || {
        demo.processes();
        !demo.clusters.is_empty()
    });
    for _ in 0..steps {
        while !demo.line().starts_with('✓') {}
    }
}

#[test]
fn an_interrupted_demo_leaves_nothing() {
    for (steps, signal) in [
        (0, Signal::INT),
        (1, Signal::TERM),
        (2, Signal::HUP),
        (3, Signal::INT),
        (4, Signal::INT),
        (5, Signal::INT),
        (6, Signal::TERM),
    ] {
        // Step 8 waits for these programs.
        let gate = Gate::for_children_with("--program");
        let mut demo = Demo::start_behind(&gate);
        wait_for_steps(&mut demo, steps);
        signal_pid(demo.child.id(), signal);
        // The demo's signal thread must run before the last step begins.
        await_blocked_or_exited(demo.child.id());
        gate.open();
        let status = demo.wait();
        let stderr = demo.stderr();
        assert_eq!(
            status.signal(),
            Some(signal.as_raw()),
            "after {steps} steps: {status} {stderr}"
        );
        assert!(
            stderr.starts_with("mcomp demo: stopped by SIG") && stderr.ends_with("was removed\n"),
            "{stderr}"
        );
        demo.check_removed();
    }
}

#[test]
fn the_next_demo_cleans_up_after_a_killed_one() {
    // Step 3 waits for the workers.
    let gate = Gate::for_children_with("--worker");
    let mut demo = Demo::start_behind(&gate);
    wait_for_steps(&mut demo, 1);
    assert_eq!(
        demo.shared_files(),
        [3, 1],
        "the files are seen while they are there"
    );
    let running = demo.processes();
    signal_pid(demo.child.id(), Signal::KILL);
    assert_eq!(demo.wait().signal(), Some(9));
    // A worker only asks to die with the demo once it runs.
    gate.open();
    // The next demo removes only a folder whose lock has been released.
    for pid in running {
        await_exit(pid);
    }
    wait_until("no process is left", || demo.processes().is_empty());
    assert_eq!(demo.shared_files(), [0, 0], "the memory is gone at once");
    // The snapshot folder is left, unless another test's scratch cluster has already removed it.
    let dir = demo.dir.take().expect("the first one had it");
    let mut next = Demo::start_in(dir, &[], None);
    next.exits(0);
    assert_eq!(next.stderr(), "", "no messages");
}
