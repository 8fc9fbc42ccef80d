//! The server as the pager of its segment: it registers mappings and serves their faults.
//!
//! One thread accepts programs, and each mapping has a thread for its messages and one for its faults. So a program whose address space is locked
//! delays only requests for its blocks.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::mpsc::channel;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use mcomp_coherence::run_while;
use mcomp_net::PeerOrigin;
use mcomp_shm::{DataFile, Segment};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::{Attach, Claim, Grade, MappingInfo, MappingsReport, Mode};
use parking_lot::Mutex;

use crate::directory::{Directory, LinkError, NotReturned, PagerLink, Pin};
use crate::event::{self, Waker};
use crate::message::{self, Demand, Notice, PinReply, Registration};
use crate::pins::pin_time;
use crate::program::{Program, STAY_MIN, lost_reason};
use crate::programs::Programs;
use crate::userfault::Fault;

/// Maximum number of mappings. Each has two threads.
const MAPPINGS_MAX: usize = 1024;
/// Blocks that a first load makes readable. Kernels map as many pages of a file at once.
const LOAD_BLOCKS: u64 = 16;
/// Maximum number of blocks of one fault, if a program accesses one block after the other.
const RUN_BLOCKS_MAX: u64 = 256;

/// A mapping may have escaped its revocation.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum NotRevoked {
    /// The mappings are not all known.
    #[error(
        "the server is stopping, or a program that maps its memory has not answered since its start: continue or end it"
    )]
    Unknown,
    /// Only its own program can stop the stores of a plain mapping.
    #[error("process {0} maps the memory without userfaultfd, and does not answer: continue or end it")]
    Plain(u32),
}

/// Pager of a segment. Call [`Pager::stop`] at the end.
#[derive(Debug)]
pub struct Pager {
    context: Arc<Context>,
    acceptor: Mutex<Option<JoinHandle<()>>>,
}

struct Context {
    /// Dropped first: the next server takes this address as soon as it has the segment.
    listener: UnixListener,
    segment: Arc<Segment>,
    programs: Arc<Programs>,
    directory: Arc<Directory>,
    /// Whether pins are rejected. SeqCst: a pin either sees it, or the cut waits for that pin.
    is_cutting: AtomicBool,
    /// Whether a pin waits for the end of the cut. Relaxed: it is only a reason to give a slow cut up.
    has_waiting_pin: AtomicBool,
    /// Threads of mappings. Taken alone.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Name of this machine.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").field("programs", &self.programs.count()).finish_non_exhaustive()
    }
}

impl Pager {
    /// Starts to serve mappings of a segment whose blocks are not replicated. Call it before the segment is used, because an
    /// earlier server may have exported blocks. `lease` is the time after which a silent pager of another machine is given up.
    /// Programs of this user and of `users` may map the segment.
    ///
    /// # Errors
    /// Those of the system calls. Without a pager, exported blocks cannot be used.
    pub fn start(segment: &Arc<Segment>, lease: Duration, users: Vec<u32>) -> io::Result<Pager> {
        let programs = Programs::new(segment).map_err(io::Error::other)?;
        segment.set_page_tables(Arc::clone(&programs) as _);
        let listener = UnixListener::bind_addr(&message::server_address(segment.segment_id())?)?;
        let directory = Arc::new(Directory::new(segment, &programs, lease, &host_name()));
        directory.withhold_missing();
        let context = Context {
            listener,
            segment: Arc::clone(segment),
            programs,
            directory,
            is_cutting: false.into(),
            has_waiting_pin: false.into(),
            threads: Mutex::default(),
        };
        // After an error, the drop ends the threads that were started.
        let pager = Pager { context: Arc::new(context), acceptor: Mutex::default() };
        pager.context.spawn("map-settle", |context| {
            context.programs.settle(&context.segment, || context.directory.withhold_missing());
        })?;
        let accepting = Arc::clone(&pager.context);
        *pager.acceptor.lock() =
            Some(Builder::new().name("map-accept".to_owned()).spawn(move || accepting.accept(&users))?);
        pager.context.spawn("map-leases", |context| context.directory.run_timer())?;
        Ok(pager)
    }

