//! Batches of the Raft engine: storing, sending and applying entries, and compaction of the log.

use mcomp_meta::{
    CommandError, CommandKey, CorruptState, Entry, MemoryEffect, MetadataState, mutant,
};
use mcomp_wire::control;
use mcomp_wire::meta::{CommandReply, MembersReport};
use raft::StateRole;
use raft::eraftpb::{self, EntryType};

use super::{Compaction, Node};
use crate::message::{PeerMessage, RaftMessage, entry_of, snapshot_of};
use crate::persist::{HardState, PersistBatch, RaftSnapshot};
use crate::voters::{RaftPeer, VoterChange, VoterRole, Voters};

/// The first part of a batch: send `send`, and store `persist`. Then call [`Node::advance`].
/// Meanwhile, [`Node::apply_committed`] is possible.
#[derive(Debug, Default)]
pub struct Ready {
    /// Messages that can be sent before `persist` is stored.
    pub send: Vec<(RaftPeer, PeerMessage)>,
    /// Changes that must be on disk before [`Node::advance`].
    pub persist: PersistBatch,
}

/// Results of a batch.
#[derive(Debug, Default)]
pub struct CommittedBatch {
    /// Messages to send.
    pub send: Vec<(RaftPeer, PeerMessage)>,
    /// Replies to commands.
    pub replies: Vec<(CommandKey, Result<CommandReply, CommandError>)>,
    /// Effects on the memory, in order, with the index of their entry.
    pub effects: Vec<(u64, MemoryEffect)>,
    /// Ids of the queries of [`Node::read`] that can now be executed with [`Node::query`].
    pub readable: Vec<u64>,
    /// The state was replaced by a Raft snapshot. The server must apply [`MetadataState::guards`]
    /// and [`MetadataState::new_owners_since`].
    pub is_new_state: bool,
}

impl Node {
    /// The next batch to store and send, if there is one.
    pub fn ready(&mut self) -> Option<Ready> {
        self.propose_together();
        self.send_due_entries();
        if self.links.leader != self.leader().map(|peer| peer.server) {
            self.review_links();
        }
        if !self.raw.has_ready() && self.outbox.is_empty() && self.to_persist.is_empty() {
            return None;
        }
        let mut raft = self.raw.ready();
        let mut persist = std::mem::take(&mut self.to_persist);
        if !raft.snapshot().is_empty() {
            persist.snapshot = Some(snapshot_of(raft.snapshot()));
            persist.forget_up_to = None;
            self.disk.has_left = false;
            persist.disk = Some(self.disk);
        }
        self.storing_change = persist
            .snapshot
            .as_ref()
            .map(|snapshot| snapshot.voters.changed_at);
        persist.entries = raft.entries().iter().cloned().map(entry_of).collect();
        if let Some(hard_state) = raft.hs() {
            self.unsaved_hard_state = Some(hard_state_of(hard_state));
        }
        if raft.must_sync() || !persist.is_empty() {
            persist.hard_state = self.unsaved_hard_state.take();
        }
        let mut send = std::mem::take(&mut self.outbox);
        send.extend(self.sendable(raft.take_messages()));
        self.current = Some(raft);
        Some(Ready { send, persist })
    }

    /// Applies the entries that are committed already. It can be called between [`Node::ready`] and
    /// [`Node::advance`], so that replies do not wait for the disk.
    pub fn apply_committed(&mut self) -> Result<CommittedBatch, CorruptState> {
        let mut batch = CommittedBatch::default();
        let mut raft = self.current.take().expect("a batch is ready");
        for state in raft.take_read_states() {
            if let Some(read) = self.own_read(&state.request_ctx) {
                self.reads.push_back((state.index, read));
            }
        }
        // Entries in a batch with a snapshot are applied after the snapshot.
        if raft.snapshot().is_empty() {
            self.apply(raft.take_committed_entries(), &mut batch)?;
        }
        self.current = Some(raft);
        self.reply_to_reads(&mut batch);
        Ok(batch)
    }

