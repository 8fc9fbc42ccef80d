//! The server's side of the connection to a remote pager.
//!
//! The pager sends batches of messages, called *exchanges*, and the server replies to each
//! immediately. Messages that become ready later, such as recalls, are sent in an unsolicited
//! *push*. A push is small, and there is at most one between two exchanges. It therefore always
//! fits into the socket buffer, and the two sides can't deadlock by blocking on a send at the same
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_coherence::{Blocks, Home, PagerId, Violation, common};
use mcomp_net::PeerOrigin;
use mcomp_shm::{BLOCK_BYTES, PageTables, Span};
use mcomp_wire::limits::{
    self, MAX_MACHINE_NAME, MAX_MAPPING_SPECS, MAX_PAGER_BLOCKS, MAX_PAGER_MESSAGES,
};
use mcomp_wire::mapping::{
    self, Attach, Attached, Fetch, MappingInfo, Message, Mode, PagerState, ToHome, ToPager,
    Transfer,
};
use mcomp_wire::timeouts::RECALL_TIMEOUT;
use mcomp_wire::{BLOCK_SIZE, Status, control};

use super::leases::LEASE_TICKS;
use super::{Directory, DirectoryState, EXPELLED_TOKEN, RemoteMapping, RemotePager};
use crate::areas::areas_of;
use crate::error::Rejection;
use crate::event::{self, Waker};

/// Maximum number of pagers from one IP address, or from one user on this machine.
const PAGERS_PER_ORIGIN: usize = 64;
/// Size limits for a reply and for a push (an unsolicited frame), as (messages, blocks with
/// contents).
const REPLY_MAX: (usize, u64) = (128, MAX_PAGER_BLOCKS);
const PUSH_MAX: (usize, u64) = (8, 1);

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// An error that closes the connection to a remote pager.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct LinkError {
    /// The status code to send before closing. [`Status::NotFound`] tells the pager that it was
    /// expelled and no longer holds any blocks.
    pub status: Status,
    /// A human-readable explanation.
    pub message: String,
}

impl LinkError {
    fn new(status: Status, message: impl ToString) -> LinkError {
        LinkError {
            status,
            message: message.to_string(),
        }
    }

    fn busy(message: impl ToString) -> LinkError {
        LinkError::new(Status::Busy, message)
    }

    fn expelled() -> LinkError {
        LinkError::new(
            Status::NotFound,
            "the server has expelled this machine's pager",
        )
    }
}

impl From<Violation> for LinkError {
    fn from(violation: Violation) -> LinkError {
        LinkError::new(Status::Malformed, violation)
    }
}

/// The server's end of a connection to a remote pager. Dropping it disconnects the pager, which
/// keeps its blocks and can reconnect.
pub struct PagerLink {
    directory: Arc<Directory>,
    id: PagerId,
    /// Wakes this connection's thread. We also compare it by address, to detect that a newer
    /// connection from the same pager has replaced this one.
    waker: Arc<Waker>,
    /// The state of the pager's lease when it opened this connection.
    pager_state: PagerState,
    /// After connecting, the pager announces all its mappings again, and we collect their IDs here.
    /// `None` once it has sent the complete list.
    announced: Option<BTreeSet<u32>>,
    is_detached: bool,
    may_push: bool,
}

