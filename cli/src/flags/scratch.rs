//! Arguments of `mcomp scratch`. The hidden flags are used by the Python package, and by the helper
//! processes that the command starts on each machine.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mcomp_launch::scratch::named::Name;
use mcomp_launch::scratch::{Machines, PortRange};

use super::install::EncryptionFlag;
use super::value;

const OPTIONS_OF_START: [&str; 16] = [
    "name",
    "on",
    "launcher",
    "interface",
    "ports",
    "servers",
    "size",
    "replicas",
    "snapshots",
    "remote_snapshots",
    "resume",
    "every",
    "keep",
    "no_compress",
    "no_encrypt",
    "command",
];

/// Arguments of `mcomp scratch`.
#[derive(Args, Debug)]
#[command(after_help = "\
Starts a temporary cluster, runs COMMAND with $MCOMP_CONFIG pointing to its configuration, and \
then removes the cluster. COMMAND shares the terminal and receives the signals. Exits with \
COMMAND's exit code, with 126 if it cannot be run, and with 127 if it does not exist.

The cluster needs neither root nor a configuration, and gets its own secret. It is removed even \
if this process is killed or this machine fails. Its configuration file has the same path on all \
machines.

--on slurm works inside sbatch or salloc. Other hosts must accept ssh without a prompt, or be \
reachable through --launcher, and have mcomp at the same path or on their PATH.

Run srun, mpiexec or torchrun under this command, so that their ranks share the cluster. As one of \
several ranks, the command fails unless you pass --on here, or --name on a single machine.

With --snapshots or --resume, an exit snapshot is saved after COMMAND has exited, also if the job \
was cancelled or preempted. If that fails, as on a full disk, the cluster keeps its memory and \
goes on trying until you press Ctrl-C or cancel the job. If no snapshot is saved although COMMAND \
succeeded, the exit code is not 0.

With --name, the cluster runs on this machine and stays until it is stopped. The command starts \
your cluster of that name, or joins it, and then runs COMMAND or prints the path of its \
configuration. --stop and SIGTERM end the cluster, which first saves if it has a folder. It also \
ends with the Slurm job or container that has started it, or if your login session is killed.

Servers and snapshot processes that die are restarted. If one keeps dying, COMMAND is \
terminated, and the exit code is 69.

Examples:
  mcomp scratch -- sh -c 'mcomp write 0 hello && mcomp read 0 5'
  mcomp scratch --name corpus -- ./load
  mcomp scratch --stop corpus
  mcomp scratch --on slurm -- srun ./simulate
  mcomp scratch --on slurm --interface ib0 --resume saved -- srun ./simulate
  mcomp scratch --on a,b,c --launcher blaunch --replicas 3 -- ./job.sh")]
pub(crate) struct ScratchArgs {
    /// Start or join your cluster of this name, which outlives COMMAND
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<Name>,
    /// List your named clusters on this machine, and node daemons that have lost their controller
    #[arg(long, conflicts_with_all = OPTIONS_OF_START, conflicts_with = "stop")]
    pub(crate) list: bool,
    /// Stop your cluster of this name, and wait until it has saved and cleaned up
    #[arg(long, value_name = "NAME", conflicts_with_all = OPTIONS_OF_START)]
    pub(crate) stop: Option<Name>,
    /// `slurm` for the nodes of the current job, a comma-separated list of ssh hosts, or `here` for
    /// this machine even if other ranks run this command too [default: this machine]
    #[arg(long, value_name = "MACHINES", value_parser = machines)]
    on: Option<On>,
    /// Reach the hosts with `COMMAND HOST /bin/sh` instead of ssh; `{host}` puts the host elsewhere
    /// in COMMAND, which must forward its stdin
    #[arg(long, value_name = "COMMAND")]
    pub(crate) launcher: Option<String>,
    /// Network interface for the servers, such as ib0 [default: the one that reaches the machine]
    #[arg(long, value_name = "NAME")]
    pub(crate) interface: Option<String>,
    /// Listen only on these TCP ports, such as 9000:9100; a machine needs 1, and 2 for each server
    /// [default: any]
    #[arg(long, value_name = "FIRST:LAST")]
    pub(crate) ports: Option<PortRange>,
    /// Number of servers [default: one per machine; without --on, one per replica]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) servers: Option<u32>,
    /// Memory that each server reserves at its start [default: take it as allocations need it; with
    /// --replicas, about 64MiB]
    #[arg(long, value_name = "SIZE", value_parser = server_size)]
    pub(crate) size: Option<u64>,
    /// Copies of each block: 1, 3 or 5 [default: 1]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) replicas: Option<u32>,
    /// Keep snapshots in this folder, which outlives the cluster [default: a temporary folder]
    #[arg(long, value_name = "DIR")]
    pub(crate) snapshots: Option<PathBuf>,
    /// Accept a --snapshots folder that only the servers' machines see
    #[arg(long)]
    pub(crate) remote_snapshots: bool,
    /// Start from this snapshot file, or from a snapshot in this folder if it has any; sets
    /// $MCOMP_RESUMED, and implies --snapshots for that folder
    #[arg(long, value_name = "PATH")]
    pub(crate) resume: Option<PathBuf>,
    /// Also save at this interval, such as 10min, and resume from the newest snapshot even after an
    /// interruption; needs --snapshots or --resume
    #[arg(long, value_name = "TIME", value_parser = value::snapshot_interval)]
    pub(crate) every: Option<Duration>,
    /// Number of periodic and exit snapshots of this work that the folder keeps [default: 3]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keep: Option<u32>,
    /// Don't compress snapshots, which makes reading random rows from them several times faster
    #[arg(long)]
    pub(crate) no_compress: bool,
    #[command(flatten)]
    pub(crate) encryption: EncryptionFlag,
    /// Command to run, with its arguments
    #[arg(value_name = "COMMAND", last = true)]
    #[arg(required_unless_present_any = ["name", "list", "stop", "owner", "node_daemon"])]
    pub(crate) command: Vec<OsString>,
    /// Like --no-compress, but can also insist on the default
    #[arg(long, value_name = "BOOL", hide = true, conflicts_with = "no_compress")]
    pub(crate) compress: Option<bool>,
    /// Like --no-encrypt, but can also insist on the default
    #[arg(long, value_name = "BOOL", hide = true, conflicts_with = "no_encrypt")]
    pub(crate) encrypt: Option<bool>,
    /// Fail instead of starting the named cluster
    #[arg(long, hide = true, requires = "name")]
    pub(crate) join: bool,
    /// Stop the named cluster only if its configuration has this name
    #[arg(long, value_name = "CLUSTER", hide = true, requires = "stop")]
    pub(crate) only: Option<String>,
    /// Run as the controller of the named cluster
    #[arg(long, hide = true, requires = "name", conflicts_with = "command")]
    pub(crate) controller: bool,
    /// Report to this parent process in lines of JSON, and keep a cluster without a name running
    /// until that process exits or closes our stdin
    #[arg(long, value_name = "PID", hide = true, conflicts_with = "command")]
    pub(crate) owner: Option<i32>,
    /// Add a machine whose node daemon is started by the --owner process; may be repeated
    #[arg(
        long,
        value_name = "NAME",
        hide = true,
        requires = "owner",
        conflicts_with = "on"
    )]
    pub(crate) machine: Vec<String>,
    /// The $MCOMP_CONFIG of the --owner process
    #[arg(long, value_name = "FILE", hide = true, requires = "owner")]
    pub(crate) owner_config: Option<PathBuf>,
    /// Avoid loopback addresses, because workers on other machines will join
    #[arg(long, hide = true)]
    pub(crate) remote_workers: bool,
    /// This machine's address on the network of those workers
    #[arg(long, value_name = "IP", hide = true, conflicts_with_all = ["on", "machine"])]
    pub(crate) own_address: Option<IpAddr>,
    /// Append these sections to the configuration
    #[arg(long, value_name = "TOML", hide = true, default_value = "")]
    pub(crate) sections: String,
    /// Run as this machine's node daemon
    #[arg(long, hide = true, conflicts_with_all = ["command", "owner"])]
    pub(crate) node_daemon: bool,
    /// The name or address under which the node daemon's launcher knows this machine
    #[arg(long, value_name = "HOST", hide = true, requires = "node_daemon")]
    pub(crate) host: Option<String>,
}

