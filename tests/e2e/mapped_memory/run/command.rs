//! `mcomp run` is as transparent as `env`, and leaves nothing behind.

use std::fs;
use std::io::Write;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use rustix::process::Signal;

use super::SHARE;
use super::programs::{PYTHON, c_program, c_program_with, source};
use super::site::{LIBRARY, Site, library};
use crate::harness::{MCOMP, copy_program, has_or_skip, send_signal, skip, with_prefix};

/// A prefix for signals that the caller of the tests may ignore.
const DEFAULT_SIGNALS: &[&str] = &["env", "--default-signal"];

#[test]
fn the_exit_code_and_the_streams_pass_through() {
    let site = Site::new();
    let mut run = site.start(
        1,
        SHARE,
        &["sh", "-c", "cat; echo \"$0\" >&2; exit 7", "--heap"],
    );
    run.take_stdin().write_all(b"input").expect("a pipe");
    let run = run.exits(7);
    assert_eq!([run.stdout(), run.stderr()], ["input", "--heap\n"]);
    site.start(1, SHARE, &["./mcomp.cfg"])
        .exits(126)
        .says("mcomp.cfg");
    site.start(1, SHARE, &["no-such-program"])
        .exits(127)
        .says("no-such-program");
    site.await_end_of_processes();
}

#[test]
fn the_flags_end_at_the_program() {
    let site = Site::new();
    let mut command = site.cluster().command(&[]);
    command
        .args([
            "run", "--json", "-v", "--share", "t-*", "echo", "-q", "--", "--heap",
        ])
        .env("MCOMP_PRELOAD", library());
    let run = site.spawn(command).exits(0);
    assert_eq!(run.stdout(), "-q -- --heap\n");
    let report: serde_json::Value = serde_json::from_str(&run.says("shared")).expect("JSON");
    assert_eq!(report["fetched_bytes"], 0);
}

/// Ctrl-C makes one signal, and Ctrl-Z stops the job until the shell continues it.
#[test]
fn the_program_has_the_terminal() {
    if !has_or_skip(&["python3"]) {
        return;
    }
    let site = Site::new();
    let command = site.command(1, SHARE, &[PYTHON, &source("terminal.py")]);
    site.spawn(with_prefix(
        &[DEFAULT_SIGNALS, &[PYTHON, &source("terminal.py")]].concat(),
        command,
    ))
    .succeeds();
}

#[test]
fn signals_reach_the_program_and_its_death_is_repeated() {
    let site = Site::new();
    let start = |script| {
        site.spawn(with_prefix(
            DEFAULT_SIGNALS,
            site.command(1, SHARE, &["sh", "-c", script]),
        ))
    };
    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::USR1] {
        let mut run =
            start("trap 'exit 9' TERM INT HUP USR1; echo ready; while :; do sleep 0.05; done");
        run.await_line("ready");
        send_signal(run.pid(), signal);
        assert_eq!(run.await_end().code(), Some(9), "{signal:?}");
    }
    for (script, signal) in [
        ("kill -TERM $$", Signal::TERM),
        ("kill -KILL $$", Signal::KILL),
    ] {
        assert_eq!(start(script).await_end().signal(), Some(signal.as_raw()));
    }
}

/// The process group and the session decide which process gets the terminal and its signals.
#[test]
fn ignored_signals_and_the_process_group_stay() {
    let site = Site::new();
    let show = [
        "grep",
        "-E",
        "^(SigIgn|SigBlk|NSpgid|NSsid)",
        "/proc/self/status",
    ];
    let mut direct = Command::new(show[0]);
    direct.args(&show[1..]);
    let [direct, indirect] = [direct, site.command(1, SHARE, &show)].map(|command| {
        let prefix = [DEFAULT_SIGNALS, &["--ignore-signal=HUP,INT,USR1"]].concat();
        let output = site.spawn(with_prefix(&prefix, command)).succeeds();
        // The C library uses the signals from 32 on.
        let without_own_signals = |line: &str| match line.strip_prefix("SigIgn:\t") {
            Some(mask) => format!(
                "{:x}",
                u64::from_str_radix(mask, 16).expect("a mask") & 0x7fff_ffff
            ),
            None => line.to_owned(),
        };
        output.lines().map(without_own_signals).collect::<Vec<_>>()
    });
    assert_eq!(indirect, direct);
}

#[test]
fn smoke_the_stores_are_at_the_server_when_the_command_returns() {
    if mcomp_client::available_userfault().is_err() {
        return skip("`mcomp run` needs userfaultfd");
    }
    if library().to_string_lossy().contains([' ', ':', '$']) {
        return skip("$LD_PRELOAD can't name a library in a folder with this checkout's path");
    }
    let (site, program) = (
        Site::with(super::setup_of_size("9MiB")),
        c_program("objects"),
    );
    site.start(1, SHARE, &[&program, "leave_objects"])
        .succeeds();
    site.kill_processes();
    let mut names = site.names();
    names.sort();
    assert_eq!(names, ["sem/t-kept", "shm/t-kept"]);
    site.start(2, SHARE, &[&program, "take_objects"]).succeeds();
    assert_eq!(site.names(), [""; 0]);
}

