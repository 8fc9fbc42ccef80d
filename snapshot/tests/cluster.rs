//! Snapshot and restore with real servers and snapshot processes in this process. The end-to-end
//! tests kill and freeze processes.

use std::fs::File;
use std::io::IoSliceMut;
use std::os::unix::fs::FileExt;
use std::path::Path;

use mcomp_client::snapshot::SnapshotOptions;
use mcomp_client::{Cluster, Options};
use mcomp_config::{Config, Overrides};
use mcomp_server::Server;
use mcomp_snapshot::file::{
    Chain, Folder, Lineage, MAX_NUMBER, Meta, STRIPE_BYTES, SnapshotWriter, Unsigned,
};
use mcomp_snapshot::{
    Newest, Restore, RestoreOptions, Resume, SNAPSHOT_KEY_NAME, SnapshotError, Snapshotter,
    create_as, create_for_job, ensure_snapshot_key, make_way,
};
use mcomp_test_support::scratch::{ScratchCluster, Shape};
use mcomp_test_support::skip::skip;
use mcomp_wire::control::Occasion;
use mcomp_wire::control::{RestoreBegin, RestoreEnd};
use mcomp_wire::meta::{Allocation, AllocationSpec, EPHEMERAL, Owner};
use mcomp_wire::{Kind, Role};
use rustix::fs::{Advice, fadvise};
use rustix::io::{Errno, ReadWriteFlags, preadv2};

/// A cluster. Its fields are dropped in this order.
struct Running {
    config: Config,
    snapshotters: Vec<Snapshotter>,
    servers: Vec<Server>,
    scratch: ScratchCluster,
}

impl Running {
    fn start(dir: &Path, n: u32, k: u64, extra: &str) -> Running {
        let scratch = ScratchCluster::create().expect("a scratch cluster");
        let config = config(&scratch, dir, n, k, extra);
        let server = |id| {
            Server::start(
                &config,
                &mcomp_server::ServerOptions {
                    id,
                    ..Default::default()
                },
            )
            .expect("a server")
        };
        let snapshotter = |id| Snapshotter::start(&config, id).expect("a snapshot process");
        let servers: Vec<Server> = (0..n).map(server).collect();
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
        assert!(
            servers
                .iter()
                .all(|server| mcomp_wire::is_ready(&server.ready_wait().until(Some(deadline))))
        );
        let snapshotters = (0..n).map(snapshotter).collect();
        Running {
            config,
            snapshotters,
            servers,
            scratch,
        }
    }

    fn client(&self) -> Cluster {
        Cluster::connect(&self.config).expect("a client")
    }

    fn create(&self, incremental: bool) -> mcomp_wire::control::SnapshotCreated {
        mcomp_snapshot::create(&self.config, incremental, &mut |_| {}).expect("a snapshot")
    }
}

/// A configuration with its files in `dir`, so that the snapshots outlast the cluster.
fn config(scratch: &ScratchCluster, dir: &Path, n: u32, k: u64, extra: &str) -> Config {
    let shape = Shape {
        has_snapshotters: true,
        ..Shape::new(n, k)
    };
    let text = scratch.config_text(&shape.with(extra));
    Config::parse(&text, &dir.join("mcomp.cfg"), &Overrides::default()).expect("a valid config")
}

fn random_bytes(len: usize, seed: u64) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    std::iter::repeat_with(|| random.u8(..)).take(len).collect()
}

