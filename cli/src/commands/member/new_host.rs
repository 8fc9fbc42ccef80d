//! Prepares a new host for `mcomp member add` and `replace` by writing its bundle, the file that
//! `mcomp join` installs. Also keeps the server list up to date in the folder that `mcomp init`
//! created.
//!
//! Both only happen when the command runs in that folder. Anywhere else, the operator has to
//! prepare the new host's files by hand.

use std::fs;
use std::time::{Duration, Instant};

use mcomp_config::{Config, HostPort, ServerEntry};
use mcomp_monitor::Topology;

use super::add::check_new;
use super::{POLL_INTERVAL, connect};
use crate::commands::bundle::{self, BundleMaker};
use crate::commands::config::zone_warning;
use crate::commands::key_folder::Access;
use crate::exit::{CliError, Exit};
use crate::globals::Globals;

/// How long `mcomp member add` waits for the operator to start the new server, unless `--timeout`
/// is given.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3600);

/// The new server's address and zone, as given on the command line.
#[derive(Clone, Copy)]
pub(super) struct NewServer<'a> {
    pub(super) address: &'a HostPort,
    pub(super) zone: Option<&'a str>,
}

/// Writes the bundle for a server that is about to be added, and waits until the operator has
/// installed it and the server is running. This doesn't change the cluster.
pub(super) fn prepare_addition(
    globals: &Globals,
    new: NewServer<'_>,
    no_wait: bool,
) -> anyhow::Result<()> {
    let config = globals.config()?;
    let Some(maker) = maker(&config, new)? else {
        return Ok(());
    };
    let (cluster, report) = connect(&config)?;
    let current = cluster.admin().config_with_servers(&config);
    let id = report.shape.n;
    let is_adding = report.shape.step > 0 && report.members.contains_key(&id);
    let runs = || check_new(&config, &report, id, new.address);
    if is_adding || has_address(&current, new.address) || runs().is_ok() {
        return Ok(());
    }
    let command = write_bundle(globals, &maker, &config, &current, id, new)?;
    let timeout = if no_wait {
        Duration::ZERO
    } else {
        globals.timeout.unwrap_or(JOIN_TIMEOUT)
    };
    let deadline = Instant::now() + timeout;
    while runs().is_err() {
        if Instant::now() >= deadline {
            let text = format!(
                "server {id} does not reply at {}: run `{command}`, and repeat this command",
                new.address
            );
            return Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text).into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Writes the bundle for the host that server `id` is about to move to, and returns whether it
/// wrote one. We don't wait for the host here, because the move itself does.
pub(super) fn prepare_move(globals: &Globals, id: u32, new: NewServer<'_>) -> anyhow::Result<bool> {
    let config = globals.config()?;
    let Some(maker) = maker(&config, new)? else {
        return Ok(false);
    };
    let current = connect(&config)?.0.admin().config_with_servers(&config);
    let is_new = id < current.n() && !has_address(&current, new.address);
    if is_new {
        write_bundle(globals, &maker, &config, &current, id, new)?;
    }
    Ok(is_new)
}

/// Writes the cluster's current server list (`current`) to mcomp.cfg and client.bundle in the
/// folder that `mcomp init` created. Otherwise, after enough moves, those files would no longer
/// name any live server.
///
/// We don't touch mcomp.cfg if it has been edited by hand, because rewriting it would lose the
/// operator's comments and layout.
pub(super) fn update_list(
    globals: &Globals,
    config: &Config,
    current: &Config,
) -> anyhow::Result<()> {
    let draft = bundle::current_draft(config, current);
    if draft.servers == config.servers() {
        return Ok(());
    }
    let Some(maker) = BundleMaker::find(config)? else {
        return Ok(());
    };
    bundle::check(&draft, config.path())?;
    maker.update_client(&draft.servers)?;
    if fs::read_to_string(config.path()).is_ok_and(|text| text == config.draft().to_string()) {
        let name = config
            .path()
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        maker
            .folder()
            .write(&name, &draft.to_string(), Access::PUBLIC)?;
    }
    globals.note(
        "other machines can find the cluster only while their configuration lists one of its \
         servers: run `mcomp bundle`, and `mcomp join` on each",
    );
    Ok(())
}

fn maker(config: &Config, new: NewServer<'_>) -> anyhow::Result<Option<BundleMaker>> {
    let maker = BundleMaker::find(config)?;
    if maker.is_none() && new.zone.is_some() {
        let text = "--zone needs the folder of \"mcomp init\", with its mcomp.operator: write the \
                    zone into the mcomp.cfg of the new server";
        return Err(CliError::usage(text).into());
    }
    Ok(maker)
}

fn has_address(config: &Config, address: &HostPort) -> bool {
    config
        .servers()
        .iter()
        .any(|server| server.address == *address)
}

/// Writes the bundle for a new host, with a configuration in which `new` is server `id`. Prints the
/// command that installs the bundle, and also returns it.
fn write_bundle(
    globals: &Globals,
    maker: &BundleMaker,
    listed: &Config,
    current: &Config,
    id: u32,
    new: NewServer<'_>,
) -> anyhow::Result<String> {
    let mut draft = bundle::current_draft(listed, current);
    let entry = entry(listed, current, id, new)?;
    match draft.servers.get_mut(id as usize) {
        Some(old) => *old = entry,
        None => draft.servers.push(entry),
    }
    let future = bundle::check(&draft, listed.path())?;
    let host = new.address.host();
    let command = bundle::join_command(&host, &maker.write(&draft, &host)?);
    // Warn about unbalanced zones now, while the operator can still choose another host.
    if let Some(warning) = zone_warning(&Topology::listed(&future)) {
        globals.note(warning);
    }
    globals.note(format_args!(
        "install mcomp on the host of server {id}, and run: {command}"
    ));
    Ok(command)
}

/// Returns the `[[server]]` entry for the new server. If mcomp.cfg already lists its address, we
/// use that entry. Otherwise we create one, which defaults to the zone of any other server on the
/// same host.
fn entry(
    listed: &Config,
    current: &Config,
    id: u32,
    new: NewServer<'_>,
) -> Result<ServerEntry, CliError> {
    let sibling = current
        .servers()
        .iter()
        .find(|server| server.address.host() == new.address.host());
    let zone = new.zone.or(sibling.map(|sibling| sibling.zone.as_str()));
    let zone = zone.map_or_else(|| new.address.default_zone(), str::to_owned);
    let entry = bundle::listed_entry(listed, id, bundle::new_entry(new.address.clone(), zone)?);
    if new.zone.is_some_and(|zone| zone != entry.zone) {
        let text = format!(
            "mcomp.cfg has {} in zone {}: change it there, or leave out --zone",
            entry.address, entry.zone
        );
        return Err(CliError::usage(text));
    }
    Ok(entry)
}
