//! Too little memory in /dev/shm, at the start of a server, for a snapshot and during writes.
//!
//! Errors have exit code 73 and contain the numbers, and no process dies of SIGBUS. The tests use a
//! small /dev/shm of their own, in a mount namespace that their processes enter. Where the machine
//! does not allow that, one test requests more than the whole /dev/shm, and the others are skipped.

mod pauses;

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_snapshot::create;

use crate::harness::{Cluster, MCOMP, Setup, StopOnDrop, skip, wait_until, with_prefix};

/// Memory of a server in these tests: 256 blocks.
const K: u64 = 1 << 20;
/// Size of its segment without the shadow area: header, block table, data, redo slots and progress
/// records.
const SEGMENT: u64 = 4096 + K / 64 + K + 548_864 + 262_144;

/// A /dev/shm that exists as long as the process `holder`. That ends when its stdin is closed, so
/// also when the test is killed.
struct PrivateShm {
    holder: Child,
    alive: Option<ChildStdin>,
    enter: Vec<String>,
}

impl PrivateShm {
    /// Creates one of this size, if the machine allows that.
    fn create(bytes: u64) -> Option<PrivateShm> {
        let found = ["-m", "-Urm"]
            .into_iter()
            .find_map(|flags| PrivateShm::try_create(flags, bytes));
        if found.is_none() {
            skip(
                "this machine allows no private mounts that other processes can enter (unshare, \
                 nsenter)",
            );
        }
        found
    }

    fn try_create(flags: &str, bytes: u64) -> Option<PrivateShm> {
        let script = format!(
            "mount -t tmpfs -o size={bytes},mode=1777 tmpfs /dev/shm && echo mounted && exec cat"
        );
        let mut command = Command::new("unshare");
        command
            .args([flags, "sh", "-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut holder = command.spawn().ok()?;
        let alive = holder.stdin.take();
        let mut message = [0; 8];
        let mounted =
            std::io::Read::read_exact(holder.stdout.as_mut().expect("piped"), &mut message).is_ok();
        let user = if flags.contains('U') {
            " -U --preserve-credentials"
        } else {
            ""
        };
        let enter = format!("nsenter -t {} -m{user}", holder.id());
        let enter = enter.split(' ').map(str::to_owned).collect();
        // Dropping it ends the holder.
        let own = PrivateShm {
            holder,
            alive,
            enter,
        };
        (mounted
            && own
                .output(Command::new("true"))
                .is_some_and(|output| output.status.success()))
        .then_some(own)
    }

    /// The command prefix that runs a program with this /dev/shm.
    fn enter(&self) -> Vec<&str> {
        self.enter.iter().map(String::as_str).collect()
    }

    fn output(&self, command: Command) -> Option<Output> {
        with_prefix(&self.enter(), command).output().ok()
    }

    /// Its path outside of the namespace.
    fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root/dev/shm", self.holder.id()))
    }

    /// Fills it completely, as another program might, until the file is removed.
    fn fill(&self) -> PathBuf {
        let path = self.path().join("filler");
        let mut file = File::create(&path).expect("a file of another program");
        while file.write_all(&[1; 4096]).is_ok() {}
        path
    }
}

impl Drop for PrivateShm {
    fn drop(&mut self) {
        drop(self.alive.take());
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Checks that a command failed for lack of memory: exit code 73, three numbers, and a solution.
/// Returns the message.
fn check_full(output: &Output, needed: u64) -> String {
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(73), "{output:?}");
    let is_number = |text: &&str| text.parse::<u64>().is_ok_and(|number| number >= needed);
    let words = || message.split(|c: char| !c.is_ascii_digit());
    assert!(
        words().find(is_number).is_some(),
        "{needed} or more is not needed: {message}"
    );
    assert!(
        words().filter(|word| !word.is_empty()).count() >= 3,
        "needed, free and total are not in {message}"
    );
    assert!(
        message.contains("smaller k"),
        "no solution is named: {message}"
    );
    message
}

fn server(cluster: &Cluster) -> Command {
    cluster.command(&["server", "--id", "0"])
}

#[test]
fn a_start_without_enough_memory_names_the_numbers() {
    let Some(shm) = PrivateShm::create(K / 2) else {
        let stat = rustix::fs::statvfs("/dev/shm").expect("every Linux has it");
        let k = (stat.f_blocks * stat.f_frsize).next_multiple_of(4096) + 4096;
        let cluster = Setup::new(1, &k.to_string()).prepare();
        // The machine may also lack main memory.
        check_full(&server(&cluster).output().expect("mcomp runs"), k);
        return;
    };
    let cluster = Setup::new(1, &K.to_string()).prepare();
    let message = check_full(&shm.output(server(&cluster)).expect("mcomp runs"), K);
    assert!(
        message.contains("/dev/shm") && message.contains(&(K / 2).to_string()),
        "{message}"
    );
    assert_eq!(
        fs::read_dir(shm.path()).expect("a folder").count(),
        0,
        "something is left"
    );
}

/// Starts the processes of a cluster in their own /dev/shm.
fn start(shm: &PrivateShm, setup: Setup) -> Cluster {
    let mut cluster = setup.prepare();
    cluster.start_server_with_prefix(&shm.enter(), 0);
    cluster.start_snapshotter_with_prefix(&shm.enter(), 0);
    cluster
}

/// Checks that every byte can be written and read.
fn check_all_bytes(cluster: &Cluster, byte: u8) {
    let client = cluster.client();
    client.fill(0, K, byte).expect("a fill");
    client.write_at(K - 3, &[byte; 3]).expect("a write");
    assert!(
        client
            .read_vec(0, K)
            .expect("a read")
            .iter()
            .all(|found| *found == byte)
    );
}

#[test]
fn a_snapshot_of_unchanged_memory_needs_none() {
    let Some(shm) = PrivateShm::create(SEGMENT + K / 2) else {
        return;
    };
    let cluster = start(&shm, Setup::new(1, &K.to_string()));
    let filler = shm.fill();
    for byte in 1..4 {
        check_all_bytes(&cluster, byte);
        create(&cluster.config(), byte > 1, &mut |_| {}).expect("no block changes meanwhile");
    }
    fs::remove_file(filler).expect("the other program goes");
}

#[test]
fn writers_never_meet_a_full_dev_shm() {
    let Some(shm) = PrivateShm::create(3 * K) else {
        return;
    };
    let cluster = start(
        &shm,
        Setup::new(1, &K.to_string()).with("[snapshot]\nkeep = 2"),
    );
    let pid = cluster.server_pid(0);
    let (mut made, mut full) = (0, 0);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Another program fills the rest and frees it again, at any moment of a snapshot.
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                fs::remove_file(shm.fill()).expect("our own file");
            }
        });
        scope.spawn(|| {
            for b in (2..=255)
                .cycle()
                .take_while(|_| !done.load(Ordering::Relaxed))
            {
                check_all_bytes(&cluster, b);
            }
        });
        let _stop = StopOnDrop(&done);
        while made + full < 20 || (made == 0 || full == 0) && made + full < 2_000 {
            let output = cluster.run(&["snapshot", "create"]);
            match output.status.code() {
                Some(0) => made += 1,
                _ => {
                    check_full(&output, 0);
                    full += 1;
                }
            }
        }
    });
    eprintln!("{made} snapshots made and {full} refused while another program took the memory");
    assert!(made > 0 && full > 0, "all attempts had the same result");
    check_all_bytes(&cluster, 1);
    let created = create(&cluster.config(), false, &mut |_| {}).expect("there is room again");
    cluster.ok(&["snapshot", "verify", &created.name]);
    assert_eq!(cluster.server_pid(0), pid);
}

