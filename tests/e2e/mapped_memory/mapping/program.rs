//! A process that maps memory, and executes the commands that a test writes to it. It is this test
//! binary again.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, fence};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use mcomp_client::{Cluster as Client, Mapping, Options};
use rustix::process::{
    DumpableBehavior, PidfdFlags, PidfdGetfdFlags, Signal, set_dumpable_behavior,
};
use rustix::process::{getpid, pidfd_getfd, pidfd_open};

use super::{BLOCK, stencil};
use crate::harness::{
    Cluster, MCOMP, Process, TIMEOUT, config_at, lines_of, scale_timeouts_of, wait_for_exit,
};

/// Variable with the path of mcomp.cfg. It turns the test `ENTRY` into a program.
pub(super) const CONFIG: &str = "MCOMP_TEST_PROGRAM";
/// Variable that lets a program forbid userfaultfd(2) to itself.
pub(super) const NO_USERFAULT: &str = "MCOMP_TEST_NO_USERFAULT";
const ENTRY: &str = "mapped_memory::mapping::all_machines_see_one_memory";

pub(super) struct Program {
    process: Process,
    lines: Receiver<String>,
    errors: Receiver<String>,
}

impl Program {
    pub(super) fn command(cluster: &Cluster) -> Command {
        let mut command = Command::new(std::env::current_exe().expect("the test binary"));
        command
            .args(["--exact", ENTRY, "--nocapture"])
            .env(CONFIG, cluster.config_path())
            .env("MCOMP_PROGRAM", MCOMP);
        // The log of a pager that the program starts ends with the cluster.
        command.env("TMPDIR", cluster.dir.path());
        scale_timeouts_of(&mut command);
        command
    }

    pub(super) fn start(command: &mut Command) -> Program {
        let child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = child.expect("a program");
        let errors = lines_of(child.stderr.take().expect("a pipe"));
        Program {
            lines: lines_of(child.stdout.take().expect("a pipe")),
            errors,
            process: Process(child),
        }
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.0.id()
    }

    pub(super) fn tell(&mut self, command: &str) {
        writeln!(self.process.0.stdin.as_ref().expect("a pipe"), "{command}")
            .expect("the program runs");
    }

    /// The reply, if it arrives in this time.
    pub(super) fn reply_within(&mut self, time: Duration) -> Option<String> {
        // The test runner prints too.
        let mut lines = std::iter::from_fn(|| self.lines.recv_timeout(time).ok());
        lines.find_map(|line| Some(line.split_once("=> ")?.1.trim().to_owned()))
    }

    #[track_caller]
    pub(super) fn reply(&mut self) -> String {
        if let Some(reply) = self.reply_within(4 * TIMEOUT) {
            return reply;
        }
        let _ = self.process.0.kill();
        panic!("the program has not answered: {:?}", self.end());
    }

    #[track_caller]
    pub(super) fn ask(&mut self, command: &str) -> String {
        self.tell(command);
        self.reply()
    }

    #[track_caller]
    pub(super) fn ok(&mut self, command: &str) {
        assert_eq!(self.ask(command), "ok", "{command}");
    }

    #[track_caller]
    pub(super) fn assert_alive(&mut self) {
        assert!(
            self.process.0.try_wait().expect("a child").is_none(),
            "the program has ended: {:?}",
            self.end()
        );
    }

    /// Expects that a command ends the program with SIGBUS, after a message with this reason.
    #[track_caller]
    pub(super) fn dies_of(mut self, command: &str, reason: &str) {
        self.tell(command);
        self.ends_with_sigbus(reason);
    }

    /// The same for the command that is running.
    #[track_caller]
    pub(super) fn ends_with_sigbus(mut self, reason: &str) {
        let (signal, said) = self.end();
        assert_eq!(signal, Some(Signal::BUS.as_raw()), "{said}");
        assert!(
            said.contains("memory that this program maps is gone") && said.contains(reason),
            "{said}"
        );
    }