    /// Sets the check for new mappings, which returns the reason if one is not allowed. Programs wait until it is set. After each
    /// change of the rules, call [`Pager::revoke`].
    ///
    /// # Panics
    /// If it is set already.
    pub fn set_check(&self, check: impl Fn(&Claim) -> Result<(), String> + Send + Sync + 'static) {
        assert!(self.context.directory.check.set(Box::new(check)).is_ok(), "a pager has one check");
    }

    /// Ends each mapping that overlaps `bytes` and satisfies `ends`, on all machines. When it returns, they store nothing
    /// more. That takes a lease if the pager of such a mapping is silent.
    ///
    /// # Errors
    /// Some mappings may remain.
    pub fn revoke(&self, reason: &str, bytes: Range<u64>, ends: impl Fn(&Claim) -> bool) -> Result<(), NotRevoked> {
        let Context { programs, directory, .. } = &*self.context;
        let blocks = bytes.start / BLOCK_SIZE..bytes.end.div_ceil(BLOCK_SIZE);
        let is_complete = programs.await_missing(&blocks).is_ok();
        directory.await_mappings();
        self.revoke_known(reason, |claim| claim.overlaps(&bytes) && ends(claim));
        let is_interrupted = directory.has_pagers() && directory.is_stopping();
        if let Some(plain) = programs.plain(&blocks).iter().find(|program| *program.is_revoked.lock()) {
            return Err(NotRevoked::Plain(plain.registration.info.pid));
        }
        if is_complete && !is_interrupted { Ok(()) } else { Err(NotRevoked::Unknown) }
    }

    /// Checks that [`Pager::revoke`] could end all mappings of this machine now.
    ///
    /// # Errors
    /// A program is stopped, and the server cannot take its pages.
    pub fn check_revocable(&self) -> Result<(), NotRevoked> {
        let programs = &self.context.programs;
        programs.await_missing(&(0..u64::MAX)).map_err(|_| NotRevoked::Unknown)?;
        programs.find_silent().map_or(Ok(()), |program| Err(NotRevoked::Plain(program.registration.info.pid)))
    }

    /// A program for which requests, allocations or snapshots may wait without end.
    pub fn silent_program(&self) -> Option<NotRevoked> {
        let programs = &self.context.programs;
        programs
            .find_unrevoked()
            .map(|program| NotRevoked::Plain(program.registration.info.pid))
            .or(programs.has_overdue().then_some(NotRevoked::Unknown))
    }

    /// Like [`Pager::revoke`], without a wait for mappings from the time of an earlier server.
    pub fn revoke_known(&self, reason: &str, ends: impl Fn(&Claim) -> bool) {
        self.context.programs.revoke(reason, &ends);
        self.context.directory.revoke(reason, &ends);
    }

    /// Begins the connection of another machine's pager.
    pub fn attach(&self, attach: &Attach, origin: PeerOrigin) -> Result<PagerLink, LinkError> {
        PagerLink::attach(&self.context.directory, attach, origin)
    }

    /// Whether pagers of other machines may hold blocks.
    #[inline]
    pub fn has_pagers(&self) -> bool {
        self.context.directory.has_pagers()
    }

