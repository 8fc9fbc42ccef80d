//! Joins the replica set and rebuilds lost memory.
//!
//! A server joins by reporting its segment's ID to the metadata log. If that ID differs from the
//! recorded one, the server has lost its memory, and with it its Paxos promises. It then must not
//! vote on a block until it has rebuilt that block from the other replicas.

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
use super::replica_transport::RestoreState;
use super::{Membership, Replicas};
use crate::memory::RequestError;

/// Number of blocks that we request at a time, which amounts to about a megabyte of replies from
/// each other replica.
const WINDOW: usize = 256;
/// We request the missing blocks again if none has arrived for this long.
const RESEND_AFTER: Duration = Duration::from_millis(200);
/// How often we check that we are still a member of the replica set.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay between attempts to join.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// If the other servers stay closed for this long, by an interrupted restore or by one that has
/// closed our memory too, we treat our memory as incomplete. We can't wait any longer, because the
/// restore that reopens the memory might need us to rebuild first.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The incarnation that we put into ballots before we have joined the replica set and been assigned
/// a real one.
pub(super) const NO_INCARNATION: Incarnation = Incarnation(0);

/// The replicas' interface to the metadata log.
pub(crate) trait MetadataAccess {
    /// Submits a command and waits for its result.
    fn command(&self, request: CommandRequest) -> Result<CommandReply, RequestError>;
}

impl Replicas {
    /// The membership thread's main loop. Joins the replica set and rebuilds any lost blocks, and
    /// does so again if a metadata recovery drops our membership. Returns when the server stops.
    pub(crate) fn run_membership(&self, metadata: &impl MetadataAccess) {
        while !self.is_stopping() {
            let Some(member) = self.join(metadata) else {
                return;
            };
            if self.segment.replica_state() == ReplicaState::Unknown {
                if member.lost_memory && !self.learn_restore_epoch() {
                    // We are shutting down. Leave the state unknown so that the next start asks
                    // again; otherwise it would assume that it knows the restore epoch.
                    return;
                }
                let state = if member.lost_memory {
                    ReplicaState::Rebuilding
                } else {
                    ReplicaState::Complete
                };
                self.segment.set_replica_state(state);
            }
            tracing::info!(
                incarnation = member.incarnation,
                lost_memory = member.lost_memory,
                "joined the replicas"
            );
            if self.segment.replica_state() == ReplicaState::Rebuilding {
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
                    .update_mappings(&self.cluster, &self.segment, &members, is_alive);
                self.sleep(POLL_INTERVAL);
                if self.is_stopping() || !self.is_member() {
                    break;
                }
            }
        }
    }

    /// Adopts the other servers' restore epoch, since the cluster might have been restored from a
    /// snapshot before our segment was created. If their memory is closed by an interrupted
    /// restore, we close ours too, because we will be rebuilding from incomplete data. Returns
    /// false if the server stops first.
    fn learn_restore_epoch(&self) -> bool {
        let mut restore_deadline = Instant::now() + RESTORE_TIMEOUT;
        loop {
            let epoch = self.transport.restore_epoch(|| self.is_stopping());
            if self.is_stopping() {
                return false;
            }
            // A restore that began before our restart can't complete without us. However slow it
            // is, we wait to see whether it is aborted, which leaves the memory intact.
            if matches!(epoch, Some((_, RestoreState::Running))) && !self.segment.is_restoring() {
                restore_deadline = Instant::now() + RESTORE_TIMEOUT;
            }
            if let Some((epoch, restore)) = epoch
                && (restore == RestoreState::Idle || Instant::now() >= restore_deadline)
            {
                if restore != RestoreState::Idle {
                    self.segment.set_restoring(true);
                }
                // This does nothing if the cluster has never been restored.
                self.segment.raise_restore_epoch(epoch);
                return true;
            }
            self.sleep(RETRY_DELAY);
        }
    }

