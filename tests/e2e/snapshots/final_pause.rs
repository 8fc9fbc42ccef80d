//! Nothing changes during the final pause, whatever happens to the servers, and everything goes on
//! once its owner has given up. `python/tests/test_named.py` tests scratch clusters.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use mcomp_client::{Cluster as Client, Error, Options};
use mcomp_snapshot::FinalPause;
use mcomp_wire::control::{self, PauseWrites};
use mcomp_wire::meta::AllocationSpec;
use mcomp_wire::{Kind, Request, Role, Status};
use rustix::process::Signal;

use crate::commands::up::Up;
use crate::harness::{Cluster, Setup, TIMEOUT, wait_until};
use crate::raw::{Peer, body, hello, tcp};

const K: u64 = 1 << 20;
const SETTINGS: &str = "[snapshot]\nrestore_on_loss = true\nhold_max = '1min'";
const HOUR: Duration = Duration::from_secs(3600);

fn setup(n: u32) -> Setup {
    Setup::new(n, &K.to_string()).without_disk().with(SETTINGS)
}

fn pause(cluster: &Cluster) -> FinalPause {
    let pause = FinalPause::begin(&cluster.config());
    pause.start().wait();
    pause
}

pub(crate) fn is_paused(cluster: &Cluster, server: u32) -> bool {
    let hello = hello(cluster, server, Role::Client);
    let reply = Peer::open(&tcp(cluster, server), &hello).call(Kind::ResumeWrites as u8, 2, &[]);
    reply.status() == Status::Paused
}

fn word() -> AllocationSpec {
    AllocationSpec {
        size: 8,
        ..AllocationSpec::default()
    }
}

fn read_word(client: &Client, addr: u64) -> u64 {
    u64::from_le_bytes(client.read_vec(addr, 8).unwrap().try_into().unwrap())
}

fn changes_wait_and_then_count_once(replicas: u32) {
    const ADDERS: u64 = 32;
    const ALLOCATORS: usize = 8;
    let cluster = setup(3).replicated(replicas).start();
    cluster.wait_until_ready();
    let client = Client::with_options(Options::from_config(&cluster.config())).unwrap();
    let session = client.session().unwrap();
    let counter = session.allocate(word()).unwrap().addr;
    let state = || {
        let allocations = client.allocations().unwrap();
        (read_word(&client, counter), allocations)
    };
    let is_over = AtomicBool::new(false);
    let added = AtomicU64::new(0);
    let (before, after) = thread::scope(|scope| {
        for _ in 0..ADDERS {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    client.fetch_add(counter, 1).unwrap();
                    added.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for _ in 0..ALLOCATORS {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    let allocation = session.allocate(word()).unwrap();
                    session.free(allocation.addr, None).unwrap();
                }
            });
        }
        wait_until("the threads add", || added.load(Ordering::Relaxed) > ADDERS);
        let _pause = pause(&cluster);
        let before = state();
        drop(session.lock("lock", TIMEOUT).unwrap());
        let saved = cluster.run(&["snapshot", "create"]);
        let after = state();
        is_over.store(true, Ordering::Relaxed);
        assert!(saved.status.success(), "{saved:?}");
        (before, after)
    });
    assert_eq!(before, after);
    assert_eq!(read_word(&client, counter), added.into_inner());
    assert_eq!(client.allocations().unwrap().len(), 1);
}

#[test]
fn changes_wait_and_then_count_once_without_replicas() {
    changes_wait_and_then_count_once(1);
}

#[test]
fn changes_wait_and_then_count_once_with_replicas() {
    changes_wait_and_then_count_once(3);
}

#[test]
fn a_change_with_its_own_timeout_fails_without_effect() {
    let cluster = setup(1).start_servers();
    let client = Client::with_options(Options {
        timeout: Duration::from_secs(2),
        default_timeout: None,
        ..Options::from_config(&cluster.config())
    })
    .unwrap();
    let session = client.session().unwrap();
    let _pause = pause(&cluster);
    let written = client.write_at(0, &[1]).unwrap_err();
    for error in [written, session.allocate(word()).unwrap_err()] {
        assert!(matches!(error, Error::Busy(_)), "{error:?}");
        assert!(error.to_string().contains("changes are paused"), "{error}");
    }
    assert_eq!(read_word(&client, 0), 0);
    assert_eq!(client.allocations().unwrap(), []);
}

