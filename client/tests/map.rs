//! Memory through plain pointers: programs that map it, and clients that do not, see the same
//! bytes. Programs are processes of their own, which may be stopped and killed. So may servers.
//!
//! A test starts itself again for each process, with the name of its part in the environment.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant};

use mcomp_client::admin::DedicatedConnection;
use mcomp_client::meta::AllocationSpec;
use mcomp_client::{
    Cancellation, Cluster, Kind, MapError, Mapping, Options, Role, available_userfault,
};
use mcomp_config::Config;
use mcomp_server::{Server, ServerOptions};
use mcomp_shm::{PurgeOutcome, SegmentReader};
use mcomp_test_support::scale::scaled;
use mcomp_test_support::scratch::config_at;
use mcomp_test_support::stop::StopOnDrop;
use mcomp_wire::control::{CutEnd, CutPrepare, CutPrepared, CutRelease, CutReleased, CutSwitch};
use uuid::Uuid;

use crate::local::wait_until;
use crate::real::TestCluster;

const K: u64 = 1 << 20;
const BLOCK: u64 = 4096;

/// Variable with the part of a process, and the variable with the path of its mcomp.cfg.
const PART: &str = "MCOMP_TEST_PART";
const CONFIG: &str = "MCOMP_TEST_CONFIG";

/// Maps memory as soon as the servers have found each other.
fn map_range(cluster: &Cluster, addr: u64, len: u64) -> Mapping {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    loop {
        match cluster.map_range(addr, len) {
            Ok(mapping) => return mapping,
            Err(error) => assert!(std::time::Instant::now() < deadline, "{error}"),
        }
    }
}

/// A process that runs a part of a test.
struct Process {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Process {
    /// Starts `part` of the test with this name, and waits until it says that it is ready.
    fn start(test: &str, part: &str, config: &Config) -> Process {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", test, "--nocapture"])
            .env(PART, part)
            .env(CONFIG, config.path());
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (input, output) = (
            child.stdin.take().unwrap(),
            BufReader::new(child.stdout.take().unwrap()),
        );
        let mut process = Process {
            child,
            input,
            output,
        };
        process.wait_for("ready");
        process
    }

    /// Waits for a line that begins with `word`, and returns the rest.
    fn wait_for(&mut self, word: &str) -> String {
        loop {
            let mut line = String::new();
            assert_ne!(
                self.output.read_line(&mut line).unwrap(),
                0,
                "the process has ended without {word:?}"
            );
            // The test harness prints a part of a line first.
            if let Some((_, rest)) = line.split_once(&format!("#{word}")) {
                return rest.trim().to_owned();
            }
        }
    }

    fn tell(&mut self, line: &str) {
        writeln!(self.input, "{line}").unwrap();
    }

    /// Sends SIGSTOP, and waits until all threads have stopped.
    fn freeze(&self) {
        self.signal(rustix::process::Signal::STOP);
        let pid = rustix::process::Pid::from_child(&self.child);
        let changed = rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::UNTRACED);
        let (_, status) = changed.unwrap().unwrap();
        assert!(status.stopped(), "the process has ended");
    }

    fn signal(&self, signal: rustix::process::Signal) {
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.child), signal)
            .unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Part of this process, with its cluster. `None` in the test itself.
fn part() -> Option<(String, Config)> {
    let part = std::env::var(PART).ok()?;
    let path = std::env::var(CONFIG).unwrap();
    Some((part, config_at(path.as_ref())))
}

fn say(line: &str) {
    println!("#{line}");
}

/// Waits for a line of the test.
fn hear() -> String {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).unwrap();
    line.trim().to_owned()
}

