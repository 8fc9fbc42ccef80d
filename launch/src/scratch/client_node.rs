//! A node daemon without servers, which lets one Dask or Ray worker use a running scratch cluster.
//!
//! A worker can arrive at any time, on a machine that the cluster's controller doesn't know and
//! that might be unable to reach the controller. So this daemon has no connection to the
//! controller. The worker passes it the cluster's configuration and secret, and it writes them to
//! the cluster's folder in /dev/shm, where clients look for them. It maintains that folder until
//! the worker closes our stdin or the cluster has shut down. It also asks the other node daemons
//! which servers are lost (`probe.rs`), and passes that on to the worker.
//!
//! Every worker has its own daemon, because workers on one machine can belong to different batch
//! jobs, and each job's processes are killed together. The daemons on a machine share the cluster's
//! folder, and the last one to exit removes it.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use mcomp_net::auth::Keyring;
use mcomp_process::spawn_thread;
use signal_hook::consts::SIGHUP;

use super::launch_spec::RunningCluster;
use super::probe::{self, ClusterState};
use crate::scratch_folder::ScratchFolder;
use crate::up::{Events, ProcessEvent};
use crate::{Console, Error};

/// The line that we print to tell the Dask or Ray worker that it can connect, because the cluster's
/// configuration and secret are now in /dev/shm on this machine.
const READY: &str = "mcomp node daemon has joined";
/// The line that we print before exiting if the cluster is gone. The worker treats any output
/// other than this line or [`READY`] as an error message.
const ENDED: &str = "the cluster has ended, or a firewall rejects all connections to it";
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// How a node daemon has ended.
#[derive(Clone, Copy, Debug)]
pub enum NodeDaemonEnd {
    /// It has done its work, or has sent its error to the controller.
    Done,
    /// The cluster that it was to join had already ended, and it has said so on stdout.
    TooLate,
}

/// Maintains the cluster's folder until we must leave.
pub(super) fn run(
    console: &dyn Console,
    cluster: &RunningCluster,
    keyring: &Keyring,
    events: &Events,
) -> Result<NodeDaemonEnd, Error> {
    let folder = ScratchFolder::named(&cluster.name)?;
    // The check stops at the first live address, so a random order spreads out the checks of many
    // workers.
    let mut addresses = cluster.probe_addresses.clone();
    fastrand::shuffle(&mut addresses);
    let mut ask = || {
        probe::ask(
            &mut addresses,
            &cluster.controller_probe,
            keyring,
            probe::TIMEOUT,
        )
    };
    if ask() == ClusterState::Ended {
        console.line(ENDED)?;
        return Ok(NodeDaemonEnd::TooLate);
    }
    let stop = events.sender();
    spawn_thread("stdin", move || {
        // The worker that started us writes nothing more to our stdin, so this read returns only
        // when the worker closes its end or exits.
        let _ = io::stdin().read(&mut [0]);
        let _ = stop.send(ProcessEvent::Signal { signal: SIGHUP });
    })?;

    let mut presence = folder.enter()?;
    presence.configure(keyring, &cluster.config)?;
    console.line(READY)?;
    loop {
        let must_leave = events
            .next_before(Instant::now() + PROBE_INTERVAL)
            .is_some();
        let ClusterState::Running { lost_servers } = ask() else {
            console.line(ENDED)?;
            return Ok(NodeDaemonEnd::Done);
        };
        if must_leave {
            presence.spare_pagers();
            return Ok(NodeDaemonEnd::Done);
        }
        presence.repair(console, keyring, &cluster.config);
        // If this fails, the worker's calls wait for their timeout.
        let _ = folder.lost_servers().add(&lost_servers);
    }
}
