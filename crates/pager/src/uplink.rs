//! The thread of a machine's pager for one server: [`Cache`] with programs, a connection and a clock.
//!
//! The thread waits for faults, programs and the server at once, so it needs no lock. An uplink is *open* while it has
//! a lease and accepts programs. When it closes, its programs lose their mappings. It ends after it has given all
//! changed blocks to the server, which may have to start again first.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use mcomp_coherence::{Cache, Pages, overlap, run_while};
use mcomp_net::Connection;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::limits::{MAX_PAGER_BLOCKS, MAX_PAGER_MAPPINGS};
use mcomp_wire::mapping::{Attach, Mode, ToHome};
use parking_lot::Mutex;

use crate::cache_file::{CacheFile, CacheUser};
use crate::event::{self, Waker};
use crate::lease::{Lease, Leases};
use crate::message::{CacheId, Demand, Notice, PinReply};
use crate::pins::pin_time;
use crate::program::Program;
use crate::userfault::Userfault;

mod exchange;

/// Time without programs after which an uplink closes.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Time for which a closed uplink keeps changed blocks for a server that does not reply.
const RETURN_TIME: Duration = Duration::from_secs(600);
/// Delay between attempts to connect.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Opens a connection to the server with this id, within this time. The error is a sentence.
pub type Connector = Box<dyn Fn(u32, Duration) -> Result<Connection, String> + Send + Sync>;

/// Settings of a [`MachinePager`](crate::MachinePager).
pub struct PagerSettings {
    /// Name by which programs find the pager.
    pub name: String,
    /// Name of the machine in reports.
    pub machine: String,
    /// Bytes of each server.
    pub k_bytes: u64,
    /// Maximum size of all caches together.
    pub cache_bytes: u64,
    /// Source of connections.
    pub connect: Connector,
}

/// State that all uplinks of a pager share. The atomics are relaxed, because they guard nothing.
pub(crate) struct Uplinks {
    pub(crate) settings: PagerSettings,
    pub(crate) leases: Arc<Leases>,
    /// Number of uplinks. Each has an equal share of the cache.
    pub(crate) count: AtomicU64,
    pub(crate) is_stopping: AtomicBool,
    /// Whether an uplink has ended with stores that its server lacks.
    pub(crate) has_lost_stores: AtomicBool,
}

impl Uplinks {
    /// Blocks that one uplink may cache.
    fn share(&self) -> u64 {
        (self.settings.cache_bytes / BLOCK_SIZE / self.count.load(Relaxed)).max(4 * MAX_PAGER_BLOCKS)
    }
}

/// The part of an uplink through which programs join it.
pub(crate) struct Entrance {
    pub(crate) file: Arc<File>,
    pub(crate) timer: Arc<OwnedFd>,
    /// New programs; `None` after the uplink has closed. Taken alone.
    pub(crate) programs: Mutex<Option<Vec<Program>>>,
    pub(crate) waker: Waker,
}

pub(crate) struct Uplink {
    shared: Arc<Uplinks>,
    pub(crate) entrance: Arc<Entrance>,
    id: CacheId,
    attach: Attach,
    connection: Option<Connection>,
    /// `None` after the uplink has closed.
    lease: Option<Lease>,
    lease_time: Duration,
    cache: Cache,
    pages: CacheFile,
    last_number: u32,
    /// Messages about mappings for the next exchange.
    announcements: Vec<ToHome>,
    /// Whether the server waits for an exchange, after a push or on a new connection.
    owes_exchange: bool,
    write_backs: VecDeque<WriteBack>,
    /// Blocks that have just arrived for a fault, each with the time until which it stays. Without that, two machines
    /// could pass a block back and forth before either program runs.
    fresh: Vec<(u64, Instant)>,
    /// Shortest exchange so far.
    round_trip: Duration,
    /// Next block to evict. It moves through the memory like the hand of a clock.
    hand: u64,
    /// Last time at which the uplink had a program.
    used_at: Instant,
}

/// Changed blocks to give to the server. It is complete when none is left, and the last exchange is confirmed.
struct WriteBack {
    blocks: Range<u64>,
    /// Mapping that waits for it.
    sync_of: Option<u32>,
}

