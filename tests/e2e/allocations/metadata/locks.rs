//! Locks, semaphores and barriers: one holder at a time, in order, with a fencing token for each
//! holder.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mcomp_client::{Error, Status};
use rustix::process::Signal;
use serde_json::json;

use super::{json_of, number, rejection};
use crate::commands::shell::Shell;
use crate::harness::{
    Cluster, MCOMP, Setup, TIMEOUT, lines_of, send_signal, wait_for_exit, wait_until,
};

fn cluster() -> Cluster {
    Setup::new(3, "64KiB").without_disk().start_servers()
}

/// `mcomp lock` with a shell script. In the script, `$MCOMP` is the command, and its configuration
/// is set.
fn lock_command(cluster: &Cluster, flags: &[&str], script: &str) -> std::process::Command {
    let mut command = cluster.command(&[&["lock"], flags].concat());
    command
        .env("MCOMP", MCOMP)
        .env("MCOMP_CONFIG", cluster.config_path())
        .args(["--", "sh", "-euc", script]);
    command
}

fn is_not_free<T>(result: Result<T, Error>) -> bool {
    matches!(
        result,
        Err(Error::Metadata {
            status: Status::Locked,
            ..
        })
    )
}

#[test]
fn smoke_a_counter_without_atomics_counts_under_a_lock() {
    const ROUNDS: u32 = 6;
    let cluster = Setup::new(3, "64KiB").without_disk().start_servers();
    cluster.ok(&["alloc", "4", "--name", "counter"]);
    cluster.ok(&["write", "counter", "1000"]);
    let add = r#"n=$("$MCOMP" read counter 4); "$MCOMP" write counter $((n + 1))"#;
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                for _ in 0..ROUNDS {
                    let output = lock_command(&cluster, &["counter"], add)
                        .output()
                        .expect("mcomp runs");
                    assert!(output.status.success(), "{output:?}");
                }
            });
        }
    });
    assert_eq!(
        cluster.ok(&["read", "counter", "4"]),
        (1000 + 3 * ROUNDS).to_string().as_bytes()
    );
    assert_eq!(
        cluster.client().locks().expect("the locks"),
        [],
        "all locks are released"
    );
}

/// A command may need time to clean up after SIGTERM, and holds the lock until it has ended.
#[test]
fn a_lock_is_held_until_its_command_has_ended() {
    let cluster = cluster();
    let folder = cluster.dir.path();
    let (go, done) = (folder.join("go"), folder.join("done"));
    // The script also ends when the scratch folder is gone, because then the test has failed.
    let script = format!(
        "cd {}; trap 'while [ -e mcomp.cfg -a ! -e go ]; do sleep 0.01; done; touch done; exit 9' \
         TERM; echo ready; while [ -e mcomp.cfg ]; do sleep 0.01; done",
        folder.display()
    );
    let mut holder = lock_command(&cluster, &["door"], &script)
        .stdout(Stdio::piped())
        .spawn()
        .expect("mcomp starts");
    let lines = lines_of(holder.stdout.take().expect("piped"));
    assert_eq!(
        lines.recv_timeout(TIMEOUT).expect("it has the lock").trim(),
        "ready"
    );
    send_signal(holder.id(), Signal::TERM);
    let output = lock_command(&cluster, &["door", "--timeout", "300ms"], "true")
        .output()
        .expect("mcomp runs");
    assert_eq!(
        output.status.code(),
        Some(1),
        "the first one still works under it: {output:?}"
    );
    fs::write(&go, []).expect("it may end");
    assert_eq!(holder.wait().expect("it ends").code(), Some(9));
    assert!(done.exists());
    let output = lock_command(&cluster, &["door", "--timeout", "5s"], "true")
        .output()
        .expect("mcomp runs");
    assert!(output.status.success(), "the lock is released: {output:?}");
}

#[test]
fn lock_times_out_without_a_majority() {
    let mut cluster = cluster();
    for id in 1..3 {
        cluster.kill_server(id);
    }
    let output = lock_command(&cluster, &["door", "--timeout", "1s"], "true")
        .output()
        .expect("mcomp runs");
    assert!(!output.status.success(), "there is no majority: {output:?}");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("within 1s"),
        "{output:?}"
    );
}

