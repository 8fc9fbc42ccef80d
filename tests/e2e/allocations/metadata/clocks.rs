//! A clock that jumps by two hours on one server changes no lease: none ends early, and none lasts
//! longer.
//!
//! The clock is `CLOCK_REALTIME`, which administrators and NTP set. Servers count the cluster's
//! time by another clock, which does not jump on a real machine. libfaketime makes the clock of one
//! server jump.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::{Cluster as Client, Session, Status};
use mcomp_wire::{Kind, Request, Role};

use super::leader::one_leader;
use crate::harness::{Cluster, Setup, has_or_skip, wait_until};
use crate::raw::{self, Peer};

const K: u64 = 64 << 10;
const HOUR: Duration = Duration::from_secs(3600);
/// Duration of a short lease.
const SHORT: Duration = Duration::from_millis(1500);
/// In seconds: forward, back by twice as much, and to the right time.
const JUMPS: [&str; 3] = ["+7200", "-7200", "+0"];

/// The path of libfaketime. Skips the test if it is not installed.
fn libfaketime() -> Option<PathBuf> {
    let path = format!(
        "/usr/lib/{}-linux-gnu/faketime/libfaketime.so.1",
        std::env::consts::ARCH
    );
    has_or_skip(&["libfaketime"]).then(|| path.into())
}

/// The file from which libfaketime reads the offset of a server's clock.
fn clock_offset_file(cluster: &Cluster, id: u32) -> PathBuf {
    cluster.dir.path().join(format!("clock-{id}"))
}

fn start_with_clock(cluster: &mut Cluster, fake_clocks: &mut FakeClocks, library: &Path, id: u32) {
    let (library, file) = (library.display(), clock_offset_file(cluster, id));
    let preload = format!("LD_PRELOAD={library}");
    let file = format!("FAKETIME_TIMESTAMP_FILE={}", file.display());
    let words = [
        "env",
        &preload,
        &file,
        "FAKETIME_NO_CACHE=1",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
    ];
    cluster.start_server_with_prefix(&words, id);
    fake_clocks.0.push(cluster.server_pid(id));
}

/// Process ids of servers under libfaketime. The library leaves a segment and a semaphore of killed
/// processes in /dev/shm; dropping this removes them.
#[derive(Default)]
struct FakeClocks(Vec<u32>);

impl Drop for FakeClocks {
    fn drop(&mut self) {
        for pid in &self.0 {
            let _ = fs::remove_file(format!("/dev/shm/faketime_shm_{pid}"));
            let _ = fs::remove_file(format!("/dev/shm/sem.faketime_sem_{pid}"));
        }
    }
}

/// Makes the clock of a server jump, and waits until the server uses the new time.
fn set_clock(cluster: &Cluster, id: u32, by: &str) {
    fs::write(clock_offset_file(cluster, id), by).expect("a scratch file is written");
    wait_until_clock_is_off_by(cluster, id, by.parse().expect("a number"));
}

/// Waits until the clock of a server is off by `wanted` seconds.
fn wait_until_clock_is_off_by(cluster: &Cluster, server: u32, wanted: i64) {
    let client = cluster.remote_client();
    wait_until("the operation log shows the new time", || {
        client
            .read_vec(u64::from(server) * K, 1)
            .expect("memory is there");
        let log = fs::read_to_string(cluster.dir.path().join(format!("ops.{server}")))
            .unwrap_or_default();
        let Some(line) = log.lines().next_back() else {
            return false;
        };
        let logged: f64 = line
            .split(' ')
            .next()
            .and_then(|time| time.parse().ok())
            .expect("a line begins with a time");
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("it is later")
            .as_secs_f64();
        (logged - now - wanted as f64).abs() < 600.0
    });
}

fn allocate_leased(session: &Session, ttl: Duration) -> (Allocation, Instant) {
    let requested = Instant::now();
    let spec = AllocationSpec {
        size: 100,
        lease_ms: Some(ttl.as_millis() as u64),
        ..AllocationSpec::default()
    };
    (session.allocate(spec).expect("there is room"), requested)
}

fn is_leased(client: &Client, allocation: &Allocation) -> bool {
    let lease = allocation.lease.as_ref().expect("a lease");
    client
        .allocation_leased(lease.id)
        .expect("a reply")
        .is_some()
}

