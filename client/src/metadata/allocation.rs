//! Allocating, naming, resizing and freeing memory.
//!
//! An allocation exists as soon as its command is committed to the metadata log, but its memory
//! isn't *ready* until each of its servers has applied that log entry and zeroed the bytes. We wait
//! for that with an AWAIT request to each server. If a server is too slow, [`Session::allocate`]
//! frees the allocation again and retries on other servers. A server that takes its memory on
//! demand also reserves it for that request, which can fail (see the module `shortage`).
//!
//! A job with thousands of workers looks up the same array for every task, long after it has become
//! ready. So a process first asks all servers at once, on the connections that its reads and writes
//! use anyway, and remembers their replies as [`ReadyPart`]s. We never cache the lookup itself, so
//! we still notice when an allocation is freed or replaced.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_wire::control::AwaitApplied;
use mcomp_wire::meta::{
    Allocation, AllocationSpec, Command, Fence, Publication, Query, Replaces, is_ephemeral, lock_id,
};
use mcomp_wire::timeouts::{METADATA_REPLY_TIMEOUT, Timeout};
use mcomp_wire::{Kind, Status, control, limits};

use super::shortage::is_full;
use super::{Lock, MIN_TIMEOUT, Session};
use crate::cluster::immutable;
use crate::handle::{Handle, is_immutable};
use crate::layout::Located;
use crate::transport::metadata_pool::ReadyPart;
use crate::{Cause, Cluster, Error, Outcome};

/// How long we wait for a server to apply the log entry of a new allocation before we allocate
/// elsewhere. The time for zeroing the memory is added to this.
const SERVER_TIMEOUT: Timeout = Timeout::from_secs(1);
/// Replaces [`SERVER_TIMEOUT`] for replicated memory. It is shorter because another replica can
/// zero the memory if the home server is slow.
const HOME_TIMEOUT: Timeout = Timeout::from_millis(300);
/// The slowest zeroing speed that our timeouts allow for, in bytes per second. It covers a Paxos
/// round for each block over a slow network.
pub(crate) const ZEROED_PER_SECOND: u64 = 32 << 20;
/// The most time that we add for zeroing. It only has to last until the server first reports
/// progress, because each report restarts the timeout.
const MAX_ZEROING_TIME: Duration = Duration::from_secs(10);

/// Maximum encoded size of a [`Command::Publish`]. It leaves room in the control message for the
/// request's other fields.
const MAX_PUBLISH_BYTES: usize = limits::MAX_CONTROL - 128;

/// The smallest value, in bytes, whose creators take turns. The lock costs two more entries in the
/// Raft log, which would double the time for storing a smaller value.
const MIN_LOCKED_BYTES: u64 = 64 << 10;
/// How long a creator waits for its turn before it looks up the name again. That lookup ends the
/// wait if the name has appeared or the cluster is down.
const CREATION_WAIT: Duration = Duration::from_secs(2);

/// How long to wait for a server to zero a new allocation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadyTimeout {
    /// Wait only briefly ([`SERVER_TIMEOUT`] or [`HOME_TIMEOUT`], plus the time for zeroing),
    /// because we can still allocate on another server.
    Short,
    /// Wait for [`Options::timeout`](crate::Options::timeout), plus the time that the server needs
    /// to revoke the memory from dead pagers.
    Full,
    /// Like `Full`, but give up as soon as the server turns out to be down.
    WhileUp,
}

/// Why we can't tell that an allocation's memory is ready.
pub(super) enum NotReady {
    /// The server with this ID didn't report that it has applied the allocation's log entry.
    Server(u32, Error),
    /// All servers have applied the entry, but they might have [skipped the
    /// zeroing](Cluster::confirm_zeroing).
    Unconfirmed(Error),
}

impl From<NotReady> for Error {
    fn from(not_ready: NotReady) -> Error {
        let (NotReady::Server(_, error) | NotReady::Unconfirmed(error)) = not_ready;
        error
    }
}

