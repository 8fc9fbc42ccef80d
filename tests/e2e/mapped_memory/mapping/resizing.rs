//! A cluster grows from 3 to 7 servers, moves each of them, and shrinks to 3. Programs with the
//! first mcomp.cfg use the memory of every server meanwhile, and no call may fail.

use std::fs;
use std::process::Stdio;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::thread::ScopedJoinHandle;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{
    AccumulateOp, Cluster as Client, ElementType, Error, MappedCopy, Mapping, Options, Pattern,
    Session,
};

use super::machines::start_pager;
use super::{BLOCK, read_word};
use crate::harness::{
    Cluster, Setup, TIMEOUT, Target, pause_between_polls, private_mounts, wait_at_most,
};

const FIRST: u32 = 3;
const MOST: u32 = 7;
/// Size of each allocation.
const SIZE: u64 = 2 * BLOCK;
const PAGER: &str = "elsewhere";

#[test]
fn a_cluster_grows_moves_and_shrinks_under_load() {
    grow_move_and_shrink(1);
}

#[test]
fn a_replicated_cluster_grows_moves_and_shrinks_under_load() {
    grow_move_and_shrink(3);
}

fn grow_move_and_shrink(replicas: u32) {
    let Some(_) = private_mounts() else { return };
    let lines =
        "[client]\ntimeout = \"30s\"\n[mapping]\nlease = \"2min\"\n[snapshot]\nhold_max = \"10s\"";
    let setup = Setup::new(FIRST, "128KiB")
        .replicated(replicas)
        .without_disk()
        .with(lines);
    let mut cluster = setup.clone().start();
    let _pager =
        (replicas == 1).then(|| start_pager(cluster.command(&["pager"]).env("MCOMP_PAGER", PAGER)));
    let options = Options {
        pager: Some(PAGER.to_owned()),
        ..Options::from_config(&cluster.config())
    };
    let kinds = [
        Kind::Write,
        Kind::Add,
        Kind::Allocate,
        if replicas == 1 {
            Kind::Map
        } else {
            Kind::Release
        },
    ];
    let workers = kinds.map(|kind| Worker::new(kind, &options));
    let (servers, mut targets) = (AtomicU32::new(FIRST), Vec::new());

    std::thread::scope(|scope| {
        let threads = workers
            .iter()
            .map(|worker| (worker, scope.spawn(|| worker.run(&servers))))
            .collect();
        let load = Load {
            servers: &servers,
            threads,
        };
        for id in FIRST..MOST {
            cluster.add_server_to_config(setup.clone());
            cluster.start_server(id);
            cluster.start_snapshotter(id);
            beside_a_snapshot(&cluster, || {
                cluster.ok(&["member", "add", &cluster.address(id)])
            });
            take_snapshot(&cluster);
            load.use_servers(id + 1);
        }
        for id in 0..MOST {
            targets.push(move_server(&mut cluster, id));
            take_snapshot(&cluster);
            load.use_servers(MOST);
        }
        for id in (FIRST..MOST).rev() {
            load.use_servers(id);
            beside_a_snapshot(&cluster, || save_with(&cluster, &["member", "remove"]));
            targets[id as usize].await_end();
            take_snapshot(&cluster);
        }
        load.use_servers(FIRST);
        cluster.ok(&["health"]);
    });
}

/// Moves a server and its snapshot process. The mcomp.cfg of later commands and processes has the
/// new address.
fn move_server(cluster: &mut Cluster, id: u32) -> Target {
    let mut target = Target::new(cluster, id).expect("private mounts");
    target.start();
    target.start_snapshotter();
    beside_a_snapshot(cluster, || target.take_over(cluster));
    cluster.stop_snapshotter(id);
    fs::copy(&target.config, cluster.config_path()).expect("mcomp.cfg is written");
    target
}

fn take_snapshot(cluster: &Cluster) {
    save_with(cluster, &["snapshot", "create"]);
}

/// Runs a command that saves a snapshot. On a busy machine, the pager can return its blocks too
/// late for a cut, which says "try again".
fn save_with(cluster: &Cluster, command: &[&str]) {
    wait_at_most(TIMEOUT, "a snapshot is saved", || {
        let output = cluster.run(command);
        let is_late = String::from_utf8_lossy(&output.stderr).contains("has not returned mapped");
        assert!(output.status.success() || is_late, "{output:?}");
        output.status.success()
    });
}

/// Makes a change while a snapshot is requested. That may be rejected.
fn beside_a_snapshot<T>(cluster: &Cluster, change: impl FnOnce() -> T) {
    let mut command = cluster.command(&["snapshot", "create"]);
    let snapshot = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("mcomp runs");
    change();
    let output = snapshot.wait_with_output().expect("mcomp ends");
    assert!(
        matches!(output.status.code(), Some(0 | 69 | 75)),
        "{output:?}"
    );
}

/// The running workers. Dropping it ends them.
struct Load<'a> {
    servers: &'a AtomicU32,
    threads: Vec<(&'a Worker, ScopedJoinHandle<'a, ()>)>,
}

