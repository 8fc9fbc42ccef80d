//! Plans a scratch cluster: assigns the servers to machines, and generates mcomp.cfg. The plan is
//! validated before any process starts.

use std::fmt::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use mcomp_config::{
    Config, ConfigError, ON_DEMAND_K, Overrides, format_size, parse_duration, parse_size,
};
use mcomp_server::segment_spec;
use mcomp_snapshot::{Resume, SNAPSHOT_KEY_NAME};
use mcomp_wire::control::memory::HIDDEN_MEMORY_HINT;
use mcomp_wire::timeouts::{OUTAGE_TIMEOUT, scan_allowance};

use super::channel::{FreeMemory, OnDemandLimits};
use super::launch_spec::Network;
use super::options::{DEFAULT_KEEP, ScratchOptions};
use super::ports::Ports;
use super::snapshots::Snapshots;
use crate::Error;
use crate::scratch_folder::ScratchFolder;

/// The largest valid number of replicas.
const MAX_REPLICAS: u32 = 5;

/// Lets tests choose the `k` of a cluster that takes its memory on demand.
const TEST_K_VARIABLE: &str = "MCOMP_TEST_K";
/// Lets tests shorten [`OUTAGE_TIMEOUT`].
const TEST_OUTAGE_VARIABLE: &str = "MCOMP_TEST_OUTAGE";

const MIB: u64 = 1 << 20;
/// Default memory per server, in a cluster that can't take its memory on demand.
const DEFAULT_SIZE: u64 = 64 * MIB;
/// The private memory of an idle server and its snapshot process, plus the metadata files.
const PROCESS_BYTES: u64 = 10 * MIB;
/// What those two processes additionally use to save or load a large segment.
const BUFFER_BYTES: u64 = 48 * MIB;

/// The addresses of a server and its snapshot process, in that order.
pub(super) type Endpoints = [SocketAddr; 2];

/// When the servers take their memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Memory {
    /// We don't know yet whether all machines support [`Memory::OnDemand`].
    Undecided,
    /// They reserve all of it when they start.
    AtStart,
    /// They take it as allocations need it. No machine has more than `machine_bytes`.
    OnDemand { machine_bytes: u64 },
}

/// All settings of a scratch cluster except for the addresses, which are only known once ports have
/// been reserved. Machines are identified by index: first the ones that the user asked for, and
/// then the controller's own.
pub(super) struct ScratchPlan {
    pub(super) folder: ScratchFolder,
    pub(super) servers: u32,
    /// Servers are assigned round-robin to this many machines, starting at index 0.
    hosts: usize,
    memory: Memory,
    /// The `k` of mcomp.cfg.
    size_bytes: u64,
    /// The smallest size to which we can reduce `size_bytes` on a machine that is short of memory.
    min_size_bytes: u64,
    replicas: u32,
    encrypt: bool,
    network: Network,
    pub(super) ports: Ports,
    pub(super) outage_timeout: Duration,
    pub(super) snapshots: Snapshots,
    /// The lines of mcomp.cfg that say where and how snapshots are saved.
    snapshot_settings: String,
    sections: String,
}

