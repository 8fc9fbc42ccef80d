//! The ready/advance cycle, in which the caller persists and sends the Raft engine's output and we
//! apply committed entries. Also log compaction.

use mcomp_meta::{
    CommandError, CommandKey, CorruptState, Entry, MemoryEffect, MetadataState, mutant,
};
use mcomp_wire::control;
use mcomp_wire::meta::{CommandReply, MembersReport};
use raft::StateRole;
use raft::eraftpb::{self, EntryType};

use super::{Compaction, Node, TICK_MS};
use crate::message::{PeerMessage, RaftMessage, entry_of, snapshot_of};
use crate::persist::{HardState, PersistBatch, RaftSnapshot};
use crate::voters::{RaftPeer, VoterChange, VoterRole, Voters};

/// We compact the log after this long even if it is short. Otherwise the session heartbeats of an
/// idle cluster would make it grow for days.
const COMPACTION_TICKS: u64 = 60_000 / TICK_MS;
/// Taking a large snapshot stalls the node, so each this many bytes add another such interval.
const BYTES_PER_INTERVAL: usize = 4 << 20;

/// The IO that the caller must do for one batch. Send `send`, write `persist` to disk, and then
/// call [`Node::advance`]. You can call [`Node::apply_committed`] before the write finishes.
#[derive(Debug, Default)]
pub struct Ready {
    /// Messages that can be sent without waiting for `persist` to reach the disk.
    pub send: Vec<(RaftPeer, PeerMessage)>,
    /// Changes that must be durable before [`Node::advance`] is called.
    pub persist: PersistBatch,
}

/// The output of [`Node::advance`] and [`Node::apply_committed`].
#[derive(Debug, Default)]
pub struct CommittedBatch {
    /// Messages to send to peers.
    pub send: Vec<(RaftPeer, PeerMessage)>,
    /// Replies to the commands that have completed.
    pub replies: Vec<(CommandKey, Result<CommandReply, CommandError>)>,
    /// Effects to apply to the shared memory, in order, each with the index of the entry that
    /// caused it.
    pub effects: Vec<(u64, MemoryEffect)>,
    /// IDs passed to [`Node::read`] whose queries can now be answered with [`Node::query`].
    pub readable: Vec<u64>,
    /// Whether a Raft snapshot has replaced the state. The server has then missed the effects of
    /// the skipped entries, and must apply [`MetadataState::guards`] and
    /// [`MetadataState::new_owners_since`] instead.
    pub is_new_state: bool,
}

impl Node {
    /// Returns the next batch to persist and send, or `None` if there is nothing to do.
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

    /// Applies the entries that are already committed. Calling this between [`Node::ready`] and
    /// [`Node::advance`] is optional, and keeps their replies from waiting for the disk write.
    pub fn apply_committed(&mut self) -> Result<CommittedBatch, CorruptState> {
        let mut batch = CommittedBatch::default();
        let mut raft = self.current.take().expect("a batch is ready");
        for state in raft.take_read_states() {
            if let Some(read) = self.own_read(&state.request_ctx) {
                self.reads.push_back((state.index, read));
            }
        }
        // If the batch contains a snapshot, its entries must wait until `advance` has installed the
        // snapshot.
        if raft.snapshot().is_empty() {
            self.apply(raft.take_committed_entries(), &mut batch)?;
        }
        self.current = Some(raft);
        self.reply_to_reads(&mut batch);
        Ok(batch)
    }

    /// Completes the batch returned by [`Node::ready`], which must be durable by now. This also
    /// does the work of [`Node::apply_committed`], if the caller skipped that.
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

    /// Returns a batch that recreates the persistent state in an empty store, or `None` if we have
    /// no log. Don't call this between [`Node::ready`] and [`Node::advance`].
    pub fn persistent_state(&self) -> Option<PersistBatch> {
        let log = self.raw.store();
        let snapshot = log.last_snapshot()?;
        let entries = log.entries_after(snapshot.index);
        Some(PersistBatch {
            snapshot: Some(snapshot.clone()),
            entries: entries.cloned().map(entry_of).collect(),
            hard_state: Some(log.hard_state()),
            forget_up_to: None,
            disk: Some(self.disk),
        })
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
                // Snapshot after an upgrade, because a later release might be unable to replay
                // entries of the old cluster version.
                self.needs_snapshot |= self.state.members().version != version;
                self.needs_review |= self.state.members().position != position;
                batch.replies.extend(result.replies);
                batch
                    .effects
                    .extend(result.effects.into_iter().map(|effect| (index, effect)));
                self.clock.entry_applied(index, self.state.now_ms());
            }
            // Once a leader applies an entry of its own term, it has applied all earlier
            // timestamps, so it can take over the cluster's clock.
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

    /// Converts one of the engine's messages to wire form and pairs it with its recipient. Returns
    /// `None` for message types that never leave a server.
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

    /// Applies a committed membership change. The state machine must already be at the index of the
    /// change's entry.
    pub(super) fn change_voters(&mut self, change: VoterChange) {
        // The engine rejects a change that is invalid for the current members. Such an entry is a
        // no-op.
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

    /// Takes a snapshot if one was requested, or the log is too long or too old. We only count
    /// entries applied since the last snapshot, because the older ones are kept on purpose and
    /// compacting again would not help.
    fn compact(&mut self) {
        let Compaction {
            log_bytes,
            kept_entries,
        } = self.config.compaction;
        let snapshot = self.raw.store().last_snapshot();
        let snapshot_bytes = snapshot.map_or(0, |snapshot| snapshot.data.len());
        let snapshot_index = snapshot.map_or(0, |snapshot| snapshot.index);
        let max_age = COMPACTION_TICKS * (1 + snapshot_bytes / BYTES_PER_INTERVAL) as u64;
        let is_old =
            self.has_log() && self.applied_bytes > 0 && self.ticks - self.compacted_at >= max_age;
        let is_long = self.applied_bytes >= log_bytes.max(2 * snapshot_bytes);
        if std::mem::take(&mut self.needs_snapshot) {
            self.take_snapshot(kept_entries);
        } else if is_old || is_long {
            // Keep nothing from before the previous snapshot, so that the limits on size and age
            // also hold for the kept entries.
            self.take_snapshot(kept_entries.min(self.state.index() - snapshot_index));
        }
    }

    fn take_snapshot(&mut self, kept_entries: u64) {
        // First flush the entries that we are holding back from learners. Once these are compacted
        // away, a learner would need the whole snapshot.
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
        self.compacted_at = self.ticks;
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
