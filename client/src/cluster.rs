//! The [`Cluster`] type, its basic operations on one range of memory, and the machinery that splits
//! a call among the servers.
//!
//! Other modules add further methods to [`Cluster`], such as atomics, copies, batches and metadata.
//! Most of their memory requests also go through the `call*` methods here.
//!
//! A restore replaces the servers' memory, so a program must not carry on with what it computed
//! before. We enforce this with a *reconnect epoch*, a client-side counter of calls to
//! [`Cluster::reconnect`]. Every call belongs to one epoch. Once a server reports a restore, the
//! epoch is invalid, and all calls fail until the program reconnects.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use mcomp_config::Config;
use mcomp_net::Cancellation;
use mcomp_pager::mapped_address;
use mcomp_process::PerProcess;
use mcomp_wire::meta::{Allocation, Fence};
use mcomp_wire::{Generation, Kind, Request, ServerRange, Space, control, limits};

use crate::handle::Handle;
use crate::layout::{Layout, Located};
use crate::transport::connection::RequestPrefix;
use crate::transport::metadata_pool::MetadataPool;
use crate::transport::outage::OutagePolicy;
use crate::transport::pipeline::Pipeline;
use crate::transport::pool::{Pool, PooledConnection};
use crate::transport::reconnect_epoch::InvalidatedBy;
use crate::transport::request::{OutgoingRequest, ReplySink};
use crate::transport::scattered::ScatteredCalls;
use crate::transport::server_list::{FetchError, MAX_LIST_AGE, SeedOrder, ServerList};
use crate::transport::servers::Servers;
use crate::transport::transfer::{OnFailure, combined_result, run_pipelines, run_single};
use crate::{Cause, Error, Options};

/// Maximum size of one request within a long read or write: the largest payload that a frame can
/// carry. Each frame wakes a thread, which costs more than smaller frames would save through better
/// CPU cache use.
pub(crate) const MAX_PART: u64 = limits::MAX_PAYLOAD as u64;
/// Request size in bytes for a write that has to be split. The server copies one part out of its
/// CPU cache while the next part is arriving.
///
/// We don't split a write that fits into a single request, because each part wakes a thread.
/// Replicated writes are the exception: splitting lets the server forward the first part to the
/// other replicas while we send the next.
const LONG_WRITE_PART: u64 = 512 << 10;

/// A client that presents the memory of all servers as one address space.
///
/// Clones share their connections, and all methods can be called from many threads at once.
/// Addresses and lengths are in bytes, and addresses run from 0 to [`Cluster::size`] - 1. Calls
/// with a length of zero do nothing.
///
/// [`Cluster::open`] returns a *handle*: a `Cluster` whose addresses are offsets into one
/// allocation, even if the allocation is split over several servers.
///
/// # Errors
///
/// Any call can return any kind of [`Error`], whose documentation says what to do. In particular:
/// - [`Error::OutOfRange`] is returned before any part of the call is sent.
/// - A call that modifies more than one 4 KiB block consists of independent parts. If one part
///   fails and another might have been executed, the call returns [`Error::Unknown`], and the
///   message names the failed part.
/// - After a restore, or after a server has lost its memory, all calls on this cluster and its
///   clones fail with [`Error::StaleEpoch`] until you call [`Cluster::reconnect`].
#[derive(Clone, Debug)]
pub struct Cluster {
    inner: Arc<Inner>,
    /// If set, calls fail once the client has moved past this reconnect epoch (a count of the calls
    /// to [`Cluster::reconnect`]). This keeps an open allocation, or an operation with several
    /// steps, from continuing on memory that was restored from a snapshot.
    pinned_epoch: Option<u32>,
    /// The fencing token that we attach to every memory request.
    fence: Option<Fence>,
    /// The allocation that this `Cluster` is restricted to, or `None` for the whole address space.
    handle: Option<Arc<Handle>>,
    /// Translates the addresses that callers pass in to cluster addresses.
    layout: Layout,
    /// The fencing token and the allocation's generation (its unique ID), already encoded for the
    /// wire.
    prefix: RequestPrefix,
}

#[derive(Debug)]
struct Inner {
    /// The address space that the cluster would have with the maximum number of servers. Unlike the
    /// current address space, it never changes.
    largest: Space,
    replicas: u32,
    servers: PerProcess<Servers>,
}

