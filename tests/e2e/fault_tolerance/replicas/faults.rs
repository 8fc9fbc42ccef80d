//! Servers are killed, frozen, disconnected and emptied, one at a time, while clients work. At the
//! end one server is frozen, and the clients must continue without it.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use rustix::process::Signal;

use super::{SERVERS, lose_memory};
use crate::harness::{Cluster, Rule, StopOnDrop, wait_until};

/// A fault of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Freeze,
    /// Messages from it, and sometimes to it, are delayed, lost or repeated.
    Disconnect,
    /// The server restarts without its memory.
    LoseMemory,
}

/// Number of faults of each kind.
#[derive(Debug, Default)]
pub(super) struct FaultCounts {
    pub(super) kills: u64,
    pub(super) freezes: u64,
    pub(super) cuts: u64,
    pub(super) losses: u64,
}

/// Runs `work` in `threads` threads and injects faults until `done` reaches `max`. Then one server
/// is frozen for a while. Returns when all servers are complete again.
pub(super) fn run_with_faults(
    cluster: &mut Cluster,
    threads: usize,
    work: &(impl Fn(usize, &AtomicBool) + Sync),
    done: &(impl Fn() -> u64 + Sync),
    max: u64,
    seed: u64,
    kinds: &[Fault],
) -> FaultCounts {
    let stop = AtomicBool::new(false);
    let mut random = fastrand::Rng::with_seed(seed);
    let mut faults = FaultCounts::default();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        let workers: Vec<_> = (0..threads)
            .map(|thread| {
                let stop = &stop;
                scope.spawn(move || {
                    // If one worker fails, the others need not continue.
                    let _stop = StopOnDrop(stop);
                    work(thread, stop);
                })
            })
            .collect();
        let wait_for = |more: u64| {
            let enough = done() + more;
            wait_until("clients are at work", || {
                done() >= enough || stop.load(Relaxed)
            });
        };
        while done() < max && !stop.load(Relaxed) {
            wait_for(random.u64(20..200));
            let victim = random.u32(..SERVERS);
            let kind = kinds[random.usize(..kinds.len())];
            inject_fault(cluster, victim, kind, &mut random, &wait_for, &mut faults);
        }
        let broken = random.u32(..SERVERS);
        cluster.freeze_server(broken);
        wait_for(100);
        cluster.signal_server(broken, Signal::CONT);
        stop.store(true, Relaxed);
        for worker in workers {
            worker.join().expect("a client without errors");
        }
    });
    cluster.wait_until_serving();
    faults
}

fn inject_fault(
    cluster: &mut Cluster,
    victim: u32,
    kind: Fault,
    random: &mut fastrand::Rng,
    wait_for: &impl Fn(u64),
    faults: &mut FaultCounts,
) {
    match kind {
        Fault::Kill => {
            cluster.kill_server(victim);
            wait_for(random.u64(..60));
            cluster.start_server(victim);
            faults.kills += 1;
        }
        Fault::Freeze => {
            cluster.freeze_server(victim);
            wait_for(random.u64(..60));
            cluster.signal_server(victim, Signal::CONT);
            faults.freezes += 1;
        }
        Fault::Disconnect => {
            let rule = [Rule::Hold, Rule::Lose, Rule::Refuse, Rule::Repeat][random.usize(..4)];
            let (network, both) = (cluster.network(), random.bool());
            for other in (0..SERVERS).filter(|other| *other != victim) {
                network.set_rule(victim, other, rule);
                if both {
                    network.set_rule(other, victim, rule);
                }
            }
            wait_for(random.u64(..120));
            network.heal();
            faults.cuts += 1;
        }
        Fault::LoseMemory => {
            lose_memory(cluster, victim);
            // A second loss before the rebuild is complete would be too many.
            cluster.wait_until_serving();
            faults.losses += 1;
        }
    }
}
