//! Processes that reach a limit of the system: open files, threads and file sizes.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use mcomp_client::meta::AllocationSpec;
use mcomp_snapshot::create;
use rustix::process::{Signal, geteuid};

use super::*;
use crate::harness::{MCOMP, copy_program, skip, wait_until, with_prefix};

/// Clock ticks of processor time that a process has used.
fn processor_ticks(pid: u32) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process lives");
    // The name may contain spaces and ends with the last parenthesis. Fields 14 and 15 are user and
    // system time.
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .expect("fields")
        .split_whitespace()
        .collect();
    fields[11..13]
        .iter()
        .map(|field| field.parse::<u64>().expect("a number"))
        .sum()
}

#[test]
fn a_server_without_file_descriptors_rejects_and_recovers() {
    const ATTEMPTS: usize = 100;
    let cluster = Setup::new(1, "1MiB").start_servers();
    let mut inside: Vec<Peer> = (0..4).map(|_| open_peer(&cluster)).collect();
    let inside_count = inside.len() as u64;
    limit(&cluster, Resource::Nofile, Some(40));
    let ticks = processor_ticks(cluster.server_pid(0));
    let handshake = hello(&cluster, 0, Role::Client);
    let mut rejected = 0;
    let mut admitted = Vec::new();
    for _ in 0..ATTEMPTS {
        match Peer::try_open(&tcp(&cluster, 0), &handshake) {
            Ok(peer) => admitted.push(peer),
            Err(reply) => {
                assert!(reply.is_none_or(|reply| reply.status() == Status::Busy));
                rejected += 1;
            }
        }
    }
    assert!(
        rejected > ATTEMPTS / 2 && admitted.len() < 40,
        "{rejected} refused, {} admitted",
        admitted.len()
    );
    for (number, peer) in (0..).zip(inside.iter_mut().chain(&mut admitted)) {
        check_works(peer, number * 4096, number);
    }
    let spent = processor_ticks(cluster.server_pid(0)) - ticks;
    eprintln!(
        "{} admitted, {rejected} refused, {spent} ticks of processor time",
        admitted.len()
    );
    let status = status_over(&mut inside[0]);
    assert_eq!(
        rejections(&status, "open_files"),
        rejected as u64,
        "{:?}",
        status.counters.rejected
    );
    drop(admitted);
    wait_until("all others have disconnected", || {
        status_over(&mut inside[0]).connections == inside_count
    });
    // The accept thread had paused, because it had only one file descriptor left.
    check_works(&mut open_peer(&cluster), 0, 99);
    check_works(&mut inside[0], 4096, 100);
}

/// The command prefix that runs a program as an ordinary user, because root has no limit of
/// threads. Root becomes the user `nobody`.
fn as_ordinary_user() -> Option<Vec<&'static str>> {
    let prefix = if geteuid().is_root() {
        vec![
            "setpriv",
            "--reuid",
            "65534",
            "--regid",
            "65534",
            "--clear-groups",
        ]
    } else {
        vec!["env"]
    };
    let probe = Command::new(prefix[0])
        .args(&prefix[1..])
        .args(["prlimit", "--version"])
        .output();
    if probe.is_ok_and(|output| output.status.success()) {
        return Some(prefix);
    }
    skip("setpriv or prlimit is not installed");
    None
}

/// Starts server 0 with this prefix. Its user may not read the original program, so it runs a copy.
fn start_in(cluster: &mut Cluster, prefix: &[&str]) {
    let dir = cluster.dir.path().to_owned();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o711)).expect("our own folder");
    // A folder for the metadata in which that user may write.
    let metadata = dir.join("metadata");
    fs::create_dir(&metadata).expect("a folder");
    fs::set_permissions(&metadata, fs::Permissions::from_mode(0o777)).expect("our own folder");
    let program = dir.join("mcomp");
    copy_program(Path::new(MCOMP), &program);
    let script = format!(
        "shift && exec {} '{}' \"$@\"",
        prefix.join(" "),
        program.display()
    );
    cluster.start_server_with_prefix(&["sh", "-c", &script, "sh"], 0);
}

