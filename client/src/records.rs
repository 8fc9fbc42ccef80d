//! One version of the client's server list, as an immutable value.
//!
//! The initial list holds the addresses from the options. Each later version comes from the
//! membership records that a server has sent us. If an address from the options is known to reach
//! the recorded process, we keep it instead of the recorded address, because a client behind NAT
//! might have no other route.
//!
//! [`crate::transport::server_list`] decides when to fetch a new list, and which servers to trust.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use mcomp_net::PeerAddress;
use mcomp_wire::members::{ListPosition, address_checksum};
use mcomp_wire::meta::MembersReport;
use mcomp_wire::{ClusterSize, ReplicaPlacement};
use uuid::Uuid;

use crate::health::now_us;

/// One version of a cluster's server list.
///
/// Invariant: `addresses` has an entry for every server in `placement`. Removed servers keep their
/// entries, so that error messages can still name their addresses.
#[derive(Clone, Debug)]
pub(crate) struct Records {
    /// The ID of the cluster that the list describes. `position` is a position in this cluster's
    /// metadata log.
    pub(crate) cluster_id: Option<u64>,
    pub(crate) position: ListPosition,
    pub(crate) placement: ReplicaPlacement,
    /// A checksum of the addresses. Servers send theirs in the handshake, so we can tell whether
    /// our list matches without fetching it.
    pub(crate) checksum: u32,
    /// The membership report that this list was built from, or `None` if it comes from the options.
    pub(crate) report: Option<Arc<MembersReport>>,
    addresses: Vec<Arc<ServerAddress>>,
}

/// The address of a process that is or once was a server, and what we have observed there. The
/// atomics are relaxed, because a stale value costs at most an extra request.
#[derive(Debug)]
pub(crate) struct ServerAddress {
    pub(crate) peer: PeerAddress,
    /// The address in the cluster's membership record. `peer`, which we dial, can be a different
    /// route to the same process.
    recorded: String,
    /// The server's [`Welcome::incarnation`](mcomp_wire::control::Welcome::incarnation) from our
    /// last validated handshake, or 0 if there was none. It changes whenever the server restarts.
    incarnation: AtomicU64,
    is_stale: AtomicBool,
    /// When connection attempts started to fail, in microseconds since boot, or 0 if the last
    /// attempt succeeded.
    unresponsive_since_us: AtomicU64,
    /// A server sends the checksum of its server list in each handshake, and we refresh our own
    /// list if it differs. This is the last checksum for which we did so, so that seeing it again
    /// triggers no further refresh.
    compared_checksum: AtomicU64,
}

impl Records {
    /// Builds the initial list from the options, which must already have been validated.
    pub(crate) fn of_options(addresses: &[String], replicas: u32) -> Records {
        let shape = ClusterSize {
            n: addresses.len() as u32,
            ..ClusterSize::default()
        };
        Records {
            cluster_id: None,
            position: ListPosition::default(),
            placement: ReplicaPlacement::new(shape, replicas).expect("the options were checked"),
            checksum: address_checksum(addresses),
            report: None,
            addresses: addresses
                .iter()
                .map(|address| ServerAddress::new(address, address))
                .collect(),
        }
    }

    /// Copies the list for a forked child. The addresses are created afresh, so that the child
    /// doesn't wait for a DNS lookup that one of its parent's threads was running.
    pub(crate) fn after_fork(&self) -> Records {
        let copy = |old: &Arc<ServerAddress>| ServerAddress::new(old.as_str(), &old.recorded);
        Records {
            addresses: self.addresses.iter().map(copy).collect(),
            ..self.clone()
        }
    }

    /// Returns the same addresses, assigned to the cluster `cluster_id`. If that is a different
    /// cluster, we reset the list's position, because positions in two different logs aren't
    /// comparable.
    pub(crate) fn in_cluster(&self, cluster_id: Option<u64>) -> Records {
        let position = if cluster_id == self.cluster_id {
            self.position
        } else {
            ListPosition::default()
        };
        Records {
            cluster_id,
            position,
            ..self.clone()
        }
    }

