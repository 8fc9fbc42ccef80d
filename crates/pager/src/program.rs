//! A pager's view of a connected process and its mappings, including the operations on that
//! process's page tables. Both the server and `mcomp pager` use these types.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use mcomp_coherence::common;
use mcomp_wire::mapping::{MappingInfo, Mode, UserfaultLevel};
use mcomp_wire::{BLOCK_SIZE, limits};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};

use crate::channel::Channel;
use crate::error::Rejection;
use crate::event;
use crate::message::{PagerMessage, ProgramMessage, Registration, Traffic, WantedServer};
use crate::pins::Pins;
use crate::userfault::{Fault, Userfault};

/// Maximum number of processes that can connect to one server, or to one of a pager's caches.
pub(crate) const PROGRAMS_MAX: usize = 1024;
/// Maximum number of mappings that one process can register on one connection.
const MAPPINGS_MAX: usize = 4 * limits::MAX_MAPPING_SPECS;
/// The minimum time for which a block stays on a machine after a page fault has fetched it. The
/// faulting thread needs this time to wake up and complete its access.
pub(crate) const STAY_MIN: Duration = Duration::from_micros(50);
/// The most bytes that a single instruction accesses. If a fault is within this distance of a page
/// boundary, the instruction might need the adjacent page too.
pub(crate) const ACCESS_BYTES_MAX: u64 = 64;
/// How long we wait for a newly connected program to send its first message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// If a process exits within this time after forking, we leave its sessions open, because the child
/// might still rely on the parent's references to allocations. An abandoned session expires by
/// itself after the same time.
const FORK_TIME: Duration = Duration::from_secs(10);
/// How long we wait for a process to exit after its connection has closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A process that is connected to this pager.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) channel: Channel,
    /// The process's userfaultfd. `None` if it isn't allowed to use one, in which case we can't
    /// stop its stores.
    pub(crate) userfault: Option<Arc<Userfault>>,
    /// The process's pidfd, which becomes readable when it exits. We can't rely on the connection
    /// closing, because a forked child could keep it open.
    pub(crate) process: Option<Arc<OwnedFd>>,
    /// The process ID as the process itself sees it. `local_pid` is its ID in the pager's PID
    /// namespace, if it is visible there.
    pub(crate) pid: u32,
    local_pid: Option<i32>,
    userfault_level: UserfaultLevel,
    pub(crate) pins: Pins,
    /// When the process last forked. This is a leaf lock.
    pub(crate) forked_at: Mutex<Option<Instant>>,
    /// Used only by servers: when we sent a ping that the program hasn't answered yet. This is a
    /// leaf lock.
    pub(crate) pinged_at: Mutex<Option<Instant>>,
    /// Used only by servers: whether the process may have read stale data, because the
    /// `mcomp pager` that it also uses has overrun a lease.
    ///
    /// This lock is also held while we serve a page fault, so that no fault is served after an
    /// overrun or a revocation has been recorded. Take it before any block lock.
    pub(crate) has_overrun: Mutex<bool>,
}

/// A registered mapping, through which the pager changes the program's page table. The atomics use
/// relaxed ordering, because the pager's locks provide the synchronization.
#[derive(Debug)]
pub(crate) struct PageTable {
    pub(crate) program: Arc<Program>,
    pub(crate) registration: Registration,
    /// The range of the server's blocks that the mapping covers.
    pub(crate) blocks: Range<u64>,
    /// Whether we have told the program that the mapping is registered and can be used.
    pub(crate) is_admitted: AtomicBool,
    /// Whether the program has unmapped the pages, after which we must not touch their addresses.
    pub(crate) is_gone: AtomicBool,
    /// Whether we have revoked the mapping because the kernel refused to write-protect it.
    has_protection_failed: AtomicBool,
    /// Whether the program has asked us not to make any page of this mapping writable. We hold this
    /// lock while installing pages, so that none becomes writable after we have confirmed a pause.
    /// This is a leaf lock.
    are_stores_paused: Mutex<bool>,
    /// Used only by servers: when we revoked the mapping, if we have. This is a leaf lock.
    pub(crate) revoked_at: Mutex<Option<Instant>>,
    /// Used only by servers: whether the mapping's blocks must not be granted to other machines,
    /// because its program has no userfaultfd.
    pub(crate) keeps_at_home: AtomicBool,
    /// Used only by servers: the number of page faults in this mapping, for reports.
    pub(crate) faults: AtomicU64,
    /// Used only by servers: the read-ahead range of the previous page fault, for detecting
    /// sequential access. This is a leaf lock.
    pub(crate) last_range: Mutex<Range<u64>>,
    /// Used only by `mcomp pager`: how much data was transferred for this mapping's blocks since it
    /// was registered. This is a leaf lock.
    pub(crate) traffic: Mutex<Traffic>,
}

