//! A cluster without faults returns no error, however many threads use it: every operation of the
//! client library, on busy and on idle blocks, with the default options. `MCOMP_TEST_QUIET_SECONDS`
//! makes it longer.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::snapshot::connect::connect_snapshot_process;
use mcomp_client::{
    AccumulateOp, AtomicOp, Cluster, ElementType, Error, Options, Pattern, Session, Source,
};
use mcomp_config::{Config, Overrides};
use mcomp_snapshot::file::{Folder, Unsigned};
use mcomp_snapshot::{MAX_CONNECTIONS, Newest, RestoreOptions, list, snapshotter_status};
use mcomp_wire::Role;

use crate::harness::{self, MCOMP, Rule, Setup, StopOnDrop, TIMEOUT, Target, seconds, wait_until};

pub(crate) const THREADS: [usize; 4] = [8, 32, 100, 200];
const BLOCK: u64 = 4096;
/// Memory for data operations, on all three servers. The rest is for allocations.
const AREA: u64 = 5 << 20;
/// The busy blocks are on both sides of the boundary between two servers.
const BUSY: u64 = (2 << 20) - BLOCK;
/// Longest range of one operation.
const MAX_LEN: usize = 3 * BLOCK as usize;

/// The operation that asks one server about itself.
const PROBE: &str = "probe";

/// A thread of the test.
struct Caller {
    cluster: Cluster,
    session: Arc<Session>,
    id: usize,
    /// Successful additions to the counter at address 0.
    added: Cell<u64>,
}

