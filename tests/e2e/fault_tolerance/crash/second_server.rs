//! Servers that are started while another process of theirs runs.
//!
//! The second process fails with an error that names the first, which keeps running.

use rustix::process::Signal;

use super::segments::run_rejected_server;
use super::{N, full_of_noise, incarnation, segment, whole};
use crate::harness::Cluster;

/// Starts a server that must fail with exit code 75, and returns the error message.
fn rejection(cluster: &Cluster, id: u32) -> String {
    let config = cluster.config_path().to_str().expect("a plain path");
    let output = run_rejected_server(&["server", "--id", &id.to_string(), "--config", config]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(75), "{message}");
    message
}

#[test]
fn a_second_server_fails_and_names_the_running_one() {
    let (cluster, noise) = full_of_noise();
    for id in 0..N {
        let (pid, before) = (cluster.server_pid(id), incarnation(&cluster, id));
        let message = rejection(&cluster, id);
        assert!(
            message.contains(&format!("server {id} is already running as process {pid}")),
            "{message}"
        );
        assert!(message.contains(&format!("`kill {pid}`")), "{message}");
        let status = cluster
            .client()
            .admin()
            .status(id)
            .expect("it serves as before");
        assert_eq!((status.pid, status.incarnation), (pid, before));
    }
    assert!(
        whole(&cluster.client()) == noise,
        "the running servers keep their memory"
    );
}

/// Both clusters would use the same names for segments, so the second one cannot start. It is not
/// mistaken for the first one either.
#[test]
fn a_cluster_of_the_same_name_on_another_address_is_another() {
    let (cluster, noise) = full_of_noise();
    let text = std::fs::read_to_string(cluster.config_path()).expect("a mcomp.cfg");
    let (own, _) = cluster
        .address(0)
        .rsplit_once(':')
        .map(|(ip, port)| (ip.to_owned(), port.to_owned()))
        .expect("ip:port");
    let (net, _) = own.rsplit_once('.').expect("an address of four parts");
    let path = cluster.dir.path().join("other.cfg");
    std::fs::write(&path, text.replace(&own, &format!("{net}.254"))).expect("it is written");
    let config = path.to_str().expect("a plain path");
    let read = crate::harness::mcomp(&["read", "0", "4", "--config", config])
        .output()
        .expect("mcomp runs");
    assert_eq!(read.status.code(), Some(69), "{read:?}");
    let started = run_rejected_server(&["server", "--id", "0", "--config", config]);
    assert_eq!(started.status.code(), Some(75), "{started:?}");
    assert!(
        whole(&cluster.remote_client()) == noise,
        "it serves as before"
    );
}

#[test]
fn a_frozen_server_is_named_and_keeps_running() {
    let (cluster, noise) = full_of_noise();
    let (pid, before) = (cluster.server_pid(1), incarnation(&cluster, 1));
    cluster.freeze_server(1);
    let message = rejection(&cluster, 1);
    for part in [
        format!("process {pid}"),
        format!("`kill -CONT {pid}`"),
        segment(&cluster, 1).display().to_string(),
    ] {
        assert!(message.contains(&part), "{part:?} is not in {message}");
    }
    cluster.signal_server(1, Signal::CONT);
    assert!(
        whole(&cluster.remote_client()) == noise,
        "it serves as before"
    );
    let status = cluster
        .client()
        .admin()
        .status(1)
        .expect("it serves as before");
    assert_eq!((status.pid, status.incarnation), (pid, before));
}

#[test]
fn a_mcomp_cfg_with_other_values_stops_no_running_server() {
    let (cluster, noise) = full_of_noise();
    let text = std::fs::read_to_string(cluster.config_path()).expect("mcomp.cfg is read");
    // A network for documentation, from which no machine has an address.
    let elsewhere = text.replacen(&cluster.address(0), "192.0.2.1:7401", 1);
    let path = cluster.dir.path().join("elsewhere.cfg");
    std::fs::write(&path, elsewhere).expect("another configuration");
    let output = run_rejected_server(&[
        "server",
        "--id",
        "0",
        "--config",
        path.to_str().expect("a plain path"),
    ]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        output.status.code() == Some(78) && message.contains("192.0.2.1:7401"),
        "{message}"
    );
    let other_shape = text.replace("\"64KiB\"", "\"128KiB\"");
    std::fs::write(&path, other_shape).expect("another configuration");
    let output = run_rejected_server(&[
        "server",
        "--id",
        "0",
        "--config",
        path.to_str().expect("a plain path"),
    ]);
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    assert!(whole(&cluster.remote_client()) == noise, "it serves on");
}
