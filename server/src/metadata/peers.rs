//! Last messages of the other servers, and what each has said about itself.
//!
//! Every server sends its state to all others at a fixed interval. So a server that is dead, frozen or cut off is
//! noticed by all of them, and not only by the Raft leader.

use std::time::{Duration, Instant};

use mcomp_consensus::PeerState;
use parking_lot::Mutex;

/// Interval at which a server sends its state in a cluster of up to eight servers. Larger ones use a longer one, because the
/// number of messages grows with the square of the servers.
const ALIVE_INTERVAL: Duration = Duration::from_millis(250);
/// Longest interval.
const ALIVE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A server is gone after this time without a message.
const GONE_AFTER: Duration = Duration::from_secs(2);

/// The states of all servers.
#[derive(Debug)]
pub(crate) struct PeerStates {
    /// Taken alone.
    servers: Mutex<Vec<Heard>>,
}

/// Time of the last message of a server, and the last state that it has sent.
#[derive(Clone, Copy, Debug, Default)]
struct Heard {
    at: Option<Instant>,
    state: Option<PeerState>,
    /// Whether the last attempt to connect to it failed because of a secret or a certificate.
    is_denied: bool,
}

impl PeerStates {
    pub(super) fn new(n: u32) -> PeerStates {
        PeerStates { servers: Mutex::new(vec![Heard::default(); n as usize]) }
    }

    /// Interval at which a server sends its state.
    pub(super) fn interval(&self) -> Duration {
        let servers = self.servers.lock().len() as u32;
        (ALIVE_INTERVAL * servers / 8).clamp(ALIVE_INTERVAL, ALIVE_INTERVAL_MAX)
    }

    /// Records a message of another server, with its state if the message has one. For the own id, sets the state that
    /// this server sends.
    pub(crate) fn heard_from(&self, server: u32, state: Option<PeerState>) {
        if let Some(known) = self.servers.lock().get_mut(server as usize) {
            *known = Heard { at: Some(Instant::now()), state: state.or(known.state), ..*known };
        }
    }

    /// Records whether an attempt to connect to a server failed because of a secret or a certificate.
    pub(super) fn set_denied(&self, server: u32, is_denied: bool) {
        if let Some(known) = self.servers.lock().get_mut(server as usize) {
            known.is_denied = is_denied;
        }
    }

    /// Number of servers for which the last attempt failed in that way.
    pub(crate) fn denied(&self) -> usize {
        self.servers.lock().iter().filter(|known| known.is_denied).count()
    }

    /// The last state of a server, also of one that is gone.
    pub(super) fn last(&self, server: u32) -> Option<PeerState> {
        self.servers.lock().get(server as usize).and_then(|known| known.state)
    }

    /// State of each server. `None` for a server that is gone.
    pub(crate) fn all(&self) -> Vec<Option<PeerState>> {
        let is_alive = |heard: &&Heard| heard.at.is_some_and(|at| at.elapsed() < GONE_AFTER);
        self.servers.lock().iter().map(|heard| Some(heard).filter(is_alive)?.state).collect()
    }
}
