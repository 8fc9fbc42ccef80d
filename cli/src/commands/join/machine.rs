//! Checks that a bundle is safe to install on this machine, given the machine's addresses, the
//! files already installed, and the ports in use.

use std::net::SocketAddr;

use anyhow::Context;
use mcomp_config::{Config, HostPort, Overrides};
use mcomp_net::auth::Keyring;
use mcomp_net::{SocketEntry, is_local, tcp_sockets};
use mcomp_wire::Role;

use super::CONFIG_FILE;
use super::contents::Contents;
use crate::commands::bundle::history::Version;
use crate::commands::key_folder::KeyFolder;
use crate::commands::purge::runs_elsewhere;
use crate::exit::{CliError, Exit};
use crate::secret_file;

/// Fails if the bundle is meant for another machine, that is, if any of its processes' addresses
/// isn't local.
pub(super) fn check_host(contents: &Contents) -> anyhow::Result<()> {
    for address in contents.addresses() {
        if !address.resolve()?.into_iter().any(is_local) {
            let text = format!(
                "the bundle is for {}, which is not an address of this machine: use the bundle of \
                 this host, or the client bundle",
                address.host()
            );
            return Err(CliError::new(Exit::CONFIG, "config", text).into());
        }
    }
    Ok(())
}

/// Fails if `folder` contains files that the bundle must not overwrite, such as another cluster's
/// configuration or newer keys. Returns the currently installed configuration, if any.
pub(super) fn check_files(
    folder: &KeyFolder,
    contents: &Contents,
) -> Result<Option<Config>, CliError> {
    let occupied = |reason: &str| {
        let folder = folder.path().display();
        let text = format!(
            "{folder} {reason}, and nothing was changed: use the newest bundle of this machine, \
             or another folder with --dir. To leave that cluster, stop its processes here, run \
             `mcomp purge` as their user, and move {folder} away"
        );
        CliError::new(Exit::CONFIG, "wrong_cluster", text)
    };
    let installed = folder
        .read(CONFIG_FILE)?
        .map(|file| Config::parse(&file.text, contents.config.path(), &Overrides::default()))
        .transpose();
    let installed = installed.map_err(|_| occupied("has an invalid mcomp.cfg"))?;
    if let Some(installed) = &installed
        && let Some(reason) = cluster_mismatch(installed, &contents.config)
    {
        return Err(occupied(&reason));
    }
    if let Some(file) = folder.read(secret_file::NAME)? {
        let keyring = Keyring::parse(&file.text).map_err(|_| occupied("has an invalid secret"))?;
        if !keyring.shares_key_with(&contents.keyring, Role::Client) {
            return Err(unrelated_keys(folder));
        }
        if let Some(reason) = key_mismatch(&keyring, &contents.keyring) {
            return Err(occupied(reason));
        }
    }
    Ok(installed)
}

/// Fails if installing the bundle would undo settings of the `installed` configuration. That is the
/// case if the bundle is older, if its version history doesn't include the installed version, or if
/// both have the same version but the installed mcomp.cfg has since been edited by hand.
pub(super) fn check_version(
    folder: &KeyFolder,
    contents: &Contents,
    installed: &Config,
) -> Result<(), CliError> {
    let file = folder.read(CONFIG_FILE)?;
    let Some(old) = file.and_then(|file| Version::of_installed(&file.text)) else {
        return Ok(());
    };
    let new = contents.history.newest();
    let changed_keys = contents.changed_keys(installed);
    let path = installed.path().display();
    let (problem, advice) = if new == old && changed_keys.is_some() {
        (
            format!("{path} was edited after this bundle was installed"),
            "make that edit in the folder of `mcomp init`, and run `mcomp bundle` there",
        )
    } else if contents.history.contains(old) {
        return Ok(());
    } else if new.number < old.number {
        (
            format!(
                "the bundle is older than {path}: its settings have version {}, not {}",
                new.number, old.number
            ),
            "run `mcomp bundle` in the current folder of `mcomp init`, and use the new bundle",
        )
    } else {
        (
            format!(
                "the bundle comes from a folder that never had version {} of the settings, which \
                 is in {path}",
                old.number
            ),
            "if that folder was restored or created again, compare its mcomp.cfg with this one",
        )
    };
    let text = format!(
        "{problem}. It would change {}, so it was not installed: {advice}. To install it anyway, \
         add --force",
        changed_keys
            .as_deref()
            .unwrap_or("only the version, and perhaps the secret")
    );
    Err(CliError::new(Exit::CONFIG, "config", text))
}

/// Fails if the bundle moves a server here from another machine, but that server's metadata log
/// already exists here. The two machines then probably share the folder (over NFS, say), so the
/// server's old and new process would use the same log and the same mcomp.cfg.
pub(super) fn check_move(contents: &Contents, installed: &Config) -> Result<(), CliError> {
    for &id in &contents.ids {
        let Ok(old) = installed.server(id) else {
            continue;
        };
        let log = installed.metadata_file(id);
        let has_moved = old.address != contents.config.servers()[id as usize].address;
        if has_moved && log.exists() && runs_elsewhere(installed, id) {
            let text = format!(
                "server {id} moves here from {}, but its log {} already exists, and nothing was \
                 changed: if both machines share that folder, give this one its own with --dir. \
                 Otherwise add --force",
                old.address,
                log.display()
            );
            return Err(CliError::new(Exit::CONFIG, "config", text));
        }
    }
    Ok(())
}

