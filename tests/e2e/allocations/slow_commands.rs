//! A command, a shell or a gateway that is given a name stays in that allocation.
//!
//! Each case blocks a process after it has looked the name up: on a pipe, or in a network that
//! holds its request. The test then replaces the name, lets another allocation take the memory, and
//! continues the process. The process must fail, and must neither change nor return the other
//! allocation's bytes.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Output, Stdio};

use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::{Cluster as Client, Session};
use serde_json::{Value, json};

use crate::commands::shell::Shell;
use crate::gateway::Gateway;
use crate::harness::{Cluster, Network, Rule, Setup, wait_for_exit, wait_until};

/// Name of the allocation that is replaced.
const NAME: &str = "slow";
/// Each marked byte of the allocation that takes its memory.
const FOREIGN: u8 = 0xbb;
/// Bytes of a small allocation, and of the mark at the end of a large one.
const SMALL: u64 = 64;
/// Bytes that a command transfers at once.
const BUFFER: u64 = 4 << 20;
/// Flags of a process whose requests pass the network. Its time limit is longer than that of the
/// test.
const REMOTE: [&str; 3] = ["--remote", "--timeout", "2min"];

#[test]
fn with_one_replica() {
    run_all_cases(Setup::new(1, "16MiB"));
}

#[test]
fn with_three_replicas() {
    run_all_cases(Setup::new(3, "16MiB").replicated(3));
}

fn run_all_cases(setup: Setup) {
    let stage = Stage::start(setup);
    commands_that_wait_for_stdin_fail(&stage);
    a_write_that_has_begun_is_unknown(&stage);
    a_read_into_a_full_pipe_fails(&stage);
    a_watch_ends_with_its_allocation(&stage);
    a_lease_is_not_written_after_its_end(&stage);
    a_late_read_of_a_lease_fails(&stage);
    commands_with_a_late_request_fail(&stage);
    lines_of_the_repl_with_a_late_request_fail(&stage);
    late_requests_of_the_shell_fail(&stage);
    let gateway = Gateway::start(&stage.cluster, &REMOTE);
    late_requests_of_the_gateway_fail(&stage, &gateway);
    the_page_shows_only_the_listed_allocation(&stage, &gateway);
    a_slow_upload_goes_to_the_new_allocation(&stage, &gateway);
    a_transfer_in_parts_keeps_its_generation(&stage, &gateway);
}

/// A cluster whose commands reach the servers through a network. The client of the test connects
/// directly.
struct Stage {
    session: Session,
    network: Network,
    cluster: Cluster,
}

/// The allocations after [`Stage::replace`]. Dropping them checks that the foreign bytes are
/// unchanged.
struct Replaced<'a> {
    stage: &'a Stage,
    /// The allocation at the old address.
    foreign: Allocation,
    /// The allocation that has the name.
    named: Allocation,
}

impl Stage {
    fn start(setup: Setup) -> Stage {
        let cluster = setup.without_disk().start_servers();
        cluster.wait_until_serving();
        let session = cluster.client().session().expect("a session");
        let network = Network::between((0..cluster.n).map(|id| cluster.address(id)).collect());
        // The servers have read the file already.
        let mut config = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
        for id in 0..cluster.n {
            config = config.replace(
                &format!("\"{}\"", cluster.address(id)),
                &format!("\"{}\"", network.address(0, id)),
            );
        }
        fs::write(cluster.config_path(), config).expect("mcomp.cfg is written");
        let stage = Stage {
            session,
            network,
            cluster,
        };
        stage.allocate(SMALL, Some("steady"));
        stage
    }

    fn allocate(&self, size: u64, name: Option<&str>) -> Allocation {
        self.allocate_with(AllocationSpec {
            size,
            name: name.map(str::to_owned),
            ..AllocationSpec::default()
        })
    }

    /// Allocates on server 0, also if it is slow. So the next allocation of the same size takes
    /// freed memory.
    fn allocate_with(&self, spec: AllocationSpec) -> Allocation {
        let avoid = (1..self.cluster.n).collect();
        self.session
            .allocate(AllocationSpec { avoid, ..spec })
            .expect("an allocation")
    }

