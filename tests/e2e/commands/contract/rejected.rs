//! Exit codes for errors that are found on the local machine: invalid requests (64), damaged files
//! (65), too little memory (73), file errors (74), files of other users (77) and an invalid
//! mcomp.cfg (78).

use std::fs;
use std::os::unix::fs::chown;

use serde_json::json;

use super::{failure, failure_to_start, parsed, setup, snapshot, with_input};
use crate::harness::{Setup, is_root_or_skip, mcomp};

/// The user id of `nobody`, which owns nothing.
const OTHER_USER: u32 = 65534;

/// Invalid command lines.
const INVALID: &[&[&str]] = &[
    &[],
    &["snapshot"],
    &["snapshot", "show"],
    &["config"],
    &["frobnicate"],
    &["read"],
    &["read", "0"],
    &["read", "0", "4", "5"],
    &["read", "0", "4", "--bogus"],
    &["read", "0", "4", "--format", "octal"],
    &["read", "-1", "4"],
    &["read", "0x", "4"],
    &["read", "10x", "4"],
    &["read", "ten[4", "4"],
    &["read", "ten+x", "4"],
    &["read", "0", "4KB"],
    &["read", "0", "1.5K"],
    &["read", "18446744073709551616", "1"],
    &["read", "0", "16777216TiB"],
    &["write", "0"],
    &["write", "0", "data", "--hex", "00"],
    &["write", "0", "--hex", "0"],
    &["write", "0", "--hex", "0g"],
    &["fill", "0", "1", "256"],
    &["fill", "0", "1", "-1"],
    &["cas", "0", "1"],
    &["cas", "0", "1", "18446744073709551616"],
    &["add", "0", "1e3"],
    &["swap", "0", "-1"],
    &["alloc", "8", "--label", "a=b", "--label", "a=c"],
    &["snapshot", "prune", "--keep", "0"],
    &["completion", "tcsh"],
    &["status", "--timeout", "5x"],
    &["status", "--timeout", "0s"],
    &["status", "--timeout", "soon"],
    &["status", "--log-format", "xml"],
    &["server", "--id", "-1"],
];

/// Commands that reach beyond a memory of 128 KiB.
const OUTSIDE: &[&[&str]] = &[
    &["read", "131072", "1"],
    &["read", "0", "131073"],
    &["fill", "18446744073709551615", "18446744073709551615", "0"],
    &["read", "0", "131073", "-o", "out"],
    &["write", "131072", "x"],
    &["write", "0", "--file", "large"],
    &["write", "0", "--file", "/dev/zero"],
    &["fill", "131071", "2", "0"],
    &["copy", "0", "131071", "2"],
    &["copy", "131071", "0", "2"],
    &["compare", "131072", "large"],
    &["compare", "0", "large"],
    &["cas", "131072", "0", "0"],
    &["add", "0xfffffffffffffff8", "1"],
];

/// No server runs: these errors are found before anything is sent.
#[test]
fn code_64_is_for_invalid_command_lines() {
    let cluster = setup().prepare();
    for args in INVALID {
        failure(&cluster, 64, "usage", args);
    }
    for (args, part) in [
        (["swap", "0", "-1"], "unsigned: write 18446744073709551615"),
        (["read", "99999999999TiB", "1"], "too large for an address"),
        (["read", "64KB", "1"], "or a whole size such as 64MiB"),
    ] {
        let message = cluster.exits(64, &args);
        assert!(
            String::from_utf8_lossy(&message.stderr).contains(part),
            "mcomp {args:?}: {message:?}"
        );
    }
    let args = ["read", "0", "4", "--format", "hex", "--json"];
    let message = parsed(&cluster.exits(64, &args).stdout);
    assert_eq!(message["kind"], "usage", "{message}");
    assert!(failure(&cluster, 64, "usage", &["cas", "0"]).ends_with(": <OLD> <NEW>"));
    let message = parsed(
        &mcomp(&["--json", "snapshot"])
            .output()
            .expect("mcomp runs")
            .stdout,
    );
    assert!(
        message["error"]
            .as_str()
            .expect("a message")
            .starts_with("a subcommand is missing: mcomp snapshot"),
        "{message}"
    );
    let large = Setup::new(1, "2MiB").prepare();
    let message = parsed(&large.exits(64, &["read", "0", "2MiB", "--json"]).stdout);
    assert_eq!(message["kind"], "too_large", "{message}");
}

#[test]
fn code_64_is_for_ranges_outside_of_the_memory() {
    let cluster = setup().prepare();
    let dir = cluster.dir.path();
    fs::write(dir.join("large"), vec![1; 131_073]).expect("a file");
    for args in OUTSIDE {
        let message = failure(&cluster, 64, "out_of_range", args);
        assert!(
            message.contains("131072"),
            "the end of the memory is not named: {message}"
        );
    }
    assert!(
        !dir.join("out").exists(),
        "a file was begun for what cannot be read"
    );
    for command in ["write", "compare"] {
        let too_long = with_input(&cluster, &[command, "131071", "-"], b"ab");
        assert_eq!(too_long.status.code(), Some(64), "{too_long:?}");
        let message = String::from_utf8_lossy(&too_long.stderr).into_owned();
        assert!(
            message.contains("stdin is longer than the 1 bytes from address 131071"),
            "{command}: {message}"
        );
    }
    for args in [
        &["cas", "4", "0", "1"][..],
        &["add", "131060", "1"],
        &["swap", "12", "1"],
    ] {
        failure(&cluster, 64, "unaligned", args);
    }
}