/// The error for a bundle that shares no client key with the installed secret. The keys don't tell
/// us whether it belongs to another cluster with the same name, or one side has missed rotations.
fn unrelated_keys(folder: &KeyFolder) -> CliError {
    let text = format!(
        "{} has the keys of another cluster or of another rotation, and nothing was changed: if \
         this is the newest bundle of the installed cluster, move only that file away, and repeat \
         this command. For another cluster, choose another folder with --dir",
        folder.path().join(secret_file::NAME).display()
    );
    CliError::new(Exit::CONFIG, "wrong_cluster", text)
}

/// Returns the reason why servers that run with the `installed` configuration can't switch to
/// `new`, or `None` if they can.
fn cluster_mismatch(installed: &Config, new: &Config) -> Option<String> {
    if installed.name() != new.name() {
        return Some(format!(
            "belongs to cluster {}, not to {}",
            installed.name(),
            new.name()
        ));
    }
    let fixed = |config: &Config| (config.k(), config.replicas(), config.metadata().dir.clone());
    (fixed(installed) != fixed(new))
        .then(|| "has a cluster with a different k, replicas or metadata.dir".to_owned())
}

/// Returns the reason why the `new` keys can't replace the `installed` ones, or `None` if they can.
/// A rotation keeps the previous key, so a legitimate update still contains each role's current
/// key.
fn key_mismatch(installed: &Keyring, new: &Keyring) -> Option<&'static str> {
    let is_kept = |role: &Role| {
        installed
            .of(*role)
            .next()
            .is_none_or(|key| new.of(*role).any(|new| new == key))
    };
    if Role::ALL.iter().all(is_kept) {
        None
    } else if is_kept(&Role::Client) {
        Some("has the keys of a server, which the bundle lacks")
    } else {
        Some("has newer keys than the bundle")
    }
}

/// Fails if an unrelated process is already listening on one of the bundle's addresses. Also fails
/// if a server is running here that the bundle doesn't list, because installing it would remove
/// that server's configuration entry.
///
/// Each bundle is made for one host address, and one machine can have several of those. Servers
/// that belong to the machine's other addresses may keep running, except in a system-wide
/// installation (`is_system`), where installing this bundle would stop their systemd units.
pub(super) fn check_addresses(
    contents: &Contents,
    installed: Option<&Config>,
    is_system: bool,
) -> anyhow::Result<()> {
    if contents.ids.is_empty() {
        return Ok(());
    }
    let sockets = tcp_sockets().context("cannot list the sockets of this machine")?;
    let listening: Vec<SocketEntry> = sockets.filter(|socket| socket.is_listening).collect();
    let is_bound = |address: SocketAddr| listening.iter().any(|socket| socket.is_bound_to(address));
    let is_in_use = |address: &HostPort| {
        let resolved = address.resolve().unwrap_or_default();
        resolved
            .into_iter()
            .any(|address| is_bound(address) && is_local(address))
    };
    let known = installed.map(Config::servers).unwrap_or_default();
    let is_known = |address: &HostPort| {
        known
            .iter()
            .any(|server| server.address == *address || server.snapshot.as_ref() == Some(address))
    };
    if let Some(address) = contents
        .addresses()
        .find(|address| !is_known(address) && is_in_use(address))
    {
        let text = format!(
            "{address} is in use, perhaps by another cluster, and nothing was changed: stop that \
             process, or give this host another port. `ss -ltnp` names the process"
        );
        return Err(CliError::new(Exit::TRY_AGAIN, "busy", text).into());
    }
    let is_kept = |id: u32, address: &HostPort| {
        let entry = contents.config.server(id);
        let is_listed = entry.is_ok_and(|server| server.address == *address);
        is_listed && (contents.ids.contains(&id) || !is_system)
    };
    let mut dropped = (0..)
        .zip(known)
        .filter(|(id, server)| !is_kept(*id, &server.address));
    if let Some((id, server)) = dropped.find(|(_, server)| is_in_use(&server.address)) {
        let text = format!(
            "server {id} runs here at {}, but not according to the bundle, and nothing was \
             changed: use this host's newest bundle from `mcomp bundle`, or wait until that \
             server has left",
            server.address
        );
        return Err(CliError::new(Exit::TRY_AGAIN, "busy", text).into());
    }
    Ok(())
}

/// Returns a warning if a metadata file already exists for one of the bundle's servers. In a fresh
/// installation, it may be left over from an earlier cluster, and the server would pick it up.
pub(super) fn old_metadata(contents: &Contents) -> Option<String> {
    let file = contents
        .ids
        .iter()
        .map(|id| contents.config.metadata_file(*id))
        .find(|file| file.exists())?;
    Some(format!(
        "WARNING: the server continues with {}. If that file belongs to an earlier cluster with \
         this name, stop the server, run `mcomp purge` as its user, and repeat this command",
        file.display()
    ))
}
