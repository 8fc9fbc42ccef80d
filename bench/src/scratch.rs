//! Temporary folder of a run, with unique names and addresses. The folder is deleted at the end.

use std::cell::Cell;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::Context;
use mcomp_test_support::scratch::ScratchCluster;
use tempfile::TempDir;

/// Folder and loopback address of a run.
#[derive(Debug)]
pub(crate) struct Scratch {
    /// A cluster without servers: only its folder and its address are used.
    cluster: ScratchCluster,
    next: Cell<u32>,
}

impl Scratch {
    /// Creates the folder.
    pub(crate) fn create() -> anyhow::Result<Scratch> {
        let cluster = ScratchCluster::create().context("cannot make a scratch folder")?;
        Ok(Scratch {
            cluster,
            next: Cell::new(0),
        })
    }

    /// A file in the folder.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder().join(name)
    }

    /// The folder.
    pub(crate) fn folder(&self) -> &Path {
        self.cluster.dir.path()
    }

    /// Creates a folder on a disk, which is deleted when it is dropped. /tmp is in memory on many
    /// machines, so the default is /var/tmp.
    pub(crate) fn disk_folder() -> anyhow::Result<TempDir> {
        let disk = Path::new("/var/tmp");
        let parent = match std::env::var_os("TMPDIR") {
            None if disk.is_dir() => disk.to_owned(),
            _ => std::env::temp_dir(),
        };
        let made = tempfile::Builder::new()
            .prefix("mcomp-bench-")
            .tempdir_in(&parent);
        made.with_context(|| format!("cannot make a folder in {}", parent.display()))
    }

    /// Creates a folder in memory, which is deleted when it is dropped.
    pub(crate) fn memory_folder() -> anyhow::Result<TempDir> {
        let made = tempfile::Builder::new()
            .prefix("mcomp-bench-")
            .tempdir_in("/dev/shm");
        made.context("cannot make a folder in /dev/shm")
    }

    /// Returns a unique name for a segment, a socket or a log.
    pub(crate) fn unique(&self, what: &str) -> String {
        let number = self.next.replace(self.next.get() + 1);
        format!(
            "bench-{}-{number}-{}",
            std::process::id(),
            what.to_lowercase()
        )
    }

    /// Returns a free port on the address of this run.
    pub(crate) fn free_address(&self) -> anyhow::Result<SocketAddr> {
        let ip = self.cluster.ip;
        let held = TcpListener::bind((ip, 0)).with_context(|| format!("no free port on {ip}"))?;
        Ok(held.local_addr()?)
    }
}