#[test]
fn a_restore_works_with_other_n_and_k() {
    let dir = tempfile::tempdir().unwrap();
    let (k, seed) = (1 << 20, 7);
    let image = {
        let cluster = Running::start(dir.path(), 3, k, "");
        let client = cluster.client();
        let data = random_bytes(2 << 20, seed);
        client.write_at(12_345, &data).unwrap();
        let first = cluster.create(false);
        assert!(first.full && first.memory_bytes >= 2 << 20, "{first:?}");
        client.write_at(100, b"changed since").unwrap();
        client.fill(1 << 20, 100_000, 0).unwrap();
        let second = cluster.create(true);
        assert!(!second.full && second.memory_bytes < 200_000, "{second:?}");
        client.write_at(0, &[1; 5000]).unwrap();
        let mut image = vec![0; 3 << 20];
        image[12_345..12_345 + data.len()].copy_from_slice(&data);
        image[100..113].copy_from_slice(b"changed since");
        image[1 << 20..(1 << 20) + 100_000].fill(0);
        image
    };
    let newest = Folder::open(dir.path().join("snapshots"))
        .unwrap()
        .list()
        .unwrap()
        .pop()
        .unwrap();
    for (n, k) in [(2, 2 << 20), (5, 640 << 10), (3, 1 << 20)] {
        let cluster = Running::start(dir.path(), n, k, "");
        let client = cluster.client();
        client.fill(0, client.size(), 0xee).unwrap();
        let restore = Restore::prepare(&cluster.config, &newest.path, &mut |_, _| {}).unwrap();
        assert_eq!(restore.plan().files, 2);
        restore.run(&mut |_, _| {}).unwrap();
        let older = client.read_at(0, &mut [0; 8]).unwrap_err();
        assert_eq!(
            older.kind(),
            "stale_epoch",
            "a client of the memory before it: {older}"
        );
        let found = cluster.client().read_vec(0, client.size()).unwrap();
        assert!(
            found[..image.len().min(found.len())] == image[..image.len().min(found.len())],
            "{n} x {k}"
        );
        assert!(
            found.iter().skip(image.len()).all(|&byte| byte == 0),
            "the rest is zero"
        );
    }
    let small = config(
        &ScratchCluster::create().unwrap(),
        dir.path(),
        2,
        512 << 10,
        "",
    );
    let rejected = Restore::prepare(&small, &newest.path, &mut |_, _| {}).unwrap_err();
    assert!(
        matches!(rejected, SnapshotError::DoesNotFit { .. }),
        "{rejected}"
    );
}

/// Whether the middle of a file is in the page cache. Always true for file systems in memory.
fn is_cached(path: impl AsRef<Path>) -> bool {
    let file = File::open(path).unwrap();
    let middle = file.metadata().unwrap().len() / 2;
    let read = preadv2(
        &file,
        &mut [IoSliceMut::new(&mut [0; 8])],
        middle,
        ReadWriteFlags::NOWAIT,
    );
    read != Err(Errno::AGAIN)
}

#[test]
fn only_the_newest_files_stay_in_the_page_cache() {
    let dir = tempfile::tempdir().unwrap();
    let probe = dir.path().join("probe");
    std::fs::write(&probe, [1; 8192]).unwrap();
    let file = File::open(&probe).unwrap();
    file.sync_all().unwrap();
    fadvise(&file, 0, None, Advice::DontNeed).unwrap();
    if is_cached(&probe) {
        return skip("the file system of temporary files keeps all pages in the cache");
    }
    let cluster = Running::start(dir.path(), 2, 1 << 20, "");
    let client = cluster.client();
    client.write_at(0, &random_bytes(2 << 20, 3)).unwrap();
    let full = cluster.create(false);
    client.write_at(0, &random_bytes(1 << 20, 4)).unwrap();
    let incremental = cluster.create(true);
    assert!(
        !incremental.full && is_cached(&full.path) && is_cached(&incremental.path),
        "restored together"
    );
    let newest = cluster.create(false);
    let cached = [&full.path, &incremental.path, &newest.path].map(is_cached);
    assert_eq!(cached, [false, false, true]);
}

#[test]
fn a_snapshot_fails_while_a_process_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Running::start(
        dir.path(),
        2,
        64 << 10,
        "[client]\nconnect_timeout = \"500ms\"\n",
    );
    cluster.client().write_at(0, b"kept").unwrap();
    cluster.snapshotters.pop();
    let failed = mcomp_snapshot::create(&cluster.config, false, &mut |_| {}).unwrap_err();
    assert_eq!(failed.exit_code(), 69, "{failed}");
    assert!(
        failed.to_string().contains("snapshot process 1"),
        "{failed}"
    );
    cluster
        .snapshotters
        .push(Snapshotter::start(&cluster.config, 1).unwrap());
    let stopped = cluster.servers.pop();
    drop(stopped);
    let failed = mcomp_snapshot::create(&cluster.config, false, &mut |_| {}).unwrap_err();
    assert!(failed.to_string().contains("server 1"), "{failed}");
    cluster.servers.push(
        Server::start(
            &cluster.config,
            &mcomp_server::ServerOptions {
                id: 1,
                ..Default::default()
            },
        )
        .unwrap(),
    );
    let created = cluster.create(false);
    Chain::open(&created.path)
        .unwrap()
        .verify(&mut |_, _| {})
        .unwrap();
    let status = mcomp_snapshot::snapshotter_status(&cluster.config, 0).unwrap();
    assert_eq!(
        (status.ok, status.aborted, status.last.as_str()),
        (1, 2, created.name.as_str())
    );
    assert_eq!(cluster.servers[0].status().counters.snapshot.ok, 1);
}