    /// Continues after the batch of [`Node::ready`] is on disk. This includes
    /// [`Node::apply_committed`] if it was not called.
    pub fn advance(&mut self) -> Result<CommittedBatch, CorruptState> {
        let mut batch = self.apply_committed()?;
        let mut raft = self.current.take().expect("a batch is ready");
        if !raft.snapshot().is_empty() {
            let snapshot = snapshot_of(raft.snapshot());
            self.state = MetadataState::decode(&snapshot.data, self.config.space)?;
            self.raw.mut_store().install_snapshot(snapshot);
            self.clock
                .entry_applied(self.state.index(), self.state.now_ms());
            self.applied_bytes = 0;
            self.left = None;
            batch.is_new_state = true;
        }
        if let Some(change) = self.storing_change.take() {
            self.stored_change = change;
            self.needs_review = true;
        }
        self.raw.mut_store().append(raft.take_entries());
        if let Some(hard_state) = raft.hs().map(hard_state_of) {
            self.raw.mut_store().set_hard_state(hard_state);
        }
        batch
            .send
            .extend(self.sendable(raft.take_persisted_messages()));
        self.apply(raft.take_committed_entries(), &mut batch)?;
        let mut light = self.raw.advance(raft);
        batch.send.extend(self.sendable(light.take_messages()));
        self.apply(light.take_committed_entries(), &mut batch)?;
        self.raw.advance_apply();
        self.after_batch(&mut batch);
        Ok(batch)
    }

    fn apply(
        &mut self,
        entries: Vec<eraftpb::Entry>,
        batch: &mut CommittedBatch,
    ) -> Result<(), CorruptState> {
        for entry in entries {
            let index = entry.index;
            let term = entry.term;
            self.applied_bytes += entry.data.len();
            if entry.entry_type != EntryType::EntryNormal {
                self.state.skip(index);
                if let Some(change) = entry_of(entry).change {
                    self.change_voters(change);
                }
            } else if entry.data.is_empty() {
                self.state.skip(index);
            } else {
                let entry: Entry = control::decode(&entry.data)?;
                let MembersReport {
                    shape,
                    position,
                    version,
                    epoch,
                    ..
                } = *self.state.members();
                let result = self.state.apply(index, entry);
                self.note_applied(&result.effects, result.replies.iter().map(|(key, _)| *key));
                if (self.state.members().epoch, self.state.members().position) != (epoch, position)
                {
                    self.note_member_change();
                }
                self.needs_snapshot |= self.state.members().shape != shape;
                // A later release may be unable to apply the entries of the old version.
                self.needs_snapshot |= self.state.members().version != version;
                self.needs_review |= self.state.members().position != position;
                batch.replies.extend(result.replies);
                batch
                    .effects
                    .extend(result.effects.into_iter().map(|effect| (index, effect)));
                self.clock.entry_applied(index, self.state.now_ms());
            }
            // After an entry of its own term, a leader has applied all earlier ones, and so knows
            // the cluster's time.
            let is_own_term =
                self.raw.raft.state == StateRole::Leader && term == self.raw.raft.term;
            if is_own_term && !self.leads() {
                self.clock.start_leading(self.state.next_expiry_ms());
                self.needs_review = true;
                self.is_confirmed = true;
                self.resend_early_snapshots();
                for request in std::mem::take(&mut self.early_commands) {
                    self.propose(Some(request));
                }
            }
        }
        Ok(())
    }

    fn sendable(
        &self,
        messages: Vec<eraftpb::Message>,
    ) -> impl Iterator<Item = (RaftPeer, PeerMessage)> {
        let wanted = messages.into_iter().filter(|message| {
            !self.is_learner_heartbeat(message) && !self.is_early_snapshot(message)
        });
        wanted.filter_map(|message| self.addressed(message))
    }