#[test]
fn an_unlocked_lock_goes_to_the_next_waiter() {
    let cluster = cluster();
    let client = cluster.client();
    let session = client.session().expect("a session");
    let lock = session.lock("door", Duration::ZERO).expect("it is free");
    let output = lock_command(&cluster, &["door", "--timeout", "100ms"], "exit 7")
        .output()
        .expect("mcomp runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        message.contains("\"door\" was not free in time"),
        "{message}"
    );

    let mut waits = lock_command(&cluster, &["door"], "exit 7")
        .stderr(Stdio::null())
        .spawn()
        .expect("mcomp starts");
    let waiting = || {
        client
            .locks()
            .expect("the locks")
            .iter()
            .any(|lock| lock.waiting == 1)
    };
    wait_until("it waits", waiting);
    assert_eq!(waits.try_wait().expect("a child can be waited for"), None);
    lock.unlock().expect("it was held");
    assert_eq!(
        waits.wait().expect("a child can be waited for").code(),
        Some(7),
        "its command's code is its own"
    );
    assert_eq!(client.locks().expect("the locks"), []);
}

#[test]
fn lock_uses_the_exit_codes_of_env_for_missing_commands() {
    let cluster = cluster();
    for (code, program) in [
        (127, "no-such-command"),
        (127, "./no-such-file"),
        (126, "./mcomp.cfg"),
        (126, "/"),
    ] {
        let output = cluster
            .command(&["lock", "door"])
            .args(["--", program])
            .output()
            .expect("mcomp runs");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(&format!("cannot run {program}: ")),
            "{output:?}"
        );
    }
    assert_eq!(
        cluster.client().locks().expect("the locks"),
        [],
        "all locks are released"
    );
}

#[test]
fn an_interrupted_waiter_leaves_the_queue() {
    let cluster = cluster();
    let client = cluster.client();
    let session = client.session().expect("most servers are there");
    let lock = session.lock("door", Duration::ZERO).expect("it is free");
    let mut waits = lock_command(&cluster, &["door"], "true")
        .spawn()
        .expect("mcomp starts");
    let waiting = || client.locks().expect("the locks")[0].waiting;
    wait_until("it waits", || waiting() == 1);
    send_signal(waits.id(), Signal::TERM);
    let status = wait_for_exit(&mut waits).expect("it ends");
    assert_eq!(
        (status.signal(), waiting()),
        (Some(Signal::TERM.as_raw()), 0)
    );
    lock.unlock().expect("it was held");
}

