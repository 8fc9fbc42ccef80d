//! Status of the servers.

use std::time::Instant;

use mcomp_wire::control::{Activity, GetActivity, ServerStatus};
use mcomp_wire::mapping::MappingsReport;
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::{Kind, control};
use serde::de::DeserializeOwned;

use crate::transport::pool::Pool;
use crate::transport::seed::ask_all;
use crate::{Cluster, Error};

impl Cluster {
    /// Returns the status and the counters of one server. Also works during and after a restore.
    pub fn status(&self, server: u32) -> Result<ServerStatus, Error> {
        request_report(self.listed_pool(server)?, Kind::Status, Vec::new())
    }

    /// Returns the status of one server, counts of the changes in `slices` equal slices of each of
    /// its replicas, and the id of its cluster for [`Cluster::check_cluster_id`].
    pub fn activity(&self, server: u32, slices: u32) -> Result<(Activity, Option<u64>), Error> {
        request_with_cluster_id(
            self.listed_pool(server)?,
            Kind::Activity,
            control::encode(&GetActivity { slices }),
        )
    }

    /// Fails with [`Error::WrongCluster`] if a server names another cluster than most servers do.
    /// `ids` has the cluster id of each server, as far as it is known.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub fn check_cluster_id(&self, server: u32, ids: &[Option<u64>]) -> Result<(), Error> {
        // The first server of the cluster that has most of them.
        let count = |server: &usize| {
            ids.iter()
                .filter(|id| id.is_some() && **id == ids[*server])
                .count()
        };
        let own = (0..ids.len())
            .rev()
            .max_by_key(count)
            .expect("a cluster has servers");
        let id = ids[server as usize];
        if id.is_some() && id != ids[own] {
            let list = self.list();
            return Err(list
                .label(server)
                .other_cluster_than(&list.label(own as u32)));
        }
        Ok(())
    }

    /// Returns the status of every present server, by id. All are asked at once, so several dead
    /// servers cost no more time than one. A server of another cluster with the same name gets
    /// [`Error::WrongCluster`].
    pub fn statuses(&self) -> Vec<Result<ServerStatus, Error>> {
        let mut statuses = self.request_statuses();
        // The connections may have renewed the list.
        if statuses.len() < self.server_count() as usize {
            statuses = self.request_statuses();
        }
        statuses.truncate(self.server_count() as usize);
        statuses
    }

    /// Returns the members as one server knows them, which needs no leader.
    pub fn members_known_to(&self, server: u32) -> Result<MembersReport, Error> {
        match request_report(
            self.listed_pool(server)?,
            Kind::Query,
            control::encode(&Query::LocalMembers),
        )? {
            QueryResult::Members(report) if report.shape.is_sound() => Ok(report),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Lets a server that has lost its memory serve its present one, which is empty. Needs
    /// [`Role::Admin`](crate::Role).
    pub fn accept_loss(&self, server: u32) -> Result<(), Error> {
        self.call_server(server, Kind::AcceptLoss)
    }

    /// Lets a server serve the older bytes of blocks that were lost with a machine that mapped
    /// them. It also gives up the silent pagers with writable blocks, which ends their mappings.
    /// Returns the number of blocks. Needs [`Role::Admin`](crate::Role).
    pub fn accept_lost_blocks(&self, server: u32) -> Result<u64, Error> {
        self.call_server(server, Kind::AcceptLostBlocks)
    }

    /// Lists the mappings of one server's memory on all machines, its pagers, and the blocks that
    /// they compete for.
    pub fn mappings(&self, server: u32) -> Result<MappingsReport, Error> {
        self.call_server(server, Kind::Mappings)
    }

    /// Whether a mapping with this tag may still exist at the home server of `addr`, in place or
    /// through any pager.
    ///
    /// `false` is certain: such a mapping stores nothing more. The result is `true` for a stopped
    /// program, for an expired pager, and while the server does not know all mappings, as after its
    /// start. An error says nothing about the mapping.
    pub fn is_mapped(&self, addr: u64, tag: u64) -> Result<bool, Error> {
        self.check_range(addr, 1)?;
        let server = self.home_server(addr);
        self.call_outside_pool(
            server,
            Kind::IsMapped,
            &control::encode(&tag),
            self.listed_pool(server)?.timeout(),
        )
    }

    /// Sends a request without a body that may be repeated, over a connection of its own.
    fn call_server<A: DeserializeOwned>(&self, server: u32, kind: Kind) -> Result<A, Error> {
        let pool = self.listed_pool(server)?;
        let mut connection = pool.dedicated()?;
        let reply = connection.control(kind, Vec::new(), Instant::now() + pool.timeout());
        connection.close();
        reply.map_err(|error| pool.label().no_reply(error, false, pool.timeout()))
    }

    fn request_statuses(&self) -> Vec<Result<ServerStatus, Error>> {
        let pools: Vec<&Pool> = (0..self.server_count())
            .map(|server| self.pool(server))
            .collect();
        let replies = ask_all(&pools, self.cancellation(), |pool| {
            request_with_cluster_id(pool, Kind::Status, Vec::new())
        });
        let ids: Vec<Option<u64>> = replies.iter().map(|reply| reply.as_ref().ok()?.1).collect();
        let check = |(server, reply): (u32, Result<(ServerStatus, Option<u64>), Error>)| {
            self.check_cluster_id(server, &ids)?;
            Ok(reply?.0)
        };
        (0..).zip(replies).map(check).collect()
    }
}

/// Uses a connection outside the pool, so that calls that use all pooled connections do not delay
/// the status.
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
    let report = report.map_err(|error| pool.label().no_reply(error, false, pool.timeout()))?;
    Ok((report, cluster_id))
}
