//! A reload that would cut a process off is rejected, and `config check` says so before. Rotations
//! and remedies stay possible.

use std::fs;

use mcomp_net::auth::Keyring;
use mcomp_wire::{ProblemKind, Role};

use super::signals::{assert_has, edit, reload};
use super::{text, wait_for_log};
use crate::gateway::Gateway;
use crate::harness::{Cluster, Setup, wait_until};

fn keys() -> Keyring {
    Keyring::random().expect("random numbers")
}

fn install(cluster: &Cluster, keyring: &Keyring) {
    keyring
        .store(&cluster.secret_path(), "", true)
        .expect("a secret is written");
}

/// Both the check and the server must reject the present files.
#[track_caller]
fn assert_rejected(cluster: &Cluster, words: &str) {
    cluster.exits(78, &["config", "check"]);
    let result = reload(cluster, "server", 0);
    assert_has(&result, "reload rejected");
    assert_has(&result, words);
}

#[test]
fn a_wrong_secret_is_rejected_and_reported() {
    let good = keys();
    let cluster = Setup::new(1, "64KiB").secret(&good).start_servers();
    let client = cluster.remote_client();
    let is_reported = || {
        let problems = client
            .admin()
            .status(0)
            .expect("the old keys work")
            .problems;
        problems
            .iter()
            .any(|problem| problem.kind == ProblemKind::ReloadRejected)
    };
    install(&cluster, &keys());
    assert_rejected(&cluster, "none of the previous keys for the role client");
    install(
        &cluster,
        &good.only(&[Role::Client, Role::Node]).expect("keys"),
    );
    assert_rejected(&cluster, "no key for the role admin");
    install(&cluster, &good);
    edit(&cluster, "secret_file", "#secret_file");
    assert_rejected(&cluster, "the secret would be switched off");
    wait_until("the rejection is a problem", is_reported);
    edit(&cluster, "#secret_file", "secret_file");
    wait_until("the problem ends with its cause", || !is_reported());

    cluster.ok(&[
        "secret",
        "export",
        "--role",
        "client",
        "-o",
        "client.secret",
    ]);
    let check = cluster
        .command(&["config", "check"])
        .env("MCOMP_SECURITY_SECRET_FILE", "client.secret")
        .output();
    assert!(
        check.expect("mcomp runs").status.success(),
        "a client on the server's machine needs only its key"
    );
}

#[test]
fn no_process_starts_with_the_secret_of_a_client() {
    let exported = keys().only(&[Role::Client]).expect("a key");
    let cluster = Setup::new(1, "64KiB").secret(&exported).prepare();
    for command in ["server", "snapshotter", "up"] {
        let error = text(cluster.exits(78, &[command]).stderr);
        assert_has(&error, "no key for the role node: copy the whole secret");
        let segments = mcomp_shm::list(cluster.config().name()).expect("/dev/shm");
        assert!(segments.is_empty(), "{command} has created a segment");
    }
}

#[test]
fn a_key_is_retired_only_after_all_peers_have_the_new_one() {
    let cluster = Setup::new(2, "64KiB")
        .without_disk()
        .secret(&keys())
        .start_servers();
    cluster.wait_until_ready();
    cluster.ok(&["secret", "rotate"]);
    let both = Keyring::load(&cluster.secret_path()).expect("a secret");
    assert_has(&reload(&cluster, "server", 0), "applied: secret");
    cluster.wait_until_ready();
    cluster.ok(&["secret", "retire"]);
    assert_rejected(&cluster, "does not fit server 1");
    install(&cluster, &both);
    assert_has(&reload(&cluster, "server", 1), "applied: secret");
    cluster.ok(&["secret", "retire"]);
    cluster.ok(&["config", "check"]);
    assert_has(&reload(&cluster, "server", 0), "applied: secret");
}

