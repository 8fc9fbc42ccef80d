//! Tracks the health of the other servers.
//!
//! Each server periodically reports its state to the servers that it has a Raft connection (a
//! *link*) with. The leader is linked to everyone and the voters to each other, but learners are
//! not linked among themselves. So the leader also broadcasts a list of the servers that are
//! unresponsive or have incomplete memory or metadata. We rely on that list for every server that
//! we don't hear from directly.

use std::time::{Duration, Instant};

use mcomp_consensus::{Links, PeerMessage, PeerState};
use parking_lot::{Condvar, Mutex};

/// How often a server sends health reports, and how long we go without one before considering it
/// gone.
struct Pace {
    report: Duration,
    gone_after: Duration,
}

const BETWEEN_VOTERS: Pace = Pace {
    report: Duration::from_millis(250),
    gone_after: Duration::from_secs(2),
};
const OF_LEARNERS: Pace = Pace {
    report: Duration::from_secs(1),
    gone_after: Duration::from_secs(3),
};
const HEALTHY: PeerState = PeerState {
    is_whole: true,
    has_memory: true,
};

/// The last known health of every server in the cluster.
#[derive(Debug)]
pub(crate) struct PeerStates {
    own: u32,
    /// Leaf lock.
    known: Mutex<PeerTable>,
    /// Signalled when [`PeerTable::has_changed`] is set.
    changed: Condvar,
}

#[derive(Debug)]
struct PeerTable {
    /// Returns the current time.
    clock: fn() -> Instant,
    /// What we have heard directly, indexed by server ID. The entry of a newly linked server starts
    /// out from the leader's health list, and our own entry holds the state that we report.
    heard: Vec<LastHeard>,
    /// The last health list from a leader: that leader's ID, and the state of each server according
    /// to it.
    list: Option<(u32, Vec<Option<PeerState>>)>,
    /// When `list` arrived.
    listed_at: Option<Instant>,
    links: Links,
    /// Whether anything has changed since the health monitor thread last woke up.
    has_changed: bool,
}

/// When we last heard from a server, and the last state that it reported.
#[derive(Clone, Copy, Debug, Default)]
struct LastHeard {
    at: Option<Instant>,
    state: Option<PeerState>,
    /// Whether our last attempt to connect to the server failed because our secrets differ.
    is_denied: bool,
}

/// What we currently know about one server.
#[derive(Clone, Copy, Debug)]
enum Liveness {
    /// We have neither a link to the server nor a recent health list from the leader.
    Unknown,
    Unresponsive,
    Alive(PeerState),
}

impl Liveness {
    /// The liveness of a server that we expect a report about.
    fn from_report(report: Option<PeerState>) -> Liveness {
        report.map_or(Liveness::Unresponsive, Liveness::Alive)
    }

    fn state(self) -> Option<PeerState> {
        match self {
            Liveness::Alive(state) => Some(state),
            Liveness::Unknown | Liveness::Unresponsive => None,
        }
    }
}

impl PeerStates {
    pub(super) fn new(own: u32, n: u32) -> PeerStates {
        PeerStates::with_clock(own, n, Instant::now)
    }

    fn with_clock(own: u32, n: u32, clock: fn() -> Instant) -> PeerStates {
        let known = Mutex::new(PeerTable {
            clock,
            heard: vec![LastHeard::default(); n as usize],
            list: None,
            listed_at: None,
            links: Links::default(),
            has_changed: false,
        });
        PeerStates {
            own,
            known,
            changed: Condvar::new(),
        }
    }

    /// Returns each server's state, or `None` for a server that is unresponsive or that we know
    /// nothing about.
    pub(crate) fn all(&self) -> Vec<Option<PeerState>> {
        self.known
            .lock()
            .states(self.own)
            .map(Liveness::state)
            .collect()
    }

    /// Like [`PeerStates::all`], but omits this server and the servers that we know nothing about,
    /// so `None` always means unresponsive.
    ///
    /// We know nothing about a server if we have neither a direct connection to it nor a recent
    /// health list from the leader. A failed leader's list stays valid long enough to bridge an
    /// election, but only until we learn of a new leader.
    pub(crate) fn known_others(&self) -> Vec<(u32, Option<PeerState>)> {
        let known = self.known.lock();
        (0..)
            .zip(known.states(self.own))
            .filter(|(server, liveness)| {
                *server != self.own && !matches!(liveness, Liveness::Unknown)
            })
            .map(|(server, liveness)| (server, liveness.state()))
            .collect()
    }

