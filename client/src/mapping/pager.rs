//! Names and creates the pagers through which a program maps the memory of other machines. A pager
//! is a process that caches remote blocks and serves the program's page faults.
//!
//! An operator can start a *service* pager for all programs of one user. Without a service, each
//! job (a group of processes with the same user, control groups and namespaces) gets its own pager.
//! That pager runs under the job's resource limits and is killed along with the job, so one job
//! can't harm another.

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
    /// Returns the name of the service pager, which an operator starts for all programs of a user.
    /// Of the server addresses, only the first goes into the name. That tells apart clusters with
    /// the same name, but doesn't change when servers are added to or removed from mcomp.cfg.
    pub(crate) fn service_name(&self) -> String {
        self.pager_name(&self.servers[..self.servers.len().min(1)])
    }

    /// Returns the name of the pager for this process's current job (the processes with the same
    /// user, control groups and namespaces). Programs share the pager only if their options list
    /// the same servers.
    pub(crate) fn job_pager_name(&self) -> String {
        format!("{}.{}", self.pager_name(&self.servers), job::id())
    }

    /// The name depends on `encrypt`, so that a program that requires encryption never sends its
    /// data through another program's unencrypted pager.
    fn pager_name(&self, servers: &[String]) -> String {
        format!(
            "{}.{:08x}",
            self.cluster,
            crc32fast::hash(&control::encode(&(servers, &self.pager, self.encrypt)))
        )
    }
}

impl Cluster {
    /// Creates the pager that serves all of this user's programs on this machine, as `mcomp pager`
    /// does. Ordinary programs don't need to call this, because [`Cluster::map`] starts a pager on
    /// demand.
    ///
    /// # Errors
    ///
    /// `AddrInUse` if the pager is already running.
    pub fn pager(&self) -> io::Result<MachinePager> {
        self.pager_named(self.pool(0).options().service_name())
    }

    /// Creates a pager under the name that a program sent in its [`PagerRequest`].
    ///
    /// # Errors
    ///
    /// The same as for [`Cluster::pager`].
    pub fn pager_named(&self, name: String) -> io::Result<MachinePager> {
        let options = self.pool(0).options();
        let cluster = self.clone();
        let connect = move |server, timeout| Ok(cluster.connect_pager(server, timeout)?);
        let cluster = self.clone();
        let close_session = move |id| cluster.close_exited_session(Uuid::from_u128(id));
        MachinePager::bind(PagerSettings {
            name,
            machine: options.pager.clone().unwrap_or_else(host_name),
            k_bytes: options.space.k(),
            cache_bytes: options.cache_bytes,
            connect: Box::new(connect),
            close_session: Box::new(close_session),
        })
    }

    /// Opens a pager's connection to a server, at the server's current address. If the server has
    /// moved, the handshake or a failed attempt refreshes our server list.
    fn connect_pager(&self, server: u32, timeout: Duration) -> Result<Connection, Error> {
        self.listed_pool(server)?.connect_without_session(timeout)
    }
}