/// The mappings of one process, keyed by their start address in that process.
#[derive(Debug, Default)]
pub(crate) struct Mappings(BTreeMap<u64, Arc<PageTable>>);

impl Program {
    /// Waits for the `Hello` message on a new connection. Returns the program, and the server whose
    /// memory it wants to map.
    pub(crate) fn greet(stream: UnixStream) -> io::Result<(Program, WantedServer)> {
        let local_pid = getsockopt(&stream, PeerCredentials)
            .ok()
            .map(|peer| peer.pid())
            .filter(|pid| *pid > 0);
        let channel = Channel::new(stream);
        event::wait([channel.event(PollFlags::IN)], Some(HELLO_TIMEOUT))?;
        let (message, files) = channel
            .receive::<ProgramMessage>()?
            .ok_or(io::ErrorKind::TimedOut)?;
        let ProgramMessage::Hello {
            pid,
            userfault_level,
            server,
        } = message
        else {
            return Err(message.out_of_order());
        };
        let mut files = files.into_iter();
        let userfault = if userfault_level == UserfaultLevel::Plain {
            None
        } else {
            let file = files
                .next()
                .ok_or(io::Error::from_raw_os_error(libc::EMFILE))?;
            Some(Arc::new(Userfault::of_program(file)))
        };
        let program = Program {
            channel,
            userfault,
            process: files.next().map(Arc::new),
            pid,
            local_pid,
            userfault_level,
            pins: Pins::default(),
            forked_at: Mutex::new(None),
            pinged_at: Mutex::new(None),
            has_overrun: Mutex::new(false),
        };
        Ok((program, server))
    }

    pub(crate) fn is_plain(&self) -> bool {
        self.userfault.is_none()
    }

    pub(crate) fn notify(&self, message: &PagerMessage) {
        self.channel.send(message);
    }

    /// Tells the program that its mapping at address `base` is rejected or revoked.
    pub(crate) fn revoke(&self, base: u64, reason: &str) {
        self.notify(&PagerMessage::Revoked {
            base,
            reason: limits::truncate_message(reason).to_owned(),
        });
    }

    /// Tells the program that all its mappings on this connection are rejected or revoked.
    pub(crate) fn end(&self, reason: &str) {
        self.notify(&PagerMessage::Ended(
            limits::truncate_message(reason).to_owned(),
        ));
    }

    /// Returns the poll events for socket activity and for process exit. Call
    /// [`Program::receive_message`] when either fires.
    pub(crate) fn events(&self) -> [PollFd<'_>; 2] {
        let of_channel = || self.channel.event(PollFlags::empty());
        [
            of_channel(),
            self.process
                .as_deref()
                .map_or_else(of_channel, event::readable),
        ]
    }

    /// Receives the program's next message, if there is one. We read nothing while our own messages
    /// to the program are queued. This backpressure keeps the queue bounded if the program doesn't
    /// read its replies.
    ///
    /// # Errors
    /// Fails if the connection has closed or the process has exited.
    pub(crate) fn receive_message(&self) -> io::Result<Option<(ProgramMessage, Vec<OwnedFd>)>> {
        let message = if self.channel.flush() {
            self.channel.receive()?
        } else {
            None
        };
        if message.is_none() && self.has_ended() {
            return Err(io::Error::other("the process has ended"));
        }
        Ok(message)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.process.as_deref().is_some_and(event::is_readable)
    }

    /// Returns the CPU time that all threads of the process have used. `None` if it has exited, or
    /// isn't visible in our PID namespace.
    pub(crate) fn processor_time(&self) -> Option<Duration> {
        let pid = self.local_pid?;
        let mut clock = 0;
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: both calls only write to the local variables that we pass to them.
        let is_read = unsafe {
            libc::clock_getcpuclockid(pid, &mut clock) == 0
                && libc::clock_gettime(clock, &mut time) == 0
        };
        is_read.then(|| Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec as u32))
    }

    /// Waits briefly for the process to exit after its connection has closed, and returns whether
    /// it did. It might have only closed the connection and still be running.
    pub(crate) fn await_exit(&self) -> bool {
        let has_ended = |process| {
            event::wait([event::readable(process)], Some(EXIT_TIMEOUT)).is_ok_and(|ready| ready[0])
        };
        self.process.as_deref().is_some_and(has_ended)
    }

    /// Sends a ping to check that the program is responsive, unless an earlier ping is still
    /// unanswered.
    pub(crate) fn ping(&self) {
        let mut pinged_at = self.pinged_at.lock();
        if pinged_at.is_none() {
            *pinged_at = Some(Instant::now());
            drop(pinged_at);
            self.notify(&PagerMessage::Ping);
        }
    }
}

