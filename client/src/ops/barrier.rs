//! A reusable barrier whose whole state is one 8-byte counter in the cluster's memory.
//!
//! The counter's low bits hold the total number of arrivals, so round `r` is complete once they
//! reach `r * parties`. Its high bits are a *tag* of the memory in which those parties arrived. We
//! derive it from the allocation's generation, which changes with every kind of restore.
//!
//! A snapshot can contain arrivals of parties that no longer wait. So a party that finds another
//! tag first *adopts* the counter: it stores the present tag, and drops the unfinished round. No
//! present tag is 0, so the same happens to a counter that is zero, or was saved without a tag.

use std::time::{Duration, Instant};

use mcomp_net::Cancellation;
use mcomp_wire::control::Until;

use crate::transport::outage::SharedTimeout;
use crate::transport::pool::Pool;
use crate::{Cluster, Error, Status};

/// The number of a counter's bits that hold arrivals: enough for years of 100,000 per second.
const ARRIVAL_BITS: u32 = 44;
const ARRIVALS: u64 = (1 << ARRIVAL_BITS) - 1;
/// The number of tags. Two generations share a tag only if they differ by a multiple of this.
const TAGS: u64 = u64::MAX >> ARRIVAL_BITS;

/// A barrier for a fixed number of threads (*parties*), which can run on any machines. It is
/// created by [`Cluster::barrier`], and can be reused for any number of rounds.
///
/// Arriving costs two round trips: one to increment a counter, and one to wait for the other
/// parties. The last party to arrive doesn't wait. A party that dies after arriving still counts
/// for that round.
///
/// The counter is ordinary memory, so snapshots include it. After a restore, the round numbers
/// continue, but the parties that were waiting no longer count. In contrast,
/// [`Session::barrier`](crate::Session::barrier) needs no memory, but writes each arrival to the
/// servers' disks.
#[derive(Clone, Debug)]
pub struct Barrier {
    cluster: Cluster,
    home: u32,
    addr: u64,
    parties: u64,
    /// The present tag, in its place in the counter.
    tag: u64,
}

impl Cluster {
    /// Returns a barrier that keeps its counter in the 8 bytes at `addr`. These bytes must be
    /// aligned, and zero before the barrier is first used. All callers must pass the same number of
    /// `parties`. The counter's value is opaque, and writing zero resets it.
    ///
    /// This reads the counter, unless a [handle](Cluster::open) has recently done so. Without a
    /// handle, it also looks up the allocation at `addr`. After a restore, call it again.
    pub fn barrier(&self, addr: u64, parties: u32) -> Result<Barrier, Error> {
        if parties == 0 {
            return Err(Error::Usage(
                "a barrier for 0 parties never opens: use at least 1".to_owned(),
            ));
        }
        let cluster = self.pin_epoch()?;
        let _timeout = SharedTimeout::begin();
        let home = cluster.locate_atomic(addr, 8)?.server;
        let tag = (1 + cluster.generation_at(addr, home)? % TAGS) << ARRIVAL_BITS;
        let barrier = Barrier {
            cluster,
            home,
            addr,
            parties: parties.into(),
            tag,
        };
        // We must adopt a restored counter before anyone adds to it. New arrivals could otherwise
        // complete its unfinished round, and we would skip that round's number.
        if !self.handle().is_some_and(|own| own.has_barrier_at(addr)) {
            let counter = barrier.cluster.read_word(addr)?;
            barrier.adopt(counter, counter)?;
            if let Some(handle) = self.handle() {
                handle.remember_barrier_at(addr);
            }
        }
        Ok(barrier)
    }

    /// Returns the generation of the allocation at `addr`. For unallocated memory, we substitute
    /// another number that changes with each restore, even into a new cluster.
    fn generation_at(&self, addr: u64, home: u32) -> Result<u64, Error> {
        if let Some(allocation) = self.allocation() {
            return Ok(allocation.generation);
        }
        if let Some(allocation) = self.allocation_at(addr)? {
            return Ok(allocation.generation);
        }
        // We learn the restore epoch from whichever replica answers a read.
        self.read_word(addr)?;
        let pools = self.replicas_of(home)?.map(|server| self.pool(server));
        let epoch = pools.filter_map(Pool::restore_epoch).max();
        let epoch = epoch.ok_or(Error::Reconnected)?;
        Ok(self.cluster_id()?.unwrap_or(0).wrapping_add(epoch))
    }
}

