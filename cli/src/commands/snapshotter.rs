//! `mcomp snapshotter`: runs a server's snapshot process until it is stopped by a signal, or until
//! that server is removed or moves to another machine.

use mcomp_net::KeptListeners;
use mcomp_snapshot::Snapshotter;
use serde_json::json;

use super::daemon::{Daemon, Service};
use super::process::{Wakeup, own_id, print_status};
use crate::exit::Exit;
use crate::exposed::check_reachable;
use crate::flags::SnapshotterArgs;
use crate::globals::Globals;
use crate::up::OrphanedLine;

pub(crate) fn run(globals: &Globals, args: &SnapshotterArgs) -> anyhow::Result<Exit> {
    let mut daemon = Daemon::new(globals, args.parent)?;
    daemon.check_whole_secret()?;
    let id = own_id(daemon.config(), args.id)?;
    daemon.address = daemon.config().server(id)?.snapshot.clone();
    let config = daemon.config();
    if let (None, Some(address)) = (args.listen, &config.server(id)?.snapshot) {
        check_reachable(config, address)?;
    }
    let mut snapshotter =
        Snapshotter::start_on(config, id, args.listen, &KeptListeners::default())?;
    let address = config
        .server(id)?
        .snapshot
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
            print_status(
                globals,
                &OrphanedLine { id }.to_string(),
                &json!({"orphaned": id}),
            );
        }
        if wakeup == (Wakeup::Stop { may_linger: true }) {
            snapshotter.save_for_reboot();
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

impl Service for Snapshotter {}