#[test]
fn the_pause_survives_restarts_until_the_snapshot_is_saved() {
    let mut cluster = setup(1).start_servers();
    let pause = pause(&cluster);
    cluster.kill_server(0);
    cluster.start_server(0);
    assert!(is_paused(&cluster, 0));
    cluster.restart_server(0);
    assert!(is_paused(&cluster, 0));
    assert_eq!(pause.keep_for(HOUR).about_servers(), None);
    assert!(is_paused(&cluster, 0));
    cluster.restart_server(0);
    assert!(!is_paused(&cluster, 0));
}

#[test]
fn the_pause_ends_with_its_owner_and_no_write_overtakes_a_paused_one() {
    let cluster = setup(1).start_servers();
    let open = |role| Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, role));
    let (mut owner, mut writer) = (open(Role::Node), open(Role::Client));
    let request = control::encode(&PauseWrites::default());
    let hold = |peer: &mut Peer| peer.call(Kind::PauseWrites as u8, 2, &request).status();
    assert_eq!(hold(&mut writer), Status::Denied);
    wait_until("the server has paused", || hold(&mut owner) == Status::Ok);
    let write = body(&Request::Write {
        addr: 0,
        data: b"new",
    });
    let mut call = |kind: Kind, id, body: &[u8]| writer.call(kind as u8, id, body).status();
    assert_eq!(call(Kind::Write, 3, &write), Status::Paused);
    drop(owner);
    wait_until("the pause ends", || !is_paused(&cluster, 0));
    assert_eq!(call(Kind::Write, 4, &write), Status::Paused);
    assert_eq!(call(Kind::ResumeWrites, 5, &[]), Status::Ok);
    assert_eq!(call(Kind::Write, 3, &write), Status::Ok);
}

#[test]
fn a_server_that_was_not_paused_is_reported_unless_it_is_down() {
    let mut cluster = setup(3).replicated(3).start_servers();
    cluster.kill_server(2);
    assert_eq!(pause(&cluster).keep_for(HOUR).about_servers(), None);
    let pause = pause(&cluster);
    cluster.start_server(2);
    let warning = pause.keep_for(HOUR).about_servers().unwrap();
    assert!(warning.contains("server 2"), "{warning}");
}

fn the_last_snapshot_of_up_has_every_acknowledged_write(n: u32, replicas: u32) {
    let cluster = setup(n).replicated(replicas).prepare();
    let (up, _) = Up::start(&cluster);
    let client = cluster.client();
    let added = AtomicU64::new(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            while client.fetch_add(0, 1).is_ok() {
                added.fetch_add(1, Ordering::Relaxed);
            }
        });
        wait_until("the thread adds", || added.load(Ordering::Relaxed) > 0);
        up.signal(Signal::INT);
        assert!(up.ended().success());
        client.admin().stop_waiting();
    });
    for id in 0..n {
        fs::remove_file(cluster.segment_path(id)).unwrap();
    }
    let (up, _) = Up::start(&cluster);
    wait_until("the memory is restored", || {
        cluster.run(&["read", "0", "8"]).status.success()
    });
    assert_eq!(read_word(&cluster.client(), 0), added.into_inner());
    // It might have printed a second ready line, which `ended` would reject.
    drop(up);
}

#[test]
fn up_saves_every_write_to_one_server() {
    the_last_snapshot_of_up_has_every_acknowledged_write(1, 1);
}

#[test]
fn up_saves_every_write_to_several_servers() {
    the_last_snapshot_of_up_has_every_acknowledged_write(2, 1);
}

#[test]
fn up_saves_every_write_to_replicas() {
    the_last_snapshot_of_up_has_every_acknowledged_write(3, 3);
}
