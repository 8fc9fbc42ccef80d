//! Names are not paths: no name from a user, a peer or the file system makes mcomp write, change or
//! open files outside of the snapshot folder.
//!
//! The tests compare all files outside of the folder before and after. A path that the user gives
//! explicitly may be anywhere, and is only read.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Output;

use mcomp_net::Endpoint;
use mcomp_snapshot::create;
use mcomp_wire::control::{self, Hello, SnapshotCreate};
use mcomp_wire::{Kind, Role, Status};
use rustix::fs::{CWD, FileType, Mode, mknodat};

use crate::harness::{Cluster, Setup};
use crate::raw::{Peer, hello};

/// A cluster beside files that it must not change.
struct Fixture {
    cluster: Cluster,
    outside: PathBuf,
    before: BTreeMap<PathBuf, Facts>,
}

/// Mode, inode and contents of a file.
type Facts = (u32, u64, Vec<u8>);

impl Fixture {
    fn start(setup: Setup) -> Fixture {
        let cluster = setup.start();
        cluster
            .client()
            .write_at(0, b"some memory")
            .expect("a write");
        let outside = cluster.dir.path().join("outside");
        fs::create_dir(&outside).expect("a folder");
        fs::write(outside.join("precious"), "precious").expect("a file");
        fs::write(outside.join("x.mcs"), "no snapshot").expect("a file");
        fs::create_dir(outside.join("folder")).expect("a folder");
        let before = listing(&outside);
        Fixture {
            cluster,
            outside,
            before,
        }
    }

    /// Takes a snapshot, and returns its name.
    fn snapshot(&self) -> String {
        create(&self.cluster.config(), false, &mut |_| {})
            .expect("a snapshot")
            .name
    }

    fn check_untouched(&self, what: &str) {
        assert_eq!(
            listing(&self.outside),
            self.before,
            "{what}: something outside was changed"
        );
    }

    fn run(&self, args: &[&OsStr]) -> Output {
        self.cluster
            .command(&[])
            .args(args)
            .output()
            .expect("mcomp runs")
    }
}

/// All files below a folder, without following links. The number of hard links is left out, because
/// links from elsewhere change it.
fn listing(folder: &Path) -> BTreeMap<PathBuf, Facts> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let facts = path.symlink_metadata().expect("it is there");
        let bytes = match facts.file_type() {
            kind if kind.is_file() => fs::read(&path).expect("a file is read"),
            kind if kind.is_symlink() => fs::read_link(&path)
                .expect("a link")
                .into_os_string()
                .into_encoded_bytes(),
            _ => Vec::new(),
        };
        if facts.is_dir() {
            found.extend(listing(&path));
        }
        found.insert(path, (facts.mode(), facts.ino(), bytes));
    }
    found
}

/// Strings that are no valid names of snapshots.
fn names(outside: &Path) -> Vec<OsString> {
    let texts = [
        "../outside/x.mcs",
        "../x",
        "..",
        ".",
        "",
        "/",
        "outside",
        "outside/folder",
        "snapshots",
        "-.mcs",
        ".mcs",
        ".mcs-1-0123456789abcdef.tmp",
        "x.mcs/",
        "x\ny.mcs",
        "x\u{1b}[2Jy.mcs",
        "snapshots/../../x.mcs",
        "/dev/zero",
        "/dev/null",
        "/proc/self/mem",
        "%s%n.mcs",
        "~/x.mcs",
        "$HOME.mcs",
        "x;touch y.mcs",
        "con.mcs",
    ];
    let mut names: Vec<OsString> = texts.iter().map(OsString::from).collect();
    names.push(outside.join("x.mcs").into());
    names.push(outside.join("precious").into());
    names.extend([300, 5_000].map(|len| OsString::from("x".repeat(len))));
    names.push(OsString::from(format!("{}.mcs", "x".repeat(296))));
    names.push(OsString::from(format!("{}x.mcs", "../".repeat(1_500))));
    names.extend(
        [&b"\xff\xfe.mcs"[..], b"../\xff.mcs", b"\xed\xa0\x80.mcs"]
            .map(|raw| OsStr::from_bytes(raw).into()),
    );
    names
}

