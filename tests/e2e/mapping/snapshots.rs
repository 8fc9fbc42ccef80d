//! One program counts in the first link of a chain, and others copy from link to link. At no instant is a link ahead of
//! the one before it, so it must not be in a snapshot.

use std::time::Instant;

use mcomp_client::{Cluster as Client, DedicatedConnection, Kind, Options, Role};
use mcomp_shm::SegmentReader;
use mcomp_wire::control::{CutEnd, CutPrepare, CutPrepared, CutRelease, CutReleased, CutSwitch};
use uuid::Uuid;

use super::machines::Machines;
use super::program::Program;
use super::{BLOCK, K, read_word, setup};
use crate::harness::{Cluster, TIMEOUT, scaled, wait_until};

/// The links alternate between the servers.
const LINKS: [u64; 5] = [0, K, 4 * BLOCK, K + 4 * BLOCK, 8 * BLOCK];

fn start_chain(machines: &Machines) -> Vec<Program> {
    let mut programs = Vec::from([1, 2, 0, 1].map(|machine| machines.program(machine)));
    programs.push(machines.client(2));
    programs[0].tell("count 0");
    for (program, pair) in programs[1..].iter_mut().zip(LINKS.windows(2)) {
        program.tell(&format!("copy {} {}", pair[0], pair[1]));
    }
    await_progress(&machines.cluster);
    programs
}

/// Waits until a new value has passed the whole chain.
fn await_progress(cluster: &Cluster) {
    let client = cluster.client();
    let first = read_word(&client, LINKS[0]).expect("a read");
    wait_until("the chain moves", || read_word(&client, LINKS[4]).expect("a read") > first);
}

fn is_exact(links: &[u64]) -> bool {
    links.is_sorted_by(|before, after| before >= after)
}

/// A master that reads only the links, so that thousands of cuts fit into a test.
struct Master {
    servers: [DedicatedConnection; 2],
    segments: [SegmentReader; 2],
}

impl Master {
    fn new(cluster: &Cluster) -> Master {
        let node = Client::with_options(Options { role: Role::Node, ..Options::from_config(&cluster.config()) });
        let node = node.expect("a client");
        let segments = [0, 1].map(|id| SegmentReader::open(&cluster.name, id).expect("a segment"));
        Master { servers: [0, 1].map(|id| node.dedicated(id).expect("a connection")), segments }
    }

    /// Makes one cut of these servers, and stores the values of their links.
    fn cut(&mut self, ids: std::ops::Range<usize>, values: &mut [u64; 5]) {
        let (cut, servers, mut epoch) = (Uuid::new_v4(), &mut self.servers[ids.clone()], 0);
        for server in servers.iter_mut() {
            let prepared: CutPrepared = server.call(Kind::CutPrepare, &CutPrepare { cut }).expect("prepared");
            epoch = epoch.max(prepared.epoch + 1);
        }
        servers
            .iter_mut()
            .for_each(|server| server.call(Kind::CutSwitch, &CutSwitch { cut, epoch }).expect("switched"));
        for server in servers.iter_mut() {
            let _: CutReleased = server.call(Kind::CutRelease, &CutRelease { cut }).expect("released");
        }
        for (addr, value) in LINKS.iter().zip(values).filter(|(addr, _)| ids.contains(&((*addr / K) as usize))) {
            let (segment, mut bytes) = (&self.segments[(addr / K) as usize], [0; BLOCK as usize]);
            segment.cut_block(addr % K / BLOCK, epoch, &mut bytes, Instant::now() + TIMEOUT).expect("a block");
            *value = u64::from_le_bytes(*bytes.first_chunk().expect("a word"));
        }
        servers.iter_mut().for_each(|server| server.call(Kind::CutEnd, &CutEnd { cut, failure: None }).expect("ended"));
    }
}

#[test]
fn cuts_beside_chained_stores_are_exact() {
    Machines::both_ways(setup().with("[snapshot]\nhold_max = \"10s\""), |machines| {
        let (mut chain, mut master, mut values) = (start_chain(&machines), Master::new(&machines.cluster), [0; 5]);
        let client = machines.cluster.client();
        for _ in 0..scaled(250) {
            let before = read_word(&client, 0).expect("a read");
            master.cut(0..2, &mut values);
            assert!(is_exact(&values) && values[0] >= before, "no instant after {before} has had {values:?}");
        }
        // Without a common hold, the chain shows the error.
        master.cut(0..1, &mut values);
        await_progress(&machines.cluster);
        master.cut(1..2, &mut values);
        assert!(!is_exact(&values), "{values:?}");
        chain.iter_mut().for_each(|program| drop(program.ask("stop")));
    });
}

#[test]
fn a_pin_waits_for_a_cut_and_ends_a_slow_one() {
    let machines = Machines::named(setup().with("[snapshot]\nhold_max = \"10s\"").start_servers());
    let (mut program, Master { servers: [mut server, _], .. }) = (machines.program(0), Master::new(&machines.cluster));
    let cut = Uuid::new_v4();
    let prepared: CutPrepared = server.call(Kind::CutPrepare, &CutPrepare { cut }).expect("prepared");
    // The master is silent for longer than a program tries to pin pages that others need.
    assert_eq!(program.ask("pin 0 8"), "pinned");
    let switched = server.call::<_, ()>(Kind::CutSwitch, &CutSwitch { cut, epoch: prepared.epoch + 1 });
    assert!(switched.expect_err("the server has given the cut up").to_string().contains("have waited"));
}

#[test]
fn snapshots_have_the_stores_of_all_machines() {
    let machines = Machines::named(setup().with("[snapshot]\nhold_max = \"10s\"").start());
    let (cluster, mut idle) = (&machines.cluster, machines.program(2));
    idle.ok("store 400000 1");
    let chain = start_chain(&machines);
    cluster.ok(&["snapshot", "create"]);
    idle.ok("store 400000 2");
    let file = String::from_utf8(cluster.ok(&["snapshot", "create", "--incremental"])).expect("a path");
    drop(chain);
    idle.ok("store 400000 3");

    let elsewhere = setup().start();
    for cluster in [&elsewhere, cluster] {
        cluster.ok(&["restore", "--foreign", file.trim()]);
        let word = |addr| read_word(&cluster.client(), addr).expect("a read");
        let values = LINKS.map(word);
        assert!(is_exact(&values) && values[4] > 0 && word(400_000) == 2, "{values:?}");
    }
    idle.dies_of("load 400000", "restored");
}
