//! The plan of a scratch cluster: the servers of each machine, and mcomp.cfg. It is checked before
//! any process starts.

use std::fmt::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use mcomp_config::{Config, ConfigError, Overrides};

use crate::exit::CliError;
use crate::flags::ScratchArgs;
use crate::scratch_folder::ScratchFolder;

/// Number of servers of a cluster on the controller's machine alone.
const LOCAL_SERVERS: u32 = 3;

/// Addresses of a server and of its snapshot process.
pub(super) type Endpoints = [SocketAddr; 2];

/// All settings except the addresses. The machines are those of the launcher, and then that of the
/// controller.
#[derive(Debug)]
pub(super) struct ScratchPlan {
    pub(super) folder: ScratchFolder,
    pub(super) servers: u32,
    /// Number of the first machines, which get the servers in turn.
    hosts: usize,
    size_bytes: u64,
    replicas: u32,
    /// Path of the snapshots, as a string of TOML.
    snapshots: String,
    sections: String,
}

impl ScratchPlan {
    /// `launched` is the number of the launcher's machines. Without any, the controller's machine
    /// gets the servers.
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
            snapshots,
            sections,
        };
        let placeholder = |id: u16| {
            [2 * id + 1, 2 * id + 2].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        };
        let placeholders: Vec<Endpoints> = (0..servers as u16).map(placeholder).collect();
        plan.parse(&plan.text(&placeholders, 0))?;
        Ok(plan)
    }

    /// The machine of a server.
    pub(super) fn machine_of(&self, id: u32) -> usize {
        id as usize % self.hosts
    }

    /// The servers of a machine.
    pub(super) fn ids_of(&self, machine: usize) -> Vec<u32> {
        (0..self.servers)
            .filter(|id| self.machine_of(*id) == machine)
            .collect()
    }

    /// The text of mcomp.cfg. Its paths are absolute, so that a copy of the file works too.
    pub(super) fn text(&self, endpoints: &[Endpoints], master: u32) -> String {
        let ScratchPlan {
            folder,
            servers,
            size_bytes,
            replicas,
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
            "\n[security]\nsecret_file = \"{}\"\n{sections}",
            secret.display()
        );
        text
    }

    /// Checks the text. An error names the arguments, because the user has no file.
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

/// An absolute path as a string of TOML, which has the escapes of JSON.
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