    /// Recalls runs of blocks from other machines, so that the server can read or write them.
    pub fn pin(&self, runs: Vec<(Range<u64>, Mode)>) -> Result<Pin<'_>, NotReturned> {
        self.context.directory.pin(runs)
    }

    /// Brings the stores of all other machines into the segment. Further ones wait until [`Pager::end_cut`]. So do new
    /// pins of programs, because the switch must not wait for one.
    pub fn begin_cut(&self) -> Result<(), NotReturned> {
        let Context { directory, programs, is_cutting, has_waiting_pin, .. } = &*self.context;
        has_waiting_pin.store(false, Relaxed);
        is_cutting.store(true, SeqCst);
        programs.await_pins();
        directory.begin_cut().inspect_err(|_| is_cutting.store(false, SeqCst))
    }

    /// Whether programs may be waiting for [`Pager::end_cut`].
    pub fn is_cut_awaited(&self) -> bool {
        self.has_pagers() || self.context.has_waiting_pin.load(Relaxed)
    }

    /// Lets other machines store again. All blocks of plain mappings count as changed in each epoch.
    pub fn end_cut(&self) {
        let Context { directory, programs, segment, is_cutting, .. } = &*self.context;
        is_cutting.store(false, SeqCst);
        directory.end_cut();
        programs.plain(&(0..u64::MAX)).iter().for_each(|program| segment.mark_changed(program.blocks.clone()));
    }

    /// Lists the mappings of all machines.
    pub fn report(&self) -> MappingsReport {
        self.context.directory.report(self.context.addr_of(0))
    }

    /// Ends all waits for other machines, because the server stops. They keep their blocks for the next server.
    pub fn stop_waiting(&self) {
        self.context.directory.stop();
    }

    /// Ends the threads. Programs go on with the pages that they have, and register with the next server.
    pub fn stop(&self) {
        self.stop_waiting();
        // The acceptor ends, so no thread starts afterwards. An error means that the socket no longer listens.
        let _ = rustix::net::shutdown(&self.context.listener, rustix::net::Shutdown::Both);
        if let Some(acceptor) = self.acceptor.lock().take() {
            // A thread that panicked has printed the reason.
            let _ = acceptor.join();
        }
        self.context.programs.stop();
        let threads = std::mem::take(&mut *self.context.threads.lock());
        threads.into_iter().for_each(|thread| drop(thread.join()));
    }
}

impl Drop for Pager {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Context {
    fn spawn(self: &Arc<Context>, name: &str, main: impl FnOnce(&Context) + Send + 'static) -> io::Result<()> {
        let context = Arc::clone(self);
        let thread = Builder::new().name(name.to_owned()).spawn(move || main(&context))?;
        let mut threads = self.threads.lock();
        threads.retain(|thread| !thread.is_finished());
        threads.push(thread);
        Ok(())
    }

    fn accept(self: &Arc<Context>, users: &[u32]) {
        event::accept_programs(&self.listener, users, |stream| {
            self.spawn("map-serve", |context| {
                if let Err(error) = context.serve(stream) {
                    tracing::debug!(%error, "a program that maps memory has left");
                }
            })
        });
    }

    /// Address of a block in the cluster.
    fn addr_of(&self, block: u64) -> u64 {
        u64::from(self.segment.server()) * self.segment.k_bytes() + block * BLOCK_SIZE
    }

    /// Serves a program until its mapping ends.
    fn serve(&self, stream: UnixStream) -> io::Result<()> {
        let mut received = message::receive(&stream)?;
        if let Demand::Segment(blocks, grade) = &received.0 {
            self.send_segment(&stream, blocks, *grade)?;
            received = message::receive(&stream)?;
        }
        let (registration, userfault) = Registration::of(received, self.segment.k_bytes())?;
        let (program, end) = (Arc::new(Program::new(userfault, registration, stream)), Waker::new()?);
        let served = std::thread::scope(|scope| {
            // Faults have another thread, because one may wait for the end of a pin. It starts before the mapping is
            // known: without threads, the program waits and tries again.
            let (admit, admitted) = channel();
            let (program, end) = (&program, &end);
            Builder::new().name("map-faults".to_owned()).spawn_scoped(scope, move || {
                if let Ok(Err(error)) = admitted.recv().map(|()| self.serve_faults(program, end)) {
                    tracing::debug!(%error, "a fault was not served");
                    // An error means that the program has left.
                    let _ = program.stream.shutdown(std::net::Shutdown::Both);
                }
            })?;
            // Known first: a change of the rules is then seen here, or revokes this mapping.
            self.programs.add(Arc::clone(program));
            if let Err(reason) = self.check(&program.registration).and_then(|()| self.admit_plain(program)) {
                return Notice::Revoked(reason).send(&program.stream);
            }
            admit.send(()).expect("the thread waits for this");
            let served = self.serve_demands(program);
            program.pins.clear();
            end.wake();
            served
        });
        // The program of a server that stops goes on, as after a kill.
        if self.programs.is_known(&program) && !self.programs.is_stopping() {
            self.take_back(&program);
        }
        self.programs.remove(&program);
        served
    }

