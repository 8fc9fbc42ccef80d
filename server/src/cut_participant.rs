//! This server's part of a cut across the cluster.
//!
//! The master *prepares* every server. Then it *switches* every server: from then on, writes belong
//! to the new epoch, and the server withholds replies. Once all servers have switched, the master
//! *releases* them. So no client can see a write that is missing in the snapshot, and then make one
//! that is in it. The snapshot is the memory at one instant of real time.
//!
//! Before that, the master may let every server *drain* its pagers. Pagers with many stores wait
//! from then on, and all others only from the preparation.
//!
//! Writers never wait for a dead master. A hold ends by itself after `hold_max`. A cut ends when
//! its connection closes or its time is up. In both cases the snapshot has failed. The master
//! learns this from the reply to its next message.
//!
//! The metadata continues during a cut. The server only notes its positions in the log
//! ([`CutLog`]), from which the master finds the allocations of the cut.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mcomp_pager::{NotReturned, Pager};
use mcomp_shm::{Segment, ShmError, mutant};
use mcomp_wire::Status;
use mcomp_wire::control::{
    CutEnd, CutLog, CutPrepare, CutPrepared, CutRelease, CutReleased, CutSwitch, CutSync,
};
use parking_lot::{Condvar, Mutex};
use uuid::Uuid;

use crate::counters::LiveCounters;
use crate::memory::RequestError;
use crate::replica::Replicas;
use crate::restore::reason_if_closed;

/// Time from the drain or the preparation to the master's next message, if programs that map the
/// memory wait meanwhile.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

/// A cut cannot be interrupted right now, because one of its steps is executing.
#[derive(Debug, thiserror::Error)]
#[error("a snapshot is being prepared")]
pub(crate) struct CutBusy;

/// Cuts of a server, one at a time.
#[derive(Debug)]
pub(crate) struct CutParticipant {
    segment: Arc<Segment>,
    /// Set if blocks are replicated. A cut then quiesces them instead of withholding replies.
    replicas: Option<Arc<Replicas>>,
    /// Set otherwise. Programs of other machines cannot store from the drain or the preparation
    /// until the release.
    pager: Option<Arc<Pager>>,
    counters: Arc<LiveCounters>,
    /// The last applied entry of the metadata.
    log_index: Arc<AtomicU64>,
    hold_max: Duration,
    time_limit: Duration,
    /// Guards the cut in progress. Taken before `hold` and the locks of `Replicas`. Held while
    /// shadow pages are freed, while replicated blocks become quiet, and while pagers return
    /// blocks. So data requests never take it.
    control: Mutex<Control>,
    /// Guards the hold. Taken before the locks of `Replicas`; never held across anything slow.
    hold: Mutex<Hold>,
    /// Connection that has begun the last cut. Relaxed: only the thread of that connection must
    /// find its own number.
    master: AtomicU64,
    /// Whether the server is stopping. No cut begins then. Relaxed: a flag that is read again soon.
    stopping: AtomicBool,
    /// Signalled when a hold ends.
    released: Condvar,
    /// Signalled when a deadline is set or removed.
    timer: Condvar,
}

#[derive(Debug, Default)]
struct Control {
    current: Option<Cut>,
    /// The last cut that this server has ended, and the reason.
    lost: Option<(Uuid, String)>,
}

#[derive(Debug, Default)]
struct Cut {
    id: Uuid,
    /// Connection of the master. Only messages over it continue the cut.
    connection: u64,
    /// Whether all stores of pagers are here. False after the drain alone.
    is_prepared: bool,
    /// Whether the switch was done. It is done once.
    switched: bool,
    /// Epoch that begins with the switch, or for replicated memory with the release.
    epoch: u64,
    /// Duration of the hold. Set by the release.
    held: Option<Duration>,
    /// Positions in the log that were noted so far.
    log: CutLog,
    /// Whether replicated blocks were updated. The positions are final then.
    is_synced: bool,
}

