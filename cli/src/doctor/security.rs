//! Checks that the secret and the TLS certificate exist where they are needed, and are private and
//! valid. We never print a key.
//!
//! Whether other machines have the same keys shows in their replies to our status requests, which
//! `cluster.rs` checks.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use mcomp_net::auth::{Keyring, SecretError};
use mcomp_net::tls::{CertificateProblem, Tls};
use mcomp_wire::Role;

use super::environment::Environment;
use super::findings::Finding;
use super::folders::doctor_as;
use crate::exposed::{EDIT, exposed};
use crate::output::{id_list, shell_quoted};
use crate::secret_file;

const SECRET: &str = "secret";
const CERTIFICATES: &str = "certificates";

/// We warn about a certificate that expires within this time.
const EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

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
    const KEY: &str = "security.secret_file";
    let open = exposed(&environment.config);
    if open.is_empty() {
        let what = "it is not set, and other machines cannot reach any address of mcomp.cfg";
        return Finding::ok(SECRET, KEY, what);
    }
    let what = format!(
        "it is not set, but other machines can reach {}: servers and snapshot processes do not \
         start there",
        open.join(", ")
    );
    let config = shell_quoted(environment.config.path());
    Finding::fail(
        SECRET,
        KEY,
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
    let copy = format!("copy the secret of the cluster to {file}");
    match error {
        SecretError::Exposed { .. } => {
            format!(
                "chmod 600 {file}; if other users may have read it, also mcomp secret rotate \
                 {flags}"
            )
        }
        SecretError::ExposedBundle { .. } => format!("chmod 600 {file}"),
        SecretError::Foreign { .. } => not_owned(),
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

/// Checks this machine's certificate, if TLS is configured.
pub(super) fn check_certificate(environment: &Environment) -> Vec<Finding> {
    let Some(files) = environment.config.tls() else {
        return Vec::new();
    };
    let tls = match Tls::load(&files.ca, &files.cert, &files.key) {
        Ok(tls) => tls,
        Err(error) => {
            let [ca, cert, key] =
                [&files.ca, &files.cert, &files.key].map(|path| shell_quoted(path));
            return vec![Finding::fail(
                CERTIFICATES,
                files.cert.display(),
                error,
                format!("ls -l {ca} {cert} {key}"),
            )];
        }
    };
    let servers = environment.locals.iter().map(|local| &local.entry.address);
    let snapshotters = environment
        .locals
        .iter()
        .filter_map(|local| local.entry.snapshot.as_ref());
    let mut addresses: Vec<&str> = servers
        .chain(snapshotters)
        .map(|address| address.as_str())
        .collect();
    // A certificate doesn't depend on the port, so we check each host only once.
    addresses.sort_unstable_by_key(|address| host(address));
    addresses.dedup_by_key(|address| host(address));
    certificate(&files.cert, &addresses, SystemTime::now(), |address, at| {
        tls.doubt(address, at)
    })
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Checks that the certificate is valid both as a client certificate and for the local processes
/// that listen on `addresses`. `problem` performs one such check, at a given time.
fn certificate(
    cert: &Path,
    addresses: &[&str],
    now: SystemTime,
    problem: impl Fn(Option<&str>, SystemTime) -> Option<CertificateProblem>,
) -> Vec<Finding> {
    let uses = std::iter::once(None).chain(addresses.iter().copied().map(Some));
    let mut problems: Vec<CertificateProblem> =
        uses.filter_map(|address| problem(address, now)).collect();
    // A problem that isn't specific to one address, such as expiry, shows up in every check. Report
    // it only once.
    problems.dedup();
    if problems.is_empty() && problem(None, now + EXPIRY_NOTICE).is_some() {
        let fix = format!("issue a new {}", shell_quoted(cert));
        return vec![Finding::warn(
            CERTIFICATES,
            cert.display(),
            "it expires in less than two weeks",
            fix,
        )];
    }
    if problems.is_empty() {
        return vec![Finding::ok(
            CERTIFICATES,
            cert.display(),
            "it is valid for peers with the same authorities",
        )];
    }
    let fix = format!(
        "openssl x509 -noout -text -in {}; then issue a valid one",
        shell_quoted(cert)
    );
    let finding = |problem: CertificateProblem| match problem {
        // This is only a warning, because peers may trust other certificate authorities than this
        // machine does.
        CertificateProblem::Authority(what) => {
            Finding::warn(CERTIFICATES, cert.display(), format!("it {what}"), &fix)
        }
        problem => Finding::fail(CERTIFICATES, cert.display(), format!("it {problem}"), &fix),
    };
    problems.into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::super::findings::Level;
    use super::*;

    #[test]
    fn expiry_soon_warns_and_expiry_fails() {
        let now = SystemTime::now();
        let levels = |addresses: &[&str],
                      problem: &dyn Fn(Option<&str>, SystemTime) -> Option<CertificateProblem>|
         -> Vec<Level> {
            certificate(Path::new("cert.pem"), addresses, now, problem)
                .iter()
                .map(|finding| finding.level)
                .collect()
        };
        let expired =
            |_: Option<&str>, _: SystemTime| Some(CertificateProblem::Time("expired".into()));
        assert_eq!(
            levels(&["127.0.0.1:1"], &expired),
            [Level::Fail],
            "reported once"
        );
        let soon = |_: Option<&str>, at: SystemTime| {
            (at > now).then(|| CertificateProblem::Time("expired".into()))
        };
        assert_eq!(levels(&[], &soon), [Level::Warn]);
        let foreign = |_: Option<&str>, _: SystemTime| {
            Some(CertificateProblem::Authority("is foreign".into()))
        };
        assert_eq!(levels(&[], &foreign), [Level::Warn]);
        let elsewhere = |address: Option<&str>, _: SystemTime| {
            address.map(|_| CertificateProblem::Unfit("is for another".into()))
        };
        assert_eq!(
            (levels(&["a:1"], &elsewhere), levels(&[], &elsewhere)),
            (vec![Level::Fail], vec![Level::Ok])
        );
    }
}