type Operation = (&'static str, fn(&Caller) -> Result<(), Error>);

const OPERATIONS: &[Operation] = &[
    ("read_vec", |c| {
        c.cluster.read_vec(c.addr(), c.len()).map(drop)
    }),
    ("write_at", |c| c.cluster.write_at(c.addr(), &c.bytes())),
    ("lock", |c| c.session.lock("shared", TIMEOUT)?.unlock()),
    ("fill", |c| c.cluster.fill(c.addr(), c.len(), 7)),
    ("compare", |c| {
        c.cluster.compare(c.addr(), &c.bytes()).map(drop)
    }),
    ("allocate", allocate),
    ("checksum", |c| {
        c.cluster.checksum(c.addr(), c.len()).map(drop)
    }),
    ("copy", |c| c.cluster.copy(c.addr(), c.addr(), c.len())),
    ("lock_of_thread", |c| {
        c.session.lock(&format!("own-{}", c.id), TIMEOUT)?.unlock()
    }),
    ("fetch_add", |c| {
        c.cluster
            .fetch_add(0, 1)
            .map(|_| c.added.set(c.added.get() + 1))
    }),
    ("fetch_and", |c| c.cluster.fetch_and(c.addr(), 1).map(drop)),
    ("fetch_or", |c| c.cluster.fetch_or(c.addr(), 1).map(drop)),
    ("fetch_xor", |c| c.cluster.fetch_xor(c.addr(), 1).map(drop)),
    ("lease", lease),
    ("fetch_min", |c| c.cluster.fetch_min(c.addr(), 1).map(drop)),
    ("fetch_max", |c| c.cluster.fetch_max(c.addr(), 1).map(drop)),
    ("swap", |c| c.cluster.swap(c.addr(), 1).map(drop)),
    ("semaphore", |c| {
        c.session.acquire("pool", 3, TIMEOUT)?.unlock()
    }),
    ("compare_exchange", |c| {
        c.cluster.compare_exchange(c.addr(), 0, 1).map(drop)
    }),
    ("compare_exchange_16", |c| {
        c.cluster.compare_exchange_16(c.addr(), 0, 1).map(drop)
    }),
    ("wait", |c| {
        c.cluster
            .wait(c.addr(), 0, Duration::from_millis(1))
            .map(drop)
    }),
    ("wait_at_least", |c| {
        c.cluster
            .wait_at_least(c.addr(), 1, Duration::from_millis(1))
            .map(drop)
    }),
    ("write_and_signal", |c| {
        let signal = mcomp_client::Signal {
            counters: &c.cluster,
            addr: 0,
        };
        c.cluster
            .write_and_signal(c.addr(), &c.bytes(), signal)
            .map(|()| c.added.set(c.added.get() + 1))
    }),
    ("notify", |c| c.cluster.notify(c.addr()).map(drop)),
    ("fenced", fenced),
    ("handle", handle),
    ("soft_reference", soft_reference),
    ("batch", batch),
    ("vectored", vectored),
    ("strided", strided),
    ("accumulate", |c| {
        c.cluster.accumulate_strided(
            AccumulateOp::Add,
            ElementType::F32,
            &[c.addr(), c.addr()],
            &Pattern::new(8, &[])?,
            [1; 16][..].into(),
        )
    }),
    ("queries", queries),
    (PROBE, |c| {
        c.cluster
            .admin()
            .consensus(c.id as u32 % 3)
            .and_then(|_| c.cluster.admin().status(c.id as u32 % 3))
            .map(drop)
    }),
    ("stream", stream),
    ("range", range),
    ("session", |c| c.cluster.session()?.close()),
];

impl Caller {
    /// An address for a range of [`MAX_LEN`], in half of the cases in the busy blocks.
    fn addr(&self) -> u64 {
        let area = if fastrand::bool() {
            BUSY..BUSY + 2 * BLOCK
        } else {
            BLOCK..AREA - MAX_LEN as u64
        };
        fastrand::u64(area) / 16 * 16
    }

    fn len(&self) -> u64 {
        fastrand::u64(1..=if fastrand::bool() { 64 } else { MAX_LEN as u64 })
    }

    fn bytes(&self) -> Vec<u8> {
        vec![self.id as u8; self.len() as usize]
    }

    fn spec(&self, lease_ms: Option<u64>) -> AllocationSpec {
        let name = Some(format!("of-{}", self.id));
        AllocationSpec {
            size: fastrand::u64(1..3000),
            name,
            lease_ms,
            ..AllocationSpec::default()
        }
    }
}

fn allocate(caller: &Caller) -> Result<(), Error> {
    let spec = caller.spec(None);
    let Allocation {
        addr,
        size,
        generation,
        ..
    } = caller.session.allocate(spec)?;
    assert_eq!(caller.cluster.read_vec(addr, size)?, vec![0; size as usize]);
    caller.cluster.write_at(addr, &[1])?;
    let size = fastrand::u64(1..3000);
    let Allocation {
        addr, generation, ..
    } = caller.session.resize(addr, size, Some(generation))?;
    caller.session.free(addr, Some(generation)).map(drop)
}

/// Small allocations share their blocks with neighbours that come and go.
fn handle(caller: &Caller) -> Result<(), Error> {
    let Allocation { size, name, .. } = caller.session.allocate(caller.spec(None))?;
    let renamed = format!("renamed-{}", caller.id);
    caller
        .session
        .rename(&name.expect("it has one"), &renamed)?;
    let (handle, bytes) = (
        caller.cluster.open(&renamed)?,
        vec![caller.id as u8; size as usize],
    );
    handle.write_at(0, &bytes)?;
    handle.copy(0, size / 2, size / 2)?;
    let mut batch = caller.cluster.batch();
    batch.on(&handle).write(0, &bytes[..1]).read(0, size);
    batch
        .run()
        .into_iter()
        .try_for_each(|result| result.map(drop))?;
    assert_eq!(handle.read_vec(0, size)?, bytes);
    caller.session.free_named(&renamed).map(drop)
}

/// A reader finishes reading an allocation that has been freed.
fn soft_reference(caller: &Caller) -> Result<(), Error> {
    let Allocation { size, name, .. } = caller.session.allocate(caller.spec(None))?;
    let name = name.expect("it has one");
    let bytes = vec![caller.id as u8; size as usize];
    caller.cluster.open(&name)?.write_at(0, &bytes)?;
    let reference = caller.session.retain_softly(&name)?.expect("it exists");
    caller.session.free_named(&name)?;
    assert_eq!(reference.open(&caller.cluster)?.read_vec(0, size)?, bytes);
    Ok(())
}

fn lease(caller: &Caller) -> Result<(), Error> {
    let spec = caller.spec(Some(60_000));
    let allocation = caller.session.allocate(spec)?;
    let lease = allocation.lease.expect("it was asked for").id;
    caller.session.renew(lease, 50_000)?;
    let fence = caller.session.transfer(lease, caller.session.id())?.fence;
    let fence = mcomp_client::meta::Fence {
        id: lease,
        number: fence,
    };
    caller
        .cluster
        .fenced(fence)
        .write_at(allocation.addr, &[1])?;
    caller.session.release(lease).map(drop)
}

fn fenced(caller: &Caller) -> Result<(), Error> {
    let lock = caller
        .session
        .lock(&format!("block-{}", caller.id % 8), TIMEOUT)?;
    let (addr, cluster) = (
        AREA - (caller.id as u64 % 8 + 1) * BLOCK,
        caller.cluster.fenced(lock.fence()),
    );
    cluster.write_at(addr, &[1])?;
    cluster.read_vec(addr, 1)?;
    lock.unlock()
}

fn batch(caller: &Caller) -> Result<(), Error> {
    let (addrs, data, cluster) = (
        [(); 6].map(|()| caller.addr()),
        caller.bytes(),
        caller.cluster.clone(),
    );
    let mut batch = cluster.batch();
    batch
        .read(addrs[0], 100)
        .write(addrs[1], data)
        .fill(addrs[2], 100, 1)
        .atomic(addrs[3], AtomicOp::Add, 1);
    batch
        .compare_exchange(addrs[4], 0, 1)
        .compare_exchange_16(addrs[5], 0, 1);
    batch
        .run()
        .into_iter()
        .try_for_each(|result| result.map(drop))
}

fn vectored(caller: &Caller) -> Result<(), Error> {
    let mut buffer = [0; 10_000];
    let starts = [caller.addr(), caller.addr()];
    for len in [50, 5000] {
        caller
            .cluster
            .gather(&starts, len, &mut buffer[..2 * len])?;
        caller.cluster.scatter(&starts, len, &buffer[..2 * len])?;
    }
    Ok(())
}

fn strided(caller: &Caller) -> Result<(), Error> {
    let (cluster, starts) = (&caller.cluster, [caller.addr()]);
    let (pattern, repeated) = (
        Pattern::new(4, &[(3, 4000), (10, 12)])?,
        Pattern::new(4, &[(30, 0)])?,
    );
    let scalar = Source::broadcast(&[1; 4], &repeated).expect("a scalar");
    let (add, element) = (AccumulateOp::Add, ElementType::U32);
    let mut bytes = [0; 120];
    cluster.read_strided(&starts, &pattern, &mut bytes)?;
    cluster.write_strided(&starts, &pattern, bytes[..].into())?;
    cluster.accumulate_strided(add, element, &starts, &pattern, scalar)?;
    let mut batch = cluster.batch();
    batch
        .accumulate_strided(add, element, &starts, &pattern, scalar)
        .read_strided(&starts, &pattern, &mut bytes)
        .accumulate_strided(add, element, &[caller.addr()], &pattern, scalar)
        .write_strided(&starts, &pattern, scalar);
    batch
        .run()
        .into_iter()
        .try_for_each(|result| result.map(drop))
}

fn queries(caller: &Caller) -> Result<(), Error> {
    let Caller {
        cluster,
        session,
        id,
        ..
    } = caller;
    cluster.allocations()?;
    cluster.allocation_at(0)?.expect("the area of the test");
    cluster.allocation_named(&format!("of-{id}"))?;
    cluster.locks()?;
    cluster.space_report()?;
    cluster.admin().members()?;
    session.free_orphans().map(drop)
}

fn stream(caller: &Caller) -> Result<(), Error> {
    let (addr, data) = (caller.addr(), caller.bytes());
    caller
        .cluster
        .copy_from(&data[..], addr, data.len() as u64, |_| {})?;
    caller
        .cluster
        .copy_to(addr, data.len() as u64, std::io::sink(), |_| {})
        .map(drop)
}

fn range(caller: &Caller) -> Result<(), Error> {
    let mut range = caller.cluster.range(caller.addr(), MAX_LEN as u64)?;
    let io = |source| Error::Io {
        what: "using a range",
        source: Arc::new(source),
    };
    range.write_all(&caller.bytes()).map_err(io)?;
    range.seek(SeekFrom::Start(0)).map_err(io)?;
    range.read_to_end(&mut Vec::new()).map(drop).map_err(io)
}

/// Lets threads execute all operations until `is_over`. Returns the number of operations, the
/// errors by operation, and the successful additions.
fn run(
    callers: Vec<Caller>,
    is_over: impl Fn() -> bool + Sync,
) -> (u64, BTreeMap<&'static str, Vec<String>>, u64) {
    let (count, added) = (AtomicU64::new(0), AtomicU64::new(0));
    let threads = callers.len() as u32;
    let mut errors: BTreeMap<&'static str, Vec<String>> = BTreeMap::new();
    let run = |caller: Caller| {
        let mut errors = Vec::new();
        errors.extend(
            caller
                .session
                .barrier("begin", threads, TIMEOUT)
                .err()
                .map(|error| ("barrier", error)),
        );
        for (name, operation) in OPERATIONS.iter().cycle().skip(caller.id % OPERATIONS.len()) {
            errors.extend(operation(&caller).err().map(|error| (*name, error)));
            count.fetch_add(1, Ordering::Relaxed);
            if is_over() {
                break;
            }
        }
        added.fetch_add(caller.added.get(), Ordering::Relaxed);
        errors
    };
    std::thread::scope(|scope| {
        let run = &run;
        let threads: Vec<_> = callers
            .into_iter()
            .map(|caller| scope.spawn(move || run(caller)))
            .collect();
        for (name, error) in threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("no panic"))
        {
            errors
                .entry(name)
                .or_default()
                .push(format!("{}: {error}", error.kind()));
        }
    });
    (count.into_inner(), errors, added.into_inner())
}

