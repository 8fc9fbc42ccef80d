//! The thread of a machine's pager for one server: [`Cache`] with programs, a connection and a
//! clock.
//!
//! The thread waits for faults, programs and the server at once, so its state needs no lock. Two
//! things change independently:
//!
//! - An uplink is *live* while it has a lease. Otherwise it is *stopped*: programs have no pages,
//!   and their faults wait. It starts like that, and becomes live when the server confirms its
//!   return.
//! - It is *open* while it accepts programs. It closes after the last one. Then it gives all
//!   changed blocks, and detaches.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_coherence::{Cache, LeaseOverrun, Pages, common, overlap};
use mcomp_net::Connection;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::{Attach, MappingSpec, Mode, PagerState, ToHome};
use parking_lot::Mutex;

use crate::cache::cache_file::CacheFile;
use crate::cache::eviction::{CacheSizes, Eviction, Excess};
use crate::cache::lease::{Lease, Leases};
use crate::cache::remains::Remains;
use crate::cache::write_back::WriteBack;
use crate::error::BoxError;
use crate::event::{self, Waker};
use crate::message::{CacheId, PagerMessage};
use crate::program::{PageTable, Program};

mod exchange;
mod users;

use users::{CacheUser, WaitingFault};

/// Time without mappings after which the connection to a program ends. The cache is gone with the
/// last of them.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Bounds of the delay between attempts to connect.
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(250);
/// Time for which a closed uplink keeps stores. A server that is stopped or down gives no pager up,
/// so it may still take them.
const KEEP_TIME: Duration = Duration::from_secs(86_400);
/// Size of a cache whose stop may outlast the lease, 64 MiB.
const LARGE_CACHE_BLOCKS: u64 = 16_384;
/// Longest time for discards between two exchanges. Freeing a large cache takes seconds.
const DISCARD_TIME: Duration = Duration::from_millis(20);
/// Time after which the clock of a process shows that a thread runs: two ticks of the slowest
/// kernel.
const ACCOUNTING_TIME: Duration = Duration::from_millis(20);

/// Opens a connection to the server with this id, within this time. The error is a sentence.
pub type Connector = Box<dyn Fn(u32, Duration) -> Result<Connection, BoxError> + Send + Sync>;

/// Settings of a [`MachinePager`](crate::MachinePager).
pub struct PagerSettings {
    /// Name by which programs find the pager.
    pub name: String,
    /// Name of the machine in reports.
    pub machine: String,
    /// Bytes of each server.
    pub k_bytes: u64,
    /// Limit for all caches together. They never take more than half of the free memory.
    pub cache_bytes: Option<u64>,
    /// Source of connections.
    pub connect: Connector,
    /// Closes a session of a program that has ended. It has a thread of its own, and the exit of
    /// the program waits for it.
    pub close_session: Box<dyn Fn(u128) + Send + Sync>,
}

/// State that all uplinks of a pager share. The atomics are relaxed, because they guard nothing.
pub(crate) struct Uplinks {
    pub(crate) settings: PagerSettings,
    pub(crate) leases: Leases,
    pub(crate) sizes: CacheSizes,
    /// Whether the pager ends after its last program.
    pub(crate) is_draining: AtomicBool,
    /// Whether the pager ends all mappings now.
    pub(crate) is_stopping: AtomicBool,
    /// Whether an uplink has ended with stores that its server lacks.
    pub(crate) has_lost_stores: AtomicBool,
}

/// The part of an uplink through which programs join it.
pub(crate) struct UplinkHandle {
    /// New programs; `None` after the uplink has closed. Taken alone.
    pub(crate) programs: Mutex<Option<Vec<Program>>>,
    pub(crate) waker: Arc<Waker>,
}

/// A process whose connection has ended, or that has announced its exit.
pub(crate) struct Departure {
    pub(crate) program: Arc<Program>,
    pub(crate) sessions: BTreeSet<u128>,
    pub(crate) remains: Option<Remains>,
    pub(crate) is_announced: bool,
}