impl Barrier {
    /// Blocks until all parties have arrived, and returns the round number. The first round is 1.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Timeout`] if some parties haven't arrived within `timeout`. A failed wait
    /// withdraws its arrival, so it is safe to call this method again. If the withdrawal fails too,
    /// the error's outcome is unknown.
    pub fn wait(&self, timeout: Duration) -> Result<u64, Error> {
        let cluster = &self.cluster;
        let _timeout = SharedTimeout::begin();
        let began = Instant::now();
        let label = cluster.pool(self.home).label();
        let counter = self.arrive()?;
        let round = (counter & ARRIVALS).div_ceil(self.parties);
        let full = self.tag.saturating_add(round * self.parties);
        if counter >= full {
            return Ok(round);
        }
        let left = timeout.saturating_sub(began.elapsed());
        let Barrier { addr, parties, .. } = self;
        let (counter, error) = match cluster.wait_until(*addr, Until::AtLeast(full), left) {
            Ok(counter) if !self.has_tag(counter) => {
                return Err(Error::Usage(format!(
                    "the barrier at {addr} was overwritten with {counter} during a wait: reset it \
                     only while no party waits"
                )));
            }
            Ok(counter) if counter >= full => return Ok(round),
            Ok(counter) => {
                let missing = full - counter;
                let message = format!(
                    "{missing} of {parties} parties did not reach the barrier at {addr} in \
                     {timeout:?}"
                );
                (counter, label.timeout(message))
            }
            Err(error) => (counter, error),
        };
        match self.withdraw(counter, full) {
            Ok(true) => Err(error),
            Ok(false) => Ok(round),
            // The counter's memory has been restored or freed, so there is no arrival left to
            // withdraw.
            Err(
                gone @ (Error::StaleEpoch(_)
                | Error::Metadata {
                    status: Status::NotFound,
                    ..
                }),
            ) => Err(gone),
            Err(_) => Err(error.into_unknown(label)),
        }
    }

    /// Counts our arrival, and returns the counter's new value.
    fn arrive(&self) -> Result<u64, Error> {
        loop {
            let previous = self.cluster.fetch_add(self.addr, 1)?;
            let counter = previous.wrapping_add(1);
            if self.has_tag(counter) {
                return Ok(counter);
            }
            // The counter has been reset. Adopting it drops our addition, so we arrive again.
            self.adopt(previous, counter)?;
        }
    }

    /// Gives the counter our tag and the finished rounds of its value `found`, unless another party
    /// has already adopted it. `counter` is its last known value.
    fn adopt(&self, found: u64, mut counter: u64) -> Result<(), Error> {
        // The round numbers wrap around if the counter has no room for another round.
        let rounds = (found & ARRIVALS) / self.parties % (ARRIVALS / self.parties);
        let adopted = self.tag | (rounds * self.parties);
        while !self.has_tag(counter) {
            let exchanged = self.cluster.compare_exchange(self.addr, counter, adopted);
            // Whatever the outcome is, we haven't arrived.
            let exchanged = exchanged.map_err(Error::of_unsent_request)?;
            if exchanged.swapped {
                break;
            }
            counter = exchanged.previous;
        }
        Ok(())
    }

    /// Withdraws our arrival by decrementing the counter, whose last known value is `counter`.
    /// Returns `false` if the counter reaches `full` first, which means that the round has
    /// completed after all.
    fn withdraw(&self, mut counter: u64, full: u64) -> Result<bool, Error> {
        // The wait might have failed because it was cancelled. Don't let that cancel this cleanup
        // before it has started.
        Cancellation::reset_thread();
        // A reset has already removed our arrival.
        while self.has_tag(counter) && counter != self.tag {
            if counter >= full {
                return Ok(false);
            }
            let cluster = &self.cluster;
            let exchanged = cluster.compare_exchange(self.addr, counter, counter - 1)?;
            if exchanged.swapped {
                break;
            }
            counter = exchanged.previous;
        }
        Ok(true)
    }

    fn has_tag(&self, counter: u64) -> bool {
        (counter & !ARRIVALS) == self.tag
    }
}