/// The file is larger than the part of a pipe that is checked before the first byte is sent.
#[test]
fn code_64_is_for_a_file_on_stdin_that_is_too_long() {
    let cluster = Setup::new(1, "5MiB").start_servers();
    let path = cluster.dir.path().join("large");
    fs::write(&path, vec![1; (5 << 20) + 1]).expect("a file");
    let stdin = fs::File::open(&path).expect("the file");
    let output = cluster
        .command(&["write", "0", "-"])
        .stdin(stdin)
        .output()
        .expect("mcomp runs");
    assert_eq!(output.status.code(), Some(64), "{output:?}");
    assert_eq!(cluster.ok(&["read", "0", "1"]), [0], "nothing was written");
}

#[test]
fn code_65_is_for_damaged_files() {
    let cluster = setup().start();
    cluster.ok(&["fill", "0", "64KiB", "0xab"]);
    let path = snapshot(&cluster);
    let mut bytes = fs::read(&path).expect("the snapshot");
    let at = bytes.len() / 2;
    bytes[at] ^= 1;
    fs::write(&path, bytes).expect("the damage is done");
    let out = cluster.dir.path().join("image");
    for args in [
        &["snapshot", "verify", &path][..],
        &[
            "snapshot",
            "export",
            &path,
            "-o",
            out.to_str().expect("a plain path"),
        ],
        &["restore", &path],
        &["restore", &path, "--dry-run"],
    ] {
        let message = failure(&cluster, 65, "bad_data", args);
        assert!(message.contains(&path), "{message}");
    }
    assert!(!out.exists(), "half an image is left");
    assert_eq!(cluster.ok(&["read", "65535", "2"]), [0xab, 0]);
}

#[test]
fn code_73_names_the_needed_and_the_available_memory() {
    let mut cluster = Setup::new(1, "65536GiB").prepare();
    let message = failure_to_start(&cluster, 73, "full", &["server", "--id", "0"]);
    let numbers = message
        .split(|c: char| !c.is_ascii_digit())
        .filter(|number| number.len() > 8)
        .count();
    assert!(
        numbers >= 3,
        "needed, free and total are not all in {message}"
    );

    cluster.reset(setup());
    cluster.start_all_servers();
    for id in 0..2 {
        cluster.start_snapshotter(id);
    }
    cluster.ok(&["write", "65536", "beyond the first half"]);
    let path = snapshot(&cluster);
    cluster.reset(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    cluster.ok(&["write", "0", "kept"]);
    for args in [&["restore", &path][..], &["restore", &path, "--dry-run"]] {
        let message = failure(&cluster, 73, "full", args);
        assert!(
            message.contains("65557") && message.contains("65536"),
            "{message}"
        );
    }
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
}

#[test]
fn code_74_is_for_files_that_cannot_be_read_or_written() {
    let cluster = setup().start();
    let path = snapshot(&cluster);
    let missing = "no-such-folder/file";
    for args in [
        &["read", "0", "4", "-o", missing][..],
        &["read", "0", "4", "-o", "."],
        &["read", "0", "4", "-o", "/dev/full"],
        &["write", "0", "--file", missing],
        &["write", "0", "--file", "."],
        &["compare", "0", missing],
        &["compare", "0", "."],
        &["snapshot", "export", &path, "-o", missing],
        &["snapshot", "export", &path, "-o", "/dev/full"],
    ] {
        let message = failure(&cluster, 74, "io", args);
        let named = args[args.len() - 1];
        assert!(
            named == "." || message.contains(named) || message.contains("no-such-folder"),
            "{message}"
        );
    }
}

#[test]
fn code_74_is_also_for_a_full_stdout() {
    let cluster = setup().start();
    let path = snapshot(&cluster);
    for args in [
        &["read", "0", "4"][..],
        &["cas", "0", "0", "0"],
        &["status"],
        &["status", "--json"],
        &["config", "show"],
        &["completion", "bash"],
        &["snapshot", "ls"],
        &["snapshot", "export", &path, "-o", "-"],
        &["--help"],
        &["help", "read"],
    ] {
        // `help` takes the name of a subcommand, and no configuration.
        let mut command = if args[0] == "help" {
            mcomp(args)
        } else {
            cluster.command(args)
        };
        let full = fs::File::options()
            .write(true)
            .open("/dev/full")
            .expect("every Linux has it");
        let output = command.stdout(full).output().expect("mcomp runs");
        assert_eq!(
            output.status.code(),
            Some(74),
            "mcomp {args:?} > /dev/full: {output:?}"
        );
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            message.starts_with("mcomp: ") && message.contains("stdout"),
            "mcomp {args:?} > /dev/full: {message}"
        );
    }
}