pub(crate) struct Uplink {
    shared: Arc<Uplinks>,
    pub(crate) uplink_handle: Arc<UplinkHandle>,
    id: CacheId,
    attach: Attach,
    connection: Option<Connection>,
    /// `None` while the uplink is stopped.
    lease: Option<Lease>,
    /// Set while a stop waits for the programs to hide their pages.
    hiding_until: Option<Instant>,
    /// Settings of the server.
    lease_time: Duration,
    expel_after: Duration,
    /// Time of its last reply.
    replied_at: Instant,
    /// Shortest exchange so far.
    round_trip: Duration,
    /// Whether the server waits for an exchange after a push.
    owes_exchange: bool,
    /// Messages about claims for the next exchanges.
    announcements: VecDeque<ToHome>,
    cache: Cache,
    pages: CacheFile,
    write_back: WriteBack,
    eviction: Eviction,
    excess: Excess,
    users: Vec<CacheUser>,
    /// Number of each claim in `pages`.
    spec_ids: HashMap<MappingSpec, u32>,
    last_spec_id: u32,
    faults: Vec<WaitingFault>,
    /// Blocks that have just arrived for a fault, each with the time until which it stays. Without
    /// that, two machines could pass a block back and forth before either program runs.
    fresh: Vec<(u64, Instant)>,
    flushes: VecDeque<Flush>,
    discards: VecDeque<Discard>,
    departures: Vec<Departure>,
    /// Programs whose exit waits until the uplink has detached.
    last_programs: Vec<Arc<Program>>,
    /// Last time at which the uplink had a program.
    used_at: Instant,
    is_draining: bool,
    is_closed: bool,
    is_detached: bool,
}

/// Blocks whose changes must reach the server. It is complete when none is left, and the last
/// exchange is confirmed.
struct Flush {
    blocks: Range<u64>,
    /// The program that waits for it. Its connection stays open until then.
    program: Option<Arc<Program>>,
    /// The notice for that program.
    done: Option<PagerMessage>,
}

/// Blocks that a program discards, as far as they are left.
struct Discard {
    blocks: Range<u64>,
    mapping: Arc<PageTable>,
    call: u64,
}

impl Uplink {
    /// Connects to the server. The error is a sentence for the program.
    pub(crate) fn open(shared: &Arc<Uplinks>, id: CacheId) -> io::Result<Uplink> {
        let token = getrandom::u64()?.clamp(1, u64::MAX - 1);
        let mut uplink = Uplink {
            shared: Arc::clone(shared),
            uplink_handle: Arc::new(UplinkHandle {
                programs: Mutex::new(Some(Vec::new())),
                waker: Arc::new(Waker::new()?),
            }),
            id,
            attach: Attach {
                token,
                resumes: false,
                machine: shared.settings.machine.clone(),
            },
            connection: None,
            lease: None,
            hiding_until: None,
            lease_time: Duration::ZERO,
            expel_after: Duration::ZERO,
            replied_at: Instant::now(),
            round_trip: Duration::MAX,
            owes_exchange: false,
            announcements: VecDeque::new(),
            cache: Cache::default(),
            pages: CacheFile::new(shared.settings.k_bytes)?,
            write_back: WriteBack::default(),
            eviction: Eviction::default(),
            excess: Excess::default(),
            users: Vec::new(),
            spec_ids: HashMap::new(),
            last_spec_id: 0,
            faults: Vec::new(),
            fresh: Vec::new(),
            flushes: VecDeque::new(),
            discards: VecDeque::new(),
            departures: Vec::new(),
            last_programs: Vec::new(),
            used_at: Instant::now(),
            is_draining: false,
            is_closed: false,
            is_detached: false,
        };
        uplink.suspend()?;
        uplink.connection = Some(uplink.connect_first().map_err(io::Error::other)?);
        uplink.used_at = Instant::now();
        Ok(uplink)
    }

    /// Serves programs until the uplink has ended. `depart` must not wait.
    pub(crate) fn run(mut self, depart: impl Fn(Departure)) {
        let served = self.serve(&depart);
        if served.is_err() {
            // Stopped programs still have the file. Without its pages, their next access waits for
            // the SIGBUS.
            let _ = self.pages.discard(&self.all_blocks());
        }
        self.shared.leases.remove(self.attach.token);
        self.shared.sizes.remove(self.attach.token);
        if let Err(error) = served {
            let is_stale = self.shared.leases.overrun(LeaseOverrun::is_stale);
            if is_stale {
                for user in &self.users {
                    user.program.notify(&PagerMessage::Stale);
                }
            }
            self.close(&error.to_string());
            let has_lost_stores = self.cache.has_changes();
            self.shared
                .has_lost_stores
                .fetch_or(has_lost_stores, Relaxed);
            tracing::error!(
                server = self.id.server,
                %error,
                has_lost_stores,
                "abandoning the cache for this server"
            );
            self.abandon();
        }
        for departure in self.departures {
            depart(departure);
        }
    }

