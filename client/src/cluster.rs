//! [`Cluster`]: operations on one range of memory, and how a call is split over the servers.
//!
//! Atomics, copies, batches, streams, status and metadata extend [`Cluster`] in files of their own.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use mcomp_config::Config;
use mcomp_net::Cancellation;
use mcomp_pager::mapped_address;
use mcomp_process::PerProcess;
use mcomp_wire::meta::{Allocation, Fence};
use mcomp_wire::{Generation, Request, ServerRange, Space, Status, limits};

use crate::handle::Handle;
use crate::layout::{Layout, Located};
use crate::transport::connection::RequestPrefix;
use crate::transport::metadata_pool::MetadataPool;
use crate::transport::pipeline::{Pipeline, pause};
use crate::transport::pool::{Pool, PooledConnection};
use crate::transport::request::{OutgoingRequest, ReplySink};
use crate::transport::scattered::ScatteredCalls;
use crate::transport::server_list::{NoList, PRESENT, SeedOrder, ServerList};
use crate::transport::servers::Servers;
use crate::transport::transfer::{OnFailure, combined_result, run_pipelines, run_single};
use crate::{Cause, Error, Options};

/// Maximum bytes of one request of a long read or write: as many as a frame may carry. Each frame
/// wakes a thread, which costs more than smaller frames save in the cache.
pub(crate) const MAX_PART: u64 = limits::MAX_PAYLOAD as u64;
/// Bytes of one request of a write that needs several. The server copies one part from its cache
/// while the next one arrives.
///
/// A write that fits into one request is not split, because each part wakes a thread. With replicas
/// it is split: other servers get the first part while the next one is sent.
const LONG_WRITE_PART: u64 = 512 << 10;

/// One address space over all servers of a cluster.
///
/// Clones share their connections. All methods may be called from many threads at once. Addresses
/// and lengths are in bytes; the first address is 0, the last one [`Cluster::size`] - 1. Calls for
/// zero bytes do nothing.
///
/// A *handle* from [`Cluster::open`] is a `Cluster` too. Its addresses are offsets in one
/// allocation, also if that is split over several servers.
///
/// # Errors
///
/// Each call may return every kind of [`Error`]. Its documentation says what to do. In particular:
/// - [`Error::OutOfRange`] is returned before any part of the call is sent.
/// - A call that changes more than one block consists of independent parts. If a part fails and
///   another may have been executed, the result is [`Error::Unknown`], whose text names the failed
///   part.
/// - After a restore, or after a server lost its memory, all calls on this cluster and its clones
///   fail with [`Error::StaleEpoch`] until [`Cluster::reconnect`].
#[derive(Clone, Debug)]
pub struct Cluster {
    inner: Arc<Inner>,
    /// Reconnect epoch to which all calls on this handle belong, if they are steps of one call.
    pinned_epoch: Option<u32>,
    /// Fencing token that all requests for memory carry.
    fence: Option<Fence>,
    /// The allocation to which all requests for memory belong.
    handle: Option<Arc<Handle>>,
    /// The memory in which the addresses of calls are counted.
    layout: Layout,
    /// `fence` and the generation of `handle`, as requests carry them.
    prefix: RequestPrefix,
}

#[derive(Debug)]
struct Inner {
    /// The address space with as many servers as are possible.
    largest: Space,
    replicas: u32,
    servers: PerProcess<Servers>,
}

/// Threads can share a cluster.
const _: fn() = || {
    fn is_shared<T: Clone + Send + Sync>() {}
    is_shared::<Cluster>();
};

impl Cluster {
    /// Creates a client of the cluster that mcomp.cfg describes. The first call that needs a server
    /// connects to it.
    pub fn connect(config: &Config) -> Result<Cluster, Error> {
        Cluster::with_options(Options::from_config(config))
    }

