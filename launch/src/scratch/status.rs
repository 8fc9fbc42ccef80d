//! How a node daemon learns the state of its cluster from the other node daemons.
//!
//! A *subscriber* connects to a node daemon, receives its [`Status`], and then receives it again
//! after each change. Late workers subscribe because they have no connection to the controller
//! (`client_node.rs`), and the controller's own node daemons do so once their connection has broken
//! (`daemon_driver.rs`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

use super::channel::{Caller, Channel, Disconnect, Incoming, Outgoing, encode};
use super::daemon_lifecycle::Contact;

/// What a node daemon tells its subscribers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Status {
    /// The servers that the controller has declared lost.
    pub(super) lost_servers: Vec<u32>,
    pub(super) contact: Contact,
    /// Grows while the node daemon's own save advances.
    pub(super) progress: u64,
    /// Whether that save is complete, so that all node daemons can clean up.
    pub(super) has_saved: bool,
}

/// A node daemon's status, and the connections of its subscribers.
#[derive(Clone, Default)]
pub(super) struct Publisher(Arc<Mutex<PublisherState>>);

#[derive(Default)]
struct PublisherState {
    status: Status,
    subscribers: Vec<Outgoing>,
    /// At this number of subscribers, we next look for those that have left.
    prune_at: usize,
}

impl Publisher {
    /// Sends the current status to a new subscriber, and keeps its connection. If subscribers would
    /// take over half of our file descriptors, we close it instead, and it has to ask again.
    pub(super) fn add(&self, mut subscriber: Outgoing) {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2;
        let mut state = self.0.lock();
        if state.subscribers.len() >= state.prune_at {
            state.subscribers.retain(|old| !old.stream().has_ended());
            state.prune_at = (2 * state.subscribers.len()).min(limit as usize);
        }
        if subscriber.send(&encode(&state.status)) && (state.subscribers.len() as u64) < limit {
            state.subscribers.push(subscriber);
        }
    }

    /// Sends `status` to the subscribers, unless they already have it.
    pub(super) fn publish(&self, status: &Status) {
        let mut state = self.0.lock();
        if state.status != *status {
            state.status = status.clone();
            let line = encode(status);
            state
                .subscribers
                .retain_mut(|subscriber| subscriber.send(&line));
        }
    }
}

/// Subscribes to the node daemon at `address`. Returns its current status, and the connection on
/// which the later ones arrive.
pub(super) fn subscribe(
    channel: &Channel,
    address: SocketAddr,
    timeout: Duration,
) -> Result<(Status, Incoming), Disconnect> {
    let (_, mut incoming) = channel.connect(address, Caller::Subscriber, timeout)?;
    // A connection that closes this early proves nothing, because our handshake might have been too
    // slow for the node daemon.
    match incoming.receive_within(timeout) {
        Ok(status) => Ok((status, incoming)),
        Err(Disconnect::Exited(error) | Disconnect::Outage(error)) => Err(error.into()),
    }
}