impl Session {
    /// Allocates zeroed memory. The allocation exists until some session frees it or its lease
    /// expires. With the label [`EPHEMERAL`](crate::EPHEMERAL), it is also freed when this
    /// session closes or expires.
    ///
    /// If a server doesn't reply, the allocation is placed on other servers. If those have no
    /// space, the call fails with [`Error::Unavailable`] or [`Error::Timeout`] and allocates
    /// nothing.
    ///
    /// If [`AllocationSpec::parts`] names servers, no others are tried. The call then fails with
    /// [`Status::Full`] if one of them has no space, and with [`Status::Invalid`] if one of them
    /// doesn't exist. With [`AllocationSpec::flexible`], any other free memory is used instead of a
    /// full server. A size above that of the whole cluster fails with [`Status::ExceedsCluster`].
    ///
    /// In a cluster that takes its memory on demand, all of this goes by the free memory of the
    /// servers' machines.
    pub fn allocate(&self, spec: AllocationSpec) -> Result<Allocation, Error> {
        if self.cluster().is_on_demand() {
            self.allocate_by_free_memory(&spec)
        } else {
            self.allocate_once(spec)
        }
    }

    pub(super) fn allocate_once(&self, spec: AllocationSpec) -> Result<Allocation, Error> {
        if spec.parts.is_empty() {
            return self.allocate_anywhere(spec);
        }
        let mut allocation = self.allocation_command(Command::Allocate(spec))?;
        let Err((server, error)) = self
            .cluster()
            .await_memory(&mut allocation, ReadyTimeout::Full)
        else {
            return Ok(allocation);
        };
        Err(self.undo_allocation(&allocation, server, error)?)
    }

    /// Allocates on any servers, avoiding those that don't zero the memory promptly. If the other
    /// servers turn out to be full, we go back to the slow ones and wait for the full timeout.
    fn allocate_anywhere(&self, mut spec: AllocationSpec) -> Result<Allocation, Error> {
        let mut ready_timeout = ReadyTimeout::Short;
        let mut slow = Vec::new();
        loop {
            let result = self.allocation_command(Command::Allocate(spec.clone()));
            let is_full = result.as_ref().is_err_and(is_full);
            if is_full && ready_timeout == ReadyTimeout::Short && !slow.is_empty() {
                spec.avoid.retain(|server| !slow.contains(server));
                ready_timeout = ReadyTimeout::Full;
                continue;
            }
            if is_full && let Some(&last) = spec.avoid.last() {
                self.cluster().check_not_lost()?;
                let message = "it does not reply, and no other server has space for the allocation";
                return Err(self.cluster().pool(last).label().unavailable(message));
            }
            let mut allocation = result?;
            let Err((server, error)) = self.cluster().await_memory(&mut allocation, ready_timeout)
            else {
                return Ok(allocation);
            };
            let error = self.undo_allocation(&allocation, server, error)?;
            if matches!(error, Error::Timeout(_)) || self.cluster().outages().waits_after(&error) {
                slow.push(server);
            }
            match error {
                Error::Unavailable(_) | Error::Timeout(_) | Error::Busy(_)
                    if !spec.avoid.contains(&server) =>
                {
                    spec.avoid.push(server)
                }
                error => return Err(error),
            }
        }
    }

    /// Frees a new allocation after `server` has failed to zero it. Returns `Ok` with that server's
    /// `error`, so that the caller can report it or try elsewhere. Returns `Err` with an unknown
    /// outcome if the allocation might still exist.
    fn undo_allocation(
        &self,
        allocation: &Allocation,
        server: u32,
        error: Error,
    ) -> Result<Error, Error> {
        let freed = self.numbered_command(match &allocation.lease {
            Some(lease) => Command::Release { lease: lease.id },
            None => Command::Free {
                addr: allocation.addr,
                generation: Some(allocation.generation),
            },
        });
        match (freed, self.cluster().listed_pool(server)) {
            // The allocation has ended with its session.
            (Err(lost), _)
                if lost.is_metadata(Status::NoSession) && is_ephemeral(&allocation.labels) =>
            {
                Err(lost)
            }
            (Err(_), Ok(pool)) => Err(pool.label().partly_done(error)),
            _ => Ok(error),
        }
    }

