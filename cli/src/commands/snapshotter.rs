//! `mcomp snapshotter`: runs a server's snapshot process until it is stopped by a signal, or until
//! that server is removed or moves to another machine.

use std::process::Command;

use mcomp_config::ServerEntry;
use mcomp_net::KeptListeners;
use mcomp_snapshot::Snapshotter;
use serde_json::json;

use super::daemon::{Daemon, Service, keep_alive_while};
use super::health::are_needed;
use super::own_names::start_when_resolved;
use super::process::{Wakeup, own_id, print_status};
use crate::exit::Exit;
use crate::exposed::check_reachable;
use crate::flags::SnapshotterArgs;
use crate::globals::Globals;

pub(crate) fn run(globals: &Globals, args: &SnapshotterArgs) -> anyhow::Result<Exit> {
    // Each snapshot runs on new threads that allocate large buffers. With several malloc arenas,
    // each arena would keep those buffers after they are freed, and the process would keep growing.
    mcomp_process::use_one_malloc_arena();
    let globals = &Globals {
        json: globals.json || args.parent.json_status,
        ..globals.clone()
    };
    let mut daemon = Daemon::new(globals, args.parent)?;
    daemon.check_whole_secret()?;
    let id = own_id(daemon.config(), args.id)?;
    // With `--listen`, the address in mcomp.cfg doesn't have to belong to this machine.
    let own = |entry: &ServerEntry| entry.snapshot.clone().filter(|_| args.listen.is_none());
    let addresses_of = |entry: &ServerEntry| [own(entry), entry.snapshot_http.clone()];
    let started = start_when_resolved(&mut daemon, id, addresses_of, |config| {
        if let Some(address) = own(config.server(id)?) {
            check_reachable(config, &address)?;
        }
        let kept = KeptListeners::default();
        Ok(Snapshotter::start_on(config, id, args.listen, &kept)?)
    })?;
    let Some(mut snapshotter) = started else {
        return Ok(Exit::DONE);
    };
    daemon.address = daemon.config().server(id)?.snapshot.clone();
    let address = daemon
        .address
        .as_ref()
        .map(ToString::to_string)
        .unwrap_or_default();
    let is_master = snapshotter.is_master();
    let text = format!(
        "mcomp snapshotter {id} ready on {address}{}",
        if is_master { " (master)" } else { "" }
    );
    let pid = std::process::id();
    let fields = json!({
        "ready": "snapshotter", "id": id, "address": address, "master": is_master, "pid": pid,
    });
    print_status(globals, &text, &fields);
    loop {
        let waker = daemon.signals.waker();
        snapshotter.watch_departure(move || waker.wake())?;
        let wakeup = daemon.wait(&snapshotter);
        if wakeup == Wakeup::Woken {
            let text = format!("mcomp snapshotter {id} ends: its server was removed or has moved");
            print_status(globals, &text, &json!({"orphaned": id}));
        }
        let announce = || {
            let text = format!("mcomp snapshotter {id} takes a final snapshot");
            print_status(globals, &text, &json!({"saving": id}));
        };
        // A request to the master has its own timeout.
        let has_advanced = || !snapshotter.is_master() || snapshotter.is_advancing();
        if daemon.signals.is_cluster_stopping() {
            keep_alive_while(has_advanced, || snapshotter.save_for_cluster_stop(announce));
        } else if wakeup == (Wakeup::Stop { may_linger: true }) {
            let are_needed = |ids: &[u32]| are_needed(daemon.config(), ids);
            let save = || snapshotter.save_for_reboot(is_system_stopping, are_needed, announce);
            keep_alive_while(has_advanced, save);
        }
        let kept = (wakeup == Wakeup::Reload).then(|| snapshotter.keep_listeners());
        if !snapshotter.stop() {
            tracing::warn!("a thread of the snapshot process did not exit in time");
        }
        let Some(kept) = kept else {
            return Ok(Exit::DONE);
        };
        drop(snapshotter);
        snapshotter =
            daemon.start(|config| Ok(Snapshotter::start_on(config, id, args.listen, &kept)?))?;
    }
}

/// Whether systemd is stopping this process because the machine shuts down or reboots.
fn is_system_stopping() -> bool {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return false;
    }
    // The command prints the state, and fails for any but "running".
    let output = Command::new("systemctl")
        .arg("is-system-running")
        .env_remove("NOTIFY_SOCKET")
        .output();
    let reason = match output {
        Ok(output) if output.stdout.is_empty() => String::from_utf8_lossy(&output.stderr).into(),
        Ok(output) => return output.stdout.trim_ascii() == b"stopping",
        Err(error) => error.to_string(),
    };
    tracing::warn!(
        reason,
        "systemctl does not say whether the system is stopping, so we assume that it is not"
    );
    false
}

impl Service for Snapshotter {}
