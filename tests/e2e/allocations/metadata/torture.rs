//! Clients and servers that are killed, frozen and disconnected at random, while the clients
//! allocate, free, renew and lock.
//!
//! Each client is a real `mcomp shell`. All replies are recorded, and the record must be
//! consistent:
//! - An address never has two owners at a time, and a lock never has two holders.
//! - No generation or fence is given out twice.
//! - Memory contains what its owner wrote.
//! - Every acknowledged allocation exists.
//!
//! In the end all clients die, and their locks, leases and memory must be gone. Times are lower
//! bounds: a lease or a session counts from its request, by a clock that is not faster than the
//! cluster's.

/// The record of all replies, and its checks.
mod record;

/// What a client does and expects.
mod client;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use mcomp_client::Lock;
use rustix::process::Signal;

use self::client::{Client, Mine, final_lock_of};
use self::record::Record;
use super::json_of;
use crate::harness::{Cluster, Network, Rule, Setup, TIMEOUT, scaled, seed, wait_until};

const SERVERS: u32 = 3;
const K: u64 = 128 << 10;
const CLIENTS: u64 = 8;

/// State that all threads share.
struct Torture<'a> {
    /// Locked to start, kill or freeze a process, and to disconnect it.
    cluster: &'a Mutex<Cluster>,
    record: Mutex<Record>,
    /// Completed operations, whatever their outcome.
    done: AtomicU64,
    acknowledged: AtomicU64,
    max: u64,
}

/// How often servers were killed, frozen and disconnected.
#[derive(Debug, Default)]
struct Faults {
    kills: u64,
    freezes: u64,
    cuts: u64,
}

/// Injects faults until the clients have done enough operations.
fn inject_faults(torture: &Torture<'_>, random: &mut fastrand::Rng) -> Faults {
    let progress = || torture.done.load(Relaxed).min(torture.max);
    let wait_for = |operations: u64| {
        let enough = (progress() + operations).min(torture.max);
        wait_until("clients are at work", || progress() >= enough);
    };
    let cluster = || torture.cluster.lock().expect("it is whole");
    let mut faults = Faults::default();
    while progress() < torture.max {
        wait_for(random.u64(20..80));
        let victim = random.u32(..SERVERS);
        match random.u8(..3) {
            0 => {
                cluster().kill_server(victim);
                wait_for(random.u64(..10));
                cluster().start_server(victim);
                faults.kills += 1;
            }
            1 => {
                cluster().freeze_server(victim);
                wait_for(random.u64(..10));
                cluster().signal_server(victim, Signal::CONT);
                faults.freezes += 1;
            }
            _ => {
                disturb_network(cluster().network(), victim, random);
                // Sometimes long enough for another leader.
                wait_for(random.u64(..40));
                cluster().network().heal();
                faults.cuts += 1;
            }
        }
    }
    faults
}

/// Applies a random rule to what a server sends, receives, or both.
fn disturb_network(network: &Network, victim: u32, random: &mut fastrand::Rng) {
    let delay = Duration::from_millis(random.u64(1..500));
    let rule = [Rule::Hold, Rule::Lose, Rule::Refuse, Rule::Delay(delay)][random.usize(..4)];
    let (sends, receives) = [(true, true), (true, false), (false, true)][random.usize(..3)];
    for other in (0..SERVERS).filter(|other| *other != victim) {
        if sends {
            network.set_rule(victim, other, rule);
        }
        if receives {
            network.set_rule(other, victim, rule);
        }
    }
}

/// Runs clients and faults. Returns the record, and the allocations that the clients still have.
fn run_clients(cluster: &Mutex<Cluster>, max: u64) -> (Record, Vec<Mine>) {
    let mut random = fastrand::Rng::with_seed(seed());
    let (done, acknowledged) = (AtomicU64::new(0), AtomicU64::new(0));
    let torture = Torture {
        cluster,
        record: Mutex::default(),
        done,
        acknowledged,
        max,
    };
    let mut left = Vec::new();
    std::thread::scope(|scope| {
        let torture = &torture;
        let mut client = |number| Client::new(torture, number, random.fork());
        let clients: Vec<_> = (0..CLIENTS).map(&mut client).collect();
        let clients: Vec<_> = clients
            .into_iter()
            .map(|client| scope.spawn(|| client.run()))
            .collect();
        let faults = inject_faults(torture, &mut random);
        let mine = clients
            .into_iter()
            .flat_map(|client| client.join().expect("a client without errors"));
        left.extend(mine);
        let acknowledged = torture.acknowledged.load(Relaxed);
        eprintln!("{max} operations, {acknowledged} acknowledged; {faults:?}");
        assert!(
            acknowledged * 4 > max,
            "too few operations succeeded to prove anything"
        );
    });
    (
        torture.record.into_inner().expect("no client has failed"),
        left,
    )
}

#[test]
fn metadata_stays_consistent_under_random_faults() {
    let cluster = Mutex::new(
        Setup::new(SERVERS, &K.to_string())
            .breakable()
            .start_servers(),
    );
    let (record, left) = run_clients(&cluster, scaled(300).max(100));
    record.check();
    let cluster = cluster.into_inner().expect("it is whole");
    let client = cluster.client();
    let allocation_table = client.allocations().expect("the table");
    for mine in left.iter().filter(|mine| mine.lease.is_none()) {
        let found = allocation_table
            .iter()
            .find(|allocation| allocation.generation == mine.generation);
        let found = found.map(|allocation| (allocation.addr, allocation.size));
        assert_eq!(
            found,
            Some((mine.addr, mine.size)),
            "generation {} was acknowledged",
            mine.generation
        );
    }
    // The clients are dead, so their sessions and leases expire.
    let session = client.session().expect("a session");
    for number in 0..CLIENTS {
        session
            .lock(&final_lock_of(number), TIMEOUT)
            .and_then(Lock::unlock)
            .expect("the dead hold no lock");
    }
    session.close().expect("it lived");
    let have_expired = || {
        client
            .space_report()
            .is_ok_and(|report| (report.sessions, report.leases) == (0, 0))
    };
    wait_until("all sessions and leases have run out", have_expired);
    assert_eq!(client.locks().expect("the locks"), []);
    json_of(&cluster, 0, &["gc", "--yes"]);
    assert_eq!(
        client.allocations().expect("the table"),
        [],
        "all memory of dead clients is freed"
    );
    let report = client.space_report().expect("a report");
    assert_eq!(
        (report.allocated, report.largest_free),
        (0, report.size),
        "{report:?}"
    );
}