    /// Waits until no other program is creating a value named `name`, and returns a lock that makes
    /// later creators wait for us. Of several programs that create the same name, only one then
    /// needs the memory. If it dies or is stopped, the expiry of its session frees its ephemeral
    /// memory and passes the lock on.
    ///
    /// Returns `None` if the name exists, or if `size` says that the value has less than 64 KiB.
    /// Either way, look up the name before you allocate. Hold the lock until you have published or
    /// freed your allocation. Losing it is harmless, because [`Session::publish`] decides who wins.
    ///
    /// # Errors
    ///
    /// [`Status::Locked`] if we would have to wait, but `may_wait` is false. No error has an
    /// unknown outcome.
    #[doc(hidden)]
    pub fn lock_creation(
        &self,
        name: &str,
        size: Option<u64>,
        may_wait: bool,
    ) -> Result<Option<Lock>, Error> {
        if size.is_some_and(|size| size < MIN_LOCKED_BYTES) {
            return Ok(None);
        }
        // We hash the name, because it might already have the maximum length.
        let lock_name = format!("mcomp.create/{}", lock_id(name));
        let wait = if may_wait {
            CREATION_WAIT
        } else {
            Duration::ZERO
        };
        while self.cluster().allocation_named(name)?.is_none() {
            match self.lock(&lock_name, wait) {
                Ok(lock) => return Ok(Some(lock)),
                Err(error) if error.is_metadata(Status::Locked) && may_wait => {}
                Err(error) => return Err(error.of_unsent_request()),
            }
        }
        Ok(None)
    }

    /// Attaches a name and labels to one of this session's allocations. From then on, the
    /// allocation belongs to the cluster rather than to the session, unless the labels include
    /// [`EPHEMERAL`](crate::EPHEMERAL).
    ///
    /// To create a value atomically, allocate without a name, write the contents, and then publish.
    /// Other programs see either the complete contents or nothing. If another allocation already
    /// has the name and `replaces` permits it, that allocation is freed in the same atomic step.
    ///
    /// # Errors
    ///
    /// - [`Status::Exists`]: the name belongs to an allocation that `replaces` doesn't permit
    ///   replacing.
    /// - [`Status::NotFound`]: `replaces` expects a generation but the name is unused, or
    ///   `allocation` no longer exists.
    /// - [`Status::Fenced`]: the name belongs to leased memory, or a newer allocation now occupies
    ///   the address of `allocation`.
    pub fn publish(
        &self,
        allocation: &Allocation,
        name: &str,
        labels: Vec<(String, String)>,
        replaces: Replaces,
    ) -> Result<Allocation, Error> {
        let Allocation {
            addr, generation, ..
        } = *allocation;
        let publication = Publication {
            addr,
            generation,
            name: name.to_owned(),
            labels,
            replaces,
        };
        let mut published = self.allocation_command(Command::Publish(vec![publication]))?;
        // Publishing doesn't touch the memory, so there is no new zeroing to wait for unless the
        // allocation has grown in the meantime.
        if published.size == allocation.size {
            published.ready_at = allocation.ready_at;
        }
        Ok(published)
    }

    /// Like [`Session::publish`], but for several allocations atomically: either all of them get
    /// their names, or none does.
    ///
    /// # Errors
    ///
    /// The errors of [`Session::check_publications`] and [`Session::publish`].
    #[doc(hidden)]
    pub fn publish_all(&self, publications: Vec<Publication>) -> Result<(), Error> {
        Session::check_publications(&publications)?;
        self.command(Command::Publish(publications)).map(drop)
    }

