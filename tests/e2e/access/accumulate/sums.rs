//! Many clients add whole numbers to random floats, and keep their own sums. The memory must have
//! exactly their total.
//!
//! Only a kill beside replicas may leave the outcome of a call unknown. Each of its operands then
//! counts once or not at all.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use mcomp_client::{AccumulateOp, Cluster as Client, ElementType, Error, Options, Pattern, Source};

use super::{BLOCK, add, connect, floats};
use crate::fault_tolerance::crash::connections::{StopProxy, run_proxy};
use crate::harness::{
    Cluster, Setup, StopOnDrop, has_mutants_or_skip, scaled, seed_or, wait_until,
};

const SERVERS: u32 = 3;
const K: u64 = 64 << 10;
const ALL_FLOATS: usize = (SERVERS as u64 * K / 8) as usize;

/// The calls of one test.
#[derive(Clone, Copy)]
struct Load {
    threads: usize,
    /// Operands of each call.
    operands: usize,
    /// Number of floats, from address 0 on, that get them.
    floats: usize,
    /// Operands of all calls together, at least.
    total: u64,
}

/// What the clients have added to each float.
struct Sums {
    certain: Vec<f64>,
    /// By calls with an unknown outcome.
    unknown: Vec<f64>,
}

impl Sums {
    fn new() -> Sums {
        Sums {
            certain: vec![0.0; ALL_FLOATS],
            unknown: vec![0.0; ALL_FLOATS],
        }
    }

    /// Makes one call, and notes its operands.
    fn call(&mut self, client: &Client, load: Load, random: &mut fastrand::Rng) {
        if random.bool() {
            return self.call_strided(client, load, random);
        }
        let offsets: Vec<u64> = (0..load.operands)
            .map(|_| 8 * random.usize(..load.floats) as u64)
            .collect();
        let values: Vec<f64> = offsets.iter().map(|_| random.u8(1..).into()).collect();
        let sums = self.of_outcome(add(client, &offsets, 8, &values));
        for (offset, value) in offsets.iter().zip(values) {
            sums[*offset as usize / 8] += value;
        }
    }

    /// Adds 3 to several strided ranges. They are in one batch, so the requests are pipelined, and
    /// a read follows each of them.
    fn call_strided(&mut self, client: &Client, load: Load, random: &mut fastrand::Rng) {
        const RANGES: usize = 5;
        let count = load.operands / RANGES;
        let step = random.usize(2..=load.floats / count);
        let firsts = [(); RANGES].map(|()| random.usize(..load.floats - (count - 1) * step));
        let [pattern, repeated] = [8 * step as u64, 0]
            .map(|stride| Pattern::new(8, &[(count as u64, stride)]).expect("a pattern"));
        let three = 3f64.to_le_bytes();
        let operands = Source::broadcast(&three, &repeated).expect("a scalar");
        let mut batch = client.batch();
        for start in firsts.map(|first| 8 * first as u64) {
            let (add, element) = (AccumulateOp::Add, ElementType::F64);
            batch.accumulate_strided(add, element, &[start], &pattern, operands);
            batch.read(start, 8);
        }
        for (first, result) in firsts.into_iter().zip(batch.run().into_iter().step_by(2)) {
            let sums = self.of_outcome(result.map(drop));
            for sum in sums[first..].iter_mut().step_by(step).take(count) {
                *sum += 3.0;
            }
        }
    }

    /// The sums that a call with this result belongs to.
    fn of_outcome(&mut self, result: Result<(), Error>) -> &mut [f64] {
        match result {
            Ok(()) => &mut self.certain,
            Err(error @ Error::Unknown(_)) => {
                eprintln!("{error}");
                &mut self.unknown
            }
            Err(error) => panic!("{error}"),
        }
    }

    fn merge(mut self, other: Sums) -> Sums {
        for (own, other) in [
            (&mut self.certain, other.certain),
            (&mut self.unknown, other.unknown),
        ] {
            for (sum, value) in own.iter_mut().zip(other) {
                *sum += value;
            }
        }
        self
    }

    /// Number of floats that no outcome of the calls explains.
    fn wrong_floats(&self, cluster: &Cluster) -> usize {
        let found = floats(&connect(Options::from_config(&cluster.config())));
        let is_right =
            |at: &usize| (0.0..=self.unknown[*at]).contains(&(found[*at] - self.certain[*at]));
        ALL_FLOATS - (0..ALL_FLOATS).filter(is_right).count()
    }

    #[track_caller]
    fn assert_exact(&self, cluster: &Cluster) {
        assert!(
            self.unknown.iter().all(|sum| *sum == 0.0),
            "an outcome is unknown"
        );
        assert_eq!(self.wrong_floats(cluster), 0);
    }
}

/// Runs the load, and calls `fault` with each number below `faults`. Several calls end between two
/// faults.
fn run(
    cluster: &mut Cluster,
    clients: &[Client],
    load: Load,
    faults: u64,
    fault: fn(&mut Cluster, u32),
) -> Sums {
    cluster.wait_until_serving();
    let (stop, calls, seed) = (AtomicBool::new(false), AtomicU64::new(0), seed_or(1));
    let work = |thread: usize| {
        let (_stop, mut sums) = (StopOnDrop(&stop), Sums::new());
        let mut random = fastrand::Rng::with_seed(seed.wrapping_add(thread as u64));
        while !stop.load(Relaxed) {
            sums.call(&clients[thread % clients.len()], load, &mut random);
            calls.fetch_add(1, Relaxed);
        }
        sums
    };
    let calls_of_step = load.total.div_ceil(load.operands as u64 * (faults + 1));
    let wait_for_calls = || {
        let first = calls.load(Relaxed);
        for enough in first + 1..=first + calls_of_step {
            wait_until("a call ends", || {
                calls.load(Relaxed) >= enough || stop.load(Relaxed)
            });
        }
    };
    std::thread::scope(|scope| {
        let stop_threads = StopOnDrop(&stop);
        let threads: Vec<_> = (0..load.threads)
            .map(|thread| scope.spawn(move || work(thread)))
            .collect();
        for number in 0..faults {
            wait_for_calls();
            fault(cluster, number as u32);
            cluster.wait_until_serving();
        }
        wait_for_calls();
        drop(stop_threads);
        threads
            .into_iter()
            .map(|thread| thread.join().expect("no call fails"))
            .fold(Sums::new(), Sums::merge)
    })
}

