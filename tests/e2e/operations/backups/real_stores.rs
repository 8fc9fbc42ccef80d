//! Backups in real object stores: SeaweedFS with TLS, and MinIO with Object Lock and encryption.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mcomp_snapshot::file::{Chain, Folder, PruneScope};
use mcomp_snapshot::{SnapshotPath, Snapshotter};
use serde_json::json;

use super::faulty_store::FaultyStore;
use super::{copies, doctor, setup, survives_the_loss_of_the_master};
use crate::harness::{Cluster, Setup, TIMEOUT, has_or_skip, wait_until};
use crate::operations::signals::edit;
use crate::operations::text;

const REGION: &str = "eu-west-1";

/// The parts of SeaweedFS with their ports. Each has a socket in /tmp that is named after its port,
/// so the ports must differ between test processes.
fn ports() -> Vec<(&'static str, u32)> {
    ["s3", "master", "volume", "filer"]
        .into_iter()
        .zip(10_000 + std::process::id() % 2500 * 4..)
        .collect()
}

/// A running store, with the ports after which its sockets are named.
struct ObjectStore(Child, Vec<(&'static str, u32)>);

impl ObjectStore {
    /// Starts SeaweedFS in the folder and on the address of `machine`, with the bucket `backups`.
    /// Returns its URL too.
    fn seaweedfs(machine: &Cluster) -> (ObjectStore, String) {
        let (ip, dir) = (
            machine.config().servers()[0].address.host(),
            machine.dir.path(),
        );
        let credentials = json!([{"accessKey": "operator", "secretKey": "password"}]);
        let users = json!({"identities": [{"name": "operator", "credentials": credentials, "actions": ["Admin"]}]});
        fs::write(dir.join("users.json"), users.to_string()).expect("a file");
        let mut flags = format!(
            "--pdeathsig KILL weed -logtostderr server -dir=. -ip={ip} -ip.bind={ip} \
             -master.telemetry=false -master.peers=none -master.volumeSizeLimitMB=64 \
             -volume.max=100 -volume.minFreeSpace=0 -filer.localSocket=filer.sock -s3 \
             -s3.config=users.json -s3.localSocket=s3.sock -s3.port.iceberg=0 \
             -s3.cert.file=cert.pem -s3.key.file=key.pem"
        );
        flags.extend(
            ports()
                .iter()
                .map(|(part, port)| format!(" -{part}.port={port}")),
        );
        let url = format!("https://{ip}:{}", ports()[0].1);
        create_certificate(dir, &ip);
        // A failed test prints this log.
        let log = fs::File::create(dir.join("server-0.log")).expect("a log");
        let mut weed = Command::new("setpriv");
        weed.args(flags.split(' '))
            .current_dir(dir)
            .env("NO_PROXY", "*")
            .stdout(Stdio::null())
            .stderr(log);
        let store = ObjectStore(weed.spawn().expect("it starts"), ports());
        put(&format!("{url}/backups"), &[]);
        (store, url)
    }

    /// Starts MinIO without a bucket. It encrypts all objects, so their ETags are no hashes.
    fn minio(machine: &Cluster) -> (ObjectStore, String) {
        let (address, dir) = (
            machine.config().servers()[0].address.to_string(),
            machine.dir.path(),
        );
        let log = fs::File::create(dir.join("server-0.log")).expect("a log");
        let mut minio = Command::new("setpriv");
        minio
            .args(
                "--pdeathsig KILL minio server data --quiet --certs-dir certs --address".split(' '),
            )
            .arg(&address);
        minio
            .current_dir(dir)
            .env("HOME", dir)
            .stdout(Stdio::null())
            .stderr(log)
            .envs([
                ("MINIO_ROOT_USER", "operator"),
                ("MINIO_ROOT_PASSWORD", "password"),
                ("MINIO_SITE_REGION", REGION),
                (
                    "MINIO_KMS_SECRET_KEY",
                    "key:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
                ),
                ("MINIO_KMS_AUTO_ENCRYPTION", "on"),
                ("MINIO_BROWSER", "off"),
                ("MINIO_UPDATE", "off"),
            ]);
        (
            ObjectStore(minio.spawn().expect("it starts"), Vec::new()),
            format!("http://{address}"),
        )
    }
}

/// Writes a self-signed certificate for `ip` to `cert.pem`, and its key to `key.pem`.
fn create_certificate(dir: &Path, ip: &str) {
    let args = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out \
         cert.pem -subj /CN=store -addext subjectAltName=IP:{ip} -addext basicConstraints=CA:FALSE"
    );
    let output = Command::new("openssl")
        .args(args.split(' '))
        .current_dir(dir)
        .output()
        .expect("openssl is installed");
    assert!(output.status.success(), "{output:?}");
}

/// Repeats a PUT until a store that has just started accepts it. `more` are arguments of curl.
fn put(url: &str, more: &[&str]) {
    let mut curl = Command::new("curl");
    curl.args(
        "-sk --fail-with-body -m 30 --noproxy * -X PUT -u operator:password --aws-sigv4".split(' '),
    );
    curl.args([
        &format!("aws:amz:{REGION}:s3"),
        "-H",
        "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        url,
    ])
    .args(more);
    let deadline = Instant::now() + 4 * TIMEOUT;
    loop {
        let output = curl.output().expect("curl runs");
        if output.status.success() {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "the store rejects {url}: {output:?}"
        );
        std::thread::sleep(Duration::from_millis(250));
    }
}

impl Drop for ObjectStore {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        for (part, port) in &self.1 {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{part}-grpc-{}.sock", port + 10_000));
        }
    }
}

