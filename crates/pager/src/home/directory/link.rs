//! The connection of one pager, as its thread in the server uses it.
//!
//! The server replies to each exchange at once. Messages that arise later leave in a *push*, which
//! is small, and of which there is one between two exchanges. So the server never waits to send
//! while the pager waits to send.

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
use mcomp_wire::{BLOCK_SIZE, Status, control};

use super::leases::LEASE_TICKS;
use super::{Directory, DirectoryState, RECALL_TIMEOUT, REVOKED_TOKEN, RemoteMapping, RemotePager};
use crate::areas::areas_of;
use crate::event::{self, Waker};

/// Maximum number of pagers of one address, or of one user of this machine.
const PAGERS_PER_ORIGIN: usize = 64;
/// Maximum numbers of messages and of carried blocks in a reply, and in a push.
const REPLY_MAX: (usize, u64) = (128, MAX_PAGER_BLOCKS);
const PUSH_MAX: (usize, u64) = (8, 1);

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Reason why the connection of a pager ends.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct LinkError {
    /// Status of the last frame. [`Status::NotFound`] tells the pager that its blocks are gone.
    pub status: Status,
    /// Reason as a sentence.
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
            "the server has given up the pager of this machine",
        )
    }
}

impl From<Violation> for LinkError {
    fn from(violation: Violation) -> LinkError {
        LinkError::new(Status::Malformed, violation)
    }
}

/// The connection of a pager. After it is dropped, the pager keeps its blocks.
pub struct PagerLink {
    directory: Arc<Directory>,
    id: PagerId,
    /// It also tells this connection from a later one of the same pager.
    waker: Arc<Waker>,
    /// Standing of the pager at the attach.
    pager_state: PagerState,
    /// Numbers of the claims on this connection, until it has announced all.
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
        let is_reserved = [0, REVOKED_TOKEN].contains(&attach.token);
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
        pager
            .waker
            .replace(Arc::clone(&waker))
            .iter()
            .for_each(|earlier| earlier.wake());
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

    /// The reply to the attach.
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

    /// Takes the body of an exchange, and renews the lease.
    pub fn receive(&mut self, body: &[u8]) -> Result<(), LinkError> {
        let messages = mapping::parse::<ToHome>(body)
            .map_err(|error| LinkError::new(Status::Malformed, error))?;
        let directory = Arc::clone(&self.directory);
        directory.timers.check();
        let mut guard = directory.state.lock();
        let is_deferred =
            |state: &mut DirectoryState| state.home.defers(self.id, &directory.blocks());
        if directory
            .changed
            .wait_while_for(&mut guard, is_deferred, RECALL_TIMEOUT)
            .timed_out()
        {
            return Err(LinkError::busy(
                "the server is overwriting blocks of this pager",
            ));
        }
        let state = &mut *guard;
        let awaits = state.home.awaits(self.id);
        let unsent = state.home.unsent(self.id);
        let pager = self.pager(&mut state.pagers)?;
        if unsent > MAX_PAGER_MESSAGES {
            return Err(Violation("the pager asks faster than it takes the replies").into());
        }
        let blocks = directory.blocks();
        let returns_stores = messages.iter().any(|(message, _)| {
            matches!(message, ToHome::Return(Transfer { blocks: given, mode: Mode::None, .. })
                if given.start < blocks.count() && blocks.holders(given.start).mode(self.id) == Mode::Write)
        });
        let replies = messages
            .iter()
            .any(|(message, _)| matches!(message, ToHome::RecallAck | ToHome::Rejoin));
        // Only progress delays the end of an expired pager.
        if directory.pager_state(self.id) == PagerState::Live || replies || returns_stores {
            pager.quiet_ticks = 0;
        }
        pager.has_fetched_in_debt &= awaits && !replies;
        // A stopped pager replies to all recalls by its return, which may take longer than a lease.
        let is_returning = returns_stores && !pager.has_fetched_in_debt;
        if pager.is_announced && !pager.has_revoked() && (!awaits || replies || is_returning) {
            pager.owing_ticks = 0;
        }
        state.returns += u64::from(is_returning);
        let taken = messages
            .into_iter()
            .try_for_each(|(message, bytes)| self.take(state, message, bytes));
        self.directory.advance(state, Some(self.id));
        self.is_detached = !state.pagers.contains_key(&self.id);
        self.may_push = !self.is_detached;
        taken
    }

    /// Waits until `socket` is readable, or until a push is due. Returns whether a push is due.
    pub fn await_push(&mut self, socket: BorrowedFd<'_>) -> io::Result<bool> {
        while !self.is_detached {
            let mut state = self.directory.state.lock();
            // The push of a link that has ended fails, which closes the connection.
            if self.pager(&mut state.pagers).is_err()
                || self.may_push && state.home.unsent(self.id) > 0
            {
                self.may_push = false;
                return Ok(true);
            }
            drop(state);
            if event::wait(
                [event::readable(&socket), event::readable(&*self.waker)],
                None,
            )?[0]
            {
                break;
            }
            self.waker.reset();
        }
        Ok(false)
    }