    /// Returns a leased allocation, and the id of its lease.
    fn lease(&self) -> (Allocation, String) {
        let spec = AllocationSpec {
            size: SMALL,
            lease_ms: Some(3_600_000),
            ..AllocationSpec::default()
        };
        let leased = self.allocate_with(spec);
        let id = leased.lease.as_ref().expect("a lease").id.to_string();
        (leased, id)
    }

    fn free(&self, allocation: &Allocation) {
        self.session
            .free(allocation.addr, Some(allocation.generation))
            .expect("it is allocated");
    }

    fn open(&self, allocation: &Allocation) -> Client {
        self.session
            .cluster()
            .open_allocation(allocation)
            .expect("a handle")
    }

    /// Ends an allocation. An unnamed one takes its memory, and a small one its name.
    fn replace(&self, old: &Allocation) -> Replaced<'_> {
        match &old.lease {
            Some(lease) => drop(self.session.release(lease.id).expect("it is held")),
            None => self.free(old),
        }
        let foreign = self.allocate(old.size, None);
        assert_eq!(foreign.addr, old.addr, "the memory is not reused");
        self.open(&foreign)
            .fill(old.size - SMALL, SMALL, FOREIGN)
            .expect("a fill");
        Replaced {
            stage: self,
            foreign,
            named: self.allocate(SMALL, Some(NAME)),
        }
    }

    /// Calls `start`, which lets a process use the name. Replaces the name while the network holds
    /// the first data request.
    fn replace_during_request<T>(&self, start: impl FnOnce() -> T) -> (T, Replaced<'_>) {
        self.replace_during_request_for(&self.allocate(SMALL, Some(NAME)), start)
    }

    fn replace_during_request_for<T>(
        &self,
        old: &Allocation,
        start: impl FnOnce() -> T,
    ) -> (T, Replaced<'_>) {
        for id in 0..self.cluster.n {
            self.network.set_rule(0, id, Rule::HoldData);
        }
        let started = start();
        wait_until("the process has sent a request", || self.network.held() > 0);
        let replaced = self.replace(old);
        self.network.heal();
        (started, replaced)
    }

    /// Checks the kind of the error of a request that the network has held.
    fn assert_late(&self, error: &Value) {
        // With replicas the client gives up on an unresponsive server after a moment, and cannot
        // know what it did with a write.
        let may_be_unknown = self.session.cluster().replicas() > 1;
        assert!(
            error["kind"] == "not_found" || may_be_unknown && error["kind"] == "unknown",
            "{error}"
        );
    }

    fn spawn(&self, args: &[&str]) -> Running {
        let mut command = self.cluster.command(args);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Running(command.spawn().expect("mcomp starts"))
    }
}

impl Drop for Replaced<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        let Replaced {
            stage,
            foreign,
            named,
        } = self;
        let mark = stage
            .open(foreign)
            .read_vec(foreign.size - SMALL, SMALL)
            .expect("a read");
        assert_eq!(
            mark, [FOREIGN; SMALL as usize],
            "another allocation was changed"
        );
        stage.free(named);
        stage.free(foreign);
    }
}

/// A command with pipes, which is killed when dropped.
struct Running(Child);

impl Running {
    /// Writes to stdin, and waits until the command has taken all bytes.
    fn feed(&mut self, bytes: &[u8]) {
        let stdin = self.0.stdin.as_mut().expect("piped");
        stdin.write_all(bytes).expect("the command reads");
        wait_until("the pipe is empty", || {
            rustix::io::ioctl_fionread(&stdin).expect("a pipe") == 0
        });
    }

