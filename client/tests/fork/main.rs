//! Programs that fork while they use the library: each process goes on as a client of its own.
//!
//! This is a binary of its own, because a forked process keeps copies of all sockets that other
//! tests close.
#![expect(unsafe_code)]
// UNSAFETY: `fork` has no safe form, and neither has the closing of descriptors that others own.

/// Forked processes, and what they report.
mod child;
/// Children that close the descriptors of the library.
mod daemon;
/// Children that inherit TLS connections.
mod encrypted;
/// Forks in the middle of another thread's calls.
mod pause;
#[path = "../real.rs"]
#[expect(dead_code, reason = "no server is stopped here")]
mod real;

use std::io::Read;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Kind, Options, Outcome, RenewedSession, Role};
use mcomp_test_support::stop::StopOnDrop;
use mcomp_wire::control::{RestoreBegin, RestoreEnd};
use uuid::Uuid;

use child::Child;
use real::TestCluster;

const K: u64 = 64 << 10;
const COUNTER: u64 = 8192;

fn client(servers: &TestCluster, change: impl Fn(&mut Options)) -> Cluster {
    let mut options = Options::from_config(&servers.config);
    change(&mut options);
    Cluster::with_options(options).unwrap()
}

/// Adds 1 to the counter this many times, and returns the number of successful calls.
fn add(cluster: &Cluster, count: u64) -> u64 {
    (0..count)
        .filter(|_| cluster.fetch_add(COUNTER, 1).is_ok())
        .count() as u64
}

#[test]
fn each_process_has_its_own_connections() {
    let servers = TestCluster::start(K, 2, "");
    for (round, unix) in [true, false, true, false].into_iter().enumerate() {
        let cluster = client(&servers, |options| {
            (options.unix, options.segment) = (unix, false)
        });
        cluster.write_at(0, &[b'p'; 64]).unwrap();
        cluster.write_at(K, &[b'c'; 64]).unwrap();
        let before = cluster.fetch_add(COUNTER, 0).unwrap();
        let own_bytes =
            |addr, byte| (0..200).all(|_| cluster.read_vec(addr, 64).unwrap() == [byte; 64]);
        let child = Child::fork(|| format!("{} {}", add(&cluster, 200), own_bytes(K, b'c')));
        let own = (add(&cluster, 200), own_bytes(0, b'p'));
        assert_eq!(
            (own, child.report().as_str()),
            ((200, true), "200 true"),
            "round {round}"
        );
        assert_eq!(
            cluster.fetch_add(COUNTER, 0).unwrap() - before,
            400,
            "round {round}"
        );
    }
}

/// A thread that holds a lock of the library does not exist in the forked process.
#[test]
fn a_fork_beside_busy_threads_blocks_nothing() {
    let servers = TestCluster::start(K, 1, "max_connections = 2");
    let (cluster, stop) = (
        client(&servers, |options| options.segment = false),
        AtomicBool::new(false),
    );
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for _ in 0..6 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    add(&cluster, 1);
                }
            });
        }
        for _ in 0..30 {
            let child = Child::fork(|| {
                let mut counts = [0; 4];
                // A thread of the standard library may never start here, because threads of the
                // parent start and end.
                mcomp_process::thread::scope(|scope| {
                    for count in &mut counts {
                        scope.spawn(c"adder", || *count = add(&cluster, 5)).unwrap();
                    }
                });
                counts.iter().sum::<u64>().to_string()
            });
            assert_eq!(child.report(), "20");
        }
    });
}

/// The other thread connects, begins a session, and ends. At its end it holds a lock of the
/// standard library, which each new thread of `std::thread` needs. The child makes calls that start
/// threads.
#[test]
fn a_fork_at_any_allocation_of_another_thread_blocks_nothing() {
    let servers = TestCluster::start(K, 1, "timeout = \"60s\"");
    let cluster = servers.client();
    let use_threads = || {
        cluster.copy_from(&b"bytes"[..], 0, 5, drop).unwrap();
        cluster.copy_to(0, 5, Vec::new(), drop).unwrap();
        cluster
            .session_with_ttl(Duration::from_secs(600))
            .unwrap()
            .close()
            .unwrap();
        "done".to_owned()
    };
    let fork = || match Child::fork(use_threads).report() {
        report if report == "done" => Ok(()),
        report => Err(report),
    };
    let pauses = pause::at_each_allocation(|| drop(use_threads()), fork).unwrap();
    assert!(pauses > 20, "{pauses}");
}

#[test]
fn a_session_and_its_locks_stay_with_the_parent() {
    let servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    let session = cluster.session().unwrap();
    let lock = session.lock("job", Duration::ZERO).unwrap();
    // The parent keeps its own copy of what the child takes and drops.
    let mut of_both = Some((session, lock, cluster.admin().dedicated(0).unwrap()));
    let child = Child::fork(|| {
        let (session, lock, mut dedicated) = of_both.take().unwrap();
        let errors = [
            session.lock("other", Duration::ZERO).unwrap_err(),
            lock.unlock().unwrap_err(),
            dedicated.fill(0, 8, 1).unwrap_err(),
            session.close().unwrap_err(),
        ];
        drop(dedicated);
        assert!(
            errors
                .iter()
                .all(|error| (error.kind(), error.outcome()) == ("usage", Outcome::Fail)),
            "{errors:?}"
        );
        let own = cluster.session().unwrap();
        let rejected = own.lock("job", Duration::ZERO).unwrap_err().kind();
        drop(own.lock("own", Duration::ZERO).unwrap());
        rejected.to_owned()
    });
    assert_eq!(child.report(), "locked", "the parent still holds its lock");
    let (session, lock, mut dedicated) = of_both.unwrap();
    dedicated
        .fill(0, 8, 1)
        .and_then(|()| dedicated.finish())
        .unwrap();
    lock.unlock().unwrap();
    session.close().unwrap();
}