#[test]
fn the_schedule_mixes_full_and_incremental_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let extra = "[snapshot]\nevery = \"100ms\"\nkeep = 3\nfull_every = 2\n";
    let cluster = Running::start(dir.path(), 2, 64 << 10, extra);
    let client = cluster.client();
    let folder = || {
        Folder::open(dir.path().join("snapshots"))
            .unwrap()
            .list()
            .unwrap()
    };
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
    let mut number = 0u64;
    while mcomp_snapshot::snapshotter_status(&cluster.config, 0)
        .unwrap()
        .ok
        < 6
    {
        number += 1;
        client.write_at(8, &number.to_le_bytes()).unwrap();
        assert!(
            std::time::Instant::now() < deadline,
            "six snapshots in 30 s"
        );
    }
    drop(cluster);
    let kept = folder();
    assert!(
        (3..=4).contains(&kept.len()),
        "three, and the parent of the oldest: {}",
        kept.len()
    );
    let full: Vec<bool> = kept
        .iter()
        .map(|entry| entry.meta.as_ref().unwrap().is_full())
        .collect();
    assert!(
        full.windows(2).all(|pair| pair[0] != pair[1]),
        "every second one is full: {full:?}"
    );
    for entry in kept {
        Chain::open(&entry.path)
            .unwrap()
            .verify(&mut |_, _| {})
            .unwrap();
    }
}

#[test]
fn a_restore_that_cannot_close_a_server_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let k = 64 << 10;
    let cluster = Running::start(dir.path(), 2, k, "");
    let client = cluster.client();
    client.write_at(k - 2, b"kept").unwrap();
    let snapshot = cluster.create(false).path;
    let restore =
        || Restore::prepare(&cluster.config, Path::new(&snapshot), &mut |_, _| {}).unwrap();
    let admin = Options {
        role: Role::Admin,
        ..Options::from_config(&cluster.config)
    };
    let mut other = Cluster::with_options(admin)
        .unwrap()
        .admin()
        .dedicated(1)
        .unwrap();
    let other_restore = uuid::Uuid::from_u128(1);
    other
        .call::<_, ()>(
            Kind::RestoreBegin,
            &RestoreBegin {
                restore: other_restore,
            },
        )
        .unwrap();
    let rejected = restore().run(&mut |_, _| {}).unwrap_err();
    assert_eq!(
        (rejected.kind(), rejected.outcome_unknown()),
        ("busy", false),
        "{rejected}"
    );
    assert_eq!(
        client.read_vec(k - 2, 2).unwrap(),
        b"ke",
        "server 0 is open again, under the old epoch"
    );
    let restore_end = RestoreEnd {
        restore: other_restore,
        restore_epoch: other.welcome().restore_epoch + 1,
        is_handle_only: false,
    };
    other.call::<_, ()>(Kind::RestoreEnd, &restore_end).unwrap();
    restore().run(&mut |_, _| {}).unwrap();
    assert_eq!(cluster.client().read_vec(k - 2, 4).unwrap(), b"kept");
}

/// Repeating the whole snapshot would copy in vain, and make writers wait again.
#[test]
fn a_failed_copy_is_not_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Running::start(dir.path(), 1, 64 << 10, "");
    // The server keeps its segment, but the snapshot process no longer recognizes its header.
    let segment = File::options()
        .write(true)
        .open(cluster.scratch.segment_path(0))
        .unwrap();
    segment.write_all_at(b"?", 0).unwrap();
    let failed = mcomp_snapshot::create(&cluster.config, false, &mut |_| {}).unwrap_err();
    assert!(
        failed.to_string().contains("cannot read the segment"),
        "{failed}"
    );
    assert_eq!(cluster.servers[0].status().counters.snapshot.aborted, 1);
}

#[test]
fn a_torn_block_gets_a_mark_and_must_fit_like_data() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Running::start(dir.path(), 1, 64 << 10, "");
    // Mark block 3 as torn, as after a crash during a write: bit 0 of the flags in its entry.
    let segment = std::fs::File::options()
        .write(true)
        .open(cluster.scratch.segment_path(0))
        .unwrap();
    segment.write_all_at(&[1], 4096 + 3 * 64 + 56).unwrap();
    let created = cluster.create(false);
    assert_eq!((created.poisoned_blocks, created.memory_bytes), (1, 0));
    let other_dir = tempfile::tempdir().unwrap();
    let smaller = Running::start(other_dir.path(), 1, 8 << 10, "");
    let error =
        Restore::prepare(&smaller.config, created.path.as_ref(), &mut |_, _| {}).unwrap_err();
    assert!(error.to_string().contains("up to byte 16384"), "{error}");
}

