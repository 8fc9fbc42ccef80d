//! A process that maps memory, and the page tables of its mappings, as a pager sees them.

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
use crate::message::{CacheId, PagerMessage, ProgramMessage, Registration, Traffic};
use crate::pins::Pins;
use crate::userfault::{Fault, Userfault};

/// Maximum number of processes of a server, or of one cache.
pub(crate) const PROGRAMS_MAX: usize = 1024;
/// Maximum number of mappings of one of them.
const MAPPINGS_MAX: usize = 4 * limits::MAX_MAPPING_SPECS;
/// Shortest time for which a block stays on a machine after a fault has brought it there. The
/// thread has to wake up in it.
pub(crate) const STAY_MIN: Duration = Duration::from_micros(50);
/// Most bytes that one instruction accesses. So near to the border of a page, it may need the other
/// page too.
pub(crate) const ACCESS_BYTES_MAX: u64 = 64;
/// Time for the first message of a program.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after a fork in which the child may still rely on the references of its parent. A session
/// lasts as long by itself.
const FORK_TIME: Duration = Duration::from_secs(10);
/// Time between the end of a connection and that of its process.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connected process.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) channel: Channel,
    /// `None` in the plain userfault level, whose stores cannot be stopped.
    pub(crate) userfault: Option<Arc<Userfault>>,
    /// Readable when the process has ended. The child of a fork would keep the connection open.
    pub(crate) process: Option<Arc<OwnedFd>>,
    /// Its id in its own namespace, and in that of the pager.
    pub(crate) pid: u32,
    local_pid: Option<i32>,
    userfault_level: UserfaultLevel,
    pub(crate) pins: Pins,
    /// Time of its last fork. A leaf lock.
    pub(crate) forked_at: Mutex<Option<Instant>>,
    /// In place: time of the oldest ping to which the program has not replied. A leaf lock.
    pub(crate) pinged_at: Mutex<Option<Instant>>,
    /// In place: whether the process may have loaded stale bytes from a cache. Held while a fault
    /// is served, so that none is served after a revocation or in doubt. Taken before the locks of
    /// blocks.
    pub(crate) has_overrun: Mutex<bool>,
}

/// A registered mapping. Its atomics are relaxed, because locks of its pager order them.
#[derive(Debug)]
pub(crate) struct PageTable {
    pub(crate) program: Arc<Program>,
    pub(crate) registration: Registration,
    /// Blocks of the registration.
    pub(crate) blocks: Range<u64>,
    /// Whether the program was told that it is registered.
    pub(crate) is_admitted: AtomicBool,
    /// Whether the program has removed the pages.
    pub(crate) is_gone: AtomicBool,
    /// In place: time of the revocation. A leaf lock.
    pub(crate) revoked_at: Mutex<Option<Instant>>,
    /// In place: whether this is a plain mapping that keeps its blocks from other machines.
    pub(crate) keeps_at_home: AtomicBool,
    /// In place: faults that the server has served.
    pub(crate) faults: AtomicU64,
    /// In place: blocks that the last fault has asked for. A leaf lock.
    pub(crate) last_range: Mutex<Range<u64>>,
    /// In a cache: traffic for its blocks since the registration. A leaf lock.
    pub(crate) traffic: Mutex<Traffic>,
}

/// The mappings of one process, by their base.
#[derive(Debug, Default)]
pub(crate) struct Mappings(BTreeMap<u64, Arc<PageTable>>);

impl Program {
    /// Waits for the first message of a connection. Returns the cache that the program asks for, if
    /// any.
    pub(crate) fn greet(stream: UnixStream) -> io::Result<(Program, Option<CacheId>)> {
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
            cache,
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
        Ok((program, cache))
    }

    pub(crate) fn is_plain(&self) -> bool {
        self.userfault.is_none()
    }

    pub(crate) fn notify(&self, message: &PagerMessage) {
        self.channel.send(message);
    }

    /// Rejects or ends a mapping.
    pub(crate) fn revoke(&self, base: u64, reason: &str) {
        self.notify(&PagerMessage::Revoked {
            base,
            reason: limits::cut_message(reason).to_owned(),
        });
    }

    /// Rejects or ends all mappings.
    pub(crate) fn end(&self, reason: &str) {
        self.notify(&PagerMessage::Ended(limits::cut_message(reason).to_owned()));
    }

    /// The two events after which to call [`Program::receive_message`].
    pub(crate) fn events(&self) -> [PollFd<'_>; 2] {
        let of_channel = || self.channel.event(PollFlags::empty());
        [
            of_channel(),
            self.process
                .as_deref()
                .map_or_else(of_channel, event::readable),
        ]
    }

    /// Takes the next message. A program that does not read its notices has to wait, so that their
    /// number is limited.
    ///
    /// # Errors
    /// The connection or the process has ended.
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

