//! This server's part in a *cut*: the protocol that makes a snapshot capture the memory of all
//! servers at one instant. The snapshot *master* leads every server through these steps:
//!
//! 1. *Drain* (optional). The server recalls dirty blocks from the pagers that cache them on other
//!    machines. Pagers that keep dirtying many blocks are paused from now on.
//! 2. *Prepare*. The server flags the blocks of freed allocations, which the snapshot omits. It
//!    then pauses all pagers and recalls their remaining dirty blocks.
//! 3. *Pause*. The server defers new allocations, so that no memory is waiting to be zeroed at the
//!    switch (see [`LogControl`]).
//! 4. *Switch*. The server starts a new snapshot epoch, in which the first write to a block saves
//!    its old contents in a *shadow page*. It also starts withholding replies, which we call the
//!    *hold*.
//! 5. *Sync*. Once all servers have switched, each reports its position in the metadata log, from
//!    which the master finds the allocations that existed at the cut.
//! 6. *Release*. The hold and the pause end. Thanks to the hold, no client can observe a write that
//!    is missing from the snapshot and then make a write that is included.
//! 7. *End*. After the snapshot has been copied, the server frees the shadow pages.
//!
//! With replicated memory, the switch quiesces all block operations instead of withholding replies.
//! The sync then also brings the replicas up to date, and the new epoch starts at the release.
//!
//! A write that finds no memory for a shadow page aborts the cut. The master therefore *protects* a
//! job's cuts before the switch, which gives them a memory budget. We reject a request that would
//! exceed it with PAUSED, before it holds anything, and its client waits for the end of the cut.
//!
//! If the cut might be the job's last, even a write that is under way waits for memory. It can hold
//! the locks of its block, the pager and the replicas meanwhile. So no step after the start of the
//! epoch may wait for those locks.
//!
//! Clients never wait indefinitely for a dead master. A pause ends by itself, a hold times out
//! after `hold_max`, and a cut is aborted if its connection closes or the master stops renewing it.
//! The master learns of an aborted cut from the reply to its next message.

pub(crate) mod final_pause;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mcomp_pager::{NotReturned, Pager};
use mcomp_shm::{Segment, ShadowReservation, ShmError, SnapshotBudget, mutant};
use mcomp_wire::control::{
    CutEnd, CutPrepare, CutPrepared, CutProtect, CutRelease, CutReleased, CutSwitch, CutSync,
    CutSynced,
};
use mcomp_wire::timeouts::{STALLED_PAUSE_TIMEOUT, SWITCH_TIMEOUT};
use mcomp_wire::{BLOCK_SIZE, Request, Status};
use parking_lot::{Condvar, Mutex, MutexGuard};
use uuid::Uuid;

use crate::counters::LiveCounters;
use crate::memory::RequestError;
use crate::metadata::LogControl;
use crate::replica::Replicas;
use crate::restore::reason_if_closed;
use crate::threads;

/// The snapshot cut can't be interrupted right now, because one of its steps is executing.
#[derive(Debug, thiserror::Error)]
#[error("a snapshot is being prepared")]
pub(crate) struct CutBusy;

/// Executes this server's part of snapshot cuts, one cut at a time.
#[derive(Debug)]
pub(crate) struct CutParticipant {
    segment: Arc<Segment>,
    /// Set if the memory is replicated. A cut then quiesces block operations instead of withholding
    /// replies.
    replicas: Option<Arc<Replicas>>,
    /// Set if the memory is unreplicated. We use it to block stores by programs on other machines,
    /// from the cut's drain or prepare step until its release.
    pager: Option<Arc<Pager>>,
    counters: Arc<LiveCounters>,
    log: LogControl,
    hold_max: Duration,
    time_limit: Duration,
    /// The cut in progress. Acquire this before `hold`, `MoveState::tracked`, the pager's locks and
    /// the locks in `Replicas`. It stays locked during slow steps (freeing shadow pages, quiescing
    /// replicas, recalling blocks from pagers), so data requests must never acquire it.
    control: Mutex<Control>,
    /// Whether replies are being withheld, and the cut's deadlines. Acquire this before the pager's
    /// locks and the locks in `Replicas`. Never wait for anything slow while it is locked.
    hold: Mutex<Hold>,
    /// The ID of the connection over which the snapshot master started the last cut. Relaxed,
    /// because it only matters that this connection's thread sees its own ID here.
    master: AtomicU64,
    /// Set once the server is stopping, after which no new cut can start. Relaxed, because the flag
    /// is polled and guards no other data.
    stopping: AtomicBool,
    /// Signalled when a cut stops withholding replies.
    released: Condvar,
    /// Wakes the timer thread when a deadline changes.
    timer: Condvar,
}

