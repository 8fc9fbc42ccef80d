//! The server as the pager of its segment: it registers mappings and serves their faults.
//!
//! One thread accepts programs, and each process has a thread for its messages and one for its
//! faults. So a program whose address space is locked delays only requests for its blocks.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, OnceLock};
use std::thread::{Builder, JoinHandle};

use mcomp_coherence::Need;
use mcomp_net::{KeptListeners, Listener, PeerOrigin};
use mcomp_shm::Segment;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::{Attach, MappingSpec, MappingsReport, PagerReport};
use parking_lot::Mutex;

use crate::error::{BoxError, NotReturned};
use crate::home::directory::{Directory, LeaseRules, LinkError, PagerLink, Pin};
use crate::home::programs::Programs;
use crate::home::timers::Timers;
use crate::{event, message};

mod faults;
mod messages;

/// A mapping may have escaped its revocation.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum NotRevoked {
    /// The mappings are not all known.
    #[error(
        "the server is stopping, or a program that maps its memory has not connected to it: \
         continue or end it"
    )]
    Unknown,
    /// Only its own program can stop the stores of a plain mapping.
    #[error(
        "process {0} maps the memory without userfaultfd, and does not reply: continue or end it"
    )]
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
    listener: Listener,
    segment: Arc<Segment>,
    programs: Arc<Programs>,
    directory: Arc<Directory>,
    timers: Arc<Timers>,
    close_session: OnceLock<Box<dyn Fn(u128) + Send + Sync>>,
    /// Whether pins are rejected. SeqCst: a pin either sees it, or the cut waits for that pin.
    is_cutting: AtomicBool,
    /// Whether a pin waits for the end of the cut. Relaxed: it is only a reason to give a slow cut
    /// up.
    has_waiting_pin: AtomicBool,
    /// Threads of programs. Taken alone.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Name of this machine.
pub fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Blocks of a write of these bytes, for [`Pager::pin`].
pub fn written_runs(bytes: Range<u64>) -> impl Iterator<Item = (Range<u64>, Need)> {
    let start = bytes.start / BLOCK_SIZE;
    let end = bytes.end.div_ceil(BLOCK_SIZE);
    let inner_start = bytes.start.div_ceil(BLOCK_SIZE);
    let inner_end = inner_start.max(bytes.end / BLOCK_SIZE);
    let ranges = [
        (start..inner_start, Need::Write),
        (inner_start..inner_end, Need::Overwrite),
        (inner_end..end, Need::Write),
    ];
    ranges.into_iter().filter(|(range, _)| !range.is_empty())
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}

impl Pager {
    /// Starts to serve mappings of a segment whose blocks are not replicated. Call it before the
    /// segment is used, because an earlier server may have exported blocks. Programs of this user
    /// and of `users` may map the segment.
    ///
    /// # Errors
    /// Those of the system calls. Without a pager, exported blocks cannot be used.
    pub fn start(
        segment: &Arc<Segment>,
        rules: LeaseRules,
        users: Vec<u32>,
        kept: &KeptListeners,
    ) -> io::Result<Pager> {
        let programs = Programs::new(segment).map_err(io::Error::other)?;
        segment.set_page_tables(Arc::clone(&programs) as _);
        let listener = kept.open_unix(&message::server_socket(
            segment.file_id().map_err(io::Error::other)?,
        ))?;
        let timers = Arc::new(Timers::new(&programs));
        let directory = Arc::new(Directory::new(
            segment,
            &programs,
            &timers,
            rules,
            &host_name(),
        ));
        directory.withhold_missing();
        let context = Context {
            listener,
            segment: Arc::clone(segment),
            programs,
            directory,
            timers,
            close_session: OnceLock::new(),
            is_cutting: false.into(),
            has_waiting_pin: false.into(),
            threads: Mutex::default(),
        };
        // After an error, the drop ends the threads that were started.
        let pager = Pager {
            context: Arc::new(context),
            acceptor: Mutex::default(),
        };
        pager.context.spawn("map-settle", |context| {
            context
                .programs
                .settle(&context.segment, || context.directory.withhold_missing());
        })?;
        let accepting = Arc::clone(&pager.context);
        *pager.acceptor.lock() = Some(
            Builder::new()
                .name("map-accept".to_owned())
                .spawn(move || accepting.accept(&users))?,
        );
        pager
            .context
            .spawn("map-leases", |context| context.directory.run_timer())?;
        Ok(pager)
    }

    /// The socket for programs.
    pub fn listener(&self) -> &Listener {
        &self.context.listener
    }

    /// Sets the check for new mappings, which returns the reason if one is not allowed. Programs
    /// wait until it is set. After each change of the rules, call [`Pager::revoke`].
    ///
    /// # Panics
    /// If it is set already.
    pub fn set_check<E: Into<BoxError>>(
        &self,
        check: impl Fn(&MappingSpec) -> Result<(), E> + Send + Sync + 'static,
    ) {
        let check = move |spec: &MappingSpec| check(spec).map_err(Into::into);
        assert!(
            self.context.directory.check.set(Box::new(check)).is_ok(),
            "a pager has one check"
        );
    }