/// Sets the limit of threads for the user of server 0.
fn limit_threads(cluster: &Cluster, prefix: &[&str], max: &str) {
    let (pid, max) = (cluster.server_pid(0).to_string(), format!("--nproc={max}:"));
    let output = Command::new(prefix[0])
        .args(&prefix[1..])
        .args(["prlimit", "--pid", &pid, &max])
        .output();
    let output = output.expect("prlimit runs");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_server_without_threads_rejects_and_recovers() {
    const ATTEMPTS: u64 = 50;
    let mut cluster = Setup::new(1, "1MiB").prepare();
    let Some(prefix) = as_ordinary_user() else {
        return;
    };
    start_in(&mut cluster, &prefix);
    let mut inside: Vec<Peer> = (0..4).map(|_| open_peer(&cluster)).collect();
    let handshake = hello(&cluster, 0, Role::Client);
    limit_threads(&cluster, &prefix, "1");
    for _ in 0..ATTEMPTS {
        let rejected = Peer::try_open(&tcp(&cluster, 0), &handshake)
            .expect_err("no thread")
            .expect("a reason");
        let message = String::from_utf8_lossy(&rejected.body);
        assert!(
            rejected.status() == Status::Busy && message.contains("thread"),
            "{message}"
        );
    }
    for (number, peer) in (0..).zip(&mut inside) {
        check_works(peer, number * 4096, number);
    }
    let status = status_over(&mut inside[0]);
    assert_eq!(
        (rejections(&status, "threads"), status.connections),
        (ATTEMPTS, inside.len() as u64)
    );
    let maximum = getrlimit(Resource::Nproc)
        .maximum
        .map_or("unlimited".to_owned(), |max| max.to_string());
    limit_threads(&cluster, &prefix, &maximum);
    check_works(&mut open_peer(&cluster), 0, 99);
}

fn limit(cluster: &Cluster, resource: Resource, max: Option<u64>) {
    let pid = Pid::from_raw(cluster.server_pid(0).cast_signed());
    let maximum = getrlimit(resource).maximum;
    prlimit(
        pid,
        resource,
        Rlimit {
            current: max,
            maximum,
        },
    )
    .expect("our own child");
}

#[test]
fn a_segment_above_the_file_size_limit_is_not_created() {
    let mut cluster = Setup::new(1, "8MiB").prepare();
    // Large enough for the metadata log.
    let wrapper = ["sh", "-c", "ulimit -f 8192 && exec \"$@\"", "sh"];
    let check_rejection = |cluster: &Cluster| {
        let output = with_prefix(&wrapper, cluster.command(&["server", "--id", "0"]))
            .output()
            .expect("it runs");
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(78), "{output:?}");
        assert!(
            message.contains("ulimit -f") && message.contains("bytes"),
            "{message}"
        );
    };
    let segment = format!("/dev/shm/mcomp.{}.0", cluster.name);
    check_rejection(&cluster);
    assert!(
        !fs::exists(&segment).expect("/dev/shm is readable"),
        "a segment was created"
    );
    cluster.start_server(0);
    cluster.client().write_at(0, b"kept").expect("a write");
    cluster.stop_server(0);
    // An existing segment may be larger than the limit.
    cluster.start_server_with_prefix(&wrapper, 0);
    assert_eq!(cluster.client().read_vec(0, 4).expect("a read"), b"kept");
}

/// For example, a snapshot may have filled the disk that contains the log.
#[test]
fn timed_commands_succeed_again_when_the_log_can_grow() {
    let cluster = Setup::new(1, "1MiB").start_servers();
    let session = cluster.client().session().expect("a session");
    let allocate = || {
        session.allocate(AllocationSpec {
            size: 1,
            ..AllocationSpec::default()
        })
    };
    allocate().expect("there is room");
    limit(&cluster, Resource::Fsize, Some(4096));
    wait_until("commands fail", || allocate().is_err());
    cluster
        .client()
        .write_at(0, b"kept")
        .expect("memory is served all the same");
    limit(
        &cluster,
        Resource::Fsize,
        getrlimit(Resource::Fsize).maximum,
    );
    wait_until("commands succeed again", || {
        cluster
            .client()
            .session()
            .and_then(mcomp_client::Session::close)
            .is_ok()
    });
}

/// Writes to a closed pipe and to a file at its maximum size cause signals, which end a program by
/// default.
#[test]
fn timed_sigpipe_and_sigxfsz_end_no_process() {
    let cluster = Setup::new(1, "1MiB").start();
    let mut peer = open_peer(&cluster);
    for signal in [Signal::PIPE, Signal::XFSZ] {
        cluster.signal_server(0, signal);
        cluster.signal_snapshotter(0, signal);
    }
    limit(&cluster, Resource::Fsize, Some(4096));
    check_works(&mut peer, 0, 1);
    create(&cluster.config(), false, &mut |_| {})
        .expect("a snapshot, its shadow area inside of a file that is there");
    check_works(&mut peer, 0, 2);
    assert_eq!(status_over(&mut peer).pid, cluster.server_pid(0));
}