#[test]
fn every_command_rejects_invalid_names() {
    let fixture = Fixture::start(Setup::new(1, "16KiB"));
    fixture.snapshot();
    let folder = listing(&fixture.cluster.snapshot_dir());
    let commands: [&[&str]; 5] = [
        &["snapshot", "show"],
        &["snapshot", "verify"],
        &["snapshot", "export", "-o", "image"],
        &["restore"],
        &["restore", "--dry-run"],
    ];
    for name in names(&fixture.outside) {
        for command in commands {
            let words = command.iter().chain(&["--"]).map(OsStr::new);
            let output = fixture.run(&words.chain([name.as_os_str()]).collect::<Vec<_>>());
            let what = format!("{command:?} {name:?}");
            // The snapshot is not found, invalid or cannot be opened. The command neither succeeds
            // nor reports a bug.
            assert!(
                matches!(output.status.code(), Some(1 | 64 | 65 | 74)),
                "{what}: {output:?}"
            );
            assert!(
                output.stdout.is_empty() && output.stderr.starts_with(b"mcomp: "),
                "{what}: {output:?}"
            );
            fixture.check_untouched(&what);
            assert!(
                !fixture.cluster.dir.path().join("image").exists(),
                "{what}: an image of nothing"
            );
        }
    }
    assert_eq!(
        listing(&fixture.cluster.snapshot_dir()),
        folder,
        "the folder was changed"
    );
    assert_eq!(fixture.cluster.ok(&["read", "0", "11"]), b"some memory");
}

/// A NUL cannot be in a command line, but it can be sent over a socket.
#[test]
fn names_from_peers_are_never_used_as_paths() {
    let fixture = Fixture::start(Setup::new(1, "16KiB"));
    let whole = listing(fixture.cluster.dir.path());
    let names = [
        "../x",
        "/tmp/x",
        "..",
        "",
        "x\0y",
        "\n",
        "\u{1b}[2J",
        &"x".repeat(300),
        &"../".repeat(60),
    ];
    let endpoints = [
        fixture.cluster.snapshot_address(0),
        fixture.cluster.address(0),
    ]
    .map(Endpoint::Tcp);
    for name in names {
        for (endpoint, role) in endpoints
            .iter()
            .flat_map(|endpoint| Role::ALL.iter().map(move |role| (endpoint, *role)))
        {
            let other = Hello {
                cluster: name.to_owned(),
                ..hello(&fixture.cluster, 0, role)
            };
            let reply = Peer::try_open(endpoint, &other)
                .expect_err("another cluster")
                .expect("a reason");
            let rejected = [Status::WrongCluster, Status::Malformed, Status::TooLarge];
            assert!(rejected.contains(&reply.status()), "{name:?}: {reply:?}");
            // The reply must be safe to print on a terminal.
            let shows = |byte: &u8| *byte == 0x1b || *byte == b'\n';
            assert!(
                !reply.body.iter().any(shows),
                "{name:?} comes back as it is: {reply:?}"
            );
        }
        // No request has a field for a name.
        let create = control::encode(&SnapshotCreate::Full);
        let mut peer = Peer::open(&endpoints[0], &hello(&fixture.cluster, 0, Role::Admin));
        let mut longer = [&create[..], &control::encode(&name.to_owned())].concat();
        assert_eq!(
            peer.call(Kind::SnapshotCreate as u8, 2, &longer).status(),
            Status::Malformed,
            "{name:?}"
        );
        longer.truncate(create.len());
        assert_eq!(longer, create);
    }
    let logs =
        |listing: BTreeMap<PathBuf, Facts>| -> Vec<PathBuf> { listing.into_keys().collect() };
    assert_eq!(
        logs(listing(fixture.cluster.dir.path())),
        logs(whole),
        "a name has become a file"
    );
    fixture.check_untouched("names from peers");
}

