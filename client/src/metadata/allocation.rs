//! Allocating, freeing and resizing memory.

use std::time::{Duration, Instant};

use mcomp_wire::control::AwaitApplied;
use mcomp_wire::meta::{Allocation, AllocationSpec, Command, Fence, Publication, Replaces};
use mcomp_wire::{Kind, Status, control, limits};

use super::{Session, TIMEOUT};
use crate::cluster::immutable;
use crate::handle::{Handle, is_immutable};
use crate::layout::Located;
use crate::{Cause, Cluster, Error, Outcome};

/// Time in which a server must make allocated memory ready before the allocation avoids the server.
/// Zeroing has its own time.
const SERVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for the home server of replicated memory, because another replica can do it.
const HOME_TIMEOUT: Duration = Duration::from_millis(300);
/// Minimum speed of zeroing, also if the zeros go to other replicas over a slow network.
pub(super) const ZEROED_PER_SECOND: u64 = 32 << 20;

/// Maximum size of an encoded [`Command::Publish`]. The rest of a control body is for the other
/// fields of its request.
const MAX_PUBLISH_BYTES: usize = limits::MAX_CONTROL - 128;

/// Time for which a call waits for a server that is slow to make memory ready.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadyTimeout {
    /// [`SERVER_TIMEOUT`], because the call can use another server.
    Short,
    /// [`Options::timeout`](crate::Options::timeout), and the [time for dead
    /// pagers](Cluster::revocation_time).
    Full,
}