fn no_errors(replicas: u32) {
    let cluster = Setup::new(3, "2MiB")
        .without_disk()
        .replicated(replicas)
        .start_servers();
    cluster.wait_until_serving();
    let first = cluster.client();
    let owner = first.session().expect("a session");
    let area = owner
        .allocate(AllocationSpec {
            size: AREA,
            ..AllocationSpec::default()
        })
        .expect("an empty cluster");
    assert_eq!(area.addr, 0);
    let time = seconds("MCOMP_TEST_QUIET_SECONDS", 16) / (2 * THREADS.len() as u32);
    let mut total = 0;
    for (threads, is_shared) in THREADS
        .iter()
        .flat_map(|threads| [(*threads, true), (*threads, false)])
    {
        let open = |cluster: Cluster| {
            (
                cluster.clone(),
                Arc::new(cluster.session().expect("a session")),
            )
        };
        let shared = open(first.clone());
        let caller = |id| {
            let (cluster, session) = if is_shared {
                shared.clone()
            } else {
                open(cluster.client())
            };
            Caller {
                cluster,
                session,
                id,
                added: Cell::new(0),
            }
        };
        let callers = (0..threads).map(caller).collect();
        let end = Instant::now() + time;
        let (count, errors, added) = run(callers, || Instant::now() >= end);
        total += added;
        println!(
            "{replicas} replicas, {threads} threads, one handle: {is_shared}: {count} operations"
        );
        let shown = errors.iter().map(|(name, errors)| {
            format!("{name}: {} errors, first {}\n", errors.len(), errors[0])
        });
        assert!(
            errors.is_empty(),
            "{threads} threads, one handle: {is_shared}\n{}",
            shown.collect::<String>()
        );
        assert_eq!(
            first.fetch_add(0, 0).expect("the counter"),
            total,
            "no addition is lost or repeated"
        );
        assert_eq!(
            first.locks().expect("the locks"),
            [],
            "all locks are released"
        );
    }
}

