//! Memory of the cluster through plain pointers.

use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mcomp_net::{boot_time, own_user};
use mcomp_pager::{Backing, CacheId, MapError, MapOptions, MappedMemory, Source};
use mcomp_shm::{MoveStage, SegmentReader, segment_file, segment_path};
use mcomp_wire::mapping::MappingSpec;
use mcomp_wire::{BLOCK_SIZE, ServerRange};

use crate::layout::Layout;
use crate::mapping::pager::PagerStart;
use crate::metadata::{Reference, Referent};
use crate::{Cause, Cluster, Error, Place};

/// Delay between checks of a doubtful reference.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Times for which the child of a fork waits for a server that does not reply, and for one that
/// does not run.
const RENEWAL_WAIT_MAX: Duration = Duration::from_secs(600);
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between its attempts.
const RENEWAL_DELAY: Duration = Duration::from_millis(200);

/// Second since the boot. After one renewal has waited in vain, the next hundred do not wait too.
/// Relaxed: it orders nothing.
static NO_RENEWAL_WAIT_BEFORE: AtomicU64 = AtomicU64::new(0);

/// Memory of the cluster, mapped into this program. [`MappedMemory`] has the methods for access.
///
/// Loads, stores and atomics cost as much as those of any shared memory. Other programs and clients
/// change the same bytes at any time. So there are no references to them, but raw pointers, atomics
/// and copies.
///
/// - **Order.** Stores become visible to others as between the cores of one machine. Use atomics to
///   publish data.
/// - **Requests** of clients that have not mapped the memory see each store, and their writes are
///   seen here. Their requests are atomic within a block, but a load here may see a part of a write
///   in progress.
/// - **Snapshots** contain all stores before one instant, and none after it. The exception is
///   [`UserfaultLevel::Plain`](crate::UserfaultLevel::Plain).
/// - **Death.** Stores survive the program and the server. While there is no server, the first
///   access to a page waits.
/// - **Other machines.** Stores stay in the cache of this machine for a second or more, at most
///   until [`Mapping::sync`], the drop or the exit. They are lost if this machine fails before.
///   Accesses wait while a server does not reply.
/// - **Free.** An allocation that was mapped by name keeps its address and its memory until the
///   drop, also after a free. That does not hold with a lease, or while this program is stopped or
///   cut off for more than ten seconds. The drop is a command of the metadata. If most servers are
///   down, it waits for a second, and a thread repeats the command.
/// - **End of the memory.** The mapping ends if the memory is restored, or if it gets another
///   owner. The next access is then a SIGBUS, and a sentence on stderr says why.
/// - **Split allocations** have one pointer too. The shards of this machine are in place, and the
///   others pass through the cache.
/// - **Fork.** A child does not have the memory: an access is a SIGSEGV.
///   [`Mapping::renew_after_fork`] maps it again.
#[derive(Debug)]
pub struct Mapping {
    /// Dropped before the reference.
    memory: MappedMemory,
    reference: Option<Arc<Reference>>,
    cluster: Cluster,
    target: Target,
}

/// Bytes of the cluster that a program maps.
#[derive(Clone, Debug)]
struct Target {
    layout: Layout,
    /// First byte, as an offset in `layout`.
    addr: u64,
    len: u64,
    /// Set if the bytes were named as a part of an allocation.
    allocation: Option<Referent>,
    /// A lease ends at its deadline, also under a mapping. So its allocation gets no reference.
    is_leased: bool,
    is_read_only: bool,
    /// Address of the first page in this program, if the caller has chosen it.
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
    /// Waits until all earlier stores of this thread are in the memory of the servers. On their own
    /// machine, that takes no time.
    ///
    /// After the program was stopped or cut off for ten seconds, it also waits until the servers
    /// confirm the allocation.
    ///
    /// # Errors
    ///
    /// As for [`Mapping::check`], and [`MapError::Unconfirmed`] after
    /// [`Options::timeout`](crate::Options::timeout).
    pub fn sync(&self) -> Result<(), MapError> {
        self.memory.sync()?;
        self.confirm()
    }

    /// Like [`Mapping::check`]. After the program was stopped or cut off for ten seconds, it first
    /// waits until the servers confirm the allocation.
    ///
    /// # Errors
    ///
    /// As for [`Mapping::sync`].
    pub fn confirm(&self) -> Result<(), MapError> {
        if let Some(reference) = &self.reference
            && reference.is_unconfirmed()
        {
            let deadline = Instant::now() + self.cluster.pool(0).timeout();
            while reference.is_unconfirmed() {
                if Instant::now() >= deadline {
                    return Err(MapError::Unconfirmed);
                }
                self.cluster.cancellation().sleep(RETRY_DELAY)?;
            }
        }
        self.check()
    }