fn latest(cluster: &Running) -> Result<Newest, SnapshotError> {
    let options = RestoreOptions {
        unsigned: Unsigned::Reject,
        accepts_loss: false,
    };
    Newest::find(&cluster.config, options, false, &mut |_, _| {})
}

#[test]
fn the_latest_snapshot_may_have_marks() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Running::start(dir.path(), 1, 64 << 10, "");
    let unpoisoned = cluster.create(false).path;
    let segment = File::options()
        .write(true)
        .open(cluster.scratch.segment_path(0))
        .unwrap();
    segment.write_all_at(&[1], 4096 + 3 * 64 + 56).unwrap();
    let poisoned = cluster.create(false).cut;
    let plan = latest(&cluster).unwrap().restore.plan().clone();
    assert_eq!(
        (plan.cut, plan.poisoned_blocks, plan.newest_unpoisoned),
        (poisoned, 1, Some(unpoisoned.into()))
    );
}

#[test]
fn the_latest_of_unrelated_predecessors_is_not_guessed() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Running::start(dir.path(), 1, 64 << 10, "");
    let own = Chain::open(cluster.create(false).path)
        .unwrap()
        .meta()
        .clone();
    let folder = Folder::open(dir.path().join("snapshots")).unwrap();
    let save = |cluster_id: u64, ancestors| {
        let lineage = Lineage {
            ancestors,
            ..Lineage::default()
        };
        let meta = Meta {
            cluster_id,
            cut: uuid::Uuid::from_u128(u128::from(cluster_id) << 96),
            lineage,
            ..own.clone()
        };
        let mut writer = SnapshotWriter::create(folder.dir(), meta.clone()).unwrap();
        writer.append_memory(0, &[1; 4096]).unwrap();
        writer.finish().unwrap();
        meta
    };
    let first = save(2, Vec::new());
    let successor = save(1, vec![first.position()]);
    assert_eq!(latest(&cluster).unwrap().restore.plan().cut, successor.cut);
    save(3, Vec::new());
    assert!(matches!(
        latest(&cluster),
        Err(SnapshotError::NothingToRestore { .. })
    ));
}

#[test]
fn one_wrong_clock_dates_no_later_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Running::start(dir.path(), 1, 64 << 10, "");
    let meta = |path: String| Chain::open(path).unwrap().meta().clone();
    let first = meta(cluster.create(false).path);
    let ten_years_us = 3650 * 24 * 3600 * 1_000_000;
    let ahead = Meta {
        created_us: first.created_us + ten_years_us,
        number: first.number + 1,
        cut: uuid::Uuid::from_u128(1),
        ..first.clone()
    };
    let folder = Folder::open(dir.path().join("snapshots")).unwrap();
    SnapshotWriter::create(folder.dir(), ahead.clone())
        .unwrap()
        .finish()
        .unwrap();
    let now = meta(cluster.create(false).path);
    assert!(
        (first.created_us..first.created_us + ten_years_us / 2).contains(&now.created_us),
        "{now:?}"
    );
    assert!(now.number > ahead.number, "it is the newest");
    let next = meta(cluster.create(true).path);
    assert_eq!(
        next.parent.map(|parent| parent.cut),
        Some(now.cut),
        "and built on"
    );
}

const BLOCK: u64 = 4096;

/// Starts a cluster that signs its snapshots with the key in their folder, like a scratch cluster.
fn start_job(dir: &Path, snapshots: &Path, n: u32, k: u64) -> Running {
    let key = snapshots.join(SNAPSHOT_KEY_NAME);
    ensure_snapshot_key(&key).expect("a key");
    let settings = format!("[snapshot]\ndir = {snapshots:?}\nkey_file = {key:?}\nhold_max = '5s'");
    Running::start(dir, n, k, &settings)
}

fn named(name: &str, size: u64) -> AllocationSpec {
    AllocationSpec {
        size,
        name: Some(name.to_owned()),
        ..AllocationSpec::default()
    }
}