impl ScratchPlan {
    /// Builds and validates the plan. `launched` is the number of machines that the user asked for.
    /// If it is 0, all servers run on the controller's machine.
    pub(super) fn new(
        options: &ScratchOptions,
        launched: usize,
        folder: ScratchFolder,
        snapshots: Snapshots,
    ) -> Result<ScratchPlan, Error> {
        let replicas = options.replicas.unwrap_or(1);
        let servers = options.servers.unwrap_or(if launched == 0 {
            replicas.clamp(1, MAX_REPLICAS)
        } else {
            launched as u32
        });
        let mut snapshot_settings = match &snapshots.folder {
            Some(dir) => format!(
                "dir = {}\nkey_file = {}",
                quoted(dir)?,
                quoted(&dir.join(SNAPSHOT_KEY_NAME))?
            ),
            None => format!("dir = {}", quoted(&folder.snapshots())?),
        };
        let keep = options.keep.unwrap_or(DEFAULT_KEEP);
        let _ = write!(snapshot_settings, "\nkeep = {keep}");
        if options.compress == Some(false) {
            snapshot_settings += "\nlevel = 0";
        }
        let network = match (&options.interface, options.own_address) {
            (Some(name), _) => Network::Interface(name.clone()),
            (None, Some(ip)) => Network::Address(ip),
            (None, None) if options.remote_workers => Network::NotLoopback,
            (None, None) => Network::OfLauncher,
        };
        let memory = if options.size.is_none() && replicas == 1 {
            Memory::Undecided
        } else {
            Memory::AtStart
        };
        if let Some(resume) = &snapshots.resume
            && memory != Memory::Undecided
        {
            resume.check_fixed_size()?;
        }
        let sizes = acceptable_sizes(options.size, servers, &snapshots)?;
        let ports = Ports {
            range: options.ports,
            servers: (servers as usize).div_ceil(launched.max(1)),
        };
        if let Some(range) = ports.range {
            let checked = range.check_size(ports.servers);
            checked.map_err(|error| Error::Usage(error.to_string()))?;
        }
        let outage_timeout = match std::env::var(TEST_OUTAGE_VARIABLE) {
            Ok(text) => parse_duration(&text)
                .map_err(|error| Error::Usage(format!("${TEST_OUTAGE_VARIABLE}: {error}")))?,
            Err(_) => OUTAGE_TIMEOUT,
        };
        let plan = ScratchPlan {
            folder,
            servers,
            hosts: launched.max(1),
            memory,
            size_bytes: *sizes.end(),
            min_size_bytes: *sizes.start(),
            replicas,
            encrypt: options.encrypt.unwrap_or(true),
            network,
            ports,
            outage_timeout,
            snapshots,
            snapshot_settings,
            sections: options.sections.clone(),
        };
        plan.provisional_config()?;
        Ok(plan)
    }

    /// Returns the configuration with made-up addresses, for use before the real ones are known.
    fn provisional_config(&self) -> Result<Config, Error> {
        let placeholder = |id: u16| {
            [2 * id + 1, 2 * id + 2].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        };
        let placeholders: Vec<Endpoints> = (0..self.servers as u16).map(placeholder).collect();
        self.parse(&self.text(&placeholders, 0))
    }

    /// Lets the servers take their memory on demand, unless the user has chosen a size or replicas.
    /// `limits` come from the machines with servers that support this. If one of them doesn't, the
    /// servers reserve the default size.
    pub(super) fn choose_memory(&mut self, limits: &[OnDemandLimits]) -> Result<(), Error> {
        if self.memory != Memory::Undecided || limits.len() < self.machines_with_servers() {
            self.memory = Memory::AtStart;
            return Ok(());
        }
        let mut machine_bytes = 0;
        let mut max_k = u64::MAX;
        for limit in limits {
            machine_bytes = machine_bytes.max(limit.machine_bytes);
            max_k = max_k.min(limit.max_k);
        }
        let k = match std::env::var(TEST_K_VARIABLE) {
            Ok(text) => parse_size(&text)
                .map_err(|error| Error::Usage(format!("${TEST_K_VARIABLE}: {error}")))?,
            Err(_) => machine_bytes.next_power_of_two().max(ON_DEMAND_K),
        };
        self.memory = Memory::OnDemand { machine_bytes };
        self.size_bytes = k.min(max_k).max(MIB);
        if let Some(resume) = &self.snapshots.resume {
            self.size_bytes = resume.on_demand_k(self.servers, self.size_bytes)?;
            if self.size_bytes > max_k.max(MIB) {
                return Err(Error::Usage(format!(
                    "{} needs {} of addresses on each server, but only {} are available: raise \
                     `ulimit -v` and `ulimit -f`, or use more machines",
                    resume.path().display(),
                    format_size(self.size_bytes),
                    format_size(max_k),
                )));
            }
        }
        // A smaller range of addresses would save no memory.
        self.min_size_bytes = self.size_bytes;
        Ok(())
    }

    /// Returns each server's size in bytes, unless the servers take their memory on demand.
    pub(super) fn fixed_size(&self) -> Option<u64> {
        (!self.is_on_demand()).then_some(self.size_bytes)
    }