#[test]
fn code_77_is_for_segments_of_another_user() {
    if !is_root_or_skip("only root can give a segment to another user") {
        return;
    }
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    cluster.ok(&["write", "0", "theirs"]);
    cluster.stop_server(0);
    let path = format!("/dev/shm/mcomp.{}.0", cluster.name);
    chown(&path, Some(OTHER_USER), None).expect("root gives it away");
    let message = failure_to_start(&cluster, 77, "denied", &["server", "--id", "0"]);
    assert!(
        message.contains(&path) && message.contains("65534"),
        "{message}"
    );
    let purged = parsed(&cluster.exits(77, &["purge", "--json"]).stdout);
    assert_eq!(purged["refused"][0]["kind"], "denied", "{purged}");
    assert!(
        fs::exists(&path).expect("/dev/shm is readable"),
        "the segment of another user is gone"
    );
    chown(&path, Some(0), None).expect("root takes it back");
    cluster.start_server(0);
    assert_eq!(cluster.ok(&["read", "0", "6"]), b"theirs");
}

#[test]
fn code_78_names_the_file_and_the_mistake() {
    let cluster = setup().prepare();
    let good = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    for (bad, named) in [
        ("this is not TOML".to_owned(), "mcomp.cfg"),
        (good.replace("n = 2", "n = 3"), "3"),
        (good.replace("k = \"64KiB\"", "k = \"64KB\""), "64KB"),
        (good.replace("k = \"64KiB\"", "k = 100"), "100"),
        (
            good.replace("\ntimeout = ", "\ntimout = "),
            "did you mean \"timeout\"",
        ),
        (
            format!("{good}[clint]\ntimeout = \"1s\"\n"),
            "did you mean [client]",
        ),
        (String::new(), "cluster"),
    ] {
        fs::write(cluster.config_path(), &bad).expect("a bad mcomp.cfg");
        for args in [
            &["config", "check"][..],
            &["read", "0", "1"],
            &["shell"],
            &["server", "--id", "0"],
            &["up"],
        ] {
            let output = cluster.exits(78, &[&["--json"], args].concat());
            let reply = parsed(&output.stdout);
            assert_eq!(
                (&reply["outcome"], &reply["kind"]),
                (&json!("fail"), &json!("config")),
                "{bad}: {reply}"
            );
            let message = reply["error"].as_str().expect("a message");
            assert!(
                message.contains(named) && message.contains("mcomp.cfg"),
                "{bad}: {message}"
            );
            assert!(
                String::from_utf8_lossy(&output.stderr).starts_with("mcomp: "),
                "{bad}: {output:?}"
            );
        }
    }
    fs::write(cluster.config_path(), &good).expect("a good mcomp.cfg");
    for folder in [
        "/no/such/folder",
        cluster.config_path().to_str().expect("a plain path"),
    ] {
        let message = failure(
            &cluster,
            78,
            "config",
            &["snapshot", "ls", "--base-dir", folder],
        );
        assert!(message.contains(folder), "{message}");
    }
    assert!(
        cluster.ok(&["snapshot", "ls"]).is_empty(),
        "the usual folder may be missing before the first snapshot"
    );
    failure_to_start(&cluster, 78, "config", &["server", "--id", "2"]);
    failure_to_start(&cluster, 78, "config", &["snapshotter", "--id", "2"]);
    fs::remove_file(cluster.config_path()).expect("mcomp.cfg goes");
    let message = failure(&cluster, 78, "config", &["status"]);
    assert!(
        message.contains(cluster.config_path().to_str().expect("a plain path")),
        "{message}"
    );
}

#[test]
fn config_check_finds_what_stops_a_server() {
    let cluster = Setup::new(1, "65TiB").prepare();
    let checked = failure(&cluster, 78, "config", &["config", "check"]);
    assert_eq!(
        failure_to_start(&cluster, 78, "config", &["server", "--id", "0"]),
        checked
    );
    let cluster = setup()
        .with("[security]\nsecret_file = \"none.secret\"")
        .prepare();
    let checked = failure(&cluster, 74, "io", &["config", "check"]);
    assert!(checked.contains("none.secret cannot be read"), "{checked}");
    assert_eq!(failure(&cluster, 74, "io", &["status"]), checked);
    assert_eq!(
        failure_to_start(&cluster, 74, "io", &["server", "--id", "0"]),
        checked
    );
}

/// RFC 5737 reserves 192.0.2.0/24 for documentation, so nothing is sent there.
#[test]
fn config_check_warns_of_public_addresses_without_a_secret() {
    let cluster = setup().prepare();
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    let checked = || parsed(&cluster.ok(&["config", "check", "--json"]));
    assert!(checked()["warning"].is_null());
    fs::write(
        cluster.config_path(),
        text.replace(&cluster.address(1), "192.0.2.1:1"),
    )
    .expect("mcomp.cfg");
    assert!(
        checked()["warning"]
            .as_str()
            .is_some_and(|warning| warning.contains("there is no secret"))
    );
}