    fn serve(&mut self, depart: impl Fn(Departure)) -> io::Result<()> {
        while !self.is_detached {
            if self.shared.leases.overrun(LeaseOverrun::is_stale) {
                return Err(io::Error::other(
                    "the pager did not run until its lease had expired, and other machines have \
                     since taken over its blocks",
                ));
            }
            self.close_if_due();
            for departure in self.departures.drain(..) {
                depart(departure);
            }
            self.suspend_if_due()?;
            if let Some(end) = self.hiding_until {
                self.wait(end.saturating_duration_since(Instant::now()))?;
                continue;
            }
            if self.has_waited_enough()? {
                break;
            }
            self.continue_discards()?;
            self.show_pages();
            let is_busy = self.communicate()?;
            self.finish_flushes();
            let has_work =
                self.is_detached || !self.discards.is_empty() || (is_busy && self.has_work());
            let timeout = if has_work {
                Duration::ZERO
            } else {
                self.idle_time()
            };
            self.wait(timeout)?;
        }
        Ok(())
    }

    fn all_blocks(&self) -> Range<u64> {
        0..self.shared.settings.k_bytes / BLOCK_SIZE
    }

    fn close_if_due(&mut self) {
        if !self.is_draining && self.shared.is_draining.load(Relaxed) {
            self.is_draining = true;
            self.flushes.push_back(Flush {
                blocks: self.all_blocks(),
                program: None,
                done: None,
            });
        }
        if !self.users.is_empty() {
            self.used_at = Instant::now();
        }
        let has_users = !self.users.is_empty();
        // Each mapping and each flush has a reference to its program.
        self.users.retain(|user| {
            Arc::strong_count(&user.program) > 1 || user.used_at.elapsed() < IDLE_TIME
        });
        if self.shared.is_stopping.load(Relaxed) {
            self.close("the pager of this machine was stopped");
        } else if self.users.is_empty() && (has_users || self.used_at.elapsed() >= IDLE_TIME) {
            self.close_unused();
        }
    }

    /// Ends all mappings for a reason.
    fn close(&mut self, reason: &str) {
        for user in std::mem::take(&mut self.users) {
            for mapping in user.mappings.iter() {
                self.end_mapping(mapping, None);
            }
            user.program.end(reason);
        }
        self.close_unused();
    }

    /// Ends the connections of programs without mappings. One that is about to map tries again with
    /// a new uplink.
    fn close_unused(&mut self) {
        *self.uplink_handle.programs.lock() = None;
        self.users.clear();
        self.is_closed = true;
    }

    fn suspend_if_due(&mut self) -> io::Result<()> {
        let Some(lease) = self.lease else {
            return Ok(());
        };
        if self.hiding_until.is_none() {
            if lease.left().is_zero() || self.must_suspend() {
                self.begin_suspend();
            } else if !self.is_closed || !self.flushes.is_empty() {
                return Ok(());
            } else if self.cache.has_fetches() || !self.cache.exchange().0.is_empty() {
                self.disconnect();
            }
        }
        let are_pages_hidden = self.users.iter().all(|user| user.owed_hides == 0);
        if !are_pages_hidden && self.hiding_until.is_some_and(|end| Instant::now() < end) {
            return Ok(());
        }
        if !are_pages_hidden {
            return self.suspend_despite_stopped_programs();
        }
        self.end_lease();
        self.suspend()
    }

    /// Stops while some programs may still have pages. If that outlasts the lease, the pager is in
    /// doubt. But programs that have not run meanwhile have loaded nothing, so it does not matter
    /// then what this server has taken.
    fn suspend_despite_stopped_programs(&mut self) -> io::Result<()> {
        let times = |users: &[CacheUser]| -> Option<Vec<Duration>> {
            users
                .iter()
                .filter(|user| user.owed_hides > 0)
                .map(|user| user.program.processor_time())
                .collect()
        };
        let before = times(&self.users);
        let is_comparable = before.is_some() && !self.must_suspend();
        self.suspend()?;
        if is_comparable && !self.shared.leases.overrun(LeaseOverrun::may_exchange) {
            std::thread::sleep(ACCOUNTING_TIME);
            if times(&self.users) == before {
                self.shared
                    .leases
                    .note_pager_state(self.attach.token, Some(PagerState::Expired));
            }
        }
        Ok(())
    }

