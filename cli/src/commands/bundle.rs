//! `mcomp bundle`, and the bundles of `mcomp init` and `mcomp member`: the files with which machines join a cluster.
//!
//! Bundles are made in the folder of an mcomp.cfg that has the secret, and the authority in `certs`.
//!
//! Promises
//! - No bundle has the key of the authority, or the key of another machine.
//! - The bundle of clients has only the client's key of the secret.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mcomp_config::{CREDENTIAL_KEYS, Config, ConfigError, ConfigProblem, Draft, HostPort, Overrides, ServerEntry};
use mcomp_monitor::PresentServers;
use mcomp_net::auth::Keyring;
use mcomp_net::bundle::Bundle;
use mcomp_wire::{Role, shell_word};
use serde_json::json;

use super::cert::{Authority, machines};
use super::join::CREDENTIAL_FILES;
use super::key_folder::{Access, KeyFolder};
use crate::exit::{CliError, Exit};
use crate::flags::BundleArgs;
use crate::globals::Globals;
use crate::output::{self, shell_quoted};

/// Name of the bundle and of the certificate of clients.
pub(super) const CLIENT: &str = "client";
/// Folder of the authority, beside mcomp.cfg.
pub(super) const CERTS: &str = "certs";
/// Distance from the port of a server to that of its snapshot process.
const SNAPSHOT_PORT_OFFSET: u16 = 100;

/// The folder in which bundles are made, with its keys.
pub(super) struct BundleMaker {
    folder: KeyFolder,
    keyring: Keyring,
    authority: Authority,
}

pub(crate) fn run(globals: &Globals, args: &BundleArgs) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let maker = BundleMaker::find(&config)?.ok_or_else(|| {
        let text = format!(
            "{} has no secret, no TLS, or no {CERTS}/ca.key beside it: run this command in the folder of `mcomp init`",
            config.path().display()
        );
        CliError::new(Exit::CONFIG, "config", text)
    })?;
    let draft = PresentServers::find(&config)?.config().draft();
    check(&draft, config.path())?;
    let known = names(&draft);
    if let Some(unknown) = args.names.iter().find(|name| !known.contains(name)) {
        let text = format!("{unknown} has no server: name one of {}, or use `mcomp member add`", known.join(", "));
        return Err(CliError::usage(text).into());
    }
    let names = if args.names.is_empty() { &known } else { &args.names };
    let paths =
        names.iter().map(|name| maker.write(&draft, name, args.validity.days)).collect::<Result<Vec<_>, _>>()?;
    let paths: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
    match globals.json {
        true => output::json(&json!({"outcome": "ok", "bundles": paths, "days": args.validity.days}))?,
        false => output::line(paths.join("\n"))?,
    }
    Ok(Exit::DONE)
}

impl BundleMaker {
    /// The folder of `config`, if it has the authority of the cluster.
    pub(super) fn find(config: &Config) -> anyhow::Result<Option<BundleMaker>> {
        let certs = config.path().with_file_name(CERTS);
        let is_plain_file = !config.is_bundle() && config.seeds().is_empty();
        let uses_authority = is_plain_file && config.tls().is_some() && Authority::is_in(&certs);
        let Some(secret) = config.secret_file().filter(|_| uses_authority) else { return Ok(None) };
        let folder = config.path().parent().filter(|folder| !folder.as_os_str().is_empty());
        let folder = KeyFolder::open(folder.unwrap_or(".".as_ref()))?;
        Ok(Some(BundleMaker::new(folder, Keyring::load(secret)?)?))
    }

    /// Uses the authority of `folder`, or creates it.
    pub(super) fn new(folder: KeyFolder, keyring: Keyring) -> Result<BundleMaker, CliError> {
        let authority = Authority::open(&folder.path().join(CERTS))?;
        Ok(BundleMaker { folder, keyring, authority })
    }

    /// The folder.
    pub(super) fn folder(&self) -> &KeyFolder {
        &self.folder
    }

    /// Writes the bundle of a host of `draft`, or that of [`CLIENT`], with a new certificate for this number of days.
    pub(super) fn write(&self, draft: &Draft, name: &str, days: u32) -> Result<PathBuf, CliError> {
        let hosts = machines(&draft.servers).remove(name);
        let host = hosts.as_ref().map(|_| name.to_owned());
        if host.as_deref() == Some(CLIENT) {
            return Err(CliError::usage(format!(
                "the host name {CLIENT} is that of the bundle of clients: use another"
            )));
        }
        let roles = if host.is_some() { Role::ALL } else { &[Role::Client] };
        let keyring = self.keys_of(roles)?;
        let issued = self.authority.issue(name, hosts.unwrap_or_else(|| [name.to_owned()].into()), days)?;
        let mut draft = draft.clone();
        CREDENTIAL_KEYS.into_iter().zip(CREDENTIAL_FILES).for_each(|(key, file)| draft.set_text(key, file));
        let (config, secret) = (draft.to_string(), keyring.to_text());
        let bundle = Bundle { host, config, secret, ca: issued.ca, cert: issued.cert, key: issued.key };
        self.folder.write(&file_name(name), &bundle.to_string(), Access::PRIVATE)
    }

    fn keys_of(&self, roles: &[Role]) -> Result<Keyring, CliError> {
        let has_all = roles.iter().all(|role| self.keyring.of(*role).next().is_some());
        self.keyring.only(roles).filter(|_| has_all).ok_or_else(|| {
            let text = "the secret lacks a role, so it gives no bundle: use the whole secret of the cluster";
            CliError::new(Exit::CONFIG, "config", text)
        })
    }
}

/// Checks a draft of the file at `path`. Its lines are in no file, so an error names only the key.
pub(super) fn check(draft: &Draft, path: &Path) -> anyhow::Result<Config> {
    match Config::parse(&draft.to_string(), path, &Overrides::default()) {
        Err(ConfigError::Invalid(problems)) if !problems.is_empty() => {
            let ConfigProblem { key, text, .. } = &problems[0];
            Err(CliError::usage(format!("the new configuration would be invalid: {key}: {text}")).into())
        }
        parsed => Ok(parsed?),
    }
}

/// Names of all bundles: the hosts in the order of their first servers, and [`CLIENT`].
pub(super) fn names(draft: &Draft) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let hosts = draft.servers.iter().map(|server| server.address.host());
    hosts.filter(|host| seen.insert(host.clone())).chain([CLIENT.to_owned()]).collect()
}

/// Name of the file of a bundle.
pub(super) fn file_name(name: &str) -> String {
    format!("{name}.bundle")
}

/// The command that installs the bundle at `path` on its host.
pub(super) fn join_command(host: &str, path: &Path) -> String {
    let path = shell_quoted(path.strip_prefix(".").unwrap_or(path));
    match host {
        "localhost" | "127.0.0.1" | "::1" => format!("sudo mcomp join {path}"),
        _ => format!("ssh {} sudo mcomp join < {path}", shell_word(host)),
    }
}

/// The entry of a new server, with a snapshot process.
pub(super) fn new_entry(address: HostPort, zone: String) -> Result<ServerEntry, CliError> {
    let snapshot = Some(shifted(&address, SNAPSHOT_PORT_OFFSET)?);
    Ok(ServerEntry { address, snapshot, http: None, snapshot_http: None, zone })
}

/// The same host with a port that is higher by `offset`.
pub(super) fn shifted(address: &HostPort, offset: u16) -> Result<HostPort, CliError> {
    let shifted = address.port().checked_add(offset).and_then(|port| address.with_port(port));
    shifted.ok_or_else(|| CliError::usage(format!("{address} leaves no ports for further processes: use a lower one")))
}
