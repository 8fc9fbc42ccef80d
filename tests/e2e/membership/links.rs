//! A server has links only where it needs them, and lazy learners write rarely without delaying a
//! client.
//!
//! The clusters under test have more than eight servers, so their learners are lazy.
//! `scripts/bench/scale` measures larger ones.

use std::fs;
use std::time::{Duration, Instant};

use mcomp_client::meta::{Allocation, AllocationSpec, Fence};
use mcomp_client::{Cluster as Client, Error, Session};
use mcomp_wire::{ProblemKind, Status};

use crate::harness::{Cluster, Setup, TIMEOUT, wait_until};

/// Time for which the leader collects the entries of a lazy learner.
const LAZY_DELAY: Duration = Duration::from_millis(100);
const K: u64 = 256 << 10;
/// How many runs of a scenario we time together.
const RUNS: u32 = 5;

fn setup(n: u32, replicas: u32) -> Setup {
    Setup::new(n, &K.to_string())
        .replicated(replicas)
        .without_disk()
}

/// The leader and the learners.
fn roles(cluster: &Cluster) -> (u32, Vec<u32>) {
    let (client, mut roles) = (cluster.client(), None);
    wait_until("there is a leader", || {
        roles = client
            .admin()
            .consensus(0)
            .ok()
            .and_then(|report| Some((report.leader?, report.learners)));
        roles.is_some()
    });
    roles.expect("there is one")
}

/// A number in a file of a server in /proc.
fn proc_field(cluster: &Cluster, id: u32, file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/{file}", cluster.server_pid(id)))
        .expect("a running server");
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.expect("the field").trim().parse().expect("a number")
}

fn sockets(cluster: &Cluster, id: u32) -> u64 {
    let files =
        fs::read_dir(format!("/proc/{}/fd", cluster.server_pid(id))).expect("a running server");
    let targets = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count() as u64
}

/// A link has two sockets and two threads. Beside its links, each server has the same few, whatever
/// its role is.
#[test]
fn threads_and_sockets_do_not_grow_with_the_servers() {
    // With these, a voter has 35 threads and 30 sockets.
    const OTHER_THREADS: u64 = 19;
    const OTHER_SOCKETS: u64 = 14;
    const NEIGHBOURS: u64 = 4;
    let cluster = setup(16, 3).start_servers();
    let mut printed = Vec::new();
    wait_until("each server has only its links", || {
        let (leader, learners) = roles(&cluster);
        let raft_links = |id| match id {
            _ if id == leader => u64::from(cluster.n) - 1,
            _ if learners.contains(&id) => 1,
            _ => 4,
        };
        let beside_links = |id| {
            let of_links = 2 * (raft_links(id) + NEIGHBOURS);
            [
                proc_field(&cluster, id, "status", "Threads:"),
                sockets(&cluster, id),
            ]
            .map(|all| all.saturating_sub(of_links))
        };
        // Server 0 has the connection that has asked for the roles.
        let counts: Vec<[u64; 2]> = (1..cluster.n).map(beside_links).collect();
        if counts != printed {
            eprintln!("threads and sockets beside the links: {counts:?}");
            printed.clone_from(&counts);
        }
        let [threads, sockets] = counts[0];
        counts.iter().all(|count| *count == counts[0])
            && threads <= OTHER_THREADS
            && sockets <= OTHER_SOCKETS
    });
}

#[test]
fn lazy_learners_share_a_disk_write_among_allocations() {
    const ALLOCATIONS: u64 = 300;
    let cluster = setup(10, 1).start_servers();
    let (leader, learners) = roles(&cluster);
    let client = cluster.client();
    let session = client.session_with_ttl(4 * TIMEOUT).unwrap();
    let writes = |id: &u32| proc_field(&cluster, *id, "io", "syscw:");
    let (before, began): (Vec<u64>, _) = (learners.iter().map(writes).collect(), Instant::now());
    for _ in 0..ALLOCATIONS {
        session.allocate(on(leader, None)).unwrap();
    }
    let last = client.admin().consensus(leader).unwrap().committed;
    for (id, before) in learners.iter().zip(before) {
        wait_until("the learner has all entries", || {
            client.admin().consensus(*id).unwrap().applied >= last
        });
        let written = writes(id) - before;
        // The write-ahead log also grows now and then.
        let allowed = 10 + began.elapsed().div_duration_f64(LAZY_DELAY) as u64;
        assert!(
            (1..=allowed).contains(&written),
            "server {id}: {written} writes, and {allowed} are allowed"
        );
    }
}

/// A client that uses the memory of one lazy learner.
struct Caller {
    client: Client,
    session: Session,
    home: u32,
    name: String,
}

