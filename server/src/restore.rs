//! This server's part in restoring a snapshot. Other clients never see a half-restored memory.
//!
//! From the beginning of a restore to its end, the memory is closed to all connections except the
//! restoring one and those that have joined it. That state, the *gate*, is stored in the segment.
//! After an interrupted restore, the memory therefore stays closed, even across server restarts,
//! until another restore completes.
//! A completed restore raises the *restore epoch*, and requests that carry an older epoch are
//! rejected.
//!
//! A restore can be aborted as long as it hasn't attempted any write. The memory then reopens with
//! its old epoch. This happens on request, when the restoring connection closes, or when the server
//! restarts.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_pager::{Need, NotReturned, Pager};
use mcomp_shm::{BlockUse, MemoryState, Segment, Span};
use mcomp_wire::control::{RestoreAbort, RestoreBegin, RestoreEnd, RestoreReserve};
use mcomp_wire::{BLOCK_SIZE, Remedy, Status, limits};
use parking_lot::Mutex;
use rangemap::RangeSet;
use uuid::Uuid;

use crate::connections::Connections;
use crate::memory::RequestError;
use crate::move_state::moved;
use crate::reservations::{Owner, Reservations};

/// How many lease periods a remote pager can delay the revocation of its mappings. It can take one
/// period to reply, and if it stops responding, another for its lease to expire.
const REVOCATION_LEASES: u32 = 2;

/// The number of blocks that we recall from pagers at a time (4 MiB).
const RECALL_BLOCKS: u64 = 1024;

/// Tracks the restore in progress on this server, if any.
#[derive(Debug)]
pub(crate) struct Restores {
    segment: Arc<Segment>,
    connections: Arc<Connections>,
    pager: Option<Arc<Pager>>,
    reservations: Option<Arc<Reservations>>,
    /// The restore in progress. No other lock is acquired while this one is held. A request that
    /// finds the memory closed acquires it, so never hold it while waiting for requests to finish.
    current: Mutex<Option<RunningRestore>>,
}

#[derive(Debug)]
struct RunningRestore {
    restore: Uuid,
    /// The ID of the connection that is performing the restore.
    owner: u64,
    /// The other open connections that are allowed to write.
    loaders: HashSet<u64>,
    /// Whether the restore is about to end, so that no loader can join anymore.
    is_ending: bool,
    /// Whether we have admitted the restore's first write.
    is_writing: bool,
    /// The blocks of an on-demand segment that will get data outside of all allocations.
    plain: RangeSet<u64>,
}

impl Restores {
    pub(crate) fn new(
        segment: Arc<Segment>,
        connections: Arc<Connections>,
        pager: Option<Arc<Pager>>,
        reservations: Option<Arc<Reservations>>,
    ) -> Restores {
        if segment.is_closed_unchanged() {
            segment.set_restoring(false);
            tracing::warn!(
                "a restore had written nothing when the last server ended: the memory is open \
                 again"
            );
        }
        Restores {
            segment,
            connections,
            pager,
            reservations,
            current: Mutex::default(),
        }
    }

    /// Starts a restore: closes the memory to all connections except `connection`, and waits for
    /// their running requests to finish. `restore_epoch` comes from the request's header, and must
    /// be current.
    pub(crate) fn begin(
        &self,
        connection: u64,
        restore_epoch: u64,
        request: &RestoreBegin,
    ) -> Result<(), RequestError> {
        // Check now that we will be able to revoke all mappings. Finding out at our first write
        // would be too late, because other servers may have overwritten their memory by then.
        if let Some(pager) = &self.pager
            && let Err(error) = pager.check_revocable()
        {
            return Err(RequestError::new(Status::Busy, error.to_string()));
        }
        {
            let mut current = self.current.lock();
            if current
                .as_ref()
                .is_some_and(|other| other.owner != connection)
            {
                return Err(RequestError::new(
                    Status::Busy,
                    "another restore is running",
                ));
            }
            self.check_epoch(restore_epoch)?;
            *current = Some(RunningRestore {
                restore: request.restore,
                owner: connection,
                loaders: HashSet::new(),
                is_ending: false,
                is_writing: false,
                plain: RangeSet::new(),
            });
            if !self.segment.is_restoring() {
                self.segment.close_unchanged();
            }
            // A move can't close memory that is already closed for a restore. If the move got there
            // first, we back off instead, so at most one of the two proceeds.
            if self.segment.is_closed_by_move() && self.segment.is_closed_unchanged() {
                self.reopen(&mut current);
                return Err(moved());
            }
        }
        self.connections.wait_for_requests(connection);
        if let Some(reservations) = &self.reservations {
            reservations.forget_earlier_restore();
        }
        tracing::info!(restore = %request.restore, "restore begins");
        Ok(())
    }

