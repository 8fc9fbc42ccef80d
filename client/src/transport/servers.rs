//! One process's connections to all servers of a cluster. A forked child replaces them with its
//! own.

use std::sync::{Arc, OnceLock};

use mcomp_wire::limits;

use crate::transport::connector::Connector;
use crate::transport::metadata_pool::MetadataPool;
use crate::transport::pool::Pool;
use crate::transport::reconnect_epoch::ReconnectEpoch;
use crate::transport::scattered::ScatteredCalls;
use crate::transport::server_list::ServerList;
use crate::{Error, Options};

/// This process's connections to all servers, and what it knows about those servers.
#[derive(Debug)]
pub(crate) struct Servers {
    pub(crate) list: Arc<ServerList>,
    /// One connection pool per possible server ID, created on first use. A pool stays in place even
    /// if its server moves or is removed.
    pools: Box<[OnceLock<Box<Pool>>]>,
    pub(crate) reconnect_epoch: ReconnectEpoch,
    pub(crate) metadata_pool: MetadataPool,
    pub(crate) scattered_calls: ScatteredCalls,
}

impl Servers {
    pub(crate) fn new(options: Options) -> Result<Servers, Error> {
        Ok(Servers::of(
            ServerList::new(Connector::new(options)?),
            ReconnectEpoch::new(),
        ))
    }

    fn of(list: ServerList, reconnect_epoch: ReconnectEpoch) -> Servers {
        Servers {
            list: Arc::new(list),
            pools: (0..limits::MAX_SERVERS).map(|_| OnceLock::new()).collect(),
            reconnect_epoch,
            metadata_pool: MetadataPool::default(),
            scattered_calls: ScatteredCalls::default(),
        }
    }

    /// Creates the state for a forked child, which starts without any connections.
    ///
    /// The child keeps the server list and the identity of the servers' memory. It has inherited
    /// whatever the parent computed from that memory, so it too must notice if the memory is
    /// restored or lost.
    pub(crate) fn after_fork(&self) -> Servers {
        self.metadata_pool.close_copies();
        let servers = Servers::of(self.list.after_fork(), self.reconnect_epoch.after_fork());
        for pool in self.used_pools() {
            servers.pool(pool.label().server).inherit(pool);
        }
        servers
    }

    /// Returns the connection pool for a server that is, or once was, on the server list.
    #[inline]
    pub(crate) fn pool(&self, server: u32) -> &Pool {
        self.pools[server as usize]
            .get_or_init(|| Box::new(Pool::new(server, Arc::clone(&self.list))))
    }

    /// Iterates over the connection pools that have been created so far.
    pub(crate) fn used_pools(&self) -> impl Iterator<Item = &Pool> {
        self.pools.iter().filter_map(|pool| Some(&**pool.get()?))
    }
}