    /// Checks that a list of publications fits into the single command that
    /// [`Session::publish_all`] sends. The result depends only on the names, the labels and what
    /// they replace, so a program can call this before it allocates anything.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the list needs more than about 64 KiB. Each entry needs the length of
    /// its name and labels, plus about 25 bytes.
    #[doc(hidden)]
    pub fn check_publications(publications: &[Publication]) -> Result<(), Error> {
        let longest = |one: &Publication| Publication {
            addr: u64::MAX,
            generation: u64::MAX,
            ..one.clone()
        };
        let bytes: usize = publications
            .iter()
            .map(|publication| control::encode(&longest(publication)).len())
            .sum();
        if bytes <= MAX_PUBLISH_BYTES {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "{} names and their labels need {bytes} bytes, but one command holds at most \
             {MAX_PUBLISH_BYTES}: store or restore fewer names at a time",
            publications.len()
        )))
    }

    /// Renames an allocation from `from` to `to`. Its handles, mappings, labels and lifetime are
    /// not affected.
    ///
    /// If another allocation is already named `to`, it is freed in the same atomic step.
    pub fn rename(&self, from: &str, to: &str) -> Result<Allocation, Error> {
        let command = Command::Rename {
            from: from.to_owned(),
            to: to.to_owned(),
        };
        self.allocation_command(command)
    }

    /// Like [`Session::free`], but frees whichever allocation has this name when the command is
    /// executed.
    pub fn free_named(&self, name: &str) -> Result<u64, Error> {
        self.free_command(Command::FreeNamed {
            name: name.to_owned(),
        })
        .map(|(_, bytes)| bytes)
    }

    /// Frees the allocation that starts at `addr`, and returns its size in bytes, without any
    /// padding.
    ///
    /// Programs that have mapped the allocation keep its memory until they unmap it.
    ///
    /// Pass the allocation's `generation` (its unique ID) to free only that particular allocation,
    /// and not a newer one that has reused the address.
    pub fn free(&self, addr: u64, generation: Option<u64>) -> Result<u64, Error> {
        self.free_command(Command::Free { addr, generation })
            .map(|(_, bytes)| bytes)
    }

    /// Resizes the allocation that starts at `addr` to `size` bytes. `generation` works as in
    /// [`Session::free`].
    ///
    /// If the allocation can't grow in place, it is moved along with its contents, name and lease,
    /// so check the returned address. Concurrent writes might be lost during a move. Existing
    /// handles stop working after the allocation has moved or shrunk. Added bytes are zero, unless
    /// a program has written past the old end.
    ///
    /// # Errors
    ///
    /// - [`Status::Locked`]: the allocation would have to move or shrink, but a program has mapped
    ///   it.
    /// - [`Status::Invalid`]: the allocation is split over several servers, so its size is fixed.
    /// - [`Error::Usage`]: the allocation is [immutable](crate::IMMUTABLE).
    pub fn resize(
        &self,
        addr: u64,
        size: u64,
        generation: Option<u64>,
    ) -> Result<Allocation, Error> {
        let old = self.cluster().query_allocation(&Query::At { addr })?;
        if let Some(old) = &old
            && is_identified_by(old, addr, generation)
            && is_immutable(old)
        {
            return Err(immutable(old));
        }
        if let Some(old) = &old
            && is_identified_by(old, addr, generation)
            && !self.cluster().has_memory_to_grow(old, size)?
        {
            return self.move_allocation(addr, size, generation);
        }
        match self.allocation_command(Command::Resize {
            addr,
            size,
            generation,
        }) {
            Ok(allocation) => self.cluster().await_ready(allocation),
            Err(error) if error.is_metadata(Status::Full) => {
                self.move_allocation(addr, size, generation)
            }
            Err(error) => Err(error),
        }
    }

    /// Allocates `size` bytes elsewhere, copies the contents, and replaces the old allocation.
    fn move_allocation(
        &self,
        addr: u64,
        size: u64,
        generation: Option<u64>,
    ) -> Result<Allocation, Error> {
        // Allocate before we look up the old allocation. The servers only replace an allocation
        // that is older than its replacement, so if another program frees and reallocates `addr`
        // during our copy, we can't clobber its allocation.
        let new = self.allocate(AllocationSpec {
            size,
            ..AllocationSpec::default()
        })?;
        let replaced = self.copy_and_replace(addr, generation, &new);
        // Clean up only after a definite failure. If the outcome is unknown, the new allocation
        // might have replaced the old one and hold the only copy of the data.
        if replaced
            .as_ref()
            .is_err_and(|error| error.outcome() == Outcome::Fail)
        {
            let _ = self.free(new.addr, Some(new.generation));
        }
        replaced
    }

    fn copy_and_replace(
        &self,
        addr: u64,
        generation: Option<u64>,
        new: &Allocation,
    ) -> Result<Allocation, Error> {
        let cluster = self.cluster();
        let missing = || Error::not_found(format!("nothing is allocated at {addr}"));
        let old = cluster
            .allocation_at(addr)?
            .filter(|old| is_identified_by(old, addr, generation))
            .ok_or_else(missing)?;
        let source = cluster.open_allocation(&old)?;
        let target = cluster.open_allocation(new)?;
        source.copy_into(0, &target, 0, old.size.min(new.size))?;
        let replaced = self.allocation_command(Command::Replace {
            from: addr,
            to: new.addr,
            generation: new.generation,
        })?;
        cluster.await_ready(replaced)
    }
}