    /// Gives a program the file of the segment, with the locks of a new mapping.
    fn send_segment(&self, stream: &UnixStream, blocks: &Range<u64>, grade: Grade) -> io::Result<()> {
        if blocks.is_empty() || blocks.end > self.segment.blocks() {
            return Notice::Revoked(format!("blocks {blocks:?} are outside of the server's memory")).send(stream);
        }
        match self.segment.open_data(blocks, grade == Grade::Plain) {
            Ok(DataFile { file, offset, number }) => {
                message::send(stream, &Notice::File { offset, number }, &[file.as_fd()])
            }
            Err(error) => Notice::Revoked(error.to_string()).send(stream),
        }
    }

    /// Returns the reason if the registration is not possible.
    fn check(&self, Registration { number, info, .. }: &Registration) -> Result<(), String> {
        if !self.segment.has_mapping(*number).unwrap_or(false) {
            return Err(format!("the segment has no mapping {number}"));
        }
        if self.segment.is_restoring() {
            return Err("a restore has begun and not ended".to_owned());
        }
        if self.programs.count() > MAPPINGS_MAX {
            return Err(format!("the server has {MAPPINGS_MAX} mappings already: end some"));
        }
        self.directory.check(&info.claim)
    }

    /// Brings the blocks of a plain mapping home for good, or returns the reason against the mapping.
    fn admit_plain(&self, program: &Program) -> Result<(), String> {
        let (MappingInfo { pid, claim, .. }, blocks) = (&program.registration.info, &program.blocks);
        if !program.is_plain() {
            return Ok(());
        }
        let needs_userfault = |what| format!("{what}, and this program has no userfaultfd: see `mcomp doctor`");
        if claim.fence.is_some() {
            return Err(needs_userfault("the memory is mapped with a fence"));
        }
        if !self.directory.keep_at_home(program) {
            return Err(needs_userfault("another machine or user maps the memory"));
        }
        drop(self.directory.pin(vec![(blocks.clone(), Mode::Write)]).map_err(|error| error.to_string())?);
        if let Some(lost) = blocks.clone().find(|block| self.segment.is_torn(*block)) {
            return Err(lost_reason(self.addr_of(lost)));
        }
        self.segment.mark_changed(blocks.clone());
        let addr = self.addr_of(blocks.start);
        tracing::warn!(
            pid,
            addr,
            "a program maps memory without userfaultfd, so snapshots of that memory are not exact"
        );
        Ok(())
    }

    /// Confirms the registration, and serves the demands of a program until its connection ends.
    fn serve_demands(&self, program: &Program) -> io::Result<()> {
        Notice::Registered.send(&program.stream)?;
        program.stream.set_read_timeout(None)?;
        loop {
            self.serve_demand(program)?;
        }
    }

    fn serve_faults(&self, program: &Program, end: &Waker) -> io::Result<()> {
        let (Some(userfault), mut run) = (program.userfault(), Run::default()) else { return Ok(()) };
        while !event::wait([end.as_fd(), userfault.as_fd()], None)?[0] {
            for fault in userfault.faults()? {
                program.faults.fetch_add(1, Relaxed);
                self.directory.faults.fetch_add(1, Relaxed);
                match self.serve_fault(program, fault, &mut run) {
                    // Linux before 6.4 shows no protected pages, so a load needs the right to store.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                        self.serve_fault(program, fault.with_mode(Mode::Write), &mut run)?;
                    }
                    served => served?,
                }
            }
        }
        Ok(())
    }