    /// Sets the function that closes a session of a process that has ended. It may wait.
    ///
    /// # Panics
    /// If it is set already.
    pub fn set_session_closer(&self, close: impl Fn(u128) + Send + Sync + 'static) {
        assert!(
            self.context.close_session.set(Box::new(close)).is_ok(),
            "a pager has one function for sessions"
        );
    }

    /// Ends each mapping that overlaps `bytes` and satisfies `ends`, on all machines. When it
    /// returns, they store nothing more. A pager that does not confirm that is given up, which
    /// takes up to a lease.
    ///
    /// # Errors
    /// Some mappings may remain.
    pub fn revoke(
        &self,
        reason: &str,
        bytes: Range<u64>,
        ends: impl Fn(&MappingSpec) -> bool,
    ) -> Result<(), NotRevoked> {
        let Context {
            programs,
            directory,
            ..
        } = &*self.context;
        let blocks = bytes.start / BLOCK_SIZE..bytes.end.div_ceil(BLOCK_SIZE);
        let is_complete = programs.await_missing(&blocks).is_ok();
        directory.await_mappings(&blocks);
        self.revoke_known(reason, |spec| spec.overlaps(&bytes) && ends(spec));
        let is_interrupted = directory.has_pagers() && directory.is_stopping();
        if let Some(plain) = programs
            .plain(&blocks)
            .iter()
            .find(|mapping| mapping.revoked_at.lock().is_some())
        {
            return Err(NotRevoked::Plain(plain.program.pid));
        }
        if is_complete && !is_interrupted {
            Ok(())
        } else {
            Err(NotRevoked::Unknown)
        }
    }

    /// Ends all mappings like [`Pager::revoke`], and gives up all expired pagers.
    ///
    /// # Errors
    /// Some mappings may remain.
    pub fn revoke_all(&self, reason: &str) -> Result<(), NotRevoked> {
        self.revoke(reason, 0..u64::MAX, |_| true)?;
        self.context.directory.expel_expired(reason);
        Ok(())
    }

    /// Gives up the expired pagers that have writable blocks, and serves the last bytes of these.
    /// Returns their number.
    pub fn accept_loss(&self) -> u64 {
        self.context.directory.accept_loss()
    }

    /// Checks that [`Pager::revoke`] could end all mappings of this machine now.
    ///
    /// # Errors
    /// A program is stopped, and the server cannot take its pages.
    pub fn check_revocable(&self) -> Result<(), NotRevoked> {
        let programs = &self.context.programs;
        programs
            .await_missing(&(0..u64::MAX))
            .map_err(|_| NotRevoked::Unknown)?;
        match programs.find_unresponsive() {
            Some(mapping) => Err(NotRevoked::Plain(mapping.program.pid)),
            None => Ok(()),
        }
    }

    /// A program for which requests, allocations or snapshots may wait without end.
    pub fn unresponsive_program(&self) -> Option<NotRevoked> {
        let programs = &self.context.programs;
        if let Some(mapping) = programs.find_unrevoked() {
            return Some(NotRevoked::Plain(mapping.program.pid));
        }
        programs.has_overdue().then_some(NotRevoked::Unknown)
    }

    /// Like [`Pager::revoke`], without a wait for mappings from the time of an earlier server.
    pub fn revoke_known(&self, reason: &str, ends: impl Fn(&MappingSpec) -> bool) {
        self.context.programs.revoke(reason, &ends);
        self.context.directory.revoke(reason, &ends);
    }

    /// Ends the mappings in place. The pagers of other machines continue.
    pub fn revoke_in_place(&self, reason: &str) {
        self.context.programs.revoke(reason, &|_| true);
    }

    /// Like [`Pager::revoke_known`], but neither waits for a pager nor gives one up. An expired one
    /// learns of it before its programs continue. Returns false without a change while a pager with
    /// unknown mappings may map some of `blocks`.
    pub fn revoke_lazily(
        &self,
        reason: &str,
        blocks: &Range<u64>,
        ends: impl Fn(&MappingSpec) -> bool,
    ) -> bool {
        let is_known = self.context.directory.revoke_lazily(reason, blocks, &ends);
        if is_known {
            self.context.programs.revoke(reason, &ends);
        }
        is_known
    }

    /// Blocks that programs map by plain addresses. The ranges may overlap.
    pub fn mapped_by_address(&self) -> Vec<Range<u64>> {
        self.context.directory.mapped_by_address()
    }

