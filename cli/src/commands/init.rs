//! `mcomp init`: sets up a new multi-machine cluster by writing its configuration, secret and
//! bundles into one folder. The operator then installs each bundle on its machine with
//! `mcomp join`.
//!
//! - No existing file is changed, and a failed run removes the files that it has written.
//! - Servers are ordered so that a block's replicas land in different zones, if any order achieves
//!   that.
//! - The command doesn't use the network, so the hosts don't have to exist yet.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mcomp_config::{Config, Draft, HostPort, SECRET_FILE_KEY, ServerEntry, format_size};
use mcomp_monitor::{OPERATOR_MARKER, Topology};
use mcomp_net::auth::{Keyring, SecretError};
use mcomp_server::segment_spec;
use mcomp_wire::Role;
use mcomp_wire::zones::spread;
use serde_json::json;

use super::bundle::history::HISTORY_FILE;
use super::bundle::{self, BundleMaker};
use super::config::{new_name, zone_warning};
use super::join::CONFIG_FILE;
use super::key_folder::{Access, KeyFolder};
use crate::exit::{CliError, Exit};
use crate::exposed::PLAINTEXT_RISK;
use crate::flags::InitArgs;
use crate::globals::Globals;
use crate::output::{self, count, count_of, shell_quoted};
use crate::secret_file;

pub(crate) fn run(globals: &Globals, args: &InitArgs) -> anyhow::Result<Exit> {
    let path = match (&args.dir, &globals.config_path) {
        (None, Some(path)) => Path::new(".").join(path),
        (dir, _) => dir.as_deref().unwrap_or(".".as_ref()).join(CONFIG_FILE),
    };
    let draft = draft(args, &path)?;
    let config = check(&draft, &path)?;
    let bundles: Vec<(String, PathBuf)> = bundle::names(&draft)
        .into_iter()
        .map(|name| (name.clone(), path.with_file_name(bundle::file_name(&name))))
        .collect();
    let mut files = vec![
        path.clone(),
        path.with_file_name(secret_file::NAME),
        path.with_file_name(OPERATOR_MARKER),
        path.with_file_name(HISTORY_FILE),
    ];
    files.extend(bundles.iter().map(|(_, path)| path.clone()));
    let keyring = match &args.secret {
        Some(file) => load_secret(file)?,
        None => Keyring::random()?,
    };
    let maker = claim_folder(&path, &files, keyring)?;
    if let Err(error) = write(&maker, &draft, &path) {
        for file in &files {
            let _ = fs::remove_file(file);
        }
        return Err(error);
    }
    print(globals, &config, &bundles)?;
    if args.secret.is_some() && args.name.is_none() {
        globals.note(
            "the cluster has a new name, so `mcomp restore latest` will not find the snapshots of \
             an earlier cluster: if you need them, run `mcomp init` again in an empty folder, with \
             that cluster's --name",
        );
    }
    if args.encryption.no_encrypt {
        globals.note(format_args!("WARNING: encryption is off: {PLAINTEXT_RISK}"));
    }
    if let Some(warning) = zone_warning(&Topology::listed(&config)) {
        globals.note(warning);
    }
    Ok(Exit::DONE)
}

/// Builds the mcomp.cfg for the folder that `mcomp init` creates.
fn draft(args: &InitArgs, path: &Path) -> Result<Draft, CliError> {
    let mut draft = Draft::default();
    draft.servers = servers(args)?;
    let folder_name = || new_name(std::path::absolute(path).unwrap_or_default().parent());
    draft.set_text(
        "cluster.name",
        args.name.clone().unwrap_or_else(folder_name),
    );
    draft.set_text("cluster.k", format_size(args.k).replace(' ', ""));
    draft.set_number("cluster.replicas", args.replicas);
    draft.set_text("snapshot.every", "60s");
    draft.set_bool("snapshot.restore_on_loss", true);
    draft.set_text(SECRET_FILE_KEY, secret_file::NAME);
    if args.encryption.no_encrypt {
        draft.set_bool("security.encrypt", false);
    }
    Ok(draft)
}