type Scenario = (&'static str, fn(&Caller));
const SCENARIOS: [Scenario; 3] = [("handle", handle), ("lease", lease), ("lock", lock)];

impl Caller {
    fn new(cluster: &Cluster, home: u32, thread: usize) -> Caller {
        let client = cluster.remote_client();
        let session = client.session_with_ttl(4 * TIMEOUT).unwrap();
        Caller {
            client,
            session,
            home,
            name: format!("of-{thread}"),
        }
    }
}

fn on(home: u32, lease_ms: Option<u64>) -> AllocationSpec {
    AllocationSpec {
        size: 64,
        lease_ms,
        parts: vec![(home, 64)],
        ..AllocationSpec::default()
    }
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, Error>, expected: Status) {
    let (Err(Error::Rejected(status, _)) | Err(Error::Metadata { status, .. })) = &result else {
        panic!("{result:?}")
    };
    assert_eq!(*status, expected, "{result:?}");
}

fn handle(caller: &Caller) {
    let allocation = caller.session.allocate(on(caller.home, None)).unwrap();
    let handle = caller.client.open_allocation(&allocation).unwrap();
    assert_eq!(handle.read_vec(0, 64).unwrap(), [0; 64]);
    handle.write_at(0, &[7; 64]).unwrap();
    assert_eq!(handle.read_vec(0, 64).unwrap(), [7; 64]);
    caller
        .session
        .free(allocation.addr, Some(allocation.generation))
        .unwrap();
    assert_rejected(handle.write_at(0, &[8]), Status::NotFound);
}

fn lease(caller: &Caller) {
    let Allocation { addr, lease, .. } = caller
        .session
        .allocate(on(caller.home, Some(60_000)))
        .unwrap();
    let lease = lease.expect("it was asked for");
    let holder = caller.client.fenced(Fence {
        id: lease.id,
        number: lease.fence,
    });
    holder.write_at(addr, &[1]).unwrap();
    assert_rejected(caller.client.write_at(addr, &[2]), Status::Fenced);
    caller.session.release(lease.id).unwrap();
    assert_rejected(holder.write_at(addr, &[3]), Status::Fenced);
}

/// No entry of a lock concerns the home of the memory, so that server must ask for each new token.
fn lock(caller: &Caller) {
    let addr = u64::from(caller.home + 1) * K - 8;
    let first = caller.session.lock(&caller.name, TIMEOUT).unwrap();
    let stale = caller.client.fenced(first.fence());
    stale.write_at(addr, &[1]).unwrap();
    first.unlock().unwrap();
    let second = caller.session.lock(&caller.name, TIMEOUT).unwrap();
    caller
        .client
        .fenced(second.fence())
        .write_at(addr, &[2])
        .unwrap();
    assert_rejected(stale.write_at(addr, &[3]), Status::Fenced);
    second.unlock().unwrap();
}

fn time_runs(scenario: fn(&Caller), caller: &Caller) -> Duration {
    let began = Instant::now();
    for _ in 0..RUNS {
        scenario(caller);
    }
    began.elapsed()
}

fn clients_do_not_notice_lazy_learners(replicas: u32) {
    let cluster = setup(10, replicas).start_servers();
    let (_, learners) = roles(&cluster);
    let caller = Caller::new(&cluster, learners[0], 0);
    // A cluster of eight servers has no lazy learners, so its times are our baseline.
    let control = setup(8, replicas).start_servers();
    let (_, control_learners) = roles(&control);
    let control_caller = Caller::new(&control, control_learners[0], 0);
    for (name, scenario) in SCENARIOS {
        let control_times = (0..3).map(|_| time_runs(scenario, &control_caller));
        let control_time = control_times.min().expect("three times");
        // If a scenario waited for the collected entries, each run after the first would take the
        // whole delay. On an overloaded machine, the runs take that long even without waiting.
        let limit = Duration::max(LAZY_DELAY * (RUNS - 2), 3 * control_time);
        wait_until(
            &format!("the scenario {name} does not wait for the leader's timer"),
            || time_runs(scenario, &caller) < limit,
        );
    }
    let callers = learners
        .iter()
        .cycle()
        .take(8)
        .enumerate()
        .map(|(thread, home)| Caller::new(&cluster, *home, thread));
    std::thread::scope(|scope| {
        for caller in callers {
            scope.spawn(move || {
                for (_, scenario) in SCENARIOS.iter().cycle().take(30) {
                    scenario(&caller);
                }
            });
        }
    });
}

#[test]
fn clients_do_not_notice_lazy_learners_without_replicas() {
    clients_do_not_notice_lazy_learners(1);
}

#[test]
fn clients_do_not_notice_lazy_learners_with_replicas() {
    clients_do_not_notice_lazy_learners(3);
}

/// Learners have no link to each other, and the Raft engine of a learner never forgets its leader.
#[test]
fn learners_report_gone_servers_and_a_lost_leader() {
    let mut cluster = setup(9, 1).start_servers();
    let (client, (leader, learners)) = (cluster.client(), roles(&cluster));
    let (witness, victim) = (learners[0], learners[1]);
    let problem = |kind| {
        client
            .admin()
            .status(witness)
            .ok()?
            .problems
            .into_iter()
            .find(|problem| problem.kind == kind)
    };

    cluster.kill_server(victim);
    let names_victim = |text: &str| text.ends_with(&format!("server {victim}"));
    wait_until("a learner is gone", || {
        problem(ProblemKind::PeerGone).is_some_and(|gone| names_victim(&gone.text))
    });
    cluster.start_server(victim);
    cluster.wait_until_ready();

    cluster.kill_server(leader);
    let has_other_leader = || {
        client
            .admin()
            .consensus(witness)
            .unwrap()
            .leader
            .is_some_and(|next| next != leader)
    };
    wait_until("the learner follows the next leader", has_other_leader);
    let voters = client.admin().consensus(witness).unwrap().voters;
    for id in voters
        .into_iter()
        .filter(|id| *id != leader && *id != witness)
    {
        cluster.kill_server(id);
    }
    wait_until("the learner has no leader", || {
        problem(ProblemKind::NoLeader).is_some()
    });
}