    /// Fails unless this restore is in progress on this connection.
    pub(crate) fn check(&self, connection: u64, restore: Uuid) -> Result<(), RequestError> {
        find(&mut self.current.lock(), connection, restore).map(drop)
    }

    /// Lets `connection` write on behalf of a restore that has already begun to write.
    pub(crate) fn join(&self, connection: u64, request: &RestoreBegin) -> Result<(), RequestError> {
        if let Some(current) = &mut *self.current.lock()
            && current.restore == request.restore
            && !current.is_ending
            && !self.segment.is_closed_unchanged()
        {
            current.loaders.insert(connection);
            return Ok(());
        }
        let message = format!("restore {} is not writing to this server", request.restore);
        Err(RequestError::new(Status::Malformed, message))
    }

    /// Reserves on-demand memory for the restore's writes. That changes no byte, and the memory is
    /// released again if the restore is aborted.
    pub(crate) fn reserve(
        &self,
        connection: u64,
        request: &RestoreReserve,
    ) -> Result<(), RequestError> {
        self.check(connection, request.restore)?;
        self.reservations()?
            .reserve(&request.ranges, Owner::Restore)?;
        if request.is_plain
            && let Some(running) = &mut *self.current.lock()
        {
            for bytes in &request.ranges {
                let blocks = self.segment.blocks_overlapping(bytes.clone());
                if !blocks.is_empty() {
                    running.plain.insert(blocks);
                }
            }
        }
        Ok(())
    }

    /// Returns the first few address ranges that have memory, beginning at the address `from`.
    pub(crate) fn reserved_ranges(&self, from: u64) -> Result<Vec<Range<u64>>, RequestError> {
        self.reservations()?.await_release();
        let base = u64::from(self.segment.server()) * self.segment.blocks();
        let blocks = self.segment.blocks_overlapping(from..u64::MAX);
        Ok(self
            .segment
            .reserved_ranges(blocks)
            .take(limits::MAX_CONTROL_RANGES)
            .map(|blocks| (base + blocks.start) * BLOCK_SIZE..(base + blocks.end) * BLOCK_SIZE)
            .collect())
    }

    fn reservations(&self) -> Result<&Reservations, RequestError> {
        self.reservations.as_deref().ok_or_else(|| {
            RequestError::new(
                Status::Invalid,
                "this server has reserved all its memory at its start",
            )
        })
    }

    /// Returns the longest time that revoking all mappings might have to wait for remote pagers.
    pub(crate) fn revocation_time(&self) -> Duration {
        let has_pagers = self.pager.as_ref().is_some_and(|pager| pager.has_pagers());
        if has_pagers {
            REVOCATION_LEASES * self.segment.pager_lease()
        } else {
            Duration::ZERO
        }
    }

    /// Revokes all mappings and recalls all blocks from pagers, so that the restore's writes never
    /// have to wait for a pager. The restore can still be aborted afterwards.
    pub(crate) fn revoke(
        &self,
        connection: u64,
        request: &RestoreBegin,
    ) -> Result<(), RequestError> {
        self.check(connection, request.restore)?;
        let Some(pager) = &self.pager else {
            return Ok(());
        };
        let deadline = Instant::now() + self.revocation_time();
        revoke_mappings(pager)?;
        // Recall the blocks too, because a pager might have died after its last mapping was gone
        // but while it still held blocks.
        for mut blocks in self.segment.table_ranges(0..u64::MAX) {
            while pager.has_pagers() && !blocks.is_empty() {
                let end = blocks.end.min(blocks.start + RECALL_BLOCKS);
                match pager.pin(vec![(blocks.start..end, Need::Overwrite)]) {
                    Ok(_) => blocks.start = end,
                    Err(NotReturned::Late(_))
                        if Instant::now() < deadline && !pager.is_stopping() => {}
                    Err(error) => return Err(RequestError::new(Status::Busy, error.to_string())),
                }
            }
        }
        Ok(())
    }