    /// Emptying a large cache takes seconds, which would end in doubt. Programs that run can hide
    /// their pages much faster. A small cache does not wait for that, because a program may be
    /// stopped.
    fn begin_suspend(&mut self) {
        tracing::warn!(
            server = self.id.server,
            "the lease was not renewed, so programs wait for this server"
        );
        self.disconnect();
        for user in &mut self.users {
            user.owed_hides += 1;
            user.program.notify(&PagerMessage::Hide);
        }
        let is_large = self.cache.held_blocks() >= LARGE_CACHE_BLOCKS;
        self.hiding_until = is_large.then(|| Instant::now() + self.lease_time / 10);
    }

    fn must_suspend(&self) -> bool {
        self.shared
            .leases
            .overrun(|overrun| overrun.must_suspend(self.attach.token))
    }

    /// Takes all pages from the programs, and keeps their changes for the server.
    fn suspend(&mut self) -> io::Result<()> {
        self.cache.suspend(&mut self.pages)?;
        self.lease = None;
        self.hiding_until = None;
        self.write_back = WriteBack::default();
        self.eviction = Eviction::default();
        self.report_size();
        self.end_lease();
        Ok(())
    }

    /// Notes that no program has a page.
    fn end_lease(&mut self) {
        if self.shared.leases.note_suspended(self.attach.token) {
            self.disconnect();
        }
    }

    /// Whether a closed uplink leaves a server that does not reply. That is an error if the server
    /// may lose blocks by it.
    fn has_waited_enough(&self) -> io::Result<bool> {
        if !self.is_closed || self.lease.is_some() {
            return Ok(false);
        }
        let holds_up_others = self
            .shared
            .leases
            .overrun(|overrun| overrun.awaits(self.attach.token));
        let is_needed = holds_up_others || self.cache.may_be_writer();
        let time = if !is_needed || self.shared.is_stopping.load(Relaxed) {
            self.lease_time
        } else if holds_up_others {
            self.expel_after
        } else {
            self.expel_after.max(KEEP_TIME)
        };
        let has_timed_out = self.replied_at.max(self.used_at).elapsed() >= time;
        if has_timed_out && is_needed {
            return Err(io::Error::other(format!(
                "server {} has not replied for {time:?}",
                self.id.server
            )));
        }
        Ok(has_timed_out)
    }

    fn continue_discards(&mut self) -> io::Result<()> {
        if self.discards.is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + DISCARD_TIME;
        while let Some(discard) = self.discards.front_mut()
            && Instant::now() < deadline
        {
            self.cache.discard(&mut discard.blocks, &mut self.pages)?;
            if discard.blocks.is_empty() {
                discard.mapping.reply(discard.call);
                self.discards.pop_front();
            }
        }
        Ok(())
    }

    /// Fills the next exchange of a live uplink. Returns whether it has a write-back.
    fn gather(&mut self) -> io::Result<bool> {
        self.report_size();
        let now = Instant::now();
        let pinned = self.pinned();
        let kept = self.kept();
        let Uplink {
            cache,
            pages,
            discards,
            ..
        } = self;
        // Blocks that are about to be discarded stay too, because their bytes are worthless.
        let staying = pinned
            .iter()
            .map(|(blocks, _)| blocks)
            .chain(discards.iter().map(|discard| &discard.blocks));
        let is_pinned =
            |blocks: &Range<u64>| staying.clone().any(|staying| overlap(staying, blocks));
        let may_go = |blocks: &Range<u64>| {
            !is_pinned(blocks) && !kept.iter().any(|(block, _)| blocks.contains(block))
        };
        cache.reply_to_recalls(may_go, pages)?;
        cache.return_discarded();
        for flush in self
            .flushes
            .iter_mut()
            .filter(|flush| !flush.blocks.is_empty() && !is_pinned(&flush.blocks))
        {
            cache.return_blocks(&mut flush.blocks, Mode::Read, pages)?;
            if cache.room() == 0 {
                break;
            }
        }
        self.eviction
            .evict(self.excess.own_blocks(), may_go, cache, pages)?;
        let has_write_back = self.write_back.visit(now, is_pinned, cache, pages)?;
        for WaitingFault {
            mapping,
            block,
            fault,
            ..
        } in &self.faults
        {
            let spec_id = self.spec_ids.get(&mapping.registration.spec);
            let is_allowed = spec_id.is_some_and(|spec_id| pages.specs[spec_id].is_allowed);
            if is_allowed && cache.may_fetch(*block, fault.mode()) {
                let ahead = if self.excess.is_large() {
                    *block..block + 1
                } else {
                    cache.read_ahead(*block, fault.mode())
                };
                let ahead = self.eviction.limit(*block, ahead);
                cache.fetch(
                    *block,
                    &common(&ahead, &mapping.blocks),
                    fault.mode(),
                    fault.offset(),
                );
            }
        }
        Ok(has_write_back)
    }