#[test]
fn a_resume_fits_exactly_its_minimum_size_and_drops_what_ends_with_a_program() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = dir.path().join("saved");
    let label = |key: &str, value: &str| vec![(key.to_owned(), value.to_owned())];
    let mut kept = vec![
        AllocationSpec {
            parts: vec![(0, 10 * BLOCK), (2, 10 * BLOCK + 1)],
            ..named("split", 20 * BLOCK + 1)
        },
        AllocationSpec {
            labels: label("object", "1"),
            ..named("larger than a new server", 90 * BLOCK + 5)
        },
        named("raw", 9 * BLOCK),
    ];
    for size in [1, 700, 1400, 2049, 4097].repeat(5) {
        kept.push(named(&format!("small {}", kept.len()), size));
    }
    let contents = |spec: &AllocationSpec| random_bytes(spec.size as usize, spec.size);
    {
        let first = start_job(&dir.path().join("first"), &snapshots, 3, 1 << 20);
        let client = first.client();
        let killed = client.session().unwrap();
        for spec in &kept {
            let allocation = killed.allocate(spec.clone()).unwrap();
            let handle = client.open_allocation(&allocation).unwrap();
            handle.write_at(0, &contents(spec)).unwrap();
        }
        let admin = Options {
            role: Role::Admin,
            ..Options::from_config(&first.config)
        };
        let admin = Cluster::with_options(admin).unwrap();
        admin.admin().end_session(killed.id()).unwrap();
        let running = client.session().unwrap();
        let leased = AllocationSpec {
            lease_ms: Some(3_600_000),
            ..named("leased", BLOCK)
        };
        let ephemeral = AllocationSpec {
            labels: label(EPHEMERAL.0, EPHEMERAL.1),
            ..named("ephemeral", BLOCK)
        };
        running.allocate(leased).unwrap();
        running.allocate(ephemeral).unwrap();
        create_for_job(
            &first.config,
            Occasion::Finished,
            None,
            &Default::default(),
            &mut drop,
            &mut drop,
        )
        .unwrap();
    }
    let resume = Resume::find(&snapshots).unwrap().unwrap();
    assert!(resume.meta().is_finished());
    let tight = |n| (n, resume.min_server_bytes(n));
    for (n, k) in [tight(1), tight(2), tight(4), (3, resume.total_bytes() / 3)] {
        let next = start_job(&dir.path().join(n.to_string()), &snapshots, n, k);
        resume.run(&next.config, &mut |_, _| {}).unwrap();
        let client = next.client();
        let allocations = client.allocations().unwrap();
        assert_eq!(allocations.len(), kept.len(), "{n} servers");
        for spec in &kept {
            let is_same = |found: &&Allocation| found.name == spec.name;
            let found = allocations.iter().find(is_same).unwrap();
            assert_eq!(found.owner, Owner::Cluster);
            assert!(!found.is_split() || spec.size > 9 * BLOCK, "{found:?}");
            let mut bytes = vec![0; spec.size as usize];
            let handle = client.open_allocation(found).unwrap();
            handle.read_at(0, &mut bytes).unwrap();
            assert!(bytes == contents(spec), "{found:?} on {n} servers");
        }
    }
}

#[test]
fn children_resume_with_their_parent() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = dir.path().join("snapshots");
    let label = |key: &str, value: &str| vec![(key.to_owned(), value.to_owned())];
    let children = [3 * BLOCK, 5 * BLOCK + 1].map(|last| AllocationSpec {
        size: BLOCK + last,
        parts: vec![(0, BLOCK), (1, last)],
        labels: label("last", &last.to_string()),
        ..AllocationSpec::default()
    });
    let contents = |spec: &AllocationSpec| random_bytes(spec.size as usize, spec.size);
    {
        let first = start_job(&dir.path().join("first"), &snapshots, 2, 1 << 20);
        let client = first.client();
        let session = client.session().unwrap();
        for (name, labels) in [
            ("kept", Vec::new()),
            ("ephemeral", label(EPHEMERAL.0, EPHEMERAL.1)),
        ] {
            let spec = AllocationSpec {
                size: 4 * BLOCK,
                name: Some(name.to_owned()),
                parts: vec![(0, 2 * BLOCK), (1, 2 * BLOCK)],
                labels,
                ..AllocationSpec::default()
            };
            let parent = client
                .open_allocation(&session.allocate(spec).unwrap())
                .unwrap();
            let mut after = None;
            for spec in &children {
                parent.add_child(after, spec.clone()).unwrap();
                let child = parent.last_child().unwrap().unwrap();
                let handle = client.open_allocation(&child).unwrap();
                handle.write_at(0, &contents(spec)).unwrap();
                after = Some(child.generation);
            }
        }
        create_for_job(
            &first.config,
            Occasion::Finished,
            None,
            &Default::default(),
            &mut drop,
            &mut drop,
        )
        .unwrap();
    }
    let resume = Resume::find(&snapshots).unwrap().unwrap();
    let tight = |n| (n, resume.min_server_bytes(n));
    assert_eq!(tight(1), (1, 15 * BLOCK));
    for (n, k) in [tight(1), tight(3), (2, 1 << 19), (2, 1 << 20)] {
        let next = start_job(&dir.path().join(format!("{n}-{k}")), &snapshots, n, k);
        resume.run(&next.config, &mut |_, _| {}).unwrap();
        let client = next.client();
        assert_eq!(client.allocations_and_children().unwrap().len(), 3);
        let found = client.open("kept").unwrap().children().unwrap();
        assert_eq!(found.len(), children.len());
        for (child, spec) in found.iter().zip(&children) {
            assert_eq!(child.labels, spec.labels);
            let handle = client.open_allocation(child).unwrap();
            assert!(handle.read_vec(0, spec.size).unwrap() == contents(spec));
            let parts = child.ranges().map(|(addr, size)| ((addr / k) as u32, size));
            assert!(n != 2 || parts.eq(spec.parts.clone()), "{child:?}");
        }
    }
}

