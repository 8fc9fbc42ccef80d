//! Connections of one process to all servers. A forked process gets its own.

use std::sync::Arc;

use crate::added_servers::{AddedServers, RefreshLimiter};
use crate::credentials::ClientCredentials;
use crate::metadata_pool::MetadataPool;
use crate::pool::Pool;
use crate::reconnect_epoch::ReconnectEpoch;
use crate::same_cluster::SameCluster;
use crate::scattered::ScatteredCalls;
use crate::{Error, Options};

/// Connections to all servers, and what this process knows of them.
#[derive(Debug)]
pub(crate) struct Servers {
    /// One pool for each server of mcomp.cfg.
    pub(crate) pools: Vec<Pool>,
    pub(crate) added: AddedServers,
    pub(crate) reconnect_epoch: ReconnectEpoch,
    pub(crate) metadata_pool: MetadataPool,
    pub(crate) refresh_limiter: RefreshLimiter,
    pub(crate) same_cluster: SameCluster,
    pub(crate) scattered_calls: ScatteredCalls,
}

impl Servers {
    pub(crate) fn new(options: Options) -> Result<Servers, Error> {
        let credentials = Arc::new(ClientCredentials::load(&options)?);
        let options = Arc::new(options);
        let pool = |(server, address): (u32, &String)| {
            Pool::new(server, address.clone(), Arc::clone(&options), Arc::clone(&credentials))
        };
        Ok(Servers {
            pools: (0..).zip(&options.servers).map(pool).collect(),
            added: AddedServers::new(&options, &credentials),
            reconnect_epoch: ReconnectEpoch::new(),
            metadata_pool: MetadataPool::new(options.space.n()),
            refresh_limiter: RefreshLimiter::default(),
            same_cluster: SameCluster::new(&options),
            scattered_calls: ScatteredCalls::default(),
        })
    }

    /// Servers for a forked process, which has no connections yet.
    ///
    /// It keeps the addresses, and the memory to which the program belongs: the program has copied what it computed from it.
    pub(crate) fn after_fork(&self) -> Servers {
        self.metadata_pool.close_copies();
        Servers {
            pools: self.pools.iter().map(Pool::after_fork).collect(),
            added: self.added.after_fork(),
            reconnect_epoch: self.reconnect_epoch.after_fork(),
            metadata_pool: MetadataPool::new(self.pools.len() as u32),
            refresh_limiter: RefreshLimiter::default(),
            same_cluster: SameCluster::new(self.pools[0].options()),
            scattered_calls: ScatteredCalls::default(),
        }
    }

    /// Connections to a server that mcomp.cfg lists, or that was added later.
    pub(crate) fn pool(&self, server: u32) -> &Pool {
        let listed = self.pools.get(server as usize);
        listed.or_else(|| self.added.pool(server)).expect("the id of a known server")
    }
}