#[test]
fn an_object_store_is_a_backup() {
    if !has_or_skip(&["weed", "curl", "openssl"]) {
        return;
    }
    let machine = Setup::new(1, "4KiB").prepare();
    let (store, url) = ObjectStore::seaweedfs(&machine);
    let cluster = setup("s3://backups/of a/cluster/")
        .env("AWS_ENDPOINT_URL", &url)
        .env("AWS_ACCESS_KEY_ID", "operator")
        .env("AWS_SECRET_ACCESS_KEY", "password")
        .env(
            "SSL_CERT_FILE",
            &machine.dir.path().join("cert.pem").to_string_lossy(),
        )
        .env("NO_PROXY", "*")
        .start();
    survives_the_loss_of_the_master(&cluster);
    assert_eq!(doctor(&cluster).0, "ok");

    let fails_with = |name: &str, value: &str, reason: &str| {
        let output = cluster
            .command(&["snapshot", "ls", "--backup"])
            .env(name, value)
            .output()
            .expect("mcomp runs");
        let error = text(output.stderr);
        assert!(
            output.status.code() == Some(74) && error.contains(reason) && !error.contains("X-Amz"),
            "{error}"
        );
    };
    fails_with(
        "AWS_SECRET_ACCESS_KEY",
        "wrong",
        "403 SignatureDoesNotMatch",
    );
    fails_with("MCOMP_SNAPSHOT_BACKUP", "s3://missing", "create the bucket");
    fails_with("SSL_CERT_FILE", "/dev/null", "certificate");
    drop(store);
    fails_with("MCOMP_LOG", "trace", "no reply from");
}

#[test]
fn a_locked_and_encrypted_bucket_is_a_backup() {
    if !has_or_skip(&["minio", "curl"]) {
        return;
    }
    let machine = Setup::new(1, "4KiB").prepare();
    let (_store, url) = ObjectStore::minio(&machine);
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</\
                ObjectLockEnabled><Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></\
                DefaultRetention></Rule></ObjectLockConfiguration>";
    put(
        &format!("{url}/backups"),
        &["-H", "x-amz-bucket-object-lock-enabled: true"],
    );
    put(&format!("{url}/backups?object-lock="), &["-d", rule]);
    let cluster = setup("s3://backups/a+b=ü")
        .with(&format!("s3_endpoint = '{url}'\ns3_region = '{REGION}'"))
        .env("AWS_REGION", "elsewhere")
        .env("AWS_ACCESS_KEY_ID", "operator")
        .env("AWS_SECRET_ACCESS_KEY", "password")
        .env("NO_PROXY", "*")
        .start();
    survives_the_loss_of_the_master(&cluster);
    assert_eq!(doctor(&cluster).0, "ok");
}

/// A reload starts a new `Snapshotter` in the same process, while threads of the old one may still
/// be reading or pruning. We do the same inside the test, so that the order of events is certain.
#[test]
fn an_open_backup_stays_in_its_store_after_a_reload() {
    if !has_or_skip(&["minio", "curl"]) {
        return;
    }
    let machine = Setup::new(1, "4KiB").prepare();
    let (_store, url) = ObjectStore::minio(&machine);
    put(&format!("{url}/bucket"), &[]);
    // The bucket is public, because the test's own process has no credentials.
    let policy = json!({"Version": "2012-10-17", "Statement": [{
        "Effect": "Allow", "Principal": "*", "Action": "s3:*",
        "Resource": ["arn:aws:s3:::bucket", "arn:aws:s3:::bucket/*"],
    }]});
    put(
        &format!("{url}/bucket?policy="),
        &["-d", &policy.to_string()],
    );
    let mut cluster = setup("s3://bucket")
        .with(&format!("s3_endpoint = '{url}'\ns3_region = '{REGION}'"))
        .start();
    for flags in [&[][..], &[], &["--incremental"]] {
        cluster.ok(&["write", "0", "bytes"]);
        cluster.ok(&[&["snapshot", "create"], flags].concat());
    }
    let names = copies(&cluster);
    let listed = text(cluster.ok(&["snapshot", "ls", "s3://bucket"]));
    assert!(names.len() == 3 && listed.contains(&names[2]), "{listed}");
    let config = cluster.config();
    let backup = SnapshotPath::of_backup(&config).expect("a backup");
    let folder = Folder::open(backup.clone())
        .expect("a folder")
        .into_backup();

    let other_store = FaultyStore::start();
    cluster.stop_snapshotter(0);
    edit(&cluster, &url, &other_store.url);
    let _reloaded = Snapshotter::start(&cluster.config(), 0).expect("it starts");
    wait_until("the new store has all copies", || {
        other_store.bucket().objects.len() == 3
    });

    let chain = Chain::open(backup.join(&names[2])).expect("a chain");
    chain.verify(&mut |_, _| {}).expect("valid copies");
    folder
        .prune_verified(config.name(), 1, PruneScope::All, None, &mut |_, _| {})
        .expect("it is pruned");
    assert_eq!(other_store.bucket().objects.len(), 3);
    edit(&cluster, &other_store.url, &url);
    assert_eq!(copies(&cluster), names[1..]);
}
