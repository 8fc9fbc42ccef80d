//! An *uplink* is the thread in `mcomp pager` that caches the blocks of one server. It connects the
//! [`Cache`] state machine to local programs, the network and the clock.
//!
//! The thread polls for page faults, program messages and server messages all at once, so its state
//! needs no lock. That state has two independent dimensions:
//!
//! - The uplink is *live* while it holds a lease. Otherwise it is *suspended*: programs have no
//!   pages, and their faults block. It starts out suspended, and becomes live when the server
//!   confirms its `Rejoin`.
//! - The uplink is *open* while it accepts programs. After the last program has left, it closes,
//!   returns all dirty blocks, and detaches from the server.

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

/// We disconnect a program that has had no mappings for this long. The cache is freed once the last
/// program is gone.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Bounds of the delay between attempts to reconnect to the server.
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(250);
/// How long we keep undelivered dirty blocks after the last program has left. This is long because
/// a frozen or crashed server doesn't expel pagers, so it can still accept the blocks when it comes
/// back.
const KEEP_TIME: Duration = Duration::from_secs(86_400);
/// Once a cache has this many blocks (64 MiB), removing all its pages can take longer than the
/// remaining lease time.
const LARGE_CACHE_BLOCKS: u64 = 16_384;
/// Time budget for discarding blocks per iteration of the main loop. Freeing a large cache takes
/// seconds, and must not delay heartbeats.
const DISCARD_TIME: Duration = Duration::from_millis(20);
/// While a program is waiting for the caches to shrink, how often we check whether they have. We
/// poll because the eviction may happen on the thread of another server's cache.
const ROOM_INTERVAL: Duration = Duration::from_millis(2);
/// How long it can take for a running thread to show up in its process's CPU time: two scheduler
/// ticks at the slowest tick rate (100 Hz).
const ACCOUNTING_TIME: Duration = Duration::from_millis(20);

/// A callback that connects to the server with the given ID, within the given timeout. Its error
/// message can be shown to the user.
pub type Connector = Box<dyn Fn(u32, Duration) -> Result<Connection, BoxError> + Send + Sync>;

/// Settings of a [`MachinePager`](crate::MachinePager).
pub struct PagerSettings {
    /// The name under which programs find this pager's socket.
    pub name: String,
    /// The machine name to show in the servers' reports and error messages.
    pub machine: String,
    /// The size of each server's memory, in bytes.
    pub k_bytes: u64,
    /// A limit on the combined size of all caches. With or without it, they use at most half of the
    /// available memory.
    pub cache_bytes: Option<u64>,
    /// Opens connections to the servers.
    pub connect: Connector,
    /// Receives the `host:port` at which a new program has reached its server, for `connect` to
    /// fall back on. A pager can outlive every address that it was configured with.
    pub suggest_address: Box<dyn Fn(String) + Send + Sync>,
    /// Closes a metadata session on behalf of a program that has exited or is exiting. It runs on a
    /// separate thread and is allowed to block, but the program's exit waits for it.
    pub close_session: Box<dyn Fn(u128) + Send + Sync>,
}

/// State that the threads for all servers share. The flags use relaxed ordering, because they don't
/// guard any other data.
pub(crate) struct Uplinks {
    pub(crate) settings: PagerSettings,
    pub(crate) leases: Leases,
    pub(crate) sizes: CacheSizes,
    /// Set when the pager should flush its dirty pages, and exit after the last program has left.
    pub(crate) is_draining: AtomicBool,
    /// Set when the pager should revoke all mappings and exit now.
    pub(crate) is_stopping: AtomicBool,
    /// Set if we had to abandon a cache with dirty blocks that never reached their server.
    pub(crate) has_lost_stores: AtomicBool,
}

/// Lets other threads hand newly connected programs to the uplink thread that caches a server.
pub(crate) struct UplinkHandle {
    /// Programs that the uplink thread has yet to pick up, or `None` once it no longer accepts any.
    /// This is a leaf lock.
    pub(crate) programs: Mutex<Option<Vec<Program>>>,
    pub(crate) waker: Arc<Waker>,
}