#[test]
fn many_threads_get_no_errors() {
    no_errors(1);
}

#[test]
fn many_threads_get_no_errors_with_replicas() {
    no_errors(3);
}

/// Each server restarts with this build, and then with the binary in `MCOMP_TEST_PREVIOUS` again.
/// The default is this build too.
#[test]
fn an_upgrade_and_a_return_cause_no_errors() {
    let previous = std::env::var("MCOMP_TEST_PREVIOUS").unwrap_or_else(|_| MCOMP.to_owned());
    let as_previous = ["sh", "-c", "shift && exec \"$0\" \"$@\"", &previous];
    let mut cluster = Setup::new(3, "2MiB").without_disk().replicated(3).prepare();
    for id in 0..3 {
        cluster.spawn_server(&as_previous, id);
    }
    cluster.wait_until_ready();
    let client = cluster.client();
    let session = Arc::new(client.session_with_ttl(TIMEOUT).expect("a session"));
    session
        .allocate(AllocationSpec {
            size: AREA,
            ..AllocationSpec::default()
        })
        .expect("an empty cluster");
    let caller = |id| Caller {
        cluster: client.clone(),
        session: Arc::clone(&session),
        id,
        added: Cell::new(0),
    };
    let callers = (0..THREADS[0]).map(caller).collect();
    let counter = || client.fetch_add(0, 0).expect("the counter");

    let is_over = AtomicBool::new(false);
    let (_, mut errors, added) = std::thread::scope(|scope| {
        let stop = StopOnDrop(&is_over);
        let load = scope.spawn(|| run(callers, || is_over.load(Ordering::Relaxed)));
        for (prefix, id) in [&[][..], &as_previous]
            .into_iter()
            .flat_map(|prefix| [0, 1, 2].map(|id| (prefix, id)))
        {
            cluster.stop_server(id);
            cluster.start_server_with_prefix(prefix, id);
            cluster.wait_until_ready();
            let before = counter();
            wait_until("the threads use these servers", || {
                counter() > before + THREADS[0] as u64
            });
        }
        drop(stop);
        load.join().expect("no panic")
    });
    // No other server can reply to it during a restart.
    errors.remove(PROBE);
    assert!(errors.is_empty(), "{errors:#?}");
    assert_eq!(counter(), added, "no addition is lost or repeated");
}