impl Load<'_> {
    /// Waits until each worker has used the memory of the first `servers` servers, and has none on
    /// others.
    fn use_servers(&self, servers: u32) {
        self.servers.store(servers, SeqCst);
        for (worker, thread) in &self.threads {
            let before = worker.rounds.load(SeqCst);
            wait_at_most(2 * TIMEOUT, "each worker has made a whole round", || {
                assert!(
                    !thread.is_finished(),
                    "the worker for {:?} has failed",
                    worker.kind
                );
                worker.rounds.load(SeqCst) >= before + 2
            });
        }
    }
}

impl Drop for Load<'_> {
    fn drop(&mut self) {
        self.servers.store(0, SeqCst);
    }
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Write,
    Add,
    /// Replaces its allocations by new ones.
    Allocate,
    /// Stores through a pager.
    Map,
    Release,
}

/// A program with one allocation on each server.
struct Worker {
    kind: Kind,
    client: Client,
    session: Session,
    rounds: AtomicU64,
}

/// An allocation of a worker. All of its words have the value `count`.
struct Share {
    name: String,
    handle: Client,
    count: u64,
    mapping: Option<Mapping>,
    copy: Option<MappedCopy>,
}

impl Worker {
    fn new(kind: Kind, options: &Options) -> Worker {
        let client = Client::with_options(options.clone()).expect("a client");
        let session = client.session_with_ttl(10 * TIMEOUT).expect("a session");
        Worker {
            kind,
            client,
            session,
            rounds: AtomicU64::new(0),
        }
    }

    /// Makes rounds until `servers` is 0.
    fn run(&self, servers: &AtomicU32) {
        let mut shares = Vec::new();
        loop {
            let servers = servers.load(SeqCst);
            self.round(&mut shares, servers)
                .unwrap_or_else(|error| panic!("{:?}: {error} ({error:?})", self.kind));
            if servers == 0 {
                return;
            }
            self.rounds.fetch_add(1, SeqCst);
        }
    }

    fn round(&self, shares: &mut Vec<Share>, servers: u32) -> Result<(), Error> {
        while shares.len() > servers as usize {
            self.free(shares.pop().expect("a share"))?;
        }
        for server in 0..servers {
            if shares.len() == server as usize {
                shares.push(self.allocate(server)?);
            }
            let share = &mut shares[server as usize];
            share.check()?;
            self.count_up(share)?;
            if let Kind::Allocate = self.kind {
                self.free(std::mem::replace(share, self.allocate(server)?))?;
            }
            // The changes of the cluster need the processor, too.
            for _ in 0..4 {
                pause_between_polls();
            }
        }
        Ok(())
    }

    fn allocate(&self, server: u32) -> Result<Share, Error> {
        let name = format!("{:?}-{server}-{}", self.kind, uuid::Uuid::new_v4());
        let (size, parts) = (SIZE, vec![(server, SIZE)]);
        self.session.allocate(AllocationSpec {
            size,
            parts,
            name: Some(name.clone()),
            ..Default::default()
        })?;
        let mapping = matches!(self.kind, Kind::Map)
            .then(|| self.client.map(&name))
            .transpose()?;
        let copy = matches!(self.kind, Kind::Release)
            .then(|| self.client.map_copy(&name))
            .transpose()?;
        Ok(Share {
            handle: self.client.open(&name)?,
            name,
            count: 0,
            mapping,
            copy,
        })
    }

    fn free(&self, share: Share) -> Result<(), Error> {
        share.check()?;
        drop(share.mapping);
        self.session.free_named(&share.name).map(drop)
    }

    /// Adds 1 to each word.
    fn count_up(&self, share: &mut Share) -> Result<(), Error> {
        share.count += 1;
        if let Some(mapping) = &share.mapping {
            let words = mapping.view::<u64>()?;
            for at in 0..SIZE as usize / 8 {
                words.set(at, words.get(at) + 1);
            }
        } else if let Some(copy) = &mut share.copy {
            copy.acquire()?;
            for word in copy.values_mut::<u64>().iter_mut() {
                *word += 1;
            }
            copy.release()?;
        } else if let Kind::Add = self.kind {
            assert_eq!(share.handle.fetch_add(0, 1)? + 1, share.count);
            let ones = &words(1)[8..];
            share.handle.accumulate_strided(
                AccumulateOp::Add,
                ElementType::U64,
                &[8],
                &Pattern::new(ones.len() as u64, &[])?,
                ones.into(),
            )?;
        } else {
            share.handle.write_at(0, &words(share.count))?;
        }
        Ok(())
    }
}

impl Share {
    fn check(&self) -> Result<(), Error> {
        let is_right = self.handle.read_vec(0, SIZE)? == words(self.count);
        assert!(
            is_right,
            "{} begins with {:?}, not {}",
            self.name,
            read_word(&self.handle, 0),
            self.count
        );
        Ok(())
    }
}

/// The contents of an allocation whose words have this value.
fn words(value: u64) -> Vec<u8> {
    value.to_le_bytes().repeat(SIZE as usize / 8)
}