    /// Closes stdin, and returns the rest of the output.
    fn finish(mut self) -> Output {
        self.0.stdin = None;
        let (stdout, stderr) = (
            self.0.stdout.take().expect("piped"),
            self.0.stderr.take().expect("piped"),
        );
        std::thread::scope(|scope| {
            let stdout = scope.spawn(|| read_all(stdout));
            let status = wait_for_exit(&mut self.0);
            // The pipes end with the process.
            let _ = self.0.kill();
            Output {
                status: status.expect("the command ends"),
                stdout: stdout.join().expect("a read"),
                stderr: read_all(stderr),
            }
        })
    }

    /// Like [`Running::finish`], for a command with `--json` that must exit with `code`. Returns
    /// its error.
    fn error(self, code: i32) -> Value {
        let output = self.finish();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        parsed(&output)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn read_all(mut pipe: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    pipe.read_to_end(&mut bytes).expect("a pipe");
    bytes
}

fn parsed(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

fn commands_that_wait_for_stdin_fail(stage: &Stage) {
    for command in ["write", "compare"] {
        let old = stage.allocate(SMALL, Some(NAME));
        let mut running = stage.spawn(&[command, NAME, "-", "--json"]);
        running.feed(b"late");
        let _replaced = stage.replace(&old);
        assert_eq!(running.error(1)["kind"], "not_found", "{command}");
    }
}

fn a_write_that_has_begun_is_unknown(stage: &Stage) {
    let old = stage.allocate(BUFFER + SMALL, Some(NAME));
    let mut running = stage.spawn(&["write", NAME, "-", "--json"]);
    running.feed(&vec![1; old.size as usize - 1]);
    let memory = stage.open(&old);
    wait_until("the first part is written", || {
        memory.read_vec(BUFFER - 1, 1).expect("a read") == [1]
    });
    let _replaced = stage.replace(&old);
    assert_eq!(running.error(2)["outcome"], "unknown");
}

fn a_read_into_a_full_pipe_fails(stage: &Stage) {
    // The command reads at most three buffers while its first one is not written.
    let old = stage.allocate(3 * BUFFER + SMALL, Some(NAME));
    let mut running = stage.spawn(&["read", NAME]);
    running
        .0
        .stdout
        .as_mut()
        .expect("piped")
        .read_exact(&mut [0])
        .expect("the first byte");
    let _replaced = stage.replace(&old);
    let Output {
        status,
        stdout,
        stderr,
    } = running.finish();
    let message = String::from_utf8_lossy(&stderr);
    assert!(
        !stdout.contains(&FOREIGN),
        "the command has printed another allocation"
    );
    assert_eq!(status.code(), Some(1), "{message}");
    assert!(message.contains("freed"), "{message}");
}

fn a_watch_ends_with_its_allocation(stage: &Stage) {
    let old = stage.allocate(SMALL, Some(NAME));
    let mut running = stage.spawn(&["watch", NAME, "--count", "1", "--json"]);
    let mut note = String::new();
    BufReader::new(running.0.stderr.as_mut().expect("piped"))
        .read_line(&mut note)
        .expect("a line");
    assert_eq!(note, format!("watching {SMALL} bytes at {}\n", old.addr));
    let _replaced = stage.replace(&old);
    assert_eq!(running.error(1)["kind"], "not_found");
}

fn a_lease_is_not_written_after_its_end(stage: &Stage) {
    let (old, id) = stage.lease();
    let mut running = stage.spawn(&["lease", "set", &id, "-", "--json"]);
    running.feed(b"late");
    let _replaced = stage.replace(&old);
    running.error(75);
}

fn a_late_read_of_a_lease_fails(stage: &Stage) {
    let (old, id) = stage.lease();
    let args = [&["lease", "get", &id][..], &REMOTE].concat();
    let (running, _replaced) = stage.replace_during_request_for(&old, || stage.spawn(&args));
    let output = running.finish();
    assert_eq!(
        (output.status.code(), output.stdout.len()),
        (Some(75), 0),
        "{output:?}"
    );
}

fn commands_with_a_late_request_fail(stage: &Stage) {
    let kept = stage.cluster.dir.path().join("kept");
    fs::write(&kept, "old").expect("a file");
    for args in [
        &["read", NAME][..],
        &["read", NAME, "-o", "kept"],
        &["write", NAME, "late"],
        &["write", NAME, "--file", "kept"],
        &["fill", "slow+8", "8", "0"],
        &["copy", "steady", NAME, "8"],
        &["copy", NAME, "steady", "8"],
        &["add", NAME, "1"],
        &["swap", NAME, "1"],
        &["cas", NAME, "0xbbbbbbbbbbbbbbbb", "1"],
    ] {
        let (running, _replaced) =
            stage.replace_during_request(|| stage.spawn(&[args, &REMOTE, &["--json"]].concat()));
        let output = running.finish();
        stage.assert_late(&parsed(&output));
        assert!(!output.status.success(), "{args:?}: {output:?}");
    }
    assert_eq!(fs::read(kept).expect("the file"), b"old");
    assert_eq!(stage.cluster.ok(&["read", "steady"]), [0; SMALL as usize]);
}

fn lines_of_the_repl_with_a_late_request_fail(stage: &Stage) {
    for line in [
        "r slow 8\n",
        "r slow dump.bin\n",
        "d slow\n",
        "w slow 4 late\n",
    ] {
        let (running, _replaced) = stage.replace_during_request(|| {
            let mut running = stage.spawn(&[&["repl", "--json"][..], &REMOTE].concat());
            running.feed(line.as_bytes());
            running
        });
        stage.assert_late(&parsed(&running.finish()));
    }
}

fn late_requests_of_the_shell_fail(stage: &Stage) {
    let mut shell = Shell::start_with(&stage.cluster, &REMOTE);
    let lock = stage
        .session
        .lock("door", std::time::Duration::ZERO)
        .expect("it is free");
    let fence = json!({"id": lock.fence().id, "number": lock.fence().number});
    for request in [
        json!({"op": "read", "addr": NAME}),
        json!({"op": "checksum", "addr": NAME}),
        json!({"op": "write", "addr": NAME, "text": "late"}),
        json!({"op": "write", "addr": NAME, "text": "late", "fence": fence}),
        json!({"op": "fill", "addr": NAME, "len": 8, "byte": 0}),
        json!({"op": "copy", "from": "steady", "to": NAME, "len": 8}),
        json!({"op": "copy", "from": NAME, "to": "steady", "len": 8}),
        json!({"op": "add", "addr": NAME, "delta": 1}),
    ] {
        let ((), _replaced) =
            stage.replace_during_request(|| shell.send(format!("{request}\n").as_bytes()));
        stage.assert_late(&shell.reply());
    }
    shell.end();
}

/// Head of a request for the name.
fn head(method: &str, fields: &str) -> String {
    format!("{method} /v1/memory/{NAME} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n")
}

fn late_requests_of_the_gateway_fail(stage: &Stage, gateway: &Gateway) {
    let mut connection = gateway.connection();
    for request in [
        head("GET", ""),
        head("PUT", "Content-Length: 4\r\n") + "late",
        head("PUT", "Content-Length: 4\r\nIf-Match: *\r\n") + "late",
        head(
            "PATCH",
            "Content-Length: 4\r\nIf-Match: *\r\nContent-Range: bytes 14-17/*\r\n",
        ) + "late",
    ] {
        let ((), _replaced) = stage.replace_during_request(|| connection.send(request.as_bytes()));
        let response = connection.read_response(false);
        stage.assert_late(&response.json());
        assert_eq!(
            response.status,
            if response.json()["kind"] == "unknown" {
                504
            } else {
                404
            }
        );
    }
}

fn the_page_shows_only_the_listed_allocation(stage: &Stage, gateway: &Gateway) {
    let spec = AllocationSpec {
        size: SMALL,
        labels: vec![("shown".into(), "yes".into())],
        ..AllocationSpec::default()
    };
    let old = stage.allocate_with(spec);
    let path = format!("/v1/allocations/{}", old.addr);
    wait_until("the page lists the allocation", || {
        gateway.get("/v1/live/0");
        gateway.get(&path).json()["labels"] == json!(old.labels)
    });
    let mut connection = gateway.connection();
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let ((), _replaced) =
        stage.replace_during_request_for(&old, || connection.send(request.as_bytes()));
    let shown = connection.read_response(false).json();
    assert!(
        shown["bytes"].is_null() && shown["error"].is_string(),
        "{shown}"
    );
}

fn a_slow_upload_goes_to_the_new_allocation(stage: &Stage, gateway: &Gateway) {
    let old = stage.allocate(SMALL, Some(NAME));
    let mut connection = gateway.connection();
    connection.send(head("PUT", "Content-Length: 4\r\nExpect: 100-continue\r\n").as_bytes());
    assert_eq!(connection.read_response(false).status, 100);
    connection.send(b"la");
    let replaced = stage.replace(&old);
    connection.send(b"te");
    assert_eq!(connection.read_response(false).status, 204);
    assert_eq!(
        stage.open(&replaced.named).read_vec(0, 4).expect("a read"),
        b"late"
    );
}

fn a_transfer_in_parts_keeps_its_generation(stage: &Stage, gateway: &Gateway) {
    let old = stage.allocate(SMALL, Some(NAME));
    let path = format!("/v1/memory/{NAME}");
    let first = gateway.call("GET", &path, "Range: bytes=0-7\r\n", b"");
    assert_eq!(
        first.field("mcomp-generation"),
        Some(old.generation.to_string().as_str())
    );
    let same = format!("Mcomp-Generation: {}\r\n", old.generation);
    assert_eq!(
        gateway
            .call("GET", &path, &format!("{same}Range: bytes=8-\r\n"), b"")
            .status,
        206
    );
    gateway
        .call("PUT", "/v1/memory/0", &same, b"raw")
        .assert_problem(400, "usage");
    let replaced = stage.replace(&old);
    gateway
        .call("GET", &path, &format!("{same}Range: bytes=8-\r\n"), b"")
        .assert_problem(404, "not_found");
    gateway
        .call("PUT", &path, &same, b"late")
        .assert_problem(404, "not_found");
    assert_eq!(
        stage.open(&replaced.named).read_vec(0, 4).expect("a read"),
        [0; 4]
    );
}

/// The size of this allocation is not a multiple of a word, and its address is not 0.
#[test]
fn a_name_keeps_its_bounds_and_shows_its_address() {
    let stage = Stage::start(Setup::new(1, "64KiB"));
    let (cluster, odd) = (&stage.cluster, stage.allocate(5, Some(NAME)));
    assert_ne!(odd.addr, 0);
    let mut watch = stage.spawn(&["watch", NAME, "--count", "1", "--json"]);
    watch
        .0
        .stderr
        .as_mut()
        .expect("piped")
        .read_exact(&mut [0])
        .expect("the note");
    let written =
        Gateway::start(cluster, &[]).call("PUT", "/v1/memory/slow+1", "If-Match: *\r\n", b"word");
    assert_eq!(
        (written.status, written.field("mcomp-if-match")),
        (204, Some("atomic"))
    );
    assert_eq!(parsed(&watch.finish())["addr"], odd.addr);

    let compare = |bytes: &[u8]| {
        let mut running = stage.spawn(&["compare", "slow+1", "-", "--json"]);
        running.feed(bytes);
        parsed(&running.finish())
    };
    assert_eq!(compare(b"worm")["first_difference"], odd.addr + 4);
    assert_eq!(compare(b"word\0")["kind"], "out_of_range");
    let copied = parsed(&cluster.run(&["copy", "slow+1", NAME, "4", "--json"]));
    assert_eq!(
        (&copied["from"], &copied["to"]),
        (&json!(odd.addr + 1), &json!(odd.addr))
    );
    let dump = String::from_utf8(cluster.ok(&["read", NAME, "--format", "hex"])).expect("text");
    assert!(
        dump.starts_with(&format!("{:08x}", odd.addr)) && dump.contains("|wordd|"),
        "{dump}"
    );
}
