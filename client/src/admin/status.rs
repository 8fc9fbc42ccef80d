//! Status reports and administrative requests for individual servers.

use mcomp_wire::control::{Activity, GetActivity, ServerStatus};
use mcomp_wire::mapping::MappingsReport;
use mcomp_wire::meta::{ConsensusReport, MembersReport, Query, QueryResult};
use mcomp_wire::{Kind, control};
use serde::de::DeserializeOwned;

use super::Admin;
use crate::Error;
use crate::transport::pool::Pool;
use crate::transport::seed::ask_all;

impl Admin<'_> {
    /// Returns one server's status and counters. This also works during and after a restore.
    pub fn status(&self, server: u32) -> Result<ServerStatus, Error> {
        self.call_server(server, Kind::Status, Vec::new())
    }

    /// Returns one server's status along with its write activity. To report the activity, the
    /// server divides each replica that it stores into `slices` equal ranges, and counts the
    /// modifications in each range. Also returns the server's cluster ID, for use with
    /// [`Admin::check_cluster_id`].
    pub fn activity(&self, server: u32, slices: u32) -> Result<(Activity, Option<u64>), Error> {
        self.cluster
            .listed_pool(server)?
            .call_dedicated(Kind::Activity, control::encode(&GetActivity { slices }))
    }

    /// Fails with [`Error::WrongCluster`] if `server` reports a different cluster ID than most
    /// servers do. `ids` contains each server's cluster ID, where known.
    ///
    /// # Panics
    ///
    /// If `server` is not an index into `ids`.
    pub fn check_cluster_id(&self, server: u32, ids: &[Option<u64>]) -> Result<(), Error> {
        // Find the most common cluster ID. `own` is the first server that reports it.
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
            let list = self.cluster.list();
            return Err(list
                .label(server)
                .other_cluster_than(&list.label(own as u32)));
        }
        Ok(())
    }

    /// Returns the status of every current server, indexed by server ID. We query all servers
    /// concurrently, so several dead servers take no longer than one. A server that belongs to a
    /// different cluster with the same name gets [`Error::WrongCluster`].
    pub fn statuses(&self) -> Vec<Result<ServerStatus, Error>> {
        let mut statuses = self.request_statuses();
        // Connecting might have refreshed the server list. Ask again if that revealed more servers.
        if statuses.len() < self.server_count() as usize {
            statuses = self.request_statuses();
        }
        statuses.truncate(self.server_count() as usize);
        statuses
    }

    /// Returns the membership as one server sees it. This works without a Raft leader.
    pub fn members_known_to(&self, server: u32) -> Result<MembersReport, Error> {
        match self.call_server(server, Kind::Query, control::encode(&Query::LocalMembers))? {
            QueryResult::Members(report) if report.shape.is_sound() => Ok(report),
            _ => Err(self.cluster.unexpected_reply()),
        }
    }

    /// Accepts that a server has lost its memory, so that it resumes service with empty memory.
    /// Requires [`Role::Admin`](crate::Role).
    pub fn accept_loss(&self, server: u32) -> Result<(), Error> {
        self.call_server(server, Kind::AcceptLoss, Vec::new())
    }

    /// Accepts the loss of blocks whose latest contents were cached on a machine that has failed,
    /// so that the server serves its older copies of them. The server also expels every pager (a
    /// machine's cache process) whose lease expired while it held writable blocks, which revokes
    /// that pager's mappings.
    ///
    /// Returns the number of affected blocks. Requires [`Role::Admin`](crate::Role).
    pub fn accept_lost_blocks(&self, server: u32) -> Result<u64, Error> {
        self.call_server(server, Kind::AcceptLostBlocks, Vec::new())
    }

    /// Lists all mappings of one server's memory on any machine, the pager processes that serve
    /// them, and the contended blocks.
    pub fn mappings(&self, server: u32) -> Result<MappingsReport, Error> {
        self.call_server(server, Kind::Mappings, Vec::new())
    }

    /// Whether a mapping with this [tag](crate::Options::mapping_tag) might still exist for the
    /// server that stores `addr`, either directly or through a pager on any machine.
    ///
    /// `false` is definitive: such a mapping can't store to the memory any more. The result is
    /// `true` if the program is merely paused, if its pager's lease has expired, or while the
    /// server doesn't know all mappings yet, such as just after it starts. An error says nothing
    /// about the mapping.
    pub fn is_mapped(&self, addr: u64, tag: u64) -> Result<bool, Error> {
        self.cluster.check_range(addr, 1)?;
        let server = self.cluster.home_server(addr);
        let timeout = self.cluster.listed_pool(server)?.timeout();
        let body = control::encode(&tag);
        self.cluster.outages().retry(|| {
            self.cluster
                .call_outside_pool(server, Kind::IsMapped, &body, timeout)
        })
    }

    fn request_statuses(&self) -> Vec<Result<ServerStatus, Error>> {
        let pools: Vec<&Pool> = (0..self.server_count())
            .map(|server| self.cluster.pool(server))
            .collect();
        let replies = ask_all(&pools, self.cluster.cancellation(), |pool| {
            pool.call_dedicated(Kind::Status, Vec::new())
        });
        let ids: Vec<Option<u64>> = replies.iter().map(|reply| reply.as_ref().ok()?.1).collect();
        let check = |(server, reply): (u32, Result<(ServerStatus, Option<u64>), Error>)| {
            self.check_cluster_id(server, &ids)?;
            Ok(reply?.0)
        };
        (0..).zip(replies).map(check).collect()
    }

    /// Returns one server's Raft status, including the leader that it knows of and its position in
    /// the log.
    pub fn consensus(&self, server: u32) -> Result<ConsensusReport, Error> {
        match self.call_server(server, Kind::Query, control::encode(&Query::Consensus))? {
            QueryResult::Consensus(report) => Ok(report),
            _ => Err(self.cluster.unexpected_reply()),
        }
    }

    fn call_server<A: DeserializeOwned>(
        &self,
        server: u32,
        kind: Kind,
        body: Vec<u8>,
    ) -> Result<A, Error> {
        let (reply, _) = self
            .cluster
            .listed_pool(server)?
            .call_dedicated(kind, body)?;
        Ok(reply)
    }
}
