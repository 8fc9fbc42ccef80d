//! Servers restart while many threads change one block. Each call succeeds, and each change is made
//! once.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::SystemTime;

use mcomp_client::{BatchOutcome, Cluster as Client, Error, Options};
use mcomp_wire::replica::RetryId;
use mcomp_wire::{AtomicOp, Kind, Request, Role, Status, flags};
use rustix::process::Signal;

use super::{BLOCK, SERVERS, setup};
use crate::harness::{Cluster, StopOnDrop, wait_until};
use crate::raw::{self, Peer};

/// Two words in block 1: one for additions, one for compare-and-swap.
const COUNTER: u64 = BLOCK + 8;
const SWAPPED: u64 = BLOCK + 16;
/// More threads than two rounds have results.
const THREADS: u64 = 32;

/// A client with the options of a program, where [`Cluster::client`] has those of a command.
fn program_client(cluster: &Cluster) -> Client {
    Client::with_options(Options::from_config(&cluster.config())).expect("a client")
}

/// The previous values that one thread has got from the two words.
#[derive(Default)]
struct Seen {
    added: Vec<u64>,
    swapped: Vec<u64>,
}

/// Changes block 1 in the way of this thread.
fn change(client: &Client, thread: u64, seen: &mut Seen) -> Result<(), Error> {
    match thread % 8 {
        // Both ranges end before the counter.
        0 => client.write_at(8, &[thread as u8; BLOCK as usize])?,
        1 => client.fill(8, BLOCK, thread as u8)?,
        // From behind the two words to the memory of the next server, in pipelines.
        2 => client.write_at(BLOCK + 24, &vec![thread as u8; client.space().k() as usize])?,
        3 => {
            let expected = client.fetch_add(SWAPPED, 0)?;
            let exchanged = client.compare_exchange(SWAPPED, expected, expected + 1)?;
            seen.swapped.extend(exchanged.swapped.then_some(expected));
        }
        4 => {
            let mut batch = client.batch();
            batch
                .atomic(COUNTER, AtomicOp::Add, 1)
                .atomic(COUNTER, AtomicOp::Add, 1);
            for outcome in batch.run() {
                let BatchOutcome::Previous(previous) = outcome? else {
                    panic!("an addition has a previous value")
                };
                seen.added.push(previous);
            }
        }
        _ => seen.added.push(client.fetch_add(COUNTER, 1)?),
    }
    Ok(())
}

/// Runs each step beside the threads. Then checks that each value of the two words was passed
/// exactly once.
fn beside_a_busy_block(steps: &[&dyn Fn(&mut Cluster)]) {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let clients = [(); 4].map(|()| program_client(&cluster));
    let (stop, calls) = (
        AtomicBool::new(false),
        [const { AtomicU64::new(0) }; THREADS as usize],
    );
    let run = |thread: u64| {
        let (_stop, mut seen) = (StopOnDrop(&stop), Seen::default());
        while !stop.load(Relaxed) {
            let changed = change(&clients[(thread / 8) as usize], thread, &mut seen);
            changed.unwrap_or_else(|error| panic!("thread {thread}: {error}"));
            calls[thread as usize].fetch_add(1, Relaxed);
        }
        seen
    };
    let wait_for_calls = || {
        for (calls, enough) in calls
            .each_ref()
            .map(|calls| (calls, calls.load(Relaxed) + 10))
        {
            wait_until("each thread makes calls", || {
                calls.load(Relaxed) >= enough || stop.load(Relaxed)
            });
        }
    };
    let seen: Vec<Seen> = std::thread::scope(|scope| {
        let stop_threads = StopOnDrop(&stop);
        let threads: Vec<_> = (0..THREADS)
            .map(|thread| scope.spawn(move || run(thread)))
            .collect();
        for step in steps {
            wait_for_calls();
            step(&mut cluster);
            cluster.wait_until_serving();
        }
        wait_for_calls();
        drop(stop_threads);
        threads
            .into_iter()
            .map(|thread| thread.join().expect("each call succeeds"))
            .collect()
    });
    let (added, swapped): (Vec<_>, Vec<_>) = seen
        .into_iter()
        .map(|seen| (seen.added, seen.swapped))
        .unzip();
    for (addr, mut previous) in [(COUNTER, added.concat()), (SWAPPED, swapped.concat())] {
        previous.sort_unstable();
        let last = clients[0].fetch_add(addr, 0).expect("three of three");
        assert!(
            previous.iter().copied().eq(0..last),
            "the word at {addr} is {last} after {} changes",
            previous.len()
        );
    }
}

fn restart(cluster: &mut Cluster, id: u32) {
    cluster.stop_server(id);
    cluster.start_server(id);
}

