//! The target's side of a move. It copies the source's memory in repeated passes, until so few
//! blocks change per pass that the source can stop serving for a short final pass.
//!
//! A copy is tied to one connection. If that breaks or either process restarts, we wipe the memory
//! and start over.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use mcomp_moves::{Gate, MoveAction, Stage};
use mcomp_net::{CallError, Connection, is_local};
use mcomp_shm::{BLOCK_BYTES, BlockState, BlockUse, MemoryState, ReplicaState, mutant};
use mcomp_wire::control::encode;
use mcomp_wire::moves::{CopiedBlock, CopyPart, CopyRequest, HeldRange, MovePhase};
use mcomp_wire::timeouts::Timeout;
use mcomp_wire::{BLOCK_SIZE, Kind, Status};

use super::blocker::{self, Blocker};
use crate::context::ServerContext;
use crate::move_state::GateGuard;

/// The timeout for connecting to the source, and also for catching up with the metadata log.
const CONNECT_TIMEOUT: Timeout = Timeout::from_secs(2);
/// The timeout for each request to the source. It is generous because the source recalls dirty
/// blocks from its pagers before it closes its memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Once a copy pass is this short, we ask the source to stop serving. The final pass, during which
/// clients have to wait, will take about as long.
const SHORT_PASS: Duration = Duration::from_millis(40);
/// The delay between copy passes while something prevents the source from closing its memory.
const BLOCKER_DELAY: Duration = Duration::from_millis(200);
/// How long we wait for our clients to disconnect before wiping the memory. If some remain, the
/// step fails and is retried.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

impl ServerContext {
    /// Copies the memory from the process at address `source`, and marks our segment as a complete
    /// copy.
    pub(super) fn receive_memory(&self, attempt: u64, source: &str) -> Result<(), Blocker> {
        let opened = self
            .connector
            .with_checksums()
            .open(source, self.id, CONNECT_TIMEOUT.get());
        let mut link = opened.map_err(Blocker::SourceUnreachable)?;
        self.moves.watch_link(attempt, Some(link.stream().handle()));
        let received = self.receive_over(&mut link, attempt);
        self.moves.watch_link(attempt, None);
        if received.is_err() {
            self.moves.set_phase(attempt, MovePhase::Waiting);
        }
        received
    }

    /// Wipes our memory if the log has made this process the server although our copy is incomplete
    /// or stale. We then report the empty segment to the log as new, which reveals that the
    /// server's memory was lost.
    pub(super) fn discard_memory(&self) -> Result<(), Blocker> {
        let gate_guard = self.moves.lock_gate();
        let attempt = self.segment.move_gate().attempt;
        if self.moves.next_step() == Some(MoveAction::Discard) {
            self.wipe_memory(&gate_guard, attempt)?;
            self.moves.set_gate(
                &gate_guard,
                Gate {
                    stage: Stage::Empty,
                    attempt,
                },
            );
        }
        Ok(())
    }

    fn receive_over(&self, link: &mut Connection, attempt: u64) -> Result<(), Blocker> {
        link.set_request_timeout(REQUEST_TIMEOUT)
            .map_err(CallError::from)?;
        let begin = CopyRequest::Begin {
            attempt,
            token: self.connector.token(),
        };
        let written: u64 = link.call(Kind::MoveCopy, &begin)?;
        // Wipe our memory only now. By accepting the request, the source has shown that ours is not
        // the only copy of the server's data.
        self.wipe_memory(&self.lock_gate_for_receiving(attempt)?, attempt)?;
        self.moves
            .note_copy_started(attempt, written.min(self.segment.blocks()) * BLOCK_SIZE);
        self.copy_until_closed(link, attempt)?;
        self.copy_pass(link, attempt)?;
        let words: Vec<u64> = link.call(Kind::MoveCopy, &CopyRequest::Finish)?;
        // The header words that we inherit include the source's applied log index, which we would
        // rely on after a restart. So our own log must contain those entries first.
        if !self.metadata.catch_up(CONNECT_TIMEOUT.get()) {
            return Err(Blocker::NoLeader);
        }
        let gate_guard = self.lock_gate_for_receiving(attempt)?;
        self.segment.inherit(&words).map_err(Blocker::Inherit)?;
        self.progress_records.reload(remote_ip(link));
        self.unreplicated_pager().reload_pagers();
        self.segment.set_replica_state(ReplicaState::Complete);
        self.segment.set_memory_state(MemoryState::Accepted);
        self.moves.set_gate(
            &gate_guard,
            Gate {
                stage: Stage::Complete,
                attempt,
            },
        );
        mutant::freeze_at("move-complete");
        Ok(())
    }