/// Checks at compile time that threads can share a `Cluster`.
const _: fn() = || {
    fn is_shared<T: Clone + Send + Sync>() {}
    is_shared::<Cluster>();
};

impl Cluster {
    /// Creates a client for the cluster that an mcomp.cfg describes. Connections are opened lazily,
    /// by the first call that needs each server.
    #[doc(hidden)]
    pub fn connect(config: &Config) -> Result<Cluster, Error> {
        Cluster::with_options(Options::from_config(config))
    }

    /// Like [`Cluster::connect`], with the [options of mcomp's own commands](Options::for_command).
    #[doc(hidden)]
    pub fn for_command(config: &Config) -> Result<Cluster, Error> {
        Cluster::with_options(Options::for_command(config))
    }

    /// Creates a client from options. Connections are opened lazily, by the first call that needs
    /// each server.
    ///
    /// # Errors
    ///
    /// - [`Error::Options`]: the options contradict each other, or the secret is invalid.
    /// - [`Error::File`]: the secret can't be read.
    pub fn with_options(options: Options) -> Result<Cluster, Error> {
        options.check()?;
        let k = options.space.k();
        let replicas = options.replicas;
        let largest = (1..=limits::MAX_SERVERS)
            .rev()
            .find_map(|n| Space::new(k, n))
            .expect("one server fits");
        let servers = PerProcess::new(Servers::new(options)?);
        Ok(Cluster::of(Arc::new(Inner {
            largest,
            replicas,
            servers,
        })))
    }

    fn of(inner: Arc<Inner>) -> Cluster {
        let layout = Layout::whole(inner.largest);
        Cluster {
            inner,
            pinned_epoch: None,
            fence: None,
            handle: None,
            layout,
            prefix: RequestPrefix::default(),
        }
    }

    /// Returns a *handle*: a `Cluster` whose addresses are offsets into `allocation`. Unlike
    /// [`Cluster::open`], this needs no name lookup. It sends no message, unless the allocation is
    /// on a server that the client doesn't know yet.
    pub fn open_allocation(&self, allocation: &Allocation) -> Result<Cluster, Error> {
        let whole = self.whole();
        self.check_listed(allocation)?;
        let layout = Layout::of(allocation, self.inner.largest)?;
        let handle = Some(Arc::new(Handle::new(allocation.clone(), self.k())));
        Ok(Cluster {
            handle,
            layout,
            ..whole.pin_epoch()?
        }
        .with_fence(self.fence))
    }

    /// Makes sure that our server list includes all of the allocation's servers, refreshing the
    /// list if necessary. Fails if a server is still unknown afterwards.
    pub(crate) fn check_listed(&self, allocation: &Allocation) -> Result<(), Error> {
        let server = allocation.servers(self.k()).pop().unwrap_or_default();
        if server < self.space().n() {
            return Ok(());
        }
        // First ask the server to which we send metadata requests. It told us about the allocation,
        // so it must know the allocation's servers.
        let order = SeedOrder::First(self.metadata_pool().preferred.load(Relaxed));
        self.outages().retry_while(Error::is_transient, || {
            let refreshed = self.list().fetch(order, |records| server < records.n());
            if server < self.space().n() {
                return Ok(());
            }
            refreshed.map_err(FetchError::into_error)?;
            Err(allocation_on_removed_server(server))
        })
    }

    /// If this is a [handle](Cluster::open) for one allocation, returns that allocation as it was
    /// when the handle was opened. Returns `None` for the whole cluster.
    pub fn allocation(&self) -> Option<&Allocation> {
        self.handle.as_deref().map(Handle::allocation)
    }

    /// Translates an offset into this handle's allocation to a cluster address, for display. If the
    /// allocation is split over several servers, consecutive offsets don't always have consecutive
    /// addresses.
    pub fn address_of(&self, addr: u64) -> u64 {
        self.layout.address_of(addr)
    }