#[derive(Debug, Default)]
struct Control {
    current: Option<Cut>,
    /// The ID of the last cut that this server aborted, and the reason, which we report when the
    /// master next refers to that cut.
    lost: Option<(Uuid, RequestError)>,
}

#[derive(Debug, Default)]
struct Cut {
    id: Uuid,
    /// The ID of the snapshot master's connection. Only messages on this connection can advance the
    /// cut.
    connection: u64,
    /// Whether all dirty blocks have been recalled from the pagers. Still false after the drain
    /// step, which recalls only most of them.
    is_prepared: bool,
    /// Whether the server has executed the cut's switch step, which must happen only once.
    switched: bool,
    /// The new snapshot epoch. It starts at the switch step, or for replicated memory at the
    /// release step.
    epoch: u64,
    /// How long replies were withheld. `None` until the master releases them.
    held: Option<Duration>,
    /// The metadata log entry up to which we had zeroed new allocations before the switch.
    zeroed: u64,
}

/// The state of the *hold*, during which a snapshot cut withholds replies, and the deadlines that
/// the timer thread enforces.
#[derive(Debug, Default)]
struct Hold {
    /// When we started withholding replies, or `None` if we aren't withholding them.
    since: Option<Instant>,
    /// Whether we had to release the withheld replies because `hold_max` passed. The timer thread
    /// then aborts the cut.
    timed_out: bool,
    /// The ID of the cut in progress, and when the master last reported progress.
    renewed: Option<(Uuid, Instant)>,
    /// When the cut first rejected a write with PAUSED.
    writes_paused_at: Option<Instant>,
    /// See [`CutProtect::may_be_last`].
    may_be_last: bool,
    /// When we abort a cut that hasn't switched yet, if it is blocking programs that map the
    /// memory. This is set for as long as any pager might be paused.
    switch_due: Option<Instant>,
    /// Whether the cut has paused allocations, which we resume when the hold ends.
    has_paused_allocations: bool,
    /// The thread that resumes the replicas or the pagers after the hold of a job's last cut.
    resumer: Option<JoinHandle<()>>,
    stop: bool,
}

impl CutParticipant {
    pub(crate) fn new(
        segment: Arc<Segment>,
        replicas: Option<Arc<Replicas>>,
        pager: Option<Arc<Pager>>,
        counters: Arc<LiveCounters>,
        log: LogControl,
        hold_max: Duration,
        time_limit: Duration,
    ) -> Arc<CutParticipant> {
        Arc::new(CutParticipant {
            segment,
            replicas,
            pager,
            counters,
            log,
            hold_max,
            time_limit,
            control: Mutex::default(),
            hold: Mutex::default(),
            master: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
            released: Condvar::new(),
            timer: Condvar::new(),
        })
    }

    /// Blocks while a snapshot cut is withholding replies. Call this before sending replies to data
    /// requests.
    #[inline]
    pub(crate) fn wait_for_release(&self) {
        if self.segment.held() != 0 {
            self.wait();
        }
    }

    #[cold]
    fn wait(&self) {
        mutant!(ColourOnly, return);
        let mut hold = self.hold.lock();
        while let Some(since) = hold.since {
            // The timer thread releases the replies after `hold_max`. Each waiting thread also does
            // so itself, so that a starved timer thread can't block writers.
            if self
                .released
                .wait_until(&mut hold, since + self.hold_max)
                .timed_out()
            {
                self.time_out_hold(&mut hold);
            }
        }
    }

    /// Joins a snapshot cut, and recalls most dirty blocks from the pagers while their programs
    /// keep running. Repeating this request only extends the deadline for the master's next
    /// message.
    pub(crate) fn drain(&self, connection: u64, request: &CutPrepare) -> Result<(), RequestError> {
        let mut control = self.control.lock();
        if !control.is_drained(connection, request.cut) {
            self.join(&mut control, connection, request.cut, || {
                self.recall(Pager::drain)
            })?;
        }
        self.await_master();
        Ok(())
    }

    /// Keeps the cut alive, because its snapshot is making progress.
    pub(crate) fn renew(&self, connection: u64, request: &CutPrepare) -> Result<(), RequestError> {
        let mut control = self.control.lock();
        control.current_mut(connection, request.cut)?;
        self.restart_time_limit(request.cut);
        Ok(())
    }

    fn restart_time_limit(&self, cut: Uuid) {
        self.hold.lock().renewed = Some((cut, Instant::now()));
    }