    /// Waits for the next line on stderr.
    pub(super) fn said(&self) -> String {
        self.errors
            .recv_timeout(4 * TIMEOUT)
            .expect("a line on stderr")
    }

    /// Lets the program call exit(3) with its mappings, and waits for its end.
    pub(super) fn exit(mut self) {
        drop(self.process.0.stdin.take());
        assert!(
            wait_for_exit(&mut self.process.0)
                .expect("the program ends")
                .success()
        );
    }

    fn end(&mut self) -> (Option<i32>, String) {
        let status = wait_for_exit(&mut self.process.0).expect("the program ends");
        (
            status.signal(),
            std::iter::from_fn(|| self.errors.recv_timeout(TIMEOUT).ok())
                .collect::<Vec<_>>()
                .join("\n"),
        )
    }
}

/// Executes commands and exits, if this process is a program.
pub(super) fn run_if_program() {
    let Some(path) = std::env::var_os(CONFIG) else {
        return;
    };
    set_dumpable_behavior(DumpableBehavior::NotDumpable).expect("no core files");
    if std::env::var_os(NO_USERFAULT).is_some() {
        forbid_userfault();
    }
    let options = Options::from_config(&config_at(path.as_ref()));
    let client = Client::with_options(options.clone()).expect("a client");
    let mut memory = Memory {
        options,
        client,
        mapping: None,
        others: Vec::new(),
        has_sigchld: Arc::default(),
    };
    while let Some(line) = next_line() {
        println!(
            "=> {}",
            memory
                .execute(&line)
                .unwrap_or_else(|error| error.to_string())
        );
    }
    std::process::exit(0);
}

/// Installs a filter like that of a container. It also covers the ioctl of /dev/userfaultfd.
fn forbid_userfault() {
    use seccompiler::{
        SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    };
    let is_new = SeccompCondition::new(1, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, 0xaa00)
        .expect("a condition");
    let rules = [
        (libc::SYS_userfaultfd, Vec::new()),
        (
            libc::SYS_ioctl,
            vec![SeccompRule::new(vec![is_new]).expect("a rule")],
        ),
    ];
    let (denied, arch) = (
        SeccompAction::Errno(libc::EPERM as u32),
        std::env::consts::ARCH.try_into().expect("known"),
    );
    let filter =
        SeccompFilter::new(rules.into(), SeccompAction::Allow, denied, arch).expect("a filter");
    seccompiler::apply_filter(&seccompiler::BpfProgram::try_from(filter).expect("a program"))
        .expect("seccomp");
}

/// Stops this process. Meanwhile its server gets an invalid message on the connection of the
/// mappings.
fn break_and_stop() -> anyhow::Result<()> {
    let process = pidfd_open(getpid(), PidfdFlags::empty())?;
    let files =
        (3..100).filter_map(|number| pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).ok());
    let leads_to_pager = |socket: &UnixStream| {
        socket
            .peer_addr()
            .is_ok_and(|peer| format!("{peer:?}").contains("mcomp.map"))
    };
    let socket = files
        .map(UnixStream::from)
        .find(leads_to_pager)
        .expect("a mapping in place");
    let script = "kill -STOP $PPID; until grep -q '^State:.T' /proc/$PPID/status; do :; done; \
                  printf invalid";
    anyhow::ensure!(
        Command::new("sh")
            .args(["-c", script])
            .stdout(OwnedFd::from(socket))
            .status()?
            .success()
    );
    Ok(())
}

fn next_line() -> Option<String> {
    std::io::stdin()
        .lines()
        .next()
        .map(|line| line.expect("text"))
}

/// The memory through pointers once it is mapped, and through requests before.
struct Memory {
    options: Options,
    client: Client,
    mapping: Option<Mapping>,
    /// Mappings that other commands do not use.
    others: Vec<Mapping>,
    has_sigchld: Arc<AtomicBool>,
}

