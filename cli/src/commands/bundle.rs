//! Creates *bundles*, for `mcomp bundle`, `mcomp init` and `mcomp member`. A bundle is one private
//! file with everything that a machine needs to join the cluster: the configuration and the secret
//! keys. `mcomp join` installs it.
//!
//! Bundles are created next to mcomp.cfg, normally in the folder that `mcomp init` set up. A host's
//! bundle contains the whole secret. The client bundle contains only the keys for the client role,
//! and the servers' public keys.

pub(super) mod history;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context;
use mcomp_config::{
    Config, ConfigError, ConfigProblem, Draft, HostPort, Overrides, SECRET_FILE_KEY, ServerEntry,
};
use mcomp_monitor::{CurrentMembers, is_operator_config};
use mcomp_net::auth::Keyring;
use mcomp_net::bundle::Bundle;
use mcomp_wire::{Role, shell_word};
use serde_json::json;

use super::key_folder::{Access, KeyFolder};
use crate::exit::{CliError, Exit};
use crate::flags::BundleArgs;
use crate::globals::Globals;
use crate::output::{self, shell_quoted};
use crate::secret_file;

use history::{HISTORY_FILE, History};

/// The name of the bundle that all client machines share. Other bundles are named after their host.
const CLIENT: &str = "client";
/// Added to a new server's port to get the port of its snapshot process.
pub(super) const SNAPSHOT_PORT_OFFSET: u16 = 100;

/// Writes bundles (the files that `mcomp join` installs) into a folder, using the cluster's secret.
pub(super) struct BundleMaker {
    folder: KeyFolder,
    /// The whole secret, with keys for every role.
    keyring: Keyring,
}

pub(crate) fn run(globals: &Globals, args: &BundleArgs) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let maker = BundleMaker::open(&config)?;
    let draft = current_draft(&config, CurrentMembers::find(&config)?.config());
    check(&draft, config.path())?;
    let known = names(&draft);
    if let Some(unknown) = args.names.iter().find(|name| !known.contains(name)) {
        let text = format!(
            "{unknown} has no server: name one of {}, or use `mcomp member add`",
            known.join(", ")
        );
        return Err(CliError::usage(text).into());
    }
    let names = if args.names.is_empty() {
        &known
    } else {
        &args.names
    };
    let paths = names
        .iter()
        .map(|name| maker.write(&draft, name))
        .collect::<Result<Vec<_>, _>>()?;
    let paths: Vec<String> = paths
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    let value = json!({"outcome": "ok", "bundles": paths});
    output::either(globals.json, &value, paths.join("\n"))?;
    Ok(Exit::DONE)
}

impl BundleMaker {
    /// Like [`BundleMaker::open`], but returns `None` unless `config` is in the operator's folder.
    /// This keeps `mcomp member` from writing bundles into a server's installation.
    pub(super) fn find(config: &Config) -> anyhow::Result<Option<BundleMaker>> {
        if !is_operator_config(config) {
            return Ok(None);
        }
        Ok(Some(BundleMaker::open(config)?))
    }