/// Changes a limit, so that the servers start again inside their processes.
fn reload(cluster: &mut Cluster, ids: &[u32]) {
    let config = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg is there");
    fs::write(
        cluster.config_path(),
        config.replace("[limits]\n", "[limits]\nmax_connections = 900\n"),
    )
    .expect("mcomp.cfg is writable");
    for id in ids.iter() {
        cluster.signal_server(*id, Signal::HUP);
    }
    wait_until("the servers have reloaded", || {
        ids.iter()
            .all(|id| cluster.log("server", *id).contains("reloaded"))
    });
}

#[test]
fn planned_restarts_leave_no_outcome_unknown() {
    let reload = |cluster: &mut Cluster| reload(cluster, &[0]);
    beside_a_busy_block(&[
        &|cluster| restart(cluster, 0),
        &|cluster| restart(cluster, 1),
        &reload,
    ]);
}

#[test]
fn restarts_of_all_servers_leave_no_outcome_unknown() {
    let restart_in_turn = |cluster: &mut Cluster| {
        for id in 0..SERVERS {
            restart(cluster, id);
        }
    };
    beside_a_busy_block(&[&restart_in_turn, &|cluster| reload(cluster, &[0, 1, 2])]);
}

/// Sends an addition that a replica may have executed before. Returns the previous value, or the
/// status of a rejection.
fn repeat(cluster: &Cluster, server: u32, id: RetryId) -> Result<u64, Status> {
    let mut peer = Peer::open(
        &raw::tcp(cluster, server),
        &raw::hello(cluster, server, Role::Client),
    );
    let add = raw::body(&Request::Atomic {
        addr: COUNTER,
        op: AtomicOp::Add,
        operand: 1,
        expected: 0,
    });
    let reply = peer.call_with_flags(
        Kind::Atomic as u8,
        flags::RETRY_ID | flags::REPEATED,
        &[&id.emit(), &add[..]].concat(),
    );
    match reply.status() {
        Status::Ok => Ok(u64::from_le_bytes(
            reply.body[..8].try_into().expect("a previous value"),
        )),
        status => Err(status),
    }
}

/// Repeats an addition until one of the servers has its result.
fn result_from(cluster: &Cluster, servers: &[u32], id: RetryId) -> u64 {
    let mut result = None;
    wait_until("a server has the result", || {
        result = servers
            .iter()
            .find_map(|server| repeat(cluster, *server, id).ok());
        result.is_some()
    });
    result.expect("the wait has ended")
}

fn add_hundreds(client: &Client, hundreds: u64) {
    for _ in 0..hundreds {
        let mut batch = client.batch();
        for _ in 0..100 {
            batch.atomic(COUNTER, AtomicOp::Add, 1);
        }
        assert!(batch.run().iter().all(Result::is_ok));
    }
}

/// Two additions are overtaken by 3,000 others. Only the first was executed before `fault`, at
/// server 0.
fn overtaken_additions_are_made_once(fault: impl FnOnce(&mut Cluster), survivors: &[u32]) {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .expect("after 1970");
    let [executed, lost] = [1, 2].map(|session| RetryId {
        session,
        number: now.as_micros() as u64 * 4096,
    });
    assert_eq!(result_from(&cluster, &[0], executed), 0);
    let client = program_client(&cluster);
    add_hundreds(&client, 30);
    fault(&mut cluster);
    let before = client.fetch_add(COUNTER, 0).expect("a majority");
    assert_eq!(result_from(&cluster, survivors, executed), 0);
    assert_eq!(result_from(&cluster, survivors, lost), before);
    assert_eq!(
        client.fetch_add(COUNTER, 0).expect("a majority"),
        before + 1
    );
}

#[test]
fn other_replicas_have_the_results_of_a_killed_server() {
    overtaken_additions_are_made_once(|cluster| cluster.kill_server(0), &[1, 2]);
}

/// Each server misses additions twice, so none has a complete history.
#[test]
fn results_outlive_restarts_in_turn() {
    let restart_in_turn = |cluster: &mut Cluster| {
        for id in (0..SERVERS).chain(0..SERVERS) {
            cluster.stop_server(id);
            add_hundreds(&program_client(cluster), 1);
            cluster.start_server(id);
            cluster.wait_until_serving();
        }
    };
    overtaken_additions_are_made_once(restart_in_turn, &[0]);
}

#[test]
fn results_outlive_a_stop_of_all_servers() {
    let restart_all = |cluster: &mut Cluster| {
        for id in 0..SERVERS {
            cluster.signal_server(id, Signal::INT);
        }
        for id in 0..SERVERS {
            cluster.stop_server(id);
        }
        cluster.start_all_servers();
        assert!(
            (0..SERVERS).all(|id| !cluster.config().history_file(id).exists()),
            "a server removes its file"
        );
    };
    overtaken_additions_are_made_once(restart_all, &[0, 1, 2]);
}
