//! Access to the cluster's memory through plain pointers.
//!
//! This module sets up a [`Mapping`]. For each server, it chooses between mapping the server's
//! shared memory segment in place and going through the cache of a local pager process. It also
//! registers a *reference* to the allocation with the servers, which keeps them from reusing the
//! memory while it is mapped. The `mcomp_pager` crate does the actual mapping and handles the page
//! faults.

use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mcomp_net::{boot_time, own_user};
use mcomp_pager::{Backing, CacheId, MapError, MapOptions, MappedMemory, Source};
use mcomp_shm::{MoveStage, SegmentReader, anonymous, segment_file, segment_path};
use mcomp_wire::control::ServerStatus;
use mcomp_wire::mapping::MappingSpec;
use mcomp_wire::{BLOCK_SIZE, Kind, ServerRange};

use crate::layout::Layout;
use crate::mapping::pager::{PagerNames, PagerStart};
use crate::metadata::{Reference, Referent};
use crate::{Cause, Cluster, Error, Place};

/// Polling interval while we wait for the servers to confirm that a mapped allocation still exists,
/// or for a pager's socket to accept a connection.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// How long a forked child keeps trying to map its parent's memory again while a server doesn't
/// reply, unless the options set a limit.
const RENEWAL_WAIT_MAX: Duration = Duration::from_secs(600);
/// How long a forked child keeps trying to map its parent's memory again while a server or the
/// pager isn't running at all.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between a forked child's attempts to map its parent's memory again.
const RENEWAL_DELAY: Duration = Duration::from_millis(200);

/// Until this time, in seconds since boot, [`Mapping::renew_after_fork`] fails at once instead of
/// retrying. We set the time whenever that method gives up, so that a child with a hundred mappings
/// doesn't wait a hundred times. Relaxed, because it guards no other data.
static NO_RENEWAL_WAIT_BEFORE: AtomicU64 = AtomicU64::new(0);

/// Cluster memory that is mapped into this program. It dereferences to [`MappedMemory`], which
/// provides the access methods.
///
/// Loads, stores and atomics cost the same as on any other shared memory. Other programs can modify
/// the bytes at any time, so a mapping never hands out Rust references to them, only raw pointers,
/// atomics and copies.
///
/// - **Ordering.** Stores become visible to other programs just as they do between the cores of one
///   machine. Use atomics to publish data.
/// - **Requests.** Clients that use reads and writes instead of a mapping see every store, and the
///   mapping sees their writes. Their requests are atomic within a block, but a load from the
///   mapping can observe a partly completed write.
/// - **Snapshots.** A snapshot contains all stores before some instant and none after it, except
///   with [`UserfaultLevel::Plain`](crate::UserfaultLevel::Plain).
/// - **Crashes.** Stores survive the death of the program and of the server process. While the
///   server is down, the first access to a page blocks.
/// - **Remote memory.** Stores to another machine's memory stay in this machine's cache for a
///   second or more. They are written back at the latest by [`Mapping::sync`], on drop or at exit,
///   and are lost if this machine fails before then. Accesses block while a server is unresponsive.
/// - **Freeing.** An allocation that was mapped by name or through a [handle](Cluster::open) keeps
///   its address and memory until the mapping is dropped, even if it is freed. This doesn't apply
///   to leased memory, or while this program is paused or disconnected for more than ten seconds.
///   Dropping the mapping sends a metadata command. If most servers are down, the drop waits for
///   one second and leaves the retries to a background thread.
/// - **Revocation.** The mapping is revoked if the memory is restored from a snapshot or gets a new
///   owner. The next access then raises SIGBUS, and a message on stderr explains why.
/// - **Split allocations.** An allocation that is split over several servers still appears as one
///   contiguous range. The parts on this machine are mapped in place, and the rest goes through the
///   cache.
/// - **Fork.** A child process doesn't inherit the memory, so an access raises SIGSEGV. Call
///   [`Mapping::renew_after_fork`] to map it again.
#[derive(Debug)]
pub struct Mapping {
    /// Declared before `reference` so that it is dropped first. Dropping `reference` allows the
    /// servers to reuse the allocation's memory, so it must be unmapped by then.
    memory: MappedMemory,
    reference: Option<Arc<Reference>>,
    cluster: Cluster,
    target: Target,
}

