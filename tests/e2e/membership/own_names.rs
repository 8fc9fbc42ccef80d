//! Processes that start before their host name leads to their machine, as in a new Kubernetes pod.
//! Each process sees a private /etc/hosts, which stands in for the DNS.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc::Receiver;

use mcomp_net::auth::Keyring;
use rustix::process::Signal;

use crate::harness::{
    Cluster, Process, Setup, TIMEOUT, lines_of, private_mounts, send_signal, wait_for_exit,
    with_prefix,
};
use crate::monitoring::metrics::with_http;

const ROLES: [&str; 2] = ["server", "snapshotter"];

/// A cluster of one server, all of whose addresses have the host name `pod.test`.
struct Pod {
    cluster: Cluster,
    unshare: Vec<&'static str>,
    hosts: PathBuf,
    ip: String,
}

impl Pod {
    /// The name has no record at first. Returns `None` if the test must be skipped.
    fn new() -> Option<Pod> {
        let unshare = private_mounts()?;
        let keyring = Keyring::random().expect("random numbers");
        let setup = Setup::new(1, "64KiB").secret(&keyring);
        let cluster = with_http(setup.with("[snapshot]\nhold_max = '5s'"));
        let address = cluster.address(0);
        let ip = address.rsplit_once(':').expect("a port").0.to_owned();
        let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
        fs::write(cluster.config_path(), text.replace(&ip, "pod.test")).expect("mcomp.cfg");
        let hosts = cluster.dir.path().join("hosts");
        fs::write(&hosts, "").expect("a file");
        fs::write(cluster.dir.path().join("nsswitch.conf"), "hosts: files\n").expect("a file");
        Some(Pod {
            cluster,
            unshare,
            hosts,
            ip,
        })
    }

    fn publish(&self, ip: &str) {
        fs::write(&self.hosts, format!("{ip} pod.test\n")).expect("a file");
    }

    fn command(&self, args: &[&str]) -> Command {
        let script = "mount --bind hosts /etc/hosts && \
                      mount --bind nsswitch.conf /etc/nsswitch.conf && exec \"$@\"";
        let prefix = [&self.unshare[..], &["sh", "-c", script, "sh"]].concat();
        with_prefix(&prefix, self.cluster.command(args))
    }
}

struct Running {
    process: Process,
    stdout: Receiver<String>,
    stderr: Receiver<String>,
}

impl Running {
    fn spawn(mut command: Command) -> Running {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("mcomp starts");
        Running {
            stdout: lines_of(child.stdout.take().expect("piped")),
            stderr: lines_of(child.stderr.take().expect("piped")),
            process: Process(child),
        }
    }

    fn await_log(&self, text: &str) {
        while !self
            .stderr
            .recv_timeout(TIMEOUT)
            .expect(text)
            .contains(text)
        {}
    }

    fn exit_code(&mut self) -> Option<i32> {
        wait_for_exit(&mut self.process.0).expect("it exits").code()
    }
}

#[test]
fn processes_wait_while_their_record_is_missing_or_stale() {
    let Some(pod) = Pod::new() else { return };
    let processes = ROLES.map(|role| Running::spawn(pod.command(&[role, "--id", "0"])));
    for process in &processes {
        process.await_log("waiting up to 120s for the DNS");
    }
    // The previous pod's address. RFC 5737 reserves 192.0.2.0/24.
    pod.publish("192.0.2.1");
    for process in &processes {
        process.await_log("leads to 192.0.2.1, which is not an address of this machine");
    }
    pod.publish(&pod.ip);
    for process in &processes {
        let line = process.stdout.recv_timeout(TIMEOUT).expect("it starts");
        assert!(line.contains("ready on pod.test:"), "{line}");
    }
    for args in [&["write", "0", "hello"][..], &["snapshot", "create"]] {
        let output = pod.command(args).output().expect("mcomp runs");
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn a_signal_ends_the_wait() {
    let Some(pod) = Pod::new() else { return };
    for role in ROLES {
        for signal in [Signal::TERM, Signal::INT] {
            let mut running = Running::spawn(pod.command(&[role, "--id", "0"]));
            running.await_log("waiting up to 120s for the DNS");
            send_signal(running.process.0.id(), signal);
            assert_eq!(running.exit_code(), Some(0), "{role}");
        }
    }
    assert!(!pod.cluster.segment_path(0).exists());
}

#[test]
fn a_reload_corrects_the_name_during_the_wait() {
    let Some(pod) = Pod::new() else { return };
    let processes = ROLES.map(|role| Running::spawn(pod.command(&[role, "--id", "0"])));
    for running in &processes {
        running.await_log("waiting up to 120s for the DNS");
    }
    let path = pod.cluster.config_path();
    let text = fs::read_to_string(path).expect("mcomp.cfg");
    fs::write(path, "[broken").expect("mcomp.cfg");
    for running in &processes {
        send_signal(running.process.0.id(), Signal::HUP);
        running.await_log("reload rejected");
    }
    fs::write(path, text.replace("pod.test", &pod.ip)).expect("mcomp.cfg");
    for running in &processes {
        send_signal(running.process.0.id(), Signal::HUP);
        let line = running.stdout.recv_timeout(TIMEOUT).expect("it starts");
        assert!(line.contains(&format!("ready on {}:", pod.ip)), "{line}");
    }
    pod.cluster.ok(&["snapshot", "create"]);
}

#[test]
fn a_wrong_name_fails_at_once_under_up_and_systemd() {
    let Some(pod) = Pod::new() else { return };
    let mut commands = vec![pod.command(&["up"])];
    let parent = std::process::id().to_string();
    for role in ROLES {
        commands.push(pod.command(&[role, "--id", "0", "--die-with", &parent]));
        let mut unit = pod.command(&[role, "--id", "0"]);
        unit.env("NOTIFY_SOCKET", "/nonexistent");
        commands.push(unit);
    }
    for command in commands {
        let mut running = Running::spawn(command);
        running.await_log("pod.test");
        assert_eq!(running.exit_code(), Some(78));
    }
}