#[test]
fn a_forged_number_does_not_exhaust_the_numbers() {
    for number in [MAX_NUMBER / 2, MAX_NUMBER] {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = dir.path().join("saved");
        let job = start_job(dir.path(), &snapshots, 1, 64 << 10);
        let create = || Chain::open(job.create(false).path).unwrap().meta().clone();
        let forged = Meta {
            number,
            cut: uuid::Uuid::from_u128(1),
            ..create()
        };
        let folder = Folder::open(&snapshots).unwrap();
        let writer = SnapshotWriter::create(folder.dir(), forged).unwrap();
        writer.finish().unwrap();
        assert!(create().number < create().number, "after {number}");
    }
}

/// A scratch cluster keeps its memory after an outage, but not after an interrupted restore.
#[test]
fn a_running_restore_is_an_outage_for_the_exit_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let job = start_job(dir.path(), &dir.path().join("saved"), 1, 1 << 20);
    let exit = || {
        create_for_job(
            &job.config,
            Occasion::Finished,
            None,
            &Default::default(),
            &mut drop,
            &mut drop,
        )
    };
    let admin = Options {
        role: Role::Admin,
        ..Options::from_config(&job.config)
    };
    let admin = Cluster::with_options(admin).unwrap();
    let begin_restore = || {
        let mut restorer = admin.admin().dedicated(0).unwrap();
        let begin = RestoreBegin {
            restore: uuid::Uuid::new_v4(),
        };
        restorer.call::<_, ()>(Kind::RestoreBegin, &begin).unwrap();
        restorer
    };
    let interrupt = |restorer| {
        drop(restorer);
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
        while job.servers[0].is_being_restored() {
            assert!(std::time::Instant::now() < deadline);
            std::thread::yield_now();
        }
    };

    let restorer = begin_restore();
    assert!(exit().unwrap_err().is_outage());
    interrupt(restorer);
    exit().unwrap();

    let mut restorer = begin_restore();
    restorer.write(0, b"half").unwrap();
    restorer.finish().unwrap();
    interrupt(restorer);
    assert_eq!(exit().unwrap_err().kind(), "restoring");
}

#[test]
fn an_exit_snapshot_is_no_parent_and_replaces_no_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = dir.path().join("saved");
    let job = start_job(dir.path(), &snapshots, 1, 1 << 20);
    let exit = || {
        create_for_job(
            &job.config,
            Occasion::Finished,
            None,
            &Default::default(),
            &mut drop,
            &mut drop,
        )
        .unwrap()
    };
    let full = job.create(false);
    let first_exit = exit();
    let incremental = Chain::open(job.create(true).path).unwrap();
    assert_eq!(incremental.meta().parent.unwrap().cut, full.cut);
    exit();
    let folder = Folder::open(&snapshots).unwrap();
    let removed = folder.prune(job.config.name(), 1).unwrap().removed;
    let names = Vec::from_iter(removed.into_iter().map(|entry| entry.name));
    assert_eq!(names, [first_exit.name]);
}

const INTERRUPTED: Occasion = Occasion::Interrupted {
    is_always_valid: true,
    is_preemptible: false,
};