#[derive(Debug, Default)]
struct Hold {
    since: Option<Instant>,
    /// Whether the last hold has timed out. The timer then ends the cut.
    timed_out: bool,
    /// The cut in progress and its deadline.
    cut_ends: Option<(Uuid, Instant)>,
    /// Time at which a cut before its switch ends if there are pagers. Set as long as pagers may be
    /// paused.
    switch_due: Option<Instant>,
    stop: bool,
}

impl CutParticipant {
    pub(crate) fn new(
        segment: Arc<Segment>,
        replicas: Option<Arc<Replicas>>,
        pager: Option<Arc<Pager>>,
        counters: Arc<LiveCounters>,
        log_index: Arc<AtomicU64>,
        hold_max: Duration,
        time_limit: Duration,
    ) -> Arc<CutParticipant> {
        let control = Mutex::default();
        let hold = Mutex::default();
        let released = Condvar::new();
        let timer = Condvar::new();
        let stopping = AtomicBool::new(false);
        Arc::new(CutParticipant {
            segment,
            replicas,
            pager,
            counters,
            log_index,
            hold_max,
            time_limit,
            control,
            hold,
            master: AtomicU64::new(0),
            stopping,
            released,
            timer,
        })
    }

    /// Waits for the end of a hold. Called before replies to data requests are sent.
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
            // The timer ends an overdue hold. So does each waiting thread, because a starved timer
            // must not block writers.
            if self
                .released
                .wait_until(&mut hold, since + self.hold_max)
                .timed_out()
            {
                self.time_out_hold(&mut hold);
            }
        }
    }

    /// Joins the cut, and fetches most stores of pagers. A repetition only renews the time for the
    /// next message.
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

    /// Joins the cut, and fetches all stores of programs.
    pub(crate) fn prepare(
        &self,
        connection: u64,
        request: &CutPrepare,
    ) -> Result<CutPrepared, RequestError> {
        // This sends requests to other servers and may take long, so it happens without the lock.
        if let Some(replicas) = &self.replicas {
            replicas.sync_before_cut(|| self.stopping.load(Ordering::Relaxed));
        }
        let mut control = self.control.lock();
        self.join(&mut control, connection, request.cut, || {
            // Programs store to few of these blocks again before the switch, so that is short.
            self.segment
                .take_back_all()
                .map_err(|error| RequestError::new(Status::Busy, error.to_string()))?;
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
            is_whole: self
                .replicas
                .as_ref()
                .is_none_or(|replicas| replicas.is_whole()),
        })
    }

    /// Makes the cut `id` the current one, if `step` succeeds. Otherwise no cut is in progress, and
    /// no pager is paused.
    ///
    /// Any other cut ends first: its master has restarted, or another one has taken over.
    fn join(
        &self,
        control: &mut Control,
        connection: u64,
        id: Uuid,
        step: impl FnOnce() -> Result<(), RequestError>,
    ) -> Result<(), RequestError> {
        if control.is_drained(connection, id) {
            // The master has sent its next message, however long the step takes.
            self.hold.lock().switch_due = Some(Instant::now() + self.time_limit);
        } else {
            self.end_current(control, "another snapshot was started");
        }
        if let Err(error) = self.check_open().and_then(|()| step()) {
            self.end_current(control, &error.message);
            return Err(error);
        }
        control.current = Some(Cut {
            id,
            connection,
            ..Cut::default()
        });
        self.master.store(connection, Ordering::Relaxed);
        self.hold.lock().cut_ends = Some((id, Instant::now() + self.time_limit));
        Ok(())
    }

    /// Fails if the memory cannot be saved now.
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

    /// Runs a step that may pause pagers. They continue after an error.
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

    /// Limits the time for which pagers wait for the next message of the master.
    fn await_master(&self) {
        self.hold.lock().switch_due = Some(Instant::now() + SWITCH_TIMEOUT);
        self.timer.notify_all();
    }

    /// Begins the new epoch. From now on replies are withheld.
    ///
    /// The gate of a restore is read after the epoch has begun, and both accesses are SeqCst. So a
    /// restore that is not seen here has not written yet, and none of it is in the snapshot.
    pub(crate) fn switch(&self, connection: u64, request: &CutSwitch) -> Result<(), RequestError> {
        let mut control = self.control.lock();
        let cut = control.current_mut(connection, request.cut)?;
        if cut.switched {
            return Err(RequestError::new(
                Status::CutAborted,
                "this cut has switched already",
            ));
        }
        if !cut.is_prepared {
            return Err(RequestError::new(
                Status::CutAborted,
                "this cut is not prepared",
            ));
        }
        cut.epoch = request.epoch;
        cut.log.ready = self.segment.applied_index(self.segment.log_id());
        if let Some(replicas) = &self.replicas {
            return self.quiesce(&mut control, replicas, request.epoch);
        }
        let mut hold = self.hold.lock();
        self.segment
            .switch(request.epoch)
            .map_err(|error| RequestError::new(Status::CutAborted, error.to_string()))?;
        // The segment is switched first, under this lock. A thread that sees the hold there waits
        // for the lock, and then for the release.
        self.note_switch(cut);
        hold.since = Some(Instant::now());
        hold.timed_out = false;
        self.timer.notify_all();
        drop(hold);
        if self.segment.is_restoring() {
            let reason = "a restore has begun: the memory is incomplete";
            self.end_current(&mut control, reason);
            return Err(RequestError::new(Status::Restoring, reason));
        }
        Ok(())
    }

    /// Switches replicated memory: no operation begins from now on. The epoch begins with the
    /// release.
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
                    self.note_switch(cut);
                }
                return Ok(());
            }
            (_, _, true) => "a restore has begun: the memory is incomplete",
            _ => "operations in progress have not ended in time",
        };
        // The timer may have ended the hold before the replicas were quiesced, so they must resume
        // here.
        replicas.resume();
        self.end_current(control, reason);
        Err(RequestError::new(Status::CutAborted, reason))
    }

    fn note_switch(&self, cut: &mut Cut) {
        cut.switched = true;
        cut.log.first = self.log_index.load(Ordering::SeqCst);
    }

    /// Updates this server's replicas of the blocks that will be copied from it. Every server has
    /// switched.
    pub(crate) fn sync(&self, connection: u64, request: &CutSync) -> Result<(), RequestError> {
        let mut control = self.control.lock();
        let cut = control.current_mut(connection, request.cut)?;
        // All servers have switched and none has released, so one position serves as both ends.
        let index = self.log_index.load(Ordering::SeqCst);
        cut.log.first = index;
        cut.log.last = index;
        cut.is_synced = true;
        match (&self.replicas, cut.switched) {
            (Some(replicas), true) => replicas.sync_for_cut(&request.homes, self.hold_max / 2),
            (None, _) => Err(RequestError::new(
                Status::UnknownKind,
                "the blocks of this server are not replicated",
            )),
            (_, false) => Err(RequestError::new(
                Status::CutAborted,
                "this cut has not switched",
            )),
        }
    }

    /// Ends the hold, because every server has switched.
    pub(crate) fn release(
        &self,
        connection: u64,
        request: &CutRelease,
    ) -> Result<CutReleased, RequestError> {
        let mut control = self.control.lock();
        let cut = control.current_mut(connection, request.cut)?;
        if !cut.is_synced {
            cut.log.last = self.log_index.load(Ordering::SeqCst);
        }
        let mut hold = self.hold.lock();
        let held = cut.held.or(hold.since.map(|since| since.elapsed()));
        match held {
            Some(held) if held <= self.hold_max => {
                if self.replicas.is_some() && cut.held.is_none() {
                    let begun = self.segment.switch(cut.epoch);
                    begun.map_err(|error| {
                        RequestError::new(Status::CutAborted, error.to_string())
                    })?;
                }
                self.end_hold(&mut hold);
                cut.held = Some(held);
                Ok(CutReleased {
                    held_us: held.as_micros() as u64,
                    log: cut.log,
                })
            }
            Some(_) => {
                self.time_out_hold(&mut hold);
                Err(RequestError::new(Status::CutAborted, self.hold_message()))
            }
            // The hold has timed out and the timer is about to end the cut, or there never was a
            // switch.
            None => Err(RequestError::new(
                Status::CutAborted,
                "this cut holds no replies: the hold has timed out, or there was no switch",
            )),
        }
    }

    /// Ends the cut and counts it. Fails if this server has given the cut up, because that explains
    /// the failure of the copy.
    pub(crate) fn end(&self, connection: u64, request: &CutEnd) -> Result<(), RequestError> {
        if request.cut.is_nil()
            && let Some(reason) = &request.failure
        {
            self.counters.failed_outside_cut(reason);
            return Ok(());
        }
        let mut control = self.control.lock();
        control.current_mut(connection, request.cut)?;
        let ended = self.finish(&mut control, request.failure.as_deref());
        ended.map_err(|error| RequestError::new(Status::Full, error.to_string()))
    }

    /// Ends the cut that was begun on a closed connection.
    pub(crate) fn connection_closed(&self, connection: u64) {
        // Other connections must not wait for a drain, which may take minutes.
        if self.master.load(Ordering::Relaxed) != connection {
            return;
        }
        let mut control = self.control.lock();
        if control
            .current
            .as_ref()
            .is_some_and(|cut| cut.connection == connection)
        {
            self.end_current(&mut control, "the snapshot master's connection closed");
        }
    }

    /// Ends the cut in progress, and calls `close` before another one can begin. Fails during a
    /// step of a cut, which may take long.
    pub(crate) fn interrupt<E: From<CutBusy>>(
        &self,
        reason: &str,
        close: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let mut control = self.control.try_lock().ok_or(CutBusy)?;
        self.end_current(&mut control, reason);
        close()
    }

    /// Ends the cut in progress and the timer.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.end_current(&mut self.control.lock(), "the server was stopped");
        self.hold.lock().stop = true;
        self.timer.notify_all();
    }

    /// Main function of the timer's thread, which ends holds and cuts that last too long.
    pub(crate) fn run_timer(&self) {
        let mut hold = self.hold.lock();
        while !hold.stop {
            let now = Instant::now();
            if hold.since.is_some_and(|since| now >= since + self.hold_max) {
                self.time_out_hold(&mut hold);
            }
            if hold.since.is_none()
                && hold.switch_due.is_some_and(|due| now >= due)
                && let Some((cut, _)) = hold.cut_ends
            {
                hold.switch_due = Some(now + SWITCH_TIMEOUT);
                if self
                    .pager
                    .as_ref()
                    .is_some_and(|pager| pager.is_cut_awaited())
                {
                    let reason = format!(
                        "programs that map the memory have waited {SWITCH_TIMEOUT:?} for the \
                         switch"
                    );
                    parking_lot::MutexGuard::unlocked(&mut hold, || self.end_overdue(cut, &reason));
                }
                continue;
            }
            let timed_out = std::mem::take(&mut hold.timed_out);
            if let Some((cut, ends)) = hold.cut_ends
                && (timed_out || now >= ends)
            {
                let reason = if timed_out {
                    self.hold_message()
                } else {
                    self.time_limit_message()
                };
                parking_lot::MutexGuard::unlocked(&mut hold, || self.end_overdue(cut, &reason));
                continue;
            }
            let hold_ends = hold
                .since
                .map(|since| since + self.hold_max)
                .or(hold.switch_due);
            let cut_ends = hold.cut_ends.map(|(_, ends)| ends);
            match [hold_ends, cut_ends].into_iter().flatten().min() {
                Some(next) => drop(self.timer.wait_until(&mut hold, next)),
                None => self.timer.wait(&mut hold),
            }
        }
    }

    /// Ends the overdue cut, unless it is over by now. A newer cut is not affected.
    fn end_overdue(&self, cut: Uuid, reason: &str) {
        let mut control = self.control.lock();
        if control
            .current
            .as_ref()
            .is_some_and(|current| current.id == cut)
        {
            self.end_current(&mut control, reason);
        }
    }

    fn end_current(&self, control: &mut Control, reason: &str) {
        if let Some(cut) = &control.current {
            control.lost = Some((cut.id, reason.to_owned()));
            // The error is logged, and the snapshot has failed for another reason.
            let _ = self.finish(control, Some(reason));
        }
    }

    /// Ends the cut in progress: replies are released, writers stop saving shadow pages, and their
    /// memory is freed.
    fn finish(&self, control: &mut Control, failure: Option<&str>) -> Result<(), ShmError> {
        control.current = None;
        let mut hold = self.hold.lock();
        self.end_hold(&mut hold);
        hold.timed_out = false;
        hold.cut_ends = None;
        drop(hold);
        let ended = self.segment.end_cut();
        if let Err(error) = &ended {
            tracing::warn!(%error, "cut ended early");
        }
        self.counters.cut_ended(failure);
        match failure {
            None => tracing::debug!("cut ended"),
            Some(reason) => tracing::warn!(reason, "cut aborted"),
        }
        ended
    }

    /// Simulates a long wait for the end of a cut.
    #[cfg(test)]
    pub(crate) fn keep_busy(&self) -> impl Sized + '_ {
        self.control.lock()
    }

    fn time_out_hold(&self, hold: &mut Hold) {
        // Otherwise the hold has ended meanwhile, and the next cut may be prepared.
        if hold.since.is_some() {
            hold.timed_out = true;
            self.end_hold(hold);
            self.timer.notify_all();
        }
    }

    fn end_hold(&self, hold: &mut Hold) {
        if let Some(since) = hold.since.take() {
            self.counters.add_hold(since.elapsed());
            self.segment.release(self.segment.held());
            if let Some(replicas) = &self.replicas {
                replicas.resume();
            }
            self.released.notify_all();
        }
        let may_have_paused_pagers = hold.switch_due.take().is_some();
        if may_have_paused_pagers && let Some(pager) = &self.pager {
            pager.end_cut();
        }
    }

    fn hold_message(&self) -> String {
        format!(
            "replies were withheld for {:?}, the maximum: a server or the master was too slow",
            self.hold_max
        )
    }

    fn time_limit_message(&self) -> String {
        format!("the snapshot was not complete after {:?}", self.time_limit)
    }
}

