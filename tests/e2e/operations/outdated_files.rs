//! A client's secret that lacks the servers' public key is rejected, with an error that says how
//! to replace it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use mcomp_net::auth::Keyring;

use super::signals::assert_has;
use super::text;
use crate::harness::{Cluster, Setup};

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
