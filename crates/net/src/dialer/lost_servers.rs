//! Tells the programs on one machine which servers of a scratch cluster are gone for good.
//!
//! A client can't distinguish a lost machine from a restart or a short partition, so it waits for
//! its whole timeout. The cluster's controller does know. Once memory is lost, it has an empty file
//! `lost/ID` created next to mcomp.cfg on every machine, for each server that won't return. Clients
//! look for those files when they connect, wait or use the metadata, so reads and writes pay
//! nothing.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_wire::limits::MAX_SERVERS;

/// The list of lost servers on this machine. The default is for a cluster that has no such list,
/// and is always empty.
#[derive(Clone, Debug, Default)]
pub struct LostServers(Option<Arc<List>>);

#[derive(Debug)]
struct List {
    folder: PathBuf,
    /// By server ID, whether we have seen its file. The files disappear with the cluster. Relaxed
    /// ordering suffices, because the flags guard no other data.
    seen: [AtomicBool; MAX_SERVERS as usize],
}

impl LostServers {
    /// Returns the list that belongs to the scratch cluster with this mcomp.cfg.
    pub fn beside(config_file: &Path) -> LostServers {
        LostServers(Some(Arc::new(List {
            folder: config_file.with_file_name("lost"),
            seen: [const { AtomicBool::new(false) }; _],
        })))
    }

    /// Whether this list belongs to a scratch cluster.
    pub fn is_for_scratch(&self) -> bool {
        self.0.is_some()
    }

    /// Adds servers to the list. This is idempotent.
    pub fn add(&self, servers: &[u32]) -> io::Result<()> {
        let folder = &self.0.as_ref().ok_or(io::ErrorKind::Unsupported)?.folder;
        for server in servers {
            // We must not create the parent again, if the cluster has just been removed.
            if let Err(error) = fs::create_dir(folder)
                && error.kind() != io::ErrorKind::AlreadyExists
            {
                return Err(error);
            }
            // Never truncate: if a stranger has recreated the parent, this could be their symlink.
            if let Err(error) = fs::File::create_new(folder.join(server.to_string()))
                && error.kind() != io::ErrorKind::AlreadyExists
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Whether `server` is known to be lost.
    pub fn contains(&self, server: u32) -> bool {
        self.ids().contains(&server)
    }

    /// Returns the IDs of the servers that are known to be lost, in ascending order.
    pub fn ids(&self) -> Vec<u32> {
        let Some(list) = &self.0 else {
            return Vec::new();
        };
        for entry in fs::read_dir(&list.folder).into_iter().flatten().flatten() {
            if let Ok(server) = entry.file_name().to_string_lossy().parse::<usize>()
                && let Some(seen) = list.seen.get(server)
            {
                seen.store(true, Ordering::Relaxed);
            }
        }
        let is_seen = |server: &u32| list.seen[*server as usize].load(Ordering::Relaxed);
        (0..MAX_SERVERS).filter(is_seen).collect()
    }
}