/// A process that has disconnected or announced its exit, and the resources that we still have to
/// clean up for it.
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
    /// Our lease at the server, or `None` while access to the cache is suspended.
    lease: Option<Lease>,
    /// While we are suspending access: the deadline until which we wait for programs to drop their
    /// own page table entries.
    hiding_until: Option<Instant>,
    /// The server's lease period and its timeout for expelling a pager, as it reported them when we
    /// connected.
    lease_time: Duration,
    expel_after: Duration,
    /// When the server last replied to a request.
    replied_at: Instant,
    /// The shortest round trip to the server that we have measured.
    round_trip: Duration,
    /// The bytes of blocks that the current exchange has carried, in both directions.
    carried_bytes: u64,
    /// Whether we must send a request even if we have nothing to say. After pushing a message to
    /// us, the server can't push again until it has received a request.
    owes_exchange: bool,
    /// Queued messages for the server that don't transfer blocks: mapping changes and heartbeats.
    announcements: VecDeque<ToHome>,
    cache: Cache,
    pages: CacheFile,
    write_back: WriteBack,
    eviction: Eviction,
    excess: Excess,
    users: Vec<CacheUser>,
    /// The ID that we assigned to each distinct mapping spec. These IDs are the keys of
    /// `pages.specs`.
    spec_ids: HashMap<MappingSpec, u32>,
    last_spec_id: u32,
    faults: Vec<WaitingFault>,
    /// Blocks that have just arrived for a page fault, each with the time until which we refuse to
    /// return it. Without this grace period, two machines could pass a block back and forth before
    /// either faulting thread gets to run.
    fresh: Vec<(u64, Instant)>,
    flushes: VecDeque<Flush>,
    discards: VecDeque<Discard>,
    /// The pending `MakeRoom` requests, which we answer once the caches have shrunk. Each entry
    /// holds the requesting mapping and the call ID for the reply.
    room_calls: Vec<(Arc<PageTable>, u64)>,
    departures: Vec<Departure>,
    /// Programs that have left, but whose connections we hold open. If no mappings remain, this
    /// delays their exit until we have detached from the server.
    last_programs: Vec<Arc<Program>>,
    /// The last time at which any program was connected.
    used_at: Instant,
    is_draining: bool,
    is_closed: bool,
    is_detached: bool,
}

/// A request to write the dirty blocks in a range back to the server. It is complete once `blocks`
/// has shrunk to nothing and the server has confirmed our last batch of messages.
struct Flush {
    blocks: Range<u64>,
    /// The program that is waiting for the flush. This reference keeps its connection open.
    program: Option<Arc<Program>>,
    /// The message to send to the waiting program when the flush is complete.
    done: Option<PagerMessage>,
}

/// A program's request to drop blocks from the cache without writing them back. `blocks` shrinks as
/// we make progress.
struct Discard {
    blocks: Range<u64>,
    mapping: Arc<PageTable>,
    call: u64,
}

impl Uplink {
    /// Creates an empty cache and connects to its server. The error message is meant for the user
    /// of the program that requested the mapping.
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
            carried_bytes: 0,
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
            room_calls: Vec::new(),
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