/// Server 0 has the counter, and some of the busy blocks. Server 2 has the allocations.
#[test]
fn moves_cause_no_errors() {
    let cluster = Setup::new(3, "2MiB")
        .without_disk()
        .with("[client]\ntimeout = '30s'")
        .start_servers();
    let Some(mut targets) = [0, 2]
        .into_iter()
        .map(|id| Target::new(&cluster, id))
        .collect::<Option<Vec<_>>>()
    else {
        return;
    };
    let client = cluster.client();
    let session = Arc::new(client.session_with_ttl(TIMEOUT).expect("a session"));
    session
        .allocate(AllocationSpec {
            size: AREA,
            ..AllocationSpec::default()
        })
        .expect("an empty cluster");
    let caller = |id| Caller {
        cluster: client.clone(),
        session: Arc::clone(&session),
        id,
        added: Cell::new(0),
    };
    let callers = (0..THREADS[1]).map(caller).collect();
    let counter = || client.fetch_add(0, 0).expect("the counter");

    let is_over = AtomicBool::new(false);
    let (_, errors, added) = std::thread::scope(|scope| {
        let stop = StopOnDrop(&is_over);
        let load = scope.spawn(|| run(callers, || is_over.load(Ordering::Relaxed)));
        for target in &mut targets {
            target.start();
            target.take_over(&cluster);
            let before = counter();
            wait_until("the threads use the target", || {
                counter() > before + THREADS[1] as u64
            });
        }
        drop(stop);
        load.join().expect("no panic")
    });
    assert!(errors.is_empty(), "{errors:#?}");
    assert_eq!(counter(), added, "no addition is lost or repeated");
}