    /// Checks that the memory is still mapped, without any message.
    ///
    /// # Errors
    ///
    /// [`MapError::Ended`] if some of the memory is gone, or no longer belongs to the allocation.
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

    /// Maps the same memory in the child of a fork, at the same address. So pointers from before
    /// the fork are valid.
    ///
    /// It waits for servers that do not reply, up to
    /// [`Options::wait_max`](crate::Options::wait_max) or ten minutes. It waits ten seconds for one
    /// that does not run, because the cluster may have ended.
    ///
    /// # Errors
    ///
    /// As for [`Cluster::map`].
    ///
    /// # Panics
    ///
    /// In the process that has made the mapping.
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
            // A pager that does not reply has had its own timeout.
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
        // Other threads may use their pointers as soon as the memory is mapped.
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
    /// Maps memory into this program, so that loads and stores need no calls. `place` is a name or
    /// a part of it, as for [`Place::parse`].
    ///
    /// ```no_run
    /// # fn f(cluster: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// use std::sync::atomic::Ordering::SeqCst;
    ///
    /// let grid = cluster.map("grid")?;
    /// grid.atomic_u64(0)?.fetch_add(1, SeqCst); // seen by all programs that map it, and by all clients
    /// let cells = grid.view::<f64>()?;
    /// cells.set(8, cells.get(7) / 2.0);
    /// # Ok(()) }
    /// ```
    ///
    /// For memory of another machine or user, this starts the command `mcomp pager` unless this job
    /// can use one already; see [`Options::pager_program`](crate::Options::pager_program).
    ///
    /// See [`Mapping`] for what others may do to the memory. Leased memory can only be mapped with
    /// the fence of the lease, see [`Cluster::fenced`](crate::Cluster::fenced).
    ///
    /// # Errors
    ///
    /// - [`Error::Usage`]: the memory is replicated. Release mode works with replicas.
    /// - [`Error::Map`]: the system does not allow it; the message says what to do.
    pub fn map(&self, place: &str) -> Result<Mapping, Error> {
        let place = Place::parse(place)?.open_named(self)?;
        place.memory.map_range(place.offset, place.len)
    }

    /// Maps the `len` bytes from `addr` on, like [`Cluster::map`]. A handle maps its own
    /// allocation, even if the name has another one by now. Without a handle, the mapping continues
    /// when allocations in this range are freed.
    ///
    /// # Errors
    ///
    /// As for [`Cluster::map`].
    pub fn map_range(&self, addr: u64, len: u64) -> Result<Mapping, Error> {
        self.check_mutable()?;
        self.map_bytes(addr, len, false, None)
    }

    /// Like [`Cluster::map_range`], with the first page at `start` in this program. Programs that
    /// choose the same `start` can keep raw pointers in the memory. The C library and the kernel
    /// leave the addresses around `0x6000_0000_0000` free.
    ///
    /// # Errors
    ///
    /// As for [`Cluster::map`], and [`Error::Map`] if `start` is no multiple of 4096, or if the
    /// program uses one of the pages.
    pub fn map_range_at(&self, addr: u64, len: u64, start: NonZeroUsize) -> Result<Mapping, Error> {
        self.check_mutable()?;
        self.map_bytes(addr, len, false, Some(start))
    }

    /// Like [`Cluster::map`], at an address of this program. See [`Cluster::map_range_at`].
    ///
    /// # Errors
    ///
    /// As for [`Cluster::map_range_at`].
    pub fn map_at(&self, place: &str, start: NonZeroUsize) -> Result<Mapping, Error> {
        let place = Place::parse(place)?.open_named(self)?;
        place.memory.map_range_at(place.offset, place.len, start)
    }

    /// Like [`Cluster::map`], for loads only. Each store is a SIGSEGV, also one through a
    /// [`View`](crate::View) or an atomic.
    ///
    /// # Errors
    ///
    /// As for [`Cluster::map`].
    pub fn map_read_only(&self, place: &str) -> Result<Mapping, Error> {
        let place = Place::parse(place)?.open_named(self)?;
        place.memory.map_range_read_only(place.offset, place.len)
    }