    /// Makes the blocks in `span` unreadable because the snapshot had marked them as poisoned. The
    /// restore must already have written their saved contents.
    pub(crate) fn poison(&self, connection: u64, span: Span) -> Result<(), RequestError> {
        let invalid = |message: &str| Err(RequestError::new(Status::Invalid, message));
        if self.pager.is_none() {
            return invalid("replicated blocks cannot be poisoned");
        }
        if !self.has_written(connection) {
            return invalid("this restore has not written yet: write the blocks first");
        }
        let start = span.offset();
        let end = span.end();
        if !start.is_multiple_of(BLOCK_SIZE)
            || !end.is_multiple_of(BLOCK_SIZE)
            || end - start > limits::MAX_SPAN
        {
            return invalid(&format!(
                "a poisoned range must cover whole blocks, and at most {} bytes",
                limits::MAX_SPAN
            ));
        }
        self.dismiss_loaders(connection);
        for block in start / BLOCK_SIZE..end / BLOCK_SIZE {
            self.segment.lose(block);
        }
        Ok(())
    }

    /// Leaves the memory to the restoring `connection` alone. A loader on which it has given up
    /// might otherwise wake up, and overwrite a poisoned block or a client's write.
    fn dismiss_loaders(&self, connection: u64) {
        if let Some(running) = &mut *self.current.lock() {
            running.loaders.clear();
            running.is_ending = true;
        }
        self.connections.wait_for_requests(connection);
    }

    /// Completes the restore, and reopens the memory with a new restore epoch.
    pub(crate) fn end(&self, connection: u64, request: &RestoreEnd) -> Result<(), RequestError> {
        self.check(connection, request.restore)?;
        self.dismiss_loaders(connection);
        let mut current = self.current.lock();
        if !self.segment.raise_restore_epoch(request.restore_epoch) {
            let message = format!(
                "restore epoch {} cannot follow {}",
                request.restore_epoch,
                self.segment.restore_epoch()
            );
            return Err(RequestError::new(Status::Malformed, message));
        }
        self.segment.set_plain_use(!request.is_handle_only);
        self.segment.set_restoring(false);
        *current = None;
        tracing::info!(
            restore = %request.restore,
            restore_epoch = request.restore_epoch,
            "restore done"
        );
        Ok(())
    }

    /// Aborts a restore that hasn't written anything, and reopens the memory with its old restore
    /// epoch. If the memory has been modified, this fails and the memory stays closed.
    pub(crate) fn abort(
        &self,
        connection: u64,
        request: &RestoreAbort,
    ) -> Result<(), RequestError> {
        let mut current = self.current.lock();
        find(&mut current, connection, request.restore)?;
        if !self.segment.is_closed_unchanged() {
            let message = "the memory is incomplete: this restore has written, or an earlier one \
                           was interrupted";
            return Err(RequestError::new(Status::Restoring, message));
        }
        self.reopen(&mut current);
        tracing::info!(restore = %request.restore, "restore aborted before it changed anything");
        Ok(())
    }

    /// Whether `connection` is running a restore that can no longer be aborted, because the memory
    /// has been modified.
    pub(crate) fn has_written(&self, connection: u64) -> bool {
        self.current
            .lock()
            .as_ref()
            .is_some_and(|current| current.owner == connection)
            && !self.segment.is_closed_unchanged()
    }

    /// Whether a restore is running. This is false after a restore was interrupted, even though the
    /// memory stays closed.
    pub(crate) fn is_running(&self) -> bool {
        self.current.lock().is_some()
    }

    /// Whether a restore has ended without reopening the memory.
    pub(crate) fn is_interrupted(&self) -> bool {
        // The lock keeps a restore from beginning or ending between the two checks.
        let current = self.current.lock();
        current.is_none() && self.segment.is_restoring()
    }