impl PagerLink {
    pub(crate) fn attach(
        directory: &Arc<Directory>,
        attach: &Attach,
        origin: PeerOrigin,
    ) -> Result<Self, LinkError> {
        let is_reserved = [0, EXPELLED_TOKEN].contains(&attach.token);
        if is_reserved
            || attach.machine.len() > MAX_MACHINE_NAME
            || attach.machine.contains(char::is_control)
        {
            return Err(Violation("a reserved token, or an invalid name of a machine").into());
        }
        let waker = Arc::new(Waker::new().map_err(LinkError::busy)?);
        let _granting = directory.granting.write();
        let mut state = directory.state.lock();
        if directory.segment.is_closed_by_move() {
            return Err(LinkError::new(Status::Moved, "this server is being moved"));
        }
        let id = match state
            .pagers
            .iter()
            .find(|(_, pager)| pager.token == attach.token)
        {
            Some((id, _)) => *id,
            None if attach.resumes => return Err(LinkError::expelled()),
            None => add_pager(directory, &mut state, attach.token, origin)?,
        };
        let pager = state.pagers.get_mut(&id).expect("found or added");
        pager.machine = attach.machine.as_str().into();
        pager.origin = Some(origin);
        if let Some(earlier) = pager.waker.replace(Arc::clone(&waker)) {
            earlier.wake();
        }
        state.home.connect(id);
        directory.advance(&mut state, Some(id));
        let pager_state = directory.pager_state(id);
        let announced = Some(BTreeSet::new());
        Ok(PagerLink {
            directory: Arc::clone(directory),
            id,
            waker,
            pager_state,
            announced,
            is_detached: false,
            may_push: false,
        })
    }

    /// Returns the reply to the pager's attach request: the lease settings and the state of its
    /// lease.
    pub fn attached(&self) -> Attached {
        let rules = &self.directory.rules;
        let lease_ms = rules.lease.as_millis() as u64;
        let expel_after_ms = rules.give_up.as_millis() as u64;
        Attached {
            lease_ms,
            expel_after_ms,
            pager_state: self.pager_state,
        }
    }

    /// Handles a batch of messages from the pager, and renews its lease. Call [`PagerLink::emit`]
    /// next to build the reply.
    pub fn receive(&mut self, body: &[u8]) -> Result<(), LinkError> {
        let messages = mapping::parse::<ToHome>(body)
            .map_err(|error| LinkError::new(Status::Malformed, error))?;
        let directory = Arc::clone(&self.directory);
        directory.timers.check();
        let mut guard = directory.state.lock();
        let is_deferred =
            |state: &mut DirectoryState| state.home.defers(self.id, &directory.blocks());
        let waited =
            directory
                .changed
                .wait_while_for(&mut guard, is_deferred, RECALL_TIMEOUT.get());
        if waited.timed_out() {
            return Err(LinkError::busy(
                "the server is overwriting blocks of this pager",
            ));
        }
        let state = &mut *guard;
        let awaits = state.home.awaits(self.id);
        let unsent = state.home.unsent(self.id);
        let pager = self.pager(&mut state.pagers)?;
        if unsent > MAX_PAGER_MESSAGES {
            return Err(Violation("the pager sends requests faster than it reads replies").into());
        }
        let blocks = directory.blocks();
        let returns_stores = messages.iter().any(|(message, _)| {
            let ToHome::Return(transfer) = message else {
                return false;
            };
            let first = transfer.blocks.start;
            transfer.mode == Mode::None
                && first < blocks.count()
                && blocks.holders(first).mode(self.id) == Mode::Write
        });
        let replies = messages
            .iter()
            .any(|(message, _)| matches!(message, ToHome::RecallAck | ToHome::Rejoin));
        // Any request renews a valid lease. But an expired pager postpones its expulsion only by
        // making progress towards rejoining.
        if directory.pager_state(self.id) == PagerState::Live || replies || returns_stores {
            pager.quiet_ticks = 0;
        }
        let still_owes_reply = awaits && !replies;
        if !still_owes_reply {
            pager.has_fetched_in_debt = false;
        }
        // A pager that has suspended access doesn't acknowledge individual recalls, but returns all
        // its dirty blocks instead. That can take longer than a lease period, so we count it as
        // answering.
        let is_returning = returns_stores && !pager.has_fetched_in_debt;
        let keeps_up_with_recalls = !still_owes_reply || is_returning;
        if pager.is_announced && !pager.has_revoked() && keeps_up_with_recalls {
            pager.owing_ticks = 0;
        }
        if is_returning {
            state.returns += 1;
        }
        let handled = messages
            .into_iter()
            .try_for_each(|(message, bytes)| self.handle_message(state, message, bytes));
        self.directory.advance(state, Some(self.id));
        self.is_detached = !state.pagers.contains_key(&self.id);
        self.may_push = !self.is_detached;
        handled
    }

