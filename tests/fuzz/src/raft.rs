//! Raft messages with any numbers, for a node with a log.
//!
//! The input is a list of choices, so a mutation gives other messages and not a malformed one. Many
//! numbers are near those of the node, because a message with other ones is rejected at once.

use mcomp_consensus::{
    Compaction, HardState, LogEntry, Node, NodeConfig, PeerMessage, RaftPeer, RaftSnapshot,
    Recovered, VoterChange, VoterRole, Voters,
};
use mcomp_meta::{Entry, MetadataState, Stamp};
use mcomp_wire::control::encode;
use mcomp_wire::meta::{Query, QueryResult};

use crate::Seed;
use crate::metadata::{a_state, empty_disk, first_state, listed, peer, space};

/// Number of kinds of Raft messages, without 0.
const KINDS: u8 = 12;

/// Gives a node the messages that the input describes, between ticks and writes. It must not panic,
/// or find its own state corrupt.
pub fn raft_node(data: &[u8]) {
    let mut choices = Choices(data);
    let mut node = node(choices.byte());
    let mut now_ms = 0;
    while !choices.0.is_empty() {
        match choices.byte() % 8 {
            0 => {
                now_ms += 100;
                node.set_time(now_ms);
                node.tick();
            }
            1 | 2 => store(&mut node),
            _ => {
                let from = peer(1 + u32::from(choices.byte() % 2));
                let bytes = choices.message(&node, from);
                let Ok(message) = PeerMessage::decode(&bytes, from, 0) else {
                    continue;
                };
                let _ = node.receive(from, message);
            }
        }
    }
    store(&mut node);
}

/// The seeds of [`raft_node`].
pub fn raft_node_seeds() -> Vec<Seed> {
    const NAMES: [&str; 6] = ["one", "two", "three", "four", "five", "six"];
    let bytes = |seed: u64| {
        let mut random = fastrand::Rng::with_seed(seed);
        std::iter::repeat_with(|| random.u8(..)).take(400).collect()
    };
    (1..)
        .zip(NAMES)
        .map(|(seed, name)| (name, bytes(seed)))
        .collect()
}

/// Server 0 of three. Depending on `choice`, its log has entries, a snapshot, or nothing.
fn node(choice: u8) -> Node {
    let compaction = Compaction {
        log_bytes: 200,
        kept_entries: 1,
    };
    let config = NodeConfig {
        id: 0,
        space: space(),
        listed: listed(),
        replicas: 1,
        spread: false,
        compaction,
        unix_ms: 0,
    };
    let entries = (2..=5).map(|index| entry(index, 2)).collect();
    let hard_state = HardState {
        term: 2,
        vote: peer(1).raft_id(),
        commit: 0,
    };
    let recovered = match choice % 4 {
        0 => empty_disk(),
        1 => Recovered {
            snapshot: Some(snapshot()),
            hard_state,
            ..empty_disk()
        },
        _ => {
            let (snapshot, hard_state) = (
                Some(snapshot_of(&first_state())),
                HardState {
                    commit: 4,
                    ..hard_state
                },
            );
            Recovered {
                snapshot,
                entries,
                hard_state,
                ..empty_disk()
            }
        }
    };
    let mut random = fastrand::Rng::with_seed(choice.into());
    let mut node =
        Node::new(config, recovered, Box::new(move || random.u128(..))).expect("a valid log");
    for server in 1..3 {
        node.connected(&listed()[server as usize].address, peer(server));
    }
    node
}

fn store(node: &mut Node) {
    while node.ready().is_some() {
        node.advance().expect("the state is valid");
    }
}

fn entry(index: u64, term: u64) -> LogEntry {
    let stamp = Stamp {
        now_ms: index,
        ..Stamp::default()
    };
    LogEntry {
        index,
        term,
        data: encode(&Entry {
            stamp,
            request: None,
        }),
        change: None,
    }
}

fn snapshot() -> RaftSnapshot {
    snapshot_of(&a_state())
}

