//! What commands print and where; flags, numbers, help and completion.

use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use serde_json::Value;

use super::{parsed, piped, setup, snapshot, with_input};
use crate::harness::{MCOMP, Setup, mcomp, with_prefix};

/// Subcommands that must exist.
const SUBCOMMANDS: &str = "up demo server snapshotter read write fill copy compare cas add swap \
                           snapshot restore status config doctor repl shell completion purge";

pub(crate) fn help_of(path: &[&str]) -> String {
    let output = mcomp(&[path, &["--help"]].concat())
        .output()
        .expect("mcomp runs");
    assert_eq!(
        (output.status.code(), output.stderr.len()),
        (Some(0), 0),
        "{path:?}: {output:?}"
    );
    String::from_utf8(output.stdout).expect("help is UTF-8")
}

/// The subcommands in a help text: the lines before the options that begin with a lower-case word.
pub(crate) fn subcommands(help: &str) -> Vec<String> {
    let (_, list) = help.split_once("\nUsage:").expect("a usage line");
    let lines = list
        .lines()
        .skip(1)
        .take_while(|line| *line != "Options:")
        .filter_map(|line| line.strip_prefix("  "));
    let names = lines.filter(|line| line.starts_with(|letter: char| letter.is_ascii_lowercase()));
    names
        .filter_map(|line| line.split(' ').next())
        .filter(|name| *name != "help")
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_subcommand_has_help_with_an_example() {
    let found = subcommands(&help_of(&[]));
    assert!(
        SUBCOMMANDS
            .split_whitespace()
            .all(|name| found.iter().any(|found| found == name)),
        "{found:?}"
    );
    let mut paths: Vec<Vec<String>> = found.into_iter().map(|name| vec![name]).collect();
    while let Some(path) = paths.pop() {
        let words: Vec<&str> = path.iter().map(String::as_str).collect();
        let help = help_of(&words);
        let (_, examples) = help
            .split_once("Examples:\n")
            .unwrap_or_else(|| panic!("{words:?} has no example: {help}"));
        let command = format!("mcomp {}", words.join(" "));
        assert!(
            examples.contains(&command),
            "{words:?} shows another command: {examples}"
        );
        let usage = help
            .lines()
            .find_map(|line| line.strip_prefix("Usage: "))
            .expect("a usage");
        assert!(usage.starts_with(&command), "{usage}");
        paths.extend(
            subcommands(&help)
                .into_iter()
                .map(|name| [path.clone(), vec![name]].concat()),
        );
    }
    let usage = help_of(&["write"]);
    assert!(
        usage.contains("<ADDR> <DATA|"),
        "the address comes first: {usage}"
    );
}

#[test]
fn global_flags_stand_before_and_after_every_subcommand() {
    let cluster = setup().start();
    let config = cluster.config_path().to_str().expect("a plain path");
    let flags = [
        "--config",
        config,
        "--json",
        "--timeout",
        "9s",
        "-q",
        "-vv",
        "--log-format",
        "json",
    ];
    let commands: [&[&str]; 4] = [
        &["read", "0", "1"],
        &["snapshot", "ls"],
        &["config", "check"],
        &["status"],
    ];
    for command in commands {
        for at in 0..=command.len() {
            let args = [&command[..at], &flags, &command[at..]].concat();
            let output = mcomp(&args).output().expect("mcomp runs");
            assert_eq!(output.status.code(), Some(0), "mcomp {args:?}: {output:?}");
            assert_eq!(parsed(&output.stdout)["outcome"], "ok", "mcomp {args:?}");
        }
    }
}

#[test]
fn output_is_appended_when_stdout_is_a_file() {
    let cluster = setup().start();
    cluster.ok(&["write", "0", "data"]);
    let saved = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    let path = cluster.dir.path().join("log");
    let named = path.to_str().expect("a plain path");
    fs::write(&path, "before ").expect("it is written");
    let append = |args: &[&str]| {
        let log = fs::File::options()
            .append(true)
            .open(&path)
            .expect("it is there");
        assert!(
            cluster
                .command(args)
                .stdout(log)
                .status()
                .expect("mcomp runs")
                .success(),
            "{args:?}"
        );
    };
    for out in ["/dev/stdout", named, "-"] {
        append(&["read", "0", "4", "-o", out]);
    }
    assert_eq!(
        fs::read(&path).expect("it is there"),
        b"before datadatadata"
    );
    append(&["snapshot", "export", saved.trim(), "-o", "/dev/stdout"]);
    let found = fs::read(&path).expect("it is there");
    assert!(
        found.starts_with(b"before datadatadatadata\0")
            && found.len() as u64 == 19 + cluster.client().size()
    );
}

/// Every command that ends by itself, in an order in which all succeed, with a field of its JSON
/// output.
fn commands(path: &str) -> Vec<(Vec<&str>, &'static str)> {
    let name = path.rsplit('/').next().expect("a path has a last part");
    vec![
        (vec!["write", "0", "hello"], "len"),
        (vec!["write", "0x10", "--hex", "de:ad be ef"], "len"),
        (vec!["write", "32", "--file", "/proc/version"], "len"),
        (vec!["read", "0", "5"], "data"),
        (vec!["read", "0", "5", "-o", "out"], "path"),
        (vec!["fill", "0", "8", "0"], "len"),
        (vec!["copy", "16", "8", "4"], "to"),
        (vec!["compare", "5", "/dev/null"], "equal"),
        (vec!["cas", "4096", "0", "1"], "swapped"),
        (vec!["add", "4096", "-1"], "value"),
        (vec!["swap", "4096", "0"], "value"),
        (vec!["snapshot", "create"], "path"),
        (vec!["snapshot", "ls"], "snapshots"),
        (vec!["snapshot", "show", name], "state"),
        (vec!["snapshot", "verify", name], "valid"),
        (vec!["snapshot", "export", path, "-o", "image"], "bytes"),
        (vec!["snapshot", "prune", "--keep", "9"], "removed"),
        (vec!["restore", name, "--dry-run"], "plan"),
        (vec!["restore", path], "restore_epoch"),
        (vec!["status"], "servers"),
        (vec!["config", "check"], "size"),
        (vec!["config", "show"], "cluster.k"),
        (vec!["doctor"], "findings"),
    ]
}

#[test]
fn every_command_prints_json_and_nothing_else() {
    let cluster = setup().start();
    let path = snapshot(&cluster);
    for (args, field) in commands(&path) {
        // `config show` prints a flat list of keys without an outcome.
        let output = cluster.run(&[&["--json", "-q"], &args[..]].concat());
        assert_eq!(
            (output.status.code(), output.stderr.len()),
            (Some(0), 0),
            "mcomp {args:?}: {output:?}"
        );
        let reply: Value = match args[..] {
            ["config", "show"] => serde_json::from_slice(&output.stdout).expect("JSON"),
            _ => parsed(&output.stdout),
        };
        assert!(
            reply.get(field).is_some(),
            "mcomp {args:?}: no {field} in {reply}"
        );
    }
    for args in [["server", "--id", "0"], ["snapshotter", "--id", "0"]] {
        assert_eq!(parsed(&first_line(args))["outcome"], "ok");
    }
}

/// The first line that a process prints, on a cluster of its own.
fn first_line(args: [&str; 3]) -> Vec<u8> {
    let mut cluster = Setup::new(1, "64KiB").prepare();
    if args[0] == "snapshotter" {
        cluster.start_server(0);
    }
    let mut command = cluster.command(&args);
    command
        .arg("--json")
        .arg("--die-with")
        .arg(std::process::id().to_string());
    let mut child = piped(command);
    let mut line = Vec::new();
    let mut stdout = child.stdout.take().expect("piped");
    let mut byte = [0];
    while stdout.read(&mut byte).is_ok_and(|count| count == 1) {
        line.push(byte[0]);
        if byte[0] == b'\n' {
            break;
        }
    }
    child.kill().expect("it runs");
    child.wait().expect("it ends");
    line
}

#[test]
fn verbose_output_logs_connections() {
    let cluster = setup().start_servers();
    let log = |flag: &str| {
        let output = cluster.exits(0, &["read", "65536", "1", "--remote", flag]);
        String::from_utf8(output.stderr).expect("text")
    };
    assert_eq!(log("-v"), "");
    let log = log("-vv");
    assert!(
        log.contains("connected") && log.contains(&cluster.address(1)),
        "{log}"
    );
    assert!(
        !log.contains(&cluster.address(0)),
        "server 0 is not needed: {log}"
    );
}

/// Without a terminal there is no progress bar. Messages go to stderr, and `-q` suppresses them.
#[test]
fn stdout_is_data_only() {
    let cluster = setup().start();
    let path = snapshot(&cluster);
    let silent = [
        "write", "fill", "copy", "compare", "export", "prune", "restore",
    ];
    for (args, _) in commands(&path) {
        let output = cluster.run(&args);
        assert_eq!(output.status.code(), Some(0), "mcomp {args:?}: {output:?}");
        let prints = !args
            .iter()
            .any(|word| silent.contains(word) || *word == "-o")
            || args.contains(&"--dry-run");
        assert_eq!(
            !output.stdout.is_empty(),
            prints,
            "mcomp {args:?}: {output:?}"
        );
        assert!(
            output.stderr.is_empty() || args == ["restore", &path],
            "mcomp {args:?}: {output:?}"
        );
    }
    assert_eq!(cluster.run(&["restore", &path, "-q"]).stderr, b"");
    assert_eq!(
        cluster
            .run(&["status", "-v"])
            .stderr
            .iter()
            .filter(|byte| **byte == 0x1b)
            .count(),
        0
    );
    cluster.ok(&["write", "0", "--hex", "00ff0a1b"]);
    assert_eq!(
        cluster.ok(&["read", "0", "4"]),
        [0, 0xff, 0x0a, 0x1b],
        "raw to a pipe"
    );
    let hexdump =
        String::from_utf8(cluster.ok(&["read", "0", "4", "--format", "hex"])).expect("text");
    assert!(hexdump.starts_with("00000000  00 ff 0a 1b"), "{hexdump}");
    let text = cluster.ok(&["read", "0", "4", "--format", "text"]);
    assert_eq!(
        String::from_utf8_lossy(&text),
        "\\x00\\xff\n\\x1b",
        "memory cannot drive a terminal"
    );
    let created = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    assert!(
        fs::exists(created.trim_end()).expect("a path"),
        "{created:?} is not just a path"
    );
}

#[test]
fn numbers_are_decimal_hexadecimal_or_with_a_unit() {
    let cluster = setup().start_servers();
    for (addr, len) in [
        ("65536", "3"),
        ("0x10000", "0x3"),
        ("64KiB", "3B"),
        ("64K", "3"),
        ("64k", "3"),
        ("0X10000", "3"),
    ] {
        cluster.ok(&["fill", "0", "128KiB", "0"]);
        cluster.ok(&["write", addr, "xyz"]);
        assert_eq!(cluster.ok(&["read", addr, len]), b"xyz", "{addr} {len}");
        assert_eq!(
            cluster.ok(&["read", "65535", "5"]),
            b"\0xyz\0",
            "{addr} {len}"
        );
    }
    assert_eq!(cluster.ok(&["read", "0", "128KiB"]).len(), 131_072);
    cluster.ok(&["swap", "8", "0xffffffffffffffff"]);
    assert_eq!(cluster.ok(&["add", "8", "2"]), b"18446744073709551615\n");
    assert_eq!(cluster.ok(&["add", "8", "-2"]), b"1\n");
    assert_eq!(cluster.ok(&["read", "8", "8"]), [0xff; 8]);
    assert_eq!(
        cluster
            .exits(0, &["cas", "8", "18446744073709551615", "0x2A"])
            .stdout,
        b"18446744073709551615\n"
    );
    assert_eq!(
        cluster.ok(&["read", "0", "0"]),
        b"",
        "a length of zero is valid"
    );
    cluster.ok(&["fill", "131072", "0", "1"]);
    assert_eq!(
        with_input(&cluster, &["write", "131070", "-"], b"ab")
            .status
            .code(),
        Some(0)
    );
    assert_eq!(
        with_input(&cluster, &["compare", "131070", "-"], b"ab")
            .status
            .code(),
        Some(0)
    );
}

#[test]
fn a_closed_pipe_ends_the_command_without_an_error() {
    let cluster = Setup::new(1, "1MiB").start_servers();
    for args in [
        &["read", "0", "1MiB"][..],
        &["read", "0", "1MiB", "--format", "hex"],
        &["read", "0", "256KiB", "--json"],
    ] {
        let mut child = piped(cluster.command(args));
        let mut stdout = child.stdout.take().expect("piped");
        stdout.read_exact(&mut [0]).expect("the first byte");
        drop(stdout);
        let output = child.wait_with_output().expect("mcomp ends");
        assert_eq!(
            (output.status.code(), output.stderr.len()),
            (Some(0), 0),
            "mcomp {args:?}: {output:?}"
        );
    }
}

#[test]
fn completion_scripts_exist_and_bash_accepts_its_own() {
    let cluster = setup().prepare();
    for shell in ["bash", "zsh", "fish"] {
        // Completion needs neither a configuration nor a cluster.
        let output = mcomp(&["completion", shell])
            .current_dir("/")
            .output()
            .expect("mcomp runs");
        assert_eq!(
            (output.status.code(), output.stderr.len()),
            (Some(0), 0),
            "{shell}: {output:?}"
        );
        let script = String::from_utf8(output.stdout).expect("a script");
        // fish scripts contain long flags without their dashes.
        assert!(
            ["snapshotter", "timeout", "verify"]
                .iter()
                .all(|word| script.contains(word)),
            "{shell}"
        );
        if shell == "bash" {
            let path = cluster.dir.path().join("completion");
            fs::write(&path, &script).expect("a scratch file");
            let checked = Command::new("bash")
                .arg("-n")
                .arg(&path)
                .output()
                .expect("bash runs");
            assert!(
                checked.status.success() && checked.stderr.is_empty(),
                "{checked:?}"
            );
        }
    }
}

/// Unusual arguments and closed streams lead to a documented exit code.
#[test]
fn unusual_arguments_lead_to_documented_exit_codes() {
    let cluster = setup().start_servers();
    let not_utf8 = std::ffi::OsStr::from_bytes(b"\xff\xfe");
    for words in [
        &["read"][..],
        &["read", "0"],
        &["--config"],
        &["--json", "snapshot", "show"],
        &["write", "0", "--file"],
    ] {
        let output = mcomp(words)
            .arg(not_utf8)
            .current_dir(cluster.dir.path())
            .output()
            .expect("mcomp runs");
        check_exit_code(words, output.status.code());
    }
    let bytes = cluster
        .command(&["write", "0"])
        .arg(not_utf8)
        .output()
        .expect("mcomp runs");
    assert_eq!(bytes.status.code(), Some(0), "{bytes:?}");
    assert_eq!(cluster.ok(&["read", "0", "2"]), b"\xff\xfe");
    for closed in ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"] {
        let script = format!("exec \"$@\" {closed}");
        for args in [
            &["read", "0", "4"][..],
            &["write", "0", "-"],
            &["status"],
            &["shell"],
            &["read", "x"],
            &["--help"],
        ] {
            let output = with_prefix(&["sh", "-c", &script, "sh"], cluster.command(args))
                .output()
                .expect("it runs");
            check_exit_code(args, output.status.code());
        }
    }
    let nameless = Command::new("bash")
        .args(["-c", "exec -a '' \"$0\""])
        .arg(MCOMP)
        .output()
        .expect("bash runs");
    check_exit_code(&[], nameless.status.code());
    let strange = mcomp(&["config", "check"])
        .env("MCOMP_CLIENT_TIMEOUT", not_utf8)
        .output()
        .expect("mcomp runs");
    check_exit_code(&["config", "check"], strange.status.code());
}

fn check_exit_code(args: &[&str], code: Option<i32>) {
    let known = [0, 1, 2, 64, 65, 69, 73, 74, 75, 76, 77, 78, 124];
    assert!(
        code.is_some_and(|code| known.contains(&code)),
        "mcomp {args:?} ends with {code:?}"
    );
}