    /// Rejects a request whose restore epoch differs from the memory's, because its client hasn't
    /// noticed that a snapshot was restored.
    #[inline]
    pub(crate) fn check_epoch(&self, restore_epoch: u64) -> Result<(), RequestError> {
        let epoch = self.segment.restore_epoch();
        if restore_epoch == epoch {
            Ok(())
        } else {
            Err(stale_epoch(restore_epoch, epoch))
        }
    }

    /// Decides whether a request can proceed although it found the memory closed. Only the
    /// restore's connections are let through. `modifies` says whether the request writes; the first
    /// write revokes all mappings and makes the restore impossible to abort.
    #[cold]
    pub(crate) fn admit(&self, connection: u64, modifies: bool) -> Result<(), RequestError> {
        let is_first_write = match &*self.current.lock() {
            Some(current) if current.owner == connection => modifies && !current.is_writing,
            Some(current) if current.loaders.contains(&connection) => false,
            // The memory has reopened in the meantime. If it closes again, the closing thread will
            // wait for this request to finish.
            None if !self.segment.is_closed() => false,
            Some(_) => {
                return Err(RequestError::new(
                    Status::Restoring,
                    "a restore is running: try again when it is done",
                ));
            }
            None => return reason_if_closed(&self.segment).map_or(Ok(()), Err),
        };
        if is_first_write {
            if let Some(pager) = &self.pager {
                revoke_mappings(pager)?;
            }
            let mut plain = RangeSet::new();
            if let Some(running) = &mut *self.current.lock() {
                self.segment.set_restoring(true);
                running.is_writing = true;
                plain = std::mem::take(&mut running.plain);
            }
            self.forget_owners(plain);
        }
        Ok(())
    }

    /// Dissociates all blocks from their allocations. The restore frees those allocations, and the
    /// restored bytes must not be mistaken for their leftovers.
    fn forget_owners(&self, plain: RangeSet<u64>) {
        for block in self.segment.table_ranges(0..u64::MAX).flatten() {
            self.segment.set_block_use(block, BlockUse::Plain);
        }
        // Only an on-demand server is told which blocks are `plain`. It can release all others
        // whenever no allocation overlaps them.
        self.segment
            .set_handle_only(0..u64::MAX, self.segment.is_on_demand());
        for blocks in plain {
            self.segment.set_handle_only(blocks, false);
        }
    }

    /// Abandons the restore if it was running on this connection, which has closed. The memory
    /// stays closed unless it is still unmodified.
    pub(crate) fn connection_closed(&self, connection: u64) {
        let mut current = self.current.lock();
        match *current {
            Some(RunningRestore { owner, .. })
                if owner == connection && self.segment.is_closed_unchanged() =>
            {
                self.reopen(&mut current);
                tracing::warn!(
                    "a restore was interrupted before it wrote anything: the memory is open again"
                );
            }
            Some(RunningRestore { owner, .. }) if owner == connection => {
                *current = None;
                tracing::warn!(
                    "a restore was interrupted: the memory stays closed until a restore is \
                     complete"
                );
            }
            Some(ref mut running) => {
                running.loaders.remove(&connection);
            }
            None => {}
        }
    }

    fn reopen(&self, current: &mut Option<RunningRestore>) {
        debug_assert!(self.segment.is_closed_unchanged(), "{current:?}");
        self.segment.set_restoring(false);
        *current = None;
    }
}

/// Returns the error that explains why the memory is closed, or `None` if it is open. Assumes that
/// no restore is currently running.
pub(crate) fn reason_if_closed(segment: &Segment) -> Option<RequestError> {
    let (status, message) = match segment.memory_state() {
        _ if segment.is_closed_by_move() => return Some(moved()),
        _ if segment.is_restoring() => {
            let message = format!(
                "a restore was interrupted and the memory is incomplete: {}",
                Remedy::RepeatRestore
            );
            (Status::Restoring, message)
        }
        _ if segment.is_closed_for_removal() => {
            (Status::Moved, "this server is being removed".to_owned())
        }
        MemoryState::Accepted => return None,
        MemoryState::New => {
            let message = "its memory is empty, and the other servers must confirm that nothing \
                           was lost: start them";
            (Status::Unavailable, message.to_owned())
        }
        MemoryState::Lost => {
            let remedy = Remedy::RestoreOrAcceptLoss(segment.server());
            (
                Status::MemoryLost,
                format!("its segment is not the one that clients have written to: {remedy}"),
            )
        }
    };
    Some(RequestError::new(status, message))
}