    /// Joins a snapshot cut, and collects all stores that programs have made through mappings, so
    /// that the segment is up to date for the switch to the new epoch. The snapshot will omit the
    /// segment's blocks that `is_garbage` selects.
    pub(crate) fn prepare(
        &self,
        connection: u64,
        request: &CutPrepare,
        is_garbage: impl Fn(u64) -> bool,
    ) -> Result<CutPrepared, RequestError> {
        // Catch our replicas up before acquiring the lock, because that involves other servers and
        // can take a long time.
        if let Some(replicas) = &self.replicas {
            replicas.sync_before_cut(|| self.stopping.load(Ordering::Relaxed));
        }
        let mut control = self.control.lock();
        self.join(&mut control, connection, request.cut, || {
            // Write-protect the blocks that local programs have mapped. The switch to the new
            // snapshot epoch has to do this again, but few blocks become writable in between, so it
            // will be quick.
            self.segment
                .take_back_all()
                .map_err(|error| RequestError::new(Status::Busy, error.to_string()))?;
            self.segment.omit_from_snapshot(is_garbage);
            self.recall(Pager::begin_cut)
        })?;
        if let Some(cut) = &mut control.current {
            cut.is_prepared = true;
        }
        self.await_master();
        Ok(CutPrepared {
            epoch: self.segment.epoch(),
            segment: Uuid::from_bytes(self.segment.segment_id()),
            restore_epoch: self.segment.restore_epoch(),
            has_all_blocks: self
                .replicas
                .as_ref()
                .is_none_or(|replicas| replicas.can_vote_on_all_blocks()),
        })
    }

    /// Runs `step`, and makes `id` the current cut if it succeeds. If it fails, no cut is in
    /// progress afterwards and no pager remains paused.
    ///
    /// Any other cut is aborted first, since its master must have restarted or been replaced.
    fn join(
        &self,
        control: &mut Control,
        connection: u64,
        id: Uuid,
        step: impl FnOnce() -> Result<(), RequestError>,
    ) -> Result<(), RequestError> {
        if control.is_drained(connection, id) {
            // The master's next message has arrived in time. Extend its deadline, so that the timer
            // doesn't abort the cut just because `step` is slow.
            self.hold.lock().switch_due = Some(Instant::now() + self.time_limit);
        } else {
            self.abort_current(control, "another snapshot was started");
        }
        if let Err(error) = self.check_open().and_then(|()| step()) {
            self.abort_current(control, &error.message);
            return Err(error);
        }
        control.current = Some(Cut {
            id,
            connection,
            ..Cut::default()
        });
        self.master.store(connection, Ordering::Relaxed);
        self.restart_time_limit(id);
        Ok(())
    }

    /// Fails if the memory can't be snapshotted right now.
    fn check_open(&self) -> Result<(), RequestError> {
        if self.segment.is_restoring() {
            return Err(RequestError::new(
                Status::Restoring,
                "a restore is running: the memory is incomplete",
            ));
        }
        if let Some(error) = reason_if_closed(&self.segment) {
            return Err(error);
        }
        if self.stopping.load(Ordering::Relaxed) {
            return Err(RequestError::new(
                Status::Stopping,
                "this server is stopping: the snapshot was not started",
            ));
        }
        Ok(())
    }

    /// Runs a step that recalls dirty blocks from pagers and may pause them. If the step fails, the
    /// pagers are resumed.
    fn recall(&self, step: fn(&Pager) -> Result<(), NotReturned>) -> Result<(), RequestError> {
        let Some(pager) = &self.pager else {
            return Ok(());
        };
        if let Err(error) = step(pager) {
            pager.end_cut();
            return Err(RequestError::new(Status::Busy, error.to_string()));
        }
        Ok(())
    }

    /// Sets a deadline for the master's next message, so that pagers don't stay paused for long.
    fn await_master(&self) {
        self.hold.lock().switch_due = Some(Instant::now() + SWITCH_TIMEOUT.get());
        self.timer.notify_all();
    }

    /// Defers new allocations until the release. Returns a metadata log index that covers every
    /// allocation that we have already submitted. The master waits for the zeroing up to it.
    pub(crate) fn pause(&self, connection: u64, request: &CutPrepare) -> Result<u64, RequestError> {
        let mut control = self.control.lock();
        control.current_mut(connection, request.cut)?;
        self.hold.lock().has_paused_allocations = true;
        self.log.pause_allocations();
        Ok(self.log.applied_index())
    }