    /// Processor time of all threads of the process. `None` if it has ended, or is not visible from
    /// this namespace.
    pub(crate) fn processor_time(&self) -> Option<Duration> {
        let pid = self.local_pid?;
        let mut clock = 0;
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: each call writes only the variable that it gets.
        let is_read = unsafe {
            libc::clock_getcpuclockid(pid, &mut clock) == 0
                && libc::clock_gettime(clock, &mut time) == 0
        };
        is_read.then(|| Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec as u32))
    }

    /// Whether the process ends together with its connection. It may have closed only that.
    pub(crate) fn await_exit(&self) -> bool {
        let has_ended = |process| {
            event::wait([event::readable(process)], Some(EXIT_TIMEOUT)).is_ok_and(|ready| ready[0])
        };
        self.process.as_deref().is_some_and(has_ended)
    }

    /// Asks the program whether it runs, unless it owes a reply already.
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
    /// Adds a mapping of a memory with `k_bytes`, or returns the reason against it.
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
            registration,
            is_admitted: AtomicBool::new(false),
            is_gone: AtomicBool::new(false),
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

    /// The mapping and the block of a fault. If there is none, the program repeats the fault after
    /// its registration or end.
    pub(crate) fn find(&self, fault: Fault) -> Option<(Arc<PageTable>, u64)> {
        let (base, mapping) = self.0.range(..=fault.address).next_back()?;
        let block = mapping.blocks.start + (fault.address - base) / BLOCK_SIZE;
        (mapping.blocks.contains(&block) && mapping.is_admitted.load(Relaxed))
            .then(|| (Arc::clone(mapping), block))
    }

    /// Sessions to close now that the process ends.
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

    /// Tells the program that it is registered, unless it knows that.
    pub(crate) fn admit(&self) {
        if !self.is_admitted.swap(true, Relaxed) {
            self.program
                .notify(&PagerMessage::Registered { base: self.base() });
        }
    }

    /// Replies to a call of the program.
    pub(crate) fn reply(&self, call: u64) {
        let traffic = *self.traffic.lock();
        self.program.notify(&PagerMessage::Done {
            base: self.base(),
            call,
            traffic,
        });
    }

    /// Address and length of blocks in the program.
    fn pages(&self, blocks: &Range<u64>) -> (u64, u64) {
        (
            self.base() + (blocks.start - self.blocks.start) * BLOCK_SIZE,
            (blocks.end - blocks.start) * BLOCK_SIZE,
        )
    }

    /// Protects those of the blocks that the program maps.
    pub(crate) fn protect(&self, blocks: &Range<u64>) {
        let own = common(blocks, &self.blocks);
        if own.is_empty() || self.is_gone.load(Relaxed) {
            return;
        }
        let Some(userfault) = &self.program.userfault else {
            return;
        };
        let (start, len) = self.pages(&own);
        match userfault.protect(start, len) {
            // A part of the range has other memory. The kernel stops there, and the rest may still
            // be writable.
            Err(error) if is_outside_area(&error) && len > BLOCK_SIZE => {
                for block in own {
                    self.protect(&(block..block + 1));
                }
            }
            // Otherwise the memory or the program does not exist any more.
            _ => {}
        }
    }

    /// Lets the program access the first of `blocks`, and the others as far as one system call
    /// reaches. Threads that wait for them continue. `are_present` says that the pages are probably
    /// in the page table, and protected.
    ///
    /// # Errors
    /// `InvalidInput` for [`Mode::Read`] before Linux 6.4, which shows no protected pages.
    pub(crate) fn allow(
        &self,
        blocks: &Range<u64>,
        mode: Mode,
        are_present: bool,
    ) -> io::Result<()> {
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
            // madvise(2), mlock(2) or mprotect(2) has split the mapping into several areas.
            Err(error) if is_outside_area(&error) && len > BLOCK_SIZE => self.allow(
                &(blocks.start..blocks.start.midpoint(blocks.end)),
                mode,
                are_present,
            ),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && stores => {
                self.allow(&first, mode, true)
            }
            // Another thread had the same fault, or the program has unmapped the page.
            Err(error)
                if error.kind() == io::ErrorKind::AlreadyExists || is_outside_area(&error) =>
            {
                userfault.wake(start, BLOCK_SIZE)
            }
            // The process is gone, and its connection ends soon.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
            allowed => allowed,
        }
    }
}

/// Reason for the end of a mapping whose program has accessed the lost block at `addr`.
pub(crate) fn lost_reason(addr: u64) -> String {
    Rejection::LostBlock { addr }.to_string()
}

/// Reason for the end of a mapping whose fault has failed.
pub(crate) fn failure_reason(error: &io::Error) -> String {
    format!("a page could not be mapped: {error}")
}

/// Whether a range does not lie in one registered area of the kernel.
fn is_outside_area(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ENOENT)
}