impl Memory {
    fn execute(&mut self, line: &str) -> anyhow::Result<String> {
        let words: Vec<&str> = line.split(' ').collect();
        let numbers: Vec<u64> = words.iter().filter_map(|word| word.parse().ok()).collect();
        match (words[0], &numbers[..]) {
            ("map", []) => self.mapping = Some(self.client.map(words[1])?),
            ("map-range", &[addr, len]) => self.mapping = Some(self.client.map_range(addr, len)?),
            ("map-all", []) => self.mapping = Some(self.client.map_range(0, self.client.size())?),
            ("map-read-only", []) => {
                self.mapping = Some(self.client.map_range_read_only(0, self.client.size())?)
            }
            ("map-tagged", &[mapping_tag]) => {
                let client = Client::with_options(Options {
                    mapping_tag,
                    ..self.options.clone()
                })?;
                self.mapping = Some(client.map_range(0, client.size())?);
            }
            // One mapping for each block.
            ("map-many", &[count]) => {
                self.others = (0..count)
                    .map(|at| self.client.map_range(at * BLOCK, 8))
                    .collect::<Result<_, _>>()?;
            }
            // Maps all memory once more, through the pager with this name.
            ("map-through", []) => {
                let client = Client::with_options(Options {
                    pager: Some(words[1].to_owned()),
                    ..self.options.clone()
                })?;
                self.others.push(client.map_range(0, client.size())?);
            }
            // Adds 1 to the first word of each of these mappings, and returns the sum of their
            // earlier values.
            ("add-others", []) => {
                let add =
                    |mapping: &Mapping| mapping.atomic_u64(0).expect("a word").fetch_add(1, SeqCst);
                return Ok(self.others.iter().map(add).sum::<u64>().to_string());
            }
            ("unmap-others", []) => self.others.clear(),
            // Replies for the second word, while another thread may wait for the first one. Then it
            // replies for that.
            ("load-both", &[first, second]) => {
                return Ok(std::thread::scope(|scope| {
                    let waiting = scope.spawn(|| self.load(first));
                    next_line();
                    println!("=> {}", self.load(second));
                    waiting.join().expect("no panic").to_string()
                }));
            }
            ("break-and-stop", []) => break_and_stop()?,
            ("unmap", []) => self.mapping = None,
            ("map-often", &[each, threads]) => {
                self.others.extend(self.map_often(words[1], each, threads))
            }
            ("prefetch-often", &[threads]) => {
                return Ok(until_next_line(|| self.prefetch_all(threads)));
            }
            ("exit", []) => std::process::exit(0),
            ("_exit", []) => signal_hook::low_level::exit(0),
            ("exec", []) => return Err(Command::new("cat").exec().into()),
            ("watch-children", []) => {
                _ = signal_hook::flag::register(libc::SIGCHLD, Arc::clone(&self.has_sigchld))?
            }
            ("children", []) => return self.children(),
            ("sync", []) => self.mapping().sync()?,
            ("discard", &[start, end]) => self.mapping().discard(start as usize..end as usize)?,
            // Replies with the fetched and the sent blocks.
            ("traffic", []) => {
                let traffic = self.mapping().traffic()?;
                return Ok(format!(
                    "{} {}",
                    traffic.fetched_bytes / BLOCK,
                    traffic.sent_bytes / BLOCK
                ));
            }
            ("reuse", &[blocks, threads]) => std::thread::scope(|scope| {
                let memory = &*self;
                for at in 0..threads {
                    drop(scope.spawn(move || memory.reuse(at * blocks..(at + 1) * blocks)))
                }
            }),
            ("userfault", []) => return Ok(format!("{:?}", self.mapping().userfault_level())),
            ("load", &[at]) => return Ok(self.load(at).to_string()),
            ("store", &[at, value]) => self.store(at, value),
            ("add", &[at, times, threads]) => std::thread::scope(|scope| {
                for _ in 0..threads {
                    drop(scope.spawn(|| {
                        for _ in 0..times {
                            self.add(at);
                        }
                    }));
                }
            }),
            // These use the first word of each block.
            ("fill", &[blocks, value]) => {
                for block in 0..blocks {
                    self.store(block * BLOCK, value + block);
                }
            }
            ("check", &[blocks, value]) => {
                for block in 0..blocks {
                    assert_eq!(self.load(block * BLOCK), value + block);
                }
            }
            ("fill", &[first, end, value]) => {
                for block in first..end {
                    self.store(block * BLOCK, value + block);
                }
            }
            ("check", &[first, end, value]) => {
                for block in first..end {
                    assert_eq!(self.load(block * BLOCK), value + block);
                }
            }
            ("count", places) => {
                return Ok(until_next_line(|| {
                    for at in places.iter() {
                        self.add(*at);
                    }
                }));
            }
            ("copy", &[from, to]) => {
                return Ok(until_next_line(|| self.store(to, self.load(from))));
            }
            // The kernel locks the address space while it unmaps the memory.
            ("unmap-beside", &[at, bytes]) => {
                let is_over = AtomicBool::new(false);
                let count = std::thread::scope(|scope| {
                    let counting = scope.spawn(|| {
                        (0u64..)
                            .take_while(|_| !is_over.load(SeqCst))
                            .inspect(|_| self.add(at))
                            .count()
                    });
                    drop(std::hint::black_box(vec![1u8; bytes as usize]));
                    is_over.store(true, SeqCst);
                    counting.join().expect("no panic")
                });
                return Ok(count.to_string());
            }
            ("spin", &[at]) => drop(until_next_line(|| _ = self.load(at))),
            // Keeps the pin until the next line. The kernel is the first to access the pages.
            ("pin", &[at, len]) => {
                let pinned = self.mapping().pin(at as usize..(at + len) as usize)?;
                self.futex(at)?;
                println!("=> pinned");
                if next_line().as_deref() == Some("store") {
                    self.store(at, 7);
                }
                pinned.unpin()?;
            }
            ("pin-often", &[threads]) => std::thread::scope(|scope| {
                let pin = |at: usize| {
                    self.mapping()
                        .pin(at..at + 5000)
                        .and_then(|pinned| pinned.unpin())
                        .expect("a pin")
                };
                for at in 0..threads as usize {
                    drop(scope.spawn(move || {
                        for _ in 0..10 {
                            pin(at * 5000);
                        }
                    }));
                }
            }),
            ("litmus", &[at, rounds, parties]) => {
                return Ok(self.litmus(at, rounds, parties, &words[4..]));
            }
            ("stencil", &[worker, ref last @ ..]) => {
                return Ok(
                    stencil::work(self.mapping(), worker as usize, last.first().copied())
                        .to_string(),
                );
            }
            ("disturb", []) => stencil::disturb(&self.client, words[1]),
            ("futex", &[at]) => self.futex(at)?,
            _ => panic!("unknown command {line:?}"),
        }
        Ok("ok".to_owned())
    }

