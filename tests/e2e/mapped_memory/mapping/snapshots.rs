//! One program counts in the first link of a chain, and others copy from link to link. At no
//! instant is a link ahead of the one before it, so it must not be in a snapshot. Blocks of dead
//! machines are poisoned, and stop nothing.

use std::time::Instant;

use mcomp_client::admin::DedicatedConnection;
use mcomp_client::{Cluster as Client, Kind, Options, Role};
use mcomp_shm::SegmentReader;
use mcomp_wire::control::{CutEnd, CutPrepare, CutPrepared, CutRelease, CutReleased, CutSwitch};
use serde_json::{Value, json};
use uuid::Uuid;

use super::faults::end_sessions;
use super::machines::Machines;
use super::program::Program;
use super::{BLOCK, K, read_word, setup};
use crate::harness::{Cluster, Setup, TIMEOUT, scaled, wait_until};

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
    wait_until("the chain moves", || {
        read_word(&client, LINKS[4]).expect("a read") > first
    });
}

fn is_exact(links: &[u64]) -> bool {
    links.is_sorted_by(|before, after| before >= after)
}

/// A master that reads only the links, so that thousands of cuts fit into a test.
struct Master {
    servers: [DedicatedConnection; 2],
    segments: [SegmentReader; 2],
    /// Whether the last cut began with CUT_DRAIN. Every second one does.
    drains: bool,
}

impl Master {
    fn new(cluster: &Cluster) -> Master {
        let node = Client::with_options(Options {
            role: Role::Node,
            ..Options::from_config(&cluster.config())
        });
        let node = node.expect("a client");
        let segments = [0, 1].map(|id| SegmentReader::open(&cluster.name, id).expect("a segment"));
        Master {
            servers: [0, 1].map(|id| node.admin().dedicated(id).expect("a connection")),
            segments,
            drains: false,
        }
    }

    /// Makes one cut of these servers, and stores the values of their links.
    fn cut(&mut self, ids: std::ops::Range<usize>, values: &mut [u64; 5]) {
        let (cut, servers, mut epoch) = (Uuid::new_v4(), &mut self.servers[ids.clone()], 0);
        self.drains = !self.drains;
        for server in servers.iter_mut().filter(|_| self.drains) {
            server
                .call::<_, ()>(Kind::CutDrain, &CutPrepare { cut })
                .expect("drained");
        }
        for server in servers.iter_mut() {
            let prepared: CutPrepared = server
                .call(Kind::CutPrepare, &CutPrepare { cut })
                .expect("prepared");
            epoch = epoch.max(prepared.epoch + 1);
        }
        for server in servers.iter_mut() {
            server
                .call(Kind::CutSwitch, &CutSwitch { cut, epoch })
                .expect("switched")
        }
        for server in servers.iter_mut() {
            let _: CutReleased = server
                .call(Kind::CutRelease, &CutRelease { cut })
                .expect("released");
        }
        for (addr, value) in LINKS
            .iter()
            .zip(values)
            .filter(|(addr, _)| ids.contains(&((*addr / K) as usize)))
        {
            let (segment, mut bytes) = (&self.segments[(addr / K) as usize], [0; BLOCK as usize]);
            segment
                .cut_block(
                    addr % K / BLOCK,
                    epoch,
                    &mut bytes,
                    Instant::now() + TIMEOUT,
                )
                .expect("a block");
            *value = u64::from_le_bytes(*bytes.first_chunk().expect("a word"));
        }
        for server in servers.iter_mut() {
            server
                .call::<_, u64>(Kind::CutEnd, &CutEnd { cut, failure: None })
                .expect("ended");
        }
    }
}

#[test]
fn cuts_beside_chained_stores_are_exact() {
    Machines::both_ways(setup().with("[snapshot]\nhold_max = \"10s\""), |machines| {
        let (mut chain, mut master, mut values) = (
            start_chain(&machines),
            Master::new(&machines.cluster),
            [0; 5],
        );
        let client = machines.cluster.client();
        for _ in 0..scaled(250) {
            let before = read_word(&client, 0).expect("a read");
            master.cut(0..2, &mut values);
            assert!(
                is_exact(&values) && values[0] >= before,
                "no instant after {before} has had {values:?}"
            );
        }
        // Without a common hold, the chain shows the error.
        master.cut(0..1, &mut values);
        await_progress(&machines.cluster);
        master.cut(1..2, &mut values);
        assert!(!is_exact(&values), "{values:?}");
        for program in chain.iter_mut() {
            drop(program.ask("stop"));
        }
    });
}

