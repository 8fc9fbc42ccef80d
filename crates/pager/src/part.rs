//! The part of a mapping that belongs to one server.
//!
//! The order of the steps matters. The memory is inaccessible until the pager has its descriptor, because a store before that
//! would pass unseen. A child of `fork` does not get the memory, because the kernel would not report its faults.
//!
//! A thread stays connected to the pager, and makes the memory inaccessible when the mapping is revoked. In place, it
//! registers the mapping again with the next server. With a cache, it also watches the lease: a pager that is stopped or
//! killed cannot take its pages back.
//!
//! All descriptors are in a [`DescriptorTable`], so the mapping continues when the child of a fork closes its descriptors.

use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::ptr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mcomp_net::{Cancellation, Cancelled};
use mcomp_process::thread::{self, Thread};
use mcomp_process::{Descriptor, DescriptorTable, copy_stderr};
use mcomp_shm::DataFile;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::{Grade, MappingInfo};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{self, Advice, MapFlags, MprotectFlags, ProtFlags};

use crate::backing::{Backing, Source, reply};
use crate::error::MapError;
use crate::event;
use crate::message::{self, Demand, Notice, PinReply, Registration};
use crate::userfault::Userfault;

/// Delays between attempts to find the next server. That one waits for this program if it needs its blocks.
const RETRY_MIN: Duration = Duration::from_millis(1);
const RETRY_MAX: Duration = Duration::from_millis(50);
/// Longest sleep of a thread that waits for its pager.
const WAIT_STEP: Duration = Duration::from_secs(1);

/// Mapped blocks of one server. Dropping it ends the connection to the pager. The owner unmaps the memory.
#[derive(Debug)]
pub(crate) struct Part {
    shared: Arc<PartShared>,
    thread: Option<Thread>,
    table: DescriptorTable,
}

/// State that the thread shares with the part.
#[derive(Debug)]
struct PartShared {
    /// `None` for [`Grade::Plain`].
    userfault: Option<Userfault>,
    registration: Registration,
    len: u64,
    backing: Backing,
    /// Inode of the mapped file.
    inode: u64,
    /// Taken alone, and never held during IO. It is no lock of `parking_lot`, whose table of waiting threads may stay
    /// locked in the child of a fork.
    state: Mutex<PartState>,
    /// Signalled when the mapping or the connection ends, and when the pager has answered.
    changed: Condvar,
}

#[derive(Debug)]
struct PartState {
    is_ending: bool,
    stream: Arc<Descriptor<UnixStream>>,
    /// Reason why the memory is inaccessible.
    revoked: Option<String>,
    syncs_begun: u64,
    syncs_done: u64,
    last_pin: u64,
    /// Pins on the present connection. Each has its reply when the pager has answered.
    pins: BTreeMap<u64, Option<PinReply>>,
}

impl Part {
    /// Maps blocks of a server at an address where the caller has reserved the space.
    ///
    /// # Safety
    /// The pages from `at` on belong to the caller, and are not in use.
    pub(crate) unsafe fn attach(source: &Source, at: usize) -> Result<(Part, Grade), MapError> {
        let table = DescriptorTable::new().map_err(MapError::io("start a thread"))?;
        let source = source.clone();
        // SAFETY: the caller upholds the same contract, and waits here.
        let (shared, thread) = table.run(move || unsafe { Part::map(&source, at) })?;
        let grade = shared.registration.info.grade;
        Ok((Part { shared, thread: Some(thread), table }, grade))
    }