    /// Opens the folder that contains `config`. Fails unless that is a plain mcomp.cfg with the
    /// cluster's whole secret.
    fn open(config: &Config) -> anyhow::Result<BundleMaker> {
        let unfit = |why: &str| {
            let text = format!(
                "{} {why}: run this command in the folder of \"mcomp init\"",
                config.path().display()
            );
            CliError::new(Exit::CONFIG, "config", text)
        };
        if config.is_bundle() {
            return Err(unfit("is a bundle").into());
        }
        if !config.seeds().is_empty() {
            return Err(unfit("is overridden by seeds").into());
        }
        let secret = config.secret_file().ok_or_else(|| unfit("has no secret"))?;
        let keyring = Keyring::load(secret)?;
        if let Some(role) = secret_file::missing_role(&keyring, Role::ALL) {
            return Err(unfit(&format!("has a secret that lacks the role {role}")).into());
        }
        let folder = config
            .path()
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty());
        let folder = KeyFolder::open(folder.unwrap_or(".".as_ref()))?;
        Ok(BundleMaker::new(folder, keyring))
    }

    /// Creates a maker that writes to `folder`. `keyring` must have keys for every role.
    pub(super) fn new(folder: KeyFolder, keyring: Keyring) -> BundleMaker {
        BundleMaker { folder, keyring }
    }

    /// Returns the folder that bundles are written to.
    pub(super) fn folder(&self) -> &KeyFolder {
        &self.folder
    }

    /// Writes the bundle for `name`, which is either a server host in `draft` or [`CLIENT`], and
    /// returns its path.
    pub(super) fn write(&self, draft: &Draft, name: &str) -> Result<PathBuf, CliError> {
        let is_host = draft
            .servers
            .iter()
            .any(|server| server.address.host() == name);
        if is_host && name == CLIENT {
            return Err(CliError::usage(format!(
                "the host name {CLIENT} is reserved for the client bundle: use another"
            )));
        }
        let roles = if is_host { Role::ALL } else { &[Role::Client] };
        let keyring = self.keyring.only(roles).expect("the secret has every role");
        let mut draft = draft.clone();
        draft.set_text(SECRET_FILE_KEY, secret_file::NAME);
        let bundle = Bundle {
            host: is_host.then(|| name.to_owned()),
            config: draft.to_string(),
            history: self.record(&draft)?.to_string(),
            secret: keyring.to_text(),
        };
        self.folder
            .write(&file_name(name), &bundle.to_string(), Access::PRIVATE)
    }

    /// Records the configuration (`draft`) and the secret as the newest version in the history
    /// file, and returns the updated history. We save the history before writing any bundle, so
    /// that a crash can't cause two different bundles to get the same version number.
    fn record(&self, draft: &Draft) -> Result<History, CliError> {
        let damaged = || {
            let text = format!(
                "{} is damaged: put a copy back, or remove it and install the new bundles with \
                 `mcomp join --force`",
                self.folder.path().join(HISTORY_FILE).display()
            );
            CliError::new(Exit::BAD_DATA, "bad_data", text)
        };
        let mut history = match self.folder.read(HISTORY_FILE)? {
            Some(file) => History::parse(&file.text).ok_or_else(damaged)?,
            None => History::default(),
        };
        if history.record(draft, &self.keyring) {
            self.folder
                .write(HISTORY_FILE, &history.to_string(), Access::PUBLIC)?;
        }
        Ok(history)
    }

    /// Updates the server list in the client bundle, keeping its keys. Does nothing if the folder
    /// has no client bundle.
    pub(super) fn update_client(&self, servers: &[ServerEntry]) -> anyhow::Result<()> {
        let name = file_name(CLIENT);
        let Some(file) = self.folder.read(&name)? else {
            return Ok(());
        };
        let path = self.folder.path().join(&name);
        let bundle = Bundle::parse(file.text.as_bytes())
            .with_context(|| format!("cannot use {}", path.display()))?;
        let mut draft = Config::parse(&bundle.config, &path, &Overrides::default())?.draft();
        draft.servers = servers.to_vec();
        check(&draft, &path)?;
        let updated = Bundle {
            config: draft.to_string(),
            history: self.record(&draft)?.to_string(),
            ..bundle
        };
        self.folder
            .write(&name, &updated.to_string(), Access::PRIVATE)?;
        Ok(())
    }
}

/// Returns a copy of the configuration file `listed` whose server list is updated to match
/// `current`, the cluster's current membership.
pub(super) fn current_draft(listed: &Config, current: &Config) -> Draft {
    let mut draft = listed.draft();
    draft.servers = (0..)
        .zip(current.servers())
        .map(|(id, entry)| listed_entry(listed, id, entry.clone()))
        .collect();
    draft
}

/// Returns the `[[server]]` entry to write for server `id`.
///
/// If the configuration file `listed` already has an entry with the same address, we use that,
/// because the operator may have edited it. Otherwise we use `entry`, and derive its HTTP endpoints
/// from those of the previous server `id`, or of the last server if the ID is new.
pub(super) fn listed_entry(listed: &Config, id: u32, entry: ServerEntry) -> ServerEntry {
    if let Some(found) = listed
        .servers()
        .iter()
        .find(|server| server.address == entry.address)
    {
        return found.clone();
    }
    let model = &listed.servers()[id.min(listed.n() - 1) as usize];
    let derive =
        |endpoint: Option<&HostPort>| translate_endpoint(endpoint?, &model.address, &entry.address);
    ServerEntry {
        http: derive(model.http.as_ref()),
        snapshot_http: derive(model.snapshot_http.as_ref()),
        ..entry
    }
}