fn revoke_mappings(pager: &Pager) -> Result<(), RequestError> {
    let revoked = pager.revoke_all("it is being restored from a snapshot");
    revoked.map_err(|error| RequestError::new(Status::Busy, error.to_string()))
}

/// Returns the restore in progress if it has this ID and was started on `connection`.
fn find(
    current: &mut Option<RunningRestore>,
    connection: u64,
    restore: Uuid,
) -> Result<&mut RunningRestore, RequestError> {
    let own = current
        .as_mut()
        .filter(|current| (current.restore, current.owner) == (restore, connection));
    let message = || format!("restore {restore} is not in progress on this connection");
    own.ok_or_else(|| RequestError::new(Status::Malformed, message()))
}

#[cold]
fn stale_epoch(restore_epoch: u64, epoch: u64) -> RequestError {
    let message = format!(
        "the request has restore epoch {restore_epoch} and the memory has {epoch}: it was \
         restored since, connect again"
    );
    RequestError::new(Status::StaleEpoch, message)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use mcomp_test_support::wait::TIMEOUT;

    use super::*;
    use crate::test_support::{Scratch, enter};

    const RESTORE: Uuid = Uuid::from_u128(1);

    /// A memory with a restoring connection and another one.
    struct Scene {
        scratch: Scratch,
        restores: Restores,
    }

    impl Scene {
        const RESTORER: u64 = 1;
        const OTHER: u64 = 2;

        fn new() -> Scene {
            let scratch = Scratch::new();
            let restores = Restores::new(
                Arc::clone(&scratch.segment),
                Connections::new(2, None, 0),
                None,
                None,
            );
            Scene { scratch, restores }
        }

        fn begin(&self) -> Result<(), RequestError> {
            let epoch = self.scratch.segment.restore_epoch();
            self.restores
                .begin(Scene::RESTORER, epoch, &RestoreBegin { restore: RESTORE })
        }

        fn abort(&self) -> Result<(), Status> {
            let aborted = self
                .restores
                .abort(Scene::RESTORER, &RestoreAbort { restore: RESTORE });
            aborted.map_err(|error| error.status)
        }

        fn is_open(&self) -> bool {
            !self.scratch.segment.is_restoring()
        }
    }

    #[test]
    fn a_restore_that_wrote_nothing_can_be_aborted() {
        let scene = Scene::new();
        let epoch = scene.scratch.segment.restore_epoch();
        assert_eq!(
            scene.abort(),
            Err(Status::Malformed),
            "no restore is running"
        );
        scene.begin().unwrap();
        scene.restores.admit(Scene::RESTORER, false).unwrap();
        let foreign = scene
            .restores
            .abort(Scene::OTHER, &RestoreAbort { restore: RESTORE });
        assert_eq!(foreign.unwrap_err().status, Status::Malformed);
        assert_eq!(
            (scene.is_open(), scene.abort(), scene.is_open()),
            (false, Ok(()), true)
        );
        assert_eq!(scene.scratch.segment.restore_epoch(), epoch);
        scene
            .restores
            .admit(Scene::OTHER, true)
            .expect("the gate has opened since the request met it");
        assert_eq!(scene.abort(), Err(Status::Malformed), "the restore is over");
    }

    #[test]
    fn a_restore_can_be_aborted_after_its_revocations() {
        let scene = Scene::new();
        let request = RestoreBegin { restore: RESTORE };
        scene.begin().unwrap();
        assert_eq!(
            scene
                .restores
                .revoke(Scene::OTHER, &request)
                .unwrap_err()
                .status,
            Status::Malformed
        );
        scene.restores.revoke(Scene::RESTORER, &request).unwrap();
        assert_eq!((scene.abort(), scene.is_open()), (Ok(()), true));
    }

    #[test]
    fn a_restore_that_wrote_cannot_be_aborted() {
        let scene = Scene::new();
        scene.begin().unwrap();
        scene.restores.admit(Scene::RESTORER, true).unwrap();
        scene.begin().expect("the same connection may begin again");
        assert_eq!(
            (scene.abort(), scene.is_open()),
            (Err(Status::Restoring), false)
        );
        assert!(!scene.restores.is_interrupted());
        scene.restores.connection_closed(Scene::RESTORER);
        assert!(scene.restores.is_interrupted());
        scene.begin().expect("the next restore");
        assert!(!scene.restores.is_interrupted());
        assert_eq!(
            scene.abort(),
            Err(Status::Restoring),
            "the previous restore has left a mixture"
        );
        scene.restores.connection_closed(Scene::RESTORER);
        assert!(!scene.is_open() && scene.restores.admit(Scene::OTHER, false).is_err());
    }

    #[test]
    fn a_restore_without_writes_reopens_when_its_connection_closes() {
        let scene = Scene::new();
        scene.begin().unwrap();
        scene.restores.connection_closed(Scene::OTHER);
        assert!(!scene.is_open());
        scene.restores.connection_closed(Scene::RESTORER);
        assert!(scene.is_open());
    }

    #[test]
    fn the_next_server_opens_the_memory_only_if_it_is_unchanged() {
        for has_written in [false, true] {
            let scene = Scene::new();
            scene.begin().unwrap();
            scene.restores.admit(Scene::RESTORER, has_written).unwrap();
            Restores::new(
                Arc::clone(&scene.scratch.segment),
                Connections::new(2, None, 0),
                None,
                None,
            );
            assert_eq!(scene.is_open(), !has_written);
        }
    }

    #[test]
    fn a_restore_with_an_old_epoch_closes_nothing() {
        let scene = Scene::new();
        let older = scene.scratch.segment.restore_epoch();
        assert!(scene.scratch.segment.raise_restore_epoch(older + 1));
        let error =
            scene
                .restores
                .begin(Scene::RESTORER, older, &RestoreBegin { restore: RESTORE });
        assert_eq!(error.unwrap_err().status, Status::StaleEpoch);
        assert!(scene.is_open());
        scene.begin().expect("no restore is running");
    }

    /// The request announces itself, meets the gate and takes the lock. Meanwhile the restore waits
    /// for the request.
    #[test]
    fn a_request_at_the_closing_gate_does_not_deadlock() {
        let scratch = Scratch::new();
        let connections = Connections::new(2, None, 0);
        let restores = Restores::new(
            Arc::clone(&scratch.segment),
            Arc::clone(&connections),
            None,
            None,
        );
        let restorer = enter(&connections);
        let other = enter(&connections);
        other.busy.begin();
        let (sender, results) = channel();
        std::thread::scope(|scope| {
            let epoch = scratch.segment.restore_epoch();
            let begin = RestoreBegin { restore: RESTORE };
            let restorer = restorer.id;
            let begun = &restores;
            let restore = scope.spawn(move || begun.begin(restorer, epoch, &begin).is_ok());
            let restores = &restores;
            let scratch = &scratch;
            let other_id = other.id;
            scope.spawn(move || {
                while !scratch.segment.is_restoring() && !restore.is_finished() {
                    std::thread::yield_now();
                }
                sender
                    .send(restores.admit(other_id, true).is_err())
                    .unwrap();
            });
            let is_rejected = results.recv_timeout(TIMEOUT);
            // Ends the restore's wait, even if the request got no reply.
            other.busy.end();
            assert_eq!(
                is_rejected,
                Ok(true),
                "the request and the restore wait for each other"
            );
        });
    }

    #[test]
    fn a_panicking_request_does_not_block_a_restore() {
        let connections = Connections::new(2, None, 0);
        let restorer = enter(&connections);
        let other = enter(&connections);
        let activity = Arc::clone(&other.busy);
        activity.begin();
        drop(other);
        assert_eq!(activity.current(), None);
        connections.wait_for_requests(restorer.id);
    }
}
