//! A job's snapshot pauses the writes that it has no memory for. These tests play the master, so a
//! pause lasts exactly as long as they want.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_client::{Cancellation, Cluster as Client, Error, Options};
use mcomp_wire::control::{self, CutEnd, CutPrepare, CutProtect, CutRelease, CutSwitch};
use mcomp_wire::timeouts::STALLED_PAUSE_TIMEOUT;
use mcomp_wire::{Kind, Request, Role, Status};
use serde::Serialize;
use uuid::Uuid;

use super::{K, PrivateShm};
use crate::harness::{Cluster, Setup, TIMEOUT, wait_until};
use crate::raw::{Peer, body, hello, tcp};

const CUT: Uuid = Uuid::from_u128(1);

/// Three servers in a cut without any memory for shadow pages. All their bytes are 1.
struct FullCut {
    masters: Vec<Peer>,
    cluster: Cluster,
    shm: PrivateShm,
}

impl FullCut {
    fn begin(replicas: u32) -> Option<FullCut> {
        let shm = PrivateShm::create(32 * K)?;
        // Even the timed test must not lose its cut to a stall between two steps.
        let setup = Setup::new(3, &K.to_string()).with("[snapshot]\nhold_max = \"1min\"");
        let mut cluster = setup.replicated(replicas).prepare();
        for id in 0..3 {
            cluster.start_server_with_prefix(&shm.enter(), id);
        }
        cluster.wait_until_serving();
        cluster.client().fill(0, 3 * K, 1).unwrap();
        shm.fill();
        let open = |id| Peer::open(&tcp(&cluster, id), &hello(&cluster, id, Role::Node));
        let mut cut = FullCut {
            masters: (0..3).map(open).collect(),
            cluster,
            shm,
        };
        cut.step(Kind::CutPrepare, &CutPrepare { cut: CUT });
        cut.step(
            Kind::CutProtect,
            &CutProtect {
                cut: CUT,
                may_be_last: false,
            },
        );
        cut.step(Kind::CutSwitch, &CutSwitch { cut: CUT, epoch: 2 });
        cut.step(Kind::CutRelease, &CutRelease { cut: CUT });
        Some(cut)
    }

    fn step(&mut self, kind: Kind, request: &impl Serialize) {
        for master in &mut self.masters {
            let reply = master.call(kind as u8, 2, &control::encode(request));
            assert_eq!(reply.status(), Status::Ok, "{kind:?}");
        }
    }

    /// Ends the cut, and returns each server's verdict on it.
    fn end(&mut self) -> Vec<Status> {
        let end = control::encode(&CutEnd {
            cut: CUT,
            failure: None,
        });
        let end = |master: &mut Peer| master.call(Kind::CutEnd as u8, 3, &end).status();
        self.masters.iter_mut().map(end).collect()
    }

    /// Returns the options of a program that hasn't changed a default `timeout`.
    fn options(&self, timeout: Duration) -> Options {
        Options {
            timeout,
            default_timeout: Some(timeout),
            ..Options::from_config(&self.cluster.config())
        }
    }

    fn await_rejection(&self, server: u32) {
        wait_until("a write is paused", || {
            let status = self.cluster.client().admin().status(server).unwrap();
            status
                .counters
                .rejected
                .iter()
                .any(|(cause, _)| cause == "paused")
        });
    }
}