/// Translates an HTTP endpoint of the server at `from` into one for the server at `to`, keeping its
/// port's distance from the server's port. An explicit loopback or wildcard host is kept, because
/// it works on any machine. Returns `None` if the new port would be out of range.
fn translate_endpoint(endpoint: &HostPort, from: &HostPort, to: &HostPort) -> Option<HostPort> {
    let port =
        (u32::from(endpoint.port()) + u32::from(to.port())).checked_sub(from.port().into())?;
    let fits_any_host = endpoint.default_zone() == "localhost"
        || endpoint.ip().is_some_and(|ip| ip.is_unspecified());
    let host = if fits_any_host && endpoint.host() != from.host() {
        endpoint
    } else {
        to
    };
    host.with_port(port.try_into().ok()?)
}

/// Validates a draft of the configuration file at `path`. The draft hasn't been written yet, so an
/// error names the offending key but no line number.
pub(super) fn check(draft: &Draft, path: &Path) -> anyhow::Result<Config> {
    check_text(&draft.to_string(), path)
}

/// Like [`check`], for the text of a configuration file.
pub(super) fn check_text(text: &str, path: &Path) -> anyhow::Result<Config> {
    match Config::parse(text, path, &Overrides::default()) {
        Err(ConfigError::Invalid(problems)) if !problems.is_empty() => {
            let ConfigProblem { key, text, .. } = &problems[0];
            Err(CliError::usage(format!(
                "the new configuration would be invalid: {key}: {text}"
            ))
            .into())
        }
        parsed => Ok(parsed?),
    }
}

/// Returns the names of all bundles that the cluster needs: one per server host, in server order,
/// followed by [`CLIENT`].
pub(super) fn names(draft: &Draft) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let hosts = draft.servers.iter().map(|server| server.address.host());
    hosts
        .filter(|host| seen.insert(host.clone()))
        .chain([CLIENT.to_owned()])
        .collect()
}

pub(super) fn file_name(name: &str) -> String {
    format!("{name}.bundle")
}

/// Returns the shell command with which the operator installs the bundle at `path` on `host`.
pub(super) fn join_command(host: &str, path: &Path) -> String {
    let path = shell_quoted(path.strip_prefix(".").unwrap_or(path));
    match host {
        "localhost" | "127.0.0.1" | "::1" => format!("sudo mcomp join {path}"),
        _ => format!("ssh {} sudo mcomp join < {path}", shell_word(host)),
    }
}

/// Builds the `[[server]]` entry for a new server, including an address for its snapshot process.
pub(super) fn new_entry(address: HostPort, zone: String) -> Result<ServerEntry, CliError> {
    let snapshot = Some(shifted(&address, SNAPSHOT_PORT_OFFSET)?);
    Ok(ServerEntry {
        address,
        snapshot,
        http: None,
        snapshot_http: None,
        zone,
    })
}

/// Returns `address` with `offset` added to its port. Fails if the port overflows.
pub(super) fn shifted(address: &HostPort, offset: u16) -> Result<HostPort, CliError> {
    let shifted = address
        .port()
        .checked_add(offset)
        .and_then(|port| address.with_port(port));
    shifted.ok_or_else(|| {
        CliError::usage(format!(
            "{address} leaves no ports for further processes: use a lower port"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_stay_and_http_endpoints_follow_a_server() {
        let text = "cluster = { name = 'a', k = 4096, n = 1 }\n[[server]]\naddress = \
                    'a:7401'\nzone = 'edited'\nsnapshot = 'a:7601'\nhttp = \
                    'a:9401'\nsnapshot_http = '127.0.0.1:9501'";
        let listed = Config::parse(text, Path::new("mcomp.cfg"), &Overrides::default()).unwrap();
        let recorded =
            |address: &str| new_entry(address.parse().unwrap(), "recorded".into()).unwrap();
        let current = listed.with_server_list(vec![recorded("a:7401"), recorded("b:7402")]);
        let [edited, added] = current_draft(&listed, &current).servers.try_into().unwrap();
        assert_eq!(edited, listed.servers()[0]);
        assert_eq!(
            [added.http, added.snapshot_http].map(|at| at.unwrap().to_string()),
            ["b:9402", "127.0.0.1:9502"]
        );
    }
}