    /// Makes writes pause once this cut has used our share of the machine's `budget`.
    pub(crate) fn protect(
        &self,
        connection: u64,
        request: &CutProtect,
        budget: Option<SnapshotBudget>,
    ) -> Result<(), RequestError> {
        let mut control = self.control.lock();
        control.current_mut(connection, request.cut)?;
        if let Some(budget) = &budget {
            self.segment.set_shadow_budget(budget);
        }
        // The timer might be ending a hold, and has then decided that no writer can wait.
        let mut hold = self.hold.lock();
        hold.may_be_last = request.may_be_last;
        self.segment.set_writers_yield(request.may_be_last);
        Ok(())
    }

    /// Reserves the shadow pages that a modifying request needs. If they don't fit, it returns
    /// `None`, and [`CutParticipant::are_writes_paused`] is true until the cut ends.
    #[cold]
    #[inline(never)]
    pub(crate) fn reserve_shadow(&self, request: &Request<'_>) -> Option<ShadowReservation<'_>> {
        let segment = &*self.segment;
        let ranges = request
            .access()
            .writes
            .iter()
            .map(|(addr, len)| addr..addr.saturating_add(len));
        let reservation = if self.replicas.is_some() {
            // Our own blocks don't tell what the other replicas need, so we count all of them.
            segment.reserve_shadow(
                ranges.flat_map(|bytes| bytes.start / BLOCK_SIZE..bytes.end.div_ceil(BLOCK_SIZE)),
            )
        } else {
            let blocks = ranges.flat_map(|bytes| segment.blocks_overlapping(bytes));
            segment.reserve_shadow(blocks.filter(|block| segment.might_need_shadow_page(*block)))
        };
        if reservation.is_none() {
            let mut hold = self.hold.lock();
            // The cut might have just ended. The client then finds no pause, and resends at once.
            if segment.is_shadow_scarce() && hold.writes_paused_at.is_none() {
                hold.writes_paused_at = Some(Instant::now());
                self.timer.notify_all();
                drop(hold);
                tracing::info!("pausing writes, because the snapshot has used its memory budget");
            }
        }
        reservation
    }

    /// Whether the current cut has rejected a write for lack of memory.
    pub(crate) fn are_writes_paused(&self) -> bool {
        self.hold.lock().writes_paused_at.is_some()
    }

    /// Starts the new snapshot epoch, and withholds replies from now on.
    ///
    /// We check for a restore after starting the epoch, and both accesses are SeqCst. If we see no
    /// restore, then any concurrent restore had not written anything when the epoch started, and
    /// none of its writes are in the snapshot.
    pub(crate) fn switch(&self, connection: u64, request: &CutSwitch) -> Result<(), RequestError> {
        let mut control = self.control.lock();
        let cut = control.current_mut(connection, request.cut)?;
        if cut.switched {
            return Err(cut_aborted("this cut has switched already"));
        }
        if !cut.is_prepared {
            return Err(cut_aborted("this cut is not prepared"));
        }
        cut.epoch = request.epoch;
        cut.zeroed = self.segment.applied_index(self.segment.log_id());
        if let Some(replicas) = &self.replicas {
            return self.quiesce(&mut control, replicas, request.epoch);
        }
        let mut hold = self.hold.lock();
        self.segment
            .switch(request.epoch)
            .map_err(|error| cut_aborted(error.to_string()))?;
        // We have switched the segment before setting `hold.since`, but both happen under the lock.
        // A thread that sees in the segment that replies are withheld therefore blocks on the lock
        // first, and then finds `since` set.
        cut.switched = true;
        hold.since = Some(Instant::now());
        hold.timed_out = false;
        self.timer.notify_all();
        drop(hold);
        if self.segment.is_restoring() {
            let reason = "a restore has begun: the memory is incomplete";
            self.abort_current(&mut control, reason);
            return Err(RequestError::new(Status::Restoring, reason));
        }
        Ok(())
    }

    /// The switch step for replicated memory: blocks new operations, and waits for the running ones
    /// to finish. The new snapshot epoch starts later, at the release step.
    fn quiesce(
        &self,
        control: &mut Control,
        replicas: &Replicas,
        epoch: u64,
    ) -> Result<(), RequestError> {
        {
            let mut hold = self.hold.lock();
            hold.since = Some(Instant::now());
            hold.timed_out = false;
            self.timer.notify_all();
        }
        let is_quiet = replicas.quiesce(epoch, self.hold_max / 2);
        let is_held = self.hold.lock().since.is_some();
        let reason = match (is_quiet, is_held, self.segment.is_restoring()) {
            (true, true, false) => {
                if let Some(cut) = &mut control.current {
                    cut.switched = true;
                }
                return Ok(());
            }
            (_, _, true) => "a restore has begun: the memory is incomplete",
            _ => {
                "operations in progress have not ended in time: if that persists, raise \
                  snapshot.hold_max"
            }
        };
        // Resume the replicas explicitly. If the timer ended the hold just before we quiesced them,
        // nothing else would.
        replicas.resume();
        self.abort_current(control, reason);
        Err(cut_aborted(reason))
    }

    /// Reports our positions in the metadata log, and brings any replicas of the requested blocks
    /// up to date, so that the snapshot can copy them from this server. The master requests this
    /// after every server has switched, and before it releases any.
    pub(crate) fn sync(
        &self,
        connection: u64,
        request: &CutSync,
    ) -> Result<CutSynced, RequestError> {
        let mut control = self.control.lock();
        let cut = control.current_mut(connection, request.cut)?;
        if !cut.switched {
            return Err(cut_aborted("this cut has not switched"));
        }
        // Read this first. Syncing a large memory outlasts the pause of allocations, and those that
        // arrive afterwards can't be zeroed before the release.
        let applied = self.log.applied_index();
        if let Some(replicas) = &self.replicas
            && !request.homes.is_empty()
        {
            replicas.sync_for_cut(&request.homes, self.hold_max / 2)?;
        }
        Ok(CutSynced {
            zeroed: cut.zeroed,
            applied,
        })
    }

    /// Stops withholding replies. The master requests this once every server has switched to the
    /// new snapshot epoch.
    pub(crate) fn release(
        &self,
        connection: u64,
        request: &CutRelease,
    ) -> Result<CutReleased, RequestError> {
        let mut control = self.control.lock();
        let cut = control.current_mut(connection, request.cut)?;
        let mut hold = self.hold.lock();
        let held = cut.held.or(hold.since.map(|since| since.elapsed()));
        match held {
            Some(held) if held <= self.hold_max => {
                if self.replicas.is_some() && cut.held.is_none() {
                    let begun = self.segment.switch(cut.epoch);
                    begun.map_err(|error| cut_aborted(error.to_string()))?;
                }
                self.end_hold(&mut hold);
                cut.held = Some(held);
                Ok(CutReleased {
                    held_us: held.as_micros() as u64,
                    is_handle_only: self.replicas.is_none() && !self.segment.has_plain_use(),
                })
            }
            Some(_) => {
                self.time_out_hold(&mut hold);
                Err(cut_aborted(self.hold_message()))
            }
            // Either the hold has timed out and the timer is about to abort the cut, or the cut
            // never switched.
            None => Err(cut_aborted(
                "this cut holds no replies: the hold has timed out, or there was no switch",
            )),
        }
    }

    /// Ends the cut after the snapshot has been copied or has failed, and counts the outcome. If
    /// this server had already aborted the cut, returns the reason as an error, which tells the
    /// master why its copy failed. Otherwise returns for how long writes were paused.
    pub(crate) fn end(&self, connection: u64, request: &CutEnd) -> Result<Duration, RequestError> {
        if request.cut.is_nil()
            && let Some(reason) = &request.failure
        {
            self.counters.failed_outside_cut(reason);
            return Ok(Duration::ZERO);
        }
        let mut control = self.control.lock();
        control.current_mut(connection, request.cut)?;
        let ended = self.finish(&mut control, request.failure.as_deref());
        ended.map_err(|error| RequestError::new(Status::Full, error.to_string()))
    }

    /// Aborts the current cut if it was started over this connection, which has now closed.
    pub(crate) fn connection_closed(&self, connection: u64) {
        // Check this before locking. Recalling blocks for a cut can hold the lock for minutes, and
        // unrelated connections must not wait for that.
        if self.master.load(Ordering::Relaxed) != connection {
            return;
        }
        let mut control = self.control.lock();
        if control
            .current
            .as_ref()
            .is_some_and(|cut| cut.connection == connection)
        {
            self.abort_current(&mut control, "the snapshot master's connection closed");
        }
    }

    /// Aborts the current snapshot cut, if any, and calls `close` before another one can start. If
    /// a step of a cut is executing, we fail instead of waiting, because it can take a long time.
    pub(crate) fn interrupt<E: From<CutBusy>>(
        &self,
        reason: &str,
        close: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let mut control = self.control.try_lock().ok_or(CutBusy)?;
        self.abort_current(&mut control, reason);
        close()
    }

    /// Aborts the current cut, if any, and stops the timer thread.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.abort_current(&mut self.control.lock(), "the server was stopped");
        self.hold.lock().stop = true;
        self.timer.notify_all();
    }