impl Cluster {
    /// Returns a `Cluster` whose requests carry the fencing token of a lease or a lock.
    ///
    /// Its writes fail with [`Status::Fenced`] once the lease or lock has been lost. Its reads
    /// fence off earlier holders: after a read, no delayed write from an earlier holder can change
    /// that memory. To make this work, all requests go through the server, even on the same
    /// machine.
    ///
    /// For a lock, the fencing takes effect block by block: a program that has lost the lock can
    /// still write to a block until the next holder has accessed that block with its own token.
    /// Loads and stores carry no token, so [`Cluster::map`] fails with a lock's token.
    pub fn fenced(&self, fence: Fence) -> Cluster {
        self.with_fence(Some(fence))
    }

    /// Like [`Cluster::await_memory`], but for use after a command that has already taken effect. A
    /// failure therefore has an unknown outcome.
    pub(super) fn await_ready(&self, mut allocation: Allocation) -> Result<Allocation, Error> {
        let Err((server, error)) = self.await_memory(&mut allocation, ReadyTimeout::Full) else {
            return Ok(allocation);
        };
        match self.listed_pool(server) {
            Ok(pool) => Err(pool.label().partly_done(error)),
            Err(_) => Err(error),
        }
    }

    /// Waits until all of the allocation's servers have zeroed its memory, and then records that by
    /// setting `allocation.ready_at` to 0. On failure, returns the server that failed along with
    /// its error.
    pub(super) fn await_memory(
        &self,
        allocation: &mut Allocation,
        ready_timeout: ReadyTimeout,
    ) -> Result<(), (u32, Error)> {
        let servers = allocation.servers(self.k());
        self.check_listed(allocation)
            .map_err(|error| (servers[servers.len() - 1], error))?;
        if allocation.ready_at == 0 {
            return Ok(());
        }
        let confirm = || self.confirm_zeroing(allocation);
        match self.await_servers(allocation, &servers, ready_timeout, confirm) {
            Ok(()) => allocation.ready_at = 0,
            // Leave the allocation marked as not ready. The first read or write then waits and
            // tries to confirm again, and reports the error.
            Err(NotReady::Unconfirmed(_)) => {}
            Err(NotReady::Server(server, error)) => return Err((server, error)),
        }
        Ok(())
    }

    /// Waits until the servers that store `range` have zeroed their part of an open allocation. It
    /// doesn't matter if the allocation's other servers are down.
    #[cold]
    pub(crate) fn await_range(&self, handle: &Handle, range: Located<'_>) -> Result<(), Error> {
        let mut servers: Vec<u32> = range
            .pieces(self.k())
            .map(|part| part.server)
            .filter(|server| !handle.is_ready_on(*server))
            .collect();
        servers.sort_unstable();
        servers.dedup();
        let allocation = handle.allocation();
        let confirm = || self.confirm_zeroing(allocation);
        let mut awaited = servers.clone();
        while let Err(not_ready) =
            self.await_servers(allocation, &awaited, ReadyTimeout::Full, confirm)
        {
            match not_ready {
                // The part reads as zeros, and each write reserves what it touches, even from the
                // margin that large allocations leave. So a full machine still takes key tables.
                NotReady::Server(full, error) if is_full(&error) => {
                    awaited.retain(|server| *server != full)
                }
                not_ready => return Err(not_ready.into()),
            }
        }
        for server in servers {
            handle.set_ready_on(server);
        }
        Ok(())
    }