#[test]
fn a_command_writes_with_the_fence_of_its_lock() {
    let cluster = cluster();
    cluster.allocate_and_free();
    let script = r#""$MCOMP" write 100 inside; echo "$MCOMP_FENCE""#;
    let output = lock_command(&cluster, &["door"], script)
        .output()
        .expect("mcomp runs");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(cluster.ok(&["read", "100", "6"]), b"inside");
    let fence = String::from_utf8(output.stdout).expect("text");
    let fence = fence.trim();
    let (id, number_of_it) = fence.split_once(':').expect("an id and a number");
    let output = lock_command(&cluster, &["door"], script)
        .output()
        .expect("mcomp runs");
    let next = String::from_utf8(output.stdout).expect("text");
    let (next_id, next_number) = next.trim().split_once(':').expect("an id and a number");
    assert_eq!(id, next_id);
    let parsed = |number: &str| number.parse::<u64>().expect("a number");
    assert!(
        parsed(next_number) > parsed(number_of_it),
        "{next} after {fence}"
    );

    // The next holder has written there, so the servers reject the old fence in every kind of
    // request.
    let message = rejection(
        &cluster,
        75,
        "fenced",
        &["write", "100", "behind", "--fence", fence],
    );
    assert!(message.contains("is stale"), "{message}");
    // Reads are rejected too: they would return data of the next holder.
    let kept = json_of(&cluster, 0, &["alloc", "100"])["addr"].to_string();
    for args in [
        &["free", &kept][..],
        &["realloc", &kept, "50"],
        &["restore", "any.snap"],
        &["fill", "100", "1", "9"],
        &["add", "104", "1"],
        &["swap", "104", "1"],
        &["copy", "0", "100", "1"],
        &["read", "100", "6"],
    ] {
        let output = cluster
            .command(args)
            .env("MCOMP_FENCE", fence)
            .output()
            .expect("mcomp runs");
        assert_eq!(output.status.code(), Some(75), "mcomp {args:?}: {output:?}");
    }
    let write = json!({"op": "write", "addr": 100, "text": "behind"});
    let mut shell = Shell::start_with(&cluster, &["--fence", fence]);
    for request in [
        &write,
        &json!({"op": "add", "addr": 104, "delta": 1}),
        &json!({"op": "read", "addr": 0, "len": 1}),
    ] {
        shell.rejection("fenced", request.clone());
    }
    let kept: u64 = kept.parse().expect("an address");
    shell.rejection("fenced", json!({"op": "free", "addr": kept}));
    shell.rejection("fenced", json!({"op": "realloc", "addr": kept, "size": 50}));
    let held = json_of(&cluster, 0, &["lease", "64", "1h"]);
    let show = json!({"id": held["lease"], "number": held["fence"]});
    shell.ok(json!({"op": "write", "addr": held["addr"], "text": "own", "fence": show}));
    shell.end();
    for depth in ["1", "4"] {
        let range = [
            "--reads", "0", "--at", "100", "--len", "8", "--size", "1", "--depth", depth,
        ];
        let amount = [
            "--count",
            "20",
            "--connections",
            "1",
            "--warm-up",
            "0s",
            "--fence",
            fence,
        ];
        cluster.exits(75, &[&["bench"], &range[..], &amount].concat());
    }
    // This fence belongs to a lock, so it gives no access to leased memory.
    let lease = json_of(&cluster, 0, &["alloc", "64", "--lease", "1h"]);
    let at = number(&lease, "addr").to_string();
    let script = format!(r#""$MCOMP" write {at} inside"#);
    let output = lock_command(&cluster, &["door"], &script)
        .output()
        .expect("mcomp runs");
    assert_eq!(output.status.code(), Some(75), "{output:?}");
    assert_eq!(cluster.ok(&["read", "100", "8"]), b"inside\0\0");
}

#[test]
fn a_semaphore_gives_out_its_number_of_permits() {
    let cluster = cluster();
    let client = cluster.client();
    let mut sessions: Vec<_> = (0..3)
        .map(|_| client.session().expect("a session"))
        .collect();
    let first = sessions[0]
        .acquire("pool", 2, Duration::ZERO)
        .expect("a permit");
    let second = sessions[1]
        .acquire("pool", 2, Duration::ZERO)
        .expect("another permit");
    assert!(second.fence().number > first.fence().number);
    assert!(is_not_free(sessions[2].acquire("pool", 2, Duration::ZERO)));
    assert!(is_not_free(sessions[2].acquire(
        "pool",
        2,
        Duration::from_millis(20)
    )));
    let other = sessions[2]
        .acquire("pool", 3, Duration::ZERO)
        .expect_err("it has two permits");
    assert!(
        matches!(
            other,
            Error::Metadata {
                status: Status::Invalid,
                ..
            }
        ),
        "{other}"
    );
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| {
            sessions[2]
                .acquire("pool", 2, TIMEOUT)
                .expect("it becomes free")
                .fence()
        });
        wait_until("it waits", || {
            client.locks().expect("the locks")[0].waiting == 1
        });
        drop(first);
        assert!(waits.join().expect("it got one").number > second.fence().number);
    });
    client
        .fenced(second.fence())
        .write_at(0, b"permitted")
        .expect("the second is held");
    drop(second);
    assert_eq!(client.locks().expect("the locks"), []);
    // A session that ends releases its locks, even those that were not unlocked.
    let forgotten = sessions[0]
        .lock("door", Duration::ZERO)
        .expect("it is free");
    let fence = forgotten.fence();
    std::mem::forget(forgotten);
    sessions.remove(0).close().expect("it lived");
    let next = sessions[0]
        .lock("door", Duration::ZERO)
        .expect("the lock is released");
    client
        .fenced(next.fence())
        .write_at(0, b"next")
        .expect("it is held");
    let late = client
        .fenced(fence)
        .write_at(0, b"late")
        .expect_err("the lock is gone");
    assert_eq!((late.kind(), late.exit_code()), ("fenced", 75));
}