    /// A message of the engine with its receiver; `None` for kinds that stay inside a server.
    pub(super) fn addressed(&self, message: eraftpb::Message) -> Option<(RaftPeer, PeerMessage)> {
        let mut message = RaftMessage::of(message)?;
        message.log_number = self.log_number();
        message.stored_change = if message.is_from_leader() {
            self.ready_change
        } else {
            self.stored_change
        };
        Some((
            RaftPeer::of_raft_id(message.to)?,
            PeerMessage::Raft(Box::new(message)),
        ))
    }

    /// Applies a change, which is the last applied entry.
    pub(super) fn change_voters(&mut self, change: VoterChange) {
        // The engine rejects a change that does not fit the present voters. Such an entry has no
        // effect.
        let Ok(conf) = self.raw.apply_conf_change(&change.to_raft()) else {
            return;
        };
        let mut voters = Voters::of(&conf, self.voters().changed_at);
        if voters.voters != self.voters().voters {
            voters.changed_at = self.state.index();
        }
        if !voters.voters.contains(&self.peer()) && self.raw.raft.state == StateRole::Leader {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
        if change.role == VoterRole::Removed {
            self.state.forget_disk(change.peer.server, change.peer.disk);
        }
        self.needs_review = true;
        self.raw.mut_store().set_voters(voters);
        self.choose_lazy_learners();
        mutant!(CommitNotStored, {
            if !self.leads() {
                self.stored_change = self.voters().changed_at;
                return;
            }
        });
        // Take a snapshot right away, for two reasons: the change must survive a restart, and the
        // engine of a new member ignores any snapshot that does not list that member.
        self.needs_snapshot = true;
    }

    fn after_batch(&mut self, batch: &mut CommittedBatch) {
        let is_leader = self.raw.raft.state == StateRole::Leader;
        mutant!(EndlessClock, is_leader = true);
        if !is_leader {
            self.clock.stop_leading();
            self.early_commands.clear();
            self.proposed_expiry = None;
        }
        self.reply_to_reads(batch);
        if self.has_log() && std::mem::take(&mut self.must_campaign) {
            let _ = self.raw.campaign();
        }
        self.compact();
        self.propose_expiry();
        if self.needs_review {
            self.review_members();
        }
        self.draw_election_timeout();
    }

    fn reply_to_reads(&mut self, batch: &mut CommittedBatch) {
        let applied = self.state.index();
        self.reads.retain(|(index, read)| {
            let waits = *index > applied;
            if !waits {
                batch.readable.push(*read);
            }
            waits
        });
    }

    /// Compacts a long log. Only entries since the last snapshot count, because another snapshot
    /// would not remove the rest.
    fn compact(&mut self) {
        let Compaction {
            log_bytes,
            kept_entries,
        } = self.config.compaction;
        let snapshot_bytes = self
            .raw
            .store()
            .last_snapshot()
            .map_or(0, |snapshot| snapshot.data.len());
        let is_requested = std::mem::take(&mut self.needs_snapshot);
        if is_requested || self.applied_bytes >= log_bytes.max(2 * snapshot_bytes) {
            self.take_snapshot(kept_entries);
        }
    }

    fn take_snapshot(&mut self, kept_entries: u64) {
        // Afterwards, a lazy learner might need the whole snapshot.
        self.hurry_all();
        self.send_due_entries();
        let index = self.state.index();
        let Some(term) = self.raw.store().term_of(index) else {
            return;
        };
        let voters = self.raw.store().voters().clone();
        let snapshot = RaftSnapshot {
            index,
            term,
            voters,
            data: self.state.encode(),
        };
        let up_to = self.raw.mut_store().compact(snapshot.clone(), kept_entries);
        self.applied_bytes = 0;
        self.to_persist.snapshot = Some(snapshot);
        self.to_persist.forget_up_to = Some(up_to);
    }
}

fn hard_state_of(raft: &eraftpb::HardState) -> HardState {
    HardState {
        term: raft.term,
        vote: raft.vote,
        commit: raft.commit,
    }
}