/// Other threads hold the lock of the session during some of the forks.
#[test]
fn a_renewed_session_is_renewed_in_a_forked_process() {
    let servers = TestCluster::start(K, 1, "");
    let renewed = RenewedSession::new(servers.client());
    let parent = renewed.current().unwrap().id();
    let lock = renewed
        .current()
        .unwrap()
        .lock("job", Duration::ZERO)
        .unwrap();
    let stop = AtomicBool::new(false);
    let in_child = || {
        renewed.close().unwrap();
        let own = renewed.current().unwrap().id();
        renewed.close().unwrap();
        (own != parent).to_string()
    };
    let failure = std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                drop(renewed.current());
            }
        });
        (0..20)
            .map(|_| Child::fork(in_child).report())
            .find(|report| report != "true")
    });
    assert_eq!(failure, None);
    assert_eq!(renewed.current().unwrap().id(), parent);
    lock.unlock().expect("the parent still holds its lock");
}

#[test]
fn a_forked_process_can_fork() {
    let servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    assert_eq!(add(&cluster, 10), 10);
    let child = Child::fork(|| {
        let own = add(&cluster, 10);
        let grandchild = Child::fork(|| add(&cluster, 10).to_string());
        format!("{} {}", own + add(&cluster, 10), grandchild.report())
    });
    assert_eq!(child.report(), "20 10");
    assert_eq!(cluster.fetch_add(COUNTER, 0).unwrap(), 40);
}

/// The forked process has copied what its parent computed from the old memory.
#[test]
fn a_forked_process_notices_a_restore() {
    let servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    cluster.write_at(0, b"old").unwrap();
    let (mut restored, tell) = std::io::pipe().unwrap();
    let of_child = tell.try_clone().unwrap();
    let child = Child::fork(|| {
        drop(of_child);
        restored.read_exact(&mut [0]).unwrap();
        let error = cluster.read_vec(0, 3).unwrap_err().kind();
        cluster.reconnect();
        format!("{error} {:?}", cluster.read_vec(0, 3).unwrap())
    });
    let mut admin = client(&servers, |options| options.role = Role::Admin)
        .admin()
        .dedicated(0)
        .unwrap();
    let (restore, restore_epoch) = (Uuid::new_v4(), admin.welcome().restore_epoch + 1);
    admin
        .call::<_, ()>(Kind::RestoreBegin, &RestoreBegin { restore })
        .unwrap();
    admin.write(0, b"new").unwrap();
    admin
        .call::<_, ()>(
            Kind::RestoreEnd,
            &RestoreEnd {
                restore,
                restore_epoch,
                is_handle_only: false,
            },
        )
        .unwrap();
    std::io::Write::write_all(&mut &tell, b"x").unwrap();
    assert_eq!(child.report(), format!("stale_epoch {:?}", b"new"));
}

#[test]
fn old_pointers_lead_nowhere_after_a_renewed_mapping_has_ended() {
    let servers = TestCluster::start(K, 1, "");
    let mapping = servers.client().map_range(0, K).unwrap();
    let child = Child::fork(|| {
        drop(mapping.renew_after_fork().unwrap());
        let is_reserved = std::fs::read_to_string("/proc/self/maps")
            .unwrap()
            .lines()
            .any(|line| {
                let (start, rest) = line.split_once('-').unwrap();
                let [start, end] = [start, rest.split(' ').next().unwrap()]
                    .map(|at| usize::from_str_radix(at, 16).unwrap());
                (start..end).contains(&mapping.as_ptr().addr()) && line.contains(" ---p ")
            });
        let again = mapping.renew_after_fork().unwrap();
        format!("{is_reserved} {}", again.as_ptr() == mapping.as_ptr())
    });
    assert_eq!(child.report(), "true true");
}

#[test]
fn a_fork_does_not_map_the_next_owner_of_leased_memory() {
    let servers = TestCluster::start(K, 1, "");
    let session = servers.client().session().unwrap();
    let name = Some("leased".to_owned());
    let spec = AllocationSpec {
        size: K,
        name,
        lease_ms: Some(60_000),
        shared: true,
        ..AllocationSpec::default()
    };
    let lease = session.allocate(spec).unwrap().lease.unwrap();
    let mapping = session.cluster().map("leased").unwrap();
    let renew = || {
        Child::fork(|| {
            format!(
                "{:?}",
                mapping
                    .renew_after_fork()
                    .map(drop)
                    .map_err(|error| error.kind())
            )
        })
    };
    assert_eq!(renew().report(), "Ok(())");
    session.release(lease.id).unwrap();
    assert_eq!(renew().report(), r#"Err("not_found")"#);
}