impl Mappings {
    /// Validates and adds a mapping. `k_bytes` is the size of the server's memory.
    pub(crate) fn add(
        &mut self,
        program: &Arc<Program>,
        registration: Registration,
        k_bytes: u64,
    ) -> Result<Arc<PageTable>, Rejection> {
        let Range { start, end } = registration.spec.bytes.clone();
        let base = registration.base;
        let fits = start < end && end <= k_bytes && base.checked_add(k_bytes).is_some();
        if !fits || !base.is_multiple_of(BLOCK_SIZE) || self.0.contains_key(&base) {
            return Err(Rejection::BadPlacement {
                bytes: start..end,
                base,
            });
        }
        if self.0.len() >= MAPPINGS_MAX {
            return Err(Rejection::TooManyMappings { max: MAPPINGS_MAX });
        }
        let mapping = PageTable {
            program: Arc::clone(program),
            blocks: registration.spec.blocks(),
            are_stores_paused: Mutex::new(registration.are_stores_paused),
            registration,
            is_admitted: AtomicBool::new(false),
            is_gone: AtomicBool::new(false),
            has_protection_failed: AtomicBool::new(false),
            revoked_at: Mutex::new(None),
            keeps_at_home: AtomicBool::new(false),
            faults: AtomicU64::new(0),
            last_range: Mutex::default(),
            traffic: Mutex::default(),
        };
        Ok(Arc::clone(self.0.entry(base).or_insert(Arc::new(mapping))))
    }

    pub(crate) fn get(&self, base: u64) -> Option<&Arc<PageTable>> {
        self.0.get(&base)
    }

    pub(crate) fn remove(&mut self, base: u64) -> Option<Arc<PageTable>> {
        self.0.remove(&base)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<PageTable>> {
        self.0.values()
    }

    /// Finds the mapping and the block that a page fault refers to. If there is none, the caller
    /// can drop the fault, because the program wakes the faulting thread once the mapping has been
    /// registered or revoked.
    pub(crate) fn find(&self, fault: Fault) -> Option<(Arc<PageTable>, u64)> {
        let (base, mapping) = self.0.range(..=fault.address).next_back()?;
        let block = mapping.blocks.start + (fault.address - base) / BLOCK_SIZE;
        (mapping.blocks.contains(&block) && mapping.is_admitted.load(Relaxed))
            .then(|| (Arc::clone(mapping), block))
    }

    /// Returns the metadata sessions to close when this process exits. The set is empty if it
    /// forked recently, because the child might still depend on them.
    pub(crate) fn sessions(&self) -> BTreeSet<u128> {
        let has_child = |program: &Program| {
            program
                .forked_at
                .lock()
                .is_some_and(|at| at.elapsed() < FORK_TIME)
        };
        self.iter()
            .filter(|mapping| !has_child(&mapping.program))
            .filter_map(|mapping| mapping.registration.session)
            .collect()
    }
}

impl PageTable {
    /// Marks the blocks as modified that a program without userfaultfd might have written.
    pub(crate) fn mark_unseen_stores(&self, segment: &mcomp_shm::Segment) {
        if !self.registration.is_read_only {
            segment.mark_changed(self.blocks.clone());
        }
    }

    pub(crate) fn base(&self) -> u64 {
        self.registration.base
    }

    pub(crate) fn info(&self) -> MappingInfo {
        MappingInfo {
            pid: self.program.pid,
            userfault_level: self.program.userfault_level,
            spec: self.registration.spec.clone(),
        }
    }

    /// Tells the program that the mapping is registered and can be used, unless we already have.
    pub(crate) fn admit(&self) {
        if !self.is_admitted.swap(true, Relaxed) {
            self.program
                .notify(&PagerMessage::Registered { base: self.base() });
        }
    }

    /// Stops making pages writable, and confirms that in the reply to the request with ID `call`.
    pub(crate) fn pause_stores(&self, call: u64) {
        *self.are_stores_paused.lock() = true;
        self.reply(call);
    }

    /// Allows writable pages again, and wakes the threads that blocked on a store during the pause,
    /// so that they retry their page faults.
    pub(crate) fn resume_stores(&self) {
        *self.are_stores_paused.lock() = false;
        if let Some(userfault) = &self.program.userfault {
            let (start, len) = self.pages(&self.blocks);
            // This fails only if the process is gone.
            let _ = userfault.wake(start, len);
        }
    }

    /// Replies to the program's request with ID `call`.
    pub(crate) fn reply(&self, call: u64) {
        let traffic = *self.traffic.lock();
        self.program.notify(&PagerMessage::Done {
            base: self.base(),
            call,
            traffic,
        });
    }