#[test]
fn patterns_select_the_names_and_the_report_lists_them() {
    let site = Site::new();
    let flags = ["-v", "--share", "sim+([0-9]).*", "--share", "grid*"];
    let mut run = site.start(1, &flags, &[&c_program("objects"), "use_three_names"]);
    let pid = run.await_ready();
    let mut names = site.names();
    names.sort();
    let report = run.exits(0).stderr();
    assert_eq!(
        names,
        [format!("shm/grid.{pid}"), format!("shm/sim1.{pid}")]
    );
    for line in [
        format!("shared: shm/sim1.{pid} (8 MiB)"),
        format!("local: shm/other.{pid}"),
        "moved: ".to_owned(),
    ] {
        assert!(report.contains(&line), "{line} is missing in {report}");
    }
}

#[test]
fn the_library_is_found_or_its_build_is_explained() {
    let site = Site::new();
    let folders = ["bin", "lib/mcomp"].map(|folder| site.folder().join(folder));
    for folder in folders.iter() {
        fs::create_dir_all(folder).expect("a folder");
    }
    copy_program(MCOMP.as_ref(), &folders[0].join("mcomp"));
    let start = || {
        let mut command = site.command(0, SHARE, &["grep", "-q", LIBRARY, "/proc/self/maps"]);
        command.env_remove("MCOMP_PRELOAD");
        site.spawn(with_prefix(&["sh", "-c", "exec bin/mcomp \"$@\""], command))
    };
    let run = start().exits(78);
    assert!(run.stderr().contains("cargo build"));
    for link in folders.map(|folder| folder.join(LIBRARY)) {
        symlink(library(), &link).expect("a link");
        start().succeeds();
        fs::remove_file(link).expect("our own link");
    }
}

#[test]
fn no_child_and_no_library_leaves_the_run_in_silence() {
    if !has_or_skip(&["python3"]) {
        return;
    }
    let site = Site::new();
    let script = r#"
import ctypes, os, subprocess, sys
def creating(name):
    return [sys.executable, "-c", f"import _posixshmem, os; _posixshmem.shm_open('/t-{name}', os.O_CREAT)"]
subprocess.run(creating("empty"), env={}, check=True)
subprocess.run(creating("other"), env={"LD_PRELOAD": "libm.so.6"}, check=True)
subprocess.run(["env", "-i", *creating("env")], check=True)
os.waitpid(os.posix_spawn(sys.executable, creating("spawned"), {}), 0)
ctypes.CDLL("librt.so.1").shm_open(b"/t-found", os.O_CREAT, 0o600)
for name in "execl", "execlp", "execle":
    # The last words are on the stack.
    words = [*(word.encode() for word in creating(name) + list("12345678")), None, (ctypes.c_char_p * 1)()]
    words[2] += b"; assert ''.join(os.sys.argv) == '-c12345678'"
    replace = ctypes.CDLL(None)[name]
    assert replace(b"/nowhere", *words) == -1
    subprocess.run("false", preexec_fn=lambda: (os.environ.clear(), replace(words[0], *words)), check=True)
"#;
    site.start(1, SHARE, &[PYTHON, "-c", script]).succeeds();
    let mut names = site.names();
    names.sort();
    assert_eq!(
        names,
        [
            "empty", "env", "execl", "execle", "execlp", "found", "other", "spawned"
        ]
        .map(|name| format!("shm/t-{name}"))
    );
    let deep = "import ctypes, os\ntry: ctypes.CDLL('libm.so.6', os.RTLD_DEEPBIND)\nexcept \
                OSError: exit(3)";
    site.start(1, SHARE, &[PYTHON, "-c", deep])
        .exits(3)
        .says("RTLD_DEEPBIND");
    let cleared = "import os; os.environ.clear(); exit(3 if os.system('true') else 0)";
    site.start(1, SHARE, &[PYTHON, "-c", cleared])
        .exits(3)
        .says("LD_PRELOAD");
    for (starter, flag, word) in [
        ("exec", "-static", "static"),
        ("env", "-static", "static"),
        ("env", "-DLIKE_GO", "Go"),
    ] {
        let script = format!(
            "{starter} {} plainly true",
            c_program_with("launch", &[flag])
        );
        site.start(1, SHARE, &["sh", "-c", &script])
            .exits(0)
            .says(word);
    }
    site.start(1, SHARE, &[MCOMP, "run", "--share", "x", "--", "true"])
        .exits(64)
        .says("already");
}
