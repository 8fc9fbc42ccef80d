//! A program's connection to one pager, and the mapping parts that this pager serves. Only the
//! agent thread uses a link.
//!
//! Two orderings matter. New memory stays inaccessible until the pager has registered it, because
//! an earlier store would go unnoticed. And after an unmap, the addresses stay reserved until the
//! pager has forgotten the mapping, because the pager changes our page tables by address and would
//! otherwise affect whatever is mapped there next.
//!
//! If the pager is a local server and it restarts, the link reconnects and registers its parts
//! again. If the pager is `mcomp pager`, the link watches its lease timer: a frozen pager can't
//! remove our pages before its lease expires, so we then remove them ourselves.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_net::Backoff;
use mcomp_process::Descriptor;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::UserfaultLevel;
use rustix::event::{PollFd, PollFlags};
use rustix::process::{PidfdFlags, getpid, pidfd_open};

use super::waits::{Waits, say};
use crate::application::backing::Backing;
use crate::application::kept::KeptSegment;
use crate::application::part::Part;
use crate::channel::Channel;
use crate::error::MapError;
use crate::event;
use crate::message::{PagerMessage, ProgramMessage, Registration};
use crate::userfault::Userfault;

/// The delays for reconnecting to a restarted server. They are short, because the new server can't
/// use our mapped blocks until we have registered with it.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(50));
/// How often we drop our page table entries again while the pager's lease timer is expired. Once
/// isn't enough, because the pager could have been installing a page at just that moment.
const HIDE_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of messages that we handle from one pager before turning to the next, for
/// fairness.
const MESSAGES_MAX: usize = 256;

pub(super) struct Link {
    id: u64,
    backing: Backing,
    /// `None` if this process can't use userfaultfd ([`UserfaultLevel::Plain`]).
    userfault: Option<Userfault>,
    userfault_level: UserfaultLevel,
    channel: Option<Channel>,
    /// The mapping parts that this pager serves, keyed by their start address in this process.
    parts: BTreeMap<u64, LinkedPart>,
    /// Inode of the mapped file, which lets us detect that the server's segment was replaced.
    inode: u64,
    /// The server's segment, if our parts are to become private memory when it is removed.
    kept: Option<KeptSegment>,
    /// While reconnecting: the time of the next attempt.
    retry_at: Option<Instant>,
    backoff: Backoff,
    /// The lease timer that `mcomp pager` sent us. It is expired (readable) whenever we must not
    /// access the cached pages.
    timer: Option<Descriptor<OwnedFd>>,
    /// While the lease timer is expired: when to check it again and drop our page table entries.
    hide_due: Option<Instant>,
    /// IDs of the other links whose lease timers we have sent to this link's server.
    shared_timers: BTreeSet<u64>,
    /// How long an unmap or the process exit waits for the pager when it reports no progress.
    flush_timeout: Duration,
    /// While an unmap or the process exit is waiting for the pager: when the wait began, or when
    /// the pager last reported progress.
    owed_since: Option<Instant>,
    /// Whether we have stopped waiting for the pager, because `flush_timeout` has elapsed since
    /// `owed_since`.
    is_overdue: bool,
    waits: Waits,
    is_leaving: bool,
    is_stale: bool,
}

struct LinkedPart {
    part: Arc<Part>,
    stage: PartStage,
    /// The ID that the server assigned to an in-place mapping. We include it whenever we register
    /// the part.
    mapping_id: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PartStage {
    Starting,
    Mapped,
    /// The program can no longer access the pages, and we are waiting for the pager to confirm the
    /// unmap.
    Ending,
}

impl Link {
    /// Creates a link and its userfaultfd, without connecting yet. Without userfaultfd, only a
    /// local server's segment can be mapped.
    pub(super) fn new(id: u64, backing: &Backing) -> Result<Link, MapError> {
        let (userfault, userfault_level) = match Userfault::create() {
            Err(error) if error.is_no_userfault() && backing.cache().is_none() => {
                (None, UserfaultLevel::Plain)
            }
            Err(error) => return Err(error),
            Ok((userfault, level)) => (Some(userfault), level),
        };
        Ok(Link {
            id,
            backing: backing.clone(),
            userfault,
            userfault_level,
            channel: None,
            parts: BTreeMap::new(),
            inode: 0,
            kept: None,
            retry_at: None,
            backoff: BACKOFF,
            timer: None,
            hide_due: None,
            shared_timers: BTreeSet::new(),
            flush_timeout: Duration::ZERO,
            owed_since: None,
            is_overdue: false,
            waits: Waits::new(),
            is_leaving: false,
            is_stale: false,
        })
    }