    /// Maps and registers the blocks, and starts the thread.
    ///
    /// # Safety
    /// As for [`Part::attach`].
    unsafe fn map(Source { backing, claim }: &Source, at: usize) -> Result<(Arc<PartShared>, Thread), MapError> {
        let at = ptr::with_exposed_provenance_mut::<u8>(at);
        let (userfault, grade) = match (Userfault::create(), backing) {
            (Err(error), Backing::Segment { .. }) if error.is_no_userfault() => (None, Grade::Plain),
            (created, _) => created.map(|(userfault, grade)| (Some(userfault), grade))?,
        };
        let stream = Arc::new(backing.connect()?);
        // The number belongs to the open file, and then to the mapping.
        let (DataFile { file, offset, number }, lease) = backing.open(&stream, claim, grade)?;
        let inode = file.metadata().map_err(MapError::io("inspect the memory"))?.ino();
        let (base, blocks) = (at.addr() as u64, claim.blocks());
        let (offset, len) = (offset + blocks.start * BLOCK_SIZE, (blocks.end - blocks.start) * BLOCK_SIZE);
        let (none, flags) = (ProtFlags::empty(), MapFlags::SHARED | MapFlags::FIXED);
        // SAFETY: the caller owns these pages.
        unsafe { mm::mmap(at.cast(), len as usize, none, flags, &file, offset) }
            .map_err(|e| MapError::io("map memory")(e.into()))?;
        // SAFETY: the pages were just mapped here.
        unsafe { mm::madvise(at.cast(), len as usize, Advice::LinuxDontFork) }
            .map_err(|e| MapError::io("keep mapped memory from child processes")(e.into()))?;
        // The child of a fork would keep the file open, and the next server would wait for this mapping.
        drop(file);
        userfault.iter().try_for_each(|userfault| userfault.register(base, len)).map_err(MapError::Kernel)?;
        let info = MappingInfo { pid: std::process::id(), grade, claim: claim.clone() };
        let state = PartState {
            is_ending: false,
            stream: Arc::clone(&stream),
            revoked: None,
            syncs_begun: 0,
            syncs_done: 0,
            last_pin: 0,
            pins: BTreeMap::new(),
        };
        let (registration, state, changed) = (Registration { number, base, info }, Mutex::new(state), Condvar::new());
        let shared =
            Arc::new(PartShared { userfault, registration, len, backing: backing.clone(), inode, state, changed });
        shared.register(&stream)?;
        // SAFETY: as for `madvise`. The pager knows the mapping, so from now on each first access is reported to it.
        unsafe { mm::mprotect(at.cast(), len as usize, MprotectFlags::READ | MprotectFlags::WRITE) }
            .map_err(|e| MapError::io("allow access to mapped memory")(e.into()))?;
        let of_thread = Arc::clone(&shared);
        let thread = thread::spawn(c"mcomp-map", move || of_thread.run(stream, lease));
        let thread = thread.map_err(MapError::io("start a thread"))?;
        Ok((shared, thread))
    }

    /// Sends a message on a connection of this part.
    fn send(&self, demand: Demand, stream: Arc<Descriptor<UnixStream>>) -> io::Result<()> {
        self.table.run(move || demand.send(&stream))
    }

    /// Asks the pager to send all earlier stores to the server. Returns the number for [`Part::await_sync`].
    pub(crate) fn begin_sync(&self) -> u64 {
        if !self.shared.is_cached() {
            return 0;
        }
        let mut state = self.shared.lock();
        state.syncs_begun += 1;
        let (number, stream) = (state.syncs_begun, Arc::clone(&state.stream));
        drop(state);
        // After an error the connection has ended, and the thread revokes the mapping.
        let _ = self.send(Demand::Sync, stream);
        number
    }

    /// Waits until a sync is complete or the mapping has ended. The lease limits the wait for a pager that is silent.
    pub(crate) fn await_sync(&self, number: u64, cancellation: &Cancellation) -> Result<(), MapError> {
        if number > 0 {
            self.shared.wait_while(cancellation, |state| state.syncs_done < number && state.revoked.is_none())?;
        }
        self.check()
    }

    /// Fails if the mapping has ended.
    pub(crate) fn check(&self) -> Result<(), MapError> {
        self.shared.lock().revoked.clone().map_or(Ok(()), |reason| Err(MapError::Ended(reason)))
    }

    /// Addresses of the part's pages.
    pub(crate) fn addresses(&self) -> Range<u64> {
        self.shared.registration.base..self.shared.registration.base + self.shared.len
    }

