//! Status and present addresses of the servers.

use std::time::{Duration, Instant};

use mcomp_wire::control::{Activity, GetActivity, ServerStatus};
use mcomp_wire::mapping::MappingsReport;
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::{Kind, control};
use serde::de::DeserializeOwned;

use crate::health::now_ms;
use crate::pool::Pool;
use crate::same_cluster::ask_all;
use crate::{Cluster, Error};

/// Timeout of one server that is asked for addresses.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(250);

impl Cluster {
    /// Returns the status and the counters of one server. Also works during and after a restore.
    pub fn status(&self, server: u32) -> Result<ServerStatus, Error> {
        request_report(self.listed_pool(server)?, Kind::Status, Vec::new())
    }

    /// Returns the status of one server, counts of the changes in `slices` equal slices of each of its replicas, and the id
    /// of its cluster for [`Cluster::check_cluster_id`].
    pub fn activity(&self, server: u32, slices: u32) -> Result<(Activity, Option<u64>), Error> {
        request_with_cluster_id(self.listed_pool(server)?, Kind::Activity, control::encode(&GetActivity { slices }))
    }

    /// Fails with [`Error::WrongCluster`] if a server names another cluster than most servers do. `ids` has the cluster id
    /// of each server, as far as it is known.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub fn check_cluster_id(&self, server: u32, ids: &[Option<u64>]) -> Result<(), Error> {
        // The first server of the cluster that has most of them.
        let count = |server: &usize| ids.iter().filter(|id| id.is_some() && **id == ids[*server]).count();
        let own = (0..ids.len()).rev().max_by_key(count).expect("a cluster has servers");
        match ids[server as usize] {
            id @ Some(_) if id != ids[own] => Err(self.pool(server).other_cluster_than(self.pool(own as u32))),
            _ => Ok(()),
        }
    }

    /// Returns the status of every server, by id. All are asked at once, so several dead servers cost no more time than one.
    /// A server of another cluster with the same name gets [`Error::WrongCluster`].
    pub fn statuses(&self) -> Vec<Result<ServerStatus, Error>> {
        let statuses = self.request_statuses();
        let has_moved = self.replicas() > 1 && statuses.iter().any(Result::is_err) && self.update_addresses();
        if has_moved { self.request_statuses() } else { statuses }
    }

    /// Returns the members as one server knows them, which needs no leader. They include servers that mcomp.cfg does not list.
    pub fn members_known_to(&self, server: u32) -> Result<MembersReport, Error> {
        match request_report(self.listed_pool(server)?, Kind::Query, control::encode(&Query::LocalMembers))? {
            QueryResult::Members(report) if report.shape.is_sound() => Ok(report),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Lets a server that has lost its memory serve its present one, which is empty. Needs [`Role::Admin`](crate::Role).
    pub fn accept_loss(&self, server: u32) -> Result<(), Error> {
        self.call_server(server, Kind::AcceptLoss)
    }

    /// Lets a server serve the older bytes of blocks that were lost with a machine that mapped them. It also gives up the silent
    /// pagers with writable blocks, which ends their mappings. Returns the number of blocks. Needs [`Role::Admin`](crate::Role).
    pub fn accept_lost_blocks(&self, server: u32) -> Result<u64, Error> {
        self.call_server(server, Kind::AcceptLostBlocks)
    }

    /// Lists the mappings of one server's memory on all machines, its pagers, and the blocks that they compete for.
    pub fn mappings(&self, server: u32) -> Result<MappingsReport, Error> {
        self.call_server(server, Kind::Mappings)
    }

    /// Sends a request without a body that may be repeated, over a connection of its own.
    fn call_server<A: DeserializeOwned>(&self, server: u32, kind: Kind) -> Result<A, Error> {
        let pool = self.listed_pool(server)?;
        let mut connection = self.open_dedicated(pool, pool.timeout())?;
        let reply = connection.control(kind, Vec::new(), Instant::now() + pool.timeout());
        connection.close();
        reply.map_err(|error| pool.label().no_reply(error, false, pool.timeout()))
    }

    fn request_statuses(&self) -> Vec<Result<ServerStatus, Error>> {
        let replies = ask_all(self.listed_pools(), |pool| request_with_cluster_id(pool, Kind::Status, Vec::new()));
        let ids: Vec<Option<u64>> = replies.iter().map(|reply| reply.as_ref().ok()?.1).collect();
        let check = |(server, reply): (u32, Result<(ServerStatus, Option<u64>), Error>)| {
            self.check_cluster_id(server, &ids)?;
            Ok(reply?.0)
        };
        (0..).zip(replies).map(check).collect()
    }

    /// Present address of a server, as far as this client knows.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub fn address(&self, server: u32) -> String {
        self.pool(server).address()
    }

    /// Asks the servers for the present addresses of all servers, and returns whether any has changed.
    ///
    /// Only servers of a replicated cluster can move. Calls that cannot reach a server do this by themselves.
    pub fn update_addresses(&self) -> bool {
        let report = (0..self.space().n()).find_map(|server| request_members(self, self.pool(server)));
        let Some(members) = report else { return false };
        self.added_servers().update(&members);
        let moved =
            members.addresses.iter().filter_map(|(server, to)| Some((*server, to.version, to.address.as_deref()?)));
        moved.fold(false, |has_changed, (server, version, address)| {
            let pool = self.listed_pool(server).ok().or_else(|| self.added_servers().pool(server));
            pool.is_some_and(|pool| pool.move_to(version, address)) || has_changed
        })
    }

    /// Calls [`Cluster::update_addresses`] after a server did not reply, at most once per interval.
    pub(crate) fn refresh_addresses(&self) {
        if self.replicas() > 1 && self.refresh_limiter().is_due(now_ms()) {
            self.update_addresses();
        }
    }
}

/// Uses a connection outside the pool, so that calls that use all pooled connections do not delay the status.
fn request_report<R: DeserializeOwned>(pool: &Pool, kind: Kind, body: Vec<u8>) -> Result<R, Error> {
    request_with_cluster_id(pool, kind, body).map(|(report, _)| report)
}

fn request_with_cluster_id<R: DeserializeOwned>(
    pool: &Pool,
    kind: Kind,
    body: Vec<u8>,
) -> Result<(R, Option<u64>), Error> {
    let mut connection = pool.dedicated()?;
    let cluster_id = connection.welcome().cluster_id();
    let report = connection.control(kind, body, Instant::now() + pool.timeout());
    connection.close();
    Ok((report.map_err(|error| pool.label().no_reply(error, false, pool.timeout()))?, cluster_id))
}

fn request_members(cluster: &Cluster, pool: &Pool) -> Option<MembersReport> {
    if !pool.health().is_healthy() {
        return None;
    }
    let mut connection = cluster.open_dedicated(pool, ADDRESS_TIMEOUT).ok()?;
    let body = control::encode(&Query::LocalMembers);
    let result = connection.control(Kind::Query, body, Instant::now() + ADDRESS_TIMEOUT);
    connection.close();
    match result {
        Ok(QueryResult::Members(report)) => Some(report),
        _ => None,
    }
}
