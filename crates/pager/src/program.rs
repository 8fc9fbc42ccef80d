//! The page table of one mapping, as its pager sees it.

use std::io;
use std::net::Shutdown;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use mcomp_shm::BLOCK_BYTES;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::event;
use crate::message::{self, Demand, Notice, Registration};
use crate::pins::Pins;
use crate::userfault::{Fault, Userfault};

/// Shortest time for which a block stays on a machine after a fault has brought it there. The thread has to wake up in it.
pub(crate) const STAY_MIN: Duration = Duration::from_micros(50);

/// A registered mapping.
#[derive(Debug)]
pub(crate) struct Program {
    /// `None` for a plain mapping, whose stores cannot be stopped.
    userfault: Option<Userfault>,
    pub(crate) registration: Registration,
    /// Blocks of the registration.
    pub(crate) blocks: Range<u64>,
    pub(crate) stream: UnixStream,
    /// Descriptor that is readable when the process has ended. `None` for a process in another namespace.
    process: Option<OwnedFd>,
    /// Time of the oldest ping or revocation to which the program has not reacted. A leaf lock.
    pub(crate) silent_since: Mutex<Option<Instant>>,
    /// Whether the mapping was revoked. Held while a fault is served, so that none is served afterwards.
    pub(crate) is_revoked: Mutex<bool>,
    pub(crate) pins: Pins,
    /// Whether this is a plain mapping that was admitted. Relaxed: locks of the directory and of the programs order it.
    pub(crate) keeps_at_home: AtomicBool,
    /// Faults that the server has served in place.
    pub(crate) faults: AtomicU64,
}

impl Program {
    pub(crate) fn new(userfault: Option<Userfault>, registration: Registration, stream: UnixStream) -> Program {
        let blocks = registration.info.claim.blocks();
        let pid = getsockopt(&stream, PeerCredentials).ok().and_then(|peer| Pid::from_raw(peer.pid()));
        let process = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let (silent_since, is_revoked, pins, keeps_at_home, faults) = Default::default();
        Program {
            userfault,
            registration,
            blocks,
            stream,
            process,
            silent_since,
            is_revoked,
            pins,
            keeps_at_home,
            faults,
        }
    }

    /// Ends the connection if the process has ended. The child of a fork would keep it open.
    pub(crate) fn close_if_ended(&self) {
        let has_ended =
            |process: &OwnedFd| event::wait([process.as_fd()], Some(Duration::ZERO)).is_ok_and(|ready| ready[0]);
        if self.process.as_ref().is_some_and(has_ended) {
            // An error means that the connection has ended.
            let _ = self.stream.shutdown(Shutdown::Both);
        }
    }

    /// Asks the program whether it runs, unless it owes a reaction already.
    pub(crate) fn ping(&self) {
        let mut since = self.silent_since.lock();
        if since.is_none() {
            *since = Some(Instant::now());
            drop(since);
            // After an error the program has left.
            let _ = Notice::Ping.send(&self.stream);
        }
    }

    pub(crate) fn is_plain(&self) -> bool {
        self.userfault.is_none()
    }

    pub(crate) fn userfault(&self) -> Option<&Userfault> {
        self.userfault.as_ref()
    }

    /// Takes the next message. The blocks of a pin are inside of the mapping.
    pub(crate) fn take_demand(&self) -> io::Result<Demand> {
        Ok(match message::receive(&self.stream)?.0 {
            Demand::Pin(number, blocks) => Demand::Pin(number, common(&blocks, &self.blocks)),
            demand => demand,
        })
    }

    /// Block that a fault is about.
    pub(crate) fn block_of(&self, fault: Fault) -> io::Result<u64> {
        let block = self.blocks.start + fault.address.wrapping_sub(self.registration.base) / BLOCK_BYTES as u64;
        self.blocks.contains(&block).then_some(block).ok_or_else(|| io::Error::other("a fault outside of the mapping"))
    }

    /// Address and length of blocks in the program.
    fn pages(&self, blocks: &Range<u64>) -> (u64, u64) {
        let first = blocks.start - self.blocks.start;
        (self.registration.base + first * BLOCK_BYTES as u64, (blocks.end - blocks.start) * BLOCK_BYTES as u64)
    }

    /// Protects those of the blocks that the program maps.
    pub(crate) fn protect(&self, blocks: &Range<u64>) {
        let own = common(blocks, &self.blocks);
        let Some(userfault) = self.userfault.as_ref().filter(|_| !own.is_empty()) else { return };
        let (start, len) = self.pages(&own);
        match userfault.protect(start, len) {
            // A part of the range has been unmapped. The kernel stops there, and the rest may still be writable.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) && len > BLOCK_BYTES as u64 => {
                own.take_while(|_| !self.has_left()).for_each(|block| self.protect(&(block..block + 1)));
            }
            // Otherwise the memory or the program does not exist any more.
            _ => {}
        }
    }

    /// Whether the program has closed its connection, as it does when it unmaps all of the memory.
    fn has_left(&self) -> bool {
        poll(&mut [PollFd::new(&self.stream, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
    }

    /// Lets the program access the blocks, the first of which has caused the fault.
    pub(crate) fn grant(&self, fault: Fault, blocks: &Range<u64>) -> io::Result<()> {
        let Some(userfault) = &self.userfault else { return Ok(()) };
        let (start, len) = self.pages(blocks);
        if fault.is_protected {
            return userfault.unprotect(start, len);
        }
        match userfault.show(start, len, !fault.stores) {
            // Another thread of the program had the same fault.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && fault.stores => {
                userfault.unprotect(start, BLOCK_BYTES as u64)
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => userfault.wake(start, BLOCK_BYTES as u64),
            shown => shown,
        }
    }
}

/// Reason for the end of a mapping whose program has accessed the lost block at `addr`.
pub(crate) fn lost_reason(addr: u64) -> String {
    format!("the block at {addr} is lost, and `mcomp health` names the cure")
}

/// Blocks that are in both ranges.
fn common(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}