impl ScratchArgs {
    /// Returns the machines that `--on` lists, or `None` for this machine.
    pub(crate) fn machines(&self) -> Option<Machines> {
        match &self.on {
            Some(On::Machines(machines)) => Some(machines.clone()),
            Some(On::Here) | None => None,
        }
    }

    /// Returns whether a rank is allowed to run this, even if the others won't share its cluster.
    pub(crate) fn allows_ranks(&self) -> bool {
        // The owner, a Python program, has decided that already, and so has whoever has started a
        // named cluster's controller.
        let is_decided = self.owner.is_some() || self.controller;
        let starts_nothing = self.stop.is_some() || self.join;
        is_decided || starts_nothing || self.on == Some(On::Here)
    }
}

/// The value of `--on`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum On {
    /// This machine, as by default, but also for one of several ranks.
    Here,
    Machines(Machines),
}

/// Parses `--on`. A trailing comma forces the value to be read as a host list, so `slurm,` means an
/// ssh host named "slurm".
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
fn machines(text: &str) -> Result<On, String> {
    match text {
        "here" => return Ok(On::Here),
        "slurm" => return Ok(On::Machines(Machines::Slurm)),
        "dask" | "ray" => {
            return Err(format!(
                "{text} needs Python: call mcomp.scratch(on=...) there"
            ));
        }
        _ => {}
    }
    let mut hosts: Vec<String> = Vec::new();
    for host in text.strip_suffix(',').unwrap_or(text).split(',') {
        if host.is_empty() || host.starts_with('-') || host.contains(char::is_whitespace) {
            return Err(format!(
                "{host:?} is not a host: write `slurm`, or hosts such as a,user@b"
            ));
        }
        if !hosts.iter().any(|known| known == host) {
            hosts.push(host.to_owned());
        }
    }
    Ok(On::Machines(Machines::Hosts(hosts)))
}

/// Parses `--size`. Less than a block is most likely a number whose unit was forgotten.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
fn server_size(text: &str) -> Result<u64, String> {
    let bytes = value::size(text)?;
    if bytes < mcomp_wire::BLOCK_SIZE {
        return Err(format!(
            "{bytes} bytes are too few: leave --size out to take memory as needed, or add a unit, \
             as in 4GiB"
        ));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_count_once_and_are_never_options() {
        assert_eq!(
            machines("b,a,b"),
            Ok(On::Machines(Machines::Hosts(vec!["b".into(), "a".into()])))
        );
        assert_eq!(
            machines("slurm,"),
            Ok(On::Machines(Machines::Hosts(vec!["slurm".into()])))
        );
        for wrong in ["", ",", "a,,b", "-oProxyCommand=x", "a b", "ray"] {
            assert!(machines(wrong).is_err(), "{wrong}");
        }
    }
}