fn snapshot_of(state: &MetadataState) -> RaftSnapshot {
    let voters = Voters {
        voters: (0..3).map(peer).collect(),
        changed_at: 1,
        ..Voters::default()
    };
    RaftSnapshot {
        index: state.index(),
        term: 2,
        voters,
        data: state.encode(),
    }
}

/// Bytes that decide what happens. After the last one, all are 0.
struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else {
            return 0;
        };
        self.0 = rest;
        *first
    }

    /// A number that is often near one of `known`.
    fn number(&mut self, known: &[u64]) -> u64 {
        let choice = self.byte();
        match choice {
            0..=15 => choice.into(),
            16..=25 => u64::MAX - u64::from(choice - 16),
            26..=30 => 1 << (13 * (choice - 26)),
            _ => known[usize::from(choice / 4) % known.len()]
                .wrapping_add(u64::from(choice % 4))
                .wrapping_sub(1),
        }
    }

    fn message(&mut self, node: &Node, from: RaftPeer) -> Vec<u8> {
        let QueryResult::Consensus(report) = node.query(&Query::Consensus) else {
            unreachable!("as asked")
        };
        let terms = [report.term, report.term, report.term + 1];
        let indices = [report.committed, report.applied, report.committed + 1, 5];
        let kind = 1 + self.byte() % KINDS;
        let sender = from.raft_id();
        let receiver = if self.byte() < 250 {
            node.peer()
        } else {
            RaftPeer { disk: 2, ..peer(0) }
        }
        .raft_id();
        // ReadIndex has no term.
        let term = if kind == 8 { 0 } else { self.number(&terms) };
        let (log_term, index) = (self.number(&[1, 2, 2, report.term]), self.number(&indices));
        let entries: Vec<LogEntry> = match kind {
            8 | 9 => vec![LogEntry {
                index: 0,
                term: 0,
                data: vec![self.byte(); 16],
                change: None,
            }],
            _ => (1..=u64::from(self.byte() % 4))
                .map(|next| self.entry(index.wrapping_add(next), &terms))
                .collect(),
        };
        let snapshot = (kind == 5).then(snapshot).map(|known| match self.byte() {
            0..=200 => known,
            _ => RaftSnapshot {
                index: self.number(&indices),
                ..known
            },
        });
        let (commit, commit_term) = (self.number(&indices), self.number(&terms));
        let (reject, hint) = (self.byte() % 2 == 1, self.number(&indices));
        let context = if self.byte() < 30 {
            b"CampaignTransfer".to_vec()
        } else {
            Vec::new()
        };
        let log_number = if self.byte() < 8 {
            self.number(&[1])
        } else {
            1
        };
        let stored_change = self.number(&[1]);
        // The form of `PeerMessage::Raft`.
        encode(&(
            0_u8,
            kind,
            receiver,
            sender,
            term,
            log_term,
            index,
            entries,
            commit,
            commit_term,
            snapshot,
            reject,
            hint,
            context,
            log_number,
            stored_change,
        ))
    }

    fn entry(&mut self, index: u64, terms: &[u64]) -> LogEntry {
        let term = self.number(terms);
        let roles = [VoterRole::Voter, VoterRole::Learner, VoterRole::Removed];
        match self.byte() {
            0..=150 => entry(index, term),
            151..=200 => LogEntry {
                index,
                term,
                data: Vec::new(),
                change: None,
            },
            201..=240 => {
                let peer = RaftPeer {
                    server: u32::from(self.byte() % 4),
                    disk: self.number(&[1]),
                };
                let change = VoterChange {
                    peer,
                    role: roles[usize::from(self.byte() % 3)],
                };
                LogEntry {
                    index,
                    term,
                    data: Vec::new(),
                    change: Some(change),
                }
            }
            byte => LogEntry {
                index,
                term,
                data: vec![byte; 3],
                change: None,
            },
        }
    }
}
