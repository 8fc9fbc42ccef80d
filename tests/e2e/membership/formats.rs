//! Files of each cluster version, in `tests/data`. Every later build must open them, and find their
//! contents.
//!
//! Real clusters have written these files. With `MCOMP_TEST_UPDATE=1`, each test first writes those
//! of the newest version again. The files of a released version never change; see
//! docs/internals/adding.md.

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::{Cluster as Client, Error, Session, Status};
use mcomp_net::auth::Keyring;
use mcomp_wire::versions::{Formats, VersionRange};
use uuid::Uuid;

use crate::harness::{Cluster, Setup};

const K: u64 = 64 << 10;
const BLOCK: u64 = 4096;
/// The longest life of a session.
const HOUR: Duration = Duration::from_secs(3600);

/// Offsets in a segment, from docs/internals/segment.md.
const CLUSTER_NAME_AT: usize = 40;
const BOOT_ID_AT: usize = 104;
const FIRST_FLAGS_AT: u64 = 4096 + 56;
const ENTRY_BYTES: u64 = 64;

/// The crate of segments imports no other one, so its version cannot come from the table.
#[test]
fn the_table_of_formats_has_the_layout_of_segments() {
    assert_eq!(Formats::NEWEST.segment, mcomp_shm::LAYOUT_VERSION);
}

/// The full snapshot has the first contents. The incremental one has the later ones, and a poisoned
/// block.
#[test]
fn the_snapshots_of_each_version_are_restored() {
    let setup = Setup::new(2, "64KiB").secret(&keyring());
    if let Some(folder) = folder_to_renew("snapshots") {
        write_snapshots(setup.clone().start(), &folder);
    }
    let cluster = setup.start_servers();
    // Snapshots outlive their clusters.
    for folder in (1..=VersionRange::OWN.max).map(|version| folder_of(version, "snapshots")) {
        let [full, incremental] = &files_in(&folder)[..] else {
            panic!("{folder:?} has two files")
        };
        let restore = |file: &Path| {
            cluster.ok(&["restore", "--foreign", file.to_str().expect("UTF-8")]);
            cluster.client()
        };
        check_first_contents(&restore(full));
        let client = restore(incremental);
        check_later_contents(&client);
        assert_eq!(allocation(&client, "grid").servers(K), [0, 1]);
    }
}

/// The database has a Raft snapshot with the first contents, and entries behind it. Only the
/// write-ahead log has the later ones, because the server was killed.
#[test]
fn a_server_continues_with_the_files_of_each_version() {
    if let Some(folder) = folder_to_renew("server") {
        write_server_files(Setup::new(1, "64KiB").start_servers(), &folder);
    }
    for folder in
        (VersionRange::OWN.min..=VersionRange::OWN.max).map(|version| folder_of(version, "server"))
    {
        let mut cluster = Setup::new(1, "64KiB").prepare();
        install_server_files(&cluster, &folder);
        let ready = cluster.start_server_with_prefix(&[], 0);
        assert!(ready.contains("taken over"), "{ready}");
        let client = cluster.client();
        check_later_contents(&client);
        assert!(allocation(&client, "leased").lease.is_some());
        assert_eq!(read(&client, "entry").expect("a read"), pattern("entry", 8));
        assert_eq!(client.locks().expect("the locks")[0].name, "held");
        let stale = client.open("leased").expect("a handle").write_at(0, b"x");
        assert!(
            matches!(stale, Err(Error::Rejected(Status::Fenced, _))),
            "{stale:?}"
        );

        let new = allocate(&client.session().expect("a session"), spec("new", 8));
        assert!(new.generation > allocation(&client, "later").generation);
        cluster.stop_server(0);
        cluster.start_server(0);
        check_later_contents(&cluster.client());
    }
}

