//! The lab: several machines on this one, joined by a network with a delay. Loopback hides the cost
//! of round trips.
//!
//! ```sh
//! mcomp-bench lab --machines 3 --round-trip-us 200 -- sh   # the lab exists while this command runs
//! mcomp-bench on 0 -- redis-server --protected-mode no &   # machine 0 has the name m0
//! mcomp-bench on 1 -- redis-cli -h m0 ping
//! mcomp-bench link 1                                       # {"bytes":…,"round_trips":1,"is_cut":false}
//! mcomp-bench link 1 cut
//! ```
//!
//! The lab is a namespace of process ids, and its folder is mounted only there. So the kernel ends
//! all processes and frees all files when the first process ends, also after SIGKILL. Any number of
//! labs can exist at once.
//!
//! A lab needs root, util-linux and iproute2. Its machines share the cores, the clocks and the
//! disks. Its network loses no packets, and only the processor limits its bandwidth.

mod control;
mod machine;
mod traffic;
mod tun;
mod wire;

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use rustix::process::{Pid, WaitOptions, geteuid, getpid, wait};

use control::{Change, Request};
use wire::Wire;

/// Folder in memory that all machines share. It is their `TMPDIR`.
const FOLDER: &str = "/run/lab";

/// `mcomp-bench lab`.
#[derive(Args, Debug)]
pub(crate) struct LabArgs {
    /// Number of machines
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=254))]
    machines: u8,
    /// Time that the network adds to each round trip, in microseconds
    #[arg(long, value_name = "US", default_value_t = 200)]
    round_trip_us: u32,
    /// Program and arguments. It runs outside of the machines, where it can use `mcomp-bench on`
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// `mcomp-bench on`.
#[derive(Args, Debug)]
pub(crate) struct OnArgs {
    /// Number of the machine, from 0
    machine: u8,
    /// Program and arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// `mcomp-bench link`.
#[derive(Args, Debug)]
pub(crate) struct LinkArgs {
    /// Number of the machine, from 0
    machine: u8,
    /// Change the link first
    change: Option<Change>,
}

/// Runs a command in a new lab, and returns its exit code.
pub(crate) fn run(args: &LabArgs) -> anyhow::Result<ExitCode> {
    ensure!(
        geteuid().is_root(),
        "a lab needs namespaces and network devices: run it as root"
    );
    if getpid().is_init() && env::var_os(IS_INSIDE).is_some() {
        run_inside(args)
    } else {
        run_outside()
    }
}

/// Variable that tells the first process of a lab from that of a container.
const IS_INSIDE: &str = "LAB_IS_INSIDE";

/// Repeats this command line in new namespaces, whose first process is killed when this one ends.
fn run_outside() -> anyhow::Result<ExitCode> {
    let mut command = Command::new("setpriv");
    command.args([
        "--pdeathsig",
        "KILL",
        "unshare",
        "--pid",
        "--mount-proc",
        "--kill-child",
    ]);
    command
        .arg(env::current_exe()?)
        .args(env::args_os().skip(1))
        .env(IS_INSIDE, "1");
    let status = command
        .status()
        .context("cannot run `setpriv`: install util-linux")?;
    Ok(exit_code(status.code()))
}

fn run_inside(args: &LabArgs) -> anyhow::Result<ExitCode> {
    create_folder()?;
    machine::publish_names(args.machines)?;
    let devices = (0..args.machines)
        .map(machine::start)
        .collect::<anyhow::Result<_>>()?;
    let one_way = Duration::from_micros(args.round_trip_us.into()) / 2;
    let wire = Arc::new(Wire::new(devices, one_way));
    wire::start(Arc::clone(&wire))?;
    control::start(wire)?;

    let mut path = OsString::from(format!("{FOLDER}/bin:"));
    path.push(env::var_os("PATH").unwrap_or_default());
    let mut command = Command::new(&args.command[0]);
    command
        .args(&args.command[1..])
        .env("PATH", path)
        .env("TMPDIR", FOLDER)
        .env_remove(IS_INSIDE);
    let child = command
        .spawn()
        .with_context(|| format!("cannot run {}", args.command[0].display()))?;
    reap_until(Pid::from_child(&child))
}

/// Replaces /run for the processes of the lab, and links this program there.
fn create_folder() -> anyhow::Result<()> {
    machine::shell("mount -t tmpfs -o mode=755 lab /run")?;
    machine::shell(&format!("mkdir -m 1777 {FOLDER} && mkdir {FOLDER}/bin"))?;
    std::os::unix::fs::symlink(
        env::current_exe()?,
        Path::new(FOLDER).join("bin/mcomp-bench"),
    )?;
    Ok(())
}

/// Waits for one child. The first process of a namespace also gets all orphans as children.
fn reap_until(child: Pid) -> anyhow::Result<ExitCode> {
    loop {
        if let Some((ended, status)) = wait(WaitOptions::empty())?
            && ended == child
        {
            return Ok(exit_code(status.exit_status()));
        }
    }
}

/// A process that was ended by a signal has no code.
fn exit_code(code: Option<i32>) -> ExitCode {
    code.map_or(ExitCode::FAILURE, |code| ExitCode::from(code as u8))
}

/// Replaces this process by one that runs a command on a machine.
pub(crate) fn on(args: &OnArgs) -> anyhow::Result<ExitCode> {
    let error = machine::enter(args.machine)?.args(&args.command).exec();
    Err(error).context("cannot run `nsenter`: install util-linux")
}

/// Changes the link of a machine, and prints its state as JSON.
pub(crate) fn link(args: &LinkArgs) -> anyhow::Result<ExitCode> {
    let link = control::call(&Request {
        machine: args.machine,
        change: args.change,
    })?;
    println!("{}", serde_json::to_string(&link)?);
    Ok(ExitCode::SUCCESS)
}