#[test]
fn programs_and_clients_count_together() {
    const THREADS: usize = 8;
    const ADDS: usize = 2_000;
    if let Some((first, config)) = part() {
        let mapping = Cluster::connect(&config).unwrap().map_range(0, K).unwrap();
        say("ready");
        hear();
        let first: usize = first.parse().unwrap();
        std::thread::scope(|scope| {
            for thread in first..first + THREADS {
                let mapping = &mapping;
                scope.spawn(move || {
                    let own = mapping.atomic_u64(BLOCK as usize + 8 * thread).unwrap();
                    for _ in 0..ADDS {
                        mapping.atomic_u64(0).unwrap().fetch_add(1, SeqCst);
                        own.store(own.load(Relaxed) + 1, Relaxed);
                    }
                });
            }
        });
        return say("done");
    }
    let servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    let test = "map::programs_and_clients_count_together";
    let mut programs = ["0", "8"].map(|first| Process::start(test, first, &servers.config));
    for program in &mut programs {
        program.tell("go");
    }
    std::thread::scope(|scope| {
        for thread in 0..THREADS as u64 {
            let cluster = cluster.clone();
            scope.spawn(move || {
                for round in 0..200u64 {
                    cluster.fetch_add(0, 1).unwrap();
                    // Beside the words of the programs, in the same block.
                    let (addr, bytes) = (BLOCK + 1024 + thread * 100, [round as u8; 100]);
                    cluster.write_at(addr, &bytes).unwrap();
                    assert_eq!(cluster.read_vec(addr, 100).unwrap(), bytes);
                }
            });
        }
    });
    for program in &mut programs {
        program.wait_for("done");
    }
    assert_eq!(
        cluster.fetch_add(0, 0).unwrap(),
        (2 * THREADS * ADDS + THREADS * 200) as u64
    );
    let counts = cluster.read_vec(BLOCK, 8 * 2 * THREADS as u64).unwrap();
    assert_eq!(counts, (ADDS as u64).to_le_bytes().repeat(2 * THREADS));
}

/// Stores to 16 blocks until the process ends.
fn store_for_ever(mapping: &Mapping) -> ! {
    let mut round = 0;
    loop {
        for block in 0..16 {
            mapping
                .atomic_u64(block * BLOCK as usize)
                .unwrap()
                .store(round, Relaxed);
        }
        round += 1;
    }
}

#[test]
fn a_stopped_program_delays_no_request() {
    if let Some((_, config)) = part() {
        let mapping = Cluster::connect(&config).unwrap().map_range(0, K).unwrap();
        say("ready");
        store_for_ever(&mapping);
    }
    let servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    let program = Process::start(
        "map::a_stopped_program_delays_no_request",
        "store",
        &servers.config,
    );
    let mut slowest = Duration::ZERO;
    for round in 0..20 {
        program.freeze();
        let since = Instant::now();
        for block in 0..16 {
            cluster.write_at(block * BLOCK + 8, &[round; 4088]).unwrap();
            assert_eq!(
                cluster.read_vec(block * BLOCK + 8, 4088).unwrap(),
                [round; 4088]
            );
        }
        slowest = slowest.max(since.elapsed());
        program.signal(rustix::process::Signal::CONT);
        // The program stores again, so its blocks are exported again.
        let before = cluster.fetch_add(0, 0).unwrap();
        while cluster.fetch_add(0, 0).unwrap() == before {}
    }
    assert!(
        slowest < Duration::from_secs(2),
        "{slowest:?} for 16 blocks of a stopped program"
    );
}

#[test]
fn stores_survive_a_killed_server() {
    const TEST: &str = "map::stores_survive_a_killed_server";
    match part() {
        Some((part, config)) if part == "server" => {
            let _server = Server::start(&config, &ServerOptions::default()).unwrap();
            say("ready");
            hear();
            return;
        }
        Some((_, config)) => {
            let mapping = Cluster::connect(&config).unwrap().map_range(0, K).unwrap();
            let count = mapping.atomic_u64(0).unwrap();
            say("ready");
            // Each round begins in a page that this program has not used yet.
            for round in 1..=200 {
                count.fetch_add(1, SeqCst);
                mapping
                    .atomic_u64(round * BLOCK as usize)
                    .unwrap()
                    .store(round as u64, SeqCst);
            }
            mapping.sync().unwrap();
            return say("done");
        }
        None => {}
    }
    let mut servers = TestCluster::start(K, 1, "timeout = \"10s\"");
    servers.stop_one(0);
    let mut server = Process::start(TEST, "server", &servers.config);
    let cluster = servers.client();
    let mut program = Process::start(TEST, "program", &servers.config);
    for _ in 0..10 {
        server.child.kill().unwrap();
        server.child.wait().unwrap();
        server = Process::start(TEST, "server", &servers.config);
        let seen = cluster.fetch_add(0, 0).unwrap();
        let first = cluster.read_vec(BLOCK, 8).unwrap();
        assert!(
            seen <= 200
                && [0u64.to_le_bytes(), 1u64.to_le_bytes()]
                    .contains(&first[..].try_into().unwrap())
        );
    }
    program.wait_for("done");
    let memory = cluster.read_vec(0, 201 * BLOCK).unwrap();
    let word =
        |at: u64| u64::from_le_bytes(memory[at as usize..at as usize + 8].try_into().unwrap());
    assert_eq!(word(0), 200);
    for round in 1..=200 {
        assert_eq!(word(round * BLOCK), round);
    }
}

