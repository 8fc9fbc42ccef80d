//! This server joins the replicas. It reports its memory to the metadata. If that is new, its
//! blocks are rebuilt from the other replicas before they vote.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mcomp_quorum::{Incarnation, Rebuild, Register, ReplicaGroup, ReplicaReply, ReplicaRequest};
use mcomp_shm::ReplicaState;
use mcomp_wire::Status;
use mcomp_wire::meta::{Command, CommandReply, CommandRequest, CommandResult, Member};
use mcomp_wire::replica::BlockMessage;
use uuid::Uuid;

use super::block_contents::BlockContents;
use super::neighbours::vicinity;
use super::receive::with_request;
use super::{Membership, Replicas};
use crate::memory::RequestError;

/// Number of blocks that are requested at a time. Their contents have a megabyte or two.
const WINDOW: usize = 256;
/// Time after which missing blocks are requested again.
const RESEND_AFTER: Duration = Duration::from_millis(200);
/// Interval at which the server checks whether it is still a member.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay between attempts to join.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time for which other servers may be closed by a restore before the restore counts as
/// interrupted. A restore that is running cannot complete without this server, and may be aborted.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(5);

/// Incarnation in the ballots of a server that has none.
pub(super) const NO_INCARNATION: Incarnation = Incarnation(0);

/// The metadata as the replicas use it.
pub(crate) trait MetadataAccess {
    /// Submits a command and waits for its result.
    fn command(&self, request: CommandRequest) -> Result<CommandReply, RequestError>;
}

impl Replicas {
    /// Main function of the membership thread: joins the replicas and rebuilds lost blocks, again
    /// after a recovery has dropped its entry. Returns when the server stops.
    pub(crate) fn run_membership(&self, metadata: &impl MetadataAccess) {
        while !self.is_stopping() {
            let Some(member) = self.join(metadata) else {
                return;
            };
            if self.segment.life() == ReplicaState::Unknown {
                if member.lost_memory && !self.learn_restore_epoch() {
                    // The state stays unknown, so the next start asks again. Otherwise the server
                    // would seem to know the epoch.
                    return;
                }
                let state = if member.lost_memory {
                    ReplicaState::Rebuilding
                } else {
                    ReplicaState::Complete
                };
                self.segment.set_life(state);
            }
            tracing::info!(
                incarnation = member.incarnation,
                lost_memory = member.lost_memory,
                "joined the replicas"
            );
            if self.segment.life() == ReplicaState::Rebuilding {
                self.rebuild();
            }
            if self.placement.receiver() == Some(self.id) {
                self.report_received_copies(metadata);
            }
            loop {
                let members = self.membership.read().members.clone();
                let now = Instant::now();
                let is_alive = |server| {
                    self.transport.is_neighbour(server) && !self.transport.suspects(server, now)
                };
                self.local_peers
                    .follow(&self.cluster, &self.segment, &members, is_alive);
                self.sleep(POLL_INTERVAL);
                if self.is_stopping() || !self.is_member() {
                    break;
                }
            }
        }
    }

    /// Takes the restore epoch of the other servers, because the memory may have been restored
    /// before this segment was created. Closes the segment if theirs are closed, because it will be
    /// rebuilt from an incomplete restore. Returns false if the server stops first.
    fn learn_restore_epoch(&self) -> bool {
        let restore_deadline = Instant::now() + RESTORE_TIMEOUT;
        loop {
            let epoch = self.transport.restore_epoch(|| self.is_stopping());
            if self.is_stopping() {
                return false;
            }
            if let Some((epoch, is_restoring)) = epoch
                && (!is_restoring || Instant::now() >= restore_deadline)
            {
                if is_restoring {
                    self.segment.set_restoring(true);
                }
                // Has no effect if there was no restore.
                self.segment.raise_restore_epoch(epoch);
                return true;
            }
            self.sleep(RETRY_DELAY);
        }
    }