/// A short lease exists until its deadline and no longer, and a long one keeps its remaining time.
fn check_leases(
    cluster: &mut Cluster,
    session: &Session,
    long: &(Allocation, Instant),
    meanwhile: impl FnOnce(&mut Cluster),
) {
    let client = session.cluster();
    let (short, requested) = allocate_leased(session, SHORT);
    meanwhile(cluster);
    loop {
        // The lease was requested and looked up before this moment, so it had not expired then.
        let exists = is_leased(client, &short);
        if requested.elapsed() + Duration::from_millis(20) < SHORT {
            assert!(
                exists,
                "a lease of {SHORT:?} ended after {:?}",
                requested.elapsed()
            );
        } else if !exists {
            break;
        }
        assert!(
            requested.elapsed() < HOUR / 60,
            "a lease of {SHORT:?} lives on"
        );
    }
    assert!(is_leased(client, &long.0), "a lease of an hour is over");
    let listed = super::json_of(cluster, 0, &["lease", "ls"]);
    let left = Duration::from_millis(super::number(&listed["allocations"][0], "remaining_ms"));
    assert!(
        left <= HOUR && left + long.1.elapsed() + HOUR / 60 > HOUR,
        "{left:?} are left of an hour: {listed}"
    );
}

#[test]
fn leases_keep_their_deadline_when_a_clock_jumps() {
    let Some(library) = libfaketime() else { return };
    // Declared first, so that it is dropped last.
    let mut fake_clocks = FakeClocks::default();
    let mut cluster = Setup::new(3, &K.to_string())
        .with("[trace]\nop_log = \"ops\"")
        .prepare();
    for id in 0..3 {
        fs::write(clock_offset_file(&cluster, id), "+0").expect("a scratch file is written");
        start_with_clock(&mut cluster, &mut fake_clocks, &library, id);
    }
    let client = cluster.remote_client();
    let session = client.session().expect("a session");
    let (leader, term) = one_leader(&client, &[0, 1, 2]);
    let long = allocate_leased(&session, HOUR);
    for victim in [leader, (leader + 1) % 3] {
        for by in JUMPS {
            check_leases(&mut cluster, &session, &long, |cluster| {
                set_clock(cluster, victim, by);
                wait_until_clock_is_off_by(cluster, (victim + 2) % 3, 0);
            });
            assert_eq!(
                one_leader(&client, &[0, 1, 2]),
                (leader, term),
                "no server was suspected"
            );
        }
    }

    // The same when the new leader is a server with a wrong clock.
    for by in JUMPS {
        let (leader, _) = one_leader(&client, &[0, 1, 2]);
        check_leases(&mut cluster, &session, &long, |cluster| {
            for id in (0..3).filter(|id| *id != leader) {
                set_clock(cluster, id, by);
            }
            cluster.kill_server(leader);
            start_with_clock(cluster, &mut fake_clocks, &library, leader);
        });
    }
    session.close().expect("the session is alive");
}

/// Retry ids of operations on replicated blocks contain the time of day.
#[test]
fn replicas_accept_writes_while_a_clock_is_days_off() {
    let Some(library) = libfaketime() else { return };
    let (mut cluster, mut fake_clocks) = (
        Setup::new(3, "64KiB").replicated(3).prepare(),
        FakeClocks::default(),
    );
    fs::write(clock_offset_file(&cluster, 0), "-3d").expect("a scratch file is written");
    start_with_clock(&mut cluster, &mut fake_clocks, &library, 0);
    for id in 1..3 {
        cluster.start_server(id);
    }
    cluster.wait_until_serving();
    let client = cluster.client();
    let write = |word: &[u8]| {
        for home in 0..3 {
            client
                .write_at(home * K, word)
                .unwrap_or_else(|error| panic!("server {home}: {error}"))
        }
        assert_eq!(
            client
                .read_vec(0, word.len() as u64)
                .expect("most are there"),
            word
        );
    };
    write(b"slow");
    fs::write(clock_offset_file(&cluster, 0), "+30d").expect("a scratch file is written");
    // The server creates the retry ids of these writes, and the block drops older results.
    let mut peer = Peer::open(
        &raw::tcp(&cluster, 0),
        &raw::hello(&cluster, 0, Role::Client),
    );
    for _ in 0..20 {
        let write = raw::body(&Request::Write {
            addr: 0,
            data: b"fast",
        });
        assert_eq!(peer.call(Kind::Write as u8, 1, &write).status(), Status::Ok);
    }
    fs::write(clock_offset_file(&cluster, 0), "+0").expect("a scratch file is written");
    write(b"well");
    // Only this server has told others the time of the block's clock.
    cluster.kill_server(0);
    // The first request may have reached the server before it died, so its outcome may be unknown.
    if let Err(error) = client.write_at(0, b"then") {
        assert_eq!(error.outcome(), mcomp_client::Outcome::Unknown, "{error}");
        client.write_at(0, b"then").expect("two of three");
    }
}