#[test]
fn a_mapping_is_plain_memory() {
    let servers = TestCluster::start(K, 2, "");
    let cluster = servers.client();
    // The range begins inside a block, and ends on another server.
    let mapping = map_range(&cluster, K - 100, 200);
    assert_eq!(
        (mapping.len(), mapping.userfault_level()),
        (200, available_userfault().unwrap())
    );
    mapping.write_at(0, &[7; 200]).unwrap();
    assert_eq!(
        cluster.read_vec(K - 101, 202).unwrap(),
        [&[0][..], &[7; 200], &[0]].concat()
    );
    cluster.write_at(K - 4, b"eight by").unwrap();
    let mut bytes = [0; 10];
    mapping.read_at(95, &mut bytes).unwrap();
    assert_eq!(&bytes, b"\x07eight by\x07");
    let whole = cluster.map_range(0, 2 * K).unwrap();
    let numbers = whole.view::<f64>().unwrap();
    numbers.set(2, 0.5);
    assert_eq!(cluster.read_vec(16, 8).unwrap(), 0.5f64.to_le_bytes());
    assert_eq!(
        (
            numbers.get(2),
            numbers.len(),
            numbers.iter().filter(|number| *number == 0.5).count()
        ),
        (0.5, 32 << 13, 1)
    );
    assert_eq!(
        whole.view::<u64>().unwrap().atomic(2).swap(7, SeqCst),
        0.5f64.to_bits()
    );
    assert_eq!(cluster.read_vec(16, 8).unwrap(), 7u64.to_le_bytes());
    assert!(
        whole
            .atomic_u64(4)
            .is_err_and(|error| error.to_string().contains("aligned"))
    );
    assert!(whole.atomic_u64(2 * K as usize).is_err() && mapping.read_at(191, &mut bytes).is_err());
    assert_eq!(cluster.map("nothing").unwrap_err().kind(), "not_found");
    assert_eq!(cluster.map_range(0, 0).unwrap_err().kind(), "usage");
    assert_eq!(
        cluster.map_range(2 * K, 1).unwrap_err().kind(),
        "out_of_range"
    );
}

/// Keeps the invariant of a chain: each link has the value of the one before it, or an older one.
struct Chain<'a> {
    mapping: &'a Mapping,
    links: &'a [usize],
}

impl Chain<'_> {
    fn load(&self, link: usize) -> u64 {
        self.mapping
            .atomic_u64(self.links[link])
            .unwrap()
            .load(SeqCst)
    }

    fn store(&self, link: usize, value: u64) {
        self.mapping
            .atomic_u64(self.links[link])
            .unwrap()
            .store(value, SeqCst);
    }
}

