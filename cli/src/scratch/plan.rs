//! Plans a scratch cluster: assigns the servers to machines, and generates mcomp.cfg. The plan is
//! validated before any process starts.

use std::fmt::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use mcomp_config::{Config, ConfigError, Overrides};

use crate::exit::CliError;
use crate::flags::ScratchArgs;
use crate::scratch_folder::ScratchFolder;

/// Default number of servers when the whole cluster runs on this machine.
const LOCAL_SERVERS: u32 = 3;

/// The addresses of a server and its snapshot process, in that order.
pub(super) type Endpoints = [SocketAddr; 2];

/// All settings of a scratch cluster except for the addresses, which are only known once ports have
/// been reserved. Machines are identified by index: first the ones that the user asked for, and
/// then the controller's own.
#[derive(Debug)]
pub(super) struct ScratchPlan {
    pub(super) folder: ScratchFolder,
    pub(super) servers: u32,
    /// Servers are assigned round-robin to this many machines, starting at index 0.
    hosts: usize,
    size_bytes: u64,
    replicas: u32,
    encrypt: bool,
    /// The path of the snapshot folder, already quoted as a TOML string.
    snapshots: String,
    sections: String,
}

impl ScratchPlan {
    /// Builds and validates the plan. `launched` is the number of machines that the user asked for.
    /// If it is 0, all servers run on the controller's machine.
    pub(super) fn new(args: &ScratchArgs, launched: usize) -> anyhow::Result<ScratchPlan> {
        let folder = ScratchFolder::random()?;
        let servers = args.servers.unwrap_or(if launched == 0 {
            LOCAL_SERVERS
        } else {
            launched as u32
        });
        let snapshots = quoted(&args.snapshots.clone().unwrap_or_else(|| folder.snapshots()))?;
        let hosts = launched.max(1);
        let sections = args.sections.clone();
        let plan = ScratchPlan {
            folder,
            servers,
            hosts,
            size_bytes: args.size,
            replicas: args.replicas,
            encrypt: !args.encryption.no_encrypt,
            snapshots,
            sections,
        };
        // The real addresses aren't known yet, so validate the settings with made-up ones.
        let placeholder = |id: u16| {
            [2 * id + 1, 2 * id + 2].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        };
        let placeholders: Vec<Endpoints> = (0..servers as u16).map(placeholder).collect();
        plan.parse(&plan.text(&placeholders, 0))?;
        Ok(plan)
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
            snapshots,
            sections,
            ..
        } = self;
        let name = folder.cluster();
        let secret = folder.secret();
        let mut text = format!(
            "[cluster]\nname = \"{name}\"\nk = {size_bytes}\nn = {servers}\nreplicas = \
             {replicas}\n"
        );
        for [server, snapshot] in endpoints {
            let _ = write!(
                text,
                "\n[[server]]\naddress = \"{server}\"\nsnapshot = \"{snapshot}\"\n"
            );
        }
        let _ = write!(
            text,
            "\n[snapshot]\nmaster = {master}\nevery = \"off\"\ndir = {snapshots}\n"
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
    pub(super) fn parse(&self, text: &str) -> anyhow::Result<Config> {
        match Config::parse(text, &self.folder.config(), &Overrides::default()) {
            Err(ConfigError::Invalid(problems)) => {
                let describe = |key: &str, text| format!("{}: {text}", argument_of(key));
                let problems: Vec<String> = problems
                    .iter()
                    .map(|problem| describe(&problem.key, &problem.text))
                    .collect();
                Err(CliError::usage(problems.join("; ")).into())
            }
            parsed => Ok(parsed?),
        }
    }
}

fn argument_of(key: &str) -> &str {
    match key {
        "cluster.k" => "size",
        "cluster.n" => "servers",
        "cluster.replicas" => "replicas",
        "snapshot.dir" => "snapshots",
        key => key,
    }
}

/// Makes `path` absolute and quotes it as a TOML string. We can use the JSON encoder for this,
/// because TOML accepts its escapes.
fn quoted(path: &Path) -> Result<String, CliError> {
    let quoted = std::path::absolute(path)
        .ok()
        .and_then(|path| serde_json::to_string(&path).ok());
    quoted.ok_or_else(|| {
        CliError::usage(format!(
            "snapshots: {path:?} is empty or not UTF-8: choose another folder"
        ))
    })
}
