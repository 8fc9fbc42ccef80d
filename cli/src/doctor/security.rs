//! Checks that the secret exists where it is needed, that it is private and valid, and whether
//! connections are encrypted. We never print a key.
//!
//! Whether other machines have the same keys shows in their replies to our status requests, which
//! `cluster.rs` checks.

use std::io;
use std::path::Path;

use mcomp_config::SECRET_FILE_KEY;
use mcomp_net::auth::{Keyring, SecretError};
use mcomp_wire::Role;

use super::environment::Environment;
use super::findings::Finding;
use super::folders::{doctor_as, make_private};
use crate::exposed::{EDIT, PLAINTEXT_RISK, exposed};
use crate::output::{id_list, shell_quoted};
use crate::secret_file;

const SECRET: &str = "secret";
const ENCRYPTION: &str = "encryption";

pub(super) fn check_secret(environment: &Environment) -> Vec<Finding> {
    let finding = match (environment.config.secret_file(), &environment.secret) {
        (Some(path), Ok(Some(keyring))) => keys(environment, path, keyring),
        (Some(path), Err(_)) if secret_file::pending(&environment.config).is_some() => Finding::ok(
            SECRET,
            path.display(),
            "the first process of the cluster will create it",
        ),
        (Some(path), Err(error)) => Finding::fail(
            SECRET,
            path.display(),
            error,
            secret_fix(environment, path, error),
        ),
        _ => no_secret(environment),
    };
    vec![finding]
}

/// Checks a configuration without a secret, which is only allowed if all its addresses are loopback
/// addresses.
fn no_secret(environment: &Environment) -> Finding {
    let open = exposed(&environment.config);
    if open.is_empty() {
        let what = "it is not set, and other machines cannot reach any address of mcomp.cfg";
        return Finding::ok(SECRET, SECRET_FILE_KEY, what);
    }
    let what = format!(
        "it is not set, but other machines can reach {}: servers and snapshot processes do not \
         start there",
        open.join(", ")
    );
    let config = shell_quoted(environment.config.path());
    Finding::fail(
        SECRET,
        SECRET_FILE_KEY,
        what,
        format!(
            "mcomp secret create {}; then {EDIT} of {config}",
            environment.flags
        ),
    )
}

/// Checks that the secret contains the keys that this machine needs. A client machine needs only
/// the client key. A machine with servers needs the keys of all roles, because a server has to
/// authenticate every kind of peer.
fn keys(environment: &Environment, path: &Path, keyring: &Keyring) -> Finding {
    let (present, missing): (Vec<Role>, Vec<Role>) = Role::ALL
        .iter()
        .partition(|&&role| keyring.of(role).next().is_some());
    if !environment.locals.is_empty()
        && let Some(missing) = missing.first()
    {
        let servers = id_list(&environment.local_ids(), "server", "servers");
        let what = format!("it has no key for the role {missing}, which is needed by {servers}");
        let fix = format!(
            "copy the whole secret from the machine where it was created to {}",
            shell_quoted(path)
        );
        return Finding::fail(SECRET, path.display(), what, fix);
    }
    let rotated: Vec<Role> = present
        .iter()
        .copied()
        .filter(|&role| keyring.of(role).count() > 1)
        .collect();
    let mut what = format!(
        "mode and owner are right; it has keys for {}",
        role_names(&present)
    );
    if !rotated.is_empty() {
        what += &format!(
            ", and old keys for {} (`mcomp secret retire` removes them)",
            role_names(&rotated)
        );
    }
    Finding::ok(SECRET, path.display(), what)
}

fn role_names(roles: &[Role]) -> String {
    roles
        .iter()
        .map(|role| role.word())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Suggests a fix for a secret that can't be loaded.
fn secret_fix(environment: &Environment, path: &Path, error: &SecretError) -> String {
    let file = shell_quoted(path);
    let flags = &environment.flags;
    // If the file belongs to another user, don't suggest changing its owner or mode, because the
    // servers may depend on them.
    let not_owned = || match environment.installation.other_user() {
        Some(user) => doctor_as(user, flags),
        None => format!(
            "ls -l {file}; then run as a user that may read it, or get a secret of your own from \
             an admin"
        ),
    };
    // If the cluster has other machines or is already running, it has a secret. Creating a new one
    // would cut this machine off.
    let is_in_use = environment.locals.len() < environment.config.n() as usize
        || environment
            .locals
            .iter()
            .any(|local| local.holder.is_some());
    let copy = if environment.locals.is_empty() {
        format!(
            "run `mcomp secret export --role client -o FILE` where the whole secret is, and copy \
             FILE to {file}; or use the cluster's client.bundle"
        )
    } else {
        format!("copy the secret of the cluster to {file}")
    };
    match error {
        SecretError::Exposed { .. } => format!(
            "chmod 600 {file}; if other users may have read or changed it, also mcomp secret \
             rotate {flags}, and then retire the old keys"
        ),
        SecretError::ExposedBundle { .. } => make_private(path),
        SecretError::Foreign { .. } => not_owned(),
        SecretError::OutdatedExport { .. } => format!(
            "run `mcomp secret export` with the same roles where the whole secret is, and copy \
             the result to {file}"
        ),
        SecretError::Io { source, .. } => match source.kind() {
            io::ErrorKind::NotFound if is_in_use => copy,
            io::ErrorKind::NotFound => {
                format!(
                    "mcomp secret create {flags}; or copy the secret from another machine to \
                     {file}"
                )
            }
            io::ErrorKind::PermissionDenied => not_owned(),
            _ => format!("ls -l {file}"),
        },
        _ if is_in_use => copy,
        _ => format!("mv {file} {file}.old; mcomp secret create {flags}"),
    }
}

/// Warns if our configuration or a running server has turned encryption off. A connection is
/// unencrypted only if both of its ends agree, so we also say where they don't.
pub(super) fn check_encryption(environment: &Environment) -> Vec<Finding> {
    const KEY: &str = "security.encrypt";
    let config = &environment.config;
    if config.secret_file().is_none() {
        let what = "it has no effect without a secret";
        return vec![Finding::skipped(ENCRYPTION, KEY, what)];
    }
    let (plain, encrypting) = environment.status.servers_by_encryption();
    if config.encrypt() && plain.is_empty() {
        let what = "TCP connections are encrypted with TLS 1.3";
        return vec![Finding::ok(ENCRYPTION, KEY, what)];
    }
    if config.encrypt() {
        let servers = id_list(&plain, "server", "servers");
        let what = format!(
            "it is true here, so our own connections stay encrypted, but false on {servers}. \
             Servers that have false exchange replicas of our data unencrypted. Where both sides \
             have false, {PLAINTEXT_RISK}"
        );
        let fix =
            format!("unless you trust the network, set {KEY} = true on {servers}, and reload");
        return vec![Finding::warn(ENCRYPTION, KEY, what, fix)];
    }
    let what = if encrypting.is_empty() {
        format!("it is false, so encryption is off: {PLAINTEXT_RISK}")
    } else {
        format!(
            "it is false here, but our connections to {} stay encrypted, because it is true \
             there. Where both sides have false, {PLAINTEXT_RISK}",
            id_list(&encrypting, "server", "servers")
        )
    };
    let fix = format!(
        "unless you trust the network, set {KEY} = true; `mcomp config show {}` says where it is \
         set",
        environment.flags
    );
    vec![Finding::warn(ENCRYPTION, KEY, what, fix)]
}