    /// Returns the server whose address range contains `addr`. If this `Cluster` is a handle for
    /// one allocation, `addr` is an offset into that allocation.
    pub(crate) fn home_server(&self, addr: u64) -> u32 {
        (self.address_of(addr) / self.k()) as u32
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns a `Cluster` for the whole address space, with the same fencing token as this one.
    pub(crate) fn whole(&self) -> Cluster {
        Cluster::of(Arc::clone(&self.inner)).with_fence(self.fence)
    }

    #[inline]
    pub(crate) fn handle(&self) -> Option<&Handle> {
        self.handle.as_deref()
    }

    /// Fails if this is a handle for an immutable allocation. Writes call this before sending.
    #[inline]
    pub(crate) fn check_mutable(&self) -> Result<(), Error> {
        match self.handle() {
            Some(handle) if handle.is_immutable() => Err(immutable(handle.allocation())),
            _ => Ok(()),
        }
    }

    /// If this is a handle for one allocation, returns that allocation's generation (its unique
    /// ID). Memory requests carry the generation, so that servers can reject them once the
    /// allocation is gone.
    pub(crate) fn generation(&self) -> Option<Generation> {
        Generation::new(self.allocation()?.generation)
    }

    /// Fails unless `self` and `other` are derived from the same client. A call that involves two
    /// allocations needs this check, because another client's addresses might belong to a different
    /// cluster.
    pub(crate) fn check_same_client(&self, other: &Cluster) -> Result<(), Error> {
        if Arc::ptr_eq(&self.inner, &other.inner) {
            return Ok(());
        }
        Err(Error::Usage(
            "the handle belongs to another client: open it with this one".to_owned(),
        ))
    }

    /// Returns this process's connections and server list. In a forked child, the first call
    /// replaces the parent's state with a fresh copy.
    #[inline]
    fn servers(&self) -> &Servers {
        self.inner.servers.get(Servers::after_fork)
    }

    /// Accepts the cluster's current memory after an [`Error::StaleEpoch`], so that calls work
    /// again. This applies to all clones.
    ///
    /// Calls in progress don't continue on the new memory. Their remaining parts fail with
    /// [`Error::Reconnected`].
    pub fn reconnect(&self) {
        let servers = self.servers();
        let reconnect_epoch = servers.reconnect_epoch.begin_next();
        servers.list.unbind();
        for pool in servers.used_pools() {
            pool.advance_to(reconnect_epoch);
        }
    }

    /// Returns the bytes per server and the number of servers, as last known to this client. Use
    /// [`Cluster::present_space`] to ask the servers.
    pub fn space(&self) -> Space {
        let k = self.k();
        Space::new(k, (self.list().size() / k) as u32).expect("each list was checked")
    }

    /// Bytes per server.
    #[inline]
    pub(crate) fn k(&self) -> u64 {
        self.inner.largest.k()
    }

    /// Number of replicas of each block; 1 without replication.
    pub fn replicas(&self) -> u32 {
        self.inner.replicas
    }

    /// Returns the size in bytes of the address space or, if this is a [handle](Cluster::open) for
    /// one allocation, of that allocation. This sends no message.
    ///
    /// The address space grows and shrinks as servers are added and removed. Use
    /// [`Cluster::present_size`] for an up-to-date value.
    pub fn size(&self) -> u64 {
        if self.handle.is_some() {
            self.layout.size()
        } else {
            self.list().size()
        }
    }

    /// Writes `data` to `addr`.
    ///
    /// `data` can lie in a [`Mapping`](crate::Mapping), even one that overlaps the destination. The
    /// write then behaves like memmove(3).
    pub fn write_at(&self, addr: u64, data: &[u8]) -> Result<(), Error> {
        self.check_mutable()?;
        if let Some(source) = mapped_address(data.as_ptr()) {
            return self.write_from_mapping(addr, data, source);
        }
        let range = self.check_range(addr, data.len() as u64)?;
        let is_split = data.len() as u64 > MAX_PART || self.replicas() > 1;
        let max_len = if is_split { LONG_WRITE_PART } else { MAX_PART };
        let make = |at, part: ServerRange| {
            OutgoingRequest::new(
                0,
                Request::Write {
                    addr: part.addr,
                    data: bytes_of(part, at, data),
                },
            )
        };
        self.call_parts(range, max_len, make, |_, _| Ok(()))
    }

    /// Sets the `len` bytes starting at `addr` to `byte`.
    pub fn fill(&self, addr: u64, len: u64, byte: u8) -> Result<(), Error> {
        self.check_mutable()?;
        let range = self.check_range(addr, len)?;
        let make = |_, ServerRange { addr, len, .. }| {
            OutgoingRequest::new(0, Request::Fill { addr, len, byte })
        };
        self.call_parts(range, self.max_change_len(), make, |_, _| Ok(()))
    }

    /// Returns the maximum number of bytes that a single fill or copy request is allowed to modify.
    ///
    /// The limit is lower with replication, because the replicas send the modified bytes to each
    /// other. They must finish before we time out and try another replica.
    pub(crate) fn max_change_len(&self) -> u64 {
        if self.replicas() > 1 {
            MAX_PART
        } else {
            limits::MAX_SPAN
        }
    }

    /// Compares the memory starting at `addr` with `data`. Returns the address of the first
    /// differing byte, or `None` if all bytes are equal.
    ///
    /// The servers do the comparison, so `data` crosses the network but the memory doesn't.
    pub fn compare(&self, addr: u64, data: &[u8]) -> Result<Option<u64>, Error> {
        let range = self.check_range(addr, data.len() as u64)?;
        let mut first = None;
        let make = |at, part: ServerRange| {
            OutgoingRequest::new(
                addr + at,
                Request::Compare {
                    addr: part.addr,
                    data: bytes_of(part, at, data),
                },
            )
        };
        self.call_parts(range, MAX_PART, make, |tag, body| {
            let index = u64::from_le_bytes(fixed_reply(body));
            if index != u64::MAX {
                let found = tag.saturating_add(index);
                first = Some(first.map_or(found, |first: u64| first.min(found)));
            }
            Ok(())
        })?;
        Ok(first)
    }

    /// Returns the CRC-32 (IEEE 802.3) of the `len` bytes starting at `addr`, or 0 for an empty
    /// range. The servers compute the checksum.
    pub fn checksum(&self, addr: u64, len: u64) -> Result<u32, Error> {
        let range = self.check_range(addr, len)?;
        let mut sums = Vec::new();
        let make = |at, ServerRange { addr, len, .. }| {
            OutgoingRequest::new(at, Request::Checksum { addr, len })
        };
        self.call_parts(range, limits::MAX_SPAN, make, |tag, body| {
            sums.push((tag, u32::from_le_bytes(fixed_reply(body))));
            Ok(())
        })?;
        // Replies from different servers arrive in any order, but the partial checksums must be
        // combined in the order of the bytes.
        sums.sort_unstable();
        let lens = range.pieces(limits::MAX_SPAN).map(|part| part.len);
        let mut whole = crc32fast::Hasher::new();
        for ((_, sum), len) in sums.into_iter().zip(lens) {
            whole.combine(&crc32fast::Hasher::new_with_initial_len(sum, len));
        }
        Ok(whole.finalize())
    }

    /// Checks that the range is in bounds and translates it to cluster addresses. Also fails if we
    /// already know that the memory was restored from a snapshot; see [`Cluster::reconnect_epoch`].
    pub(crate) fn check_range(&self, addr: u64, len: u64) -> Result<Located<'_>, Error> {
        Ok(self.check_range_and_epoch(addr, len)?.0)
    }