/// One thread counts in the first link. Others copy from link to link, over two servers, by
/// pointers and by requests. At each instant no link is ahead of the one before it.
#[test]
fn snapshots_of_mapped_memory_are_exact() {
    let cuts = scaled(500);
    let servers = TestCluster::start(
        16 * BLOCK,
        2,
        "timeout = \"30s\"\n[snapshot]\nhold_max = \"5s\"",
    );
    let cluster = servers.client();
    let mapping = map_range(&cluster, 0, 32 * BLOCK);
    // Links 0 to 1 and 2 to 3 are copied by pointers, 1 to 2 and 3 to 4 by requests.
    let links: Vec<usize> = [0, 16, 2, 18, 4]
        .map(|block| block * BLOCK as usize)
        .to_vec();
    let chain = Chain {
        mapping: &mapping,
        links: &links,
    };
    let is_over = AtomicBool::new(false);
    let copies = std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        let run = |step: Box<dyn Fn(u64) + Send>| {
            let is_over = &is_over;
            scope.spawn(move || {
                for round in (1..).take_while(|_| !is_over.load(Relaxed)) {
                    step(round);
                }
            });
        };
        let chain = &chain;
        run(Box::new(move |round| chain.store(0, round)));
        run(Box::new(move |_| chain.store(1, chain.load(0))));
        run(Box::new(move |_| chain.store(3, chain.load(2))));
        for (from, to) in [
            (links[1] as u64, links[2] as u64),
            (links[3] as u64, links[4] as u64),
        ] {
            let cluster = cluster.clone();
            run(Box::new(move |round| {
                let value = cluster.read_vec(from, 8).unwrap();
                // A whole block as well, which has to be taken back from the program.
                match round % 2 {
                    0 => cluster.write_at(to, &value).unwrap(),
                    _ => cluster
                        .write_at(to, &[&value[..], &[round as u8; 4088]].concat())
                        .unwrap(),
                }
            }));
        }
        (0..cuts).map(|_| cut(&servers, &links)).collect::<Vec<_>>()
    });
    for values in &copies {
        assert!(
            values.is_sorted_by(|before, after| before >= after),
            "no instant has had these values: {values:?}"
        );
    }
    let last = copies.last().unwrap();
    assert!(
        last[4] > 0 && last[4] > copies[0][4],
        "values have moved along the whole chain: {last:?}"
    );
}

/// Makes a cut of all servers, and returns the first word of these blocks.
fn cut(servers: &TestCluster, places: &[usize]) -> Vec<u64> {
    let mut options = Options::from_config(&servers.config);
    options.role = Role::Node;
    let node = Cluster::with_options(options).unwrap();
    let mut masters: Vec<_> = (0..2)
        .map(|server| node.admin().dedicated(server).unwrap())
        .collect();
    let cut = Uuid::new_v4();
    let prepare = |master: &mut DedicatedConnection| -> u64 {
        master
            .call::<_, CutPrepared>(Kind::CutPrepare, &CutPrepare { cut })
            .unwrap()
            .epoch
    };
    let epoch = masters.iter_mut().map(prepare).max().unwrap() + 1;
    for master in &mut masters {
        master
            .call::<_, ()>(Kind::CutSwitch, &CutSwitch { cut, epoch })
            .unwrap();
    }
    for master in &mut masters {
        master
            .call::<_, CutReleased>(Kind::CutRelease, &CutRelease { cut })
            .unwrap();
    }
    let readers = [0, 1].map(|server| SegmentReader::open(servers.config.name(), server).unwrap());
    let word = |place: &usize| {
        let (block, mut bytes) = (*place as u64 / BLOCK, [0; BLOCK as usize]);
        let deadline = Instant::now() + Duration::from_secs(10);
        readers[block as usize / 16]
            .cut_block(block % 16, epoch, &mut bytes, deadline)
            .unwrap();
        u64::from_le_bytes(bytes[..8].try_into().unwrap())
    };
    let words = places.iter().map(word).collect();
    for master in &mut masters {
        master
            .call::<_, u64>(Kind::CutEnd, &CutEnd { cut, failure: None })
            .unwrap();
    }
    words
}

