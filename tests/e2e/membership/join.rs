//! `mcomp init`, `bundle` and `join` in plain folders, without root and systemd.
//! operations/hosts.sh has the units.

use std::fs::{self, File, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use mcomp_config::{Config, Search};
use mcomp_net::bundle::Bundle;
use mcomp_test_support::scratch::ScratchCluster;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::harness::{Process, TIMEOUT, mcomp, wait_at_most, wait_until};

/// The folder `operator` of `mcomp init`, and the processes of its hosts, which end first.
struct Site {
    processes: Vec<Process>,
    scratch: ScratchCluster,
}

impl Site {
    fn new() -> Site {
        Site {
            processes: Vec::new(),
            scratch: ScratchCluster::create().expect("a scratch folder"),
        }
    }

    /// A site after `mcomp init` for one host, its own loopback address.
    fn with_servers(servers: &str) -> Site {
        let site = Site::new();
        site.init("operator", &["--servers", servers]);
        site
    }

    fn init(&self, dir: &str, flags: &[&str]) {
        let (host, name) = (self.scratch.ip.to_string(), &self.scratch.name);
        self.exits(
            0,
            &[
                &[
                    "init", "--hosts", &host, "--name", name, "-k", "64KiB", "--dir", dir,
                ],
                flags,
            ]
            .concat(),
        );
    }

    fn path(&self, path: &str) -> PathBuf {
        self.scratch.dir.path().join(path)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).expect(path)
    }

    /// The bundle of the host in the folder of an `init`.
    fn bundle(&self, dir: &str) -> String {
        format!("{dir}/{}.bundle", self.scratch.ip)
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = mcomp(args);
        command
            .current_dir(self.path(""))
            .env("XDG_CONFIG_HOME", self.path("home"));
        command
    }

    /// Returns stdout and stderr.
    fn exits(&self, code: i32, args: &[&str]) -> String {
        let Output {
            status,
            stdout,
            stderr,
        } = self.command(args).output().expect("it runs");
        let text = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
        assert_eq!(status.code(), Some(code), "{args:?}: {text}");
        text
    }

    /// Sends a bundle to `mcomp join -`, and returns its JSON.
    fn join(&self, bundle: &str, dir: &str) -> Value {
        let mut command = self.command(&["join", "-", "--dir", dir, "--json"]);
        let output = command
            .stdin(File::open(self.path(bundle)).expect(bundle))
            .output()
            .expect("it runs");
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    /// Runs the commands that `join` has printed.
    fn start(&mut self, joined: &Value) {
        for line in joined["commands"].as_array().expect("commands") {
            let args: Vec<&str> = line
                .as_str()
                .expect("a command")
                .split(' ')
                .skip(1)
                .collect();
            let child = self
                .command(&args)
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn();
            self.processes.push(Process(child.expect("it starts")));
        }
    }

    /// Runs `mcomp member`, and joins with the bundle that it writes for `host`. Returns its notes.
    fn change(&mut self, args: &[&str], host: &str) -> String {
        let mut command =
            self.command(&[&["member", "--config", "operator/mcomp.cfg"], args].concat());
        let notes = File::create(self.path("notes")).expect("a file");
        let mut member = Process(
            command
                .stdout(Stdio::null())
                .stderr(notes)
                .spawn()
                .expect("it starts"),
        );
        let bundle = format!("operator/{host}.bundle");
        wait_until("the bundle is written", || self.path(&bundle).exists());
        let joined = self.join(&bundle, host);
        self.start(&joined);
        wait_at_most(4 * TIMEOUT, "the change ends", || {
            member.0.try_wait().expect("a child").is_some()
        });
        assert!(
            member.0.wait().expect("a child").success(),
            "{}",
            self.read("notes")
        );
        self.read("notes")
    }

    fn await_health(&self, config: &str) {
        let is_healthy = || {
            self.command(&["health", "--config", config])
                .output()
                .expect("it runs")
                .status
                .success()
        };
        wait_until("the cluster is healthy", is_healthy);
    }

    /// Names, inodes and contents of the files of a folder.
    fn files(&self, dir: &str) -> Vec<(PathBuf, u64, Vec<u8>)> {
        let entries = fs::read_dir(self.path(dir))
            .into_iter()
            .flatten()
            .map(|entry| entry.expect("an entry").path());
        let file = |path: PathBuf| {
            (
                path.clone(),
                mode_and_inode(&path).1,
                fs::read(path).unwrap_or_default(),
            )
        };
        let mut files: Vec<_> = entries.map(file).collect();
        files.sort();
        files
    }

    /// Checks that a `join` into the folder `host` fails with this code and text, and changes
    /// nothing.
    fn rejects(&self, bundle: &str, code: i32, reason: &str) {
        let before = self.files("host");
        let found = self.exits(code, &["join", bundle, "--dir", "host"]);
        assert!(found.contains(reason), "{reason:?} in {found}");
        assert_eq!(self.files("host"), before);
    }

    /// Replaces text in a file.
    fn edit(&self, path: &str, from: &str, to: &str) {
        let text = self.read(path);
        assert!(text.contains(from), "{from:?} in {text}");
        fs::write(self.path(path), text.replace(from, to)).expect(path);
    }

    /// Runs `mcomp bundle` in the folder `operator`.
    fn renew_bundles(&self) {
        self.exits(0, &["bundle", "--config", "operator/mcomp.cfg"]);
    }

    /// Writes the file `forged`: the bundle of the host after a change, with a valid sum.
    fn forge(&self, change: impl FnOnce(&mut Bundle)) {
        let mut bundle =
            Bundle::parse(self.read(&self.bundle("operator")).as_bytes()).expect("a bundle");
        change(&mut bundle);
        fs::write(self.path("forged"), bundle.to_string()).expect("a file");
    }
}

fn mode_and_inode(path: &Path) -> (u32, u64) {
    let metadata = path.symlink_metadata().expect("a file");
    (metadata.mode() & 0o7777, metadata.ino())
}

#[test]
fn init_keeps_zones_apart_and_keys_where_they_belong() {
    let site = Site::new();
    let init = [
        "init",
        "--hosts",
        "a,b:7001,fd00::3,d",
        "--zones",
        "x,x,y,z",
        "--servers",
        "6",
        "--replicas",
        "3",
    ];
    let printed = site.exits(0, &init);
    assert!(
        printed.contains("ssh a sudo mcomp join < a.bundle") && !printed.contains("WARNING"),
        "{printed}"
    );
    let config =
        Config::load(&Search::of_process(Some(site.path("mcomp.cfg")))).expect("a configuration");
    let addresses: Vec<&str> = config
        .servers()
        .iter()
        .map(|server| server.address.as_str())
        .collect();
    assert_eq!(
        addresses,
        [
            "a:7401",
            "[fd00::3]:7401",
            "d:7401",
            "b:7001",
            "[fd00::3]:7402",
            "d:7402"
        ]
    );

    let secret = site.read("mcomp.secret");
    for name in ["a", "b", "fd00::3", "d", "client"] {
        let file = format!("{name}.bundle");
        let bundle = site.read(&file);
        assert_eq!(mode_and_inode(&site.path(&file)).0, 0o600);
        assert_eq!(bundle.contains("#:secret server "), name == "client");
        for key in secret.lines().filter(|line| !line.starts_with('#')) {
            assert_eq!(
                bundle.contains(key),
                name != "client" || key.starts_with("client"),
                "{name}"
            );
        }
    }
    let before = site.files("");
    assert!(site.exits(1, &init).contains("mcomp.cfg exists"));
    assert_eq!(site.files(""), before);

    let plain = ["init", "--hosts", "a", "--no-encrypt", "--dir", "plain"];
    assert!(site.exits(0, &plain).contains("WARNING: encryption is off"));

    let uneven = "init --hosts a,b,c,d,e --zones x,x,x,y,z --servers 9 --replicas 3 --dir uneven";
    assert!(
        !site
            .exits(0, &Vec::from_iter(uneven.split(' ')))
            .contains("WARNING")
    );
}

#[test]
fn init_with_wrong_flags_writes_no_file() {
    let site = Site::new();
    for flags in [
        "a,a",
        "a,b --servers 1",
        "a,b --replicas 3",
        "a,b --zones x",
        "a --name A",
        "a,::1",
        "a,client",
        "../a",
    ] {
        site.exits(
            64,
            &[
                &["init", "--hosts"],
                &flags.split(' ').collect::<Vec<_>>()[..],
            ]
            .concat(),
        );
        assert_eq!(site.files(""), [], "{flags}");
    }
}

#[test]
fn init_takes_an_existing_secret_only_if_it_is_whole() {
    let site = Site::with_servers("1");
    site.init("new", &["--secret", "operator/mcomp.secret"]);
    assert_eq!(
        site.read("new/mcomp.secret"),
        site.read("operator/mcomp.secret")
    );
    for (file, code) in [
        ("operator/client.bundle", 78),
        ("operator/mcomp.cfg", 78),
        ("missing", 74),
    ] {
        let init = ["init", "--hosts", "a", "--dir", "other", "--secret", file];
        assert!(site.exits(code, &init).contains(file));
        assert!(!site.path("other").exists());
    }
}

#[test]
fn a_client_needs_only_its_bundle() {
    let mut site = Site::with_servers("2");
    let remedy = site.exits(69, &["health", "--config", "operator/mcomp.cfg"]);
    assert!(
        remedy.contains("mcomp join") && !remedy.contains("--id 0 --config"),
        "{remedy}"
    );
    let joined = site.join(&site.bundle("operator"), "host");
    assert_eq!(mode_and_inode(&site.path("host/mcomp.secret")).0, 0o600);
    site.start(&joined);
    site.await_health("operator/mcomp.cfg");
    let files = site.files("host");
    assert_eq!(
        site.join(&site.bundle("operator"), "host")["changed"],
        serde_json::json!([])
    );
    assert_eq!(site.files("host"), files);
    let printed = site.exits(0, &["join", &site.bundle("operator"), "--dir", "host"]);
    let [first, second] = [0, 1].map(|id| site.processes[id].0.id());
    assert!(
        printed.contains(&format!("SIGHUP: kill -HUP {first} {second}")),
        "{printed}"
    );

    fs::rename(site.path("operator/client.bundle"), site.path("renamed")).expect("a rename");
    fs::remove_dir_all(site.path("operator")).expect("a removal");
    site.exits(
        0,
        &["write", "0", "hello", "--remote", "--config", "renamed"],
    );
    site.exits(
        77,
        &["snapshot", "create", "--remote", "--config", "renamed"],
    );
    assert!(
        site.exits(74, &["secret", "rotate", "--config", "renamed"])
            .contains("it is a bundle")
    );
    site.join("renamed", "home/mcomp");
    assert_eq!(site.exits(0, &["read", "0", "5", "--remote"]), "hello");

    fs::set_permissions(site.path("renamed"), Permissions::from_mode(0o644)).expect("a mode");
    let exposed = site.exits(78, &["read", "0", "5", "--config", "renamed"]);
    assert!(
        exposed.contains("other users have access") && !exposed.contains("secret create"),
        "{exposed}"
    );
}

#[test]
fn a_new_host_gets_its_bundle_from_member_add_or_replace() {
    let mut site = Site::new();
    site.init("operator", &["--servers", "3", "--replicas", "3"]);
    let joined = site.join(&site.bundle("operator"), "host");
    site.start(&joined);
    site.await_health("operator/mcomp.cfg");
    let others = [(); 2].map(|()| ScratchCluster::create().expect("an address"));
    let [added, target] = others.each_ref().map(|other| other.ip.to_string());
    let unjoined = site.exits(
        69,
        &[
            "member",
            "add",
            &added,
            "--no-wait",
            "--config",
            "operator/mcomp.cfg",
        ],
    );
    assert!(unjoined.contains("mcomp join"), "{unjoined}");
    fs::remove_file(site.path(&format!("operator/{added}.bundle"))).expect("a bundle");

    let printed = site.change(&["add", &added, "--zone", "b"], &added);
    assert!(printed.contains("loss of zone localhost"), "{printed}");
    // The machine of the added server is lost, with its memory.
    site.processes.truncate(6);
    fs::remove_file(format!("/dev/shm/mcomp.{}.3", site.scratch.name)).expect("a segment");
    site.change(&["replace", "3", &target], &target);
    site.await_health("operator/client.bundle");
    // The servers of the other addresses run on this machine too, which is no reason to refuse.
    site.join(&format!("operator/{target}.bundle"), &target);
    let listed = site.read("operator/mcomp.cfg");
    assert!(
        listed.contains("n = 4") && listed.contains(&format!("snapshot = \"{target}:7501\"")),
        "{listed}"
    );
    assert!(
        site.read("operator/client.bundle")
            .contains(&format!("{target}:7401"))
    );
    site.processes.clear();
}

#[test]
fn join_believes_nothing_of_a_bundle() {
    let site = Site::with_servers("1");
    let whole = site.read(&site.bundle("operator"));
    fs::write(site.path("cut"), &whole[..whole.len() - 100]).expect("a file");
    site.rejects("cut", 65, "incomplete");
    site.rejects("/dev/zero", 65, "not a bundle");
    site.forge(|bundle| bundle.host = Some("../x".to_owned()));
    site.rejects("forged", 65, "lists no server");
    site.forge(|bundle| {
        bundle
            .secret
            .truncate(bundle.secret.find("admin").expect("a key"))
    });
    site.rejects("forged", 65, "no key for the role admin");
    site.exits(0, &["init", "--hosts", "203.0.113.1", "--dir", "far"]);
    site.rejects(
        "far/203.0.113.1.bundle",
        78,
        "not an address of this machine",
    );

    site.forge(|bundle| {
        bundle.config = bundle.config.replace("\"mcomp.secret\"", "\"../planted\"")
    });
    site.join("forged", "host");
    assert!(!site.path("planted").exists() && !site.read("host/mcomp.cfg").contains("planted"));
}

#[test]
fn join_leaves_other_clusters_and_linked_files_alone() {
    let site = Site::with_servers("1");
    let bundle = site.bundle("operator");
    let listener = TcpListener::bind(site.scratch.address(0)).expect("a free port");
    site.rejects(&bundle, 75, "is in use");
    drop(listener);
    // A child of another test may have the socket until its exec.
    let is_listed =
        |socket: mcomp_net::SocketEntry| socket.local.to_string() == site.scratch.address(0);
    wait_until("the port is free", || {
        !mcomp_net::tcp_sockets().expect("a table").any(is_listed)
    });
    symlink(site.path("victim"), site.path("host/mcomp.secret")).expect("a link");
    site.rejects(&bundle, 74, "it is a link");
    fs::remove_file(site.path("host/mcomp.secret")).expect("a removal");
    symlink("host", site.path("linked")).expect("a link");
    site.exits(77, &["join", &bundle, "--dir", "linked"]);

    site.join(&bundle, "host");
    site.init("namesake", &[]);
    site.rejects(&site.bundle("namesake"), 78, "keys of another cluster");
    site.exits(
        0,
        &[
            "init",
            "--hosts",
            &site.scratch.ip.to_string(),
            "--dir",
            "other",
        ],
    );
    site.rejects(&site.bundle("other"), 78, "belongs to cluster");
    site.rejects("operator/client.bundle", 78, "keys of a server");
}

#[test]
fn a_later_bundle_replaces_the_files_and_an_older_does_not() {
    let site = Site::with_servers("1");
    let bundle = site.bundle("operator");
    site.join(&bundle, "host");
    fs::copy(site.path(&bundle), site.path("old")).expect("a copy");
    let edited = site.read("operator/mcomp.cfg").replace("60s", "5min");
    fs::write(site.path("operator/mcomp.cfg"), edited).expect("mcomp.cfg");
    site.exits(0, &["secret", "rotate", "--config", "operator/mcomp.cfg"]);
    site.exits(
        0,
        &[
            "bundle",
            "--config",
            "operator/mcomp.cfg",
            "--timeout",
            "1s",
        ],
    );
    site.join(&bundle, "host");
    let config = site.read("host/mcomp.cfg");
    assert!(
        config.contains("5min")
            && !config.contains("timeout")
            && site.read("host/mcomp.cfg.old").contains("60s")
    );
    assert_eq!(site.read("host/mcomp.secret").matches("node").count(), 2);
    site.rejects("old", 78, "newer keys");

    for command in [
        &["secret", "retire"][..],
        &["secret", "rotate"],
        &["secret", "retire"],
        &["bundle"],
    ] {
        site.exits(
            0,
            &[
                command,
                &["--config", "operator/mcomp.cfg", "--timeout", "1s"],
            ]
            .concat(),
        );
    }
    site.rejects(&bundle, 78, "move only that file away");
    fs::remove_file(site.path("host/mcomp.secret")).expect("a secret");
    site.join(&bundle, "host");
}

#[test]
fn only_force_rolls_the_settings_back() {
    for is_host in [true, false] {
        let site = Site::with_servers("1");
        let bundle = if is_host {
            site.bundle("operator")
        } else {
            "operator/client.bundle".to_owned()
        };
        fs::copy(site.path(&bundle), site.path("old")).expect("a copy");
        site.edit(
            "operator/mcomp.cfg",
            "[snapshot]",
            "[snapshot]\nbackup = 'copies'",
        );
        site.renew_bundles();
        site.join(&bundle, "host");
        site.rejects(
            "old",
            78,
            "version 1, not 2. It would change snapshot.backup,",
        );

        // Writing the bundles again without an edit doesn't make a new version.
        site.renew_bundles();
        assert_eq!(site.join(&bundle, "host")["changed"], serde_json::json!([]));

        site.edit("host/mcomp.cfg", "60s", "5min");
        site.rejects(&bundle, 78, "was edited after this bundle was installed");
        let forced = site.exits(0, &["join", "old", "--dir", "host", "--force"]);
        assert!(
            forced.contains("snapshot.every, snapshot.backup"),
            "{forced}"
        );
        site.join(&bundle, "host");
        assert!(site.read("host/mcomp.cfg").contains("copies"));
    }
}

#[test]
fn a_restored_operator_folder_does_not_overtake_the_hosts() {
    let site = Site::with_servers("1");
    let bundle = site.bundle("operator");
    let saved =
        ["operator/mcomp.cfg", "operator/mcomp.history"].map(|path| (path, site.read(path)));
    site.edit(
        "operator/mcomp.cfg",
        "[snapshot]",
        "[snapshot]\nbackup = 'copies'",
    );
    site.renew_bundles();
    site.join(&bundle, "host");

    for (path, text) in saved {
        fs::write(site.path(path), text).expect(path);
    }
    for (from, to) in [("60s", "70s"), ("70s", "80s")] {
        site.edit("operator/mcomp.cfg", from, to);
        site.renew_bundles();
        site.rejects(&bundle, 78, "never had version 2");
    }
    fs::write(site.path("operator/mcomp.history"), "damaged").expect("a file");
    site.exits(65, &["bundle", "--config", "operator/mcomp.cfg"]);
}

#[test]
fn an_old_bundle_does_not_bring_retired_keys_back() {
    let site = Site::with_servers("1");
    let bundle = site.bundle("operator");
    site.exits(0, &["secret", "rotate", "--config", "operator/mcomp.cfg"]);
    site.renew_bundles();
    fs::copy(site.path(&bundle), site.path("old")).expect("a copy");
    site.exits(0, &["secret", "retire", "--config", "operator/mcomp.cfg"]);
    site.renew_bundles();
    site.join(&bundle, "host");
    site.rejects("old", 78, "the bundle is older");
}

#[test]
fn health_reports_settings_until_every_process_has_reloaded_them() {
    let mut site = Site::new();
    site.init("operator", &["--servers", "3", "--replicas", "3"]);
    // Neither a relative backup folder nor the keys of clients may count as a difference.
    let keys = "[limits]\nretry_window = '70s'\n[snapshot]\nbackup = 'copies'\nkeep = 20";
    site.edit("operator/mcomp.cfg", "[snapshot]", keys);
    site.renew_bundles();
    let joined = site.join(&site.bundle("operator"), "host");
    site.start(&joined);
    site.edit(
        "operator/mcomp.cfg",
        "[limits]",
        "[client]\ntimeout = '20s'\n[limits]",
    );
    site.await_health("operator/mcomp.cfg");

    site.edit("operator/mcomp.cfg", "70s", "80s");
    site.edit("operator/mcomp.cfg", "keep = 20", "keep = 30");
    site.renew_bundles();
    site.join(&site.bundle("operator"), "host");
    let health = site.exits(1, &["health", "--config", "operator/mcomp.cfg"]);
    assert_eq!(health.matches("settings_differ").count(), 6, "{health}");
    assert!(
        health.contains("snapshot.keep = 20, but the operator's mcomp.cfg has 30"),
        "{health}"
    );
    site.await_health("operator/client.bundle");

    let reload = |process: &Process| {
        kill_process(Pid::from_child(&process.0), Signal::HUP).expect("it runs");
    };
    // These are server 0 and snapshot process 0.
    reload(&site.processes[0]);
    reload(&site.processes[3]);
    let ip = site.scratch.ip;
    let expected = [
        format!("server 0 at {ip}:7401 runs with limits.retry_window"),
        format!(
            "process 0 at {ip}:7501 runs with snapshot.keep = 30, but snapshot process 1 has 20"
        ),
    ];
    let run = |args: &[&str]| {
        let mut command = site.command(args);
        command
            .args(["--config", "operator/client.bundle"])
            .output()
            .expect("it runs")
    };
    wait_until("a client sees the difference", || {
        let health = String::from_utf8(run(&["health"]).stdout).expect("text");
        expected.iter().all(|part| health.contains(part))
    });
    wait_until("the next server may be stopped", || {
        run(&["ok-to-stop", "1"]).status.success()
    });
    for process in &site.processes {
        reload(process);
    }
    site.await_health("operator/mcomp.cfg");
}

#[test]
fn hosts_that_share_a_home_folder_join_at_the_same_time() {
    let mut site = Site::new();
    let other = ScratchCluster::create().expect("an address");
    let hosts = [site.scratch.ip, other.ip];
    let list = format!("{},{}", hosts[0], hosts[1]);
    let name = site.scratch.name.clone();
    site.exits(
        0,
        &[
            "init", "--hosts", &list, "--name", &name, "-k", "64KiB", "--dir", "operator",
        ],
    );
    let joined = std::thread::scope(|scope| {
        let site = &site;
        let joins = hosts.map(|host| {
            scope.spawn(move || site.join(&format!("operator/{host}.bundle"), "home/mcomp"))
        });
        joins.map(|join| join.join().expect("the host has joined"))
    });
    for joined in &joined {
        site.start(joined);
    }
    site.await_health("operator/mcomp.cfg");
}

#[test]
fn a_host_leaves_the_logs_of_other_hosts_in_a_shared_folder_alone() {
    let site = Site::new();
    let name = &site.scratch.name;
    let hosts = "203.0.113.1,203.0.113.2";
    site.exits(
        0,
        &[
            "init", "--hosts", hosts, "--name", name, "--dir", "operator",
        ],
    );
    site.join("operator/client.bundle", "host");
    fs::create_dir(site.path("host/metadata")).expect("a folder");
    let log = site.path(&format!("host/metadata/{name}.1.redb"));
    fs::write(&log, "").expect("a file");
    let purged = site.exits(0, &["purge", "--yes", "--config", "host/mcomp.cfg"]);
    assert!(
        log.exists() && purged.contains("`mcomp purge 1`"),
        "{purged}"
    );

    // Server 1 moves to this machine.
    site.edit(
        "operator/mcomp.cfg",
        "203.0.113.2",
        &site.scratch.ip.to_string(),
    );
    site.exits(
        0,
        &[
            "bundle",
            "--config",
            "operator/mcomp.cfg",
            "--timeout",
            "100ms",
        ],
    );
    site.rejects(&site.bundle("operator"), 78, "its own with --dir");
    site.exits(0, &["purge", "1", "--yes", "--config", "host/mcomp.cfg"]);
    site.join(&site.bundle("operator"), "host");
}