    /// Appends the body of the reply to an exchange, or of the push that is due. `room` gets its
    /// length, and returns the buffer for it, unless memory is short.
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
        messages
            .iter_mut()
            .try_for_each(|message| self.prepare(message))?;
        let head = control::encode(&messages);
        let carried: u64 = messages.iter().map(Message::carried_blocks).sum();
        let out = room(head.len() + (carried * BLOCK_SIZE) as usize);
        let out = out.ok_or_else(|| {
            LinkError::busy("the buffers of this server are used up (limits.buffer_budget)")
        })?;
        out.extend_from_slice(&head);
        messages.iter().try_for_each(|message| match message {
            ToPager::Grant(Transfer {
                blocks,
                has_bytes: true,
                ..
            }) => self
                .directory
                .segment
                .read_append(self.span_of(blocks), out)
                .map_err(LinkError::busy),
            _ => Ok(()),
        })
    }

    /// Takes granted blocks from the programs of this machine. A grant of zeros becomes
    /// [`ToPager::Zeros`].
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
            let mut mapped = programs
                .loadable(blocks)
                .into_iter()
                .flat_map(|mapped| common(&mapped, blocks));
            mapped
                .try_for_each(|block| segment.hide(block))
                .map_err(LinkError::busy)?;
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

    /// The pager of this connection, unless it has another connection or its lease has ended.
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
        let pager = pager
            .ok_or_else(|| LinkError::busy("this connection is no longer the link of a pager"))?;
        let is_late = pager.owing_ticks > LEASE_TICKS;
        if is_late {
            Err(LinkError::busy(
                "this pager has owed a reply for a whole lease",
            ))
        } else {
            Ok(pager)
        }
    }

    fn take(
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
            ToHome::Return(give) => Home::return_blocks(self.id, &give, bytes, &mut blocks)?,
            ToHome::RecallAck => {
                state.home.recall_acked(self.id, &mut blocks)?;
                state.returns += 1;
            }
            ToHome::Map(number, info) => {
                let reject = |reason: String| {
                    ToPager::Revoke(number, limits::cut_message(&reason).to_owned())
                };
                let tag = info.spec.tag;
                let reply = self
                    .map(pager, number, info)
                    .map_or_else(reject, |()| ToPager::Mapped(number));
                // A correct pager stays below the limit.
                if !pager.mappings.contains_key(&number)
                    && pager.rejected.len() < 2 * MAX_MAPPING_SPECS
                {
                    pager.rejected.insert(number, tag);
                    self.announced
                        .iter_mut()
                        .for_each(|announced| _ = announced.insert(number));
                }
                state.home.send(self.id, reply);
            }
            ToHome::Unmap(number) => {
                pager.mappings.remove(&number);
                pager.rejected.remove(&number);
                self.announced
                    .iter_mut()
                    .for_each(|announced| _ = announced.remove(&number));
                self.note_if_informed(pager);
            }
            ToHome::Announced => {
                let announced = self
                    .announced
                    .take()
                    .ok_or(Violation("a second end of the announcements"))?;
                pager
                    .mappings
                    .retain(|number, _| announced.contains(number));
                pager
                    .rejected
                    .retain(|number, _| announced.contains(number));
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
                        "an expired pager has returned with all its stores"
                    );
                }
                state
                    .home
                    .rejoin(self.id, pager.blocks(&directory.segment), &mut blocks);
                (pager.areas, pager.oldest_store) = Default::default();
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
                _ = directory.expel(
                    state,
                    self.id,
                    "it has asked for that",
                    directory.rules.accepts_loss,
                )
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
                || fetch.mode == Mode::Write && self.directory.programs.is_mapped(needed);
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

    /// Adds a claim, or returns the reason against it.
    fn map(
        &mut self,
        pager: &mut RemotePager,
        number: u32,
        info: MappingInfo,
    ) -> Result<(), String> {
        let mappings = &mut pager.mappings;
        let bytes = &info.spec.bytes;
        if let Some(known) = mappings.get_mut(&number) {
            known.info.pid = info.pid;
            self.announced
                .iter_mut()
                .for_each(|announced| _ = announced.insert(number));
            return known
                .revoked
                .clone()
                .or_else(|| known.revoked_lazily.clone())
                .map_or(Ok(()), Err);
        }
        if bytes.is_empty() || bytes.end > self.directory.segment.k_bytes() {
            return Err(format!(
                "bytes {bytes:?} are outside of the server's memory"
            ));
        }
        // Claims of the last connection stay until the end of the announcements.
        if mappings.len() >= MAX_MAPPING_SPECS * if self.announced.is_some() { 2 } else { 1 } {
            return Err(format!(
                "this pager maps {MAX_MAPPING_SPECS} different ranges of the server already: end \
                 some"
            ));
        }
        self.directory.check(&info.spec)?;
        if self.directory.programs.keep_at_home(&info.spec.blocks()) {
            return Err(
                "a program on the server's machine maps it without userfaultfd: `mcomp map ls` \
                 lists it"
                    .to_owned(),
            );
        }
        let (segment, new) = (&self.directory.segment, info.spec.blocks());
        let span = Some(segment.pager_span(self.id))
            .filter(|_| !mappings.is_empty() || !pager.is_announced);
        segment.set_pager_span(
            self.id,
            &span.map_or(new.clone(), |span| {
                span.start.min(new.start)..span.end.max(new.end)
            }),
        );
        // An earlier server has ended one of these claims, and this one does not know which.
        let is_suspect =
            !pager.is_announced && info.spec.is_allocation && segment.is_uninformed(self.id);
        let revoked_lazily =
            is_suspect.then(|| "an allocation was freed while this machine was away".to_owned());
        mappings.insert(
            number,
            RemoteMapping {
                info,
                faults: 0,
                revoked: None,
                revoked_lazily: revoked_lazily.clone(),
            },
        );
        self.announced
            .iter_mut()
            .for_each(|announced| _ = announced.insert(number));
        revoked_lazily.map_or(Ok(()), Err)
    }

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
                "a new pager needs its number",
                directory.rules.accepts_loss,
            );
        }
    }
    let Some(id) = free().filter(|_| count_own(state) < PAGERS_PER_ORIGIN) else {
        let all = state.pagers.len();
        let own = count_own(state);
        return Err(LinkError::busy(format!(
            "the server has {all} pagers, {own} of them from this address: end some, or use \
             release mode"
        )));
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