    fn is_on_demand(&self) -> bool {
        matches!(self.memory, Memory::OnDemand { .. })
    }

    /// Returns the most data that this many servers on one machine can hold, without replicas.
    fn max_data_bytes(&self, servers: u64) -> u64 {
        let bytes = self.size_bytes.saturating_mul(servers);
        match self.memory {
            Memory::OnDemand { machine_bytes } => bytes.min(machine_bytes),
            Memory::Undecided | Memory::AtStart => bytes,
        }
    }

    /// Makes the servers of the machine with this index fit into its `free` memory.
    ///
    /// We reduce a default size until the servers take at most half of that memory, because
    /// snapshots and the job need some too. An explicit size is only checked.
    pub(super) fn fit(&mut self, machine: usize, free: &FreeMemory) -> Result<(), Error> {
        let servers = self.ids_of(machine).len() as u64;
        let mut needed = servers.saturating_mul(self.server_bytes()?);
        let resume = self.snapshots.resume.as_ref();
        let earlier_size = resume.map_or(0, |resume| earlier_size(resume, self.servers));
        while needed > free.bytes / 2 && self.size_bytes > self.min_size_bytes {
            let mut smaller = (self.size_bytes - self.size_bytes / 8 - 1) / MIB * MIB;
            if self.size_bytes > earlier_size {
                smaller = smaller.max(earlier_size);
            } else if needed <= free.bytes - free.bytes / 8 {
                // A resumed job probably needs the room that it had before.
                break;
            }
            self.size_bytes = smaller.max(self.min_size_bytes);
            needed = servers.saturating_mul(self.server_bytes()?);
        }
        if needed <= free.bytes {
            return Ok(());
        }
        let needed = format_size(needed.div_ceil(MIB).saturating_mul(MIB));
        let limit = &free.limit;
        let free = format_size(free.bytes / MIB * MIB);
        let text = if self.is_on_demand() {
            format!(
                "its servers need {needed} to start, but {limit} has only {free} free: give the \
                 job or container more memory"
            )
        } else {
            format!(
                "its servers need {needed} ({servers} of size {}, plus overhead), but {limit} has \
                 only {free} free: pass a smaller size= (--size), or give the job or container \
                 more memory",
                format_size(self.size_bytes),
            )
        };
        Err(Error::Unavailable(format!("{text}. {HIDDEN_MEMORY_HINT}")))
    }

    /// Estimates all the memory that a server and its snapshot process need. At a cgroup's limit
    /// the kernel kills a process, so the segments must not take the last free byte.
    fn server_bytes(&self) -> Result<u64, Error> {
        let segment = self.segment_bytes()?;
        // Each process that maps the whole segment needs 1/512 of its size in page tables.
        let page_tables = segment / 128;
        Ok(segment + page_tables + PROCESS_BYTES + segment.min(BUFFER_BYTES))
    }

    /// Returns how much memory one server allocates at startup, including its replicas and locks.
    pub(super) fn segment_bytes(&self) -> Result<u64, Error> {
        let spec = segment_spec(&self.provisional_config()?, 0);
        Ok(spec.sizes()?.start_bytes)
    }

    /// The network for the node daemon on the machine with this index. The controller's own machine
    /// can be a login node that lacks the servers' interface, and doesn't need it without servers.
    pub(super) fn network_of(&self, machine: usize) -> Network {
        if machine < self.hosts {
            self.network.clone()
        } else {
            Network::OfLauncher
        }
    }

    /// The number of machines that run servers. They have the lowest indexes.
    pub(super) fn machines_with_servers(&self) -> usize {
        self.hosts.min(self.servers as usize)
    }

    /// The most memory that the servers of one machine can have, including replicas, in whole GiB.
    pub(super) fn gib_per_machine(&self) -> u32 {
        let copies = self.ids_of(0).len() as u64 * u64::from(self.replicas);
        u32::try_from(self.max_data_bytes(copies) >> 30).unwrap_or(u32::MAX)
    }

    /// The index of the machine that runs server `id`.
    pub(super) fn machine_of(&self, id: u32) -> usize {
        id as usize % self.hosts
    }