    /// The timer thread's main loop. It releases withheld replies and aborts cuts when they exceed
    /// their deadlines.
    pub(crate) fn run_timer(&self) {
        let mut hold = self.hold.lock();
        while !hold.stop {
            let now = Instant::now();
            if hold.since.is_some_and(|since| now >= since + self.hold_max) {
                self.time_out_hold(&mut hold);
            }
            if let Some(cut) = hold.cut_overdue_to_switch(now) {
                hold.switch_due = Some(now + SWITCH_TIMEOUT.get());
                if let Some(reason) = self.blocked_programs_message() {
                    MutexGuard::unlocked(&mut hold, || {
                        self.abort_overdue(cut, cut_aborted(reason))
                    });
                }
            } else if let Some((cut, reason)) = self.timed_out_cut(&mut hold, now) {
                MutexGuard::unlocked(&mut hold, || self.abort_overdue(cut, reason));
            } else if let Some(deadline) = hold.next_deadline(self.hold_max, self.time_limit) {
                self.timer.wait_until(&mut hold, deadline);
            } else {
                self.timer.wait(&mut hold);
            }
        }
    }

    /// Returns the current cut and the reason to abort it, if it has withheld replies for too long
    /// or made no progress. Clears `hold.timed_out`.
    fn timed_out_cut(&self, hold: &mut Hold, now: Instant) -> Option<(Uuid, RequestError)> {
        let has_hold_timed_out = std::mem::take(&mut hold.timed_out);
        let (cut, renewed_at) = hold.renewed?;
        if has_hold_timed_out {
            Some((cut, cut_aborted(self.hold_message())))
        } else if now >= renewed_at + self.time_limit {
            Some((cut, cut_aborted(self.time_limit_message())))
        } else if hold
            .pause_deadline()
            .is_some_and(|deadline| now >= deadline)
        {
            let message = format!(
                "the snapshot made no progress for {:?} while writes were waiting for it: check \
                 the disk of the snapshot folder",
                STALLED_PAUSE_TIMEOUT.get()
            );
            Some((cut, RequestError::new(Status::LocalIo, message)))
        } else {
            None
        }
    }