    /// Builds the next version of the list from a validated membership report. If the report is
    /// older than this list, returns this list unchanged.
    ///
    /// `leads_to(old, recorded)` says whether `old` is an address from the options that is known to
    /// reach the process at `recorded`. In that case, we keep dialing `old`.
    pub(crate) fn with_report(
        &self,
        report: &Arc<MembersReport>,
        leads_to: impl Fn(&str, &str) -> bool,
    ) -> Records {
        if report.position < self.position {
            return self.clone();
        }
        let Some(placement) = ReplicaPlacement::new(report.shape, self.placement.replicas()) else {
            return self.clone();
        };
        // A report for the same log position should contain the same addresses, so keep ours. If
        // servers did disagree, adopting each one's view could send us in circles.
        if report.position == self.position && placement == self.placement {
            return Records {
                report: Some(Arc::clone(report)),
                ..self.clone()
            };
        }
        let address = |server: u32| {
            let recorded = &report.servers[server as usize].location.address;
            match self.listed(server) {
                Some(old) if old.recorded == *recorded => Arc::clone(old),
                Some(old) if leads_to(old.as_str(), recorded) => {
                    ServerAddress::new(old.as_str(), recorded)
                }
                _ => ServerAddress::new(recorded, recorded),
            }
        };
        let mut addresses: Vec<_> = (0..report.shape.servers()).map(address).collect();
        addresses.extend(self.addresses.iter().skip(addresses.len()).cloned());
        Records {
            cluster_id: self.cluster_id,
            position: report.position,
            placement,
            checksum: report.address_checksum(),
            report: Some(Arc::clone(report)),
            addresses,
        }
    }

    /// Marks the addresses that the `later` list has replaced or removed as stale, so that
    /// connections to them are no longer reused.
    pub(crate) fn mark_stale(&self, later: &Records) {
        for (server, old) in (0..self.servers()).zip(&self.addresses) {
            if later
                .listed(server)
                .is_none_or(|new| new.as_str() != old.as_str())
            {
                old.is_stale.store(true, Relaxed);
            }
        }
    }

    /// Returns the number of servers that contribute to the address space.
    pub(crate) fn n(&self) -> u32 {
        self.placement.shape().n
    }

    /// Returns the number of servers, including one that is being added or removed.
    pub(crate) fn servers(&self) -> u32 {
        self.placement.shape().servers()
    }

    /// Returns a server's address, or `None` if it isn't currently on the list.
    pub(crate) fn listed(&self, server: u32) -> Option<&Arc<ServerAddress>> {
        if server >= self.servers() {
            return None;
        }
        self.addresses.get(server as usize)
    }

    /// Whether the shared memory segment with this ID belonged to a server that has been removed.
    pub(crate) fn has_removed(&self, segment: Uuid) -> bool {
        self.report
            .as_ref()
            .is_some_and(|report| report.has_removed(0, segment))
    }

    /// Returns a server's last known address, even if it has been removed. Returns an empty string
    /// for a server that we never knew.
    pub(crate) fn last_address(&self, server: u32) -> &str {
        self.addresses
            .get(server as usize)
            .map_or("", |address| address.as_str())
    }
}

impl ServerAddress {
    fn new(address: &str, recorded: &str) -> Arc<ServerAddress> {
        Arc::new(ServerAddress {
            peer: PeerAddress::new(address),
            recorded: recorded.to_owned(),
            incarnation: AtomicU64::new(0),
            is_stale: AtomicBool::new(false),
            unresponsive_since_us: AtomicU64::new(0),
            compared_checksum: AtomicU64::new(u64::MAX),
        })
    }

    pub(crate) fn as_str(&self) -> &str {
        self.peer.as_str()
    }