    /// Converts a block range to its start address and length in bytes in the program's address
    /// space.
    fn pages(&self, blocks: &Range<u64>) -> (u64, u64) {
        (
            self.base() + (blocks.start - self.blocks.start) * BLOCK_SIZE,
            (blocks.end - blocks.start) * BLOCK_SIZE,
        )
    }

    /// Write-protects the given blocks in the program, as far as they lie within this mapping.
    ///
    /// # Errors
    /// Fails if the kernel refuses to write-protect the pages. We then tell the program that its
    /// mapping is revoked, but it can still store to the blocks until it has reacted.
    pub(crate) fn protect(&self, blocks: &Range<u64>) -> io::Result<()> {
        let own = common(blocks, &self.blocks);
        if own.is_empty() || self.is_gone.load(Relaxed) {
            return Ok(());
        }
        let Some(userfault) = &self.program.userfault else {
            return Ok(());
        };
        let (start, len) = self.pages(&own);
        let Err(error) = userfault.protect(start, len) else {
            return Ok(());
        };
        if is_outside_area(&error) && len > BLOCK_SIZE {
            // Part of the range is no longer registered with userfaultfd. The kernel stops at that
            // point, so later pages could still be writable. Protect each page individually
            // instead.
            for block in own {
                self.protect(&(block..block + 1))?;
            }
            return Ok(());
        }
        if is_outside_area(&error) || error.raw_os_error() == Some(libc::ESRCH) {
            // The page or the process is gone, so there is nothing to protect.
            return Ok(());
        }
        let reason = format!("a page could not be write-protected: {error}");
        if !self.has_protection_failed.swap(true, Relaxed) {
            tracing::error!(pid = self.program.pid, "revoking a mapping: {reason}");
            self.program.revoke(self.base(), &reason);
        }
        Err(io::Error::new(error.kind(), reason))
    }

    /// Write-protects the whole mapping, or revokes it if the kernel refuses. This is for callers
    /// that don't go on to use the pages' contents, and so need not know which happened.
    pub(crate) fn protect_or_revoke(&self) {
        let _ = self.protect(&self.blocks);
    }

    /// Grants the program access to the first of `blocks`, and to as many of the following ones as
    /// a single system call covers. Threads that are blocked on these pages resume. `are_present`
    /// is a hint that the pages are already in the page table and only write-protected. While the
    /// mapping's stores are paused, we only allow loads, and storing threads stay blocked.
    ///
    /// # Errors
    /// `InvalidInput` for [`Mode::Read`] before Linux 6.4, which can't install pages
    /// write-protected.
    pub(crate) fn allow(
        &self,
        blocks: &Range<u64>,
        mode: Mode,
        are_present: bool,
    ) -> io::Result<()> {
        let are_stores_paused = self.are_stores_paused.lock();
        if !*are_stores_paused {
            self.install(blocks, mode, are_present)
        } else if are_present {
            Ok(())
        } else {
            self.install(blocks, Mode::Read, false)
        }
    }

    fn install(&self, blocks: &Range<u64>, mode: Mode, are_present: bool) -> io::Result<()> {
        if blocks.is_empty() {
            return Ok(());
        }
        let Some(userfault) = &self.program.userfault else {
            return Ok(());
        };
        let (start, len) = self.pages(blocks);
        let stores = mode == Mode::Write;
        let first = blocks.start..blocks.start + 1;
        let allowed = if are_present && stores {
            userfault.unprotect(start, len)
        } else {
            userfault.show(start, len, !stores)
        };
        match allowed {
            // The range spans several kernel VMAs, because madvise(2), mlock(2) or mprotect(2) has
            // split the mapping. Retry with the first half.
            Err(error) if is_outside_area(&error) && len > BLOCK_SIZE => self.install(
                &(blocks.start..blocks.start.midpoint(blocks.end)),
                mode,
                are_present,
            ),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && stores => {
                self.install(&first, mode, true)
            }
            // The page was already installed for another thread's fault, or the program has
            // unmapped it. Either way, just wake the waiting threads.
            Err(error)
                if error.kind() == io::ErrorKind::AlreadyExists || is_outside_area(&error) =>
            {
                userfault.wake(start, BLOCK_SIZE)
            }
            // The process has exited. We will clean up when we notice that its connection has
            // closed.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
            allowed => allowed,
        }
    }
}

/// Returns the message for revoking a mapping because its program accessed the lost block at
/// `addr`.
pub(crate) fn lost_reason(addr: u64) -> String {
    Rejection::LostBlock { addr }.to_string()
}

/// Returns the message for revoking a mapping because we failed to resolve one of its page faults.
pub(crate) fn failure_reason(error: &io::Error) -> String {
    format!("a page could not be mapped: {error}")
}

/// Whether a userfaultfd error means that the address range doesn't lie within a single registered
/// VMA.
fn is_outside_area(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ENOENT)
}