    /// Waits until `servers` have zeroed their parts of the allocation, unless this process already
    /// knows that. If we had to ask any of them, `confirm` must then check that the memory hasn't
    /// been freed, as [`Cluster::confirm_zeroing`] does.
    pub(super) fn await_servers(
        &self,
        allocation: &Allocation,
        servers: &[u32],
        ready_timeout: ReadyTimeout,
        confirm: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), NotReady> {
        let metadata_pool = self.metadata_pool();
        // Lookups keep working after a restore, even before the program has reconnected. Until
        // then, neither our pooled connections nor what we have learned through them are valid.
        let reconnect_epoch = self.reconnect_epoch().ok();
        let mut unknown = servers.to_vec();
        if let Some(epoch) = reconnect_epoch {
            unknown.retain(|&server| {
                !metadata_pool.is_ready(&ReadyPart::new(epoch, allocation, server))
            });
        }
        if unknown.is_empty() {
            return Ok(());
        }
        // A short timeout leaves no time to ask a slow server twice.
        let is_short = ready_timeout == ReadyTimeout::Short;
        let ready = match reconnect_epoch {
            Some(epoch) if !is_short => self.find_ready_parts(epoch, allocation, &unknown),
            _ => Vec::new(),
        };
        unknown.retain(|&server| ready.iter().all(|part| part.server != server));
        for server in unknown {
            self.await_server(allocation, server, ready_timeout)
                .map_err(|error| NotReady::Server(server, error))?;
            // A server is slow when thousands of workers start at once, and that is just when it
            // can't afford a second connection from each of them.
            if !is_short
                && server != metadata_pool.preferred.load(Relaxed)
                && let Some(connection) = metadata_pool.take(server)
            {
                connection.close();
            }
        }
        confirm().map_err(NotReady::Unconfirmed)?;
        metadata_pool.remember_ready(ready);
        Ok(())
    }

    /// Returns the allocation's parts on those `servers` that promptly report them as ready.
    fn find_ready_parts(
        &self,
        reconnect_epoch: u32,
        allocation: &Allocation,
        servers: &[u32],
    ) -> Vec<ReadyPart> {
        let request = AwaitApplied::within(allocation.ready_at, addresses_of(allocation));
        let ready = self.await_at_once(reconnect_epoch, &request, servers);
        let part = |server| ReadyPart::new(reconnect_epoch, allocation, server);
        ready.into_iter().map(part).collect()
    }

    /// Sends AWAIT to all `servers` at once, on the pooled connections for reads and writes, and
    /// returns those that reply promptly. We ignore all failures, because the caller then asks the
    /// remaining servers one by one, with retries.
    pub(super) fn await_at_once(
        &self,
        reconnect_epoch: u32,
        request: &AwaitApplied,
        servers: &[u32],
    ) -> Vec<u32> {
        let body = control::encode(request);
        // This time is added to the call's timeout if a server hangs, so keep it much shorter.
        let timeout = self.short_timeout(0).min(self.pool(0).timeout() / 4);
        let mut asked = Vec::new();
        for &server in servers {
            if self.replicas() > 1 && !self.is_responsive(server) {
                continue;
            }
            let mut connection = match self.pool(server).try_checkout(reconnect_epoch, timeout) {
                Ok(Some(connection)) => connection,
                Err(Error::Timeout(_)) => break,
                Ok(None) | Err(_) => continue,
            };
            if let Ok(id) = connection.send_control(Kind::Await, body.clone()) {
                asked.push((server, connection, id));
            }
        }
        let deadline = Instant::now() + timeout;
        let mut ready = Vec::new();
        for (server, mut connection, id) in asked {
            // Even if one server has used up the time, collect the replies that have arrived.
            let deadline = deadline.max(Instant::now() + MIN_TIMEOUT);
            if connection.receive(id, Kind::Await, deadline).is_ok() {
                ready.push(server);
            }
        }
        ready
    }