#[test]
fn many_threads_store_and_prefetch_beside_cuts() {
    let machines = Machines::named(
        setup()
            .with("[snapshot]\nhold_max = \"10s\"")
            .start_servers(),
    );
    let mut master = Master::new(&machines.cluster);
    let [mut writer, mut readers @ ..] = [1, 0, 2].map(|machine| machines.program(machine));
    for threads in [8, 100] {
        writer.tell(&format!("add 0 2000 {}", 2 * threads));
        for reader in readers.iter_mut() {
            reader.tell(&format!("prefetch-often {threads}"));
        }
        for _ in 0..10 {
            master.cut(0..2, &mut [0; 5]);
        }
        assert_eq!(writer.reply(), "ok");
        for reader in readers.iter_mut() {
            _ = reader
                .ask("stop")
                .parse::<u64>()
                .expect("a number of rounds")
        }
    }
    assert_eq!(readers[1].ask("load 0"), (2000 * 216).to_string());
}

#[test]
fn timed_a_pin_waits_for_a_cut_and_ends_a_slow_one() {
    let machines = Machines::named(
        setup()
            .with("[snapshot]\nhold_max = \"10s\"")
            .start_servers(),
    );
    let (
        mut program,
        Master {
            servers: [mut server, _],
            ..
        },
    ) = (machines.program(0), Master::new(&machines.cluster));
    let cut = Uuid::new_v4();
    let prepared: CutPrepared = server
        .call(Kind::CutPrepare, &CutPrepare { cut })
        .expect("prepared");
    // The master is unresponsive for longer than a program tries to pin pages that others need.
    assert_eq!(program.ask("pin 0 8"), "pinned");
    let switched = server.call::<_, ()>(
        Kind::CutSwitch,
        &CutSwitch {
            cut,
            epoch: prepared.epoch + 1,
        },
    );
    assert!(
        switched
            .expect_err("the server has given the cut up")
            .to_string()
            .contains("have waited")
    );
}

#[test]
fn snapshots_have_the_stores_of_all_machines() {
    let machines = Machines::named(setup().with("[snapshot]\nhold_max = \"10s\"").start());
    let (cluster, mut idle) = (&machines.cluster, machines.program(2));
    idle.ok("store 400000 1");
    let chain = start_chain(&machines);
    cluster.ok(&["snapshot", "create"]);
    idle.ok("store 400000 2");
    let file =
        String::from_utf8(cluster.ok(&["snapshot", "create", "--incremental"])).expect("a path");
    drop(chain);
    idle.ok("store 400000 3");

    let elsewhere = setup().start();
    for cluster in [&elsewhere, cluster] {
        cluster.ok(&["restore", "--foreign", file.trim()]);
        let word = |addr| read_word(&cluster.client(), addr).expect("a read");
        let values = LINKS.map(word);
        assert!(
            is_exact(&values) && values[4] > 0 && word(400_000) == 2,
            "{values:?}"
        );
    }
    idle.dies_of("load 400000", "restored");
}

#[test]
fn timed_a_drain_pauses_no_writer_for_longer_than_its_master_lives() {
    let machines = Machines::named(
        Setup::new(2, "8MiB")
            .with("[mapping]\nlease = \"2min\"")
            .start_servers(),
    );
    let (cluster, mut writer) = (&machines.cluster, machines.program(1));
    // The writer changes all memory of server 0 during the drain, and once more after it.
    let mut drain = |end: &dyn Fn(DedicatedConnection, Uuid) -> Option<DedicatedConnection>| {
        let (
            Master {
                servers: [mut server, _],
                ..
            },
            cut,
        ) = (Master::new(cluster), Uuid::new_v4());
        server.extend_timeout(TIMEOUT);
        writer.ok("fill 2048 1");
        writer.tell("fill 2048 2");
        server
            .call::<_, ()>(Kind::CutDrain, &CutPrepare { cut })
            .expect("drained");
        let _open = end(server, cut);
        assert_eq!(writer.reply(), "ok");
        writer.ok("fill 2048 3");
    };
    let has_ended = |reason: &str| wait_until(reason, || cluster.log("server", 0).contains(reason));
    drain(&|_, _| None);
    has_ended("connection closed");
    drain(&|mut server, cut| {
        server
            .call::<_, u64>(
                Kind::CutEnd,
                &CutEnd {
                    cut,
                    failure: Some("no need".to_owned()),
                },
            )
            .expect("ended");
        Some(server)
    });
    drain(&|frozen, _| {
        has_ended("have waited");
        Some(frozen)
    });
}

fn run_json(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_slice(&cluster.ok(&[args, &["--json"]].concat())).expect("JSON")
}

