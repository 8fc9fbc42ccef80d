//! The server's interface to mapped memory. The server acts as the pager for local programs that
//! map its segment, and as the home for remote pagers that cache its blocks.
//!
//! One thread accepts local programs. Each connected process then gets two threads, one for its
//! messages and one for its page faults. Changing a page table can block on that process's address
//! space lock, and this way such a process delays only the requests that need its blocks.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use mcomp_coherence::Need;
use mcomp_net::{KeptListeners, Listener, PeerOrigin};
use mcomp_process::spawn_thread;
use mcomp_shm::{Segment, ShmError};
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

/// The server could not make sure that all affected mappings are revoked, so some program might
/// still store to the memory.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum NotRevoked {
    /// The server doesn't know all mappings, because it is shutting down or because a program that
    /// maps the segment hasn't connected to it.
    #[error(
        "the server is stopping, or a program that maps its memory has not connected to it: \
         continue or end it"
    )]
    Unknown,
    /// The process with this PID maps the memory without userfaultfd, and is unresponsive. Only the
    /// process itself can stop the stores to such a mapping.
    #[error(
        "process {0} maps the memory without userfaultfd, and does not reply: continue or end it"
    )]
    Plain(u32),
}

/// Serves all mappings of one server's segment, both by local programs and through remote pagers.
/// Call [`Pager::stop`] when the server shuts down.
#[derive(Debug)]
pub struct Pager {
    context: Arc<Context>,
    acceptor: Mutex<Option<JoinHandle<()>>>,
}