    /// Returns whether we have ever known `server` to be alive: either it has sent us a health
    /// report, or the leader listed it as alive when Raft linked us to it.
    pub(crate) fn was_heard(&self, server: u32) -> bool {
        self.known
            .lock()
            .heard
            .get(server as usize)
            .is_some_and(|heard| heard.state.is_some())
    }

    /// Returns the servers for which our last connection attempt failed authentication.
    pub(crate) fn denied(&self) -> Vec<u32> {
        (0..)
            .zip(&self.known.lock().heard)
            .filter(|(_, heard)| heard.is_denied)
            .map(|(server, _)| server)
            .collect()
    }

    /// Sets the state that this server reports to the others.
    pub(crate) fn set_own(&self, state: PeerState) {
        if let Some(own) = self.known.lock().heard.get_mut(self.own as usize) {
            own.state = Some(state);
        }
    }

    /// Builds the health report that we send to each connected peer: our own state and, if we are
    /// the leader, the list of unhealthy servers.
    pub(crate) fn report(&self) -> Vec<PeerMessage> {
        let known = self.known.lock();
        let own = known.heard.get(self.own as usize).and_then(|own| own.state);
        let mut messages = Vec::new();
        messages.extend(own.map(PeerMessage::Alive));
        if known.links.leads {
            let states = (0..).zip(known.states(self.own).map(Liveness::state));
            let unwell = states
                .filter(|(_, state)| *state != Some(HEALTHY))
                .collect();
            messages.push(PeerMessage::Unwell {
                servers: known.heard.len() as u32,
                unwell,
            });
        }
        messages
    }

    /// Returns how often we should send health reports to `server`.
    pub(super) fn interval(&self, server: u32) -> Duration {
        self.known.lock().pace(server).report
    }

    /// Records that a message has arrived from `server`. `state` is set if the message was a health
    /// report.
    pub(super) fn heard_from(&self, server: u32, state: Option<PeerState>) {
        if server == self.own {
            return;
        }
        let mut known = self.known.lock();
        let now = known.now();
        let before = known.reported_directly(server);
        let Some(heard) = known.heard.get_mut(server as usize) else {
            return;
        };
        heard.at = Some(now);
        heard.state = state.or(heard.state);
        if heard.state != before {
            self.signal(&mut known);
        }
    }

    /// Stores a leader's list of unhealthy servers, out of `servers` in total. A list from a
    /// deposed leader never replaces a recent one from the current leader.
    pub(super) fn receive_list(
        &self,
        from: u32,
        servers: u32,
        unwell: &[(u32, Option<PeerState>)],
    ) {
        let mut known = self.known.lock();
        let is_leader = |server| known.links.leader == Some(server);
        if !is_leader(from)
            && known
                .recent_list()
                .is_some_and(|(sender, _)| is_leader(*sender))
        {
            return;
        }
        let mut states = vec![Some(HEALTHY); known.heard.len().min(servers as usize)];
        for &(server, state) in unwell {
            if let Some(place) = states.get_mut(server as usize) {
                *place = state;
            }
        }
        let list = Some((from, states));
        let had_list = known.recent_list().is_some();
        known.listed_at = Some(known.now());
        if known.list != list || !had_list {
            known.list = list;
            self.signal(&mut known);
        }
    }

    /// Updates the set of servers that Raft connects us to directly. If the leader's list says that
    /// a newly connected server is alive, we treat it as alive but incomplete until its first
    /// report arrives.
    pub(super) fn set_links(&self, links: &Links) {
        let mut known = self.known.lock();
        let added: Vec<u32> = links
            .watched
            .difference(&known.links.watched)
            .copied()
            .collect();
        for server in added {
            if server != self.own
                && known.reported_directly(server).is_none()
                && let Some(listed) = known.listed(server)
            {
                let now = known.now();
                let heard = &mut known.heard[server as usize];
                heard.at = Some(now);
                heard.state = Some(PeerState {
                    is_whole: false,
                    ..listed
                });
            }
        }
        known.links.clone_from(links);
        self.signal(&mut known);
    }

    /// Records whether an attempt to connect to `server` failed authentication.
    pub(super) fn set_denied(&self, server: u32, is_denied: bool) {
        if let Some(heard) = self.known.lock().heard.get_mut(server as usize) {
            heard.is_denied = is_denied;
        }
    }

    /// Wakes the thread in [`PeerStates::wait_for_change`], because this server's own health might
    /// have changed.
    pub(crate) fn wake(&self) {
        self.signal(&mut self.known.lock());
    }

