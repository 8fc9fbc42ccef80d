//! Files from the versions that used operator certificates are rejected, with an error that says
//! how to replace them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use mcomp_net::auth::Keyring;

use super::signals::{assert_has, edit};
use super::text;
use crate::harness::{Cluster, Setup, mcomp};

fn with_secret() -> Setup {
    Setup::new(1, "64KiB").secret(&Keyring::random().expect("a secret"))
}

fn write_private(cluster: &Cluster, name: &str, contents: &str) {
    let path = cluster.dir.path().join(name);
    fs::write(&path, contents).expect("a file");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("a mode");
}

/// Runs a command that must exit with `code`, and returns its error message.
#[track_caller]
fn error_of(command: &mut Command, code: i32) -> String {
    let output = command.output().expect("mcomp runs");
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    text(output.stderr)
}

#[test]
fn a_certificate_key_in_the_configuration_must_be_removed() {
    let cluster = with_secret().prepare();
    let check = || cluster.command(&["config", "check"]);
    for key in ["tls_ca", "tls_cert", "tls_key"] {
        let line = format!("{key} = 'old.pem'\n");
        edit(&cluster, "[security]\n", &format!("[security]\n{line}"));
        let error = error_of(&mut check(), 78);
        assert_has(&error, key);
        assert_has(&error, "\"Upgrading from certificates\"");
        assert_has(&error, "no longer supported: remove it");
        edit(&cluster, &line, "");

        let variable = format!("MCOMP_SECURITY_{}", key.to_uppercase());
        let error = error_of(check().env(&variable, "old.pem"), 78);
        assert_has(&error, &variable);
        assert_has(&error, "no longer supported: remove it");
    }
    cluster.ok(&["config", "check"]);
}

#[test]
fn an_old_bundle_must_be_made_again() {
    let cluster = with_secret().start_servers();
    let in_folder = |args: &[&str]| {
        let mut command = mcomp(args);
        command.current_dir(cluster.dir.path());
        command
    };
    let mut as_config = in_folder(&["read", "0", "1", "--config", "client.bundle"]);
    let mut as_secret = cluster.command(&["read", "0", "1"]);
    as_secret.env("MCOMP_SECURITY_SECRET_FILE", "client.bundle");
    let mut join = in_folder(&["join", "client.bundle", "--dir", "installed"]);

    let old = format!(
        "# mcomp bundle 1: it has keys, so keep it private. `mcomp join` installs it.\n\
         {}tls_ca = \"ca.pem\"\n#:secret client {}\n#:ca -----BEGIN CERTIFICATE-----\n",
        fs::read_to_string(cluster.config_path()).expect("mcomp.cfg"),
        "1".repeat(64)
    );
    write_private(&cluster, "client.bundle", &old);
    assert_has(&error_of(&mut as_config, 78), "`mcomp bundle`");
    assert_has(&error_of(&mut as_secret, 78), "`mcomp bundle`");
    assert_has(
        &error_of(&mut join, 65),
        "older version of mcomp: run `mcomp bundle`",
    );

    cluster.ok(&["bundle"]);
    for mut command in [as_config, as_secret, join] {
        let output = command.output().expect("mcomp runs");
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn an_old_exported_secret_must_be_exported_again() {
    let cluster = with_secret().start_servers();
    let secret = fs::read_to_string(cluster.secret_path()).expect("a secret");
    let client_key = secret.lines().find(|line| line.starts_with("client"));
    write_private(&cluster, "client.secret", client_key.expect("a key"));
    let mut read = cluster.command(&["read", "0", "1", "--remote"]);
    read.env("MCOMP_SECURITY_SECRET_FILE", "client.secret");
    let error = error_of(&mut read, 78);
    assert_has(&error, "client.secret");
    assert_has(&error, "run `mcomp secret export`");

    let export = "secret export --role client --replace -o client.secret";
    cluster.ok(&Vec::from_iter(export.split(' ')));
    let output = read.output().expect("mcomp runs");
    assert!(output.status.success(), "{output:?}");
}