    fn serve_demand(&self, program: &Program) -> io::Result<()> {
        match program.take_demand()? {
            Demand::Sync => Notice::Synced.send(&program.stream),
            Demand::Pin(number, mut blocks) => {
                // Added first: a thread that takes a block back either waits for the pin, or makes the check fail.
                let time = pin_time(self.directory.lease);
                program.pins.add(number, blocks.clone(), time);
                let is_granted = |block| self.directory.rivals(block, Mode::Write) != 0;
                let own = program.registration.number;
                let reply = if self.is_cutting.load(SeqCst) {
                    self.has_waiting_pin.store(true, Relaxed);
                    PinReply::AfterCut
                } else if blocks.all(|block| self.segment.stays_exported(block, own) && !is_granted(block)) {
                    return Notice::Pinned(number, PinReply::Granted(time)).send(&program.stream);
                } else {
                    PinReply::Rejected
                };
                program.pins.remove(number);
                Notice::Pinned(number, reply).send(&program.stream)
            }
            Demand::Unpin(number) => {
                program.pins.remove(number);
                Ok(())
            }
            Demand::Pong => {
                self.programs.note_reply(program);
                Ok(())
            }
            other => Err(other.out_of_order()),
        }
    }

    fn serve_fault(&self, program: &Program, fault: Fault, run: &mut Run) -> io::Result<()> {
        let (first, mode) = (program.block_of(fault)?, fault.mode());
        let rivals = self.directory.rivals(first, mode);
        let alone = if fault.stores || rivals != 0 { 1 } else { LOAD_BLOCKS };
        let ahead = first..program.blocks.end.min(first + run.next_len(first, alone));
        // Reading ahead disturbs only those machines that the first block disturbs anyway.
        let mut blocks = run_while(&ahead, |block| self.directory.rivals(block, mode) == rivals);
        let _pin = loop {
            match self.directory.pin(vec![(blocks.clone(), mode)]) {
                Ok(pin) => break pin,
                // The program repeats the fault for the next server.
                Err(_) if self.directory.is_stopping() => return Ok(()),
                Err(_) => {}
            }
        };
        let mut is_revoked = program.is_revoked.lock();
        if *is_revoked {
            // The program is about to replace the page.
            return Ok(());
        }
        if self.segment.torn_blocks() > 0 {
            if self.segment.is_torn(first) {
                *is_revoked = true;
                return Notice::Revoked(lost_reason(self.addr_of(first))).send(&program.stream);
            }
            blocks = run_while(&blocks, |block| !self.segment.is_torn(block));
        }
        let (number, mut granted) = (program.registration.number, Ok(()));
        self.segment.serve_fault(number, blocks, fault.stores, |blocks| granted = program.grant(fault, &blocks));
        drop(is_revoked);
        if rivals != 0 {
            self.directory.count_move(first * BLOCK_SIZE + u64::from(fault.offset()));
            std::thread::sleep(STAY_MIN);
        }
        granted
    }

    /// Takes back what a mapping that has ended has exported.
    fn take_back(&self, program: &Program) {
        if program.is_plain() {
            return self.segment.mark_changed(program.blocks.clone());
        }
        if let Err(error) = self.segment.take_back_range(program.blocks.clone()) {
            tracing::warn!(%error, "blocks of a program that has ended are still exported");
        }
    }
}

/// Length of the next run of blocks. It grows while faults follow each other.
#[derive(Default)]
struct Run {
    blocks: Range<u64>,
}

impl Run {
    /// `alone` is the length for a fault that follows no other.
    fn next_len(&mut self, block: u64, alone: u64) -> u64 {
        let last = self.blocks.end - self.blocks.start;
        let is_next = last > 0 && (self.blocks.start + 1..=self.blocks.end).contains(&block);
        let len = if is_next { (last * 2).min(RUN_BLOCKS_MAX) } else { alone };
        self.blocks = block..block + len;
        len
    }
}