fn save(config: &Config, occasion: Occasion) -> Result<Chain, SnapshotError> {
    let created = create_for_job(
        config,
        occasion,
        None,
        &Default::default(),
        &mut drop,
        &mut drop,
    )?;
    Ok(Chain::open(Path::new(&created.path))?)
}

fn parent_of(chain: &Chain) -> Option<uuid::Uuid> {
    chain.meta().parent.map(|parent| parent.cut)
}

#[test]
fn a_job_saves_only_changed_blocks_until_it_finishes() {
    let dir = tempfile::tempdir().unwrap();
    let job = start_job(dir.path(), &dir.path().join("saved"), 2, 1 << 20);
    let save = |occasion| save(&job.config, occasion).unwrap();
    let client = job.client();
    client.write_at(0, &random_bytes(2 << 20, 1)).unwrap();
    let checkpoint = job.create(false);
    assert_eq!(parent_of(&save(INTERRUPTED)), Some(checkpoint.cut));
    let first = save(Occasion::Periodic);
    assert_eq!(parent_of(&first), None, "the checkpoint might be moved");

    for block in (0..512).step_by(8) {
        client.write_at(block * BLOCK + 100, b"changed").unwrap();
    }
    let second = save(Occasion::Periodic);
    assert_eq!(parent_of(&second), Some(first.meta().cut));
    assert!(second.newest().file_bytes() < 67 * BLOCK);

    job.create(false);
    client.fill(7 * BLOCK, 3 * BLOCK, 0).unwrap();
    let last = save(INTERRUPTED);
    assert_eq!(parent_of(&last), Some(second.meta().cut));
    let mut saved = vec![0; 2 << 20];
    last.read_at(0, &mut saved).unwrap();
    assert!(saved == memory_of(&job));
    let changes = save(Occasion::FinalChanges);
    assert_eq!(parent_of(&changes), Some(last.meta().cut));
    assert_eq!(changes.meta().kind.word(), "interrupted");
    assert_eq!(parent_of(&save(Occasion::Finished)), None);
}

fn memory_of(cluster: &Running) -> Vec<u8> {
    let mut memory = vec![0; cluster.config.space() as usize];
    cluster.client().read_at(0, &mut memory).unwrap();
    memory
}

#[test]
fn incremental_checkpoints_with_a_limit_are_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Running::start(dir.path(), 1, 1 << 20, "[snapshot]\nfull_every = 2");
    let options = SnapshotOptions {
        incremental: true,
        keep: 1.try_into().ok(),
        ..SnapshotOptions::default()
    };
    for files in [1, 2, 1, 2] {
        create_as(&cluster.config, options, &mut drop).unwrap();
        let folder = Folder::open(&cluster.config.snapshot().dir).unwrap();
        assert_eq!(folder.list().unwrap().len(), files);
    }
}

/// Starts a cluster that takes about a second to compress each copy of the 2 MiB that we return.
fn slow_cluster(dir: &Path) -> (Running, Vec<u8>) {
    let cluster = Running::start(dir, 1, 48 << 20, "[snapshot]\nlevel = 19");
    let text = random_bytes(2 << 20, 1).into_iter().map(|byte| byte % 4);
    (cluster, text.collect())
}

fn save_against_cancellations(config: &Config, occasion: Occasion) -> Result<Chain, SnapshotError> {
    std::thread::scope(|scope| {
        let saving = scope.spawn(|| save(config, occasion));
        while !saving.is_finished() {
            make_way(config).unwrap();
        }
        saving.join().unwrap()
    })
}

#[test]
fn a_periodic_snapshot_can_be_cancelled_unless_it_is_the_first() {
    let dir = tempfile::tempdir().unwrap();
    let (job, text) = slow_cluster(dir.path());
    job.client().write_at(0, &text).unwrap();
    save_against_cancellations(&job.config, Occasion::Periodic).unwrap();
    job.client().write_at(0, &text.repeat(24)).unwrap();
    let error = save_against_cancellations(&job.config, Occasion::Periodic).unwrap_err();
    assert!(error.to_string().contains("cancelled"), "{error}");
    assert_eq!(job.config.snapshot().dir.read_dir().unwrap().count(), 1);
}

#[test]
fn a_complete_file_is_only_cancelled_if_the_changes_are_smaller() {
    let dir = tempfile::tempdir().unwrap();
    let (job, text) = slow_cluster(dir.path());
    job.client().write_at(0, &text).unwrap();
    let first = save(&job.config, Occasion::FinalChanges).unwrap();
    assert!(first.meta().is_full() && first.meta().is_finished());
    job.client().write_at(1, &text).unwrap();
    save_against_cancellations(&job.config, Occasion::Finished).unwrap();
    job.client().write_at(0, b"a small change").unwrap();
    let error = save_against_cancellations(&job.config, Occasion::Finished).unwrap_err();
    assert!(error.to_string().contains("cancelled"), "{error}");
}