/// A system call of an ordinary user fails for the pages of a new mapping, and for those that a cut
/// has protected.
#[test]
#[expect(unsafe_code, reason = "slices of mapped memory")]
fn buffers_of_calls_may_be_mapped() {
    type WriteCall<'a> = dyn Fn(&[u8]) + 'a;
    type ReadCall<'a> = dyn Fn(&mut [u8]) + 'a;
    const LEN: usize = 8 * BLOCK as usize;
    let servers = TestCluster::start(
        16 * BLOCK,
        2,
        "timeout = \"30s\"\n[snapshot]\nhold_max = \"5s\"",
    );
    let cluster = Cluster::with_options(Options {
        segment: false,
        ..Options::from_config(&servers.config)
    })
    .unwrap();
    let other = 16 * BLOCK;
    let writes: [&WriteCall<'_>; 5] = [
        &|data| cluster.write_at(other, data).unwrap(),
        &|data| cluster.scatter(&[other], LEN, data).unwrap(),
        &|data| {
            let mut batch = cluster.batch();
            batch.write(other, data);
            batch.run().remove(0).unwrap();
        },
        &|data| {
            let mut connection = cluster.admin().dedicated(1).unwrap();
            connection.write(other, data).unwrap();
            connection.finish().unwrap();
        },
        &|data| {
            cluster
                .write_at(other, &cluster.read_vec(0, LEN as u64).unwrap())
                .unwrap();
            assert_eq!(cluster.compare(other, data).unwrap(), None);
        },
    ];
    for (byte, write) in (1..).zip(writes) {
        cluster.fill(0, LEN as u64, byte).unwrap();
        let mapping = cluster.map_range_read_only(0, LEN as u64).unwrap();
        // SAFETY: the bytes are mapped, and nothing changes them during the call.
        write(unsafe { std::slice::from_raw_parts(mapping.as_ptr(), LEN) });
        assert_eq!(cluster.read_vec(other, LEN as u64).unwrap(), [byte; LEN]);
    }

    let reads: [&ReadCall<'_>; 3] = [
        &|buffer| cluster.read_at(other, buffer).unwrap(),
        &|buffer| cluster.gather(&[other], LEN, buffer).unwrap(),
        &|buffer| {
            let mut batch = cluster.batch();
            batch.read_into(other, buffer);
            batch.run().remove(0).unwrap();
        },
    ];
    let mapping = map_range(&cluster, 0, LEN as u64);
    for (byte, read) in (10..).zip(reads) {
        cluster.fill(other, LEN as u64, byte).unwrap();
        // SAFETY: the bytes are mapped, and nothing else uses them during the call.
        read(unsafe { std::slice::from_raw_parts_mut(mapping.as_ptr(), LEN) });
        assert_eq!(
            cut(&servers, &[0, LEN - BLOCK as usize]),
            [u64::from_le_bytes([byte; 8]); 2]
        );
    }
}

#[test]
fn a_prefetch_is_checked_and_can_be_cancelled() {
    static IS_CANCELLED: AtomicBool = AtomicBool::new(false);
    let servers = TestCluster::start(K, 2, "timeout = \"30s\"");
    let cancellation = Cancellation::when(|| IS_CANCELLED.load(SeqCst));
    let cluster = Cluster::with_options(Options {
        cancellation,
        ..Options::from_config(&servers.config)
    })
    .unwrap();
    let mapping = cluster.map_range_read_only(100, K).unwrap();
    let len = mapping.len();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| mapping.prefetch(0..len).unwrap());
        }
    });
    mapping.prefetch(len..len).unwrap();
    assert!(matches!(
        mapping.prefetch(1..len + 1),
        Err(MapError::Place(_))
    ));
    IS_CANCELLED.store(true, SeqCst);
    assert!(matches!(
        mapping.prefetch(0..len),
        Err(MapError::Cancelled(_))
    ));
}

fn named(name: &str, size: u64) -> AllocationSpec {
    AllocationSpec {
        size,
        name: Some(name.to_owned()),
        ..AllocationSpec::default()
    }
}