/// Describes which bytes to map, and how. We keep it so that a forked child can map the same bytes
/// again.
#[derive(Clone, Debug)]
struct Target {
    layout: Layout,
    /// The offset of the first mapped byte within `layout`.
    addr: u64,
    len: u64,
    /// The allocation that contains the bytes, or `None` if they were mapped by cluster address.
    allocation: Option<Referent>,
    /// Whether the allocation is leased. A lease expires at its deadline even while the memory is
    /// mapped, so we don't ask the servers to keep the memory for us.
    is_leased: bool,
    is_read_only: bool,
    /// The virtual address at which to map the first page, if the caller chose one.
    start: Option<NonZeroUsize>,
}

impl Deref for Mapping {
    type Target = MappedMemory;

    #[inline]
    fn deref(&self) -> &MappedMemory {
        &self.memory
    }
}

impl Mapping {
    /// Waits until all earlier stores of this thread have reached the servers' memory. For memory
    /// that is mapped in place on its server's machine, this returns immediately.
    ///
    /// If the program was paused or disconnected for ten seconds, this also waits until the servers
    /// confirm that the allocation still exists.
    ///
    /// # Errors
    ///
    /// The errors of [`Mapping::check`], and [`MapError::Unconfirmed`] if no confirmation arrives
    /// within [`Options::timeout`](crate::Options::timeout).
    pub fn sync(&self) -> Result<(), MapError> {
        self.memory.sync()?;
        self.confirm()
    }

    /// Like [`Mapping::check`], but if the program was paused or disconnected for ten seconds, this
    /// first waits until the servers confirm that the allocation still exists.
    ///
    /// # Errors
    ///
    /// The same as for [`Mapping::sync`].
    #[doc(hidden)]
    pub fn confirm(&self) -> Result<(), MapError> {
        if let Some(reference) = &self.reference
            && reference.is_unconfirmed()
        {
            let deadline = Instant::now() + self.cluster.pool(0).timeout();
            while reference.is_unconfirmed() {
                let is_futile = self.cluster.outages().has_cluster_ended()
                    || self.cluster.check_not_lost().is_err();
                if is_futile || Instant::now() >= deadline {
                    return Err(MapError::Unconfirmed);
                }
                self.cluster.cancellation().sleep(RETRY_DELAY)?;
            }
        }
        self.check()
    }

    /// Checks that the mapping is still valid, without contacting any server.
    ///
    /// # Errors
    ///
    /// [`MapError::Ended`] if some of the memory is gone or no longer belongs to the allocation.
    pub fn check(&self) -> Result<(), MapError> {
        self.memory.check()?;
        if self
            .reference
            .as_ref()
            .is_some_and(|reference| reference.is_lost())
        {
            let reason =
                "its allocation was freed or resized while this program was stopped or cut off";
            return Err(MapError::Ended(reason.to_owned()));
        }
        Ok(())
    }

    /// Maps the same memory again in a forked child. The address stays the same, so pointers from
    /// before the fork remain valid.
    ///
    /// If a server doesn't reply, this keeps trying for
    /// [`Options::wait_max`](crate::Options::wait_max), or for ten minutes if that isn't set. If a
    /// server isn't running at all, it gives up after ten seconds, because the cluster might have
    /// been shut down.
    ///
    /// # Errors
    ///
    /// The same as for [`Cluster::map`].
    ///
    /// # Panics
    ///
    /// If called in the process that created the mapping.
    pub fn renew_after_fork(&self) -> Result<Mapping, Error> {
        let wait_max = self
            .cluster
            .pool(0)
            .options()
            .wait_max
            .unwrap_or(RENEWAL_WAIT_MAX);
        let began = Instant::now();
        let mut refused_since = None;
        let mut has_warned = false;
        let follows_failure =
            boot_time().as_secs() < NO_RENEWAL_WAIT_BEFORE.load(Ordering::Relaxed);
        loop {
            let error = match self.renew_once() {
                Err(error) if is_outage(&error) => error,
                renewed => return renewed,
            };
            // We treat a mapping error like a refused connection and give up sooner, because the
            // attempt has already waited a full timeout for the pager to answer.
            let is_refused =
                error.server_cause() == Cause::NoListener || matches!(error, Error::Map(_));
            if !is_refused {
                refused_since = None;
            } else if refused_since.is_none() {
                refused_since = Some(Instant::now());
            }
            let is_over = began.elapsed() >= wait_max
                || refused_since.is_some_and(|at| at.elapsed() >= RESTART_TIMEOUT);
            if is_over || follows_failure {
                NO_RENEWAL_WAIT_BEFORE
                    .store((boot_time() + RESTART_TIMEOUT).as_secs(), Ordering::Relaxed);
                return Err(error);
            }
            if !has_warned {
                has_warned = true;
                mcomp_pager::say(&format!(
                    "the child of a fork waits for its mapped memory: {error}"
                ));
            }
            self.cluster.cancellation().sleep(RENEWAL_DELAY)?;
        }
    }