    /// Whether the pager has detached, so that we will never push to it again.
    pub fn is_detached(&self) -> bool {
        self.is_detached
    }

    /// Waits until `socket` is readable, or until we have messages to push to the pager. Returns
    /// true in the second case, and the caller must then call [`PagerLink::emit`]. The pager must
    /// not have detached.
    pub fn await_push(&mut self, socket: BorrowedFd<'_>) -> io::Result<bool> {
        loop {
            let mut state = self.directory.state.lock();
            // If this connection is no longer valid, also report a pending push. Building it will
            // fail, which makes the caller close the connection.
            let is_dead = self.pager(&mut state.pagers).is_err();
            if is_dead || (self.may_push && state.home.unsent(self.id) > 0) {
                self.may_push = false;
                return Ok(true);
            }
            drop(state);
            let events = [event::readable(&socket), event::readable(&*self.waker)];
            let is_socket_readable = event::wait(events, None)?[0];
            if is_socket_readable {
                return Ok(false);
            }
            self.waker.reset();
        }
    }

    /// Builds the body of the next frame for the pager, which is either a reply or a push. `room`
    /// is called with the body's length, and returns the buffer to append it to, or `None` if the
    /// server is out of buffer space.
    pub fn emit<'a>(
        &self,
        room: impl FnOnce(usize) -> Option<&'a mut Vec<u8>>,
    ) -> Result<(), LinkError> {
        let _granting = self.directory.granting.read();
        let mut messages = Vec::new();
        if !self.is_detached {
            let (count, blocks) = if self.may_push { REPLY_MAX } else { PUSH_MAX };
            let mut state = self.directory.state.lock();
            self.pager(&mut state.pagers)?;
            messages = state.home.take_messages(self.id, count, blocks);
        }
        for message in &mut messages {
            self.prepare(message)?;
        }
        let head = control::encode(&messages);
        let carried: u64 = messages.iter().map(Message::carried_blocks).sum();
        let out = room(head.len() + (carried * BLOCK_SIZE) as usize);
        let out = out.ok_or_else(|| {
            LinkError::busy("the buffers of this server are used up (limits.buffer_budget)")
        })?;
        out.extend_from_slice(&head);
        for message in &messages {
            if let ToPager::Grant(grant) = message
                && grant.has_bytes
            {
                let span = self.span_of(&grant.blocks);
                self.directory
                    .segment
                    .read_append(span, out)
                    .map_err(LinkError::busy)?;
            }
        }
        Ok(())
    }

    /// Prepares a grant for sending by revoking conflicting access from local programs: their write
    /// access in any case, and also their read access if the pager will write. If the granted
    /// blocks are all zeros, we replace the grant with the shorter [`ToPager::Zeros`].
    fn prepare(&self, message: &mut ToPager) -> Result<(), LinkError> {
        let ToPager::Grant(Transfer {
            blocks,
            mode,
            has_bytes,
        }) = &*message
        else {
            return Ok(());
        };
        let Directory {
            segment, programs, ..
        } = &*self.directory;
        segment
            .take_back_range(blocks.clone())
            .map_err(LinkError::busy)?;
        if *mode == Mode::Write {
            for mapped in programs.loadable(blocks) {
                for block in common(&mapped, blocks) {
                    if !segment.can_punch_holes() {
                        return Err(LinkError::busy(
                            "a program maps this memory in place, and the server can't punch holes \
                             to take it away: unmap it there",
                        ));
                    }
                    segment.hide(block).map_err(LinkError::busy)?;
                }
            }
        }
        let is_zero = |block| {
            matches!(
                segment.compare(self.span_of(&(block..block + 1)), &ZEROS),
                Ok(None)
            )
        };
        if *has_bytes && blocks.clone().all(is_zero) {
            *message = ToPager::Zeros(blocks.clone(), *mode);
        }
        Ok(())
    }

    fn span_of(&self, blocks: &Range<u64>) -> Span {
        let span = self.directory.segment.span(
            blocks.start * BLOCK_SIZE,
            (blocks.end - blocks.start) * BLOCK_SIZE,
        );
        span.expect("checked blocks")
    }

    /// Looks up this connection's pager. Fails if a newer connection has replaced this one, if the
    /// pager's lease has expired since it connected, or if it has left us waiting for an answer for
    /// a whole lease period.
    fn pager<'a>(
        &self,
        pagers: &'a mut BTreeMap<PagerId, RemotePager>,
    ) -> Result<&'a mut RemotePager, LinkError> {
        let is_own = |pager: &RemotePager| {
            pager
                .waker
                .as_ref()
                .is_some_and(|waker| Arc::ptr_eq(waker, &self.waker))
        };
        let pager = pagers.get_mut(&self.id).filter(|pager| is_own(pager));
        let pager =
            pager.ok_or_else(|| LinkError::busy("the server has disconnected this pager"))?;
        let is_late = pager.owing_ticks > LEASE_TICKS;
        if is_late {
            Err(LinkError::busy(
                "this pager has left a request unanswered for a whole lease period",
            ))
        } else {
            Ok(pager)
        }
    }

    fn handle_message(
        &mut self,
        state: &mut DirectoryState,
        message: ToHome,
        bytes: &[u8],
    ) -> Result<(), LinkError> {
        let pager = self.pager(&mut state.pagers)?;
        let directory = Arc::clone(&self.directory);
        let mut blocks = directory.blocks();
        match message {
            ToHome::Fetch(fetch) => self.fetch(state, fetch)?,
            ToHome::Return(transfer) => {
                Home::return_blocks(self.id, &transfer, bytes, &mut blocks)?
            }
            ToHome::RecallAck => {
                state.home.recall_acked(self.id, &mut blocks)?;
                state.returns += 1;
            }
            ToHome::Map(spec_id, info) => {
                let tag = info.spec.tag;
                let reply = match self.map(pager, spec_id, info) {
                    Ok(()) => ToPager::Mapped(spec_id),
                    Err(rejection) => {
                        let reason = limits::truncate_message(&rejection.to_string()).to_owned();
                        ToPager::Revoke(spec_id, reason)
                    }
                };
                // Remember rejected mappings until the pager unmaps them. The limit only guards
                // against a misbehaving pager; a correct one never reaches it.
                if !pager.mappings.contains_key(&spec_id)
                    && pager.rejected.len() < 2 * MAX_MAPPING_SPECS
                {
                    pager.rejected.insert(spec_id, tag);
                    self.note_announced(spec_id);
                }
                state.home.send(self.id, reply);
            }
            ToHome::Unmap(spec_id) => {
                pager.mappings.remove(&spec_id);
                pager.rejected.remove(&spec_id);
                if let Some(announced) = &mut self.announced {
                    announced.remove(&spec_id);
                }
                self.note_if_informed(pager);
            }
            ToHome::Announced => {
                let announced = self
                    .announced
                    .take()
                    .ok_or(Violation("a second end of the announcements"))?;
                pager
                    .mappings
                    .retain(|spec_id, _| announced.contains(spec_id));
                pager
                    .rejected
                    .retain(|spec_id, _| announced.contains(spec_id));
                pager.is_announced = true;
                self.note_if_informed(pager);
            }
            ToHome::OldestStore(ms) => {
                pager.oldest_store = ms.and_then(|ms| {
                    Instant::now().checked_sub(Duration::from_millis(ms.min(u32::MAX.into())))
                });
            }
            ToHome::Rejoin => {
                if directory.pager_state(self.id) != PagerState::Live {
                    tracing::info!(
                        machine = &*pager.machine,
                        "an expired pager has rejoined with all its stores"
                    );
                }
                state
                    .home
                    .rejoin(self.id, pager.blocks(&directory.segment), &mut blocks);
                pager.areas.clear();
                pager.oldest_store = None;
                state.returns += 1;
            }
            ToHome::Detach => {
                state
                    .home
                    .detach(self.id, pager.blocks(&directory.segment), &mut blocks);
                state.pagers.remove(&self.id);
                directory.segment.set_pager_token(self.id, 0);
            }
            ToHome::Abandon => {
                directory.expel(
                    state,
                    self.id,
                    "it has abandoned its cache",
                    directory.rules.accepts_loss,
                );
            }
        }
        Ok(())
    }

    fn fetch(&self, state: &mut DirectoryState, fetch: Fetch) -> Result<(), LinkError> {
        let pager = self.pager(&mut state.pagers)?;
        let covers = |mapping: &&mut RemoteMapping| {
            common(&mapping.info.spec.blocks(), &fetch.blocks) == fetch.blocks
        };
        let mapping = pager
            .mappings
            .values_mut()
            .find(covers)
            .ok_or(Violation("a fetch outside of all mappings"))?;
        let blocks = self.directory.blocks();
        if let Some(needed) = fetch.needed.filter(|needed| fetch.blocks.contains(needed)) {
            mapping.faults += 1;
            self.directory.faults.fetch_add(1, Relaxed);
            let is_used_here = self.directory.segment.is_exported(needed)
                || (fetch.mode == Mode::Write && self.directory.programs.is_mapped(needed));
            if is_used_here
                || blocks
                    .holders(needed)
                    .conflicting_holders(Some(self.id), fetch.mode)
                    != 0
            {
                state.busy.count(
                    &pager.machine,
                    needed * BLOCK_SIZE + u64::from(fetch.offset) % BLOCK_SIZE,
                );
            }
        }
        pager.has_fetched_in_debt |= state.home.awaits(self.id);
        let areas = areas_of(&fetch.blocks);
        state.home.fetch(self.id, fetch, &blocks)?;
        pager.areas.extend(areas);
        Ok(())
    }

    /// Checks and records a mapping that the pager has announced. After a reconnect, the mapping
    /// can be one that we already know.
    fn map(
        &mut self,
        pager: &mut RemotePager,
        spec_id: u32,
        info: MappingInfo,
    ) -> Result<(), Rejection> {
        let mappings = &mut pager.mappings;
        let bytes = &info.spec.bytes;
        if let Some(known) = mappings.get_mut(&spec_id) {
            known.info.pid = info.pid;
            self.note_announced(spec_id);
            return known.check_not_revoked();
        }
        if bytes.is_empty() || bytes.end > self.directory.segment.k_bytes() {
            return Err(Rejection::BytesOutside(bytes.clone()));
        }
        // While the pager is still announcing its mappings after a reconnect, we also keep those
        // from its previous connection, so allow twice as many.
        let max_specs = if self.announced.is_some() {
            2 * MAX_MAPPING_SPECS
        } else {
            MAX_MAPPING_SPECS
        };
        if mappings.len() >= max_specs {
            return Err(Rejection::TooManyRanges);
        }
        self.directory.check(&info.spec)?;
        if self.directory.programs.keep_at_home(&info.spec.blocks()) {
            return Err(Rejection::MappedPlain);
        }
        let segment = &self.directory.segment;
        let mut span = info.spec.blocks();
        if !mappings.is_empty() || !pager.is_announced {
            let earlier = segment.pager_span(self.id);
            span = earlier.start.min(span.start)..earlier.end.max(span.end);
        }
        segment.set_pager_span(self.id, &span);
        // A previous server process revoked one of this pager's mappings, and the pager never
        // confirmed that. We don't know which mapping it was, so we have to revoke all its mappings
        // of allocations.
        let is_suspect =
            !pager.is_announced && info.spec.is_allocation && segment.is_uninformed(self.id);
        let revoked_lazily =
            is_suspect.then(|| "an allocation was freed while this machine was away".to_owned());
        let mapping = RemoteMapping {
            info,
            faults: 0,
            revoked: None,
            revoked_lazily,
        };
        let verdict = mapping.check_not_revoked();
        mappings.insert(spec_id, mapping);
        self.note_announced(spec_id);
        verdict
    }

    fn note_announced(&mut self, spec_id: u32) {
        if let Some(announced) = &mut self.announced {
            announced.insert(spec_id);
        }
    }

    /// Clears the segment's record that this pager has unconfirmed revocations, once it has
    /// announced its mappings and unmapped all revoked ones.
    fn note_if_informed(&self, pager: &RemotePager) {
        let segment = &self.directory.segment;
        let has_confirmed = || {
            pager
                .mappings
                .values()
                .all(|mapping| mapping.revoked_lazily.is_none())
        };
        if segment.is_uninformed(self.id) && pager.is_announced && has_confirmed() {
            segment.set_uninformed(self.id, false);
        }
    }
}

