//! `mcomp-bench` measures mcomp beside the limits of this machine and other systems, in one run.
//!
//! All systems of a case are measured in turn, round by round, on the same cores. So a disturbance
//! of the machine affects all of them, and the ratios within a run are reliable, unlike the
//! absolute values. Other systems are measured if they are installed.
//!
//! It starts all servers itself, on loopback addresses of its own, and removes everything at the
//! end, also after a failure or an interruption. It does not affect running clusters.
//!
//! It also provides the [`lab`]: machines with a delayed network, for the benchmarks in bench/lab.
//! Only the lab uses `unsafe`, for the ioctl(2) that creates its network devices.

use mcomp_features as _;

mod bench;
mod buffer;
mod case;
mod etcd;
mod idle;
mod lab;
mod limits;
mod machine;
mod mapped;
mod mcomp;
mod measure;
mod memcached;
mod memory;
mod metadata;
mod peer;
mod placement;
mod process;
mod raw;
mod raw_request;
mod raw_server;
mod redis;
mod replicas;
mod report;
mod result;
mod scratch;
mod script;
mod servers;
mod snapshot;
mod socket;
mod sockets;
mod systems;
mod table;
mod usage;

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use bench::{Bench, Settings};
use clap::{Args, Parser, Subcommand};
use machine::Machine;
use report::Report;
use socket::Address;

/// Measures mcomp beside the limits of this machine and other systems
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = "\
Examples:
  mcomp-bench peers
  mcomp-bench peers --quick --only trip/
  mcomp-bench peers --only trip/get-8B --system mcomp --rounds 1 --window-ms 20000   (for a \
                  profiler)
  mcomp-bench snapshot --memory-mib 4096
  mcomp-bench lab -- mcomp-bench on 1 -- ping m0"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure everything side by side
    Peers(PeersArgs),
    /// Measure incremental snapshots beside a full one: time, processor time and memory
    Snapshot(SnapshotArgs),
    /// Run a command beside machines that a network with a delay joins; needs root
    Lab(lab::LabArgs),
    /// Run a command on a machine of the lab
    On(lab::OnArgs),
    /// Print the bytes and round trips of a machine of the lab, or cut or mend its link
    Link(lab::LinkArgs),
    /// The raw limit as a server of its own
    #[command(hide = true)]
    RawServer {
        #[arg(long, value_name = "ADDRESS", value_parser = loopback_address)]
        tcp: Vec<SocketAddr>,
        #[arg(long, value_name = "NAME")]
        unix: Vec<String>,
        #[arg(long, value_name = "BYTES")]
        buffer_bytes: Option<usize>,
    },
    /// Run a program that ends with its parent
    #[command(hide = true)]
    Tether {
        parent: u32,
        program: PathBuf,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
}

/// `mcomp-bench snapshot`.
#[derive(Args, Debug)]
struct SnapshotArgs {
    /// Memory of the cluster; reduced if the disk has less than six times as much space
    #[arg(long, value_name = "MIB", default_value_t = 4096, value_parser = clap::value_parser!(u64).range(16..=1 << 20))]
    memory_mib: u64,
    /// Repeat each snapshot this many times
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
}

impl SnapshotArgs {
    /// Arguments of `peers` for the same cases.
    fn peers(&self) -> PeersArgs {
        PeersArgs {
            rounds: self.rounds,
            window_ms: 250,
            quick: false,
            only: Some("incremental/".to_owned()),
            system: Some(mcomp::NAME.to_owned()),
            json: None,
            markdown: None,
        }
    }
}