    /// Like [`Cluster::check_range`], but also returns the new call's reconnect epoch, which counts
    /// how often the program has called [`Cluster::reconnect`].
    #[inline(always)]
    pub(crate) fn check_range_and_epoch(
        &self,
        addr: u64,
        len: u64,
    ) -> Result<(Located<'_>, u32), Error> {
        let reconnect_epoch = self.reconnect_epoch()?;
        Ok((self.locate(addr, len)?, reconnect_epoch))
    }

    /// Checks the bounds of a range and translates it to cluster addresses. If this is a handle for
    /// a new allocation, we also wait until the servers have zeroed the range.
    #[inline(always)]
    pub(crate) fn locate(&self, addr: u64, len: u64) -> Result<Located<'_>, Error> {
        if self.handle.is_none() && addr.saturating_add(len) > self.list().size() {
            self.refresh_for_range(addr, len)?;
        }
        let range = self.layout.locate(addr, len)?;
        if let Some(handle) = self.handle()
            && !handle.is_ready()
        {
            self.await_range(handle, range)?;
        }
        Ok(range)
    }

    /// Handles a range beyond the known address space. Servers might have been added in the
    /// meantime, so we refresh the server list before we report the range as out of bounds.
    #[cold]
    fn refresh_for_range(&self, addr: u64, len: u64) -> Result<(), Error> {
        let k = self.k();
        if let Ok(range) = self.inner.largest.check(addr, len) {
            self.list()
                .refresh(MAX_LIST_AGE, SeedOrder::Any, |records| {
                    range.end() <= u64::from(records.n()) * k
                })?;
        }
        self.space().check(addr, len)?;
        Ok(())
    }

    /// Returns the reconnect epoch for a new call, which counts how often the program has called
    /// [`Cluster::reconnect`]. Fails if a server has reported a restore from a snapshot and the
    /// program hasn't reconnected yet, or if this `Cluster` is pinned to an earlier epoch.
    #[inline(always)]
    pub(crate) fn reconnect_epoch(&self) -> Result<u32, Error> {
        let current = self
            .servers()
            .reconnect_epoch
            .current()
            .map_err(|InvalidatedBy(server)| self.pool(server).label().stale_epoch())?;
        if self.pinned_epoch.is_some_and(|pinned| pinned != current) {
            Err(Error::Reconnected)
        } else {
            Ok(current)
        }
    }

    /// Returns a clone whose calls fail once the program calls [`Cluster::reconnect`]. An operation
    /// with several steps uses the clone so that it can't run some steps before a snapshot is
    /// restored and the rest afterwards.
    pub(crate) fn pin_epoch(&self) -> Result<Cluster, Error> {
        Ok(Cluster {
            pinned_epoch: Some(self.reconnect_epoch()?),
            ..self.clone()
        })
    }

    /// Returns a clone whose memory requests carry the fencing token `fence`.
    pub(crate) fn with_fence(&self, fence: Option<Fence>) -> Cluster {
        Cluster {
            fence,
            prefix: RequestPrefix::new(fence, self.generation()),
            ..self.clone()
        }
    }

    /// Returns the token through which the program cancels blocked calls.
    pub(crate) fn cancellation(&self) -> &Cancellation {
        self.pool(0).cancellation()
    }

    pub(crate) fn outages(&self) -> &OutagePolicy {
        &self.list().connector().outages
    }

    /// Fails if this is a scratch cluster that is known to have lost memory for good.
    pub(crate) fn check_not_lost(&self) -> Result<(), Error> {
        let lost = self.outages().lost_servers().ids().into_iter().min();
        match lost {
            Some(server) if server < self.space().n() => Err(self.pool(server).label().lost()),
            _ => Ok(()),
        }
    }

    pub(crate) fn metadata_pool(&self) -> &MetadataPool {
        &self.servers().metadata_pool
    }

    pub(crate) fn scattered_calls(&self) -> &ScatteredCalls {
        &self.servers().scattered_calls
    }

    #[inline(always)]
    pub(crate) fn list(&self) -> &ServerList {
        &self.servers().list
    }

    /// Fails if the program has called [`Cluster::reconnect`] since `reconnect_epoch` began. Reads
    /// that bypass the server or consist of several parts check this when they finish, because they
    /// might otherwise return bytes from both before and after a snapshot was restored.
    pub(crate) fn check_epoch(&self, reconnect_epoch: u32) -> Result<(), Error> {
        if self.servers().reconnect_epoch.is_latest(reconnect_epoch) {
            Ok(())
        } else {
            Err(Error::Reconnected)
        }
    }

    pub(crate) fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// Whether our requests carry a fencing token. Only the server can check the token, so a fenced
    /// read must be sent as a request, even if we could read a local server's shared memory
    /// directly.
    #[inline]
    pub(crate) fn has_fence(&self) -> bool {
        self.fence.is_some()
    }

    /// Returns the connection pool for a server that is, or once was, on the server list.
    pub(crate) fn pool(&self, server: u32) -> &Pool {
        self.servers().pool(server)
    }

    /// Returns the connection pool for a server ID that the user supplied. If the ID is unknown, we
    /// refresh the server list, and fail if the server still doesn't exist.
    pub(crate) fn listed_pool(&self, server: u32) -> Result<&Pool, Error> {
        self.list()
            .refresh(MAX_LIST_AGE, SeedOrder::Any, |records| {
                server < records.servers()
            })?;
        let last = self.list().records().servers() - 1;
        if server > last {
            return Err(Error::Usage(format!(
                "there is no server {server}: this cluster has servers 0 to {last}"
            )));
        }
        Ok(self.pool(server))
    }

    /// Checks out a pooled connection to a server.
    ///
    /// On the first connection to each server, we also check whether the cluster was restored from
    /// a snapshot without our noticing. A restore gives all servers the same new *restore epoch*.
    /// So if this server's epoch differs from the one that we saw earlier on another server, we ask
    /// the other server whether it has been restored since. If it hasn't, this server merely
    /// started with fresh memory, which is not an error.
    pub(crate) fn checkout(
        &self,
        server: u32,
        reconnect_epoch: u32,
    ) -> Result<PooledConnection<'_>, Error> {
        let pool = self.pool(server);
        pool.cancellation().check_if_already_cancelled()?;
        let mut connection = pool.checkout(reconnect_epoch)?;
        connection.set_prefix(self.prefix);
        if !pool.is_epoch_checked() {
            let restore_epoch = connection.welcome().restore_epoch;
            for other in self.servers().used_pools() {
                pool.check_cluster_of(other)?;
                if let Some(known) = other.restore_epoch()
                    && known != restore_epoch
                {
                    other.check_restore_epoch(known).or_else(ignore_removed)?;
                }
            }
            pool.set_epoch_checked(&connection);
        }
        Ok(connection)
    }

    /// Sends one request to one server, and converts the body of its reply with `parse`.
    pub(crate) fn call<T>(
        &self,
        server: u32,
        request: OutgoingRequest<'_>,
        parse: impl FnOnce(&[u8]) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut parse = Some(parse);
        let mut parsed = None;
        self.call_into(server, request, &mut |_, _, body: &[u8]| {
            let parse = parse.take().expect("one request has one reply");
            parsed = Some(parse(body)?);
            Ok(())
        })?;
        Ok(parsed.expect("a successful call has delivered its reply"))
    }

    /// Sends one request to one server, and passes the reply to `sink`. With replication, `server`
    /// is the home server, and any of its replicas can answer.
    pub(crate) fn call_into(
        &self,
        server: u32,
        request: OutgoingRequest<'_>,
        sink: &mut impl ReplySink,
    ) -> Result<(), Error> {
        if request.modifies {
            self.check_mutable()?;
        }
        let pool = self.pool(server);
        self.settle(pool)?;
        self.call_without_settling(pool, request, sink)
    }

    #[inline(always)]
    fn call_without_settling(
        &self,
        pool: &Pool,
        mut request: OutgoingRequest<'_>,
        sink: &mut impl ReplySink,
    ) -> Result<(), Error> {
        let server = pool.label().server;
        if self.replicas() > 1 {
            return self
                .call_replicas(server, &mut request, false, sink)
                .map(drop);
        }
        let reconnect_epoch = self.reconnect_epoch()?;
        let result = pool
            .outages()
            .retry(|| self.checkout(server, reconnect_epoch))
            .and_then(|connection| run_single(connection, request, sink));
        self.note_result(reconnect_epoch, result)
    }

    /// Makes sure that the requests which this client has [abandoned](crate::transport::abandoned)
    /// in the address range of `home` can't take effect any more. Every call must do this before it
    /// accesses that range, and before it checks out any connection.
    #[inline]
    pub(crate) fn settle(&self, home: &Pool) -> Result<(), Error> {
        if home.abandoned().is_empty() {
            return Ok(());
        }
        self.settle_abandoned(home)
    }

    #[cold]
    fn settle_abandoned(&self, home: &Pool) -> Result<(), Error> {
        loop {
            let abandoned = home.abandoned().oldest();
            if abandoned.is_empty() {
                return Ok(());
            }
            // The request is idempotent and changes no bytes, so we can retry it like a read.
            let body = control::encode(&abandoned);
            let request = OutgoingRequest::from_bytes(0, Kind::Settle, body, 0, false)
                .with_ranges(abandoned.len());
            self.call_without_settling(home, request, &mut |_, _, _: &[u8]| Ok(()))?;
            home.abandoned().remove(&abandoned);
        }
    }

    /// Splits a range into parts of at most `max_len` bytes and sends one request per part, to all
    /// servers concurrently. `make` builds a request from the part's offset within the range and
    /// the part itself. `deliver` receives each request's tag and reply body.
    fn call_parts<'a>(
        &self,
        range: Located<'_>,
        max_len: u64,
        make: impl Fn(u64, ServerRange) -> OutgoingRequest<'a>,
        mut deliver: impl FnMut(u64, &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if let Some(part) = range.single_piece(max_len) {
            let request = make(0, part);
            let tag = request.tag;
            return self.call(part.server, request, |body| deliver(tag, body));
        }
        let shares = range.shares(self.inner.largest, max_len);
        let shares = shares.map(|(server, parts)| (server, parts.map(|(at, part)| make(at, part))));
        self.call_many(shares, &mut |_, tag, body: &[u8]| deliver(tag, body))
    }

    /// Sends requests to several servers concurrently, with one pipeline per server. Each *share*
    /// is a server with its requests. Shares must be sorted by server ID, because connections are
    /// checked out in that order to avoid deadlocks.
    pub(crate) fn call_many<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
        &self,
        shares: impl Iterator<Item = (u32, W)>,
        sink: &mut impl ReplySink,
    ) -> Result<(), Error> {
        if self.replicas() > 1 {
            return self.call_many_replicated(shares, sink);
        }
        let reconnect_epoch = self.reconnect_epoch()?;
        let (servers, work): (Vec<u32>, Vec<W>) = shares.unzip();
        for server in &servers {
            self.settle(self.pool(*server))?;
        }
        // Check out all connections first, so that we send nothing if one of the servers is down.
        // We hold none of them while we wait for it, because other calls might need them.
        let connections: Result<Vec<_>, Error> = self.outages().retry(|| {
            let checkout = |server: &u32| self.checkout(*server, reconnect_epoch);
            servers.iter().map(checkout).collect()
        });
        let connections = self.note_result(reconnect_epoch, connections)?;
        let mut pipelines: Vec<_> = connections
            .into_iter()
            .zip(work)
            .map(|(connection, work)| Pipeline::new(connection, work))
            .collect();
        run_pipelines(&mut pipelines, OnFailure::StopAll, sink);
        self.note_failures(reconnect_epoch, &pipelines);
        combined_result(&pipelines).map_err(|error| self.explain_removal(error))
    }

    /// Checks whether any pipeline failed because the memory was restored from a snapshot. If so,
    /// all further calls fail until the program calls [`Cluster::reconnect`].
    pub(crate) fn note_failures<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
        &self,
        reconnect_epoch: u32,
        pipelines: &[Pipeline<'_, 'a, W>],
    ) {
        for failure in pipelines.iter().filter_map(Pipeline::failure) {
            self.note_failure(reconnect_epoch, failure);
        }
    }

    /// Passes on a call's result. If the call failed because the memory was restored from a
    /// snapshot, we record that, so that all further calls fail until the program calls
    /// [`Cluster::reconnect`].
    pub(crate) fn note_result<T>(
        &self,
        reconnect_epoch: u32,
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        result.map_err(|error| {
            self.note_failure(reconnect_epoch, &error);
            self.explain_removal(error)
        })
    }

    /// Translates "the server was removed" into the error that the call would have returned if our
    /// server list had been up to date: "not found" for a call on one allocation, and "out of
    /// range" for a call with cluster addresses.
    #[cold]
    pub(crate) fn explain_removal(&self, error: Error) -> Error {
        let k = self.k();
        match &error {
            Error::Unavailable(about) if about.cause == Cause::Removed => match self.handle() {
                Some(_) => allocation_on_removed_server(about.server),
                None => Error::OutOfRange {
                    addr: u64::from(about.server) * k,
                    len: k,
                    size: self.size(),
                },
            },
            _ => error,
        }
    }

    pub(crate) fn note_failure(&self, reconnect_epoch: u32, error: &Error) {
        if let Error::StaleEpoch(error) = error {
            self.servers()
                .reconnect_epoch
                .invalidate(reconnect_epoch, error.server);
        }
    }
}

/// Builds the error for an allocation on a server that has left the cluster. A server can only be
/// removed once it holds no allocations, so this allocation no longer exists.
fn allocation_on_removed_server(server: u32) -> Error {
    let message =
        format!("the allocation was on server {server}, which has left the cluster: open it again");
    Error::not_found(message)
}

fn ignore_removed(error: Error) -> Result<(), Error> {
    if error.server_cause() == Cause::Removed {
        Ok(())
    } else {
        Err(error)
    }
}

/// Returns the slice of `data` that belongs to `part`, which starts at offset `at`.
#[inline(always)]
pub(crate) fn bytes_of(part: ServerRange, at: u64, data: &[u8]) -> &[u8] {
    &data[at as usize..][..part.len as usize]
}

#[cold]
pub(crate) fn immutable(allocation: &Allocation) -> Error {
    let name = allocation.name.as_deref().unwrap_or_default();
    Error::Usage(format!(
        "{name:?} is immutable: replace it as a whole, as Python's put(replace=True) does"
    ))
}

fn fixed_reply<const LEN: usize>(body: &[u8]) -> [u8; LEN] {
    body.try_into()
        .expect("the length of the reply was checked")
}
