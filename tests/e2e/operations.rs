//! The tasks of an operator, on real clusters.

/// Snapshots in a second folder and in an object store.
mod backups;

/// Reloads that would cut a process off, and those that must stay possible.
mod cut_off;

/// The units of the package, and the steps for several machines on three hosts with systemd.
mod hosts;

/// An exported secret without the servers' public key.
mod outdated_files;

/// Rolling reboots, and memory that comes back by itself.
mod reboots;

/// The newest snapshot of all places, and the wait for places that do not reply.
mod recovery;

/// The last snapshot, and the pause of writes, when hosts shut down.
mod shutdowns;

/// SIGHUP, SIGTERM and the messages to systemd.
mod signals;

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mcomp_client::{Cluster as Client, Options, Outcome};

use crate::harness::{Cluster, StopOnDrop, TIMEOUT, mcomp, wait_until};

/// Command prefix for a process that runs on its own, as under systemd: it removes
/// `--die-with PID`.
pub(crate) const UNSUPERVISED: &[&str] = &[
    "bash",
    "-c",
    "exec setpriv --pdeathsig KILL \"${@:1:$#-2}\"",
    "bash",
];

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("text").trim().to_owned()
}

fn wait_for_log(cluster: &Cluster, role: &str, id: u32, part: &str) {
    wait_until(&format!("{role} {id} logs {part:?}"), || {
        cluster.log(role, id).contains(part)
    });
}

fn random_bytes(len: u64) -> Vec<u8> {
    let mut bytes = vec![0; len as usize];
    fastrand::fill(&mut bytes);
    bytes
}

/// A reload cuts off a handshake after a second, which a busy machine may need. Only such an add is
/// tried again.
fn add_one(client: &Client, addr: u64) -> u64 {
    let began = Instant::now();
    let added = match client.fetch_add(addr, 1) {
        Err(error) if error.outcome() == Outcome::Fail && began.elapsed().as_secs() >= 1 => {
            client.fetch_add(addr, 1)
        }
        added => added,
    };
    added.expect("an add")
}

/// Runs `work` while eight threads count in the first eight blocks. Each add must succeed, and see
/// all earlier ones.
fn while_clients_write(cluster: &mut Cluster, work: impl FnOnce(&mut Cluster)) {
    let options = Options {
        timeout: TIMEOUT,
        connect_timeout: TIMEOUT,
        unix: false,
        segment: false,
        ..Options::from_config(&cluster.config())
    };
    let (client, is_done) = (
        &Client::with_options(options).expect("a client"),
        &AtomicBool::new(false),
    );
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(is_done);
        for block in 0..8 {
            let first = client.fetch_add(block * 4096, 0).expect("an add");
            scope.spawn(move || {
                for count in first.. {
                    let is_last = is_done.load(Ordering::Relaxed);
                    assert_eq!(add_one(client, block * 4096), count);
                    if is_last {
                        return;
                    }
                    // Leaves the processor to the other tests.
                    std::thread::sleep(Duration::from_millis(10));
                }
            });
        }
        work(cluster);
    });
}

#[test]
fn man_pages_have_the_flags_and_examples() {
    let dir = tempfile::tempdir().expect("a folder");
    assert!(
        mcomp(&["man", "man1"])
            .current_dir(&dir)
            .status()
            .expect("mcomp runs")
            .success()
    );
    let page = fs::read_to_string(dir.path().join("man1/mcomp-snapshot-prune.1"))
        .expect("a page")
        .replace('\\', "");
    for part in [
        "--backup",
        "--config",
        "Prints the names",
        ".SH EXAMPLES",
        "mcomp snapshot prune --all --keep 3",
    ] {
        assert!(page.contains(part), "{part} is missing: {page}");
    }
}