#[test]
fn a_reload_repairs_a_server_with_another_secret() {
    let good = keys();
    let mut cluster = Setup::new(2, "64KiB")
        .without_disk()
        .secret(&good)
        .start_servers();
    cluster.wait_until_ready();
    cluster.stop_server(1);
    install(&cluster, &keys());
    cluster.start_server_with_prefix(&[], 1);
    install(&cluster, &good);
    wait_for_log(&cluster, "server", 1, "has another secret than this server");
    let client = cluster.remote_client();
    wait_until("a problem names the cause", || {
        let problems = client.admin().status(0).expect("a status").problems;
        problems
            .iter()
            .any(|problem| problem.text.contains("server 1 has another secret"))
    });
    wait_until("the check allows the remedy", || {
        cluster.run(&["config", "check"]).status.success()
    });
    assert_has(&reload(&cluster, "server", 1), "applied: secret");
    cluster.wait_until_ready();
}

#[test]
fn clients_fail_over_from_a_replica_with_another_secret() {
    let good = keys();
    let mut cluster = Setup::new(3, "64KiB")
        .replicated(3)
        .secret(&good)
        .start_servers();
    cluster.wait_until_serving();
    cluster.stop_server(2);
    install(&cluster, &keys());
    cluster.start_server_with_prefix(&[], 2);
    // A command whose secret no server shares still fails at once.
    install(&cluster, &keys());
    cluster.exits(77, &["--remote", "read", "0", "1"]);
    cluster.exits(77, &["--remote", "write", "0", "x"]);

    // Each command starts without knowing which replica to avoid. Server 2 is the first choice for
    // this address, and the long text needs several requests.
    install(&cluster, &good);
    for data in ["short".to_owned(), "long".repeat(2000)] {
        let length = data.len().to_string();
        cluster.ok(&["--remote", "write", "0x20000", &data]);
        let read = cluster.ok(&["--remote", "read", "0x20000", &length]);
        assert_eq!(read, data.as_bytes());
    }
}

#[test]
fn a_snapshot_process_keeps_its_keys_after_a_rejection() {
    let good = keys();
    let cluster = Setup::new(1, "64KiB").secret(&good).start();
    good.store(&cluster.dir.path().join("good.secret"), "", false)
        .expect("a copy");
    let run = |args: &[&str]| {
        let output = cluster
            .command(args)
            .env("MCOMP_SECURITY_SECRET_FILE", "good.secret")
            .output()
            .expect("mcomp runs");
        assert!(output.status.success(), "{output:?}");
        text(output.stdout)
    };
    run(&["alloc", "4KiB", "--name", "saved"]);
    for wrong in [keys().to_text(), "no secret".to_owned()] {
        fs::write(cluster.secret_path(), wrong).expect("a file");
        assert_has(&reload(&cluster, "snapshotter", 0), "reload rejected");
        let snapshot = run(&["snapshot", "create", "-q"]);
        run(&["free", "saved"]);
        run(&["restore", &snapshot]);
        run(&["read", "saved", "1", "--format", "hex"]);
    }
}

#[test]
fn a_gateway_keeps_its_keys_after_a_rejection() {
    let cluster = Setup::new(1, "64KiB").secret(&keys()).start_servers();
    let log = cluster.dir.path().join("gateway.log");
    let gateway =
        Gateway::start_with_log(&cluster, &[], fs::File::create(&log).expect("a log").into());
    install(&cluster, &keys());
    gateway.reload();
    wait_until("the rejection", || {
        fs::read_to_string(&log)
            .expect("a log")
            .contains("reload rejected")
    });
    assert_eq!(gateway.get("/read/0").status, 200);
}

#[test]
fn a_failed_start_returns_to_the_keys_from_before() {
    let cluster = Setup::new(1, "64KiB")
        .secret(&keys())
        .with("[trace]\nop_log = 'ops'")
        .start_servers();
    let client = cluster.remote_client();
    let moved = cluster.dir.path().join("moved.secret");
    fs::rename(cluster.secret_path(), &moved).expect("a secret");
    edit(&cluster, "mcomp.secret", "moved.secret");
    edit(&cluster, "'ops'", "'nowhere/ops'");
    assert_has(&reload(&cluster, "server", 0), "reload rejected");
    wait_until("the server runs again", || client.admin().status(0).is_ok());
}
