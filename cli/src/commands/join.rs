//! `mcomp join`: installs a bundle (the configuration and keys from `mcomp init` or `mcomp bundle`)
//! on this machine, and starts the machine's servers.
//!
//! - A bundle is untrusted input. We validate it completely before writing any file, and it has no
//!   say in which paths we write.
//! - We never overwrite another cluster's files, or keys that are newer than the bundle's.
//! - Without `--force`, we never roll the settings back, and only a newer version of the settings
//!   replaces a manual edit.
//! - Hosts can share the folder, because all host bundles of a version install the same files.
//! - The command is idempotent: running it again with the same bundle changes nothing, except that
//!   it completes an interrupted run. A newer bundle for the same cluster replaces the files, and
//!   reloads or restarts the systemd units. Without systemd, we ask the user to send SIGHUP.
//! - The command doesn't listen on any port or send anything to other machines.
//!
//! We don't wait for the cluster to become ready, because that happens only after all hosts have
//! joined.

mod contents;
mod destination;
mod machine;
mod units;

use std::path::PathBuf;

use mcomp_monitor::as_user;
use mcomp_monitor::sockets::{Holder, holder_of_tcp};
use mcomp_wire::{ClusterProcess, Supervision};
use serde_json::json;

use super::key_folder::{Access, KeyFolder};
use crate::exit::{CliError, Exit};
use crate::flags::JoinArgs;
use crate::globals::Globals;
use crate::output::{self, id_list, shell_quoted};
use crate::secret_file;

use contents::Contents;
use destination::Destination;
use units::Units;

/// The file name of the installed configuration.
pub(super) const CONFIG_FILE: &str = "mcomp.cfg";
/// When a newer bundle replaces mcomp.cfg, the previous version is kept under this name.
const OLD_CONFIG_FILE: &str = "mcomp.cfg.old";

pub(crate) fn run(globals: &Globals, args: &JoinArgs) -> anyhow::Result<Exit> {
    let destination = Destination::choose(args.dir.as_deref())?;
    let contents = Contents::read(globals, args.bundle.as_deref(), &destination)?;
    machine::check_host(&contents)?;
    let folder = destination.open()?;
    let installed = machine::check_files(&folder, &contents)?;
    if let Some(installed) = &installed
        && !args.force
    {
        machine::check_version(&folder, &contents, installed)?;
        machine::check_move(&contents, installed)?;
    }
    machine::check_addresses(&contents, installed.as_ref(), destination.is_system())?;
    let units = if destination.is_system() {
        Units::find(&contents, installed.as_ref())
    } else {
        None
    };
    if installed.is_none() {
        if let Some(units) = &units {
            units.check_stopped()?;
        }
        if let Some(warning) = machine::old_metadata(&contents) {
            globals.note(warning);
        }
    }

    let changed = install_files(globals, &folder, &contents, &destination)?;
    if let Some(keys) = installed
        .as_ref()
        .and_then(|old| contents.changed_keys(old))
    {
        globals.note(format_args!("changed settings: {keys}"));
    }
    if !contents.ids.is_empty() {
        destination.create_data_folder()?;
    }
    let units = if args.no_start { None } else { units };
    if let Some(units) = &units {
        units.start()?;
    }
    print(globals, &contents, &destination, &changed, units.as_ref())?;
    if units.is_none() && installed.is_some() && !contents.ids.is_empty() {
        globals.note(reload_advice(&contents));
    }
    Ok(Exit::DONE)
}

/// Installs the bundle's files, skipping those that are already up to date, and returns the paths
/// that changed. We write mcomp.cfg last, so that the keys it refers to are always in place.
fn install_files(
    globals: &Globals,
    folder: &KeyFolder,
    contents: &Contents,
    destination: &Destination,
) -> Result<Vec<PathBuf>, CliError> {
    let files = [
        (
            secret_file::NAME,
            &contents.bundle.secret,
            destination.key_access(),
        ),
        (CONFIG_FILE, &contents.config_text, Access::PUBLIC),
    ];
    // Read all existing files before writing any. If one of them is a symlink, we then fail without
    // having changed anything.
    let found = files
        .iter()
        .map(|(name, ..)| folder.read(name))
        .collect::<Result<Vec<_>, _>>()?;
    let mut changed = Vec::new();
    for ((name, text, access), old) in files.into_iter().zip(found) {
        if name == CONFIG_FILE
            && let Some(old) = &old
            && old.text != *text
        {
            let kept = folder.write(OLD_CONFIG_FILE, &old.text, Access::PUBLIC)?;
            globals.note(format_args!(
                "the previous configuration is kept as {}",
                kept.display()
            ));
        }
        if !old.is_some_and(|old| old.matches(text, access)) {
            changed.push(folder.write(name, text, access)?);
        }
    }
    Ok(changed)
}

fn print(
    globals: &Globals,
    contents: &Contents,
    destination: &Destination,
    changed: &[PathBuf],
    units: Option<&Units>,
) -> anyhow::Result<()> {
    let name = contents.config.name();
    let path = contents.config.path().display().to_string();
    let commands = if units.is_some() {
        Vec::new()
    } else {
        start_commands(contents, destination)
    };
    let units = units.map(Units::names).unwrap_or_default();
    if globals.json {
        let changed: Vec<String> = changed
            .iter()
            .map(|path| path.display().to_string())
            .collect();
        return Ok(output::json(&json!({
            "outcome": "ok", "cluster": name, "path": path, "host": contents.bundle.host,
            "servers": contents.ids, "changed": changed, "units": units, "commands": commands,
        }))?);
    }
    let role = if contents.ids.is_empty() {
        "clients".to_owned()
    } else {
        id_list(&contents.ids, "server", "servers")
    };
    let state = if changed.is_empty() {
        "is unchanged"
    } else {
        "is installed"
    };
    let mut text = format!("{path} {state}, for {role} of cluster {name}");
    if !commands.is_empty() {
        text += &format!(
            "\nno process was started. Keep these running:\n  {}",
            commands.join("\n  ")
        );
    } else if !contents.ids.is_empty() {
        text += &format!(
            "\nrunning: {}. `mcomp health` says OK when all hosts have joined",
            units.join(", ")
        );
    }
    output::line(text)?;
    if let Some(advice) = destination.advice() {
        globals.note(advice);
    }
    Ok(())
}

/// Tells the user to reload this host's processes, which we can't do without systemd. We can name
/// only those that we have the permission to inspect.
fn reload_advice(contents: &Contents) -> String {
    let mut pids = Vec::new();
    for address in contents.addresses() {
        let resolved = address.resolve().unwrap_or_default();
        let holder = resolved.into_iter().find_map(holder_of_tcp);
        if let Some(holder) = holder.filter(Holder::is_mcomp) {
            pids.push(holder.pid.to_string());
        }
    }
    let mut text = "servers, snapshot processes and gateways that already run keep their old keys \
                    and settings until you send them SIGHUP"
        .to_owned();
    if !pids.is_empty() {
        text += &format!(": kill -HUP {}", pids.join(" "));
    }
    text
}

/// Returns the commands that start this host's processes by hand. We print them if we didn't start
/// the processes through systemd.
fn start_commands(contents: &Contents, destination: &Destination) -> Vec<String> {
    let config = shell_quoted(contents.config.path());
    let command = |process: ClusterProcess| {
        let command = format!(
            "{} --config {config}",
            Supervision::None.start_command(process).line
        );
        destination
            .service_user()
            .map_or_else(|| command.clone(), |user| as_user(user, &command))
    };
    contents.processes().map(command).collect()
}
