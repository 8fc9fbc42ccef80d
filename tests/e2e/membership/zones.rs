//! Zones in `config check`, `health`, `doctor` and `ok-to-stop`.

use std::fs;
use std::path::PathBuf;
use std::process::Output;

use crate::harness::{Cluster, Setup, mcomp, wait_until};

fn setup(n: u32, replicas: u32) -> Setup {
    Setup::new(n, "64KiB")
        .replicated(replicas)
        .with("[snapshot]\nevery = \"off\"")
}

/// Gives each server the zone of one letter. Returns a copy of mcomp.cfg without zones.
pub(crate) fn set_zones(cluster: &Cluster, letters: &str) -> PathBuf {
    let plain = cluster.config_path().with_file_name("plain.cfg");
    let mut text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    fs::write(&plain, &text).expect("a copy");
    for (id, zone) in (0..).zip(letters.chars()) {
        let address = format!("address = \"{}\"\n", cluster.address(id));
        text = text.replace(&address, &format!("{address}zone = \"{zone}\"\n"));
    }
    fs::write(cluster.config_path(), text).expect("mcomp.cfg");
    plain
}

fn start(letters: &str, replicas: u32) -> (Cluster, PathBuf) {
    let mut cluster = setup(letters.len() as u32, replicas).prepare();
    let plain = set_zones(&cluster, letters);
    cluster.start_all_servers();
    cluster.wait_until_ready();
    (cluster, plain)
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[test]
fn config_check_prints_the_order_that_keeps_zones_apart() {
    let checked = |letters: &str| {
        let cluster = setup(6, 3).prepare();
        set_zones(&cluster, letters);
        text(&cluster.exits(0, &["config", "check"]))
    };
    let found = checked("aabbcc");
    assert!(
        found.contains("WARNING: ") && found.contains("order of zones a, b, c, a, b, c"),
        "{found}"
    );
    for letters in ["abcabc", "aaaaaa", ""] {
        assert!(!checked(letters).contains("WARNING"), "{letters}");
    }
}

#[test]
fn health_and_ok_to_stop_use_the_zones_of_the_records() {
    let (cluster, plain) = start("abca", 3);
    let run = |args: &[&str]| {
        mcomp(args)
            .arg("--config")
            .arg(&plain)
            .output()
            .expect("it runs")
    };
    let health = run(&["health"]);
    assert_eq!(health.status.code(), Some(1), "{health:?}");
    assert!(
        text(&health).contains("server 0, zones: the cluster does not survive the loss of zone a"),
        "{health:?}"
    );
    assert!(text(&cluster.run(&["doctor"])).contains("loss of zone a"));

    let code = |args: &[&str]| {
        run(&[&["ok-to-stop"], args].concat())
            .status
            .code()
            .expect("no signal")
    };
    wait_until("one zone may stop", || code(&["--zone", "b"]) == 0);
    assert_eq!(
        [
            code(&["--zone", "a"]),
            code(&["1", "2"]),
            code(&["2", "--zone", "b"])
        ],
        [75; 3]
    );
    assert_eq!(code(&["1", "1"]), 0, "one server");
    assert_eq!(
        [code(&["--zone", "d"]), code(&[]), code(&["1", "4"])],
        [64, 64, 78]
    );

    // The target does not run, so its zone is its host.
    cluster.ok(&["member", "replace", "1", "203.0.113.1:7401", "--no-wait"]);
    wait_until("the zone of the target must run", || {
        code(&["--zone", "203.0.113.1"]) == 75
    });
}

#[test]
fn two_machines_are_healthy_with_a_warning() {
    let (cluster, _) = start("aba", 1);
    let found = text(&cluster.exits(0, &["health"]));
    assert!(
        found.starts_with("OK: ")
            && found.contains("loss of zone a, which has a majority of the voters"),
        "{found}"
    );
}