    /// Checks that a replicated allocation still exists, after its servers have reported that they
    /// have applied its log entry.
    ///
    /// That report normally means that the memory has been zeroed, but a server might skip the
    /// zeroing if it already knows that the allocation was freed. A lagging replica would then
    /// still accept our requests for the allocation, and return the previous owner's bytes.
    fn confirm_zeroing(&self, allocation: &Allocation) -> Result<(), Error> {
        let Allocation {
            addr, generation, ..
        } = *allocation;
        if self.replicas() == 1 {
            return Ok(());
        }
        if let Some(found) = self.query_allocation(&Query::At { addr })?
            && found.generation == generation
        {
            return Ok(());
        }
        let message = format!(
            "the allocation at {addr} was freed, replaced, moved or shrunk after its lookup: open \
             it again"
        );
        Err(Error::not_found(message))
    }

    /// Waits until the part of the allocation in `server`'s address range has been zeroed. With
    /// replication, another replica can do the zeroing if `server` doesn't reply.
    fn await_server(
        &self,
        allocation: &Allocation,
        server: u32,
        ready_timeout: ReadyTimeout,
    ) -> Result<(), Error> {
        let index = allocation.ready_at;
        if self.replicas() > 1
            && !self.is_responsive(server)
            && self.await_other_replica(allocation, server, index)
        {
            return Ok(());
        }
        let began = Instant::now();
        let timeout = self.short_timeout(server);
        let zeroing = self.zeroing_time(allocation);
        let ask = |request| self.await_applied(server, request, timeout + zeroing);
        let own = || AwaitApplied::within(index, addresses_of(allocation));
        // Threads that wait for the same server share one request, but only if their allocations
        // are small. Otherwise a thread could get stuck behind the lengthy zeroing of another
        // thread's allocation.
        let single_flight = &self.metadata_pool().ready[server as usize];
        let ready = if zeroing.is_zero() {
            match single_flight.wait(index, addresses_of(allocation), self.cancellation(), ask) {
                // It might be another thread's allocation that doesn't fit.
                Err(error) if is_full(&error) => ask(own()),
                shared => shared,
            }
        } else {
            ask(own())
        };
        // If that took longer than its timeout, the server was making progress at first, and that
        // time doesn't count.
        let stalled_since = began + began.elapsed().saturating_sub(timeout + zeroing);
        if ready.is_err() && self.await_other_replica(allocation, server, index) {
            self.pool(server).health().record_failure();
            return Ok(());
        }
        let left = (self.pool(server).timeout() + zeroing).saturating_sub(stalled_since.elapsed());
        let Err(error) = ready else {
            return Ok(());
        };
        let is_slow = matches!(error, Error::Timeout(_));
        let keeps_waiting = match ready_timeout {
            ReadyTimeout::Short => false,
            ReadyTimeout::WhileUp => is_slow,
            ReadyTimeout::Full => is_slow || self.outages().waits_after(&error),
        };
        if !keeps_waiting {
            return Err(error);
        }
        if self.replicas() > 1 && !is_slow {
            // Most replicas are away, and any of them might be the first to return.
            return self
                .outages()
                .retry(|| self.await_server(allocation, server, ReadyTimeout::WhileUp));
        }
        self.await_revocations(server, own(), left)
    }

    /// Like [`Cluster::await_applied`], but extends `timeout` by the time that the server might
    /// need to take its memory back from dead pagers (the processes that cache mapped memory on
    /// other machines).
    pub(crate) fn await_revocations(
        &self,
        server: u32,
        request: AwaitApplied,
        timeout: Duration,
    ) -> Result<(), Error> {
        let began = Instant::now();
        // We can ignore an error here, because the request below will run into it again.
        let revocation = self
            .revocation_time_within(server, timeout)
            .unwrap_or_default();
        let left = (timeout + revocation).saturating_sub(began.elapsed());
        self.await_applied(server, request, left)
    }