    pub(super) fn is_cached(&self) -> bool {
        self.backing.cache().is_some()
    }

    /// Whether a new mapping part with this backing file can use this link.
    pub(super) fn serves(&self, backing: &Backing) -> bool {
        // A link to `mcomp pager` can't be reused after its connection closes, because the next
        // pager will have a different cache file.
        let has_ended = self.is_cached() && self.timer.is_some() && self.channel.is_none();
        self.backing == *backing && !self.is_leaving && !has_ended
    }

    pub(super) fn has(&self, part: &Arc<Part>) -> bool {
        self.parts
            .get(&part.pages.base())
            .is_some_and(|linked| Arc::ptr_eq(&linked.part, part))
    }

    /// Whether the agent must keep this link. We keep an idle connection to `mcomp pager` until the
    /// pager closes it, so that a process that exits soon after its last unmap can still wait for
    /// the pager to finish.
    pub(super) fn is_needed(&self) -> bool {
        !self.parts.is_empty() || (self.is_cached() && self.channel.is_some())
    }

    /// Whether the process may have read stale data through this link, because the pager overran
    /// its lease.
    pub(super) fn is_stale(&self) -> bool {
        self.is_stale
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    pub(super) fn delays_exit(&self) -> bool {
        self.is_leaving && self.channel.is_some() && !self.is_overdue
    }

    /// Connects to the pager and sends `Hello`, unless we are already connected.
    pub(super) fn connect(&mut self) -> Result<(), MapError> {
        if self.channel.is_none() {
            let channel = self.backing.connect()?;
            // A container's seccomp policy may forbid pidfd_open(2). The pager then notices our
            // exit only when the connection closes.
            let process = pidfd_open(getpid(), PidfdFlags::empty()).ok();
            let files: Vec<_> = self
                .userfault
                .iter()
                .map(AsFd::as_fd)
                .chain(process.iter().map(AsFd::as_fd))
                .collect();
            let hello = ProgramMessage::Hello {
                pid: std::process::id(),
                userfault_level: self.userfault_level,
                server: self.backing.wanted(),
            };
            channel.send_with(&hello, &files);
            self.channel = Some(channel);
            self.waits.forget_question();
        }
        Ok(())
    }

    pub(super) fn map(&mut self, part: Arc<Part>) {
        let base = part.pages.base();
        self.tell(&ProgramMessage::Open {
            base,
            blocks: part.source.spec.blocks(),
        });
        self.waits.observe_within(part.wait_max);
        self.parts.insert(
            base,
            LinkedPart {
                part,
                stage: PartStage::Starting,
                mapping_id: 0,
            },
        );
    }

    /// Sends a message on behalf of another thread. If we are waiting for a server to restart, we
    /// instead cancel the part's pins, so that a thread waiting for a pin reply sees a rejection.
    pub(super) fn send(&self, part: &Part, message: &ProgramMessage) {
        match &self.channel {
            Some(channel) if self.retry_at.is_none() => channel.send(message),
            _ => part.change(|state| state.pins.clear()),
        }
    }

    /// Tells the pager that a dropped part's pages are gone, and starts the timeout for its
    /// confirmation.
    pub(super) fn unmap(&mut self, part: &Part) {
        self.forget(part.pages.base());
        if self.is_overdue {
            part.release();
        }
        if self.parts.contains_key(&part.pages.base()) {
            self.owed_since.get_or_insert_with(Instant::now);
        }
    }

    /// Tells `mcomp pager` that the process is exiting, so that it flushes our stores. A local
    /// server doesn't need to be told, because our stores went directly to its segment.
    pub(super) fn leave(&mut self) {
        if self.is_cached() {
            self.tell(&ProgramMessage::Leave);
            self.is_leaving = true;
            self.owed_since.get_or_insert_with(Instant::now);
        }
    }

    /// If this link's server is a local one of `cluster`, lets our parts outlive it. Returns their
    /// recallable blocks, as [`keep_mappings`](super::keep_mappings) does.
    pub(super) fn keep(&mut self, cluster: &str) -> Vec<(u32, Range<u64>)> {
        let Some(kept) = KeptSegment::open(cluster, &self.backing) else {
            return Vec::new();
        };
        let recallable = self
            .parts_in(PartStage::Mapped)
            .flat_map(|linked| kept.recallable_blocks(&linked.part))
            .map(|blocks| (self.backing.id().server, blocks))
            .collect();
        self.kept = Some(kept);
        recallable
    }

    /// If our parts are to outlive the server, checks now whether it has ended.
    pub(super) fn settle(&mut self) {
        if self.kept.is_some() {
            self.receive();
            if self.channel.is_none() {
                self.find_next_server();
            }
        }
    }

    /// Revokes all parts and closes the connection.
    pub(super) fn end(&mut self, reason: &str) {
        self.revoke(&self.bases(|_| true), reason);
        self.disconnect(&io::Error::other(reason));
    }

    /// Tells this link's server which lease timers to watch. We send it the timer of each new link
    /// in `cached`, and withdraw the timers of links that no longer exist.
    pub(super) fn share_timers(&mut self, cached: &[Link]) {
        let Some(channel) = &self.channel else { return };
        for Link { id, timer, .. } in cached {
            if let Some(timer) = timer
                && self.shared_timers.insert(*id)
            {
                channel.send_with(&ProgramMessage::Watch(*id), &[timer.as_fd()]);
            }
        }
        let has_ended = |id: &u64| cached.iter().all(|link| link.id != *id);
        for id in self.shared_timers.extract_if(.., has_ended) {
            channel.send(&ProgramMessage::Unwatch(id));
        }
    }

    /// Returns the poll events for this link. An expired lease timer is left out, because it stays
    /// readable and would make the agent thread spin.
    pub(super) fn events(&self) -> impl Iterator<Item = PollFd<'_>> {
        let timer = match &self.timer {
            Some(timer) if self.hide_due.is_none() => Some(event::readable(timer)),
            _ => None,
        };
        self.channel
            .iter()
            .map(|channel| channel.event(PollFlags::IN))
            .chain(timer)
    }

