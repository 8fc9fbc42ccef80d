//! All commands work on a backup as on the snapshot folder. The object store is SeaweedFS.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mcomp_net::auth::Keyring;
use serde_json::{Value, json};

use super::{random_bytes, text};
use crate::harness::{Cluster, Setup, TIMEOUT, skip, wait_until};

fn setup(backup: &str) -> Setup {
    let setup = Setup::new(1, "10MiB").secret(&Keyring::random().expect("a secret"));
    setup.with(&format!("[snapshot]\nbackup = '{backup}'\nhold_max = '5s'"))
}

/// Names of the complete snapshots in the backup, the oldest first.
fn copies(cluster: &Cluster) -> Vec<String> {
    let listed: Value = serde_json::from_slice(&cluster.ok(&["snapshot", "ls", "--backup", "--json"])).expect("JSON");
    let complete = listed["snapshots"].as_array().expect("a list").iter().filter(|entry| entry["state"] == "complete");
    complete.map(|entry| entry["name"].as_str().expect("a name").to_owned()).collect()
}

fn survives_the_loss_of_the_master(cluster: &Cluster) {
    assert_eq!(copies(cluster), [""; 0]);
    // More than one part of an upload.
    let mut data = random_bytes(9 << 20);
    cluster.client().write_at(0, &data).expect("a write");
    cluster.ok(&["snapshot", "create"]);
    cluster.ok(&["write", "0", "later"]);
    data[..5].copy_from_slice(b"later");
    let path = text(cluster.ok(&["snapshot", "create", "--incremental", "--backup"]));
    fs::remove_dir_all(cluster.snapshot_dir()).expect("a folder");
    let chain = copies(cluster);
    assert!(chain.len() == 2 && path.ends_with(&chain[1]), "{chain:?}");
    assert!(text(cluster.ok(&["snapshot", "verify", &path])).contains("2 files"));
    cluster.ok(&["fill", "0", "10MiB", "0"]);
    cluster.ok(&["restore", "--backup", &cluster.snapshot_dir().join(&chain[1]).to_string_lossy()]);
    assert!(cluster.client().read_vec(0, data.len() as u64).expect("a read") == data, "other bytes");

    let prune = ["snapshot", "prune", "--backup", "--all", "--keep", "1"];
    cluster.ok(&prune);
    assert_eq!(copies(cluster), chain, "the newest one needs its parent");
    cluster.ok(&["fill", "0", "10MiB", "1"]);
    // The numbers of snapshots begin again in the new folder.
    let newest = text(cluster.ok(&["snapshot", "create"]));
    cluster.ok(&prune);
    assert_eq!(copies(cluster), [newest.rsplit('/').next().expect("a name")]);
    cluster.exits(1, &["restore", "--backup", &chain[1]]);
}

#[test]
fn a_second_folder_is_a_backup() {
    survives_the_loss_of_the_master(&setup("backup").start());
}

#[test]
fn a_failed_backup_is_reported_and_catches_up() {
    let cluster = setup("backup").start();
    let obstacle = cluster.dir.path().join("backup");
    fs::write(&obstacle, "").expect("a file");
    let error = text(cluster.exits(69, &["snapshot", "create"]).stderr);
    assert!(error.contains("the snapshot is only in"), "{error}");
    assert!(text(cluster.exits(1, &["health"]).stdout).contains("the backup is not available"));
    let problems = cluster.client().status(0).expect("a status").problems;
    assert!(problems.iter().any(|problem| problem.text.contains("the backup is not available")), "{problems:?}");
    fs::remove_file(obstacle).expect("a file");
    cluster.ok(&["snapshot", "create", "--incremental"]);
    assert_eq!(copies(&cluster).len(), 2, "with its parent");
    cluster.ok(&["health"]);
}

#[test]
fn scheduled_snapshots_are_copied_and_pruned() {
    let cluster = setup("backup").with("every = '200ms'\nkeep = 2\nfull_every = 1").start();
    let mut first = None;
    wait_until("later copies have replaced the first", || {
        let names = copies(&cluster);
        first = first.take().or(names.first().cloned());
        first.as_ref().is_some_and(|first| names.len() >= 2 && !names.contains(first))
    });
}

#[test]
fn a_silent_store_delays_no_snapshot() {
    let store = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", store.local_addr().expect("an address"));
    let mut cluster =
        setup("s3://silent").with("every = '100ms'").env("AWS_ENDPOINT_URL", &url).env("NO_PROXY", "*").start();
    let config = cluster.config();
    wait_until("snapshots go on", || mcomp_snapshot::snapshotter_status(&config, 0).is_ok_and(|status| status.ok >= 3));
    cluster.stop_snapshotter(0);
}

