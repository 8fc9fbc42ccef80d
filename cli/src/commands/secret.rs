//! `mcomp secret`: creates, rotates and exports the cluster's secret, a file with an authentication
//! key for each role. It prints only fingerprints, never the keys themselves.

use std::path::{Path, PathBuf};

use mcomp_config::Config;
use mcomp_net::auth::{Key, Keyring, PublicKey};
use mcomp_net::bundle::Bundle;
use mcomp_wire::Role;
use serde_json::json;

use crate::exit::{CliError, Exit};
use crate::flags::{SecretArgs, SecretCommand, SecretExport, SecretRole};
use crate::globals::Globals;
use crate::{output, secret_file};

pub(crate) fn run(globals: &Globals, args: &SecretArgs) -> anyhow::Result<Exit> {
    let find = |file: &Option<PathBuf>| SecretPath::find(globals, file.as_deref());
    match &args.command {
        SecretCommand::Create(target) => create(globals, &find(&target.file)?),
        SecretCommand::Rotate(target) => rotate(globals, &find(&target.file)?),
        SecretCommand::Retire(target) => retire(globals, &find(&target.file)?),
        SecretCommand::Show(target) => show(globals, &find(&target.file)?),
        SecretCommand::Export(args) => export(globals, &find(&args.file)?, args),
    }
}

/// The path of the secret file to operate on, and whether mcomp.cfg already refers to a secret.
struct SecretPath {
    path: PathBuf,
    is_configured: bool,
}

impl SecretPath {
    fn find(globals: &Globals, typed: Option<&Path>) -> anyhow::Result<SecretPath> {
        let config = globals.config();
        let configured = config.as_ref().ok().and_then(Config::secret_file);
        let is_configured = configured.is_some();
        // With an explicit path we don't need mcomp.cfg, so the secret can be created before the
        // configuration exists.
        let path = match typed.or(configured) {
            Some(path) => path.to_path_buf(),
            None => std::path::absolute(config?.path())?.with_file_name(secret_file::NAME),
        };
        Ok(SecretPath {
            path,
            is_configured,
        })
    }

    /// Returns instructions for distributing changed keys to all machines. They depend on whether
    /// the cluster was set up with bundles.
    fn distribution(&self) -> &'static str {
        if self.path.with_file_name("client.bundle").exists() {
            "run `mcomp bundle`, and `mcomp join` on every machine (without systemd, also send \
             SIGHUP to servers and snapshot processes)"
        } else {
            "copy the file to every machine, and send SIGHUP to servers and snapshot processes"
        }
    }

    fn load(&self) -> anyhow::Result<Keyring> {
        Ok(Keyring::load_for_owner(&self.path)?)
    }
}

fn create(globals: &Globals, target: &SecretPath) -> anyhow::Result<Exit> {
    let path = &target.path;
    if path.symlink_metadata().is_ok() {
        let text = format!(
            "{} exists: use `mcomp secret rotate` to change its keys",
            path.display()
        );
        return Err(CliError::usage(text).into());
    }
    secret_file::create(path)?;
    print_path(globals, path)?;
    if !target.is_configured {
        let path = std::path::absolute(path)?;
        let entry = format!("secret_file = \"{}\"", path.display());
        for line in [
            "add it to mcomp.cfg on every machine:",
            "",
            "[security]",
            &entry,
            "",
        ] {
            globals.note(line);
        }
    }
    globals.note(
        "copy the file to every machine of the cluster, and restart servers and snapshot processes",
    );
    Ok(Exit::DONE)
}

fn rotate(globals: &Globals, target: &SecretPath) -> anyhow::Result<Exit> {
    let keyring = target.load()?;
    // No server would know the new keys of an export. A bundle is refused later, when we try to
    // overwrite it, with advice that fits it better.
    let is_bundle = std::fs::read(&target.path).is_ok_and(|file| Bundle::parse(&file).is_ok());
    if !is_bundle && let Some(missing) = secret_file::missing_role(&keyring, Role::ALL) {
        let text = format!(
            "{} has no key for the role {missing}, so it is only an export: rotate the cluster's \
             whole secret, and export it again",
            target.path.display()
        );
        return Err(CliError::usage(text).into());
    }
    // A role has room for two keys, so a second rotation would silently retire the oldest one.
    if keyring.has_old_keys() {
        let text = format!(
            "{} is still being rotated: run `mcomp secret retire` once every machine has this \
             file, and then rotate again",
            target.path.display()
        );
        return Err(CliError::usage(text).into());
    }
    secret_file::write(&keyring.rotated()?, &target.path, true)?;
    print_path(globals, &target.path)?;
    globals.note(format_args!(
        "the old keys remain valid: {}; then run `mcomp secret retire`",
        target.distribution()
    ));
    Ok(Exit::DONE)
}