impl Session {
    /// Allocates memory, which contains zeros. It exists until any session frees it, or until its
    /// lease ends.
    ///
    /// Avoids servers that do not reply, if others have space. Otherwise fails with
    /// [`Error::Unavailable`] or [`Error::Timeout`], and allocates nothing.
    ///
    /// [`AllocationSpec::parts`] are a demand, so no other server is tried. The call fails with
    /// [`Status::Full`] if one of their servers has no room, and with [`Status::Invalid`] if one
    /// does not exist.
    pub fn allocate(&self, spec: AllocationSpec) -> Result<Allocation, Error> {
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

    fn allocate_anywhere(&self, mut spec: AllocationSpec) -> Result<Allocation, Error> {
        let mut ready_timeout = ReadyTimeout::Short;
        let mut slow = Vec::new();
        loop {
            let result = self.allocation_command(Command::Allocate(spec.clone()));
            let is_full = matches!(
                result,
                Err(Error::Metadata {
                    status: Status::Full,
                    ..
                })
            );
            if is_full && ready_timeout == ReadyTimeout::Short && !slow.is_empty() {
                spec.avoid.retain(|server| !slow.contains(server));
                ready_timeout = ReadyTimeout::Full;
                continue;
            }
            if is_full && let Some(&last) = spec.avoid.last() {
                let message = "it does not reply, and no other server has space for the allocation";
                return Err(self.cluster().pool(last).label().unavailable(message));
            }
            let mut allocation = result?;
            let Err((server, error)) = self.cluster().await_memory(&mut allocation, ready_timeout)
            else {
                return Ok(allocation);
            };
            let error = self.undo_allocation(&allocation, server, error)?;
            if matches!(error, Error::Timeout(_)) {
                slow.push(server);
            }
            match error {
                Error::Unavailable(_) | Error::Timeout(_) if !spec.avoid.contains(&server) => {
                    spec.avoid.push(server)
                }
                error => return Err(error),
            }
        }
    }

    /// Frees a new allocation whose memory `server` has not made ready, and returns the `error` of
    /// that server. Fails with an unknown outcome if the allocation may remain.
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
            (Err(_), Ok(pool)) => Err(pool.label().partly_done(error)),
            _ => Ok(error),
        }
    }

    /// Gives a name and labels to an allocation of this session. From then on it belongs to the
    /// cluster.
    ///
    /// Allocate without a name, write the contents, and then publish them: other programs find all
    /// of them or none. An allocation that has the name already is freed at the same instant, if
    /// `replaces` allows that.
    ///
    /// # Errors
    ///
    /// - [`Status::Exists`]: the name belongs to an allocation that `replaces` does not allow.
    /// - [`Status::NotFound`]: the name is free though `replaces` gives a generation, or
    ///   `allocation` has ended.
    /// - [`Status::Fenced`]: the name belongs to leased memory, or a later allocation has the
    ///   address of `allocation`.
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
        // The memory stays ready, unless it has grown meanwhile.
        if published.size == allocation.size {
            published.ready_at = allocation.ready_at;
        }
        Ok(published)
    }

    /// Like [`Session::publish`] for several allocations. All get their names at one instant, or
    /// none does.
    ///
    /// # Errors
    ///
    /// The errors of [`Session::check_publications`] and of [`Session::publish`].
    pub fn publish_all(&self, publications: Vec<Publication>) -> Result<(), Error> {
        Session::check_publications(&publications)?;
        self.command(Command::Publish(publications)).map(drop)
    }

    /// Checks that a list fits into one command. Addresses and generations do not matter, so a
    /// program can call this before it allocates.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`]: the list needs more than about 64 KiB. A name needs its bytes, those of its labels, and about 25 more.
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
             {MAX_PUBLISH_BYTES}: publish fewer names at a time",
            publications.len()
        )))
    }

    /// Gives the name `to` to the allocation that is named `from`. Its handles, mappings, labels
    /// and lifetime continue.
    ///
    /// Another allocation with the name `to` is freed at the same instant.
    pub fn rename(&self, from: &str, to: &str) -> Result<Allocation, Error> {
        let command = Command::Rename {
            from: from.to_owned(),
            to: to.to_owned(),
        };
        self.allocation_command(command)
    }

    /// Like [`Session::free`], for the allocation that has the name when the command is executed.
    pub fn free_named(&self, name: &str) -> Result<u64, Error> {
        self.free_command(Command::FreeNamed {
            name: name.to_owned(),
        })
        .map(|(_, bytes)| bytes)
    }

    /// Frees the allocation that begins at `addr`, and returns its requested size in bytes.
    ///
    /// Programs that map the allocation keep its memory until they unmap it.
    ///
    /// With a `generation`, frees only the allocation with that generation, and not a later one at
    /// the same address.
    pub fn free(&self, addr: u64, generation: Option<u64>) -> Result<u64, Error> {
        self.free_command(Command::Free { addr, generation })
            .map(|(_, bytes)| bytes)
    }

    /// Changes the size of the allocation that begins at `addr` to `size` bytes. `generation` is as
    /// in [`Session::free`].
    ///
    /// If there is no space behind the allocation, it moves with its contents, name and lease:
    /// check the returned address. Handles fail after a move, and after the allocation has shrunk.
    /// Writes by others during the move may be lost. New bytes are zero, unless a program has
    /// written behind the end of the allocation. An allocation that a program maps neither moves
    /// nor shrinks: that fails with [`Status::Locked`]. The size of a split allocation is fixed: a
    /// change fails with [`Status::Invalid`]. So is that of an [immutable](crate::IMMUTABLE) one,
    /// with [`Error::Usage`].
    pub fn resize(
        &self,
        addr: u64,
        size: u64,
        generation: Option<u64>,
    ) -> Result<Allocation, Error> {
        let old = self.cluster().peek_allocation_at(addr)?;
        if let Some(old) = old
            && is_identified_by(&old, addr, generation)
            && is_immutable(&old)
        {
            return Err(immutable(&old));
        }
        match self.allocation_command(Command::Resize {
            addr,
            size,
            generation,
        }) {
            Ok(allocation) => self.cluster().await_ready(allocation),
            Err(Error::Metadata {
                status: Status::Full,
                ..
            }) => self.move_allocation(addr, size, generation),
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
        // The servers replace only an allocation that is older than the new one. So an allocation
        // that another program gets at `addr` meanwhile is safe.
        let new = self.allocate(AllocationSpec {
            size,
            ..AllocationSpec::default()
        })?;
        let replaced = self.copy_and_replace(addr, generation, &new);
        // With an unknown outcome the new allocation may have replaced the old one and hold the
        // only copy, so it stays.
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
        let missing = || Error::Metadata {
            status: Status::NotFound,
            message: format!("nothing is allocated at {addr}"),
        };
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
    /// Returns a handle whose requests carry the fencing token of a lease or a lock.
    ///
    /// Its writes fail with [`Status::Fenced`] after the lease or the lock has ended. Its reads are
    /// final: no write of an earlier holder can change the memory afterwards, however late it
    /// arrives. For that, all requests go to the servers, also on the same machine.
    ///
    /// After a lock is lost, its old holder can still write to a block until the next holder has
    /// used that block with its token.
    pub fn fenced(&self, fence: Fence) -> Cluster {
        self.with_fence(Some(fence))
    }

    /// Like [`Cluster::await_memory`], after a command that has already changed the allocation.
    pub(super) fn await_ready(&self, mut allocation: Allocation) -> Result<Allocation, Error> {
        let Err((server, error)) = self.await_memory(&mut allocation, ReadyTimeout::Full) else {
            return Ok(allocation);
        };
        match self.listed_pool(server) {
            Ok(pool) => Err(pool.label().partly_done(error)),
            Err(_) => Err(error),
        }
    }

    /// Waits until every server of an allocation has made its memory ready, and notes that in the
    /// allocation. Returns the server that failed.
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
        for server in servers {
            self.await_server(allocation, server, ready_timeout)
                .map_err(|error| (server, error))?;
        }
        // After a failure, the first call of a handle repeats both steps and returns the error.
        if self.confirm_zeroing(allocation).is_ok() {
            allocation.ready_at = 0;
        }
        Ok(())
    }

    /// Waits until a range of a handle is ready. The other servers of its allocation may be down.
    #[cold]
    pub(crate) fn await_range(&self, handle: &Handle, range: Located<'_>) -> Result<(), Error> {
        for part in range.pieces(self.k()) {
            if handle.is_ready_on(part.server) {
                continue;
            }
            self.await_server(handle.allocation(), part.server, ReadyTimeout::Full)?;
            self.confirm_zeroing(handle.allocation())?;
            handle.set_ready_on(part.server);
        }
        Ok(())
    }

    /// Checks that replicated memory still has its allocation after AWAIT.
    ///
    /// A server that knows of the allocation's end may reply to AWAIT without zeroing it. A late
    /// replica would then accept the generation, and return the bytes of the previous owner.
    fn confirm_zeroing(&self, allocation: &Allocation) -> Result<(), Error> {
        let Allocation {
            addr, generation, ..
        } = *allocation;
        if self.replicas() == 1 {
            return Ok(());
        }
        if let Some(found) = self.peek_allocation_at(addr)?
            && found.generation == generation
        {
            return Ok(());
        }
        let message = format!(
            "the allocation at {addr} was freed, replaced, moved or shrunk after its lookup: open \
             it again"
        );
        Err(Error::Metadata {
            status: Status::NotFound,
            message,
        })
    }

    /// Waits until the memory of one home server is ready. With replicas, another server can
    /// replace one that does not reply.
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
        let zeroing = Duration::from_secs(allocation.capacity.min(self.k()) / ZEROED_PER_SECOND);
        let ask = |index| {
            self.await_applied(
                server,
                AwaitApplied { index, home: None },
                timeout + zeroing,
            )
        };
        // Threads share requests only for small allocations, so that none waits for the long
        // zeroing of another.
        let single_flight = &self.metadata_pool().ready[server as usize];
        let ready = if zeroing.is_zero() {
            single_flight.wait(index, self.cancellation(), ask)
        } else {
            ask(index)
        };
        if ready.is_err() && self.await_other_replica(allocation, server, index) {
            self.pool(server).health().record_failure();
            return Ok(());
        }
        let left = (self.pool(server).timeout() + zeroing).saturating_sub(began.elapsed());
        match ready {
            // A server that cannot be reached has had its time.
            Err(Error::Timeout(_)) if ready_timeout == ReadyTimeout::Full => {
                self.await_revocations(server, index, left)
            }
            ready => ready,
        }
    }

    /// Like [`Cluster::await_applied`]. The time for which the server may wait for dead pagers is
    /// added to `timeout`.
    pub(super) fn await_revocations(
        &self,
        server: u32,
        index: u64,
        timeout: Duration,
    ) -> Result<(), Error> {
        let began = Instant::now();
        // After an error, AWAIT finds the same one.
        let revocation = self
            .revocation_time_within(server, timeout)
            .unwrap_or_default();
        let left = (timeout + revocation).saturating_sub(began.elapsed());
        self.await_applied(server, AwaitApplied { index, home: None }, left)
    }

    /// Waits briefly until `servers` have applied the entry at `index`, which has ended allocations
    /// there.
    ///
    /// A silent server is no error. It only serves old handles their own bytes, because the next
    /// owner waits for it.
    pub(super) fn await_end(&self, servers: &[u32], index: u64) {
        let body = control::encode(&AwaitApplied { index, home: None });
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

    fn short_timeout(&self, server: u32) -> Duration {
        let max = if self.replicas() > 1 {
            HOME_TIMEOUT
        } else {
            SERVER_TIMEOUT
        };
        max.min(self.pool(server).timeout())
    }

    /// Waits until another replica has made the memory of `home` ready. Returns false if none does.
    fn await_other_replica(&self, allocation: &Allocation, home: u32, index: u64) -> bool {
        let zeroing = Duration::from_secs(allocation.capacity.min(self.k()) / ZEROED_PER_SECOND);
        let request = AwaitApplied {
            index,
            home: Some(home),
        };
        let Ok(replicas) = self.replicas_to_try(home) else {
            return false;
        };
        let timeout = SERVER_TIMEOUT + zeroing;
        for server in replicas {
            if server != home && self.await_applied(server, request.clone(), timeout).is_ok() {
                return true;
            }
        }
        false
    }

    /// Waits until a server has applied a log entry to its memory.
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
            let timeout = TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
            match self.call_outside_pool(server, Kind::Await, &body, timeout) {
                // The time of the server begins after its move.
                Err(error)
                    if error.server_cause() == Cause::Moving
                        && began.elapsed() < self.pool(server).timeout() =>
                {
                    self.cancellation().sleep(Duration::from_millis(10))?;
                    deadline = deadline.max(Instant::now() + SERVER_TIMEOUT);
                }
                Err(Error::Unavailable(_) | Error::Timeout(_)) if Instant::now() < deadline => {
                    self.cancellation().sleep(Duration::from_millis(20))?;
                }
                result => return result,
            }
        }
    }
}

/// Whether an allocation begins at `addr`, and has the generation if one is given.
fn is_identified_by(allocation: &Allocation, addr: u64, generation: Option<u64>) -> bool {
    allocation.addr == addr && generation.is_none_or(|meant| allocation.generation == meant)
}