    /// Like [`Cluster::map_range`], for loads only. See [`Cluster::map_read_only`].
    ///
    /// # Errors
    ///
    /// As for [`Cluster::map`].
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
            // A reference alone would also be given for a freed allocation that another program
            // still maps.
            self.check_allocation(self.home_server(addr), self.address_of(addr))?;
            target.allocation = Some(Referent {
                addr: allocation.addr,
                generation: allocation.generation,
                size: addr + len,
            });
            target.is_leased = allocation.lease.is_some();
        }
        self.whole().map_with(target, MappedMemory::new)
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
                "memory with {replicas} replicas can only be mapped in release mode: use \
                 `map_release`"
            );
            return Err(Error::Usage(message));
        }
        if len == 0 {
            return Err(Error::Usage(
                "an empty range cannot be mapped: map at least one byte".to_owned(),
            ));
        }
        let job_pager = self.pool(0).options().job_pager_name();
        let mut sources = Vec::new();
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
            sources.push(Source {
                backing: self.backing(id, welcome.incarnation, &job_pager),
                spec,
            });
        }
        // Leased memory keeps no reference. A short one tells the allocator to add no neighbours to
        // a small allocation.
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
            session,
            cancellation,
        };
        let attempt = |sources: &[Source]| {
            self.with_pager(sources, &job_pager, |sources| map(sources, options.clone()))
        };
        let memory = match attempt(&sources) {
            Err(_) if self.follow_moves(&mut sources, &job_pager) => attempt(&sources)?,
            memory => memory?,
        };
        let memory = memory.with_address(layout.rank_of(addr), layout.is_split());
        let mapping = Mapping {
            memory,
            reference,
            cluster: self.clone(),
            target,
        };
        // The server ends the mapping if the memory gets another owner from now on. That may have
        // happened before.
        if mapping.reference.is_some() {
            mapping.confirm()?;
        } else if let Some(allocation) = allocation {
            self.check_referent(allocation)?;
        }
        // Relaxed: it orders nothing.
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        if let Some(limit) = mapping.userfault_level().limit()
            && !HAS_WARNED.swap(true, Ordering::Relaxed)
        {
            tracing::warn!("{limit}: run `mcomp doctor` for the remedy");
        }
        Ok(mapping)
    }

    /// The segment itself if it is on this machine and open to this user, and otherwise the cache
    /// of a pager.
    fn backing(&self, id: CacheId, incarnation: u64, job_pager: &str) -> Backing {
        let pool = self.pool(id.server);
        let options = self.pool(id.server).options();
        let is_local = options.pager.is_none() && pool.has_local_address();
        // The source of a move keeps a segment with the same id.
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
            _ => Backing::Cache(vec![options.service_name(), job_pager.to_owned()], id),
        }
    }

    /// Takes a cache in place of each segment that a move has closed since it was chosen. Returns
    /// whether there was one.
    fn follow_moves(&self, sources: &mut [Source], job_pager: &str) -> bool {
        let mut has_changed = false;
        for Source { backing, .. } in sources {
            let Backing::Segment { id, .. } = *backing else {
                continue;
            };
            let reader = SegmentReader::open(&self.pool(id.server).options().cluster, id.server);
            if reader.is_ok_and(|reader| reader.move_stage() != MoveStage::Open) {
                *backing = self.backing(id, 0, job_pager);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Calls `map` until a pager replies, and starts the pager of this job if there is none.
    fn with_pager(
        &self,
        sources: &[Source],
        job_pager: &str,
        map: impl Fn(&[Source]) -> Result<MappedMemory, MapError>,
    ) -> Result<MappedMemory, Error> {
        let needs_pager = sources
            .iter()
            .any(|source| matches!(source.backing, Backing::Cache(..)));
        let mut start = PagerStart::new(self.pool(0).options(), job_pager);
        loop {
            match map(sources) {
                Err(MapError::NoPager(_)) if needs_pager && start.has_time() => start.step()?,
                // Another user can fill the queue of a server's socket.
                Err(MapError::NoPager(error))
                    if error.kind() == ErrorKind::WouldBlock && start.has_time() =>
                {
                    self.cancellation().sleep(RETRY_DELAY)?;
                }
                mapped => return Ok(mapped?),
            }
        }
    }
}

/// Whether a mapping has failed because a server or the pager does not reply.
fn is_outage(error: &Error) -> bool {
    match error {
        Error::Map(error) => matches!(**error, MapError::NoPager(_) | MapError::Unconfirmed),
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