impl Control {
    /// Whether this cut is in progress on this connection, and is not prepared yet.
    fn is_drained(&self, connection: u64, id: Uuid) -> bool {
        self.current
            .as_ref()
            .is_some_and(|cut| cut.id == id && cut.connection == connection && !cut.is_prepared)
    }

    /// Returns the cut in progress, if it has this id and was begun on this connection.
    fn current_mut(&mut self, connection: u64, id: Uuid) -> Result<&mut Cut, RequestError> {
        match (&mut self.current, &self.lost) {
            (Some(cut), _) if cut.id == id && cut.connection == connection => Ok(cut),
            (_, Some((lost, reason))) if *lost == id => {
                Err(RequestError::new(Status::CutAborted, reason.clone()))
            }
            _ => Err(RequestError::new(
                Status::CutAborted,
                format!("cut {id} is not in progress here"),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{DEADLOCK, Scratch};

    const MASTER: u64 = 1;

    fn cuts(scratch: &Scratch) -> Arc<CutParticipant> {
        CutParticipant::new(
            Arc::clone(&scratch.segment),
            None,
            None,
            Arc::default(),
            Arc::default(),
            DEADLOCK,
            DEADLOCK,
        )
    }

    fn prepare(cuts: &CutParticipant, id: u128) -> CutSwitch {
        let cut = Uuid::from_u128(id);
        let prepared = cuts.prepare(MASTER, &CutPrepare { cut }).unwrap();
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
        cuts.end_overdue(first.cut, "timed out just before the second one began");
        cuts.switch(MASTER, &second).unwrap();
        cuts.end_overdue(second.cut, "timed out");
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
            )
            .unwrap_err();
        assert_eq!(error.status, Status::Stopping, "{}", error.message);
    }
}
