//! A node daemon without servers, which lets one Dask or Ray worker use a running scratch cluster.
//!
//! A worker can arrive at any time, on a machine that the cluster's controller doesn't know and
//! that might be unable to reach the controller. So this daemon has no connection to the
//! controller. The worker passes it the cluster's configuration and secret, and it writes them to
//! the cluster's folder in /dev/shm, where clients look for them. It maintains that folder until
//! the worker closes our stdin or the cluster has shut down. It also subscribes to one of the
//! other node daemons (`status.rs`), and passes on to the worker which servers are lost.
//!
//! Every worker has its own daemon, because workers on one machine can belong to different batch
//! jobs, and each job's processes are killed together. The daemons on a machine share the cluster's
//! folder, and the last one to exit removes it.

use std::io::{self, Read};
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_net::Backoff;
use mcomp_process::spawn_thread;
use signal_hook::consts::SIGHUP;

use super::channel::{Channel, Disconnect, Incoming};
use super::launch_spec::RunningCluster;
use super::status::{self, Status};
use crate::scratch_folder::ScratchFolder;
use crate::up::{Events, ProcessEvent};
use crate::{Console, Error};

/// The line that we print to tell the Dask or Ray worker that it can connect, because the cluster's
/// configuration and secret are now in /dev/shm on this machine.
const READY: &str = "mcomp node daemon has joined";
/// The line that we print before exiting if the cluster is gone. The worker treats any output
/// other than this line or [`READY`] as an error message.
const ENDED: &str = "the cluster has ended, or a firewall rejects all connections to it";
/// How often we bring the folder up to date.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node daemon gets to answer, before we try the next one.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delays between attempts to subscribe.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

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
    channel: &Channel,
    events: &Events,
) -> Result<NodeDaemonEnd, Error> {
    let folder = ScratchFolder::named(&cluster.name)?;
    let keyring = &channel.keyring;
    let mut daemons = Daemons {
        channel: channel.clone(),
        with_servers: cluster.server_daemons.clone(),
        of_controller: cluster.controller_daemon,
    };
    // We use the first one that answers, so a random order spreads out the workers.
    fastrand::shuffle(&mut daemons.with_servers);
    let first = daemons.subscribe();
    if matches!(first, Subscription::Ended) {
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

    let (sender, statuses) = mpsc::channel();
    let stop = events.sender();
    let mut followed = daemons.clone();
    spawn_thread("subscriber", move || {
        followed.follow(first, |status| drop(sender.send(status)));
        let _ = stop.send(ProcessEvent::Signal { signal: SIGHUP });
    })?;

    let mut presence = folder.enter()?;
    presence.configure(keyring, &cluster.config)?;
    let mut lost_servers = Vec::new();
    console.line(READY)?;
    let mut next_update = Instant::now();
    while events.next_before(next_update).is_none() {
        next_update = Instant::now() + UPDATE_INTERVAL;
        presence.repair(console, keyring, &cluster.config);
        if let Some(status) = statuses.try_iter().last() {
            lost_servers = status.lost_servers;
        }
        // If this fails, the worker's calls wait for their timeout.
        let _ = folder.lost_servers().add(&lost_servers);
    }
    // The worker might have learned of the cluster's end before we have, so we ask again.
    if matches!(daemons.subscribe(), Subscription::Ended) {
        console.line(ENDED)?;
    } else {
        presence.spare_pagers();
    }
    Ok(NodeDaemonEnd::Done)
}

/// The controller's node daemons.
#[derive(Clone)]
struct Daemons {
    channel: Channel,
    with_servers: Vec<SocketAddr>,
    of_controller: SocketAddr,
}

enum Subscription {
    Open(Status, Box<Incoming>),
    /// No node daemon has answered, but the cluster might still be running.
    Unanswered,
    Ended,
}

impl Daemons {
    /// Subscribes to the first node daemon that answers, and moves that one to the front.
    ///
    /// We conclude that the cluster has ended only if we have evidence that all of those with
    /// servers have exited. We don't ask the servers, because all of them might be restarting.
    ///
    /// If none answers, the daemon on the controller's machine might know that they are lost. Its
    /// silence means nothing, because a login node is often unreachable.
    fn subscribe(&mut self) -> Subscription {
        let mut result = Subscription::Ended;
        for index in 0..self.with_servers.len() {
            match status::subscribe(&self.channel, self.with_servers[index], SUBSCRIBE_TIMEOUT) {
                Ok((status, incoming)) => {
                    self.with_servers.rotate_left(index);
                    return Subscription::Open(status, Box::new(incoming));
                }
                Err(Disconnect::Exited(_)) => {}
                Err(Disconnect::Outage(_)) => result = Subscription::Unanswered,
            }
        }
        match status::subscribe(&self.channel, self.of_controller, SUBSCRIBE_TIMEOUT) {
            Ok((status, incoming)) => Subscription::Open(status, Box::new(incoming)),
            Err(_) => result,
        }
    }

    /// Reports each status, from this subscription and its successors, until the cluster has ended.
    fn follow(&mut self, mut subscription: Subscription, report: impl Fn(Status)) {
        let mut backoff = BACKOFF;
        loop {
            match subscription {
                Subscription::Open(status, mut incoming) => {
                    report(status);
                    while let Ok(status) = incoming.receive() {
                        report(status);
                    }
                    backoff = BACKOFF;
                }
                Subscription::Unanswered => {}
                Subscription::Ended => return,
            }
            thread::sleep(backoff.next_delay());
            subscription = self.subscribe();
        }
    }
}
