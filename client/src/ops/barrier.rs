//! A reusable barrier whose whole state is one 8-byte counter in the cluster's memory.
//!
//! The counter holds the total number of arrivals and is never reset. Round `r` is complete once
//! the counter reaches `r * parties`.

use std::time::{Duration, Instant};

use mcomp_net::Cancellation;
use mcomp_wire::control::Until;

use crate::transport::outage::SharedTimeout;
use crate::{Cluster, Error, Status};

/// A barrier for a fixed number of threads (*parties*), which can run on any machines. It is
/// created by [`Cluster::barrier`], and can be reused for any number of rounds.
///
/// Arriving costs two round trips: one to increment a counter, and one to wait for the other
/// parties. The last party to arrive doesn't wait. A party that dies after arriving still counts
/// for that round.
///
/// The counter is ordinary memory, so snapshots include it. In contrast,
/// [`Session::barrier`](crate::Session::barrier) needs no memory, but writes each arrival to the
/// servers' disks.
#[derive(Clone, Debug)]
pub struct Barrier {
    cluster: Cluster,
    home: u32,
    addr: u64,
    parties: u64,
}

impl Cluster {
    /// Returns a barrier that keeps its counter in the 8 bytes at `addr`. These bytes must be
    /// aligned, and zero before the barrier is first used. All callers must pass the same number of
    /// `parties`.
    pub fn barrier(&self, addr: u64, parties: u32) -> Result<Barrier, Error> {
        if parties == 0 {
            return Err(Error::Usage(
                "a barrier for 0 parties never opens: use at least 1".to_owned(),
            ));
        }
        Ok(Barrier {
            cluster: self.clone(),
            home: self.locate_atomic(addr, 8)?.server,
            addr,
            parties: parties.into(),
        })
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
        let cluster = self.cluster.pin_epoch()?;
        let _timeout = SharedTimeout::begin();
        let began = Instant::now();
        let label = cluster.pool(self.home).label();
        let count = cluster.fetch_add(self.addr, 1)?.wrapping_add(1);
        let round = count.div_ceil(self.parties);
        let full = round.saturating_mul(self.parties);
        if count >= full {
            return Ok(round);
        }
        let left = timeout.saturating_sub(began.elapsed());
        let (count, error) = match cluster.wait_until(self.addr, Until::AtLeast(full), left) {
            Ok(count) if count >= full => return Ok(round),
            Ok(count) => {
                let missing = full - count;
                let Barrier { addr, parties, .. } = self;
                let message = format!(
                    "{missing} of {parties} parties did not reach the barrier at {addr} in \
                     {timeout:?}"
                );
                (count, label.timeout(message))
            }
            Err(error) => (count, error),
        };
        match self.withdraw(&cluster, count, full) {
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

    /// Withdraws our arrival by decrementing the counter, whose last known value is `count`.
    /// Returns `false` if the counter reaches `full` first, which means that the round has
    /// completed after all.
    fn withdraw(&self, cluster: &Cluster, mut count: u64, full: u64) -> Result<bool, Error> {
        // The wait might have failed because it was cancelled. Don't let that cancel this cleanup
        // before it has started.
        Cancellation::reset_thread();
        while count < full {
            let exchanged = cluster.compare_exchange(self.addr, count, count.saturating_sub(1))?;
            if exchanged.swapped {
                return Ok(true);
            }
            count = exchanged.previous;
        }
        Ok(false)
    }
}