/// `mcomp-bench peers`.
#[derive(Args, Debug)]
struct PeersArgs {
    /// Measure each system this many times in each case
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Duration of each measurement in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 250, value_parser = clap::value_parser!(u64).range(1..=600_000))]
    window_ms: u64,
    /// Measure in one or two minutes: 3 rounds of 50 ms, with less memory
    #[arg(long, conflicts_with_all = ["rounds", "window_ms"])]
    quick: bool,
    /// Measure only cases with this text in their name, such as trip/get-8B
    #[arg(long, value_name = "CASE")]
    only: Option<String>,
    /// Measure only systems with this text in their name, and the raw ones
    #[arg(long, value_name = "SYSTEM")]
    system: Option<String>,
    /// Write all results as JSON to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write the tables as Markdown to this file, such as bench/measurements.md
    #[arg(long, value_name = "FILE")]
    markdown: Option<PathBuf>,
}

impl PeersArgs {
    fn settings(&self) -> Settings {
        let (rounds, window_ms) = if self.quick {
            (3, 50)
        } else {
            (self.rounds, self.window_ms)
        };
        Settings {
            rounds: rounds as usize,
            window: Duration::from_millis(window_ms),
            only: self.only.clone(),
            system: self.system.clone(),
            large_bytes: if self.quick { 256 << 20 } else { 1 << 30 },
            saved_bytes: if self.quick { 128 << 20 } else { 1 << 30 },
        }
    }
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Peers(args) => peers(&args, args.settings()),
        Command::Snapshot(args) => {
            let (bytes, peers_args) = (args.memory_mib << 20, args.peers());
            peers(
                &peers_args,
                Settings {
                    saved_bytes: bytes,
                    large_bytes: bytes,
                    ..peers_args.settings()
                },
            )
        }
        Command::Lab(args) => lab::run(&args),
        Command::On(args) => lab::on(&args),
        Command::Link(args) => lab::link(&args),
        Command::RawServer {
            tcp,
            unix,
            buffer_bytes,
        } => {
            let addresses: Vec<Address> = tcp
                .into_iter()
                .map(Address::Tcp)
                .chain(unix.into_iter().map(Address::Abstract))
                .collect();
            raw_server::run(&addresses, buffer_bytes).map(|()| ExitCode::SUCCESS)
        }
        Command::Tether {
            parent,
            program,
            args,
        } => process::tether(parent, &program, &args).map(|()| ExitCode::SUCCESS),
    };
    done.unwrap_or_else(|error| {
        eprintln!("mcomp-bench: {error:#}");
        ExitCode::FAILURE
    })
}

fn peers(args: &PeersArgs, settings: Settings) -> anyhow::Result<ExitCode> {
    limits::raise_open_files();
    let mut bench = Bench::new(settings)?;
    let machine = Machine::found(bench.cores.count());
    measure_all(&mut bench)?;
    if bench.results.is_empty() && bench.failures.is_empty() {
        let groups = case::Group::ALL.map(case::Group::word).join("/, ");
        anyhow::bail!(
            "no case contains {:?}: they begin with {groups}/, and a run prints their names",
            args.only.as_deref().unwrap_or("")
        );
    }
    let report = Report::new(machine, bench);
    // If the pipe is closed, the files are still written.
    let _ = writeln!(std::io::stdout(), "{}", report.text());
    if let Some(path) = &args.markdown {
        report.write_markdown(path)?;
    }
    if let Some(path) = &args.json {
        report.write_json(path)?;
    }
    for failure in report.failures.iter() {
        eprintln!("failed: {failure}");
    }
    Ok(if report.failures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn measure_all(bench: &mut Bench) -> anyhow::Result<()> {
    sockets::run(bench)?;
    memory::run(bench)?;
    mapped::run(bench)?;
    idle::run(bench)?;
    snapshot::run(bench)?;
    metadata::run(bench)?;
    replicas::run(bench)
}

/// The raw server does not check its input, so it must not be reachable from other machines.
fn loopback_address(text: &str) -> Result<SocketAddr, String> {
    let address: SocketAddr = text
        .parse()
        .map_err(|error| format!("{error}: an address is 127.x.y.z:port"))?;
    if address.ip().is_loopback() {
        Ok(address)
    } else {
        Err(format!("{address} is not a loopback address"))
    }
}