    /// Reports the id of this server's memory until the command is committed.
    fn join(&self, metadata: &impl MetadataAccess) -> Option<Member> {
        let memory = Uuid::from_bytes(self.segment.segment_id());
        // The Raft node adds the disk.
        let command = Command::Join {
            server: self.id,
            memory,
            disk: 0,
            epoch: self.segment.replica_epoch(),
        };
        let request = CommandRequest::without_session(command);
        let mut was_rejected = false;
        while !self.is_stopping() {
            match metadata.command(request.clone()) {
                Ok(reply) => match reply.result {
                    CommandResult::Joined(member) => return Some(member),
                    other => tracing::error!(
                        ?other,
                        "unexpected reply of the metadata to a server that joins"
                    ),
                },
                Err(RequestError {
                    status: Status::Invalid,
                    message,
                    ..
                }) if !was_rejected => {
                    was_rejected = true;
                    tracing::warn!(reason = message, "this server cannot join the replicas");
                }
                Err(error) => tracing::debug!(
                    reason = error.message,
                    "this server has not joined the replicas yet"
                ),
            }
            self.sleep(RETRY_DELAY);
        }
        None
    }

    /// Reports that this server has received the replicas that had to move to it, until the cluster
    /// begins its next step. This waits until the servers nearby are complete, because the next
    /// step takes replicas from one of them.
    fn report_received_copies(&self, metadata: &impl MetadataAccess) {
        let memory = Uuid::from_bytes(self.segment.segment_id());
        let shape = self.placement.shape();
        let replicas = self.replicas;
        let nearby = vicinity(self.placement, self.id);
        while !self.is_stopping() {
            // Read before the others are asked. If one of them loses its memory afterwards, a new
            // epoch begins.
            let epoch = self.membership.read().epoch;
            if self.is_whole() && self.transport.all_serve(&nearby, || self.is_stopping()) {
                let command = Command::CopiesReceived {
                    server: self.id,
                    memory,
                    shape,
                    replicas,
                    epoch,
                };
                match metadata.command(CommandRequest::without_session(command)) {
                    Ok(_) => return,
                    Err(error) => tracing::debug!(
                        reason = error.message,
                        "the next step of the growth must wait"
                    ),
                }
            }
            self.sleep(RETRY_DELAY);
        }
    }

    /// Whether all blocks of this server vote.
    pub(crate) fn is_whole(&self) -> bool {
        self.is_member() && self.has_memory()
    }

    /// Whether this server has all of its blocks.
    pub(crate) fn has_memory(&self) -> bool {
        self.segment.life() == ReplicaState::Complete
    }

    /// Whether some blocks of this server have lost most of their replicas. Their servers would
    /// wait for each other forever. `lacks_memory` tells whether a server runs without all of its
    /// blocks.
    pub(crate) fn has_lost_majority(&self, lacks_memory: impl Fn(u32) -> bool) -> bool {
        let membership = self.membership.read();
        let member = |server: u32| membership.members.members.get(&server);
        let is_lost = |server: u32| {
            member(server).is_some_and(|member| member.lost_memory) && lacks_memory(server)
        };
        let mut homes =
            (0..self.replicas).filter_map(|replica| self.placement.home(self.id, replica));
        homes.any(|home| {
            let lost = (0..self.replicas)
                .filter(|replica| is_lost(self.placement.server(home, *replica)))
                .count();
            lost > self.replicas as usize / 2
        })
    }

    pub(crate) fn placement(&self) -> mcomp_wire::ReplicaPlacement {
        self.placement
    }

    /// Ends the wait for blocks that have lost most of their replicas. A restore must have closed
    /// all servers for good.
    ///
    /// This server then reports its lost blocks as empty. During a restore, a rebuild waits for all
    /// other replicas. So it gets the highest ballot that has survived, and no old value can win
    /// against the writes of the restore.
    pub(crate) fn abandon_lost_blocks(&self) {
        self.has_abandoned_lost_blocks
            .store(true, Ordering::Relaxed);
    }

    /// Whether blocks without a vote reply to a rebuild.
    pub(super) fn has_abandoned_lost_blocks(&self) -> bool {
        self.has_abandoned_lost_blocks.load(Ordering::Relaxed) && self.segment.is_restoring()
    }

    /// Progress of a rebuild in percent. `None` if there is none.
    pub(crate) fn rebuilding_percent(&self) -> Option<u64> {
        let is_rebuilding = self.segment.life() == ReplicaState::Rebuilding;
        is_rebuilding.then(|| {
            let all = self.used_blocks().count() as u64;
            // Relaxed: see the field.
            self.rebuilt.load(Ordering::Relaxed).min(all) * 100 / all
        })
    }

