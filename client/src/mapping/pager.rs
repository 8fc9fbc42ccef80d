//! The pagers that a program can use for the memory of other machines.
//!
//! The *service* is a pager that an operator has started for all programs of a user. Without it,
//! each job gets a pager of its own, which has the limits and the fate of its programs. So the end
//! of one job harms no other job.

mod job;
mod request;
mod start;

use std::io;
use std::time::Duration;

use mcomp_net::Connection;
use mcomp_pager::{MachinePager, PagerSettings, host_name};
use mcomp_wire::control;
use uuid::Uuid;

use crate::{Cluster, Error, Options};

pub use request::PagerRequest;
pub(crate) use start::PagerStart;

impl Options {
    /// Name of the service. It outlasts a new mcomp.cfg with more or fewer servers. The first
    /// address separates clusters with the same name.
    pub(crate) fn service_name(&self) -> String {
        self.pager_name(&self.servers[..self.servers.len().min(1)])
    }

    /// Name of the pager for the present job of this process. Programs share it only if they list
    /// the same servers.
    pub(crate) fn job_pager_name(&self) -> String {
        format!("{}.{}", self.pager_name(&self.servers), job::id())
    }

    fn pager_name(&self, servers: &[String]) -> String {
        format!(
            "{}.{:08x}",
            self.cluster,
            crc32fast::hash(&control::encode(&(servers, &self.pager)))
        )
    }
}

impl Cluster {
    /// Makes the pager for all programs of this user on this machine, as `mcomp pager` does.
    /// Programs need not call this, because [`Cluster::map`] starts a pager for their job.
    ///
    /// # Errors
    ///
    /// `AddrInUse` if the pager runs already.
    pub fn pager(&self) -> io::Result<MachinePager> {
        self.pager_named(self.pool(0).options().service_name())
    }

    /// Makes the pager with the name of a [`PagerRequest`].
    ///
    /// # Errors
    ///
    /// As for [`Cluster::pager`].
    pub fn pager_named(&self, name: String) -> io::Result<MachinePager> {
        let options = self.pool(0).options();
        let cluster = self.clone();
        let connect = move |server, timeout| {
            cluster
                .connect_pager(server, timeout)
                .map_err(|error| error.to_string())
        };
        let cluster = self.clone();
        let close_session = move |id| cluster.close_session_of_ended(Uuid::from_u128(id));
        MachinePager::bind(PagerSettings {
            name,
            machine: options.pager.clone().unwrap_or_else(host_name),
            k_bytes: options.space.k(),
            cache_bytes: options.cache_bytes,
            connect: Box::new(connect),
            close_session: Box::new(close_session),
        })
    }

    /// Connects to the present process of a server. If the server has moved, its WELCOME or a
    /// failure renews the list.
    fn connect_pager(&self, server: u32, timeout: Duration) -> Result<Connection, Error> {
        self.listed_pool(server)?.connect_without_session(timeout)
    }
}