    /// Reports our segment's ID to the metadata log, retrying until the command is committed.
    /// Returns `None` if the server stops first.
    fn join(&self, metadata: &impl MetadataAccess) -> Option<Member> {
        let memory = Uuid::from_bytes(self.segment.segment_id());
        // The Raft node fills in the disk ID.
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

    /// While a server is being added, reports that we have received all replicas that move to us in
    /// the current step, which lets the next step begin. We first wait until the nearby servers
    /// have complete memory too, because the next step takes replicas away from one of them.
    fn report_received_copies(&self, metadata: &impl MetadataAccess) {
        let memory = Uuid::from_bytes(self.segment.segment_id());
        let shape = self.placement.shape();
        let replicas = self.replicas;
        let nearby = vicinity(self.placement, self.id);
        while !self.is_stopping() {
            // Read the epoch before checking the other servers. If one of them loses its memory
            // afterwards, the epoch changes and invalidates our report.
            let epoch = self.membership.read().epoch;
            if self.can_vote_on_all_blocks()
                && self.transport.all_serve(&nearby, || self.is_stopping())
            {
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

    /// Returns whether this server can vote on all of its blocks.
    pub(crate) fn can_vote_on_all_blocks(&self) -> bool {
        self.is_member() && self.has_memory()
    }

    /// Returns whether this server's memory is complete, with no blocks left to rebuild.
    pub(crate) fn has_memory(&self) -> bool {
        self.segment.replica_state() == ReplicaState::Complete
    }

    /// Returns whether any of our blocks has lost a majority of its replicas, in which case the
    /// rebuilding servers would wait for each other forever. `lacks_memory` tells whether a server
    /// is running with incomplete memory.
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

    /// Stops waiting for blocks that have lost a majority of their replicas, so that a restore can
    /// overwrite them. The restore must have closed all servers and be past the point where it can
    /// be aborted.
    ///
    /// We then answer rebuild requests even for blocks that we have lost, reporting them as empty.
    /// This is safe because during a restore, a rebuild waits for all other replicas. It therefore
    /// learns the highest surviving ballot, and no old value can win against the restore's writes.
    pub(crate) fn abandon_lost_blocks(&self) {
        self.has_abandoned_lost_blocks
            .store(true, Ordering::Relaxed);
    }

    /// Returns whether we answer rebuild requests even for blocks that we have lost ourselves.
    pub(super) fn has_abandoned_lost_blocks(&self) -> bool {
        self.has_abandoned_lost_blocks.load(Ordering::Relaxed) && self.segment.is_restoring()
    }

    /// Returns the progress of the rebuild in percent, or `None` if we aren't rebuilding.
    pub(crate) fn rebuilding_percent(&self) -> Option<u64> {
        let is_rebuilding = self.segment.replica_state() == ReplicaState::Rebuilding;
        is_rebuilding.then(|| {
            let all = self.used_blocks().count() as u64;
            self.rebuilt.load(Ordering::Relaxed).min(all) * 100 / all
        })
    }

    /// Yields every block that this server stores, as our replica index and the cluster-wide block
    /// number.
    fn used_blocks(&self) -> impl Iterator<Item = (u8, u64)> + '_ {
        let homes = (0..self.replicas)
            .filter_map(|me| Some((me as u8, u64::from(self.placement.home(self.id, me)?))));
        homes.flat_map(|(me, home)| {
            (home * self.part..(home + 1) * self.part).map(move |block| (me, block))
        })
    }

    fn is_rebuilt(&self, &(me, block): &(u8, u64)) -> bool {
        self.segment.is_rebuilt(self.segment_block(me, block))
    }

    fn rebuild(&self) {
        let rebuilt = self
            .used_blocks()
            .filter(|block| self.is_rebuilt(block))
            .count();
        self.rebuilt.store(rebuilt as u64, Ordering::Relaxed);
        let mut blocks = self.used_blocks().peekable();
        while blocks.peek().is_some() {
            let window: Vec<(u8, u64)> = blocks.by_ref().take(WINDOW).collect();
            let began = Instant::now();
            loop {
                let missing: Vec<(u8, u64)> = window
                    .iter()
                    .copied()
                    .filter(|block| !self.is_rebuilt(block))
                    .collect();
                if missing.is_empty() {
                    break;
                }
                if self.is_stopping() {
                    return;
                }
                let before = self.progress.lock().blocks;
                self.request_blocks(&missing);
                let mut progress = self.progress.lock();
                while progress.blocks < before + missing.len() as u64 {
                    if self
                        .progressed
                        .wait_for(&mut progress, RESEND_AFTER)
                        .timed_out()
                    {
                        break;
                    }
                }
            }
            // Sleep for as long as we worked, up to a limit, so that the rebuild leaves about half
            // of the time to client requests.
            if began.elapsed() > Duration::from_millis(1) {
                self.sleep(began.elapsed().min(RESEND_AFTER));
            }
        }
        self.segment.set_replica_state(ReplicaState::Complete);
        tracing::info!("all blocks are rebuilt");
    }

    /// Asks the other replicas for their ballots and values of `blocks`.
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
                with_request(&ReplicaRequest::GetState, |payload| {
                    out.push(
                        self.server(home, replica),
                        &BlockMessage {
                            block,
                            attempt: 0,
                            payload,
                        },
                    );
                });
            }
        }
    }

    /// Handles another replica's reply to a rebuild request, and completes the block's rebuild once
    /// enough replicas have replied.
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
            self.rebuilt.fetch_add(1, Ordering::Relaxed);
            self.progress.lock().blocks += 1;
            self.progressed.notify_all();
        }
    }

    /// Sleeps for `duration`, or until the server stops.
    fn sleep(&self, duration: Duration) {
        let mut progress = self.progress.lock();
        let deadline = Instant::now() + duration;
        self.progressed
            .wait_while_until(&mut progress, |_| !self.is_stopping(), deadline);
    }
}
