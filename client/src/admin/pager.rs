//! Creates the pager that `mcomp pager` runs, and lets this program's mappings outlive a cluster.
//! [`crate::mapping::pager`] explains how programs find their pager.

use std::io;
use std::time::Instant;

use mcomp_pager::{MachinePager, PagerSettings, host_name};
use mcomp_wire::BLOCK_SIZE;
use uuid::Uuid;

use super::Admin;
use crate::Error;
use crate::transport::server_list::MAX_LIST_AGE;

impl Admin<'_> {
    /// Lets the pages that this process maps in place outlive the cluster as private memory. Call
    /// it just before you stop the cluster, and [`Admin::settle_mappings`] afterwards.
    ///
    /// # Errors
    ///
    /// Those of a read, if the servers can't recall the blocks that other machines have changed.
    /// We go on after such an error, but only for one timeout, because in an outage each run of
    /// blocks would take that long. The other pages are kept in any case.
    pub fn keep_mappings(&self) -> Result<(), Error> {
        let whole = self.cluster.whole();
        let mut failure: Option<(Instant, Error)> = None;
        for (server, blocks) in mcomp_pager::keep_mappings(&whole.pool(0).options().cluster) {
            // A checksum recalls the blocks like a read, but doesn't send them to us.
            let addr = u64::from(server) * whole.k() + blocks.start * BLOCK_SIZE;
            if let Err(error) = whole.checksum(addr, (blocks.end - blocks.start) * BLOCK_SIZE) {
                let (failed_at, _) = failure.get_or_insert((Instant::now(), error));
                if failed_at.elapsed() >= whole.pool(server).timeout() {
                    break;
                }
            }
        }
        failure.map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Makes the pages of [`Admin::keep_mappings`] private if the cluster has ended. We also unmap
    /// the segments that we read directly, so that those pages are freed with their last mapping.
    pub fn settle_mappings(&self) {
        mcomp_pager::settle_mappings();
        for server in 0..self.cluster.list().records().servers() {
            self.cluster.pool(server).detach_segment();
        }
    }

    /// Returns the socket name of the long-running pager that serves all of this user's programs
    /// for this cluster. Pass it to [`Admin::pager_named`] to create that pager.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no server has told us the cluster's ID, which is part of the name.
    pub fn service_pager_name(&self) -> Result<String, Error> {
        let cluster_id = self.cluster.cluster_id()?;
        if cluster_id.is_none() {
            // Contact the servers once more, so that we can return the actual error if they are
            // unreachable.
            self.renew_servers()?;
            let reason = "no server has sent the cluster's ID: see `mcomp health`";
            return Err(self.cluster.list().label(0).unavailable(reason));
        }
        Ok(self.cluster.pager_name(cluster_id))
    }

    /// Creates the pager that serves all of this user's programs on this machine, as `mcomp pager`
    /// does. Ordinary programs don't need to call this, because
    /// [`Cluster::map`](crate::Cluster::map) starts a pager on demand.
    ///
    /// # Errors
    ///
    /// - `AddrInUse` if the pager is already running.
    /// - The error of [`Admin::service_pager_name`], if it lasts for
    ///   [`Options::timeout`](crate::Options::timeout).
    pub fn pager(&self) -> io::Result<MachinePager> {
        let deadline = Instant::now() + self.cluster.list().options().timeout;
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
    /// program starts on demand, pass the name in that program's
    /// [`PagerRequest`](super::PagerRequest).
    ///
    /// # Errors
    ///
    /// `AddrInUse` if the pager is already running.
    pub fn pager_named(&self, name: String) -> io::Result<MachinePager> {
        let options = self.cluster.pool(0).options();
        let cluster = self.cluster.clone();
        // This connects to the server's current address. If the server has moved, the handshake or
        // a failed attempt refreshes our server list.
        let connect = move |server, timeout| {
            Ok(cluster
                .listed_pool(server)?
                .connect_without_session(timeout)?)
        };
        let cluster = self.cluster.clone();
        let suggest_address = move |address| cluster.admin().suggest_addresses(vec![address]);
        let cluster = self.cluster.clone();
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
}