impl RemoteMapping {
    fn check_not_revoked(&self) -> Result<(), Rejection> {
        match self.revoked.as_ref().or(self.revoked_lazily.as_ref()) {
            Some(reason) => Err(Rejection::Revoked {
                reason: reason.clone(),
            }),
            None => Ok(()),
        }
    }
}

/// Assigns an ID to a new pager. If all IDs are taken or its origin is at the limit, we make room
/// by expelling an expired pager, preferably one that holds no writable blocks.
fn add_pager(
    directory: &Directory,
    state: &mut DirectoryState,
    token: u64,
    origin: PeerOrigin,
) -> Result<PagerId, LinkError> {
    let is_own = |pager: &RemotePager| pager.origin == Some(origin);
    let count_own =
        |state: &DirectoryState| state.pagers.values().filter(|pager| is_own(pager)).count();
    let free = || {
        (0..)
            .zip(directory.segment.pager_tokens())
            .find(|(_, token)| *token == 0)
            .map(|(id, _)| id)
    };
    let is_origin_full = count_own(state) >= PAGERS_PER_ORIGIN;
    if is_origin_full || free().is_none() {
        let expired = directory
            .expired_pagers(state)
            .into_iter()
            .map(|id| (id, &state.pagers[&id]));
        let rank = |(id, pager): &(PagerId, &RemotePager)| {
            (
                pager.writable(*id, &directory.segment).next().is_none(),
                pager.quiet_ticks,
            )
        };
        if let Some((id, _)) = expired
            .filter(|(_, pager)| !is_origin_full || is_own(pager))
            .max_by_key(rank)
        {
            directory.expel(
                state,
                id,
                "a new pager needs its slot",
                directory.rules.accepts_loss,
            );
        }
    }
    let own = count_own(state);
    let id = match free() {
        Some(id) if own < PAGERS_PER_ORIGIN => id,
        _ => {
            let all = state.pagers.len();
            return Err(LinkError::busy(format!(
                "too many pagers on this server ({all} in total, {own} from this address): stop a \
                 job that maps its memory, or use `map_copy`"
            )));
        }
    };
    directory.blocks().set_pager_state(id, PagerState::Live);
    directory.segment.set_pager_span(id, &(0..0));
    directory.segment.set_uninformed(id, false);
    directory.segment.set_pager_token(id, token);
    state.pagers.insert(
        id,
        RemotePager {
            token,
            is_announced: true,
            ..RemotePager::default()
        },
    );
    Ok(id)
}

impl Drop for PagerLink {
    fn drop(&mut self) {
        self.directory.change(|state| {
            if let Ok(pager) = self.pager(&mut state.pagers) {
                pager.waker = None;
                state.home.disconnect(self.id);
            }
        });
    }
}
