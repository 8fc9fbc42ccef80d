//! The cluster version: `mcomp member upgrade`, and servers that cannot run the active version.
//!
//! A server in the process of the test plays a later release, with another range of versions. The
//! command is the earlier one.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use mcomp_client::{Cluster as Client, Error, Options, Role, Status};
use mcomp_server::{MetadataError, Server, ServerOptions, StartError};
use mcomp_wire::versions::VersionRange;
use serde_json::{Value, json};

use crate::fault_tolerance::crash::segments::run_rejected_server;
use crate::harness::{Cluster, Setup, wait_until};

const OWN: u16 = VersionRange::OWN.max;
/// The versions of the next release.
const NEXT: VersionRange = VersionRange {
    min: OWN,
    max: OWN + 1,
};

fn start(cluster: &Cluster, id: u32, versions: VersionRange) -> Result<Server, StartError> {
    Server::start(
        &cluster.config(),
        &ServerOptions {
            id,
            versions,
            ..ServerOptions::default()
        },
    )
}

/// Replaces the process of a server by one of the next release. It is ready when the log has its
/// versions.
fn install_next(cluster: &mut Cluster, id: u32) -> Server {
    cluster.stop_server(id);
    let server = start(cluster, id, NEXT).expect("the next release runs the active version");
    cluster.wait_until_ready();
    server
}

fn admin(cluster: &Cluster) -> Client {
    Client::with_options(Options {
        role: Role::Admin,
        ..Options::from_config(&cluster.config())
    })
    .expect("a client")
}

fn json_of(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_slice(&cluster.ok(&[args, &["--json"]].concat())).expect("JSON")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Starts a server of this release, which must end by itself because of the version.
fn assert_rejected(cluster: &Cluster, id: u32) {
    let config = cluster.config_path().to_str().expect("a plain path");
    let output = run_rejected_server(&["server", "--id", &id.to_string(), "--config", config]);
    let reason = format!(
        "the cluster has version {}, and this release runs only {}",
        NEXT.max,
        VersionRange::OWN
    );
    assert!(
        output.status.code() == Some(76) && text(&output.stderr).contains(&reason),
        "{output:?}"
    );
}

/// The segment of a server and the files of its log, with their bytes.
fn files_of(cluster: &Cluster, id: u32) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let log = cluster.config().metadata_file(id);
    let paths = [log.with_extension("journal"), log, cluster.segment_path(id)];
    paths.map(|path| (path.clone(), fs::read(path).ok())).into()
}

#[test]
fn a_new_cluster_has_the_version_of_its_release() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    assert!(text(&cluster.ok(&["member", "upgrade"])).contains(&format!("already at {OWN}")));
    assert_eq!(
        json_of(&cluster, &["member", "upgrade"]),
        json!({"outcome": "ok", "version": OWN, "previous": OWN})
    );

    let list = json_of(&cluster, &["member", "ls"]);
    assert_eq!(
        [&list["version"], &list["members"][0]["versions"]["max"]],
        [OWN; 2]
    );
    assert!(text(&cluster.ok(&["status"])).contains(&format!("cluster version {OWN}")));
    assert!(
        text(&cluster.run(&["doctor"]).stdout)
            .contains(&format!("this release runs {}", VersionRange::OWN))
    );

    let denied = cluster.client().admin().upgrade(OWN);
    assert!(
        matches!(
            denied,
            Err(Error::Metadata {
                status: mcomp_wire::Status::Denied,
                ..
            })
        ),
        "{denied:?}"
    );
}

#[test]
fn the_earlier_release_can_return_only_until_the_upgrade() {
    let mut cluster = Setup::new(2, "64KiB").start_servers();
    cluster.ok(&["alloc", "128KiB", "--name", "all"]);
    cluster.ok(&["write", "65534", "kept"]);
    drop(install_next(&mut cluster, 1));
    cluster.start_server(1);
    let first = install_next(&mut cluster, 0);
    let rejection = text(&cluster.exits(76, &["member", "upgrade"]).stderr);
    assert!(
        rejection.contains(&format!("server 1 at {} runs only", cluster.address(1))),
        "{rejection}"
    );

    let second = install_next(&mut cluster, 1);
    assert_eq!(
        json_of(&cluster, &["member", "upgrade"])["version"],
        NEXT.max
    );
    assert!(text(&cluster.ok(&["member", "upgrade"])).contains("already at"));
    let log = cluster.config().metadata_file(1);
    wait_until("both servers know it", || {
        mcomp_server::noted_version(&log) == Some(NEXT.max)
    });
    // The version is checked before the running server is noticed.
    assert_rejected(&cluster, 1);
    drop(second);

    let before = files_of(&cluster, 1);
    assert_rejected(&cluster, 1);
    let too_new = start(
        &cluster,
        1,
        VersionRange {
            min: OWN + 2,
            max: OWN + 3,
        },
    );
    assert!(
        matches!(
            too_new,
            Err(StartError::Metadata(MetadataError::Version { .. }))
        ),
        "{too_new:?}"
    );
    assert!(
        files_of(&cluster, 1) == before,
        "a rejected start has changed a file"
    );
    assert!(text(&cluster.exits(1, &["doctor"]).stdout).contains("cannot be undone"));

    // The release after the next one finds no entry of the first version to apply.
    let second = start(
        &cluster,
        1,
        VersionRange {
            min: OWN + 1,
            max: OWN + 2,
        },
    )
    .expect("it runs the active version");
    cluster.wait_until_ready();
    assert_eq!(
        cluster
            .client()
            .open("all")
            .and_then(|all| all.read_vec(65534, 4))
            .expect("a read"),
        b"kept"
    );
    drop((first, second));
}

#[test]
fn a_server_that_has_missed_the_upgrade_stops() {
    let mut cluster = Setup::new(3, "64KiB").start_servers();
    let [first, second, third] = [0, 1, 2].map(|id| install_next(&mut cluster, id));
    drop(third);
    wait_until("the others have a leader", || {
        cluster.client().admin().members().is_ok()
    });
    cluster.exits(69, &["member", "upgrade"]);
    // A server may also stop just after the command has seen it.
    let client = admin(&cluster);
    client
        .admin()
        .upgrade(NEXT.max)
        .expect("all records have the next version");
    assert_rejected(&cluster, 2);

    // Without its disk, it learns the version from the others too.
    let log = cluster.config().metadata_file(2);
    [log.with_extension("journal"), log]
        .iter()
        .try_for_each(fs::remove_file)
        .expect("the log is removed");
    assert_rejected(&cluster, 2);

    let epoch = client.admin().members().expect("the list").epoch;
    let added = client
        .admin()
        .add_server(3, &cluster.address(3), VersionRange::OWN, 1, epoch);
    assert!(
        matches!(
            added,
            Err(Error::Metadata {
                status: Status::Version,
                ..
            })
        ),
        "{added:?}"
    );
    drop((client, first, second));
}