/// Memory that was free before the start may be gone when the server allocates it.
#[test]
fn a_start_during_memory_pressure_succeeds_or_fails() {
    let Some(shm) = PrivateShm::create(SEGMENT + K / 2) else {
        return;
    };
    let cluster = Setup::new(1, &K.to_string()).prepare();
    let segment = shm.path().join(format!("mcomp.{}.0", cluster.name));
    let done = AtomicBool::new(false);
    let (mut served, mut full) = (0, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                fs::remove_file(shm.fill()).expect("our own file");
            }
        });
        let _stop = StopOnDrop(&done);
        while served + full < 20 || (served == 0 || full == 0) && served + full < 1_000 {
            let (ready, output) = start_once(&shm, &cluster);
            if ready {
                served += 1
            } else {
                check_full(&output, K);
                full += 1;
                assert!(!segment.exists(), "a segment without its memory is left");
            }
            let _ = fs::remove_file(&segment);
        }
    });
    eprintln!(
        "{served} starts served and {full} were refused while another program took the memory"
    );
    assert!(served > 0 && full > 0, "all attempts had the same result");
}

/// Starts a server and kills it as soon as it is ready. Returns whether it was.
fn start_once(shm: &PrivateShm, cluster: &Cluster) -> (bool, Output) {
    let mut command = server(cluster);
    command
        .arg("--die-with")
        .arg(std::process::id().to_string());
    let mut command = with_prefix(&shm.enter(), command);
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect(MCOMP);
    let mut message = String::new();
    let mut stdout = std::io::BufReader::new(child.stdout.take().expect("piped"));
    std::io::BufRead::read_line(&mut stdout, &mut message).expect("text");
    let ready = message.contains("ready");
    if ready {
        child.kill().expect("our own child");
    }
    (ready, child.wait_with_output().expect("its output"))
}

/// The other servers map its segment to read from it, and mapped memory is not free.
#[test]
fn a_replica_can_restart_after_its_segment_was_removed() {
    let Some(shm) = PrivateShm::create(15_000_000) else {
        return;
    };
    let mut cluster = Setup::new(3, "1MiB").replicated(3).prepare();
    for id in 0..3 {
        drop(cluster.start_server_with_prefix(&shm.enter(), id));
    }
    cluster.wait_until_serving();
    cluster.kill_server(0);
    let name = format!("mcomp.{}.0", cluster.config().name());
    let mut remove = Command::new("rm");
    remove.arg(format!("/dev/shm/{name}"));
    assert!(
        shm.output(remove)
            .is_some_and(|output| output.status.success()),
        "it is there"
    );
    let maps =
        |id| fs::read_to_string(format!("/proc/{}/maps", cluster.server_pid(id))).expect("it runs");
    wait_until("no other server maps the removed segment", || {
        !(1..3).any(|id| maps(id).contains(&name))
    });
    cluster.start_server_with_prefix(&shm.enter(), 0);
    cluster.wait_until_serving();
}
