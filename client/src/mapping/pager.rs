//! Names and creates the pagers through which a program maps the memory of other machines. A pager
//! is a process that caches remote blocks and serves the program's page faults.
//!
//! An operator can start a long-running *service pager* for all programs of one user. If there is
//! none, each *job* (a group of processes with the same user, control groups and namespaces) gets
//! its own pager. That pager runs under the job's resource limits and is killed along with the job,
//! so one job can't harm another.
//!
//! A pager's socket name depends on the cluster's unique ID, and not on the servers' current
//! addresses. So a program finds the same pager after servers have moved. It also never finds the
//! pager of an earlier cluster with the same name, which can keep running for a day while it
//! tries to deliver dirty pages.

mod job;
mod request;
mod start;

use std::io;
use std::time::{Duration, Instant};

use mcomp_net::Connection;
use mcomp_pager::{MachinePager, PagerSettings, host_name};
use mcomp_wire::control;
use uuid::Uuid;

use crate::transport::server_list::MAX_LIST_AGE;
use crate::{Cluster, Error};

pub use request::PagerRequest;
pub(crate) use start::PagerStart;

/// The socket names under which a program looks for a pager. It tries `service` first, then `job`.
pub(crate) struct PagerNames {
    /// The socket name of the long-running pager that an operator can start for all of a user's
    /// programs.
    pub(crate) service: String,
    /// The socket name of the pager that is started on demand, and shared only by processes with
    /// the same user, cgroups and namespaces as ours, such as those of one batch job or container.
    pub(crate) job: String,
}

impl Cluster {
    /// Returns the socket name of the long-running pager that serves all of this user's programs
    /// for this cluster. Pass it to [`Cluster::pager_named`] to create that pager.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no server has told us the cluster's ID, which is part of the name.
    pub fn service_pager_name(&self) -> Result<String, Error> {
        let cluster_id = self.cluster_id()?;
        if cluster_id.is_none() {
            // Contact the servers once more, so that we can return the actual error if they are
            // unreachable.
            self.renew_servers()?;
            let reason = "no server has sent the cluster's ID: see `mcomp health`";
            return Err(self.list().label(0).unavailable(reason));
        }
        Ok(self.pager_name(cluster_id))
    }

    pub(crate) fn pager_names(&self) -> Result<PagerNames, Error> {
        let cluster_id = self.cluster_id()?;
        let service = self.pager_name(cluster_id);
        let job = format!("{service}.{}", job::id(self.list().options(), cluster_id));
        Ok(PagerNames { service, job })
    }

    /// The name depends on `encrypt`, so that a program that requires encryption never sends its
    /// data through another program's unencrypted pager.
    fn pager_name(&self, cluster_id: Option<u64>) -> String {
        let options = self.list().options();
        let identity = (cluster_id, self.k(), &options.pager, options.encrypt);
        let checksum = crc32fast::hash(&control::encode(&identity));
        format!("{}.{checksum:08x}", options.cluster)
    }

    /// Creates the pager that serves all of this user's programs on this machine, as `mcomp pager`
    /// does. Ordinary programs don't need to call this, because [`Cluster::map`] starts a pager on
    /// demand.
    ///
    /// # Errors
    ///
    /// - `AddrInUse` if the pager is already running.
    /// - The error of [`Cluster::service_pager_name`], if it lasts for
    ///   [`Options::timeout`](crate::Options::timeout).
    pub fn pager(&self) -> io::Result<MachinePager> {
        let deadline = Instant::now() + self.list().options().timeout;
        loop {
            match self.service_pager_name() {
                Err(Error::Unavailable(_)) if Instant::now() < deadline => {
                    std::thread::sleep(MAX_LIST_AGE);
                }
                name => return self.pager_named(name?),
            }
        }
    }

    /// Creates a pager that listens on the socket `name`. For the long-running pager that serves
    /// all of a user's programs, pass the result of `service_pager_name`. For a pager that a
    /// program starts on demand, pass the name in that program's [`PagerRequest`].
    ///
    /// # Errors
    ///
    /// `AddrInUse` if the pager is already running.
    pub fn pager_named(&self, name: String) -> io::Result<MachinePager> {
        let options = self.pool(0).options();
        let cluster = self.clone();
        let connect = move |server, timeout| Ok(cluster.connect_pager(server, timeout)?);
        let cluster = self.clone();
        let suggest_address = move |address| cluster.suggest_addresses(vec![address]);
        let cluster = self.clone();
        let close_session = move |id| cluster.close_exited_session(Uuid::from_u128(id));
        MachinePager::bind(PagerSettings {
            name,
            machine: options.pager.clone().unwrap_or_else(host_name),
            k_bytes: options.space.k(),
            cache_bytes: options.cache_bytes,
            connect: Box::new(connect),
            suggest_address: Box::new(suggest_address),
            close_session: Box::new(close_session),
        })
    }

    /// Opens a pager's connection to a server, at the server's current address. If the server has
    /// moved, the handshake or a failed attempt refreshes our server list.
    fn connect_pager(&self, server: u32, timeout: Duration) -> Result<Connection, Error> {
        self.listed_pool(server)?.connect_without_session(timeout)
    }
}
