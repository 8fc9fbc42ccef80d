//! A machine of the lab. It has its own network, host name, process ids, /dev/shm and System V
//! objects.
//!
//! Machine 0 has the name `m0` and the address 192.0.2.1, which RFC 5737 reserves.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::{env, thread};

use anyhow::{Context, ensure};
use rustix::thread::move_into_link_name_space;

use super::{FOLDER, tun};

const NETWORK: [u8; 3] = [192, 0, 2];
const DEVICE: &str = "wire";

fn address(machine: u8) -> Ipv4Addr {
    let [a, b, c] = NETWORK;
    Ipv4Addr::new(a, b, c, machine + 1)
}

/// Number of the machine that would have this address.
pub(super) fn with_address(address: Ipv4Addr) -> Option<usize> {
    let [network @ .., host] = address.octets();
    usize::from(host)
        .checked_sub(1)
        .filter(|_| network == NETWORK)
}

/// Replaces /etc/hosts for the processes of the lab, because some programs look up the name of
/// their machine.
pub(super) fn publish_names(machines: u8) -> anyhow::Result<()> {
    let lines: String = (0..machines)
        .map(|machine| format!("{} m{machine}\n", address(machine)))
        .collect();
    fs::write(
        format!("{FOLDER}/hosts"),
        format!("127.0.0.1 localhost\n{lines}"),
    )?;
    shell(&format!("mount --bind {FOLDER}/hosts /etc/hosts"))?;
    // Each question to a name server would wait for its timeout.
    shell("[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf")
}

/// Starts a machine, which runs until the lab ends. Returns the far end of its network device.
pub(super) fn start(machine: u8) -> anyhow::Result<File> {
    let holder = create_namespaces(machine)?;
    fs::write(holder_path(machine), holder.to_string())?;
    let network = File::open(format!("/proc/{holder}/ns/net"))?;
    // A thread of its own enters the network, so that the lab stays outside.
    let connecting = thread::spawn(move || {
        move_into_link_name_space(network.as_fd(), None)?;
        connect(machine)
    });
    connecting.join().expect("the thread does not panic")
}

/// Returns the id of a process that holds the namespaces.
fn create_namespaces(machine: u8) -> anyhow::Result<u32> {
    // The kernel reaps the orphans of the machine, because its first process ignores SIGCHLD.
    let script = format!(
        "echo m{machine} >/proc/sys/kernel/hostname && mount -t tmpfs shm /dev/shm && echo ready \
         &&
        exec env --ignore-signal=CHLD sleep infinity"
    );
    let mut command = Command::new("unshare");
    command.args([
        "--net",
        "--uts",
        "--ipc",
        "--pid",
        "--fork",
        "--mount-proc",
        "sh",
        "-c",
        &script,
    ]);
    let mut holder = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut line = String::new();
    BufReader::new(holder.stdout.take().expect("stdout is a pipe")).read_line(&mut line)?;
    ensure!(
        line == "ready\n",
        "cannot create the namespaces of machine {machine}"
    );
    Ok(holder.id())
}

/// Creates the device in the network of this thread. Large packets keep the processor time of the
/// wire small.
fn connect(machine: u8) -> anyhow::Result<File> {
    let device = tun::create(DEVICE).context("cannot create a network device with /dev/net/tun")?;
    shell("ip link set lo up")?;
    shell(&format!(
        "ip link set {DEVICE} mtu {} up",
        tun::MAX_PACKET_BYTES
    ))?;
    shell(&format!(
        "ip address add {}/24 dev {DEVICE}",
        address(machine)
    ))?;
    // Some programs find their own address by the route to the internet.
    shell(&format!("ip route add default dev {DEVICE}"))?;
    Ok(device)
}

/// Command that runs its further arguments on a machine, in the present folder.
///
/// The program becomes a child of that command. So a signal reaches it only through their process
/// group.
pub(super) fn enter(machine: u8) -> anyhow::Result<Command> {
    let holder = fs::read_to_string(holder_path(machine)).with_context(|| {
        format!(
            "there is no machine {machine}: run this in `mcomp-bench lab`, with enough --machines"
        )
    })?;
    let mut command = Command::new("nsenter");
    command.args(["--target", &holder, "--net", "--uts", "--ipc", "--mount"]);
    command.arg(format!("--pid=/proc/{holder}/ns/pid_for_children"));
    command.args(["env", "--chdir"]).arg(env::current_dir()?);
    Ok(command)
}

fn holder_path(machine: u8) -> String {
    format!("{FOLDER}/m{machine}.pid")
}

/// Runs a command line, which prints its own errors.
pub(super) fn shell(line: &str) -> anyhow::Result<()> {
    let status = Command::new("sh").args(["-c", line]).status()?;
    ensure!(status.success(), "`{line}` failed with {status}");
    Ok(())
}