fn retire(globals: &Globals, target: &SecretPath) -> anyhow::Result<Exit> {
    let keyring = target.load()?;
    if !keyring.has_old_keys() {
        globals.note("there are no old keys to remove");
    } else {
        secret_file::write(&keyring.retired(), &target.path, true)?;
        globals.note(format_args!(
            "the old keys are removed: {}",
            target.distribution()
        ));
        globals.note(
            "also replace every client's bundle or export, and reload any gateways: until then, \
             they take a holder of the old keys for a server",
        );
        globals.note(
            "snapshots from before the rotation now need --unsigned: run `mcomp snapshot create` \
             if there is no newer one",
        );
    }
    print_path(globals, &target.path)
}

fn export(globals: &Globals, from: &SecretPath, args: &SecretExport) -> anyhow::Result<Exit> {
    let SecretExport {
        roles,
        output,
        replace,
        ..
    } = args;
    let keyring = from.load()?;
    let roles: Vec<Role> = roles.iter().map(|&role| role.into()).collect();
    if let Some(missing) = secret_file::missing_role(&keyring, &roles) {
        let text = format!("{} has no key for the role {missing}", from.path.display());
        return Err(CliError::new(Exit::NEGATIVE, "not_found", text).into());
    }
    if !replace && output.symlink_metadata().is_ok() {
        let text = format!(
            "{} exists: choose another file, or pass --replace",
            output.display()
        );
        return Err(CliError::usage(text).into());
    }
    if output.canonicalize().ok() == Some(from.path.canonicalize()?) {
        return Err(CliError::usage(format!(
            "{} is the secret itself: choose another file",
            output.display()
        ))
        .into());
    }
    let part = keyring
        .only(&roles)
        .expect("each role has a key, as checked above");
    secret_file::write(&part, output, *replace)?;
    print_path(globals, output)
}

fn print_path(globals: &Globals, path: &Path) -> anyhow::Result<Exit> {
    let value = json!({"outcome": "ok", "path": path.display().to_string()});
    output::either(globals.json, &value, path.display())?;
    Ok(Exit::DONE)
}

fn show(globals: &Globals, target: &SecretPath) -> anyhow::Result<Exit> {
    let keyring = target.load()?;
    let mut fingerprints: Vec<(&str, Vec<String>)> = Vec::new();
    for &role in Role::ALL {
        fingerprints.push((
            role.word(),
            keyring.of(role).map(Key::fingerprint).collect(),
        ));
    }
    // A public key needs no hashing, so we show the digits with which its line in an export starts.
    // The whole secret shows the same ones, which lets the operator match an export to it.
    let abbreviate = |key: &PublicKey| key.to_string()[..16].to_owned();
    fingerprints.push((
        "server",
        keyring.server_keys().iter().map(abbreviate).collect(),
    ));
    if globals.json {
        let keys: serde_json::Map<_, _> = fingerprints
            .into_iter()
            .map(|(name, keys)| (name.to_owned(), json!(keys)))
            .collect();
        output::json(
            &json!({"outcome": "ok", "path": target.path.display().to_string(), "keys": keys}),
        )?;
        return Ok(Exit::DONE);
    }
    let rows = fingerprints.into_iter().map(|(name, keys)| {
        let mut keys = keys.into_iter();
        let or_none = |key: Option<String>| key.unwrap_or_else(|| "-".into());
        vec![name.to_owned(), or_none(keys.next()), or_none(keys.next())]
    });
    output::line(output::table(&["ROLE", "KEY", "OLD KEY"], rows))?;
    Ok(Exit::DONE)
}

impl From<SecretRole> for Role {
    fn from(role: SecretRole) -> Role {
        match role {
            SecretRole::Client => Role::Client,
            SecretRole::Node => Role::Node,
            SecretRole::Admin => Role::Admin,
        }
    }
}