    /// Asks the pager to leave the pages with these addresses writable. Returns the number of the pin, and the reply.
    /// Silence for the time `timeout` counts as a rejection, and so does a cancellation. Call [`Part::unpin`] in any case.
    pub(crate) fn pin(&self, addresses: Range<u64>, timeout: Duration, cancellation: &Cancellation) -> (u64, PinReply) {
        let Registration { base, info, .. } = &self.shared.registration;
        let first = info.claim.blocks().start;
        let blocks = first + (addresses.start - base) / BLOCK_SIZE..first + (addresses.end - base).div_ceil(BLOCK_SIZE);
        let mut state = self.shared.lock();
        state.last_pin += 1;
        let (number, stream) = (state.last_pin, Arc::clone(&state.stream));
        state.pins.insert(number, None);
        drop(state);
        if self.send(Demand::Pin(number, blocks), stream).is_err() {
            return (number, PinReply::Rejected);
        }
        let deadline = Instant::now() + timeout;
        let is_waiting = |state: &mut PartState| state.pins.get(&number) == Some(&None) && Instant::now() < deadline;
        // The caller checks the cancellation too.
        let _ = self.shared.wait_while(cancellation, is_waiting);
        (number, self.shared.lock().pins.get(&number).copied().flatten().unwrap_or(PinReply::Rejected))
    }

    /// Ends a pin. Returns whether its pager still knew it.
    pub(crate) fn unpin(&self, number: u64) -> bool {
        let mut state = self.shared.lock();
        let (is_known, stream) = (state.pins.remove(&number).is_some(), Arc::clone(&state.stream));
        drop(state);
        is_known && self.send(Demand::Unpin(number), stream).is_ok()
    }

    /// Whether a pager takes pages from this part.
    pub(crate) fn has_userfault(&self) -> bool {
        self.shared.userfault.is_some()
    }

    /// Leaves the connection open. The child of a fork has copies of this, without the thread and the memory.
    pub(crate) fn forget(self) {
        std::mem::forget(self);
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        let shared = Arc::clone(&self.shared);
        self.table.run(move || shared.end(|state| state.is_ending = true));
        if let Some(thread) = self.thread.take() {
            // A thread that panicked has printed the reason.
            thread.join();
        }
    }
}

impl PartShared {
    fn is_cached(&self) -> bool {
        matches!(self.backing, Backing::Cache(..))
    }

    /// Ignores poison, because each field is valid by itself.
    fn lock(&self) -> MutexGuard<'_, PartState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks `is_waiting` after each change, and at least every [`WAIT_STEP`].
    fn wait_while(
        &self,
        cancellation: &Cancellation,
        is_waiting: impl Fn(&mut PartState) -> bool,
    ) -> Result<(), Cancelled> {
        loop {
            let waited = self.changed.wait_timeout_while(self.lock(), cancellation.step(WAIT_STEP), &is_waiting);
            if !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out() {
                return Ok(());
            }
            cancellation.check()?;
        }
    }

    fn register(&self, stream: &UnixStream) -> Result<(), MapError> {
        let (demand, userfault) =
            (Demand::Register(self.registration.clone()), self.userfault.as_ref().map(AsFd::as_fd));
        reply(stream, message::send(stream, &demand, userfault.as_slice())).map(drop)
    }

    /// A cache has a `lease`: a timer that expires shortly before the lease of the pager.
    fn run(&self, mut stream: Arc<Descriptor<UnixStream>>, lease: Option<Descriptor<OwnedFd>>) {
        loop {
            let notice = next_notice(&stream, lease.as_deref());
            if self.lock().is_ending {
                return;
            }
            match notice {
                Ok(Notice::Revoked(reason)) => return self.revoke(reason),
                Ok(Notice::Synced) => {
                    self.lock().syncs_done += 1;
                    self.changed.notify_all();
                }
                Ok(Notice::Pinned(number, reply)) => {
                    self.lock().pins.entry(number).and_modify(|pin| *pin = Some(reply));
                    self.changed.notify_all();
                }
                // After an error the connection has ended, and the next round notices that.
                Ok(Notice::Ping) => drop(Demand::Pong.send(&stream)),
                Ok(Notice::File { .. } | Notice::Registered) => {}
                Err(_) if self.userfault.as_ref().is_some_and(Userfault::is_closed) => {
                    return self.revoke("the program has closed the descriptors of the library".to_owned());
                }
                Err(_) if self.is_cached() => return self.revoke("the pager of this machine has ended".to_owned()),
                Err(_) => match self.find_next_server() {
                    Some(next) => stream = next,
                    None => return,
                },
            }
        }
    }