/// Stdout and stderr of a command with this exit code.
fn said(cluster: &Cluster, code: i32, args: &[&str]) -> String {
    let output = cluster.exits(code, args);
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn is_lost(cluster: &Cluster, addr: u64) -> bool {
    matches!(
        read_word(&cluster.client(), addr),
        Err(mcomp_client::Error::Torn(_))
    )
}

fn torn_blocks(cluster: &Cluster) -> u64 {
    let client = cluster.client();
    let pagers =
        (0..cluster.n).flat_map(|server| client.admin().mappings(server).expect("a report").pagers);
    let of_expired: u64 = pagers.map(|pager| pager.poisoned_blocks).sum();
    of_expired
        + client
            .admin()
            .statuses()
            .into_iter()
            .map(|status| status.expect("a status").counters.torn_blocks)
            .sum::<u64>()
}

/// Servers that poison the blocks of a dead pager after `lease`.
fn with_lease(servers: u32, lease: &str) -> Setup {
    Setup::new(servers, "1MiB").with(&format!("[mapping]\nlease = \"{lease}\""))
}

/// Lets a program add to words without end, so that their blocks stay writable.
fn keep_changing(program: &mut Program, places: &[u64]) {
    for at in places.iter() {
        program.ok(&format!("store {at} 1"));
    }
    program.tell(
        &places
            .iter()
            .fold("count".to_owned(), |line, at| format!("{line} {at}")),
    );
}

#[test]
fn lost_blocks_are_saved_as_poisoned_and_restored_as_lost() {
    let mut machines = Machines::named(with_lease(2, "3s").start());
    let (places, exact) = ([0, K + 8 * BLOCK], 100 * BLOCK);
    machines
        .cluster
        .client()
        .fill(0, 2 * K, 7)
        .expect("a write");
    let unpoisoned = run_json(&machines.cluster, &["snapshot", "create"]);
    let mut victim = machines.program(1);
    keep_changing(&mut victim, &places);
    machines.kill_pager(1);
    let cluster = &machines.cluster;
    wait_until("the blocks are poisoned", || torn_blocks(cluster) == 2);

    assert!(said(cluster, 65, &["snapshot", "create"]).contains("has 2 poisoned"));
    cluster
        .client()
        .write_at(exact, &5u64.to_le_bytes())
        .expect("a write");
    let created = mcomp_snapshot::create(&cluster.config(), true, &mut drop).expect("a snapshot");
    let file = created.path.as_str();
    assert_eq!(
        json!([
            created.full,
            created.poisoned_blocks,
            unpoisoned["poisoned_blocks"]
        ]),
        json!([false, 2, 0])
    );
    let poison = places.map(|addr| json!({ "addr": addr, "len": BLOCK }));
    assert_eq!(
        run_json(cluster, &["snapshot", "show", file])["poisoned_ranges"],
        json!(poison)
    );
    assert!(said(cluster, 0, &["snapshot", "ls"]).contains("2 poisoned blocks"));
    assert!(said(cluster, 0, &["snapshot", "verify", file]).contains("2 poisoned blocks"));
    assert!(said(cluster, 65, &["snapshot", "export", file, "-o", "-"]).contains("--accept-loss"));
    assert_eq!(
        cluster.ok(&["snapshot", "export", file, "-o", "-", "--accept-loss"])[8..16],
        [7; 8]
    );
    let replicated = Setup::new(3, "1MiB").replicated(3).prepare();
    assert!(
        said(&replicated, 65, &["restore", "--foreign", file])
            .contains("replicated memory cannot mark")
    );
    replicated.ok(&["restore", "--foreign", "--accept-loss", "--dry-run", file]);

    let other_layout = Setup::new(1, "2MiB").start_servers();
    other_layout.wait_until_serving();
    other_layout.allocate_and_free();
    for cluster in [cluster, &other_layout] {
        let text = said(cluster, 0, &["restore", "--foreign", file]);
        assert!(
            text.contains(unpoisoned["name"].as_str().expect("a name")),
            "{text}"
        );
        assert!(places.iter().all(|addr| is_lost(cluster, *addr)) && torn_blocks(cluster) == 2);
        assert_eq!(read_word(&cluster.client(), exact).expect("a read"), 5);
    }
    // A new owner of a part of a lost block never sees the bytes of the old one.
    assert_eq!(run_json(&other_layout, &["alloc", "16"])["addr"], 0);
    other_layout.ok(&["map", "accept-loss"]);
    assert_eq!(
        other_layout.client().read_vec(0, 32).expect("a read"),
        [[0; 16], [7; 16]].concat()
    );

    machines.cluster.kill_snapshotter(0);
    machines.cluster.start_snapshotter(0);
    let cluster = &machines.cluster;
    let health = || String::from_utf8_lossy(&cluster.run(&["health"]).stdout).into_owned();
    wait_until("health knows the poisoned blocks", || {
        health().contains("the newest snapshot has 2 poisoned blocks")
    });
    cluster.ok(&["map", "accept-loss"]);
    assert_eq!(
        run_json(cluster, &["snapshot", "create", "--incremental"])["poisoned_blocks"],
        0
    );
    assert!(!health().contains("poisoned"));
}

#[test]
fn timed_poisoned_blocks_are_zeroed_only_in_freed_memory() {
    let mut machines = Machines::named(with_lease(1, "3s").start_servers());
    let allocate = |name| {
        let addr = run_json(&machines.cluster, &["alloc", "8KiB", "--name", name])["addr"]
            .as_u64()
            .expect("a number");
        machines
            .cluster
            .client()
            .fill(addr, 2 * BLOCK, 7)
            .expect("a write");
        let mut program = machines.client(1);
        program.ok(&format!("map {name}"));
        keep_changing(&mut program, &[0]);
        (addr, program)
    };
    let ([(early, _early), (late, _late)], plain) = (["early", "late"].map(allocate), 100 * BLOCK);
    let mut without_allocation = machines.client(1);
    without_allocation.ok(&format!("map-range {plain} 8"));
    keep_changing(&mut without_allocation, &[0]);
    machines.kill_pager(1);
    let cluster = &machines.cluster;
    let is_zero = |addr| read_word(&cluster.client(), addr + 8).is_ok_and(|word| word == 0);
    cluster.ok(&["free", "early"]);
    end_sessions(cluster);
    wait_until("a block is zeroed that is poisoned after the free", || {
        is_zero(early)
    });
    assert_eq!(torn_blocks(cluster), 2);
    cluster.ok(&["free", "late"]);
    wait_until(
        "a block is zeroed that was poisoned before the free",
        || is_zero(late),
    );
    assert_eq!(torn_blocks(cluster), 1);
    assert!(!is_zero(plain) && !is_zero(late + BLOCK));
}

/// Machine 1 dies while it maps all memory as the allocation "old". Its lease is longer than the
/// timeout of commands, and their mcomp.cfg has another one.
fn after_a_death(setup: Setup, before: impl FnOnce(&Cluster)) -> Machines {
    let mut machines = Machines::named(setup.with("[client]\ntimeout = \"5s\"").start());
    machines.cluster.ok(&[
        "alloc",
        &(u64::from(machines.cluster.n) * K).to_string(),
        "--name",
        "old",
    ]);
    before(&machines.cluster);
    let mut victim = machines.client(1);
    for command in ["map old", "fill 256 1"] {
        victim.ok(command);
    }
    machines.kill_pager(1);
    let path = machines.cluster.config_path();
    let text = std::fs::read_to_string(path).expect("mcomp.cfg");
    std::fs::write(path, text.replace("lease = \"9s\"", "lease = \"3s\"")).expect("mcomp.cfg");
    machines
}

#[test]
fn a_restore_waits_for_the_lease_of_a_dead_machine() {
    let mut file = Value::Null;
    let machines = after_a_death(with_lease(2, "9s"), |cluster| {
        file = run_json(cluster, &["snapshot", "create"])
    });
    machines
        .cluster
        .ok(&["restore", file["path"].as_str().expect("a path")]);
    assert!(
        machines
            .cluster
            .client()
            .read_vec(0, 2 * K)
            .expect("a read")
            .iter()
            .all(|byte| *byte == 0)
    );
}

#[test]
fn an_allocation_waits_for_the_lease_of_a_dead_machine() {
    let machines = after_a_death(with_lease(1, "9s"), |_| ());
    machines.cluster.ok(&["free", "old"]);
    end_sessions(&machines.cluster);
    machines.cluster.ok(&["alloc", "1MiB"]);
    assert!(
        machines
            .cluster
            .client()
            .read_vec(0, K)
            .expect("a read")
            .iter()
            .all(|byte| *byte == 0)
    );
}

#[test]
fn a_machine_that_returns_loses_only_the_freed_memory() {
    let Some(machines) = Machines::in_namespaces(with_lease(1, "3s")) else {
        return;
    };
    let cluster = &machines.cluster;
    let [freed, mut kept] = ["freed", "kept"].map(|name| {
        cluster.ok(&["alloc", "4KiB", "--name", name]);
        let mut program = machines.client(1);
        for command in [format!("map {name}"), "store 8 7".to_owned()].iter() {
            program.ok(command);
        }
        keep_changing(&mut program, &[0]);
        program
    });
    machines.cut_off(1);
    wait_until("the blocks are poisoned", || torn_blocks(cluster) == 2);
    cluster.ok(&["free", "freed"]);
    end_sessions(cluster);
    wait_until("the freed block is zeroed", || torn_blocks(cluster) == 1);
    machines.reconnect(1);
    freed.ends_with_sigbus("it was freed");
    kept.ask("stop");
    assert_eq!(kept.ask("load 8"), "7");
}