/// Distributes the servers over the hosts, and returns their entries in ID order.
///
/// Every host gets the same number of servers, and any remainder goes to the zones with the fewest.
/// As an exception, we cap each zone at `n / replicas` servers if the other zones can absorb the
/// rest. A larger zone would hold several replicas of some block.
fn servers(args: &InitArgs) -> Result<Vec<ServerEntry>, CliError> {
    let hosts = &args.hosts;
    let zones = zones(args)?;
    let n = args.servers.map_or(hosts.len(), usize::from);
    if n < hosts.len() {
        let text = format!(
            "--servers {n} leaves hosts without a server: it is the total for all {} hosts",
            hosts.len()
        );
        return Err(CliError::usage(text));
    }
    let zone_share = n / args.replicas.max(1) as usize;
    let zone_limit = if zone_share * BTreeSet::from_iter(&zones).len() >= n {
        zone_share
    } else {
        n
    };
    let mut servers: Vec<ServerEntry> = Vec::new();
    let mut counts = vec![0u16; hosts.len()];
    while servers.len() < n {
        let load = |&host: &usize| {
            let in_zone = servers.iter().filter(|server| server.zone == zones[host]);
            let zone_servers = in_zone.count();
            HostLoad {
                has_server: counts[host] > 0,
                is_zone_full: zone_servers >= zone_limit,
                host_servers: counts[host],
                zone_servers,
            }
        };
        let host = (0..hosts.len()).min_by_key(load).expect("there is a host");
        let address = bundle::shifted(&hosts[host], counts[host])?;
        if servers.iter().any(|server| server.address == address) {
            return Err(CliError::usage(format!(
                "--hosts gives {address} to two servers: name each host once"
            )));
        }
        servers.push(bundle::new_entry(address, zones[host].clone())?);
        counts[host] += 1;
    }
    let zones: Vec<&str> = servers.iter().map(|server| server.zone.as_str()).collect();
    Ok(spread(&zones)
        .into_iter()
        .map(|index| servers[index].clone())
        .collect())
}

/// How many servers a host and its zone already have. The next server goes to the host with the
/// lowest load, comparing the fields in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HostLoad {
    has_server: bool,
    is_zone_full: bool,
    host_servers: u16,
    zone_servers: usize,
}

/// Returns each host's zone (failure domain). Without `--zones`, every host is its own zone.
fn zones(args: &InitArgs) -> Result<Vec<String>, CliError> {
    match args.zones.len() {
        0 => Ok(args.hosts.iter().map(HostPort::default_zone).collect()),
        zones if zones == args.hosts.len() => Ok(args.zones.clone()),
        zones => {
            let zones = count(zones, "zone");
            let hosts = count(args.hosts.len(), "host");
            Err(CliError::usage(format!(
                "--zones has {zones} for {hosts}: name the zone of each host"
            )))
        }
    }
}

/// Validates the configuration that was built from the flags. In addition to the usual rules for
/// mcomp.cfg, this rejects a mix of loopback and other hosts.
fn check(draft: &Draft, path: &Path) -> anyhow::Result<Config> {
    let config = bundle::check(draft, path)?;
    segment_spec(&config, 0).sizes()?;
    let is_loopback = |server: &&ServerEntry| server.address.default_zone() == "localhost";
    let loopback: Vec<&ServerEntry> = config.servers().iter().filter(is_loopback).collect();
    let has_other_hosts = loopback.len() < config.servers().len();
    if has_other_hosts && let Some(server) = loopback.first() {
        let text = format!(
            "the other hosts cannot reach {}: use the name by which they know it",
            server.address.host()
        );
        return Err(CliError::usage(text).into());
    }
    Ok(config)
}