#[test]
fn a_barrier_opens_when_all_participants_wait() {
    let cluster = cluster();
    let client = cluster.client();
    let sessions: Vec<_> = (0..3)
        .map(|_| client.session().expect("a session"))
        .collect();
    let mut last = 0;
    for _ in 0..5 {
        let rounds: Vec<u64> = std::thread::scope(|scope| {
            let come = |session| {
                scope.spawn(move || mcomp_client::Session::barrier(session, "start", 3, TIMEOUT))
            };
            let all: Vec<_> = sessions.iter().map(come).collect();
            all.into_iter()
                .map(|one| one.join().expect("no panic").expect("all came"))
                .collect()
        });
        assert!(
            rounds.iter().all(|round| *round == rounds[0]) && rounds[0] > last,
            "{rounds:?} after {last}"
        );
        last = rounds[0];
    }
    assert!(
        is_not_free(sessions[0].barrier("start", 3, Duration::from_millis(20))),
        "the others did not come"
    );
    assert_eq!(
        client.locks().expect("the locks"),
        [],
        "a timeout removes the waiter"
    );
}

/// More threads than commands of a session that may be without a reply. Each takes a lock of its
/// own and a shared one.
#[test]
fn threads_of_one_session_wait_for_each_other() {
    const THREADS: u32 = 200;
    let cluster = cluster();
    let client = cluster.client();
    let session = client.session().expect("a session");
    let holders = AtomicU32::new(0);
    std::thread::scope(|scope| {
        for id in 0..THREADS {
            let (session, holders) = (&session, &holders);
            scope.spawn(move || {
                let own = session
                    .lock(&format!("own-{id}"), TIMEOUT)
                    .expect("it is free");
                let shared = session
                    .lock("shared", 4 * TIMEOUT)
                    .expect("it becomes free");
                assert_eq!(
                    holders.fetch_add(1, Ordering::SeqCst),
                    0,
                    "one holder at a time"
                );
                holders.fetch_sub(1, Ordering::SeqCst);
                shared.unlock().expect("it was held");
                own.unlock().expect("it was held");
            });
        }
    });
    assert_eq!(client.locks().expect("the locks"), []);
}

#[test]
fn an_operator_lists_and_ends_sessions() {
    let cluster = cluster();
    let client = cluster.client();
    let session = client.session().expect("a session");
    let _lock = session.lock("door", Duration::ZERO).expect("it is free");
    let id = session.id().to_string();
    let listed = json_of(&cluster, 0, &["session", "ls"]);
    assert_eq!(
        listed["sessions"].as_array().map(Vec::len),
        Some(1),
        "{listed}"
    );
    let listed = &listed["sessions"][0];
    assert_eq!((&listed["id"], number(listed, "locks")), (&json!(id), 1));
    let user = format!("user {}", rustix::process::getuid().as_raw());
    assert!(
        listed["origin"]
            .as_str()
            .is_some_and(|origin| origin.starts_with(&user)),
        "{listed}"
    );
    cluster.ok(&["session", "end", &id]);
    assert_eq!(client.locks().expect("the locks"), []);
    let late = session
        .lock("door", Duration::ZERO)
        .expect_err("the session has ended");
    assert!(
        matches!(
            late,
            Error::Metadata {
                status: Status::NoSession,
                ..
            }
        ),
        "{late}"
    );
    rejection(&cluster, 1, "not_found", &["session", "end", &id]);
}
