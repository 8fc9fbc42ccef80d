//! A barrier in one word of the memory.
//!
//! The word counts all arrivals. Round `r` is over when the count has reached `r * parties`.

use std::time::{Duration, Instant};

use mcomp_net::Cancellation;
use mcomp_wire::control::Until;

use crate::{Cluster, Error, Status};

/// Meeting point of a fixed number of threads on any machines; made by [`Cluster::barrier`]. It
/// serves any number of rounds.
///
/// An arrival costs two round trips, an addition and a wait, and the last one only the addition.
/// Snapshots contain the state. A party that dies after its arrival still counts for that round.
/// [`Session::barrier`](crate::Session::barrier) needs no memory, and writes each arrival to the
/// disks.
#[derive(Clone, Debug)]
pub struct Barrier {
    cluster: Cluster,
    home: u32,
    addr: u64,
    parties: u64,
}

impl Cluster {
    /// Returns the barrier in the 8 bytes at `addr`, which are zero before its first use. All
    /// callers give the same `parties`.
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
    /// Waits until all parties have arrived. Returns the number of the round, from 1.
    ///
    /// # Errors
    ///
    /// [`Error::Timeout`] after `timeout`. A failed call takes its arrival back, so it can be
    /// repeated. If that fails too, the outcome is unknown.
    pub fn wait(&self, timeout: Duration) -> Result<u64, Error> {
        let cluster = self.cluster.pin_epoch()?;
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
            // The arrival is gone with the old memory.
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

    /// Takes one arrival back. Returns false if the count has become `full` first.
    fn withdraw(&self, cluster: &Cluster, mut count: u64, full: u64) -> Result<bool, Error> {
        Cancellation::begin_anew();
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