impl Uplink {
    /// Connects to the server. The error is a sentence for the program.
    pub(crate) fn open(shared: &Arc<Uplinks>, id: CacheId) -> io::Result<Uplink> {
        let token = getrandom::u64()?.max(1);
        let (pages, mut lease) = (CacheFile::new(shared.settings.k_bytes)?, Lease::new(&shared.leases, token)?);
        let (file, timer) = (Arc::clone(&pages.file), Arc::clone(&lease.timer));
        let mut uplink = Uplink {
            shared: Arc::clone(shared),
            entrance: Arc::new(Entrance { file, timer, programs: Mutex::new(Some(Vec::new())), waker: Waker::new()? }),
            id,
            attach: Attach { token, resumes: false, machine: shared.settings.machine.clone() },
            connection: None,
            lease: None,
            lease_time: Duration::ZERO,
            cache: Cache::default(),
            pages,
            last_number: 0,
            announcements: Vec::new(),
            owes_exchange: false,
            write_backs: VecDeque::new(),
            fresh: Vec::new(),
            round_trip: Duration::MAX,
            hand: 0,
            used_at: Instant::now(),
        };
        uplink.connection = Some(uplink.connect().map_err(io::Error::other)?);
        // No page arrives before an exchange, which renews the lease at the server later than this.
        lease.renew(mcomp_net::boot_time(), uplink.lease_time)?;
        (uplink.lease, uplink.used_at) = (Some(lease), Instant::now());
        Ok(uplink)
    }

    /// Serves programs until the uplink has ended.
    pub(crate) fn run(mut self) {
        self.shared.count.fetch_add(1, Relaxed);
        if let Err(error) = self.serve() {
            self.close(&error.to_string());
            // Stopped programs still have the file. Without its pages, their next access waits for the SIGBUS.
            let _ = self.pages.discard(&(0..self.shared.settings.k_bytes / BLOCK_SIZE));
            let has_lost_stores = self.cache.has_changes();
            self.shared.has_lost_stores.fetch_or(has_lost_stores, Relaxed);
            tracing::error!(server = self.id.server, %error, has_lost_stores, "the cache of a server was given up");
        }
        self.shared.count.fetch_sub(1, Relaxed);
    }

    fn serve(&mut self) -> io::Result<()> {
        loop {
            self.close_if_due()?;
            if self.lease.is_none() && !self.cache.has_changes() {
                return self.detach();
            }
            self.show_pages();
            if self.connection.is_some() {
                self.gather()?;
            }
            let is_busy = self.communicate()?;
            self.confirm_write_backs();
            self.wait(if is_busy && self.has_work() { Duration::ZERO } else { self.idle_time() })?;
        }
    }

    fn close_if_due(&mut self) -> io::Result<()> {
        let (server, is_stopping) = (self.id.server, self.shared.is_stopping.load(Relaxed));
        if !self.pages.users.is_empty() {
            self.used_at = Instant::now();
        }
        let return_time = if is_stopping { self.lease_time } else { RETURN_TIME };
        match &self.lease {
            Some(lease) if lease.left().is_zero() => {
                self.disconnect();
                self.cache.discard_copies(&mut self.pages)?;
                self.close(&format!("server {server} has not renewed the lease of this machine's pager"));
            }
            Some(_) if is_stopping || self.used_at.elapsed() >= IDLE_TIME => {
                self.close("the pager of this machine was stopped");
            }
            None if self.connection.is_none() && self.used_at.elapsed() >= return_time => {
                return Err(io::Error::other(format!("server {server} has not replied for {return_time:?}")));
            }
            _ => {}
        }
        Ok(())
    }

    /// Ends all mappings. A program that is about to join tries again with a new uplink.
    fn close(&mut self, reason: &str) {
        *self.entrance.programs.lock() = None;
        while let Some(&number) = self.pages.users.keys().next() {
            self.end_mapping(number, reason);
        }
        self.lease = None;
    }