fn write_first_contents(cluster: &Cluster, session: &Session) {
    let parts = vec![(cluster.n - 1, BLOCK), (0, 100)];
    allocate(
        session,
        AllocationSpec {
            parts,
            ..spec("grid", BLOCK + 100)
        },
    );
    allocate(
        session,
        AllocationSpec {
            labels: labels(),
            ..spec("plain", 5000)
        },
    );
    allocate(
        session,
        AllocationSpec {
            parts: vec![(0, BLOCK)],
            ..spec("marked", BLOCK)
        },
    );
}

fn check_first_contents(client: &Client) {
    check_unchanged_contents(client);
    assert_eq!(
        read(client, "plain").expect("a read"),
        pattern("plain", 5000)
    );
    assert_eq!(
        read(client, "marked").expect("a read"),
        pattern("marked", BLOCK)
    );
    assert_eq!(client.allocation_named("later").expect("a query"), None);
}

/// Restarts server 0, with a torn block.
fn write_later_contents(cluster: &mut Cluster, session: &Session) {
    let block = allocation(session.cluster(), "marked").addr / BLOCK;
    cluster.stop_server(0);
    let segment = fs::File::options()
        .write(true)
        .open(cluster.segment_path(0))
        .expect("the segment");
    segment
        .write_all_at(&[1], FIRST_FLAGS_AT + block * ENTRY_BYTES)
        .expect("the flag of a torn block");
    cluster.start_server(0);
    cluster.wait_until_ready();

    session
        .cluster()
        .open("plain")
        .and_then(|plain| plain.write_at(0, b"changed"))
        .expect("a write");
    allocate(session, spec("later", 300));
}

fn check_later_contents(client: &Client) {
    check_unchanged_contents(client);
    assert_eq!(
        read(client, "plain").expect("a read"),
        [b"changed", &pattern("plain", 5000)[7..]].concat()
    );
    assert_eq!(
        read(client, "later").expect("a read"),
        pattern("later", 300)
    );
    assert!(matches!(read(client, "marked"), Err(Error::Torn(_))));
}

fn check_unchanged_contents(client: &Client) {
    assert_eq!(
        read(client, "grid").expect("a read"),
        pattern("grid", BLOCK + 100)
    );
    assert_eq!(allocation(client, "grid").extents.len(), 2);
    assert_eq!(allocation(client, "plain").labels, labels());
}

fn write_snapshots(mut cluster: Cluster, folder: &Path) {
    let save = |cluster: &Cluster, incremental: bool| {
        let created = mcomp_snapshot::create(&cluster.config(), incremental, &mut drop);
        let created = created.expect("a snapshot");
        let bytes = fs::read(created.path).expect("the snapshot");
        fs::write(folder.join(created.name), bytes).expect("a copy");
    };
    let session = cluster.client().session_with_ttl(HOUR).expect("a session");
    write_first_contents(&cluster, &session);
    save(&cluster, false);
    write_later_contents(&mut cluster, &session);
    save(&cluster, true);
}

fn write_server_files(mut cluster: Cluster, folder: &Path) {
    let session = cluster.client().session_with_ttl(HOUR).expect("a session");
    write_first_contents(&cluster, &session);
    let lease_ms = Some(HOUR.as_millis() as u64);
    session
        .allocate(AllocationSpec {
            lease_ms,
            ..spec("leased", 8)
        })
        .expect("a lease");
    let _held = session.lock("held", HOUR).expect("a lock");
    cause_raft_snapshot(&session);
    allocate(&session, spec("entry", 8));
    write_later_contents(&mut cluster, &session);
    cluster.kill_server(0);

    for (name, path) in server_files(&cluster) {
        let bytes = fs::read(path).expect("a file of the server");
        fs::write(
            folder.join(name),
            zstd::encode_all(&bytes[..], 19).expect("compression"),
        )
        .expect("a copy");
    }
}

/// Adds more than 4 MiB of entries that change nothing, and that are easy to compress.
fn cause_raft_snapshot(session: &Session) {
    let labels = ["a", "b"]
        .map(|key| (key.to_owned(), "x".repeat(4000)))
        .to_vec();
    for _ in 0..540 {
        session
            .allocate(AllocationSpec {
                labels: labels.clone(),
                ..spec("plain", 8)
            })
            .expect_err("the name is taken");
    }
}

