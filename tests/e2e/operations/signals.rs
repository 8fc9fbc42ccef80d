//! SIGHUP reloads, SIGTERM waits while a server is needed, and systemd learns of both.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use mcomp_net::auth::Keyring;
use rustix::process::Signal;

use super::{UNSUPERVISED, add_one, text, wait_for_log, while_clients_write};
use crate::harness::{Cluster, Setup, TIMEOUT, wait_until};

/// Sends SIGHUP, and returns the line with the result.
pub(super) fn reload(cluster: &Cluster, role: &str, id: u32) -> String {
    let before = cluster.log(role, id).len();
    match role {
        "server" => cluster.signal_server(id, Signal::HUP),
        _ => cluster.signal_snapshotter(id, Signal::HUP),
    }
    let result = || {
        let log = cluster.log(role, id);
        log[before..]
            .split_inclusive('\n')
            .find(|line| line.contains("reload") && line.ends_with('\n'))
            .map(str::to_owned)
    };
    wait_until("the process reports the reload", || result().is_some());
    result().expect("the log only grows")
}

#[track_caller]
pub(super) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is missing: {text}");
}

pub(super) fn edit(cluster: &Cluster, from: &str, to: &str) {
    let config = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    assert_has(&config, from);
    fs::write(cluster.config_path(), config.replace(from, to)).expect("mcomp.cfg is written");
}

#[test]
fn a_reload_applies_what_can_change_and_names_the_rest() {
    let keys =
        "[limits]\nmax_connections = 50\n[snapshot]\nevery = 'off'\n[trace]\nlog_level = 'warn'";
    let cluster = Setup::new(1, "64KiB").with(keys).start();
    let client = cluster.remote_client();
    edit(&cluster, "= 50", "= 60");
    edit(&cluster, "64KiB", "128KiB");
    assert_has(
        &reload(&cluster, "server", 0),
        "applied: limits.max_connections; needs a restart: cluster.k",
    );
    let status = client.admin().status(0).expect("a status");
    assert_eq!(
        (status.max_connections, status.k, status.pid),
        (60, 64 << 10, cluster.server_pid(0))
    );

    edit(&cluster, "'warn'", "'info'");
    assert_has(
        &reload(&cluster, "server", 0),
        "applied: trace.log_level; needs a restart: cluster.k",
    );
    assert_eq!(
        client.admin().status(0).expect("a status").incarnation,
        status.incarnation
    );

    edit(&cluster, "'off'", "'100ms'");
    assert_has(
        &reload(&cluster, "snapshotter", 0),
        "applied: snapshot.every",
    );
    // Only the level `info` has this line of a snapshot.
    wait_for_log(&cluster, "snapshotter", 0, "hold_us=");
}

#[test]
fn a_failed_reload_changes_nothing() {
    let setup = Setup::new(1, "64KiB").secret(&Keyring::random().expect("a secret"));
    let mut cluster = setup.with("[trace]\nop_log = 'ops'").start_servers();
    while_clients_write(&mut cluster, |cluster| {
        // The last error appears only when the server starts with the new settings.
        for (right, wrong) in [
            ("op_log", "op_lock"),
            ("mcomp.secret", "no.secret"),
            ("ops'", "nowhere/ops'"),
        ] {
            edit(cluster, right, wrong);
            let result = reload(cluster, "server", 0);
            assert_has(&result, "reload rejected");
            assert_has(&result, wrong.trim_end_matches('\''));
            edit(cluster, wrong, right);
        }
    });
    assert_has(&reload(&cluster, "server", 0), "applied: nothing");
}

#[test]
fn a_reload_rejects_no_new_client() {
    let cluster = Setup::new(1, "64KiB")
        .with("[limits]\nretry_window = '60s'")
        .start_servers();
    edit(&cluster, "'60s'", "'70s'");
    cluster.signal_server(0, Signal::HUP);
    let mut count = 0;
    wait_until("the server has reloaded", || {
        let client = if count % 2 == 0 {
            cluster.client()
        } else {
            cluster.remote_client()
        };
        assert_eq!(add_one(&client, 0), count);
        count += 1;
        cluster
            .log("server", 0)
            .contains("applied: limits.retry_window")
    });
}