    /// Whether the server has moved away from this address or was removed.
    #[inline]
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale.load(Relaxed)
    }

    /// Whether our last attempt to connect failed.
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.unresponsive_since_us.load(Relaxed) != 0
    }

    /// Records the result of a connection attempt. Returns when the current series of failures
    /// began, in microseconds since boot, or 0 after a success.
    pub(crate) fn record_attempt(&self, has_replied: bool) -> u64 {
        if has_replied {
            self.unresponsive_since_us.store(0, Relaxed);
            return 0;
        }
        let now = now_us();
        match self
            .unresponsive_since_us
            .compare_exchange(0, now, Relaxed, Relaxed)
        {
            Ok(_) => now,
            Err(since) => since,
        }
    }

    /// Whether the server at this address has restarted since our last validated handshake.
    /// `incarnation` is the number that it reports now, which changes with every restart.
    pub(crate) fn has_restarted(&self, incarnation: u64) -> bool {
        let known = self.incarnation.load(Relaxed);
        known != 0 && known != incarnation
    }

    pub(crate) fn set_incarnation(&self, incarnation: u64) {
        self.incarnation.store(incarnation, Relaxed);
    }

    /// Whether we have already refreshed our server list because the server at this address
    /// reported this checksum for its own list.
    pub(crate) fn is_compared(&self, checksum: u32) -> bool {
        self.compared_checksum.load(Relaxed) == u64::from(checksum)
    }

    pub(crate) fn set_compared(&self, checksum: u32) {
        self.compared_checksum.store(checksum.into(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use mcomp_wire::members::{ServerLocation, ServerRecord};

    use super::*;

    fn report(log_number: u64, index: u64, addresses: &[&str]) -> Arc<MembersReport> {
        let record = |address: &&str| ServerRecord {
            location: ServerLocation {
                address: (*address).to_owned(),
                ..ServerLocation::default()
            },
            ..ServerRecord::default()
        };
        Arc::new(MembersReport {
            position: ListPosition { log_number, index },
            shape: ClusterSize {
                n: addresses.len() as u32,
                ..ClusterSize::default()
            },
            servers: addresses.iter().map(record).collect(),
            ..MembersReport::default()
        })
    }

    fn first() -> Records {
        Records::of_options(&["a:1".to_owned(), "b:1".to_owned()], 1)
    }

    fn updated(records: &Records, log_number: u64, index: u64, addresses: &[&str]) -> Records {
        records.with_report(&report(log_number, index, addresses), |_, _| false)
    }

    #[test]
    fn only_a_later_position_replaces_the_list() {
        let records = updated(&first(), 1, 9, &["a:1", "c:1", "d:1"]);
        assert_eq!((records.n(), records.last_address(1)), (3, "c:1"));
        assert_eq!(
            updated(&records, 1, 8, &["a:1", "b:1"]).last_address(1),
            "c:1"
        );
        assert_eq!(
            updated(&records, 1, 9, &["a:1", "b:1", "d:1"]).last_address(1),
            "c:1"
        );
        assert_eq!(
            updated(&records, 2, 1, &["a:1"]).n(),
            1,
            "the number of the log comes first"
        );
        assert_eq!(
            updated(&records.in_cluster(Some(7)), 1, 1, &["a:1"]).n(),
            1,
            "another cluster counts anew"
        );
    }

    #[test]
    fn a_server_that_returns_is_another_one() {
        let records = first();
        let smaller = updated(&records, 1, 5, &["a:1"]);
        records.mark_stale(&smaller);
        assert_eq!(
            [0, 1].map(|server| records.listed(server).unwrap().is_stale()),
            [false, true]
        );
        assert_eq!(
            (smaller.listed(1).is_none(), smaller.last_address(1)),
            (true, "b:1")
        );
        let again = updated(&smaller, 1, 6, &["a:1", "b:1"]);
        let address = again.listed(1).unwrap();
        assert!(!address.is_stale());
    }

    #[test]
    fn another_way_to_a_server_stays_until_it_moves() {
        let records = first().with_report(&report(1, 1, &["x:1", "y:1"]), |from, to| {
            (from, to) == ("a:1", "x:1")
        });
        assert_eq!(
            [0, 1].map(|server| records.last_address(server)),
            ["a:1", "y:1"]
        );
        assert_eq!(
            updated(&records, 1, 2, &["x:1", "z:1"]).last_address(0),
            "a:1"
        );
        assert_eq!(
            updated(&records, 1, 2, &["z:1", "y:1"]).last_address(0),
            "z:1"
        );
    }
}