#[test]
fn freed_memory_stays_until_its_last_mapping_ends() {
    let servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    let session = cluster.session().unwrap();
    let [freed, _] = ["freed", "other"].map(|name| session.allocate(named(name, K / 2)).unwrap());
    let [first, second, _other] =
        ["freed", "freed[8:16]", "other"].map(|place| cluster.map(place).unwrap());
    let by_address = cluster.map_range(freed.addr, BLOCK).unwrap();
    session.free(freed.addr, None).unwrap();
    assert_eq!(cluster.map("freed").unwrap_err().kind(), "not_found");
    first.atomic_u64(8).unwrap().store(7, SeqCst);
    drop(first);
    let rejection = session
        .allocate(named("freed", K / 2))
        .unwrap_err()
        .to_string();
    assert!(rejection.contains("last mapping"), "{rejection}");
    assert_eq!(second.atomic_u64(0).unwrap().load(SeqCst), 7);
    drop(second);
    // A drop does not wait for slow servers.
    wait_until("the references have ended", || {
        cluster.space_report().unwrap().retained == 0
    });
    assert_eq!(
        session.allocate(named("freed", K / 2)).unwrap().addr,
        freed.addr
    );
    assert_eq!(by_address.atomic_u64(8).unwrap().load(SeqCst), 0);
}

#[test]
fn a_mapped_allocation_neither_moves_nor_shrinks() {
    let servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    let session = cluster.session().unwrap();
    let addr = session.allocate(named("grid", BLOCK)).unwrap().addr;
    let mapping = cluster.map("grid").unwrap();
    mapping.write_at(0, b"kept").unwrap();
    assert_eq!(session.resize(addr, 2 * BLOCK, None).unwrap().addr, addr);
    session.allocate(named("neighbour", 2 * BLOCK)).unwrap();
    for size in [8, 16 * BLOCK] {
        let rejection = session.resize(addr, size, None).unwrap_err().to_string();
        assert!(rejection.contains("is mapped"), "{rejection}");
    }
    mapping.write_at(4, b" too").unwrap();
    drop(mapping);
    wait_until("the session of the reference has ended", || {
        cluster.admin().sessions().unwrap().len() == 1
    });
    let moved = session.resize(addr, 16 * BLOCK, None).unwrap().addr;
    assert!(moved != addr && cluster.read_vec(moved, 8).unwrap() == b"kept too");

    // Leased memory cannot be mapped without its fence.
    session
        .allocate(AllocationSpec {
            lease_ms: Some(60_000),
            ..named("leased", BLOCK)
        })
        .unwrap();
    assert_eq!(cluster.map("leased").unwrap_err().kind(), "map");
}

/// The quiet case: no fault, and so no error.
#[test]
fn many_threads_map_and_free() {
    let servers = TestCluster::start(K, 2, "timeout = \"30s\"");
    let cluster = servers.client();
    let session = cluster.session().unwrap();
    let run = |name: String| {
        for round in 0..3 {
            let addr = session.allocate(named(&name, BLOCK)).unwrap().addr;
            let mapping = cluster.map(&name).unwrap();
            session.free(addr, None).unwrap();
            assert_eq!(
                mapping.atomic_u64(0).unwrap().fetch_add(round + 1, SeqCst),
                0
            );
            mapping.sync().unwrap();
        }
    };
    std::thread::scope(|scope| {
        for thread in 0..64 {
            scope.spawn(move || run(format!("of-{thread}")));
        }
    });
    wait_until("nothing but the own session is left", || {
        let report = cluster.space_report().unwrap();
        (report.allocated, report.retained, report.sessions) == (0, 0, 1)
    });
}

#[test]
fn a_segment_that_is_mapped_is_not_purged() {
    let mut servers = TestCluster::start(K, 1, "");
    let mapping = servers.client().map_range(0, K).unwrap();
    mapping.write_at(0, b"kept").unwrap();
    servers.stop_one(0);
    let purged = mcomp_shm::purge(servers.config.name()).unwrap();
    assert!(matches!(
        &purged[0].outcome,
        PurgeOutcome::Failed(error) if error.to_string().contains("still maps")
    ));
    // Without a server, the program has the pages that it has used.
    mapping.write_at(4, b" too").unwrap();
    servers.start_one(0);
    assert_eq!(servers.client().read_vec(0, 8).unwrap(), b"kept too");
    drop(mapping);
    servers.stop_one(0);
    let purged = mcomp_shm::purge(servers.config.name()).unwrap();
    assert!(
        matches!(purged[0].outcome, PurgeOutcome::Removed),
        "{purged:?}"
    );
}