/// Creates links, pipes, folders and sockets with the names of snapshots and of temporary files.
fn create_traps(fixture: &Fixture) -> Vec<PathBuf> {
    let (folder, outside) = (fixture.cluster.snapshot_dir(), &fixture.outside);
    let final_name = |number: u32| {
        format!(
            "{}-20200102T030405.678Z-full-0000000{number}.mcs",
            fixture.cluster.name
        )
    };
    let temporary_name = |number: u32| format!(".mcs-1-000000000000000{number}.tmp");
    let mut traps = Vec::new();
    let names: [&dyn Fn(u32) -> String; 2] = [&final_name, &temporary_name];
    for name in names {
        let path = |number| folder.join(name(number));
        symlink(outside.join("precious"), path(1)).expect("a link to a file");
        symlink(outside.join("folder"), path(2)).expect("a link to a folder");
        symlink(outside.join("new"), path(3)).expect("a link to nothing");
        symlink(path(4), path(4)).expect("a link to itself");
        mknodat(CWD, path(5), FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a pipe");
        fs::create_dir(path(6)).expect("a folder");
        fs::hard_link(outside.join("precious"), path(7)).expect("a second name");
        drop(std::os::unix::net::UnixListener::bind(path(8)).expect("a socket"));
        traps.extend((1..=8).map(path));
    }
    traps
}

#[test]
fn links_in_the_snapshot_folder_are_never_followed() {
    let fixture = Fixture::start(Setup::new(2, "16KiB").with("[snapshot]\nkeep = 1"));
    fixture.snapshot();
    let traps = create_traps(&fixture);
    for round in 0..3 {
        let name = fixture.snapshot();
        fixture.cluster.ok(&["snapshot", "create", "--incremental"]);
        fixture.cluster.ok(&["snapshot", "verify", &name]);
        fixture.check_untouched(&format!("snapshot {round}"));
    }
    let listed = String::from_utf8(fixture.cluster.ok(&["snapshot", "ls"])).expect("text");
    assert!(listed.contains("broken"), "{listed}");
    let output = fixture
        .cluster
        .exits(0, &["snapshot", "prune", "--keep", "1"]);
    fixture.check_untouched("prune");
    for path in &traps {
        let name = path
            .file_name()
            .and_then(OsStr::to_str)
            .expect("a plain name");
        if name.ends_with(".mcs") {
            assert!(
                path.symlink_metadata().is_ok(),
                "{name} is gone: it was no snapshot of ours"
            );
            assert!(
                String::from_utf8_lossy(&output.stderr).contains(name),
                "{name} is not named: {output:?}"
            );
            for command in [
                &["snapshot", "show"][..],
                &["snapshot", "verify"],
                &["restore"],
            ] {
                let output = fixture.cluster.run(&[command, &[name]].concat());
                assert!(
                    matches!(output.status.code(), Some(1 | 65)),
                    "{command:?} {name}: {output:?}"
                );
            }
        }
    }
    fixture.check_untouched("show, verify and restore of what was planted");
    let (complete, _): (Vec<_>, Vec<_>) =
        listed.lines().partition(|line| line.contains("complete"));
    assert!(!complete.is_empty(), "{listed}");
}

/// Each line of a listing is one file, and contains no control characters.
#[test]
fn file_names_with_control_characters_are_ignored() {
    let fixture = Fixture::start(Setup::new(1, "16KiB"));
    let name = fixture.snapshot();
    let folder = fixture.cluster.snapshot_dir();
    for odd in [
        "a\nodd.mcs",
        "\u{1b}[2Jodd.mcs",
        "a\rodd.mcs",
        "\u{7f}odd.mcs",
        "\u{9b}2Jodd.mcs",
    ] {
        fs::copy(folder.join(&name), folder.join(odd)).expect("a copy");
    }
    fs::copy(
        folder.join(&name),
        folder.join(OsStr::from_bytes(b"\xff.mcs")),
    )
    .expect("a copy");
    for args in [
        &["snapshot", "ls"][..],
        &["snapshot", "prune", "--keep", "1"],
        &["snapshot", "ls", "--json"],
    ] {
        let output = fixture.cluster.exits(0, args);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        let bad = text.chars().find(|c| c.is_control() && *c != '\n');
        assert_eq!(bad, None, "{args:?}: {text:?}");
        assert!(!text.contains("odd"), "{args:?}: {text:?}");
    }
    assert_eq!(listing(&folder).len(), 7, "nothing was removed");
}

#[test]
fn an_export_writes_only_to_its_target() {
    let fixture = Fixture::start(Setup::new(1, "16KiB"));
    let name = fixture.snapshot();
    let dir = fixture.cluster.dir.path().join("images");
    fs::create_dir(&dir).expect("a folder");
    symlink(fixture.outside.join("new"), dir.join("dangling")).expect("a link to nothing");
    symlink(fixture.outside.join("folder"), dir.join("folder")).expect("a link to a folder");
    symlink(fixture.outside.join("precious"), dir.join("link")).expect("a link to a file");
    let export = |out: &str| {
        fixture.cluster.run(&[
            "snapshot",
            "export",
            &name,
            "-o",
            dir.join(out).to_str().expect("text"),
        ])
    };
    assert_eq!(export("folder").status.code(), Some(74));
    assert_eq!(export(&"x".repeat(300)).status.code(), Some(74));
    assert_eq!(export("dangling").status.code(), Some(0));
    assert!(
        dir.join("dangling")
            .symlink_metadata()
            .expect("the image")
            .is_file(),
        "the link was followed"
    );
    fixture.check_untouched("export");
    // A link that the user names explicitly is followed, as with `read -o`.
    assert_eq!(export("link").status.code(), Some(0));
    assert!(
        dir.join("link")
            .symlink_metadata()
            .expect("the link")
            .is_symlink(),
        "the link was replaced"
    );
    assert_eq!(
        fs::read(fixture.outside.join("precious"))
            .expect("an image")
            .len(),
        16 << 10
    );
    assert_eq!(
        fs::read_dir(&dir).expect("a folder").count(),
        3,
        "there are other files beside the images"
    );
}