    /// Whether a mapping with this tag may exist on any machine. That includes all mappings that
    /// this server does not know yet.
    pub fn may_have_tag(&self, tag: u64) -> bool {
        self.context.programs.may_have_tag(tag) || self.context.directory.may_have_tag(tag)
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

    /// Stops the stores of programs that may have loaded stale bytes. Call it before each request
    /// that changes the memory.
    #[inline]
    pub fn check_leases(&self) {
        self.context.timers.check();
    }

    /// Recalls runs of blocks from other machines, so that the server can read or write them.
    ///
    /// # Errors
    /// At once if an expired pager may have changed a block that is needed.
    pub fn pin(&self, ranges: Vec<(Range<u64>, Need)>) -> Result<Pin<'_>, NotReturned> {
        self.context.directory.pin(ranges)
    }

    /// Fetches the stores of other machines while they continue. Pagers that have changed much
    /// meanwhile are emptied again, and their stores wait until [`Pager::end_cut`]. So
    /// [`Pager::begin_cut`] has little to do, and the others wait only for that.
    pub fn drain(&self) -> Result<(), NotReturned> {
        self.context.directory.drain()
    }

    /// Brings the stores of all live pagers into the segment. Further ones wait until
    /// [`Pager::end_cut`]. So do new pins of programs, because the switch must not wait for one.
    pub fn begin_cut(&self) -> Result<(), NotReturned> {
        let Context {
            directory,
            programs,
            is_cutting,
            has_waiting_pin,
            ..
        } = &*self.context;
        has_waiting_pin.store(false, Relaxed);
        is_cutting.store(true, SeqCst);
        programs.await_pins();
        directory
            .begin_cut()
            .inspect_err(|_| is_cutting.store(false, SeqCst))
    }

    /// Whether programs may be waiting for [`Pager::end_cut`].
    pub fn is_cut_awaited(&self) -> bool {
        self.has_pagers() || self.context.has_waiting_pin.load(Relaxed)
    }

    /// Lets other machines store again. All blocks of plain mappings count as changed in each
    /// epoch.
    pub fn end_cut(&self) {
        let Context {
            directory,
            programs,
            segment,
            is_cutting,
            ..
        } = &*self.context;
        is_cutting.store(false, SeqCst);
        directory.end_cut();
        for mapping in programs.plain(&(0..u64::MAX)) {
            segment.mark_changed(mapping.blocks.clone());
        }
    }

    /// Processes that map the segment in place, in order. 0 stands for those that have not
    /// registered with this server.
    pub fn in_place(&self) -> Vec<u32> {
        let Context {
            segment, programs, ..
        } = &*self.context;
        let Ok(mappings) = segment.mappings() else {
            return vec![0];
        };
        let pids: BTreeSet<u32> = mappings
            .iter()
            .map(|one| programs.pid_of(one.number).unwrap_or(0))
            .collect();
        pids.into_iter().collect()
    }

    /// Blocks around those to which plain mappings may have stored since the last call. Their `seq`
    /// does not show that.
    pub fn take_plain_blocks(&self) -> Option<Range<u64>> {
        self.context
            .programs
            .take_plain_blocks(&self.context.segment)
    }

    /// Recalls the changed blocks of all live pagers once. Their programs continue.
    pub fn recall_all(&self) -> Result<(), NotReturned> {
        self.context.directory.recall_writers(u128::MAX)
    }

    /// Ends the connections of all pagers, after a move has closed the memory. No pager changes the
    /// segment until it opens.
    pub fn disconnect_pagers(&self) {
        self.context.directory.disconnect_all();
    }

    /// Reads the pagers from the segment again, after a move has replaced its contents. They then
    /// connect as after a restart.
    pub fn reload_pagers(&self) {
        self.context.directory.load();
    }

    /// Lists the mappings of all machines.
    pub fn report(&self) -> MappingsReport {
        self.context.directory.report(self.context.addr_of(0))
    }

    /// Lists the pagers. Also returns the number of torn and lost blocks at that instant, without
    /// those of expired pagers.
    pub fn report_pagers(&self) -> (Vec<PagerReport>, u64) {
        self.context.directory.report_pagers()
    }

    /// Ends all waits for other machines, because the server stops. They keep their blocks for the
    /// next server.
    pub fn stop_waiting(&self) {
        self.context.directory.stop();
    }

    /// Whether all waits for other machines fail at once.
    pub fn is_stopping(&self) -> bool {
        self.context.directory.is_stopping()
    }

    /// Ends the threads. Programs go on with the pages that they have, and register with the next
    /// server.
    pub fn stop(&self) {
        self.stop_waiting();
        // The acceptor ends, so no thread starts afterwards.
        self.context.listener.close();
        if let Some(acceptor) = self.acceptor.lock().take() {
            // A thread that panicked has printed the reason.
            let _ = acceptor.join();
        }
        self.context.programs.stop();
        let threads = std::mem::take(&mut *self.context.threads.lock());
        for thread in threads {
            let _ = thread.join();
        }
    }
}

impl Drop for Pager {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Context {
    fn spawn(
        self: &Arc<Context>,
        name: &str,
        main: impl FnOnce(&Context) + Send + 'static,
    ) -> io::Result<()> {
        let context = Arc::clone(self);
        let thread = Builder::new()
            .name(name.to_owned())
            .spawn(move || main(&context))?;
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
}