    /// The IDs of the servers that run on the machine with this index.
    pub(super) fn ids_of(&self, machine: usize) -> Vec<u32> {
        (0..self.servers)
            .filter(|id| self.machine_of(*id) == machine)
            .collect()
    }

    /// Generates the text of mcomp.cfg. The snapshot and secret paths are absolute, so a copy of
    /// the file in another folder works too.
    pub(super) fn text(&self, endpoints: &[Endpoints], master: u32) -> String {
        let ScratchPlan {
            folder,
            servers,
            size_bytes,
            replicas,
            encrypt,
            snapshot_settings,
            sections,
            ..
        } = self;
        let name = folder.cluster();
        let secret = folder.secret();
        // A job would rather pause than go without its snapshot, so it gets a generous hold.
        let hold_secs = 10 + scan_allowance(self.max_data_bytes(1), *replicas).as_secs();
        let snapshot_settings = format!("{snapshot_settings}\nhold_max = \"{hold_secs}s\"");
        let mut text = format!(
            "[cluster]\nname = \"{name}\"\nk = {size_bytes}\nn = {servers}\nreplicas = \
             {replicas}\n"
        );
        if self.is_on_demand() {
            text += "on_demand = true\n";
        }
        for [server, snapshot] in endpoints {
            let _ = write!(
                text,
                "\n[[server]]\naddress = \"{server}\"\nsnapshot = \"{snapshot}\"\n"
            );
        }
        let _ = write!(
            text,
            "\n[snapshot]\nmaster = {master}\nevery = \"off\"\n{snapshot_settings}\n"
        );
        let _ = write!(
            text,
            "\n[security]\nsecret_file = \"{}\"\nencrypt = {encrypt}\n{sections}",
            secret.display()
        );
        text
    }

    /// Parses and validates the generated mcomp.cfg. Errors name the command-line arguments instead
    /// of configuration keys, because the user never wrote this file.
    pub(super) fn parse(&self, text: &str) -> Result<Config, Error> {
        match Config::parse(text, &self.folder.config(), &Overrides::default()) {
            Err(ConfigError::Invalid(problems)) => {
                let describe = |key: &str, text| format!("{}: {text}", argument_of(key));
                let problems: Vec<String> = problems
                    .iter()
                    .map(|problem| describe(&problem.key, &problem.text))
                    .collect();
                Err(Error::Usage(problems.join("; ")))
            }
            parsed => Ok(parsed?),
        }
    }
}

/// Returns the range of sizes that a server can have. We use the largest one that fits.
fn acceptable_sizes(
    explicit: Option<u64>,
    servers: u32,
    snapshots: &Snapshots,
) -> Result<RangeInclusive<u64>, Error> {
    let Some(resume) = &snapshots.resume else {
        return Ok(explicit.map_or(MIB..=DEFAULT_SIZE, |size| size..=size));
    };
    let needed = resume.min_server_bytes(servers);
    match explicit {
        Some(size) if size < needed => Err(Error::Usage(format!(
            "{} does not fit into {servers} servers of size {}: pass size= (--size) of at least \
             {}, or omit it",
            resume.path().display(),
            format_size(size),
            format_size(needed.next_multiple_of(MIB)),
        ))),
        Some(size) => Ok(size..=size),
        None => Ok(needed..=needed.max(earlier_size(resume, servers)).max(DEFAULT_SIZE)),
    }
}

/// Returns the size at which `servers` have as much memory in total as the saved cluster had.
fn earlier_size(resume: &Resume, servers: u32) -> u64 {
    resume.total_bytes().div_ceil(u64::from(servers) * MIB) * MIB
}

fn argument_of(key: &str) -> &str {
    match key {
        "cluster.k" => "size",
        "cluster.n" => "servers",
        "cluster.replicas" => "replicas",
        "snapshot.dir" => "snapshots",
        "snapshot.keep" => "keep",
        key => key,
    }
}

/// Quotes `path` as a TOML string. We can use the JSON encoder for this, because TOML accepts its
/// escapes.
fn quoted(path: &Path) -> Result<String, Error> {
    serde_json::to_string(path).map_err(|_| {
        Error::Usage(format!(
            "snapshots: {path:?} is not UTF-8: choose another folder"
        ))
    })
}