/// Loads the secret given by `--secret`. It must be complete, because servers need the keys of all
/// roles.
fn load_secret(file: &Path) -> anyhow::Result<Keyring> {
    let keyring = Keyring::load(file)?;
    if let Some(role) = secret_file::missing_role(&keyring, Role::ALL) {
        let text = format!(
            "{} has no key for the role {role}: name the cluster's whole {}, not an export for \
             clients",
            file.display(),
            secret_file::NAME
        );
        return Err(CliError::new(Exit::CONFIG, "config", text).into());
    }
    Ok(keyring)
}

/// Creates the secret in the new cluster's folder, failing if any of the `files` already exists.
/// The secret acts as a lock: if several `mcomp init` commands race, only one can create it.
fn claim_folder(config: &Path, files: &[PathBuf], keyring: Keyring) -> anyhow::Result<BundleMaker> {
    let exists = |file: &Path| {
        let text = format!(
            "{} exists, and nothing was changed: choose another folder with --dir",
            file.display()
        );
        CliError::new(Exit::NEGATIVE, "exists", text)
    };
    if let Some(existing) = files.iter().find(|file| file.symlink_metadata().is_ok()) {
        return Err(exists(existing).into());
    }
    let folder = KeyFolder::open(config.parent().unwrap_or(".".as_ref()))?;
    let secret = config.with_file_name(secret_file::NAME);
    match secret_file::write(&keyring, &secret, false) {
        Ok(()) => Ok(BundleMaker::new(folder, keyring)),
        Err(SecretError::Io { source, .. }) if source.kind() == ErrorKind::AlreadyExists => {
            Err(exists(&secret).into())
        }
        Err(error) => Err(error.into()),
    }
}

/// Writes the bundles, the marker and mcomp.cfg. We write mcomp.cfg last, so that its presence
/// means that the folder is complete.
fn write(maker: &BundleMaker, draft: &Draft, config: &Path) -> anyhow::Result<()> {
    for name in bundle::names(draft) {
        maker.write(draft, &name)?;
    }
    let note = "Because of this file, `mcomp member` keeps this folder's bundles up to date.\n";
    maker
        .folder()
        .write(OPERATOR_MARKER, note, Access::PUBLIC)?;
    let name = config.file_name().unwrap_or_default().to_string_lossy();
    maker
        .folder()
        .write(&name, &draft.to_string(), Access::PUBLIC)?;
    Ok(())
}

/// Prints a summary of the new cluster and the commands that install its bundles. `bundles` lists
/// each bundle's name and path, with the client bundle last.
fn print(globals: &Globals, config: &Config, bundles: &[(String, PathBuf)]) -> anyhow::Result<()> {
    let ((_, client), hosts) = bundles.split_last().expect("clients have a bundle");
    let commands: Vec<String> = hosts
        .iter()
        .map(|(host, path)| bundle::join_command(host, path))
        .collect();
    if globals.json {
        let of_hosts: serde_json::Map<_, _> = hosts
            .iter()
            .map(|(host, path)| (host.clone(), path.display().to_string().into()))
            .collect();
        return Ok(output::json(&json!({
            "outcome": "ok", "cluster": config.name(), "path": config.path().display().to_string(),
            "n": config.n(), "k": config.k(), "replicas": config.replicas(), "bundles": of_hosts,
            "client_bundle": client.display().to_string(), "commands": commands,
        }))?);
    }
    let servers = count(config.n() as usize, "server");
    let k = format_size(config.k());
    let copies = count_of(config.replicas() as usize, "copy", "copies");
    let client = shell_quoted(client.strip_prefix(".").unwrap_or(client));
    Ok(output::line(format_args!(
        "cluster {} has {servers} x {k}, with {copies} of each block. Install mcomp on each host, \
         and run:\n  {}\nA machine with clients needs only {client}:\n  mcomp health --config \
         {client}\nKeep {} private and safe: it has the secret.",
        config.name(),
        commands.join("\n  "),
        config.folder().display(),
    ))?)
}