#[test]
fn a_checkpoint_preempts_the_snapshot_of_a_lingering_job() {
    let dir = tempfile::tempdir().unwrap();
    let (job, text) = slow_cluster(dir.path());
    job.client().write_at(0, &text.repeat(24)).unwrap();
    let occasion = Occasion::Interrupted {
        is_always_valid: false,
        is_preemptible: true,
    };
    std::thread::scope(|scope| {
        let automatic = scope.spawn(|| save(&job.config, occasion));
        mcomp_test_support::wait::wait_until("the file is being written", || {
            job.config
                .snapshot()
                .dir
                .read_dir()
                .is_ok_and(|files| files.count() > 0)
        });
        job.client().fill(0, job.config.space(), 7).unwrap();
        let checkpoint = job.create(false);
        let automatic = automatic.join().unwrap().unwrap();
        assert_eq!(parent_of(&automatic), Some(checkpoint.cut));
    });
}

#[test]
fn snapshot_processes_write_stripes_and_load_them_again() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = dir.path().join("saved");
    let mut job = start_job(dir.path(), &snapshots, 2, 66 << 20);
    let empty = job.create(false);
    let memory = random_bytes(12 << 20, 1).repeat(11);
    job.client().write_at(0, &memory).unwrap();
    let mut published = Vec::new();
    let created = create_for_job(
        &job.config,
        INTERRUPTED,
        None,
        &Default::default(),
        &mut drop,
        &mut |file| published.push(file),
    )
    .unwrap();
    assert_eq!(created.file_bytes / STRIPE_BYTES, 3);
    assert!(created.warning.is_none() && !published.contains(&None));

    // One server is loaded by its snapshot process, and the other is sent its part.
    job.snapshotters.pop();
    job.client().fill(0, job.config.space(), 7).unwrap();
    let restore = Restore::prepare(&job.config, Path::new(&created.path), &mut |_, _| {});
    restore.unwrap().run(&mut |_, _| {}).unwrap();
    assert!(memory_of(&job) == memory);

    let file = File::options().write(true).open(&created.path).unwrap();
    file.write_all_at(&[0; 4096], STRIPE_BYTES + (30 << 20))
        .unwrap();
    let resume = Resume::find(&snapshots).unwrap().unwrap();
    let error = resume
        .run(&job.config, &mut |_, _| {})
        .unwrap_err()
        .to_string();
    assert!(
        error.ends_with(&format!("the one before is {}", empty.path)),
        "{error}"
    );
}

#[test]
fn a_loader_can_write_only_while_its_restore_does() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Running::start(dir.path(), 1, 1 << 20, "");
    let connect = |role| {
        let options = Options {
            role,
            ..Options::from_config(&cluster.config)
        };
        Cluster::with_options(options)
            .unwrap()
            .admin()
            .dedicated(0)
            .unwrap()
    };
    let restore = uuid::Uuid::new_v4();
    let join = |role, restore| {
        let mut loader = connect(role);
        let joined = loader.call::<_, ()>(Kind::RestoreJoin, &RestoreBegin { restore });
        joined.map(|()| loader)
    };
    let mut restorer = connect(Role::Admin);
    restorer
        .call::<_, ()>(Kind::RestoreBegin, &RestoreBegin { restore })
        .unwrap();
    join(Role::Node, restore).expect_err("the restore can still be aborted");
    restorer.change_nothing().unwrap();
    restorer.finish().unwrap();
    join(Role::Client, restore).unwrap_err();
    join(Role::Node, uuid::Uuid::nil()).unwrap_err();

    let mut loader = join(Role::Node, restore).unwrap();
    loader.write(0, b"in time").unwrap();
    loader.finish().unwrap();
    let end = RestoreEnd {
        restore,
        restore_epoch: restorer.welcome().restore_epoch + 1,
        is_handle_only: false,
    };
    restorer.call::<_, ()>(Kind::RestoreEnd, &end).unwrap();
    loader.write(0, b"too late").unwrap();
    loader.finish().unwrap_err();
    join(Role::Node, restore).unwrap_err();
    assert!(memory_of(&cluster).starts_with(b"in time"));
}