/// Each thread writes a block of its own, adds to one counter, and allocates on the servers that
/// stay.
fn no_errors_beside_a_removal(replicas: u32) {
    let setup = Setup::new(3, "128KiB")
        .without_disk()
        .replicated(replicas)
        .with("[client]\ntimeout = '30s'");
    let mut cluster = setup.clone().start_servers();
    let client = cluster.client();
    let session = client.session_with_ttl(TIMEOUT).expect("a session");
    let allocate = |thread: usize| {
        let parts = vec![(thread as u32 % 3, BLOCK)];
        session
            .allocate(AllocationSpec {
                size: BLOCK,
                parts,
                ..AllocationSpec::default()
            })
            .expect("an allocation")
    };
    let (counter, is_over) = (allocate(0).addr, AtomicBool::new(false));
    let rounds = [(); THREADS[0]].map(|()| AtomicU64::new(0));
    let work = |thread: usize| {
        let own = allocate(thread).addr;
        while !is_over.load(Ordering::Relaxed) {
            let bytes = [rounds[thread].load(Ordering::Relaxed) as u8; BLOCK as usize];
            client.write_at(own, &bytes).expect("a write");
            client.fetch_add(counter, 1).expect("an addition");
            let Allocation {
                addr, generation, ..
            } = allocate(thread);
            session.free(addr, Some(generation)).expect("a free");
            assert!(client.read_vec(own, BLOCK).expect("a read") == bytes);
            rounds[thread].fetch_add(1, Ordering::Relaxed);
        }
    };
    let counts = || rounds.each_ref().map(|count| count.load(Ordering::Relaxed));
    let await_rounds = || {
        let before = counts();
        wait_until("each thread continues", || {
            counts()
                .iter()
                .zip(before)
                .all(|(now, before)| *now > before + 1)
        });
    };
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        scope.spawn(|| at_once(THREADS[0], work));
        await_rounds();
        cluster.add_server_to_config(setup);
        cluster.start_server(3);
        cluster.ok(&["member", "add", &cluster.address(3)]);
        await_rounds();
        cluster.ok(&["member", "remove", "3"]);
        await_rounds();
    });
    let sum: u64 = counts().iter().sum();
    assert_eq!(
        client.fetch_add(counter, 0).expect("the counter"),
        sum,
        "no addition is lost or repeated"
    );
}

#[test]
fn timed_an_addition_and_a_removal_cause_no_errors() {
    no_errors_beside_a_removal(1);
}

#[test]
fn timed_an_addition_and_a_removal_cause_no_errors_with_replicas() {
    no_errors_beside_a_removal(3);
}