fn setup(replicas: u32) -> Setup {
    Setup::new(SERVERS, &K.to_string())
        .replicated(replicas)
        .without_disk()
}

/// A client for the Unix sockets, and one for TCP.
fn direct_clients(cluster: &Cluster) -> Vec<Client> {
    [true, false]
        .map(|unix| {
            connect(Options {
                unix,
                ..Options::from_config(&cluster.config())
            })
        })
        .into()
}

fn kill(cluster: &mut Cluster, number: u32) {
    cluster.kill_server(number % SERVERS);
    cluster.start_server(number % SERVERS);
}

fn restart_as_planned(cluster: &mut Cluster, number: u32) {
    let id = number % SERVERS;
    cluster.stop_server(id);
    cluster.start_server(id);
}

fn no_fault(_: &mut Cluster, _: u32) {}

const MILLION: Load = Load {
    threads: 8,
    operands: 2000,
    floats: ALL_FLOATS,
    total: 1_000_000,
};

#[test]
fn a_million_operands_count_once_beside_kills_and_breaks() {
    let mut cluster = setup(1).start_servers();
    let proxies =
        [(); SERVERS as usize].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let addresses = proxies
        .each_ref()
        .map(|proxy| proxy.local_addr().expect("its address"));
    let (stop, broken) = (&AtomicBool::new(false), &AtomicU64::new(0));
    let sums = std::thread::scope(|scope| {
        let _stop = addresses.map(|proxy_address| StopProxy {
            stop,
            proxy_address,
        });
        for (id, proxy) in (0..).zip(&proxies) {
            let server = cluster.address(id);
            scope.spawn(move || run_proxy(proxy, &server, 300_000, id.into(), stop, broken));
        }
        let servers = addresses.iter().map(ToString::to_string).collect();
        let mut clients = direct_clients(&cluster);
        clients.push(connect(Options {
            servers,
            has_fixed_servers: true,
            unix: false,
            ..Options::from_config(&cluster.config())
        }));
        let fault = |cluster: &mut Cluster, number: u32| match number % 4 {
            3 => restart_as_planned(cluster, number / 4),
            _ => kill(cluster, number),
        };
        run(&mut cluster, &clients, MILLION, scaled(8).max(4), fault)
    });
    sums.assert_exact(&cluster);
    assert!(
        broken.load(Relaxed) > 0,
        "no connection broke, which proves nothing"
    );
}

/// Servers that copy slowly, so that most kills hit a change.
fn kill_within_changes(mutant: &str, kills: u64) -> (Cluster, Sums) {
    let mut cluster = setup(1)
        .env("MCOMP_STRETCH_COPY_US", "1000")
        .env("MCOMP_MUTANT", mutant)
        .start_servers();
    let (clients, load) = (
        direct_clients(&cluster),
        Load {
            operands: 60,
            total: 60 * 4 * kills,
            ..MILLION
        },
    );
    let sums = run(&mut cluster, &clients, load, kills, kill);
    (cluster, sums)
}

#[test]
fn kills_within_changes_add_nothing_twice() {
    if !has_mutants_or_skip() {
        return;
    }
    let (cluster, sums) = kill_within_changes("", scaled(9).max(3));
    sums.assert_exact(&cluster);
}

#[test]
fn a_recovery_that_does_not_count_its_part_is_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    let is_detected = |_| {
        let (cluster, sums) = kill_within_changes("no-progress", 3);
        sums.wrong_floats(&cluster) > 0
    };
    assert!((0..10).any(is_detected));
}

#[test]
fn replicas_count_once_through_planned_restarts() {
    let mut cluster = setup(3).start_servers();
    let clients = direct_clients(&cluster);
    run(
        &mut cluster,
        &clients,
        MILLION,
        scaled(4).max(2),
        restart_as_planned,
    )
    .assert_exact(&cluster);
}

#[test]
fn replicas_count_at_most_once_beside_kills() {
    let mut cluster = setup(3).start_servers();
    let (clients, load) = (
        direct_clients(&cluster),
        Load {
            total: scaled(200_000),
            ..MILLION
        },
    );
    let sums = run(&mut cluster, &clients, load, scaled(3).max(3), kill);
    assert_eq!(sums.wrong_floats(&cluster), 0);
}

#[test]
fn two_hundred_threads_get_no_error() {
    for replicas in [1, 3] {
        let mut cluster = setup(replicas).start_servers();
        let clients = [direct_clients(&cluster), direct_clients(&cluster)].concat();
        for floats in [BLOCK as usize / 8, ALL_FLOATS] {
            let load = Load {
                threads: 200,
                operands: 20,
                floats,
                total: scaled(20_000),
            };
            clients[0].fill(0, clients[0].size(), 0).expect("no fault");
            run(&mut cluster, &clients, load, 0, no_fault).assert_exact(&cluster);
        }
    }
}