struct Context {
    /// This field comes first so that it is dropped before the segment. A restarted server binds
    /// the same address as soon as it can open the segment.
    listener: Listener,
    segment: Arc<Segment>,
    programs: Arc<Programs>,
    directory: Arc<Directory>,
    timers: Arc<Timers>,
    close_session: OnceLock<Box<dyn Fn(u128) + Send + Sync>>,
    /// Set during a snapshot cut, when programs aren't allowed to pin pages. We use `SeqCst` so
    /// that a concurrent pin request either sees this flag, or is seen and waited for by the cut.
    is_cutting: AtomicBool,
    /// Whether a program is waiting for the snapshot cut to end so that it can pin pages. Relaxed
    /// ordering is enough, because this is only a hint for aborting a slow cut.
    has_waiting_pin: AtomicBool,
    /// The background threads that we have to join at shutdown. This is a leaf lock.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Returns this machine's host name.
pub fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Converts the byte range of a write into block ranges for [`Pager::pin`]. Fully covered blocks
/// are overwritten, whereas partially covered blocks at either end also need their old contents.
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
    /// Starts serving mappings of a segment, which must not use replication. Programs of the
    /// server's own user and of the user IDs in `users` are allowed to map it.
    ///
    /// Call this before using the segment. Programs might still have write access to some blocks
    /// from before a server restart, and only the pager can take that away.
    ///
    /// # Errors
    /// Fails if the segment can't be inspected, or if the socket or a thread can't be created.
    /// Blocks that programs can still write then remain unusable.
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
        // Construct the pager before starting any threads, so that its destructor stops them if a
        // later step fails.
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
        *pager.acceptor.lock() = Some(spawn_thread("map-accept", move || {
            accepting.accept(&users)
        })?);
        pager
            .context
            .spawn("map-leases", |context| context.directory.run_timer())?;
        Ok(pager)
    }

    /// Returns the Unix socket on which local programs connect.
    pub fn listener(&self) -> &Listener {
        &self.context.listener
    }

    /// Installs the callback that decides whether a new mapping is allowed. Its error message is
    /// shown to the program. New mappings wait until the callback is installed. Existing mappings
    /// aren't checked again, so call [`Pager::revoke`] whenever the policy becomes stricter.
    ///
    /// # Panics
    /// If a callback is already installed.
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

    /// Installs the callback that closes a metadata session on behalf of a local process that has
    /// exited. The callback is allowed to block.
    ///
    /// # Panics
    /// If a callback is already installed.
    pub fn set_session_closer(&self, close: impl Fn(u128) + Send + Sync + 'static) {
        assert!(
            self.context.close_session.set(Box::new(close)).is_ok(),
            "a pager has one function for sessions"
        );
    }

    /// Revokes every mapping, on any machine, that overlaps `bytes` and for which `ends` returns
    /// true. After a successful return, no store through those mappings can reach the segment. A
    /// remote pager that doesn't confirm the revocation is expelled when its lease expires. That
    /// takes about one lease period, or two if the pager keeps sending heartbeats.
    ///
    /// # Errors
    /// [`NotRevoked`] if some of the mappings might still be in use.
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

    /// Revokes all mappings, as with [`Pager::revoke`], and expels all pagers whose lease has
    /// expired.
    ///
    /// # Errors
    /// [`NotRevoked`] if some mappings might still be in use.
    pub fn revoke_all(&self, reason: &str) -> Result<(), NotRevoked> {
        self.revoke(reason, 0..u64::MAX, |_| true)?;
        self.context.directory.expel_expired(reason);
        Ok(())
    }

    /// Expels the expired pagers that hold writable blocks, and makes those blocks readable again
    /// with the contents of their last write-back. Returns the number of such blocks.
    pub fn accept_loss(&self) -> u64 {
        self.context.directory.accept_loss()
    }

    /// Checks that [`Pager::revoke`] would currently succeed for all local mappings, without
    /// revoking any.
    ///
    /// # Errors
    /// [`NotRevoked`] if a program is unresponsive and the server can't take its pages away by
    /// itself.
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

    /// Reports an unresponsive local program that could block requests, allocations or snapshots
    /// indefinitely, if there is one.
    pub fn unresponsive_program(&self) -> Option<NotRevoked> {
        let programs = &self.context.programs;
        if let Some(mapping) = programs.find_unrevoked() {
            return Some(NotRevoked::Plain(mapping.program.pid));
        }
        programs.has_overdue().then_some(NotRevoked::Unknown)
    }

    /// Like [`Pager::revoke`], but only for the mappings that we already know. It doesn't wait for
    /// programs and pagers to register their mappings again after a server restart.
    pub fn revoke_known(&self, reason: &str, ends: impl Fn(&MappingSpec) -> bool) {
        self.context.programs.revoke(reason, &ends);
        self.context.directory.revoke(reason, &ends);
    }

    /// Revokes all mappings of local programs that map the segment directly. Remote pagers aren't
    /// affected.
    pub fn revoke_in_place(&self, reason: &str) {
        self.context.programs.revoke(reason, &|_| true);
    }

    /// Like [`Pager::revoke_known`], but neither waits for remote pagers nor expels them. A pager
    /// whose lease has expired learns of the revocation when it reconnects, before its programs
    /// regain access.
    ///
    /// Returns false and does nothing if some pager might map part of `blocks` but hasn't announced
    /// its mappings since the server started.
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

    /// Returns the block ranges that programs have mapped by plain address rather than through an
    /// allocation. The ranges can overlap.
    pub fn mapped_by_address(&self) -> Vec<Range<u64>> {
        self.context.directory.mapped_by_address()
    }

    /// Returns block ranges that cover all mappings on all machines, even those that haven't
    /// registered with this server process. The ranges can overlap.
    ///
    /// # Errors
    /// Fails if we can't list the file locks of the local mappings.
    pub fn maybe_mapped(&self) -> Result<Vec<Range<u64>>, ShmError> {
        let mut ranges = self.context.directory.maybe_mapped();
        ranges.extend(
            self.context
                .segment
                .mappings()?
                .into_iter()
                .map(|mapping| mapping.blocks),
        );
        Ok(ranges)
    }

    /// Whether a mapping with this tag might still exist on any machine. A tag is an ID that a
    /// program gives its mapping so that others can ask this question, for example to detect a dead
    /// lock owner. If the server doesn't know all mappings yet, the answer is true.
    pub fn may_have_tag(&self, tag: u64) -> bool {
        self.context.programs.may_have_tag(tag) || self.context.directory.may_have_tag(tag)
    }

    /// Accepts a connection from a remote pager, which is either new or reconnecting.
    pub fn attach(&self, attach: &Attach, origin: PeerOrigin) -> Result<PagerLink, LinkError> {
        PagerLink::attach(&self.context.directory, attach, origin)
    }

    /// Whether any remote pager is attached and might therefore hold blocks.
    #[inline]
    pub fn has_pagers(&self) -> bool {
        self.context.directory.has_pagers()
    }

    /// Write-protects the local mappings of any program that may have read stale data, because the
    /// `mcomp pager` that it also uses has overrun a lease. Call this before every request that
    /// modifies memory.
    #[inline]
    pub fn check_leases(&self) {
        self.context.timers.check();
    }

    /// Reserves block ranges so that the server can read or write them, and waits until remote
    /// pagers have returned any conflicting copies.
    ///
    /// # Errors
    /// - [`NotReturned::Expired`], immediately, if a pager whose lease has expired may have
    ///   modified a block whose contents we need.
    /// - [`NotReturned::Late`] if a pager doesn't return its blocks in time.
    pub fn pin(&self, ranges: Vec<(Range<u64>, Need)>) -> Result<Pin<'_>, NotReturned> {
        self.context.directory.pin(ranges)
    }

    /// Prepares for a snapshot by recalling the remote pagers' dirty blocks while their programs
    /// keep running.
    ///
    /// Pagers that have dirtied many blocks again by then are drained a second time, and their
    /// stores block until [`Pager::end_cut`]. This leaves little work for [`Pager::begin_cut`],
    /// during which writers on all machines stall.
    pub fn drain(&self) -> Result<(), NotReturned> {
        self.context.directory.drain()
    }

    /// Begins a snapshot cut by bringing the dirty blocks of all pagers with a valid lease into the
    /// segment. Further remote stores block until [`Pager::end_cut`]. We also wait for local
    /// programs to unpin their pages and hold off new pins, because the switch to the new snapshot
    /// epoch must not have to wait for one.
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

    /// Whether some program might be blocked until [`Pager::end_cut`] is called.
    pub fn is_cut_awaited(&self) -> bool {
        self.has_pagers() || self.context.has_waiting_pin.load(Relaxed)
    }

    /// Ends a snapshot cut, so that remote stores and local page pins can proceed. We can't see the
    /// stores of mappings without userfaultfd, so we also mark all their blocks as modified for the
    /// next snapshot.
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
            mapping.mark_unseen_stores(segment);
        }
    }

    /// Takes account of a change of [`Segment::is_in_final_pause`]. During that pause, no program
    /// gets write access to another page once this has returned.
    pub fn apply_final_pause(&self) {
        self.context.directory.apply_final_pause();
        for mapping in self.context.programs.mappings(|_| true) {
            // The page fault thread holds this lock from its check of the pause until it has served
            // the fault.
            drop(mapping.program.has_overrun.lock());
        }
    }

    /// Whether a local program has a writable mapping without userfaultfd, whose stores we can
    /// neither see nor stop.
    pub fn has_unseen_stores(&self) -> bool {
        let plain = self.context.programs.plain(&(0..u64::MAX));
        plain
            .iter()
            .any(|mapping| !mapping.registration.is_read_only)
    }

    /// Returns the sorted PIDs of the local processes that map the segment directly. A PID of 0
    /// stands for any processes that haven't registered with this server.
    pub fn in_place(&self) -> Vec<u32> {
        let Context {
            segment, programs, ..
        } = &*self.context;
        let Ok(mappings) = segment.mappings() else {
            return vec![0];
        };
        let pids: BTreeSet<u32> = mappings
            .iter()
            .map(|one| programs.pid_of(one.id).unwrap_or(0))
            .collect();
        pids.into_iter().collect()
    }

    /// Returns a range that covers all blocks which mappings without userfaultfd may have modified
    /// since the previous call. Such stores don't update the blocks' sequence numbers, so the
    /// caller can't detect them otherwise.
    pub fn take_plain_blocks(&self) -> Option<Range<u64>> {
        self.context
            .programs
            .take_plain_blocks(&self.context.segment)
    }

    /// Recalls the dirty blocks of all pagers with a valid lease, once. Their programs keep running
    /// and can dirty the blocks again.
    pub fn recall_all(&self) -> Result<(), NotReturned> {
        self.context.directory.recall_writers(u128::MAX)
    }

    /// Disconnects all remote pagers, after the segment was closed for moving the server to another
    /// machine. No pager can modify the segment until it is reopened.
    pub fn disconnect_pagers(&self) {
        self.context.directory.disconnect_all();
    }

    /// Reloads the list of pagers from the segment, after a server move has replaced its contents.
    /// The pagers then reconnect as they would after a server restart.
    pub fn reload_pagers(&self) {
        self.context.directory.load();
    }

    /// Reports the local and remote mappings of this server's memory, its pagers, and its most
    /// contended blocks.
    pub fn report(&self) -> MappingsReport {
        self.context.directory.report(self.context.addr_of(0))
    }

    /// Reports the status of each remote pager. Also returns the number of torn or lost blocks at
    /// the same instant, not counting the poisoned blocks that an expired pager could still return.
    pub fn report_pagers(&self) -> (Vec<PagerReport>, u64) {
        self.context.directory.report_pagers()
    }

    /// Interrupts all threads that are waiting for remote pagers, because the server is shutting
    /// down. The pagers keep their blocks and can reconnect after the restart.
    pub fn stop_waiting(&self) {
        self.context.directory.stop();
    }

    /// Whether [`Pager::stop_waiting`] was called, so that operations fail immediately instead of
    /// waiting for remote pagers.
    pub fn is_stopping(&self) -> bool {
        self.context.directory.is_stopping()
    }

    /// Stops and joins all threads. Local programs keep running with the pages that they already
    /// have, and register again once the server has restarted.
    pub fn stop(&self) {
        self.stop_waiting();
        // Stop the accepting thread first, so that no new threads are spawned while we join the
        // existing ones.
        self.context.listener.close();
        if let Some(acceptor) = self.acceptor.lock().take() {
            // If the thread panicked, it has already printed its message.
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
        let thread = spawn_thread(name, move || main(&context))?;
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

    /// Converts one of this server's block numbers to a cluster address.
    fn addr_of(&self, block: u64) -> u64 {
        u64::from(self.segment.server()) * self.segment.k_bytes() + block * BLOCK_SIZE
    }
}