    fn report_size(&mut self) {
        self.excess = self.shared.sizes.report(
            self.attach.token,
            self.cache.held_blocks(),
            &self.uplink_handle.waker,
        );
    }

    /// Pinned blocks of all programs, each with the end of its pin.
    fn pinned(&self) -> Vec<(Range<u64>, Instant)> {
        self.users
            .iter()
            .flat_map(|user| user.program.pins.list())
            .collect()
    }

    /// Blocks that stay for a thread that is about to use them, each with the end of that time.
    fn kept(&mut self) -> Vec<(u64, Instant)> {
        let now = Instant::now();
        self.fresh.retain(|(_, end)| now < *end);
        let below = self
            .faults
            .iter()
            .filter_map(WaitingFault::block_below)
            .filter(|(_, end)| now < *end);
        below.chain(self.fresh.iter().copied()).collect()
    }

    fn finish_flushes(&mut self) {
        // A stop has moved the changes out of the blocks of all flushes.
        let is_confirmed = match self.lease {
            Some(_) => self.cache.exchange().0.is_empty(),
            None => !self.cache.may_be_writer(),
        };
        if self.flushes.is_empty()
            || !is_confirmed
            || !self.shared.leases.overrun(LeaseOverrun::may_exchange)
        {
            return;
        }
        while let Some(flush) = self
            .flushes
            .pop_front_if(|flush| flush.blocks.is_empty() || self.lease.is_none())
        {
            if let Some(program) = &flush.program
                && let Some(message) = &flush.done
            {
                program.notify(message);
            }
        }
    }

    /// Whether an exchange may have left something for the next one.
    fn has_work(&self) -> bool {
        let has_messages =
            self.owes_exchange || !self.announcements.is_empty() || self.cache.has_recalls();
        let has_blocks =
            !self.flushes.is_empty() || self.excess.own_blocks() > 0 || self.lease.is_none();
        has_messages || has_blocks || self.cache.has_discarded() || !self.faults.is_empty()
    }

    /// Time until the thread has work, unless an event arrives.
    fn idle_time(&mut self) -> Duration {
        let retry = (self.replied_at.elapsed() / 16).clamp(RETRY_MIN, RETRY_MAX);
        let Some(lease) = self.lease else {
            return retry;
        };
        if self.connection.is_none() || !self.shared.leases.overrun(LeaseOverrun::may_exchange) {
            return retry.min(lease.left());
        }
        if self.is_closed && self.flushes.is_empty() {
            return Duration::ZERO;
        }
        let mut kept = self.kept();
        if !self.cache.has_recalls() {
            // No recall is waiting for these blocks, so their release needs no wakeup.
            kept.clear();
        }
        let kept = kept.into_iter().map(|(_, end)| end);
        let pins = self.pinned().into_iter().map(|(_, end)| end);
        let ends = kept.chain(pins).chain(self.write_back.due());
        ends.map(|end| end.saturating_duration_since(Instant::now()))
            .fold(lease.until_renewal().min(IDLE_TIME), Duration::min)
    }

    /// Waits for events, and takes them.
    fn wait(&mut self, timeout: Duration) -> io::Result<()> {
        let is_buffered = self
            .connection
            .as_ref()
            .is_some_and(Connection::has_buffered);
        let socket = self
            .connection
            .as_ref()
            .map(|connection| connection.stream().as_fd());
        let own = [event::readable(&*self.uplink_handle.waker)]
            .into_iter()
            .chain(socket.as_ref().map(event::readable));
        let events = self.users.iter().flat_map(CacheUser::events).chain(own);
        let ready = event::wait(
            events,
            Some(if is_buffered { Duration::ZERO } else { timeout }),
        )?;
        let (of_users, own) = ready.split_at(CacheUser::EVENTS * self.users.len());
        // From the last one on, because a program may leave.
        for (at, ready) in of_users.chunks(CacheUser::EVENTS).enumerate().rev() {
            self.read_user(at, ready);
        }
        if own[0] {
            self.uplink_handle.waker.reset();
            self.admit_programs();
        }
        if !self.last_programs.is_empty() && self.spec_ids.is_empty() {
            self.close_unused();
        } else if !self.is_closed {
            self.last_programs.clear();
        }
        if is_buffered || own.get(1) == Some(&true) {
            self.receive_push()
        } else {
            Ok(())
        }
    }
}