    /// Waits until a server's state or our set of connections has changed since the last call, or
    /// until `timeout` has passed.
    pub(crate) fn wait_for_change(&self, timeout: Duration) {
        let mut known = self.known.lock();
        self.changed
            .wait_while_for(&mut known, |known| !known.has_changed, timeout);
        known.has_changed = false;
    }

    fn signal(&self, known: &mut PeerTable) {
        known.has_changed = true;
        self.changed.notify_all();
    }
}

impl PeerTable {
    fn now(&self) -> Instant {
        (self.clock)()
    }

    /// Yields each server's liveness, in the order of the server IDs.
    fn states(&self, own: u32) -> impl Iterator<Item = Liveness> {
        let sender = self.recent_list().map(|(sender, _)| *sender);
        let has_list =
            sender.is_some() && (self.links.leader.is_none() || self.links.leader == sender);
        (0..self.heard.len() as u32).map(move |server| {
            let heard = self.heard[server as usize].state;
            if server == own {
                Liveness::from_report(heard)
            } else if self.links.leader == Some(server) && has_list && heard.is_none() {
                // We might have discarded the leader's first report because we didn't recognize it
                // as a cluster member yet, so fall back to its list.
                Liveness::from_report(self.listed(server))
            } else if self.links.watched.contains(&server) || sender == Some(server) {
                Liveness::from_report(self.reported_directly(server))
            } else if has_list {
                Liveness::from_report(self.listed(server))
            } else {
                self.reported_directly(server)
                    .map_or(Liveness::Unknown, Liveness::Alive)
            }
        })
    }

    /// Returns the state that `server` itself last reported, unless it has been unresponsive for
    /// too long.
    fn reported_directly(&self, server: u32) -> Option<PeerState> {
        let heard = self.heard.get(server as usize)?;
        let is_recent = self.now() - heard.at? < self.pace(server).gone_after;
        if is_recent { heard.state } else { None }
    }

    fn recent_list(&self) -> Option<&(u32, Vec<Option<PeerState>>)> {
        let is_recent = self.now() - self.listed_at? < OF_LEARNERS.gone_after;
        if is_recent { self.list.as_ref() } else { None }
    }

    /// Returns the state of `server` according to the leader's health list, if that list is recent.
    fn listed(&self, server: u32) -> Option<PeerState> {
        *self.recent_list()?.1.get(server as usize)?
    }

    fn pace(&self, server: u32) -> &'static Pace {
        if self.links.voters.contains(&server) {
            &BETWEEN_VOTERS
        } else {
            &OF_LEARNERS
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    const REBUILDING: PeerState = PeerState {
        is_whole: false,
        has_memory: false,
    };

    /// A clock that stands still, so that no report expires during a test.
    fn frozen_clock() -> Instant {
        static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);
        *NOW
    }

    /// The links of a learner.
    fn following(leader: Option<u32>) -> Links {
        Links {
            watched: leader.into_iter().collect(),
            leader,
            ..Links::default()
        }
    }

    #[test]
    fn a_learner_believes_only_the_list_of_its_leader() {
        let states = PeerStates::with_clock(4, 5, frozen_clock);
        states.set_links(&following(Some(0)));
        states.heard_from(0, Some(HEALTHY));
        assert_eq!(
            states.known_others(),
            [(0, Some(HEALTHY))],
            "there is no list yet"
        );

        states.receive_list(0, 5, &[(2, None), (3, Some(REBUILDING)), (u32::MAX, None)]);
        states.receive_list(1, u32::MAX, &[]);
        assert_eq!(
            states.all()[..4],
            [Some(HEALTHY), Some(HEALTHY), None, Some(REBUILDING)]
        );

        states.set_links(&following(Some(1)));
        assert_eq!(
            states.all()[2..4],
            [None, None],
            "the list is that of an earlier leader"
        );
    }

    #[test]
    fn a_new_leader_calls_no_server_whole_before_its_report() {
        let states = PeerStates::with_clock(1, 4, frozen_clock);
        states.set_own(HEALTHY);
        states.set_links(&following(Some(0)));
        states.receive_list(0, 4, &[(3, None)]);
        states.set_links(&Links {
            watched: (0..4).collect(),
            leader: Some(1),
            leads: true,
            ..Links::default()
        });
        let unwell = vec![
            (0, None),
            (
                2,
                Some(PeerState {
                    is_whole: false,
                    ..HEALTHY
                }),
            ),
            (3, None),
        ];
        assert_eq!(
            states.report(),
            [
                PeerMessage::Alive(HEALTHY),
                PeerMessage::Unwell { servers: 4, unwell }
            ]
        );
    }
}