    /// Aborts a cut that has missed a deadline, unless it has ended in the meantime. A newer cut is
    /// not affected.
    fn abort_overdue(&self, cut: Uuid, reason: RequestError) {
        let mut control = self.control.lock();
        if control
            .current
            .as_ref()
            .is_some_and(|current| current.id == cut)
        {
            self.abort_current(&mut control, &reason.message);
            control.lost = Some((cut, reason));
        }
    }

    fn abort_current(&self, control: &mut Control, reason: &str) {
        if let Some(cut) = &control.current {
            control.lost = Some((cut.id, cut_aborted(reason)));
            // `finish` has logged the error, and the snapshot has already failed anyway.
            let _ = self.finish(control, Some(reason));
        }
    }

    /// Ends the current cut: releases any withheld replies, tells writers to stop saving old block
    /// contents in shadow pages, and frees those pages. Returns for how long writes were paused.
    fn finish(&self, control: &mut Control, failure: Option<&str>) -> Result<Duration, ShmError> {
        control.current = None;
        let mut hold = self.hold.lock();
        self.end_hold(&mut hold);
        hold.timed_out = false;
        hold.renewed = None;
        let resumer = hold.resumer.take();
        drop(hold);
        let ended = self.segment.end_cut();
        self.segment.set_writers_yield(false);
        self.segment.clear_shadow_budget();
        let paused_at = self.hold.lock().writes_paused_at.take();
        if let Some(resumer) = resumer {
            // It must not resume what the next cut pauses. A panic has already been reported.
            let _ = resumer.join();
        }
        if let Err(error) = &ended {
            tracing::warn!(%error, "cut ended early");
        }
        self.counters.cut_ended(failure);
        match failure {
            None => tracing::debug!("cut ended"),
            Some(reason) => tracing::warn!(reason, "cut aborted"),
        }
        ended?;
        Ok(paused_at.map_or(Duration::ZERO, |at| at.elapsed()))
    }