/// The parts of SeaweedFS with their ports. Each has a socket in /tmp that is named after its port, so the ports must differ
/// between test processes.
fn ports() -> Vec<(&'static str, u32)> {
    ["s3", "master", "volume", "filer"].into_iter().zip(10_000 + std::process::id() % 2500 * 4..).collect()
}

/// A running SeaweedFS.
struct ObjectStore(Child);

impl ObjectStore {
    /// Starts it in the folder and on the address of `machine`, with the bucket `backups`. Returns its URL too.
    fn start(machine: &Cluster) -> (ObjectStore, String) {
        let (ip, dir) = (machine.config().servers()[0].address.host(), machine.dir.path());
        let credentials = json!([{"accessKey": "operator", "secretKey": "password"}]);
        let users = json!({"identities": [{"name": "operator", "credentials": credentials, "actions": ["Admin"]}]});
        fs::write(dir.join("users.json"), users.to_string()).expect("a file");
        let mut flags = format!(
            "--pdeathsig KILL weed -logtostderr server -dir=. -ip={ip} -ip.bind={ip} -master.telemetry=false \
             -master.peers=none -master.volumeSizeLimitMB=64 -volume.max=100 \
             -volume.minFreeSpace=0 -filer.localSocket=filer.sock -s3 -s3.config=users.json -s3.localSocket=s3.sock \
             -s3.port.iceberg=0"
        );
        flags.extend(ports().iter().map(|(part, port)| format!(" -{part}.port={port}")));
        let mut url = format!("http://{ip}:{}", ports()[0].1);
        if cfg!(feature = "tls") {
            machine.ok(&["cert"]);
            flags += &format!(" -s3.cert.file=certs/{ip}/cert.pem -s3.key.file=certs/{ip}/key.pem");
            url = url.replace("http", "https");
        }
        // A failed test prints this log.
        let log = fs::File::create(dir.join("server-0.log")).expect("a log");
        let mut weed = Command::new("setpriv");
        weed.args(flags.split(' ')).current_dir(dir).env("NO_PROXY", "*").stdout(Stdio::null()).stderr(log);
        let store = ObjectStore(weed.spawn().expect("it starts"));
        let mut create = Command::new("curl");
        create.args("-fsk -m 30 --noproxy * -X PUT --aws-sigv4 aws:amz:us-east-1:s3 -u operator:password".split(' '));
        create.arg(format!("{url}/backups"));
        let deadline = Instant::now() + 4 * TIMEOUT;
        while !create.output().expect("curl runs").status.success() {
            assert!(Instant::now() < deadline, "SeaweedFS creates no bucket");
            std::thread::sleep(Duration::from_millis(250));
        }
        (store, url)
    }
}

impl Drop for ObjectStore {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        for (part, port) in ports() {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{part}-grpc-{}.sock", port + 10_000));
        }
    }
}

#[test]
fn an_object_store_is_a_backup() {
    if Command::new("weed").arg("version").output().is_err() {
        return skip("SeaweedFS (weed) is not installed");
    }
    let machine = Setup::new(1, "4KiB").prepare();
    let (store, url) = ObjectStore::start(&machine);
    let cluster = setup("s3://backups/of a/cluster/")
        .env("AWS_ENDPOINT_URL", &url)
        .env("AWS_ACCESS_KEY_ID", "operator")
        .env("AWS_SECRET_ACCESS_KEY", "password")
        .env("SSL_CERT_FILE", &machine.dir.path().join("certs/ca.pem").to_string_lossy())
        .env("NO_PROXY", "*")
        .start();
    survives_the_loss_of_the_master(&cluster);

    let fails_with = |name: &str, value: &str, reason: &str| {
        let output = cluster.command(&["snapshot", "ls", "--backup"]).env(name, value).output().expect("mcomp runs");
        let error = text(output.stderr);
        assert!(output.status.code() == Some(74) && error.contains(reason) && !error.contains("X-Amz"), "{error}");
    };
    fails_with("AWS_SECRET_ACCESS_KEY", "wrong", "403 SignatureDoesNotMatch");
    fails_with("MCOMP_SNAPSHOT_BACKUP", "s3://missing", "create the bucket");
    if cfg!(feature = "tls") {
        fails_with("SSL_CERT_FILE", "/dev/null", "certificate");
    }
    drop(store);
    fails_with("MCOMP_LOG", "trace", "no reply from");
}