/// Checks that each write counts once, and returns whether all of them have waited for the cut.
fn writers_outlast_their_default_timeout(replicas: u32) -> bool {
    const THREADS: u64 = 200;
    const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
    let Some(mut cut) = FullCut::begin(replicas) else {
        return true;
    };
    // There are more threads than connections, so most of them wait for the others.
    let patient = Client::with_options(Options {
        max_connections: 8,
        ..cut.options(DEFAULT_TIMEOUT)
    })
    .unwrap();
    let limited = Client::with_options(Options {
        timeout: DEFAULT_TIMEOUT + Duration::from_secs(2),
        ..cut.options(DEFAULT_TIMEOUT)
    })
    .unwrap();
    let (timed_out, bytes, verdicts) = thread::scope(|scope| {
        scope.spawn(|| patient.write_at(K, &vec![2; 2 * K as usize]).unwrap());
        for _ in 0..THREADS {
            scope.spawn(|| patient.fetch_add(0, 1).unwrap());
        }
        cut.await_rejection(0);
        let timed_out = limited.write_at(8, &[9]);
        // Reads and the metadata go on, also on the connection that has just been paused.
        let bytes = limited.read_vec(0, 3 * K).unwrap();
        drop(limited.session().unwrap().lock("lock", TIMEOUT).unwrap());
        (timed_out, bytes, cut.end())
    });
    let ones = u64::from_le_bytes([1; 8]);
    assert_eq!(limited.fetch_add(0, 0).unwrap(), ones + THREADS);
    let written = limited.read_vec(K, 2 * K).unwrap();
    assert!(written.iter().all(|byte| *byte == 2));
    if verdicts != [Status::Ok; 3] {
        return false;
    }
    assert!(matches!(timed_out, Err(Error::Busy(_))), "{timed_out:?}");
    assert!(bytes.iter().all(|byte| *byte == 1));
    assert_eq!(limited.read_vec(8, 1).unwrap(), [1]);
    true
}

#[test]
fn writers_outlast_their_default_timeout_without_replicas() {
    assert!(writers_outlast_their_default_timeout(1));
}

/// On a slow machine, a client can leave a replica before its rejection arrives. The repeated write
/// then counts as running, and aborts the cut.
#[test]
fn writers_outlast_their_default_timeout_with_replicas() {
    assert!((0..4).any(|_| writers_outlast_their_default_timeout(3)));
}

#[test]
fn no_write_overtakes_a_paused_one() {
    let Some(mut cut) = FullCut::begin(1) else {
        return;
    };
    let mut peer = Peer::open(&tcp(&cut.cluster, 0), &hello(&cut.cluster, 0, Role::Client));
    let write = body(&Request::Write {
        addr: 0,
        data: b"new",
    });
    let mut call = |kind: Kind, id, body: &[u8]| peer.call(kind as u8, id, body).status();
    assert_eq!(call(Kind::Write, 2, &write), Status::Paused);
    assert_eq!(call(Kind::ResumeWrites, 3, &[]), Status::Paused);
    cut.end();
    assert_eq!(call(Kind::Write, 4, &write), Status::Paused);
    assert_eq!(call(Kind::ResumeWrites, 5, &[]), Status::Ok);
    assert_eq!(call(Kind::Write, 2, &write), Status::Ok);
    assert_eq!(cut.cluster.client().read_vec(0, 3).unwrap(), b"new");
}

#[test]
fn a_paused_write_can_be_cancelled_and_survives_a_killed_server() {
    static IS_CANCELLED: AtomicBool = AtomicBool::new(false);
    let Some(mut cut) = FullCut::begin(1) else {
        return;
    };
    let cancellable = Client::with_options(Options {
        cancellation: Cancellation::when(|| IS_CANCELLED.load(Ordering::Relaxed)),
        ..cut.options(TIMEOUT)
    })
    .unwrap();
    let patient = Client::with_options(cut.options(TIMEOUT)).unwrap();
    thread::scope(|scope| {
        let cancelled = scope.spawn(|| cancellable.write_at(0, &[2]));
        scope.spawn(|| patient.fetch_add(K, 1).unwrap());
        cut.await_rejection(0);
        cut.await_rejection(1);
        IS_CANCELLED.store(true, Ordering::Relaxed);
        assert_eq!(cancelled.join().unwrap().unwrap_err().kind(), "cancelled");
        cut.cluster.kill_server(1);
        cut.cluster.start_server_with_prefix(&cut.shm.enter(), 1);
    });
    assert_eq!(patient.read_vec(0, 1).unwrap(), [1]);
    assert_eq!(patient.read_vec(K, 1).unwrap(), [2]);
}

#[test]
fn timed_writers_go_on_after_a_minute_without_progress() {
    let Some(mut cut) = FullCut::begin(1) else {
        return;
    };
    let client = Client::with_options(Options {
        default_timeout: None,
        ..cut.options(STALLED_PAUSE_TIMEOUT.get() + TIMEOUT)
    })
    .unwrap();
    let began = Instant::now();
    client.write_at(0, &[2]).unwrap();
    assert!(began.elapsed() >= STALLED_PAUSE_TIMEOUT.get());
    assert_eq!(cut.end()[0], Status::LocalIo);
}