    /// Blocks of which this server has a replica, each with the number of that replica.
    fn used_blocks(&self) -> impl Iterator<Item = (u8, u64)> + '_ {
        let homes = (0..self.replicas)
            .filter_map(|me| Some((me as u8, u64::from(self.placement.home(self.id, me)?))));
        homes.flat_map(|(me, home)| {
            (home * self.part..(home + 1) * self.part).map(move |block| (me, block))
        })
    }

    fn is_filled(&self, &(me, block): &(u8, u64)) -> bool {
        self.segment.is_filled(self.segment_block(me, block))
    }

    fn rebuild(&self) {
        let rebuilt = self
            .used_blocks()
            .filter(|block| self.is_filled(block))
            .count();
        // Relaxed: see the field.
        self.rebuilt.store(rebuilt as u64, Ordering::Relaxed);
        let mut blocks = self.used_blocks().peekable();
        while blocks.peek().is_some() {
            let window: Vec<(u8, u64)> = blocks.by_ref().take(WINDOW).collect();
            let began = Instant::now();
            loop {
                let missing: Vec<(u8, u64)> = window
                    .iter()
                    .copied()
                    .filter(|block| !self.is_filled(block))
                    .collect();
                if missing.is_empty() {
                    break;
                }
                if self.is_stopping() {
                    return;
                }
                let before = self.progress.lock().blocks;
                self.request_blocks(&missing);
                let deadline = Instant::now() + RESEND_AFTER;
                let mut progress = self.progress.lock();
                while progress.blocks < before + missing.len() as u64 {
                    if self
                        .progressed
                        .wait_until(&mut progress, deadline)
                        .timed_out()
                    {
                        break;
                    }
                }
            }
            // Leaves half of the time to other requests.
            if began.elapsed() > Duration::from_millis(1) {
                self.sleep(began.elapsed().min(RESEND_AFTER));
            }
        }
        self.segment.set_life(ReplicaState::Complete);
        tracing::info!("all blocks are rebuilt");
    }

    /// Requests the state of blocks from the other replicas.
    fn request_blocks(&self, blocks: &[(u8, u64)]) {
        let membership = self.membership.read();
        let Some(incarnation) = membership.own else {
            return;
        };
        let mut out = self.outgoing(&membership);
        for &(me, block) in blocks {
            let home = (block / self.part) as u32;
            let group = ReplicaGroup {
                me,
                replicas: self.replicas as u8,
                incarnation,
            };
            self.shard(block)
                .lock()
                .rebuilds
                .entry(block)
                .or_insert_with(|| Rebuild::new(group));
            for replica in group.others().iter() {
                with_request(&ReplicaRequest::GetState, |word| {
                    out.push(
                        self.server(home, replica),
                        &BlockMessage {
                            block,
                            attempt: 0,
                            word,
                        },
                    );
                });
            }
        }
    }

    /// Handles the state of a block from another replica.
    pub(super) fn rebuild_block(
        &self,
        membership: &Membership,
        me: u8,
        from: u8,
        block: u64,
        reply: ReplicaReply<Register<BlockContents>>,
    ) {
        let mut shard = self.shard(block).lock();
        let Some(rebuild) = shard.rebuilds.get_mut(&block) else {
            return;
        };
        let mut replica = self.local_replica(membership, me, block);
        rebuild.set_needs_all(self.segment.is_restoring());
        if rebuild.on_reply(&mut replica, from, reply) {
            shard.rebuilds.remove(&block);
            drop(shard);
            // Relaxed: see the field.
            self.rebuilt.fetch_add(1, Ordering::Relaxed);
            self.progress.lock().blocks += 1;
            self.progressed.notify_all();
        }
    }

    /// Sleeps until the duration is over or the server stops.
    fn sleep(&self, duration: Duration) {
        let mut progress = self.progress.lock();
        let deadline = Instant::now() + duration;
        self.progressed
            .wait_while_until(&mut progress, |_| !self.is_stopping(), deadline);
    }
}
