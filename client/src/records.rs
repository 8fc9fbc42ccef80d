//! The list of servers at one time, as a value.
//!
//! The first list has the addresses of the options. Each later one has the records of a server. It
//! keeps an address of the options that leads to the recorded process, because a client behind NAT
//! may have no other way there.
//!
//! Leaves out when to ask for records, and which servers to believe:
//! [`crate::transport::server_list`] decides that.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use mcomp_net::PeerAddress;
use mcomp_wire::members::{ListPosition, address_checksum};
use mcomp_wire::meta::MembersReport;
use mcomp_wire::{ClusterSize, ReplicaPlacement};
use uuid::Uuid;

use crate::health::now_us;

/// The servers of a cluster.
///
/// - `addresses` has at least one entry for each server of `placement`. Removed servers keep
///   theirs, for the texts of errors.
#[derive(Clone, Debug)]
pub(crate) struct Records {
    /// Cluster in whose log `position` counts.
    pub(crate) cluster_id: Option<u64>,
    pub(crate) position: ListPosition,
    pub(crate) placement: ReplicaPlacement,
    /// The value in the WELCOME of a server with the same list.
    pub(crate) checksum: u32,
    /// Source of this list, unless that is the options.
    pub(crate) report: Option<Arc<MembersReport>>,
    addresses: Vec<Arc<ServerAddress>>,
}

/// Address of one process that is or was a server. The atomics are relaxed, because an old value
/// only costs another request.
#[derive(Debug)]
pub(crate) struct ServerAddress {
    pub(crate) peer: PeerAddress,
    /// Address in the record. `peer` may be another way to it.
    recorded: String,
    /// [`Welcome::incarnation`](mcomp_wire::control::Welcome::incarnation) of the last checked
    /// handshake, or 0.
    incarnation: AtomicU64,
    is_stale: AtomicBool,
    /// Time of the first failure since the last handshake, or 0.
    unresponsive_since_us: AtomicU64,
    /// Last checksum of this process for which the list was renewed.
    compared_checksum: AtomicU64,
}

impl Records {
    /// The list of checked options.
    pub(crate) fn of_options(addresses: &[String], replicas: u32) -> Records {
        let shape = ClusterSize {
            n: addresses.len() as u32,
            ..ClusterSize::default()
        };
        let position = ListPosition::default();
        Records {
            cluster_id: None,
            position,
            placement: ReplicaPlacement::new(shape, replicas).expect("the options were checked"),
            checksum: address_checksum(addresses),
            report: None,
            addresses: addresses
                .iter()
                .map(|address| ServerAddress::new(address, address))
                .collect(),
        }
    }

    /// The same list for a forked process, which must not wait for a name lookup of its parent.
    pub(crate) fn after_fork(&self) -> Records {
        let copy = |old: &Arc<ServerAddress>| ServerAddress::new(old.as_str(), &old.recorded);
        Records {
            addresses: self.addresses.iter().map(copy).collect(),
            ..self.clone()
        }
    }

    /// The same addresses as those of the cluster with this id. Positions in two logs cannot be
    /// compared.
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

    /// The list of a checked report, unless this one is newer.
    ///
    /// `leads_to` tells whether the first address is one of the options, and has reached the
    /// process with the second one.
    pub(crate) fn renewed(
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
        // The same entry has the same addresses. Servers that disagree about them must not lead the
        // client in circles.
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

    /// Marks the addresses that a later list has replaced or removed.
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

    /// Number of servers in the address space.
    pub(crate) fn n(&self) -> u32 {
        self.placement.shape().n
    }

    /// Number of servers, with one that is being added or removed.
    pub(crate) fn servers(&self) -> u32 {
        self.placement.shape().servers()
    }

    /// Address of a present server.
    pub(crate) fn listed(&self, server: u32) -> Option<&Arc<ServerAddress>> {
        if server >= self.servers() {
            return None;
        }
        self.addresses.get(server as usize)
    }

    /// Whether this segment is that of a removed server.
    pub(crate) fn has_removed(&self, segment: Uuid) -> bool {
        self.report
            .as_ref()
            .is_some_and(|report| report.has_removed(0, segment))
    }

    /// Last known address of a server, also of a removed one. Empty if no list had this server.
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

    /// Whether the server has left this address.
    #[inline]
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale.load(Relaxed)
    }

    /// Whether the last attempt to connect has failed.
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.unresponsive_since_us.load(Relaxed) != 0
    }

    /// Notes the result of an attempt to connect. Returns the time of the first failure since the
    /// last success, or 0.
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

    /// Whether the process here has been started again since the last checked handshake.
    pub(crate) fn has_restarted(&self, incarnation: u64) -> bool {
        let known = self.incarnation.load(Relaxed);
        known != 0 && known != incarnation
    }

    pub(crate) fn set_incarnation(&self, incarnation: u64) {
        self.incarnation.store(incarnation, Relaxed);
    }

    /// Whether the list was renewed after this process had sent this checksum.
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

    fn renewed(records: &Records, log_number: u64, index: u64, addresses: &[&str]) -> Records {
        records.renewed(&report(log_number, index, addresses), |_, _| false)
    }

    #[test]
    fn only_a_later_position_replaces_the_list() {
        let records = renewed(&first(), 1, 9, &["a:1", "c:1", "d:1"]);
        assert_eq!((records.n(), records.last_address(1)), (3, "c:1"));
        assert_eq!(
            renewed(&records, 1, 8, &["a:1", "b:1"]).last_address(1),
            "c:1"
        );
        assert_eq!(
            renewed(&records, 1, 9, &["a:1", "b:1", "d:1"]).last_address(1),
            "c:1"
        );
        assert_eq!(
            renewed(&records, 2, 1, &["a:1"]).n(),
            1,
            "the number of the log comes first"
        );
        assert_eq!(
            renewed(&records.in_cluster(Some(7)), 1, 1, &["a:1"]).n(),
            1,
            "another cluster counts anew"
        );
    }

    #[test]
    fn a_server_that_returns_is_another_one() {
        let records = first();
        let smaller = renewed(&records, 1, 5, &["a:1"]);
        records.mark_stale(&smaller);
        assert_eq!(
            [0, 1].map(|server| records.listed(server).unwrap().is_stale()),
            [false, true]
        );
        assert_eq!(
            (smaller.listed(1).is_none(), smaller.last_address(1)),
            (true, "b:1")
        );
        let again = renewed(&smaller, 1, 6, &["a:1", "b:1"]);
        let address = again.listed(1).unwrap();
        assert!(!address.is_stale());
    }

    #[test]
    fn another_way_to_a_server_stays_until_it_moves() {
        let records = first().renewed(&report(1, 1, &["x:1", "y:1"]), |from, to| {
            (from, to) == ("a:1", "x:1")
        });
        assert_eq!(
            [0, 1].map(|server| records.last_address(server)),
            ["a:1", "y:1"]
        );
        assert_eq!(
            renewed(&records, 1, 2, &["x:1", "z:1"]).last_address(0),
            "a:1"
        );
        assert_eq!(
            renewed(&records, 1, 2, &["z:1", "y:1"]).last_address(0),
            "z:1"
        );
    }
}