    /// Registers the mapping with the next server, whenever that starts. `None`: the mapping has ended.
    fn find_next_server(&self) -> Option<Arc<Descriptor<UnixStream>>> {
        let mut delay = RETRY_MIN;
        loop {
            let registered = self.backing.connect().and_then(|stream| self.register(&stream).map(|()| stream));
            let registered = registered.map_err(|error| match self.backing.is_replaced(self.inode) {
                true => MapError::Rejected("the segment of its server was removed or replaced".to_owned()),
                false => error,
            });
            let mut state = self.lock();
            match registered {
                _ if state.is_ending => return None,
                Ok(stream) => {
                    state.stream = Arc::new(stream);
                    state.pins.clear();
                    self.changed.notify_all();
                    // The earlier server may have taken faults without serving them.
                    self.repeat_faults();
                    return Some(Arc::clone(&state.stream));
                }
                Err(MapError::Rejected(reason)) => {
                    drop(state);
                    self.revoke(reason);
                    return None;
                }
                Err(_) => drop(self.changed.wait_timeout(state, delay)),
            }
            delay = (delay * 2).min(RETRY_MAX);
        }
    }

    /// Makes the memory inaccessible: the next access is a SIGBUS.
    fn revoke(&self, reason: String) {
        say(&format!("memory that this program maps is gone: {reason}. The next access to it ends the program."));
        if let Err(error) = replace(self.registration.base as usize, self.len as usize) {
            say(&format!("cannot unmap that memory, so the program ends now: {error}"));
            std::process::abort();
        }
        self.repeat_faults();
        // The pager notices by the end of the connection that the memory is inaccessible.
        self.end(|state| state.revoked = Some(reason));
    }

    /// Lets all threads that wait for a page try again.
    fn repeat_faults(&self) {
        // It fails only for a range outside of the address space.
        let _ = self.userfault.as_ref().map(|userfault| userfault.wake(self.registration.base, self.len));
    }

    /// Notes the cause, and ends the connection and all waits.
    fn end(&self, note: impl FnOnce(&mut PartState)) {
        let mut state = self.lock();
        note(&mut state);
        state.pins.clear();
        // An error means that the connection has ended.
        let _ = state.stream.shutdown(Shutdown::Both);
        self.changed.notify_all();
    }
}

fn next_notice(stream: &UnixStream, lease: Option<&OwnedFd>) -> io::Result<Notice> {
    let files = [stream.as_fd()].into_iter().chain(lease.map(AsFd::as_fd));
    match event::wait(files, None)?[..] {
        [false, true] => Ok(Notice::Revoked("the pager of this machine has not renewed its lease".to_owned())),
        _ => Ok(message::receive(stream)?.0),
    }
}

/// Writes a line to stderr if it has room. It takes no lock, because a thread that waits for a page may hold it.
fn say(text: &str) {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let own = io::stderr();
    let copy = rustix::io::fcntl_getfd(&own).err().and_then(|_| copy_stderr().ok());
    let stderr = copy.as_ref().map_or(own.as_fd(), AsFd::as_fd);
    if poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], Some(&Timespec::default())) == Ok(1) {
        let _ = rustix::io::write(stderr, format!("mcomp: {text}\n").as_bytes());
    }
}

/// Replaces mapped pages by those of an empty file.
fn replace(at: usize, len: usize) -> io::Result<()> {
    let empty = memfd_create("mcomp-revoked", MemfdFlags::CLOEXEC)?;
    let (all, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED | MapFlags::FIXED);
    // SAFETY: the pages are a part of this mapping, which exists until its thread has ended. Code that accesses them gets a
    // signal, as the documentation of `MappedMemory` says.
    let pages = unsafe { mm::mmap(ptr::with_exposed_provenance_mut(at), len, all, flags, &empty, 0)? };
    // SAFETY: the pages were just mapped here.
    unsafe { mm::madvise(pages, len, Advice::LinuxDontFork)? };
    Ok(())
}