    /// Waits briefly until `servers` have applied the log entry at `index`, which freed allocations
    /// on them. After that, they reject requests from programs that still have those allocations
    /// open.
    ///
    /// An unresponsive server is not an error. At worst, it keeps serving a freed allocation's own
    /// bytes for a while, because the memory's next owner has to wait until the server has caught
    /// up.
    pub(super) fn await_freed(&self, servers: &[u32], index: u64) {
        let body = control::encode(&AwaitApplied::within(index, Vec::new()));
        for &server in servers.iter().filter(|server| **server < self.space().n()) {
            if self.replicas() == 1 || self.is_responsive(server) {
                let _ = self.call_outside_pool::<()>(
                    server,
                    Kind::Await,
                    &body,
                    self.short_timeout(server),
                );
            }
        }
    }

    /// Returns the time that we add to a timeout for a server to zero its part of `allocation`.
    fn zeroing_time(&self, allocation: &Allocation) -> Duration {
        let bytes = allocation.capacity.min(self.k());
        Duration::from_secs(bytes / ZEROED_PER_SECOND).min(MAX_ZEROING_TIME)
    }

    pub(super) fn short_timeout(&self, server: u32) -> Duration {
        let max = if self.replicas() > 1 {
            HOME_TIMEOUT.get()
        } else {
            SERVER_TIMEOUT.get()
        };
        max.min(self.pool(server).timeout())
    }

    /// Asks the other replicas to zero the allocation's memory in place of its `home` server.
    /// Returns whether one of them succeeded.
    fn await_other_replica(&self, allocation: &Allocation, home: u32, index: u64) -> bool {
        let zeroing = self.zeroing_time(allocation);
        let request = AwaitApplied {
            home: Some(home),
            ..AwaitApplied::within(index, addresses_of(allocation))
        };
        let Ok(replicas) = self.replicas_to_try(home) else {
            return false;
        };
        let timeout = SERVER_TIMEOUT.get() + zeroing;
        for server in replicas {
            if server != home && self.await_applied(server, request.clone(), timeout).is_ok() {
                return true;
            }
        }
        false
    }

    /// Waits until a server has applied a metadata log entry to its memory, retrying until it has
    /// made no progress for `timeout`.
    pub(super) fn await_applied(
        &self,
        server: u32,
        request: AwaitApplied,
        timeout: Duration,
    ) -> Result<(), Error> {
        let body = control::encode(&request);
        let began = Instant::now();
        let mut deadline = began + timeout;
        loop {
            let reply_timeout = METADATA_REPLY_TIMEOUT
                .get()
                .min(deadline.saturating_duration_since(Instant::now()));
            match self.call_outside_pool(server, Kind::Await, &body, reply_timeout) {
                // The server is zeroing our memory, or other memory that has to come first.
                Err(error) if error.is_metadata(Status::Busy) => {
                    // On demand, it is normal that a large allocation takes a while.
                    if !self.is_on_demand() {
                        let reason = format_args!("server {server} is zeroing new memory");
                        self.outages().report(began.elapsed(), &reason);
                    }
                    deadline = Instant::now() + timeout;
                }
                // The server is moving to another machine. Extend the deadline, so that the move
                // doesn't count against its time.
                Err(error)
                    if error.server_cause() == Cause::Moving
                        && began.elapsed() < self.pool(server).timeout() =>
                {
                    self.cancellation().sleep(Duration::from_millis(10))?;
                    deadline = deadline.max(Instant::now() + SERVER_TIMEOUT.get());
                }
                Err(error) if self.outages().has_cluster_ended() => return Err(error),
                Err(error) if error.is_transient() && Instant::now() < deadline => {
                    self.outages().report(began.elapsed(), &error);
                    self.cancellation().sleep(Duration::from_millis(20))?;
                }
                result => return result,
            }
        }
    }
}

/// Returns the address ranges that the allocation reserves.
fn addresses_of(allocation: &Allocation) -> Vec<Range<u64>> {
    let ranges = allocation.reserved_ranges();
    ranges
        .map(|(addr, len)| addr..addr.saturating_add(len))
        .collect()
}

/// Whether the allocation starts at `addr` and, if `generation` is specified, has that generation
/// (its unique ID).
fn is_identified_by(allocation: &Allocation, addr: u64, generation: Option<u64>) -> bool {
    allocation.addr == addr && generation.is_none_or(|meant| allocation.generation == meant)
}