    /// Holds the control lock, to simulate a cut that takes a long time to end.
    #[cfg(test)]
    pub(crate) fn keep_busy(&self) -> impl Sized + '_ {
        self.control.lock()
    }

    fn time_out_hold(&self, hold: &mut Hold) {
        // If the hold has already ended, do nothing. The next cut might be under way by now, and we
        // must not abort it.
        if hold.since.is_some() {
            hold.timed_out = true;
            self.end_hold(hold);
            self.timer.notify_all();
        }
    }

    fn end_hold(&self, hold: &mut Hold) {
        let quiesced = hold.since.and(self.replicas.clone());
        let paused = hold.switch_due.take().and(self.pager.clone());
        if let Some(since) = hold.since.take() {
            self.counters.add_hold(since.elapsed());
            self.segment.release(self.segment.held());
            self.released.notify_all();
        }
        if std::mem::take(&mut hold.has_paused_allocations) {
            self.log.resume_allocations();
        }
        if let Some(replicas) = quiesced {
            self.resume_writers(hold, move || replicas.resume());
        } else if let Some(pager) = paused {
            self.resume_writers(hold, move || pager.end_cut());
        }
    }

    /// Runs `resume`, which executes deferred writes or needs the locks of other writers. In a
    /// job's last cut that can block until we end the cut, so it gets its own thread. Without a
    /// thread, such writes abort the cut instead of waiting.
    fn resume_writers(&self, hold: &mut Hold, resume: impl FnOnce() + Clone + Send + 'static) {
        if self.segment.writers_yield()
            && let Ok(resumer) = threads::spawn("resume", Box::new(resume.clone()))
        {
            hold.resumer = Some(resumer);
            return;
        }
        self.segment.set_writers_yield(false);
        resume();
    }

    fn hold_message(&self) -> String {
        format!(
            "replies were withheld for {:?}, the maximum: a server, the master or the network was \
             too slow; if that persists, raise snapshot.hold_max",
            self.hold_max
        )
    }

    /// Returns the reason to abort a cut whose switch is overdue, or `None` if no program is
    /// waiting for it.
    fn blocked_programs_message(&self) -> Option<String> {
        if !self.pager.as_ref()?.is_cut_awaited() {
            return None;
        }
        Some(format!(
            "programs that map the memory have waited {:?} for the switch",
            SWITCH_TIMEOUT.get()
        ))
    }

    fn time_limit_message(&self) -> String {
        format!("the snapshot made no progress for {:?}", self.time_limit)
    }
}

impl Hold {
    /// Returns the current cut if the master should have switched it by now, but hasn't.
    fn cut_overdue_to_switch(&self, now: Instant) -> Option<Uuid> {
        let (cut, _) = self.renewed?;
        let is_overdue = self.since.is_none() && now >= self.switch_due?;
        is_overdue.then_some(cut)
    }

    /// Returns when paused writes have waited long enough for a snapshot that makes no progress.
    fn pause_deadline(&self) -> Option<Instant> {
        if self.may_be_last {
            return None;
        }
        let (_, renewed_at) = self.renewed?;
        Some(renewed_at.max(self.writes_paused_at?) + STALLED_PAUSE_TIMEOUT.get())
    }

    /// Returns when the timer thread must next wake up.
    fn next_deadline(&self, hold_max: Duration, time_limit: Duration) -> Option<Instant> {
        let step_deadline = match self.since {
            Some(since) => Some(since + hold_max),
            None => self.switch_due,
        };
        let cut_deadline = self.renewed.map(|(_, at)| at + time_limit);
        [step_deadline, cut_deadline, self.pause_deadline()]
            .into_iter()
            .flatten()
            .min()
    }
}

impl Control {
    /// Whether this cut is in progress on this connection, and has completed the drain step but not
    /// yet the prepare step.
    fn is_drained(&self, connection: u64, id: Uuid) -> bool {
        self.current
            .as_ref()
            .is_some_and(|cut| cut.id == id && cut.connection == connection && !cut.is_prepared)
    }

    /// Returns the current cut if it has this ID and was started on this connection. If we have
    /// aborted that cut, the error contains the reason.
    fn current_mut(&mut self, connection: u64, id: Uuid) -> Result<&mut Cut, RequestError> {
        match (&mut self.current, &self.lost) {
            (Some(cut), _) if cut.id == id && cut.connection == connection => Ok(cut),
            (_, Some((lost, reason))) if *lost == id => {
                Err(RequestError::new(reason.status, reason.message.clone()))
            }
            _ => Err(cut_aborted(format!("cut {id} is not in progress here"))),
        }
    }
}

fn cut_aborted(message: impl Into<String>) -> RequestError {
    RequestError::new(Status::CutAborted, message)
}

#[cfg(test)]
mod tests {
    use mcomp_test_support::wait::TIMEOUT;

    use super::*;
    use crate::test_support::Scratch;