    /// Returns the earliest time at which [`Link::handle_deadlines`] has work to do.
    pub(super) fn due(&self) -> Option<Instant> {
        let retry = self.retry_at.filter(|_| self.channel.is_none());
        [
            retry,
            self.flush_deadline(),
            self.hide_due,
            Some(self.waits.due()),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the time at which a pending unmap or exit stops waiting for the pager. `None` if
    /// nothing is waiting, or if the wait has already timed out.
    fn flush_deadline(&self) -> Option<Instant> {
        if self.is_overdue {
            return None;
        }
        Some(self.owed_since? + self.flush_timeout)
    }

    /// Does all time-driven work that is due: checking the lease timer, reconnecting, timing out
    /// unmaps, and checking for slow page faults.
    pub(super) fn handle_deadlines(&mut self) {
        let now = Instant::now();
        if self.hide_due.is_none_or(|due| now >= due) {
            if self.has_timer_expired() {
                self.hide_due = Some(now + HIDE_INTERVAL);
                self.hide_pages();
            } else {
                self.hide_due = None;
            }
        }
        if let Some(at) = self.retry_at
            && self.channel.is_none()
            && now >= at
        {
            self.find_next_server();
        }
        if self
            .flush_deadline()
            .is_some_and(|deadline| now >= deadline)
        {
            self.is_overdue = true;
            self.warn_of_unsent_stores();
            for linked in self.parts_in(PartStage::Ending) {
                linked.part.release();
            }
        }
        if now >= self.waits.due() {
            self.revoke_if_lost();
            self.check_waiting_faults();
        }
    }

    /// Handles the messages that have arrived from the pager, without blocking.
    pub(super) fn receive(&mut self) {
        let is_closed = self.userfault.as_ref().is_some_and(Userfault::is_closed)
            || self
                .channel
                .as_ref()
                .is_some_and(|channel| !channel.is_own());
        if is_closed {
            return self.end("the program has closed the descriptors of the library");
        }
        let mut replied = BTreeSet::new();
        for _ in 0..MESSAGES_MAX {
            let Some(channel) = &self.channel else { break };
            channel.flush();
            match channel.receive() {
                // These two messages affect other links too: `Welcome` can bring a lease timer to
                // share, and `Stale` revokes all mappings. Return to the agent's main loop, which
                // deals with that, before we read on.
                Ok(Some((
                    message @ (PagerMessage::Welcome { .. } | PagerMessage::Stale),
                    mut files,
                ))) => {
                    self.handle_message(message, files.pop());
                    break;
                }
                Ok(Some((message, mut files))) => {
                    if let PagerMessage::Synced { base }
                    | PagerMessage::Done { base, .. }
                    | PagerMessage::Pinned { base, .. } = message
                    {
                        replied.insert(base);
                    }
                    self.handle_message(message, files.pop());
                }
                Ok(None) => break,
                Err(error) => self.lose_connection(&error),
            }
        }
        // Notify each part once per batch of replies, because every notification wakes all threads
        // that are waiting on the part.
        for base in replied {
            if let Some(part) = self.part_at(base) {
                part.wake_waiters();
            }
        }
    }

    fn lose_connection(&mut self, error: &io::Error) {
        if self.is_leaving {
            // The process is exiting, so don't revoke the memory. Other threads that fault should
            // block until the process is gone, rather than die of SIGBUS.
            self.channel = None;
            return;
        }
        if self.is_cached() {
            self.revoke(
                &self.bases(|linked| linked.stage == PartStage::Mapped),
                &self.explain_end("the pager of this machine has ended"),
            );
            // If the pager died with its lease timer expired, nobody can ask the servers whether
            // they reassigned our blocks. We have to assume that we read stale data.
            self.is_stale |= !self.parts.is_empty() && self.has_timer_expired();
        }
        self.disconnect(error);
    }

    fn handle_message(&mut self, message: PagerMessage, file: Option<OwnedFd>) {
        match message {
            PagerMessage::Welcome { .. } if self.is_cached() && file.is_none() => {
                self.end("this process has too many open files");
            }
            PagerMessage::Welcome { flush_timeout } => {
                self.flush_timeout = flush_timeout;
                self.timer = file.map(Descriptor::from);
                self.retry_at = None;
                self.backoff = BACKOFF;
                for linked in self.parts_in(PartStage::Mapped) {
                    self.tell(&linked.registration());
                }
            }
            PagerMessage::File {
                base,
                offset,
                mapping_id,
                cache_bytes,
            } => {
                self.continue_start(base, |link, part| link.map_file(part, file, offset));
                if let Some(linked) = self.parts.get_mut(&base)
                    && linked.stage == PartStage::Starting
                {
                    linked.part.lock().cache_bytes = cache_bytes;
                    linked.mapping_id = mapping_id;
                    if let Some(channel) = &self.channel {
                        channel.send(&linked.registration());
                    }
                }
            }
            PagerMessage::Registered { base } => self.allow(base),
            PagerMessage::Synced { base } => {
                if let Some(part) = self.part_at(base) {
                    part.lock().syncs_done += 1;
                }
            }
            PagerMessage::Done {
                base,
                call,
                traffic,
            } => {
                if let Some(part) = self.part_at(base)
                    && let Some(slot) = part.lock().calls.get_mut(&call)
                {
                    *slot = Some(traffic);
                }
            }
            PagerMessage::Pinned { base, pin, reply } => {
                if let Some(part) = self.part_at(base)
                    && let Some(slot) = part.lock().pins.get_mut(&pin)
                {
                    *slot = Some(reply);
                }
            }
            PagerMessage::Revoked { base, reason } => self.revoke(&[base], &reason),
            PagerMessage::Unmapped { base } => {
                if let Some(linked) = self.parts.get(&base)
                    && linked.stage == PartStage::Ending
                {
                    self.release(base);
                }
                self.note_progress();
            }
            PagerMessage::Progress => self.note_progress(),
            PagerMessage::Waits(wait) => self.waits.take_reply(wait),
            PagerMessage::Hide => {
                self.hide_pages();
                self.tell(&ProgramMessage::Hidden);
            }
            PagerMessage::Ping => self.tell(&ProgramMessage::Pong),
            PagerMessage::Ended(reason) => self.end(&reason),
            PagerMessage::Stale => self.is_stale = true,
        }
    }

    /// Runs one setup step for the part at address `base`, if it is still being set up. If the step
    /// fails, we pass the error to the thread that is creating the mapping, and tell the pager to
    /// forget the part.
    fn continue_start(
        &mut self,
        base: u64,
        step: impl FnOnce(&mut Link, &Part) -> Result<(), MapError>,
    ) {
        let part = match self.parts.get(&base) {
            Some(linked) if linked.stage == PartStage::Starting => Arc::clone(&linked.part),
            _ => return,
        };
        let has_succeeded = part.change(|state| {
            if state.is_dropped {
                return false;
            }
            if let Err(error) = step(self, &part) {
                state.started = Some(Err(error));
                return false;
            }
            true
        });
        if !has_succeeded {
            self.forget(base);
        }
    }

    /// Maps the file that the pager sent, without allowing access yet, and registers the pages with
    /// userfaultfd. For an in-place mapping, the open file holds the file lock that reserves the
    /// mapping ID. The mapped pages keep that lock alive after we close the descriptor.
    fn map_file(
        &mut self,
        part: &Part,
        file: Option<OwnedFd>,
        offset: u64,
    ) -> Result<(), MapError> {
        let file = file.ok_or_else(|| io::Error::from_raw_os_error(libc::EMFILE));
        let file = File::from(file.map_err(MapError::io("receive the memory"))?);
        self.inode = file
            .metadata()
            .map_err(MapError::io("inspect the memory"))?
            .ino();
        let offset = offset + part.source.spec.blocks().start * BLOCK_SIZE;
        part.pages
            .map(file, offset)
            .map_err(MapError::io("map memory"))?;
        if let Some(userfault) = &self.userfault {
            userfault
                .register(part.pages.base(), part.pages.len())
                .map_err(MapError::Kernel)?;
        }
        Ok(())
    }

    /// Makes a part accessible, now that the pager has registered it and will handle its page
    /// faults.
    fn allow(&mut self, base: u64) {
        self.continue_start(base, |_, part| {
            part.pages
                .allow(part.is_read_only)
                .map_err(MapError::io("allow access to mapped memory"))
        });
        let Some(linked) = self.parts.get_mut(&base) else {
            return;
        };
        if linked.stage == PartStage::Starting {
            linked.stage = PartStage::Mapped;
            linked.part.finish_start(Ok(self.userfault_level));
        } else {
            // We have registered again after a server restart. The previous server may have read
            // page faults without resolving them, so make the blocked threads fault again.
            self.repeat_faults(&self.parts[&base].part);
        }
    }

    /// Revokes the parts at these addresses, so that any further access raises SIGBUS. Parts that
    /// are still being set up fail with an error instead.
    fn revoke(&mut self, bases: &[u64], reason: &str) {
        let mut has_said = false;
        for base in bases {
            let Some(LinkedPart { part, stage, .. }) = self.parts.get(base) else {
                continue;
            };
            part.change(|state| match stage {
                PartStage::Starting => {
                    state.started = Some(Err(MapError::Rejected(reason.to_owned())))
                }
                PartStage::Mapped if !state.is_dropped => {
                    if !has_said {
                        has_said = true;
                        say(&format!(
                            "memory that this program maps is gone: {reason}. Accessing it will \
                             kill the program with SIGBUS."
                        ));
                    }
                    if let Err(error) = part.pages.revoke() {
                        abort(&error);
                    }
                    state.revoked = Some(reason.to_owned());
                    state.pins = BTreeMap::new();
                }
                PartStage::Mapped | PartStage::Ending => {}
            });
            self.repeat_faults(part);
            self.forget(*base);
        }
    }

    /// Tells the pager that the program can no longer access a part. If we have no connection,
    /// releases the part immediately.
    fn forget(&mut self, base: u64) {
        match (self.parts.get_mut(&base), &self.channel) {
            (Some(linked), Some(channel)) if linked.stage != PartStage::Ending => {
                linked.stage = PartStage::Ending;
                channel.send(&ProgramMessage::Unmap { base });
            }
            (_, Some(_)) => {}
            (_, None) => self.release(base),
        }
    }

    fn release(&mut self, base: u64) {
        if let Some(linked) = self.parts.remove(&base) {
            linked.part.release();
        }
    }

    fn warn_of_unsent_stores(&self) {
        let may_have_stores = |LinkedPart { part, stage, .. }: &LinkedPart| {
            (self.is_leaving || *stage == PartStage::Ending)
                && !part.pages.is_read_only()
                && part.check().is_ok()
        };
        // The pager's welcome message sets `flush_timeout`. If we never received it, the pager
        // hasn't mapped any page for us, so there can be no unsent stores to warn about.
        let is_welcomed = !self.flush_timeout.is_zero();
        if let Some(id) = self.backing.cache()
            && is_welcomed
            && self.parts.values().any(may_have_stores)
        {
            say(&format!(
                "server {} has not confirmed the last stores to a closed mapping. The pager will \
                 deliver them later, unless it is killed. To wait for delivery, call `sync` before \
                 closing the mapping.",
                id.server
            ));
        }
    }

    fn note_progress(&mut self) {
        let owes = self.is_leaving || self.parts_in(PartStage::Ending).next().is_some();
        self.owed_since = owes.then(Instant::now);
        self.is_overdue = false;
    }

    /// Closes the connection and schedules a reconnect. Parts that were being set up fail, and
    /// parts that were being unmapped are released. The fully mapped parts remain, to be registered
    /// with the restarted server.
    fn disconnect(&mut self, error: &io::Error) {
        self.channel = None;
        for base in self.bases(|linked| linked.stage == PartStage::Starting) {
            self.continue_start(base, |_, _| {
                Err(MapError::NoPager(io::Error::new(
                    error.kind(),
                    error.to_string(),
                )))
            });
        }
        for base in self.bases(|linked| linked.stage == PartStage::Ending) {
            self.release(base);
        }
        for linked in self.parts.values() {
            linked.part.change(|state| state.pins.clear());
        }
        self.shared_timers.clear();
        self.note_progress();
        self.retry_later();
    }

    fn find_next_server(&mut self) {
        match self.connect() {
            Ok(()) => {}
            Err(_) if self.backing.is_replaced(self.inode) => {
                self.make_private();
                self.end(&self.explain_end("the segment of its server was removed or replaced"))
            }
            Err(_) => self.retry_later(),
        }
    }

    /// Ends the parts by turning their pages into private memory, if the program has asked for
    /// that. A part for which this fails is left for the caller to revoke.
    fn make_private(&mut self) {
        let Some(kept) = self.kept.take() else {
            return;
        };
        for base in self.bases(|linked| linked.stage == PartStage::Mapped) {
            let part = &self.parts[&base].part;
            let is_private = part.change(|state| {
                if state.is_dropped {
                    return false;
                }
                let Ok(is_complete) = kept.make_private(part) else {
                    return false;
                };
                if !is_complete {
                    say(
                        "some memory that this program maps is gone: its scratch cluster was \
                         closed before another machine had returned it. Accessing it will kill the \
                         program with SIGBUS.",
                    );
                }
                state.revoked = Some("its scratch cluster was closed".to_owned());
                true
            });
            if is_private {
                self.repeat_faults(part);
                self.forget(base);
            }
        }
    }

    /// Explains why our pager or segment has vanished. That is how every scratch cluster ends, but
    /// from here, a failure looks the same.
    fn explain_end(&self, symptom: &str) -> String {
        let is_scratch = |linked: &LinkedPart| linked.part.lost_servers.is_for_scratch();
        if self.parts.values().any(is_scratch) {
            format!("its scratch cluster was closed, or has failed ({symptom})")
        } else {
            symptom.to_owned()
        }
    }

    fn retry_later(&mut self) {
        self.retry_at = Some(Instant::now() + self.backoff.next_delay());
    }

    fn has_timer_expired(&self) -> bool {
        self.timer.as_ref().is_some_and(event::is_readable)
    }

    fn hide_pages(&self) {
        for LinkedPart { part, .. } in self.parts_in(PartStage::Mapped) {
            part.change(|state| state.pins.clear());
            // This can fail only if the program has unmapped our pages itself, which it isn't
            // allowed to do.
            let _ = part.pages.hide();
        }
    }

    /// Revokes our mappings if a scratch cluster has lost their server for good.
    fn revoke_if_lost(&mut self) {
        let Some(server) = self.backing.cache().map(|id| id.server) else {
            return;
        };
        // All parts of a link belong to the same cluster.
        let first = self.parts.values().next();
        if first.is_some_and(|linked| linked.part.lost_servers.contains(server)) {
            let reason = format!("the scratch cluster has lost server {server}");
            self.revoke(&self.bases(|_| true), &reason);
        }
    }

    /// Warns the user about a page fault that has been blocked for a long time, and revokes the
    /// mapping once the wait exceeds `mapping.wait_max`.
    fn check_waiting_faults(&mut self) {
        let has_faults = !self.is_leaving
            && self
                .userfault
                .as_ref()
                .is_some_and(Userfault::has_waiting_threads);
        if self.waits.tick(has_faults) {
            self.tell(&ProgramMessage::AskWait);
        }
        let no_reply_cause = match self.backing.cache() {
            Some(id) => format!(
                "server {} or the pager of this machine does not reply",
                id.server
            ),
            None => "the server of this machine does not reply".to_owned(),
        };
        let Some((base, time, cause)) = self.waits.longest(no_reply_cause) else {
            return;
        };
        let is_over = |linked: &LinkedPart| {
            base.is_none_or(|base| base == linked.part.pages.base())
                && linked.part.wait_max.is_some_and(|max| time >= max)
        };
        let reason = format!("an access has waited longer than mapping.wait_max, because {cause}");
        self.revoke(
            &self.bases(|linked| linked.stage == PartStage::Mapped && is_over(linked)),
            &reason,
        );
    }

    /// Wakes all threads that are blocked in a page fault on this part, so that they retry the
    /// access.
    fn repeat_faults(&self, part: &Part) {
        if let Some(userfault) = &self.userfault {
            // This can fail only if the range is outside the address space, or if the program has
            // closed our userfaultfd.
            let _ = userfault.wake(part.pages.base(), part.pages.len());
        }
    }

    fn bases(&self, is_chosen: impl Fn(&LinkedPart) -> bool) -> Vec<u64> {
        self.parts
            .iter()
            .filter(|(_, linked)| is_chosen(linked))
            .map(|(base, _)| *base)
            .collect()
    }

    fn part_at(&self, base: u64) -> Option<&Part> {
        self.parts.get(&base).map(|linked| &*linked.part)
    }

    fn parts_in(&self, stage: PartStage) -> impl Iterator<Item = &LinkedPart> {
        self.parts
            .values()
            .filter(move |linked| linked.stage == stage)
    }

    pub(super) fn tell(&self, message: &ProgramMessage) {
        if let Some(channel) = &self.channel {
            channel.send(message);
        }
    }
}

impl LinkedPart {
    fn registration(&self) -> ProgramMessage {
        let Part {
            source,
            pages,
            session,
            ..
        } = &*self.part;
        let base = pages.base();
        let spec = source.spec.clone();
        ProgramMessage::Register(Registration {
            is_read_only: self.part.is_read_only,
            base,
            mapping_id: self.mapping_id,
            spec,
            session: *session,
            are_stores_paused: self.part.lock().are_stores_paused,
        })
    }
}

fn abort(error: &io::Error) {
    say(&format!(
        "aborting, because the revoked memory cannot be unmapped: {error}"
    ));
    std::process::abort();
}