fn install_server_files(cluster: &Cluster, folder: &Path) {
    fs::create_dir(cluster.metadata_dir()).expect("a folder");
    for (name, path) in server_files(cluster) {
        let mut bytes =
            zstd::decode_all(fs::File::open(folder.join(name)).expect(name)).expect(name);
        if path == cluster.segment_path(0) {
            adopt_segment(&mut bytes, &cluster.name);
        }
        fs::write(&path, bytes).expect("a file of the server");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("a mode");
    }
}

/// Changes the two fields of a header that tie a segment to one cluster name and one boot.
fn adopt_segment(segment: &mut [u8], cluster: &str) {
    let mut name = [&[cluster.len() as u8], cluster.as_bytes()].concat();
    name.resize(BOOT_ID_AT - CLUSTER_NAME_AT, 0);
    segment[CLUSTER_NAME_AT..BOOT_ID_AT].copy_from_slice(&name);

    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("a boot id");
    let boot_id = Uuid::parse_str(boot_id.trim()).expect("a UUID");
    segment[BOOT_ID_AT..][..16].copy_from_slice(boot_id.as_bytes());
}

/// Name of each file of server 0 in the test data, and its path in a cluster.
fn server_files(cluster: &Cluster) -> [(&'static str, PathBuf); 3] {
    let database = cluster.config().metadata_file(0);
    let wal = database.with_extension("journal");
    [
        ("log.redb.zst", database),
        ("log.journal.zst", wal),
        ("segment.zst", cluster.segment_path(0)),
    ]
}

/// The emptied folder with this name of the newest version, if the test is told to write it.
fn folder_to_renew(name: &str) -> Option<PathBuf> {
    std::env::var_os("MCOMP_TEST_UPDATE")?;
    let folder = folder_of(VersionRange::OWN.max, name);
    fs::create_dir_all(&folder).expect("a folder");
    files_in(&folder)
        .into_iter()
        .try_for_each(fs::remove_file)
        .expect("old files are removed");
    Some(folder)
}

fn folder_of(version: u16, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/data/version-{version}/{name}"))
}

/// The files of a folder by name, which is the order of snapshots.
fn files_in(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{folder:?}: {error}"));
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("a file").path()).collect();
    files.sort();
    files
}

/// The keys that have signed the snapshots.
fn keyring() -> Keyring {
    let line = |(role, digit): (&str, &str)| format!("{role} {}\n", digit.repeat(64));
    Keyring::parse(
        &[("client", "1"), ("node", "2"), ("admin", "3")]
            .map(line)
            .concat(),
    )
    .expect("a secret")
}

fn spec(name: &str, size: u64) -> AllocationSpec {
    AllocationSpec {
        size,
        name: Some(name.to_owned()),
        ..AllocationSpec::default()
    }
}

fn labels() -> Vec<(String, String)> {
    vec![("unit".to_owned(), "µm".to_owned())]
}

/// Bytes that differ between names, and between the blocks of one name.
fn pattern(name: &str, size: u64) -> Vec<u8> {
    (0..size)
        .map(|at| name.as_bytes()[0] ^ (at % 251) as u8)
        .collect()
}

/// Allocates memory, and writes the pattern of its name.
fn allocate(session: &Session, spec: AllocationSpec) -> Allocation {
    let allocation = session.allocate(spec).expect("an allocation");
    let bytes = pattern(allocation.name.as_deref().expect("a name"), allocation.size);
    session
        .cluster()
        .open_allocation(&allocation)
        .and_then(|memory| memory.write_at(0, &bytes))
        .expect("a write");
    allocation
}

fn allocation(client: &Client, name: &str) -> Allocation {
    client.allocation_named(name).expect("a query").expect(name)
}

fn read(client: &Client, name: &str) -> Result<Vec<u8>, Error> {
    client
        .open(name)?
        .read_vec(0, allocation(client, name).size)
}