#[test]
fn a_rotated_operation_log_loses_no_line() {
    let mut cluster = Setup::new(1, "64KiB")
        .with("[trace]\nop_log = 'ops'")
        .start_servers();
    let (client, [new, old]) = (
        cluster.remote_client(),
        ["ops.0", "old"].map(|name| cluster.dir.path().join(name)),
    );
    let write = |count| {
        for _ in 0..count {
            client.write_at(0, b"x").expect("a write");
        }
    };
    write(20);
    fs::rename(&new, &old).expect("a log");
    write(30);
    reload(&cluster, "server", 0);
    write(7);
    cluster.stop_server(0);
    assert_eq!(
        [old, new].map(|path| fs::read_to_string(path).expect("a log").lines().count()),
        [50, 7]
    );
}

#[test]
fn keys_change_while_clients_write() {
    for (n, replicas) in [(1, 1), (3, 3)] {
        let old = Keyring::random().expect("a secret");
        let mut cluster = Setup::new(n, "64KiB")
            .replicated(replicas)
            .without_disk()
            .secret(&old)
            .start_servers();
        cluster.start_snapshotter(0);
        cluster.wait_until_ready();
        let stolen = cluster.dir.path().join("stolen.secret");
        old.store(&stolen, "", false).expect("a file");
        let options = mcomp_client::Options::from_config(&cluster.config());
        let thief = mcomp_client::Cluster::with_options(mcomp_client::Options {
            secret_file: Some(stolen),
            ..options
        });
        let thief = thief.expect("a client");
        while_clients_write(&mut cluster, |cluster| {
            for step in ["rotate", "retire"] {
                thief.admin().status(0).expect("the old key is valid");
                cluster.ok(&["secret", step]);
                for id in 0..n {
                    assert_has(&reload(cluster, "server", id), "applied: secret;");
                }
                assert_has(&reload(cluster, "snapshotter", 0), "applied: secret;");
            }
        });
        assert_eq!(
            thief
                .admin()
                .status(0)
                .expect_err("its connection was closed")
                .kind(),
            "denied"
        );
        mcomp_snapshot::snapshotter_status(&cluster.config(), 0).expect("it has the new key");
    }
}

#[test]
fn encryption_is_switched_while_clients_write() {
    let setup = Setup::new(1, "64KiB").secret(&Keyring::random().expect("a secret"));
    let mut cluster = setup.with("encrypt = false").start_servers();
    while_clients_write(&mut cluster, |cluster| {
        for encrypt in [true, false] {
            let [old, new] = [!encrypt, encrypt].map(|value| format!("encrypt = {value}"));
            edit(cluster, &old, &new);
            assert_has(&reload(cluster, "server", 0), "applied: security.encrypt;");
            let status = cluster.client().admin().status(0).expect("a status");
            assert_eq!(status.allows_plaintext, !encrypt);
        }
    });
}

#[test]
fn sigterm_waits_while_the_server_is_needed() {
    let mut cluster = Setup::new(3, "64KiB")
        .replicated(3)
        .without_disk()
        .prepare();
    for id in 1..3 {
        cluster.start_server(id);
    }
    cluster.start_server_with_prefix(UNSUPERVISED, 0);
    cluster.wait_until_ready();
    cluster.kill_server(1);
    let began = Instant::now();
    cluster.stop_server(0);
    assert!(
        began.elapsed() >= Duration::from_secs(5),
        "{:?}",
        began.elapsed()
    );
    let log = cluster.log("server", 0);
    assert_has(
        &log,
        "for up to 5s, because without this server the memory of server 0 has 1 of 3 copies",
    );
    assert_has(&log, "stopping although");

    cluster.start_server(1);
    cluster.start_server_with_prefix(UNSUPERVISED, 0);
    cluster.wait_until_ready();
    cluster.stop_server(0);
    assert_eq!(
        cluster
            .log("server", 0)
            .matches("stopping although")
            .count(),
        1,
        "it was not needed this time"
    );
}

#[test]
fn systemd_learns_of_start_reload_and_stop() {
    let mut cluster = Setup::new(1, "64KiB")
        .env("NOTIFY_SOCKET", "notify")
        .prepare();
    let socket = UnixDatagram::bind(cluster.dir.path().join("notify")).expect("a socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let receive = |part: &str| {
        wait_until(part, || {
            let mut message = [0; 1024];
            socket
                .recv(&mut message)
                .is_ok_and(|len| text(message[..len].to_vec()).contains(part))
        });
    };
    cluster.start_server(0);
    receive("STATUS=serving");
    receive("WATCHDOG=1");
    cluster.signal_server(0, Signal::HUP);
    receive("RELOADING=1");
    receive("READY=1");
    cluster.stop_server(0);
    receive("STOPPING=1");
}