    const MASTER: u64 = 1;

    fn cuts(scratch: &Scratch) -> Arc<CutParticipant> {
        CutParticipant::new(
            Arc::clone(&scratch.segment),
            None,
            None,
            Arc::default(),
            LogControl::without_driver(),
            TIMEOUT,
            TIMEOUT,
        )
    }

    fn prepare(cuts: &CutParticipant, id: u128) -> CutSwitch {
        let cut = Uuid::from_u128(id);
        let prepared = cuts
            .prepare(MASTER, &CutPrepare { cut }, |_| false)
            .unwrap();
        CutSwitch {
            cut,
            epoch: prepared.epoch + 1,
        }
    }

    #[test]
    fn a_restore_after_prepare_aborts_the_cut() {
        let scratch = Scratch::new();
        let cuts = cuts(&scratch);
        let switch = prepare(&cuts, 1);
        scratch.segment.set_restoring(true);
        let error = cuts.switch(MASTER, &switch).unwrap_err();
        assert_eq!(error.status, Status::Restoring, "{}", error.message);
        assert!(!scratch.segment.is_cutting() && scratch.segment.held() == 0);
        assert!(
            cuts.release(MASTER, &CutRelease { cut: switch.cut })
                .is_err()
        );
    }

    /// After a second hold, which may have timed out, a released cut would no longer be exact.
    #[test]
    fn a_cut_switches_once() {
        let scratch = Scratch::new();
        let cuts = cuts(&scratch);
        let switch = prepare(&cuts, 1);
        cuts.switch(MASTER, &switch).unwrap();
        cuts.release(MASTER, &CutRelease { cut: switch.cut })
            .unwrap();
        let again = CutSwitch {
            epoch: switch.epoch + 1,
            ..switch
        };
        assert_eq!(
            cuts.switch(MASTER, &again).unwrap_err().status,
            Status::CutAborted
        );
        assert_eq!(scratch.segment.held(), 0);
    }

    #[test]
    fn the_timeout_of_a_cut_does_not_end_the_next_one() {
        let scratch = Scratch::new();
        let cuts = cuts(&scratch);
        let first = prepare(&cuts, 1);
        let second = prepare(&cuts, 2);
        cuts.abort_overdue(
            first.cut,
            cut_aborted("timed out just before the second one began"),
        );
        cuts.switch(MASTER, &second).unwrap();
        cuts.abort_overdue(second.cut, cut_aborted("timed out"));
        assert_eq!(
            cuts.release(MASTER, &CutRelease { cut: second.cut })
                .unwrap_err()
                .status,
            Status::CutAborted
        );
    }

    #[test]
    fn a_drained_cut_switches_only_after_its_preparation() {
        let scratch = Scratch::new();
        let cuts = cuts(&scratch);
        let cut = Uuid::from_u128(1);
        for _ in 0..2 {
            cuts.drain(MASTER, &CutPrepare { cut }).unwrap();
        }
        assert_eq!(
            cuts.switch(MASTER, &CutSwitch { cut, epoch: 9 })
                .unwrap_err()
                .status,
            Status::CutAborted
        );
        cuts.switch(MASTER, &prepare(&cuts, 1)).unwrap();
        assert_eq!(
            cuts.counters.cuts(),
            [("ok", 0), ("aborted", 0)],
            "all steps belong to one cut"
        );
    }

    #[test]
    fn only_a_last_save_keeps_writes_paused_without_progress() {
        let began = Instant::now();
        let later = began + Duration::from_secs(90);
        let mut hold = Hold {
            renewed: Some((Uuid::nil(), began)),
            ..Hold::default()
        };
        assert_eq!(hold.pause_deadline(), None, "nobody is waiting");
        for (renewed_at, paused_at) in [(began, later), (later, began)] {
            hold.renewed = Some((Uuid::nil(), renewed_at));
            hold.writes_paused_at = Some(paused_at);
            assert_eq!(
                hold.pause_deadline(),
                Some(later + STALLED_PAUSE_TIMEOUT.get())
            );
        }
        hold.may_be_last = true;
        assert_eq!(hold.pause_deadline(), None);
    }

    #[test]
    fn a_stopping_server_prepares_no_cut() {
        let scratch = Scratch::new();
        let cuts = cuts(&scratch);
        cuts.stop();
        let error = cuts
            .prepare(
                MASTER,
                &CutPrepare {
                    cut: Uuid::from_u128(1),
                },
                |_| false,
            )
            .unwrap_err();
        assert_eq!(error.status, Status::Stopping, "{}", error.message);
    }
}