    fn mapping(&self) -> &Mapping {
        self.mapping.as_ref().expect("a mapping")
    }

    /// Lets each thread map all memory for loads, and prefetch it.
    fn prefetch_all(&self, threads: u64) {
        let prefetch = || {
            let mapping = self
                .client
                .map_range_read_only(0, self.client.size())
                .expect("a mapping");
            mapping
                .prefetch(0..self.client.size() as usize)
                .expect("a prefetch");
        };
        std::thread::scope(|scope| {
            for _ in 0..threads {
                drop(scope.spawn(prefetch));
            }
        });
    }

    /// Uses blocks again and again, as an allocator does.
    fn reuse(&self, blocks: std::ops::Range<u64>) {
        let (start, end) = (blocks.start * BLOCK, blocks.end * BLOCK);
        for round in 1..=20 {
            for at in blocks.clone().map(|block| block * BLOCK) {
                self.store(at, round);
                assert_eq!(self.load(at + 8), 0);
                self.store(at + 8, round);
            }
            for block in blocks.clone() {
                assert_eq!(self.load(block * BLOCK), round);
            }
            self.mapping()
                .discard(start as usize..end as usize)
                .expect("a discard");
            self.client.fill(start, end - start, 0).expect("a fill");
            self.mapping().traffic().expect("the traffic");
        }
    }