    /// Acquires the lock for changing the move's gate. Fails if this attempt no longer needs us to
    /// receive the memory.
    fn lock_gate_for_receiving(&self, attempt: u64) -> Result<GateGuard<'_>, Blocker> {
        let gate_guard = self.moves.lock_gate();
        if self.moves.next_step() != Some(MoveAction::Receive(attempt)) {
            return Err(Blocker::AlreadyDecided { attempt });
        }
        Ok(gate_guard)
    }

    /// Closes our memory, disconnects everyone who uses it, and wipes it so that it looks like a
    /// new segment.
    fn wipe_memory(&self, gate_guard: &GateGuard<'_>, attempt: u64) -> Result<(), Blocker> {
        self.cuts
            .interrupt("the memory is replaced by a move", || {
                self.moves.set_gate(
                    gate_guard,
                    Gate {
                        stage: Stage::Incoming,
                        attempt,
                    },
                );
                self.check_in_place()
            })?;
        self.quiesce(0);
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        while self.progress_records.has_users() {
            if Instant::now() >= deadline || self.is_stopping() {
                return Err(Blocker::ClientsConnected);
            }
            self.watchdog.finish_reading_all();
            self.pause(Duration::from_millis(20));
        }
        self.segment.set_memory_state(MemoryState::New);
        self.segment.set_restoring(false);
        self.segment.wipe();
        self.progress_records.reload(None);
        self.unreplicated_pager().reload_pagers();
        Ok(())
    }

    /// Runs copy passes until the source has closed its memory. We start asking it to close once
    /// the passes are short or have stopped shrinking.
    fn copy_until_closed(&self, link: &mut Connection, attempt: u64) -> Result<(), CallError> {
        let mut before = u64::MAX;
        loop {
            // Catch up with the log before the pass, not after it. Otherwise more blocks would
            // change while we wait, and lengthen the final pass.
            let has_leader = self.metadata.catch_up(CONNECT_TIMEOUT.get());
            let began = Instant::now();
            let copied = self.copy_pass(link, attempt)?;
            let has_shrunk = copied < before - before / 8;
            before = copied;
            if has_shrunk && began.elapsed() > SHORT_PASS {
                continue;
            }
            let closed = if has_leader {
                self.ask_to_close(link)?
            } else {
                Err(Blocker::NoLeader)
            };
            self.moves.set_blocker(attempt, blocker::text_of(&closed));
            if closed.is_ok() {
                return Ok(());
            }
            self.pause(BLOCKER_DELAY);
        }
    }

    /// Asks the source to close its memory. The inner error says why the source stays open.
    fn ask_to_close(&self, link: &mut Connection) -> Result<Result<(), Blocker>, CallError> {
        self.moves.note_pause();
        match link.call(Kind::MoveCopy, &CopyRequest::Close) {
            Ok(()) => Ok(Ok(())),
            Err(CallError::Rejected {
                status: Status::Busy,
                message,
            }) => Ok(Err(Blocker::AtSource(message))),
            Err(error) => Err(error),
        }
    }

    /// Receives one copy pass over the source's memory, and returns the number of blocks that were
    /// sent.
    fn copy_pass(&self, link: &mut Connection, attempt: u64) -> Result<u64, CallError> {
        let request = encode(&CopyRequest::Next);
        let mut remaining = 0..self.segment.blocks();
        let mut copied = 0;
        while !remaining.is_empty() {
            let (_, body) = link.call_raw(Kind::MoveCopy, &request)?;
            let (part, bytes) = CopyPart::parse(body, remaining.clone())?;
            self.store_part(&part, bytes);
            let blocks = part.blocks.len() as u64;
            self.moves.add_copied(attempt, blocks * BLOCK_SIZE);
            remaining.start = part.scanned.end;
            copied += blocks;
        }
        Ok(copied)
    }

    fn store_part(&self, part: &CopyPart, bytes: &[u8]) {
        let mut contents = bytes.as_chunks::<BLOCK_BYTES>().0.iter();
        for &CopiedBlock {
            block,
            change_epoch,
            is_torn,
            is_lost,
            is_allocated,
            is_freed,
            has_bytes,
        } in &part.blocks
        {
            let bytes = if has_bytes {
                contents.next().expect("a checked part")
            } else {
                &[0; BLOCK_BYTES]
            };
            let block_use = match (is_allocated, is_freed) {
                (true, _) => BlockUse::Allocated,
                (false, true) => BlockUse::Freed,
                (false, false) => BlockUse::Plain,
            };
            self.segment.write_for_move(
                block,
                BlockState {
                    change_epoch,
                    is_torn,
                    is_lost,
                    block_use,
                },
                bytes,
            );
        }
        for HeldRange {
            blocks,
            pagers,
            is_exclusive,
        } in &part.held
        {
            for block in blocks.clone() {
                self.segment.set_holders(block, *pagers, *is_exclusive);
            }
        }
    }
}

/// Returns the peer's IP address, or `None` if the peer is on this machine.
fn remote_ip(link: &Connection) -> Option<IpAddr> {
    let peer = link.stream().peer().parse().ok()?;
    (!is_local(peer)).then(|| peer.ip())
}
