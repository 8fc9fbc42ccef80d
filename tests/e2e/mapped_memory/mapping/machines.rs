//! A cluster on machine 0, and machines 1 and 2 with a pager each.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};

use mcomp_net::auth::Keyring;
use rustix::thread::move_into_link_name_space;

use super::program::Program;
use crate::harness::{
    Cluster, Process, Setup, TIMEOUT, has_private_networks_or_skip, lines_of, with_prefix,
};

/// Address of machine `n` in the namespaces is this with `n + 1`. RFC 5737 reserves them.
const NETWORK: &str = "192.0.2";

pub(crate) struct Machines {
    pagers: [Option<Process>; 3],
    pub(crate) cluster: Cluster,
    namespaces: Option<Namespaces>,
}

impl Machines {
    /// Machines that differ only in the names of their pagers.
    pub(super) fn named(cluster: Cluster) -> Machines {
        Machines::bare(cluster).with_pagers()
    }

    /// Like [`Machines::named`], but programs start their own pagers.
    pub(crate) fn bare(cluster: Cluster) -> Machines {
        Machines::new(cluster, None)
    }

    /// Machines with networks of their own, and with a secret. This thread is on machine 0 until
    /// they are dropped.
    pub(super) fn in_namespaces(setup: Setup) -> Option<Machines> {
        Machines::bare_in_namespaces(setup).map(Machines::with_pagers)
    }

    /// Like [`Machines::in_namespaces`], but programs start their own pagers.
    pub(crate) fn bare_in_namespaces(setup: Setup) -> Option<Machines> {
        let setup = setup.secret(&Keyring::random().expect("keys"));
        let (namespaces, mut cluster) = (Namespaces::new()?, setup.prepare());
        let (address, text) = (
            cluster.address(0),
            fs::read_to_string(cluster.config_path()).expect("mcomp.cfg"),
        );
        let (loopback, _) = address.rsplit_once(':').expect("a port");
        fs::write(
            cluster.config_path(),
            text.replace(loopback, &format!("{NETWORK}.1")),
        )
        .expect("mcomp.cfg");
        for id in 0..cluster.n {
            drop(cluster.start_server_with_prefix(&[], id));
        }
        Some(Machines::new(cluster, Some(namespaces)))
    }

    /// Runs a test with both kinds of machines.
    pub(super) fn both_ways(setup: Setup, test: impl Fn(Machines)) {
        test(Machines::named(setup.clone().start_servers()));
        if let Some(machines) = Machines::in_namespaces(setup) {
            test(machines);
        }
    }

    fn new(cluster: Cluster, namespaces: Option<Namespaces>) -> Machines {
        cluster.wait_until_serving();
        Machines {
            pagers: [None, None, None],
            cluster,
            namespaces,
        }
    }

    fn with_pagers(mut self) -> Machines {
        for machine in 1..=2 {
            let mut command = self.on(machine, self.cluster.command(&["pager"]));
            self.pagers[machine] = Some(start_pager(&mut command));
        }
        self
    }

    /// The same command on a machine.
    pub(crate) fn on(&self, machine: usize, mut command: Command) -> Command {
        match &self.namespaces {
            Some(namespaces) => return namespaces.on(machine, command),
            None if machine == 0 => {}
            None => drop(command.env("MCOMP_PAGER", format!("machine-{machine}"))),
        }
        command
    }

    /// A program that has mapped nothing, and so uses requests.
    pub(super) fn client(&self, machine: usize) -> Program {
        Program::start(&mut self.on(machine, Program::command(&self.cluster)))
    }

    /// A program that has mapped all memory.
    pub(super) fn program(&self, machine: usize) -> Program {
        let mut program = self.client(machine);
        program.ok("map-all");
        program
    }

    pub(super) fn pager(&mut self, machine: usize) -> &mut std::process::Child {
        &mut self.pagers[machine].as_mut().expect("machine 1 or 2").0
    }

    /// Kills a machine's pager, and waits until it has exited. Until then, its threads could still
    /// answer a recall or write back a block.
    pub(super) fn kill_pager(&mut self, machine: usize) {
        let pager = self.pager(machine);
        pager.kill().expect("a kill");
        pager.wait().expect("a child can be waited for");
    }

    /// Whether links can be cut.
    pub(super) fn has_links(&self) -> bool {
        self.namespaces.is_some()
    }

    /// Takes a machine off the network, without a word to either side.
    pub(super) fn cut_off(&self, machine: usize) {
        self.namespaces
            .as_ref()
            .expect("namespaces")
            .ip(0, &format!("link set to{machine} down"));
    }

    /// Ends [`Machines::cut_off`].
    pub(super) fn reconnect(&self, machine: usize) {
        self.namespaces
            .as_ref()
            .expect("namespaces")
            .ip(0, &format!("link set to{machine} up"));
    }
}

/// Starts a command `mcomp pager`, and waits until it is ready.
pub(super) fn start_pager(command: &mut Command) -> Process {
    let mut pager = Process(
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("a pager"),
    );
    lines_of(pager.0.stdout.take().expect("a pipe"))
        .recv_timeout(TIMEOUT)
        .expect("the pager is ready");
    pager
}

/// Network namespaces. Each exists as long as its process, so none remains after a test.
struct Namespaces {
    holders: Vec<Process>,
    original: File,
}

impl Namespaces {
    fn new() -> Option<Namespaces> {
        if !has_private_networks_or_skip() {
            return None;
        }
        let hold = |_| {
            let mut command = Command::new("unshare");
            command
                .args(["--net", "sh", "-c", "echo && exec cat"])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            let mut holder = Process(command.spawn().expect("unshare"));
            lines_of(holder.0.stdout.take().expect("a pipe"))
                .recv_timeout(TIMEOUT)
                .expect("a namespace");
            holder
        };
        let original = File::open("/proc/thread-self/ns/net").expect("a namespace");
        let namespaces = Namespaces {
            holders: (0..3).map(hold).collect(),
            original,
        };
        namespaces.ip(0, "link set lo up");
        for machine in 1..=2 {
            let pid = namespaces.holders[machine].0.id();
            namespaces.ip(
                0,
                &format!("link add to{machine} type veth peer name to0 netns {pid}"),
            );
            for (near, far) in [(0, machine), (machine, 0)] {
                let addresses = format!("{NETWORK}.{} peer {NETWORK}.{}", near + 1, far + 1);
                namespaces.ip(
                    near,
                    &format!("address add {addresses} dev to{far}\nlink set to{far} up"),
                );
            }
        }
        move_into_link_name_space(
            File::open(namespaces.path(0)).expect("a namespace").as_fd(),
            None,
        )
        .expect("setns");
        Some(namespaces)
    }

    fn path(&self, machine: usize) -> String {
        format!("/proc/{}/ns/net", self.holders[machine].0.id())
    }

    fn on(&self, machine: usize, command: Command) -> Command {
        with_prefix(
            &["nsenter", &format!("--net={}", self.path(machine))],
            command,
        )
    }

    fn ip(&self, machine: usize, lines: &str) {
        let mut ip = self
            .on(machine, Command::new("ip"))
            .args(["-batch", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .expect("ip");
        writeln!(ip.stdin.take().expect("a pipe"), "{lines}").expect("ip reads");
        assert!(ip.wait().expect("ip ends").success(), "{lines}");
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        move_into_link_name_space(self.original.as_fd(), None).expect("setns");
    }
}