    fn map_often(&self, name: &str, each: u64, threads: u64) -> Vec<Mapping> {
        let map = || {
            (0..each)
                .map(|_| self.client.map(name).expect("a mapping"))
                .collect::<Vec<_>>()
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..threads).map(|_| scope.spawn(map)).collect();
            threads
                .into_iter()
                .flat_map(|thread| thread.join().expect("no panic"))
                .collect()
        })
    }

    /// Tells whether a child has ended since `watch-children`, and lists the present ones.
    fn children(&self) -> anyhow::Result<String> {
        let threads = std::fs::read_dir("/proc/self/task")?.flatten();
        let children: String = threads
            .flat_map(|thread| std::fs::read_to_string(thread.path().join("children")))
            .collect();
        let signal = if self.has_sigchld.load(SeqCst) {
            "SIGCHLD"
        } else {
            "no SIGCHLD"
        };
        Ok(format!("{signal}, [{children}]"))
    }

    /// Lets the kernel load a word. It returns at once, because the value differs.
    fn futex(&self, at: u64) -> anyhow::Result<()> {
        let word = self.mapping().atomic_u32(at as usize)?;
        let waited = rustix::thread::futex::wait(
            word,
            rustix::thread::futex::Flags::PRIVATE,
            u32::MAX,
            None,
        );
        anyhow::ensure!(waited == Err(rustix::io::Errno::AGAIN), "{waited:?}");
        Ok(())
    }

    fn word(&self, at: u64) -> Option<&AtomicU64> {
        self.mapping
            .as_ref()
            .map(|mapping| mapping.atomic_u64(at as usize).expect("a word"))
    }

    fn load(&self, at: u64) -> u64 {
        self.word(at).map_or_else(
            || super::read_word(&self.client, at).expect("a read"),
            |word| word.load(SeqCst),
        )
    }

    fn store(&self, at: u64, value: u64) {
        match self.word(at) {
            Some(word) => word.store(value, Release),
            None => self
                .client
                .write_at(at, &value.to_le_bytes())
                .expect("a write"),
        }
    }

    fn add(&self, at: u64) {
        self.word(at).map_or_else(
            || self.client.fetch_add(at, 1).expect("an add"),
            |word| word.fetch_add(1, SeqCst),
        );
    }

    /// Runs steps such as `store-x` in each round. Returns a word for each round, with a digit for
    /// each load: 1 if it saw the store of that round. The barrier and x are on server 0, and y is
    /// on server 1.
    fn litmus(&self, barrier: u64, rounds: u64, parties: u64, steps: &[&str]) -> String {
        let mut seen = String::new();
        for round in 1..=rounds {
            self.client.fetch_add(barrier, 1).expect("an add");
            while self.client.fetch_add(barrier, 0).expect("a read") < round * parties {}
            for step in steps {
                let at = barrier
                    + if step.ends_with('x') {
                        BLOCK
                    } else {
                        self.client.space().k()
                    };
                match *step {
                    "store-x" | "store-y" => self.store(at, round),
                    "load-x" | "load-y" => {
                        seen.push(if self.load(at) == round { '1' } else { '0' })
                    }
                    _ => fence(SeqCst),
                }
            }
            seen.push(',');
        }
        seen
    }
}

/// Repeats a step until the test writes a line, and returns the number of steps. It pauses, because
/// other tests run too.
pub(super) fn until_next_line(step: impl Fn()) -> String {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            next_line();
            is_over.store(true, SeqCst);
        });
        let mut steps = 0u64;
        while !is_over.load(SeqCst) {
            step();
            steps += 1;
            if steps.is_multiple_of(16) {
                crate::harness::pause_between_polls();
            }
        }
        steps.to_string()
    })
}
