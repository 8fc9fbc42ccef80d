//! Viewers with fewer rights, or with a part of the servers, see the real faults and no others.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use mcomp_net::auth::Keyring;
use mcomp_wire::Role;
use rustix::process::Signal;
use serde_json::Value;

use crate::gateway::Gateway;
use crate::harness::{
    Cluster, MCOMP, Setup, copy_program, has_or_skip, is_root_or_skip, isolated, wait_until,
};

fn setup(n: u32) -> Setup {
    Setup::new(n, "64KiB").with("[snapshot]\nevery = \"1h\"")
}

fn live(gateway: &Gateway) -> Value {
    gateway.get("/v1/live/0").json()
}

#[test]
fn the_key_of_a_client_gives_no_false_alarm() {
    let keys = Keyring::random().expect("random numbers");
    let mut cluster = setup(1).secret(&keys).start();
    cluster.ok(&["snapshot", "create"]);
    keys.only(&[Role::Client])
        .expect("a key")
        .store(&cluster.secret_path(), "", true)
        .expect("a file");
    for command in ["health", "status", "top"] {
        let text = String::from_utf8(cluster.ok(&[command])).expect("text");
        assert!(
            !text.contains("unreachable") && !text.contains("DEGRADED"),
            "{text}"
        );
    }
    let doctor = String::from_utf8(cluster.ok(&["doctor"])).expect("text");
    assert!(doctor.contains("is a client of its servers"), "{doctor}");
    let gateway = Gateway::start(&cluster, &[]);
    wait_until("the page is healthy, and has the snapshot", || {
        let live = live(&gateway);
        live["health"] == "OK"
            && live["snapshot_age_ms"].is_u64()
            && live["snapshots"][0]["complete"] == true
    });

    cluster.kill_snapshotter(0);
    cluster.exits(1, &["health"]);
    wait_until("the page shows the fault", || {
        live(&gateway)["health"] == "DEGRADED"
    });
    cluster.kill_server(0);
    cluster.exits(1, &["doctor"]);
}

#[test]
fn a_rejected_key_gives_no_verdict() {
    let cluster = setup(1)
        .secret(&Keyring::random().expect("random numbers"))
        .start();
    let other = Keyring::random()
        .expect("random numbers")
        .only(&[Role::Client])
        .expect("a key");
    other
        .store(&cluster.secret_path(), "", true)
        .expect("a file");
    for command in [&["health"][..], &["ok-to-stop", "0"]] {
        assert_eq!(cluster.exits(77, command).stdout, b"");
    }
}

#[test]
fn doctor_of_another_user_sees_only_the_cluster() {
    if !is_root_or_skip("only root can be another user") {
        return;
    }
    let keys = Keyring::random().expect("random numbers");
    let mut cluster = setup(2).secret(&keys).start();
    let key = cluster.give_client_key_to(54321);
    cluster.ok(&["snapshot", "create"]);
    let program = cluster.dir.path().join("mcomp");
    copy_program(MCOMP.as_ref(), &program);
    for path in [cluster.dir.path(), cluster.config_path()] {
        fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .expect("a mode");
    }
    let doctor = |cluster: &Cluster, code| {
        let mut command = isolated(&program);
        command
            .arg("doctor")
            .arg("--config")
            .arg(cluster.config_path())
            .env("MCOMP_SECURITY_SECRET_FILE", &key)
            .uid(54321)
            .gid(54321);
        let output = command.output().expect("mcomp runs");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    doctor(&cluster, 0);
    cluster.kill_server(1);
    let text = doctor(&cluster, 1);
    assert!(
        text.contains("it is DOWN")
            && text.contains("`sudo -u '#0' mcomp server --id 1 --config /"),
        "{text}"
    );
}

#[test]
fn the_page_follows_a_reload_of_the_gateway() {
    if !has_or_skip(&["curl"]) {
        return;
    }
    let keys = Keyring::random().expect("random numbers");
    let mut cluster = setup(1).secret(&keys).start();
    let gateway = Gateway::start(&cluster, &[]);
    wait_until("the page is healthy", || live(&gateway)["health"] == "OK");
    cluster.stop_snapshotter(0);
    cluster.stop_server(0);
    wait_until("the page shows the stop", || {
        live(&gateway)["health"] == "DOWN"
    });
    let other = Keyring::random().expect("random numbers");
    other
        .store(&cluster.dir.path().join("other.secret"), "", true)
        .expect("a file");
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    fs::write(
        cluster.config_path(),
        text.replace("mcomp.secret", "other.secret"),
    )
    .expect("mcomp.cfg");
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    gateway.signal(Signal::HUP);
    // The gateway has no listener for a moment.
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--noproxy",
        "*",
        &format!("http://{}/v1/live/0", gateway.address),
    ]);
    wait_until("the page is healthy again", || {
        let live = serde_json::from_slice::<Value>(&curl.output().expect("curl runs").stdout);
        live.is_ok_and(|live| live["health"] == "OK")
    });
}

#[test]
fn map_ls_shows_the_servers_that_reply() {
    let cluster = setup(3).start_servers();
    cluster.freeze_server(2);
    let output = cluster.exits(69, &["map", "ls", "--json", "--timeout", "2s"]);
    let listed: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert!(
        listed["mappings"].is_array()
            && listed["missing_servers"]
                .as_array()
                .expect("ids")
                .contains(&2.into())
    );
}