    fn renew_once(&self) -> Result<Mapping, Error> {
        // Check that the allocation's lease is still valid before mapping, because other threads
        // can use their pointers from before the fork as soon as the memory is mapped again.
        if self.target.is_leased
            && let Some(allocation) = self.target.allocation
        {
            self.cluster.check_referent(allocation)?;
        }
        let target = Target {
            is_read_only: self.is_read_only(),
            start: None,
            ..self.target.clone()
        };
        self.cluster.map_with(target, |sources, options| {
            self.memory.renew_after_fork(sources, options)
        })
    }
}

impl Cluster {
    /// Maps memory into this program, so that it can be accessed with ordinary loads and stores.
    /// `place` is an allocation's name or a part of one, in the syntax of [`Place::parse`].
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "grid", &ArraySpec::new(&[4096]))?;
    /// use std::sync::atomic::Ordering::SeqCst;
    ///
    /// let grid = cluster.map("grid")?;
    /// grid.atomic_u64(0)?.fetch_add(1, SeqCst); // visible to all other mappings and clients
    /// let cells = grid.view::<f64>()?;
    /// cells.set(8, cells.get(7) / 2.0);
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    ///
    /// Memory on another machine, or owned by another user, is served by an `mcomp pager` process.
    /// This call starts one unless a suitable pager is already running; see
    /// [`Options::pager_program`](crate::Options::pager_program).
    ///
    /// See [`Mapping`] for the consistency guarantees. To map leased memory, first pass the lease's
    /// fencing token to [`Cluster::fenced`](crate::Cluster::fenced).
    ///
    /// # Errors
    ///
    /// - [`Error::Usage`]: the memory is replicated, or this client carries the fencing token of a
    ///   lock. Use [`Cluster::map_copy`] instead.
    /// - [`Error::Map`]: the system doesn't allow the mapping. The message says what to do.
    pub fn map(&self, place: &str) -> Result<Mapping, Error> {
        let place = Place::parse(place)?.open_named(self)?;
        place.memory.map_range(place.offset, place.len)
    }

    /// Maps the `len` bytes starting at `addr`, like [`Cluster::map`].
    ///
    /// If this is a [handle](Cluster::open) for one allocation, we map that allocation, even if its
    /// name refers to a different one by now. On the whole cluster, the mapping ignores allocations
    /// and stays valid when those in its range are freed.
    ///
    /// # Errors
    ///
    /// The same as for [`Cluster::map`].
    pub fn map_range(&self, addr: u64, len: u64) -> Result<Mapping, Error> {
        self.check_mutable()?;
        self.map_bytes(addr, len, false, None)
    }

    /// Like [`Cluster::map_range`], but places the first page at the virtual address `start`.
    /// Programs that choose the same `start` can store raw pointers in the shared memory. The C
    /// library and the kernel leave the addresses around `0x6000_0000_0000` unused.
    ///
    /// # Errors
    ///
    /// The errors of [`Cluster::map`], and [`Error::Map`] if `start` is not a multiple of 4096 or
    /// one of the pages is already in use.
    pub fn map_range_at(&self, addr: u64, len: u64, start: NonZeroUsize) -> Result<Mapping, Error> {
        self.check_mutable()?;
        self.map_bytes(addr, len, false, Some(start))
    }

    /// Like [`Cluster::map`], but places the first page at the virtual address `start`. See
    /// [`Cluster::map_range_at`].
    ///
    /// # Errors
    ///
    /// The same as for [`Cluster::map_range_at`].
    pub fn map_at(&self, place: &str, start: NonZeroUsize) -> Result<Mapping, Error> {
        let place = Place::parse(place)?.open_named(self)?;
        place.memory.map_range_at(place.offset, place.len, start)
    }

    /// Like [`Cluster::map`], but read-only. Any store raises SIGSEGV, including stores through a
    /// [`View`](crate::View) or an atomic.
    ///
    /// # Errors
    ///
    /// The same as for [`Cluster::map`].
    pub fn map_read_only(&self, place: &str) -> Result<Mapping, Error> {
        let place = Place::parse(place)?.open_named(self)?;
        place.memory.map_range_read_only(place.offset, place.len)
    }

    /// Like [`Cluster::map_range`], but read-only. See [`Cluster::map_read_only`].
    ///
    /// # Errors
    ///
    /// The same as for [`Cluster::map`].
    pub fn map_range_read_only(&self, addr: u64, len: u64) -> Result<Mapping, Error> {
        self.map_bytes(addr, len, true, None)
    }

    fn map_bytes(
        &self,
        addr: u64,
        len: u64,
        is_read_only: bool,
        start: Option<NonZeroUsize>,
    ) -> Result<Mapping, Error> {
        self.check_range(addr, len)?;
        self.check_fence_allows_mapping()?;
        let layout = self.layout().clone();
        let mut target = Target {
            layout,
            addr,
            len,
            allocation: None,
            is_leased: false,
            is_read_only,
            start,
        };
        if len > 0
            && let Some(allocation) = self.allocation()
        {
            // Ask the server whether the allocation still exists. `retain`, which `map_with` calls
            // to keep the memory from being reused, wouldn't prove that, because it also succeeds
            // on a freed allocation that another program still maps.
            self.check_allocation(self.home_server(addr), self.address_of(addr))?;
            target.allocation = Some(Referent {
                addr: allocation.addr,
                generation: allocation.generation,
                size: addr + len,
            });
            target.is_leased = allocation.lease.is_some();
        }
        let whole = self.whole();
        self.outages()
            .retry(|| whole.map_with(target.clone(), MappedMemory::new))
    }

    /// Fails if this client carries a fencing token, unless it belongs to a lease.
    ///
    /// A lease covers a known range, so the servers revoke that range's mappings when the lease
    /// changes hands. A lock fences only requests. A former holder's mapped stores would overwrite
    /// the next holder's data, and the next holder's mapped loads wouldn't fence off a former one.
    fn check_fence_allows_mapping(&self) -> Result<(), Error> {
        let Some(fence) = self.fence() else {
            return Ok(());
        };
        // A token doesn't say what it belongs to, so we look for a lease with its ID. A handle
        // usually knows that lease already.
        let own_lease = self
            .allocation()
            .and_then(|allocation| allocation.lease.as_ref());
        if own_lease.is_some_and(|lease| lease.id == fence.id)
            || self.allocation_leased(fence.id)?.is_some()
        {
            return Ok(());
        }
        Err(Error::Usage(
            "memory cannot be mapped through a lock or an ended lease, because stores would not be \
             fenced: use ordinary reads and writes, or `map_copy`"
                .to_owned(),
        ))
    }

    fn map_with(
        &self,
        target: Target,
        map: impl Fn(&[Source], MapOptions) -> Result<MappedMemory, MapError>,
    ) -> Result<Mapping, Error> {
        let Target {
            ref layout,
            addr,
            len,
            allocation,
            is_leased,
            is_read_only,
            start,
        } = target;
        let range = layout.locate(addr, len)?;
        let reconnect_epoch = self.reconnect_epoch()?;
        if self.replicas() > 1 {
            let replicas = self.replicas();
            let message = format!(
                "memory with {replicas} replicas can only be mapped as a copy: use `map_copy`"
            );
            return Err(Error::Usage(message));
        }
        if len == 0 {
            return Err(Error::Usage(
                "an empty range cannot be mapped: map at least one byte".to_owned(),
            ));
        }
        let mut pieces = Vec::new();
        for ServerRange {
            server, addr, len, ..
        } in range.pieces(self.k())
        {
            let offset = addr - u64::from(server) * self.k();
            let welcome = self
                .checkout(server, reconnect_epoch)
                .map_err(|error| self.explain_removal(error))?
                .welcome()
                .clone();
            let id = CacheId {
                server,
                segment_id: welcome.segment.into_bytes(),
            };
            let is_allocation = allocation.is_some();
            let tag = self.pool(0).options().mapping_tag;
            let spec = MappingSpec {
                bytes: offset..offset + len,
                fence: self.fence(),
                is_allocation,
                tag,
            };
            pieces.push((id, welcome.incarnation, spec));
        }
        // The pagers' socket names depend on the cluster's ID, so we compute them only now that the
        // handshakes with the servers have confirmed that ID.
        let pagers = self.pager_names()?;
        let mut sources = Vec::new();
        for (id, incarnation, spec) in pieces {
            let backing = self.backing(id, incarnation, &pagers);
            sources.push(Source { backing, spec });
        }
        // Register a reference with the servers, which keeps them from reusing the memory while it
        // is mapped. Leased memory must expire on time, so we hold no reference to it. For a leased
        // range smaller than a block, we still take one briefly, because that tells the allocator
        // not to place other allocations next to it.
        let reference = match allocation {
            Some(allocation) if !is_leased => Some(self.retain(allocation)?),
            Some(allocation) if allocation.size < BLOCK_SIZE => {
                drop(self.retain(allocation)?);
                None
            }
            _ => None,
        };
        let wait_max = self.pool(0).options().wait_max;
        let cancellation = self.cancellation().clone();
        let session = reference
            .as_ref()
            .and_then(|reference| reference.session())
            .map(|id| id.as_u128());
        let options = MapOptions {
            is_read_only,
            start,
            wait_max,
            lost_servers: self.outages().lost_servers().clone(),
            session,
            cancellation,
        };
        let attempt = |sources: &[Source]| {
            self.with_pager(sources, &pagers.job, |sources| {
                map(sources, options.clone())
            })
        };
        let memory = match attempt(&sources) {
            Err(_) if self.follow_moves(&mut sources, &pagers) => attempt(&sources)?,
            // A pager can fail because it can't reach a server, or because it is a server that has
            // just been killed, but it only gives us a message string. So we contact the servers
            // ourselves, in order to return the same typed error for an outage as other calls do.
            // If they all reply, we retry.
            Err(Error::Map(error)) if may_be_outage(&error) => {
                for source in &sources {
                    let pool = self.listed_pool(source.backing.id().server)?;
                    pool.call_dedicated::<ServerStatus>(Kind::Status, Vec::new())?;
                }
                attempt(&sources)?
            }
            memory => memory?,
        };
        let memory = memory.with_address(layout.rank_of(addr), layout.is_split());
        let mapping = Mapping {
            memory,
            reference,
            cluster: self.clone(),
            target,
        };
        // From now on, the server revokes the mapping if the memory gets a new owner. That might
        // already have happened while we were setting up, though, so check once more.
        if mapping.reference.is_some() {
            mapping.confirm()?;
        } else if let Some(allocation) = allocation {
            self.check_referent(allocation)?;
        }
        // Warn only once per process. Relaxed, because the flag guards no other data.
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        if let Some(limit) = mapping.userfault_level().limit()
            && !HAS_WARNED.swap(true, Ordering::Relaxed)
        {
            tracing::warn!("{limit}: run `mcomp doctor` for the remedy");
        }
        Ok(mapping)
    }

    /// Chooses how to map one server's memory. We map the server's shared memory segment in place
    /// if it is on this machine and this user has access to it. Otherwise we go through a pager's
    /// cache.
    fn backing(&self, id: CacheId, incarnation: u64, pagers: &PagerNames) -> Backing {
        let pool = self.pool(id.server);
        let options = self.pool(id.server).options();
        let is_local = options.pager.is_none() && pool.has_local_address();
        // Comparing the ID of the shared memory segment isn't enough: after a server has moved to
        // another machine, the segment that it left behind still has the same ID.
        let is_served = |own: SegmentReader| {
            own.segment_id() == id.segment_id
                && own.incarnation() >= incarnation
                && own.move_stage() == MoveStage::Open
        };
        let can_map = |owner: u32| {
            if owner == own_user() {
                SegmentReader::open(&options.cluster, id.server).is_ok_and(is_served)
            } else {
                options.mapping_users.contains(&own_user())
            }
        };
        match segment_file(&options.cluster, id.server) {
            Some((file, owner)) if is_local && can_map(owner) => Backing::Segment {
                id,
                file,
                owner,
                path: segment_path(&options.cluster, id.server),
            },
            _ => Backing::Cache {
                id,
                pagers: vec![pagers.service.clone(), pagers.job.clone()],
                address: self.list().records().last_address(id.server).to_owned(),
            },
        }
    }

    /// Handles local servers that began moving to another machine after we chose to map their
    /// shared memory segments directly. We map their memory through a pager's cache instead.
    /// Returns whether any source was changed.
    fn follow_moves(&self, sources: &mut [Source], pagers: &PagerNames) -> bool {
        let mut has_changed = false;
        for Source { backing, .. } in sources {
            let Backing::Segment { id, .. } = *backing else {
                continue;
            };
            let reader = SegmentReader::open(&self.pool(id.server).options().cluster, id.server);
            if reader.is_ok_and(|reader| reader.move_stage() != MoveStage::Open) {
                *backing = self.backing(id, 0, pagers);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Whether a source's segment is on this machine, but held by a process that we can't see.
    fn has_hidden_segment(&self, sources: &[Source]) -> bool {
        sources.iter().any(|source| {
            let Backing::Cache { id, .. } = source.backing else {
                return false;
            };
            let pool = self.pool(id.server);
            let path = segment_path(&pool.options().cluster, id.server);
            anonymous::is_link(&path) && anonymous::metadata(&path).is_err()
        })
    }

    /// Retries `map` until a pager answers or the timeout expires. If the mapping needs a pager's
    /// cache and no pager is running, this starts one.
    fn with_pager(
        &self,
        sources: &[Source],
        job_pager: &str,
        map: impl Fn(&[Source]) -> Result<MappedMemory, MapError>,
    ) -> Result<MappedMemory, Error> {
        let needs_pager = sources
            .iter()
            .any(|source| matches!(source.backing, Backing::Cache { .. }));
        let mut start = PagerStart::new(self, job_pager);
        loop {
            match map(sources) {
                Err(MapError::NoPager(_)) if needs_pager && start.has_time() => start.step()?,
                // The backlog of the server's socket is full. Another user can cause that, so we
                // retry instead of failing.
                Err(MapError::NoPager(error))
                    if error.kind() == ErrorKind::WouldBlock && start.has_time() =>
                {
                    self.cancellation().sleep(RETRY_DELAY)?;
                }
                Err(error) if error.is_no_userfault() && self.has_hidden_segment(sources) => {
                    return Err(MapError::HiddenSegment(Box::new(error)).into());
                }
                mapped => return Ok(mapped?),
            }
        }
    }
}

/// Whether a restart of a server can make a mapping attempt fail like this.
fn may_be_outage(error: &MapError) -> bool {
    match error {
        MapError::Rejected(_) => true,
        MapError::NoPager(error) => {
            !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
        }
        _ => false,
    }
}

/// Whether a mapping attempt failed because a server or the pager didn't reply.
fn is_outage(error: &Error) -> bool {
    match error {
        Error::Map(error) => matches!(**error, MapError::NoPager(_) | MapError::Unconfirmed),
        error if error.server_cause() == Cause::ClusterLost => false,
        error => matches!(error, Error::Unavailable(_) | Error::Timeout(_)),
    }
}

impl From<MapError> for Error {
    fn from(error: MapError) -> Error {
        match error {
            MapError::Cancelled(cancelled) => cancelled.into(),
            error => Error::Map(Arc::new(error)),
        }
    }
}