    /// Creates a client from options. The first call that needs a server connects to it.
    ///
    /// # Errors
    ///
    /// - [`Error::Options`]: the options are contradictory, or the secret or the certificates are
    ///   invalid.
    /// - [`Error::File`]: the secret or the certificates cannot be read.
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
        let prefix = RequestPrefix::default();
        Cluster {
            inner,
            pinned_epoch: None,
            fence: None,
            handle: None,
            layout,
            prefix,
        }
    }

    /// Returns a handle for an allocation, as [`Cluster::open`] does for a name. It sends no
    /// message, unless the allocation is on a server that this client does not know yet.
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

    /// Renews the list if an allocation is on a server that the client does not know. Fails if the
    /// server stays unknown.
    pub(crate) fn check_listed(&self, allocation: &Allocation) -> Result<(), Error> {
        let server = allocation.servers(self.k()).pop().unwrap_or_default();
        if server < self.space().n() {
            return Ok(());
        }
        // The server that has replied with the allocation knows its servers.
        let order = SeedOrder::First(self.metadata_pool().preferred.load(Relaxed));
        let deadline = Instant::now() + self.pool(0).timeout();
        loop {
            let renewed = self.list().ask(order, |records| server < records.n());
            if server < self.space().n() {
                return Ok(());
            }
            match renewed {
                Ok(()) => return Err(allocation_on_removed_server(server)),
                Err(NoList::NoReply(error))
                    if error.is_transient() && pause(deadline, self.cancellation())? => {}
                Err(no_list) => return Err(no_list.into_error()),
            }
        }
    }

    /// The allocation of a handle, as it was when it was opened.
    pub fn allocation(&self) -> Option<&Allocation> {
        self.handle.as_deref().map(Handle::allocation)
    }

    /// Address in the cluster of this handle's address `addr`, for output. In a split allocation,
    /// the next byte may be elsewhere.
    pub fn address_of(&self, addr: u64) -> u64 {
        self.layout.address_of(addr)
    }

    /// Home server of an address of this handle.
    pub(crate) fn home_server(&self, addr: u64) -> u32 {
        (self.address_of(addr) / self.k()) as u32
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The whole address space. It keeps the fencing token of this handle.
    pub(crate) fn whole(&self) -> Cluster {
        Cluster::of(Arc::clone(&self.inner)).with_fence(self.fence)
    }

    #[inline]
    pub(crate) fn handle(&self) -> Option<&Handle> {
        self.handle.as_deref()
    }

    /// Rejects a change through the handle of an immutable allocation.
    #[inline]
    pub(crate) fn check_mutable(&self) -> Result<(), Error> {
        match self.handle() {
            Some(handle) if handle.is_immutable() => Err(immutable(handle.allocation())),
            _ => Ok(()),
        }
    }

    /// Generation that all requests for memory carry.
    pub(crate) fn generation(&self) -> Option<Generation> {
        Generation::new(self.allocation()?.generation)
    }

    /// Rejects a handle of another client for a call that uses both. Its addresses may be those of
    /// another cluster.
    pub(crate) fn check_same_client(&self, other: &Cluster) -> Result<(), Error> {
        if Arc::ptr_eq(&self.inner, &other.inner) {
            return Ok(());
        }
        Err(Error::Usage(
            "the handle belongs to another client: open it with this one".to_owned(),
        ))
    }

    /// Servers with the connections of this process.
    #[inline]
    fn servers(&self) -> &Servers {
        self.inner.servers.get(Servers::after_fork)
    }

    /// Accepts the present memory after [`Error::StaleEpoch`], also for all clones.
    ///
    /// Calls in progress do not continue with the new memory: the rest of them fails with
    /// [`Error::Reconnected`].
    pub fn reconnect(&self) {
        let servers = self.servers();
        let reconnect_epoch = servers.reconnect_epoch.begin_next();
        servers.list.unbind();
        for pool in servers.used_pools() {
            pool.advance_to(reconnect_epoch);
        }
    }

    /// Bytes per server, and number of servers, as far as this client knows.
    /// [`Cluster::present_space`] asks the servers.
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

    /// Size of the address space in bytes, or of the allocation of a handle. It sends no message.
    ///
    /// The address space grows and shrinks with the servers: see [`Cluster::present_size`].
    pub fn size(&self) -> u64 {
        if self.handle.is_some() {
            self.layout.size()
        } else {
            self.list().size()
        }
    }

    /// Writes `data` to `addr`.
    ///
    /// The data may lie in a [`Mapping`](crate::Mapping), also in one of the same bytes. The result
    /// is that of memmove(3).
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

    /// Writes `byte` to each of the `len` bytes from `addr` on.
    pub fn fill(&self, addr: u64, len: u64, byte: u8) -> Result<(), Error> {
        self.check_mutable()?;
        let range = self.check_range(addr, len)?;
        let make = |_, ServerRange { addr, len, .. }| {
            OutgoingRequest::new(0, Request::Fill { addr, len, byte })
        };
        self.call_parts(range, self.max_change_len(), make, |_, _| Ok(()))
    }

    /// Maximum bytes that one fill or copy may change.
    ///
    /// Replicas send the changed bytes to each other. That must end before the client tries another
    /// replica.
    pub(crate) fn max_change_len(&self) -> u64 {
        if self.replicas() > 1 {
            MAX_PART
        } else {
            limits::MAX_SPAN
        }
    }

    /// Compares the memory from `addr` on with `data`, and returns the address of the first
    /// difference.
    ///
    /// The servers compare, so `data` is sent and the memory is not.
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
            let index = u64_of(body);
            if index != u64::MAX {
                let found = tag.saturating_add(index);
                first = Some(first.map_or(found, |first: u64| first.min(found)));
            }
            Ok(())
        })?;
        Ok(first)
    }

    /// Returns the CRC-32 (IEEE 802.3) of the `len` bytes from `addr` on; 0 for no bytes. The
    /// servers compute it.
    pub fn checksum(&self, addr: u64, len: u64) -> Result<u32, Error> {
        let range = self.check_range(addr, len)?;
        let mut sums = Vec::new();
        let make = |at, ServerRange { addr, len, .. }| {
            OutgoingRequest::new(at, Request::Checksum { addr, len })
        };
        self.call_parts(range, limits::MAX_SPAN, make, |tag, body| {
            sums.push((tag, u32_of(body)));
            Ok(())
        })?;
        // Replies of several servers arrive in any order; the checksums are combined by position.
        sums.sort_unstable();
        let lens = range.pieces(limits::MAX_SPAN).map(|part| part.len);
        let mut whole = crc32fast::Hasher::new();
        for ((_, sum), len) in sums.into_iter().zip(lens) {
            whole.combine(&crc32fast::Hasher::new_with_initial_len(sum, len));
        }
        Ok(whole.finalize())
    }

    /// Checks the range of a call, and that the memory was not restored. Returns its addresses in
    /// the cluster.
    pub(crate) fn check_range(&self, addr: u64, len: u64) -> Result<Located<'_>, Error> {
        Ok(self.check_range_and_epoch(addr, len)?.0)
    }

    /// Like [`Cluster::check_range`], and returns the reconnect epoch for the call that begins.
    #[inline(always)]
    pub(crate) fn check_range_and_epoch(
        &self,
        addr: u64,
        len: u64,
    ) -> Result<(Located<'_>, u32), Error> {
        let reconnect_epoch = self.reconnect_epoch()?;
        Ok((self.locate(addr, len)?, reconnect_epoch))
    }

    /// Converts the range of a call to addresses in the cluster. A handle first waits until that
    /// memory is ready.
    #[inline(always)]
    pub(crate) fn locate(&self, addr: u64, len: u64) -> Result<Located<'_>, Error> {
        if self.handle.is_none() && addr.saturating_add(len) > self.list().size() {
            self.renew_for_range(addr, len)?;
        }
        let range = self.layout.locate(addr, len)?;
        if let Some(handle) = self.handle()
            && !handle.is_ready()
        {
            self.await_range(handle, range)?;
        }
        Ok(range)
    }

    /// Renews the list for a range beyond the known address space. Fails unless the range is on
    /// added servers.
    #[cold]
    fn renew_for_range(&self, addr: u64, len: u64) -> Result<(), Error> {
        let k = self.k();
        if let Ok(range) = self.inner.largest.check(addr, len) {
            self.list().renew(PRESENT, SeedOrder::Any, |records| {
                range.end() <= u64::from(records.n()) * k
            })?;
        }
        self.space().check(addr, len)?;
        Ok(())
    }

    /// Reconnect epoch for a call that begins. Fails after a restore, until the program reconnects.
    #[inline(always)]
    pub(crate) fn reconnect_epoch(&self) -> Result<u32, Error> {
        let current = self
            .servers()
            .reconnect_epoch
            .current()
            .map_err(|server| self.pool(server).label().stale_epoch())?;
        if self.pinned_epoch.is_some_and(|pinned| pinned != current) {
            Err(Error::Reconnected)
        } else {
            Ok(current)
        }
    }

    /// Returns a handle for the steps of one call. All steps fail after a reconnect.
    pub(crate) fn pin_epoch(&self) -> Result<Cluster, Error> {
        Ok(Cluster {
            pinned_epoch: Some(self.reconnect_epoch()?),
            ..self.clone()
        })
    }

    /// Returns a handle whose requests for memory carry `fence`.
    pub(crate) fn with_fence(&self, fence: Option<Fence>) -> Cluster {
        Cluster {
            fence,
            prefix: RequestPrefix::new(fence, self.generation()),
            ..self.clone()
        }
    }

    /// Cancellation of all waits.
    pub(crate) fn cancellation(&self) -> &Cancellation {
        self.pool(0).cancellation()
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

    /// Fails if the program has reconnected since `reconnect_epoch`: then bytes that were read may
    /// be stale.
    pub(crate) fn check_epoch(&self, reconnect_epoch: u32) -> Result<(), Error> {
        if self.servers().reconnect_epoch.is_latest(reconnect_epoch) {
            Ok(())
        } else {
            Err(Error::Reconnected)
        }
    }

    /// Fencing token of this handle.
    pub(crate) fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// Whether requests carry a fencing token. Only servers check it, so such reads must not use a
    /// local segment.
    #[inline]
    pub(crate) fn has_fence(&self) -> bool {
        self.fence.is_some()
    }

    /// Connections to a server that is on the list, or was on it.
    pub(crate) fn pool(&self, server: u32) -> &Pool {
        self.servers().pool(server)
    }

    /// Connections to a server whose id comes from the user of this library.
    pub(crate) fn listed_pool(&self, server: u32) -> Result<&Pool, Error> {
        self.list().renew(PRESENT, SeedOrder::Any, |records| {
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

    /// Checks out a connection to a server.
    ///
    /// A restore gives all servers the same restore epoch. If the epoch of a newly connected server
    /// differs from that of others, they are asked whether there was a restore since. If not, the
    /// server only has new memory, which is no error.
    pub(crate) fn checkout(
        &self,
        server: u32,
        reconnect_epoch: u32,
    ) -> Result<PooledConnection<'_>, Error> {
        let pool = self.pool(server);
        pool.cancellation().check_again()?;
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

    /// Sends one request to one server, and gives its reply to `sink`.
    pub(crate) fn call_into(
        &self,
        server: u32,
        mut request: OutgoingRequest<'_>,
        sink: &mut impl ReplySink,
    ) -> Result<(), Error> {
        if request.modifies {
            self.check_mutable()?;
        }
        if self.replicas() > 1 {
            return self
                .call_replicas(server, &mut request, false, sink)
                .map(drop);
        }
        let reconnect_epoch = self.reconnect_epoch()?;
        let result = self
            .checkout(server, reconnect_epoch)
            .and_then(|connection| run_single(connection, request, sink));
        self.note_result(reconnect_epoch, result)
    }

    /// Sends one request for each part of a range, to all servers at once. `make` also gets the
    /// position in the range.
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

    /// Runs one pipeline for each share: a server and its requests. The shares come in rising order
    /// of servers.
    pub(crate) fn call_many<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
        &self,
        shares: impl Iterator<Item = (u32, W)>,
        sink: &mut impl ReplySink,
    ) -> Result<(), Error> {
        if self.replicas() > 1 {
            return self.call_many_replicated(shares, sink);
        }
        let reconnect_epoch = self.reconnect_epoch()?;
        // All connections come first, so that nothing is sent if a server is down.
        let pipelines: Result<Vec<_>, Error> = shares
            .map(|(server, work)| Ok(Pipeline::new(self.checkout(server, reconnect_epoch)?, work)))
            .collect();
        let mut pipelines = self.note_result(reconnect_epoch, pipelines)?;
        run_pipelines(&mut pipelines, OnFailure::StopAll, sink);
        self.note_failures(reconnect_epoch, &pipelines);
        combined_result(&pipelines).map_err(|error| self.explain_removal(error))
    }

    /// Ends the reconnect epoch if a pipeline failed because of a restore.
    pub(crate) fn note_failures<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
        &self,
        reconnect_epoch: u32,
        pipelines: &[Pipeline<'_, 'a, W>],
    ) {
        for failure in pipelines.iter().filter_map(Pipeline::failure) {
            self.note_failure(reconnect_epoch, failure);
        }
    }

    /// Ends the reconnect epoch if a call failed because of a restore.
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

    /// Replaces the error of a removed server by the one that the call gets from a client with the
    /// present list.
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

    fn note_failure(&self, reconnect_epoch: u32, error: &Error) {
        if let Error::StaleEpoch(error) = error {
            self.servers()
                .reconnect_epoch
                .end(reconnect_epoch, error.server);
        }
    }
}

/// Error of an allocation whose server is no member. A server is only removed after its allocations
/// have ended.
fn allocation_on_removed_server(server: u32) -> Error {
    let message =
        format!("the allocation was on server {server}, which has left the cluster: open it again");
    Error::Metadata {
        status: Status::NotFound,
        message,
    }
}

fn ignore_removed(error: Error) -> Result<(), Error> {
    if error.server_cause() == Cause::Removed {
        Ok(())
    } else {
        Err(error)
    }
}

/// The bytes of `data` for the part at position `at`.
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

/// Allocates `len` zero bytes. Returns [`Error::TooLarge`] if this machine has too little memory.
pub(crate) fn zeros(len: u64) -> Result<Vec<u8>, Error> {
    let too_large = Error::TooLarge {
        len,
        max: isize::MAX as u64,
    };
    let Ok(len) = usize::try_from(len) else {
        return Err(too_large);
    };
    // The allocation below gets memory that the system has zeroed, but aborts the process if there
    // is none. So try first.
    if Vec::<u8>::new().try_reserve_exact(len).is_err() {
        return Err(too_large);
    }
    Ok(vec![0; len])
}

fn u64_of(body: &[u8]) -> u64 {
    u64::from_le_bytes(
        body.try_into()
            .expect("the length of the reply was checked"),
    )
}

fn u32_of(body: &[u8]) -> u32 {
    u32::from_le_bytes(
        body.try_into()
            .expect("the length of the reply was checked"),
    )
}