    /// Runs the uplink thread until it has detached from the server or failed. `depart` is called
    /// for each process that leaves, and must not block.
    pub(crate) fn run(mut self, depart: impl Fn(Departure)) {
        let served = self.serve(&depart);
        if served.is_err() {
            // A stopped program can't react to the revocation, and still maps the cache file.
            // Remove all pages, so that its next access blocks until the revocation turns it into
            // SIGBUS.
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
            self.finish_room_calls();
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
        // Disconnect idle programs. Every mapping and every pending flush holds a reference to its
        // program, so a reference count of 1 means that it has neither.
        self.users.retain(|user| {
            Arc::strong_count(&user.program) > 1 || user.used_at.elapsed() < IDLE_TIME
        });
        if self.shared.is_stopping.load(Relaxed) {
            self.close("the pager of this machine was stopped");
        } else if self.users.is_empty() && (has_users || self.used_at.elapsed() >= IDLE_TIME) {
            self.close_unused();
        }
    }

    /// Revokes all mappings, tells the programs why, and stops accepting new programs.
    fn close(&mut self, reason: &str) {
        for user in std::mem::take(&mut self.users) {
            for mapping in user.mappings.iter() {
                self.end_mapping(mapping, None);
            }
            user.program.end(reason);
        }
        self.close_unused();
    }

    /// Stops accepting programs, and disconnects the remaining ones, which have no mappings. A
    /// program that was just about to map memory will retry and get a new uplink thread.
    fn close_unused(&mut self) {
        *self.uplink_handle.programs.lock() = None;
        self.users.clear();
        self.is_closed = true;
    }

    /// Suspends access to the cache if the lease is running out, if any lease was overrun, or if
    /// the last program has left and all flushes are done. For a large cache, we first wait briefly
    /// for programs to drop their page table entries.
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

    /// Suspends access although some programs haven't confirmed that they dropped their page table
    /// entries, probably because they are stopped.
    ///
    /// Removing the pages ourselves can take so long that we overrun the lease. But if those
    /// programs used no CPU time meanwhile, they can't have read stale data. In that case we
    /// resolve the overrun for this server without asking it whether it reassigned any blocks.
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

    /// Disconnects from the server, and asks all programs to drop their page table entries for the
    /// cache.
    ///
    /// Emptying a large cache takes us seconds and would overrun the lease, whereas running
    /// programs can drop their entries much faster, so we wait for them. With a small cache we
    /// don't wait, because a stopped program would never reply.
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

    /// Removes all cached pages from the programs, and saves the dirty blocks so that we can return
    /// them to the server later.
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

    /// Records that no program can access the cache any more. If a lease was overrun, we also
    /// disconnect, because reconnecting is how we ask the server whether it reassigned our blocks.
    fn end_lease(&mut self) {
        if self.shared.leases.note_suspended(self.attach.token) {
            self.disconnect();
        }
    }

    /// Decides whether to stop waiting for an unresponsive server after all programs have left.
    /// Returns an error instead of `true` if we still needed that server, either to deliver dirty
    /// blocks or to resolve a lease overrun.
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

    /// Fills the next batch of messages for the server, in order of priority: recalled blocks,
    /// discards, flushes, evictions, background write-back, and fetches for page faults. Returns
    /// whether the batch includes a background write-back.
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
        // Treat blocks that are queued for discarding like pinned blocks. Sending their contents to
        // the server would be wasted work.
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

    /// Returns the block ranges that programs have pinned, each with the expiry time of its pin.
    fn pinned(&self) -> Vec<(Range<u64>, Instant)> {
        self.users
            .iter()
            .flat_map(|user| user.program.pins.list())
            .collect()
    }

    /// Returns the blocks that we hold back from recalls and eviction because a faulting thread is
    /// about to use them, each with the end of its grace period.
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
        // While access is suspended, all dirty blocks are in the saved set rather than in the
        // cache. The flushes are then complete only once we have returned all of them.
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

    fn finish_room_calls(&mut self) {
        if self.room_calls.is_empty() {
            return;
        }
        self.report_size();
        if !self.excess.is_large() {
            for (mapping, call) in self.room_calls.drain(..) {
                mapping.reply(call);
            }
        }
    }

    /// Whether there might be more to send to the server right away, so that we shouldn't sleep.
    fn has_work(&self) -> bool {
        let has_messages =
            self.owes_exchange || !self.announcements.is_empty() || self.cache.has_recalls();
        let has_blocks =
            !self.flushes.is_empty() || self.excess.own_blocks() > 0 || self.lease.is_none();
        has_messages || has_blocks || self.cache.has_discarded() || !self.faults.is_empty()
    }

    /// Returns how long the thread can sleep if no event arrives.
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
        if !self.room_calls.is_empty() {
            return ROOM_INTERVAL;
        }
        let mut kept = self.kept();
        if !self.cache.has_recalls() {
            // No recall is waiting for these blocks, so we don't have to wake up when their grace
            // periods end.
            kept.clear();
        }
        let kept = kept.into_iter().map(|(_, end)| end);
        let pins = self.pinned().into_iter().map(|(_, end)| end);
        let timers = [self.write_back.due(), self.excess.recheck_at];
        let ends = kept.chain(pins).chain(timers.into_iter().flatten());
        ends.map(|end| end.saturating_duration_since(Instant::now()))
            .fold(lease.until_renewal().min(IDLE_TIME), Duration::min)
    }

    /// Waits up to `timeout` for page faults, messages or new programs, and handles whatever has
    /// arrived.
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
        // Iterate backwards, because handling a program's events can remove it from `self.users`.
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
        let has_push = match &mut self.connection {
            Some(_) if is_buffered => true,
            Some(connection) if own.get(1) == Some(&true) => {
                !connection.stream_mut().is_spurious_wakeup()
            }
            _ => false,
        };
        if has_push {
            self.receive_push()
        } else {
            Ok(())
        }
    }
}