/// On a busy machine, a server may learn of entries seconds after the others. That is within the
/// timeout of the client.
#[test]
fn a_late_server_causes_no_errors() {
    const DELAY: Duration = Duration::from_millis(1800);
    let cluster = Setup::new(3, "64KiB")
        .without_disk()
        .breakable()
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let session = client.session().expect("a session");
    let leader = client
        .admin()
        .consensus(0)
        .expect("a report")
        .leader
        .expect("a leader");
    let (late, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let spec = AllocationSpec {
        size: BLOCK,
        avoid: vec![leader, other],
        ..AllocationSpec::default()
    };
    let allocate = |lease_ms| {
        session.allocate(AllocationSpec {
            lease_ms,
            ..spec.clone()
        })
    };
    let (plain, leased) = (
        allocate(None).expect("room"),
        allocate(Some(60_000)).expect("room"),
    );
    cluster.network().set_rule(leader, late, Rule::LoseMetadata);
    std::thread::scope(|scope| {
        scope.spawn(|| allocate(None).expect("only the late server may have it"));
        scope.spawn(|| {
            session
                .transfer(leased.lease.as_ref().expect("a lease").id, session.id())
                .expect("a transfer")
        });
        scope.spawn(|| {
            let lock = session.lock("job", TIMEOUT).expect("two of three");
            client
                .fenced(lock.fence())
                .write_at(plain.addr, b"x")
                .expect("a write with a new token");
        });
        // The length of the fault is the subject of the test.
        std::thread::sleep(DELAY);
        cluster.network().set_rule(leader, late, Rule::Pass);
    });
}

/// Behind NAT, a client has other addresses than the servers. Its first request compares the
/// clusters of all servers.
#[test]
fn other_addresses_of_the_same_servers_cause_no_errors() {
    let cluster = Setup::new(3, "64KiB").without_disk().start_servers();
    cluster.wait_until_serving();
    let mut options = Options::from_config(&cluster.config());
    // A leading zero in the port.
    for address in options.servers.iter_mut() {
        *address = address.replace(':', ":0");
    }
    for threads in THREADS {
        let client = Cluster::with_options(options.clone()).expect("a client");
        std::thread::scope(|scope| {
            for id in 0..threads as u64 {
                let client = &client;
                scope.spawn(move || match id % 4 {
                    3 => drop(client.space_report().expect("a query")),
                    server => client.write_at(server << 16, b"x").expect("a write"),
                });
            }
        });
    }
}

/// A snapshot process has fewer connections than there are threads.
#[test]
fn many_readers_of_snapshots_get_no_errors() {
    let cluster = Setup::new(1, "64KiB")
        .with("[client]\ntimeout = '30s'\nconnect_timeout = '30s'")
        .start();
    cluster.ok(&["write", "0", "kept"]);
    cluster.ok(&["snapshot", "create"]);
    let (config, folder) = (config_without_folder(&cluster), cluster.snapshot_dir());
    let read = |id: usize| match id % 4 {
        0 => find_newest_remotely(&config),
        1 => assert_eq!(list(&config, 0).expect("a list").len(), 1),
        2 => assert_eq!(snapshotter_status(&config, 0).expect("a status").ok, 1),
        _ => assert_eq!(
            Folder::open(&folder)
                .and_then(|folder| folder.list())
                .expect("a list")
                .len(),
            1
        ),
    };
    for threads in THREADS {
        at_once(threads, read);
    }
}

/// A search that waited for a second connection could deadlock with other searches. The file is
/// large enough for several threads to verify it.
#[test]
fn a_search_for_the_newest_snapshot_needs_only_one_connection() {
    const BYTES: usize = 32 << 20;
    let cluster = Setup::new(1, "32MiB").start();
    let mut noise = vec![0; BYTES];
    fastrand::Rng::with_seed(1).fill(&mut noise);
    cluster.client().write_at(0, &noise).expect("a write");
    cluster.ok(&["snapshot", "create"]);
    let config = config_without_folder(&cluster);
    // One user can have half of the connections.
    let _others: Vec<_> = (1..MAX_CONNECTIONS / 2)
        .map(|_| connect_snapshot_process(&config, 0, Role::Admin).expect("a connection"))
        .collect();
    find_newest_remotely(&config);
}

/// Without a folder of its own, a search reads each byte with SNAPSHOT_READ.
fn config_without_folder(cluster: &harness::Cluster) -> Config {
    let text = std::fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    let path = cluster.dir.path().join("elsewhere/mcomp.cfg");
    Config::parse(&text, &path, &Overrides::default()).expect("a configuration")
}

fn find_newest_remotely(config: &Config) {
    let options = RestoreOptions {
        unsigned: Unsigned::Reject,
        accepts_loss: false,
    };
    let newest = Newest::find(config, options, false, &mut |_, _| {}).expect("a search");
    assert!(newest.path.is_relative());
}

/// Calls `work` on this many threads at the same time, with the number of each.
pub(crate) fn at_once(threads: usize, work: impl Fn(usize) + Sync) {
    let (start, work) = (&Barrier::new(threads), &work);
    std::thread::scope(|scope| {
        for id in 0..threads {
            scope.spawn(move || {
                start.wait();
                work(id);
            });
        }
    });
}
