//! Connections of one process to all servers. A forked process gets its own.

use std::sync::{Arc, OnceLock};

use mcomp_wire::limits;

use crate::transport::connector::Connector;
use crate::transport::metadata_pool::MetadataPool;
use crate::transport::pool::Pool;
use crate::transport::reconnect_epoch::ReconnectEpoch;
use crate::transport::scattered::ScatteredCalls;
use crate::transport::server_list::ServerList;
use crate::{Error, Options};

/// Connections to all servers, and what this process knows of them.
#[derive(Debug)]
pub(crate) struct Servers {
    pub(crate) list: Arc<ServerList>,
    /// A place for each possible server. Its first use makes the pool, which outlasts moves and
    /// removals.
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

    /// Servers for a forked process, which has no connections yet.
    ///
    /// It keeps the list, and the memory to which the program belongs: the program has copied what
    /// it computed from it.
    pub(crate) fn after_fork(&self) -> Servers {
        self.metadata_pool.close_copies();
        let servers = Servers::of(self.list.after_fork(), self.reconnect_epoch.after_fork());
        for pool in self.used_pools() {
            servers.pool(pool.label().server).inherit(pool);
        }
        servers
    }

    /// Connections to a server that is on the list, or was on it.
    #[inline]
    pub(crate) fn pool(&self, server: u32) -> &Pool {
        self.pools[server as usize]
            .get_or_init(|| Box::new(Pool::new(server, Arc::clone(&self.list))))
    }

    /// The pools that calls have used.
    pub(crate) fn used_pools(&self) -> impl Iterator<Item = &Pool> {
        self.pools.iter().filter_map(|pool| Some(&**pool.get()?))
    }
}