    /// Stops the stores of a mapping, tells its program, and begins to give its changes to the server.
    fn end_mapping(&mut self, number: u32, reason: &str) {
        let Some(CacheUser { program, .. }) = self.pages.users.remove(&number) else { return };
        program.protect(&program.blocks);
        // After an error the program has left.
        let _ = Notice::Revoked(reason.to_owned()).send(&program.stream);
        self.announcements.push(ToHome::Unmap(number));
        self.write_backs.push_back(WriteBack { blocks: program.blocks, sync_of: None });
    }

    /// Continues the threads whose blocks are in the cache.
    fn show_pages(&mut self) {
        let (cache, mut failed) = (&self.cache, Vec::new());
        for (number, CacheUser { program, faults, .. }) in &mut self.pages.users {
            faults.retain_mut(|(block, fault)| {
                let mode = cache.mode(*block);
                if mode < fault.mode() {
                    return true;
                }
                let ahead = *block..program.blocks.end.min(*block + MAX_PAGER_BLOCKS);
                let run = run_while(&ahead, |block| cache.mode(block) == mode);
                match program.grant(fault.with_mode(mode), &run) {
                    // Linux before 6.4 shows no protected pages, so a load needs the right to store.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput && mode == Mode::Read => {
                        *fault = fault.with_mode(Mode::Write);
                        return true;
                    }
                    Err(error) => failed.push((*number, error)),
                    Ok(()) => {}
                }
                false
            });
        }
        for (number, error) in failed {
            self.end_mapping(number, &format!("a page could not be mapped: {error}"));
        }
    }

    /// Fills the next exchange.
    fn gather(&mut self) -> io::Result<()> {
        let Uplink { cache, pages, fresh, .. } = self;
        let now = Instant::now();
        fresh.retain(|(_, until)| now < *until);
        let pinned = pages.pinned();
        let is_pinned = |blocks: &Range<u64>| pinned.iter().any(|(pinned, _)| overlap(pinned, blocks));
        let may_go = |blocks: &Range<u64>| !is_pinned(blocks) && !fresh.iter().any(|(block, _)| blocks.contains(block));
        cache.reply_to_recalls(may_go, pages)?;

        let share = self.shared.share();
        if let Some(first) = cache.next_held(self.hand).filter(|_| cache.held_blocks() > share) {
            let mut blocks = first..first + MAX_PAGER_BLOCKS;
            self.hand = blocks.end;
            if may_go(&blocks) {
                cache.give(&mut blocks, Mode::None, pages)?;
            }
        }
        for write_back in self.write_backs.iter_mut().filter(|write_back| !is_pinned(&write_back.blocks)) {
            cache.give(&mut write_back.blocks, Mode::Read, pages)?;
        }
        // Reading ahead pauses while the eviction is behind.
        let has_room = cache.held_blocks() <= share;
        for CacheUser { program, faults, .. } in pages.users.values().filter(|user| user.is_allowed) {
            for &(block, fault) in faults {
                let len = if has_room { cache.read_ahead(block, fault.mode()) } else { 1 };
                cache.fetch(&(block..program.blocks.end.min(block + len)), fault.mode(), fault.offset());
            }
        }
        Ok(())
    }

    fn confirm_write_backs(&mut self) {
        let is_confirmed = self.cache.exchange().0.is_empty();
        while let Some(done) = self.write_backs.pop_front_if(|write_back| is_confirmed && write_back.blocks.is_empty())
        {
            if let Some(number) = done.sync_of {
                self.notify(number, &Notice::Synced);
            }
        }
    }

    fn notify(&mut self, number: u32, notice: &Notice) {
        if let Some(Err(error)) = self.pages.users.get(&number).map(|user| notice.send(&user.program.stream)) {
            self.end_mapping(number, &error.to_string());
        }
    }

    /// Whether an exchange may have left something for the next one.
    fn has_work(&self) -> bool {
        let has_faults = self.pages.users.values().any(|user| !user.faults.is_empty());
        let has_messages = self.owes_exchange || !self.announcements.is_empty() || self.cache.has_recalls();
        has_faults || has_messages || !self.write_backs.is_empty() || self.cache.held_blocks() > self.shared.share()
    }

    /// Time until the thread has work, unless an event arrives.
    fn idle_time(&self) -> Duration {
        let (Some(lease), Some(_)) = (&self.lease, &self.connection) else { return RETRY_DELAY };
        let fresh = self.fresh.iter().filter(|_| self.cache.has_recalls()).map(|(_, until)| *until);
        let ends = fresh.chain(self.pages.pinned().into_iter().map(|(_, end)| end));
        ends.map(|end| end.saturating_duration_since(Instant::now())).fold(lease.until_renewal(), Duration::min)
    }

    /// Waits for events, and takes them.
    fn wait(&mut self, timeout: Duration) -> io::Result<()> {
        let is_buffered = self.connection.as_ref().is_some_and(Connection::has_buffered);
        let programs = self.pages.users.values().map(|user| &user.program);
        let files = programs.flat_map(|program| [userfault_of(program).as_fd(), program.stream.as_fd()]);
        let socket = self.connection.as_ref().map(|connection| connection.stream().as_fd());
        let files = files.chain([self.entrance.waker.as_fd()]).chain(socket);
        let ready = event::wait(files, Some(if is_buffered { Duration::ZERO } else { timeout }))?;
        let (of_programs, own) = ready.split_at(2 * self.pages.users.len());
        let numbers: Vec<u32> = self.pages.users.keys().copied().collect();
        for (number, ready) in numbers.into_iter().zip(of_programs.chunks(2)) {
            if let Err(error) = self.read_program(number, ready[0], ready[1]) {
                self.end_mapping(number, &error.to_string());
            }
        }
        if own[0] {
            self.entrance.waker.reset();
            self.admit_programs();
        }
        if is_buffered || own.get(1) == Some(&true) { self.receive_push() } else { Ok(()) }
    }

    fn read_program(&mut self, number: u32, has_faults: bool, has_demand: bool) -> io::Result<()> {
        let CacheUser { program, faults, .. } = self.pages.users.get_mut(&number).expect("a listed mapping");
        if has_faults {
            for fault in userfault_of(program).faults()? {
                // A thread repeats its fault after each signal.
                if !faults.iter().any(|(_, known)| *known == fault) {
                    faults.push((program.block_of(fault)?, fault));
                }
            }
        }
        match has_demand.then(|| program.take_demand()).transpose()? {
            None => {}
            Some(Demand::Sync) => {
                self.write_backs.push_back(WriteBack { blocks: program.blocks.clone(), sync_of: Some(number) });
            }
            Some(Demand::Pin(pin, blocks)) => {
                // A chain of pins must not keep recalls waiting.
                let is_wanted =
                    self.cache.has_recalls() || self.write_backs.iter().any(|back| overlap(&back.blocks, &blocks));
                let is_writable = blocks.clone().all(|block| self.cache.mode(block) == Mode::Write);
                let mut reply = PinReply::Rejected;
                if is_writable && !is_wanted {
                    let time = pin_time(self.lease_time);
                    program.pins.add(pin, blocks, time);
                    reply = PinReply::Granted(time);
                }
                Notice::Pinned(pin, reply).send(&program.stream)?;
            }
            Some(Demand::Unpin(pin)) => program.pins.remove(pin),
            Some(other) => return Err(other.out_of_order()),
        }
        Ok(())
    }

    fn admit_programs(&mut self) {
        let programs = self.entrance.programs.lock().as_mut().map(std::mem::take);
        for program in programs.into_iter().flatten() {
            if self.pages.users.len() >= MAX_PAGER_MAPPINGS {
                let reason = format!("this machine has {MAX_PAGER_MAPPINGS} mappings of the server already: end some");
                // After an error the program has left.
                let _ = Notice::Revoked(reason).send(&program.stream);
                continue;
            }
            self.last_number += 1;
            self.announcements.push(ToHome::Map(self.last_number, program.registration.info.clone()));
            self.pages.users.insert(self.last_number, CacheUser { program, is_allowed: false, faults: Vec::new() });
        }
    }
}

fn userfault_of(program: &Program) -> &Userfault {
    program.userfault().expect("a cache has no plain mappings")
}
