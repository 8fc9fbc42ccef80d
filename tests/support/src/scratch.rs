//! Name, addresses, folder and mcomp.cfg of a temporary cluster, and their removal. The caller
//! starts the servers.
//!
//! Any number of such clusters can exist at once, in any processes and for any users. Each has a
//! loopback address of its own, so its ports are fixed, and stay free while a server is down.

mod janitor;

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};

use mcomp_config::{Config, Overrides};
use tempfile::TempDir;
use uuid::Uuid;

use janitor::Janitor;

/// Folder of the segments, which is in memory.
pub const SHM: &str = "/dev/shm";

/// Ports of server 0 and of its snapshot process. The other ids follow.
const SERVER_PORT: u16 = 7401;
const SNAPSHOT_PORT: u16 = 7501;

/// Few of the 16 million addresses are reserved, so a second attempt is already rare.
const RESERVATION_ATTEMPTS: u32 = 10;

/// Contents of a mcomp.cfg, except the name and the addresses.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Number of servers.
    pub n: u32,
    /// Memory of each server, such as `64KiB`.
    pub k: String,
    /// Number of replicas of each block.
    pub replicas: u32,
    /// Whether the snapshot processes have addresses.
    pub has_snapshotters: bool,
    /// Lines after the list of servers.
    pub sections: String,
}

impl Shape {
    /// `n` servers with `k` of memory each, without replicas and snapshot processes.
    pub fn new(n: u32, k: impl ToString) -> Shape {
        Shape {
            n,
            k: k.to_string(),
            replicas: 1,
            has_snapshotters: false,
            sections: String::new(),
        }
    }

    /// Appends lines, for example a section `[limits]`.
    pub fn with(mut self, lines: &str) -> Shape {
        self.sections.push_str(lines);
        self.sections.push('\n');
        self
    }
}

/// Resources of one cluster. Dropping it removes the segments and the folder, so the servers must
/// end first.
#[derive(Debug)]
pub struct ScratchCluster {
    /// Folder for mcomp.cfg and all other files.
    pub dir: TempDir,
    /// Name of the cluster.
    pub name: String,
    /// Loopback address of all its processes.
    pub ip: Ipv4Addr,
    config_path: PathBuf,
    _reservation: UdpSocket,
    _janitor: Option<Janitor>,
}

impl ScratchCluster {
    /// Creates a cluster with a folder among the temporary files.
    pub fn create() -> io::Result<ScratchCluster> {
        ScratchCluster::create_in(std::env::temp_dir())
    }

    /// Creates a cluster with a folder in `parent`.
    pub fn create_in(parent: impl AsRef<Path>) -> io::Result<ScratchCluster> {
        let (ip, reservation) = reserve_ip()?;
        // The address alone is unique only in one network namespace.
        let name = format!("t{}-{:06x}", std::process::id(), ip.to_bits() & 0xff_ffff);
        let dir = tempfile::Builder::new()
            .prefix("mcomp-test-")
            .tempdir_in(parent)?;
        let config_path = dir.path().join("mcomp.cfg");
        let janitor = Janitor::start(dir.path(), &segment_prefix(&name))?;
        Ok(ScratchCluster {
            dir,
            name,
            ip,
            config_path,
            _reservation: reservation,
            _janitor: janitor,
        })
    }

    /// Address of server `id`.
    pub fn address(&self, id: u32) -> String {
        format!("{}:{}", self.ip, u32::from(SERVER_PORT) + id)
    }

    /// Address of snapshot process `id`.
    pub fn snapshot_address(&self, id: u32) -> String {
        format!("{}:{}", self.ip, u32::from(SNAPSHOT_PORT) + id)
    }

    /// Text of a mcomp.cfg for this cluster.
    pub fn config_text(&self, shape: &Shape) -> String {
        let mut text = format!(
            "[cluster]\nname = \"{}\"\nk = \"{}\"\nn = {}\n",
            self.name, shape.k, shape.n
        );
        if shape.replicas > 1 {
            text += &format!("replicas = {}\n", shape.replicas);
        }
        for id in 0..shape.n {
            text += &format!("[[server]]\naddress = \"{}\"\n", self.address(id));
            if shape.has_snapshotters {
                text += &format!("snapshot = \"{}\"\n", self.snapshot_address(id));
            }
        }
        text + &shape.sections
    }

    /// Writes mcomp.cfg into the folder.
    pub fn write_config(&self, shape: &Shape) {
        fs::write(&self.config_path, self.config_text(shape)).expect("mcomp.cfg is written");
    }

    /// Path of that mcomp.cfg.
    pub fn config_path(&self) -> &Path {
        &self.config_path
    }

    /// Parses that mcomp.cfg.
    pub fn config(&self) -> Config {
        config_at(&self.config_path)
    }

    /// Path of the segment of server `id`.
    pub fn segment_path(&self, id: u32) -> PathBuf {
        format!("{}{id}", segment_prefix(&self.name)).into()
    }

    /// Removes all segments, also damaged ones and those in use.
    pub fn remove_segments(&self) {
        let prefix = segment_prefix(&self.name);
        let paths = fs::read_dir(SHM)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        for path in paths.filter(|path| path.to_string_lossy().starts_with(&prefix)) {
            // A panic in `drop` would hide the failure of the test.
            let _ = fs::remove_file(path);
        }
    }
}

impl Drop for ScratchCluster {
    fn drop(&mut self) {
        self.remove_segments();
    }
}

/// Parses a mcomp.cfg, and ignores the variables of this process.
pub fn config_at(path: &Path) -> Config {
    let text = fs::read_to_string(path).expect("mcomp.cfg is read");
    Config::parse(&text, path, &Overrides::default()).expect("mcomp.cfg is valid")
}

fn segment_prefix(cluster: &str) -> String {
    format!("{SHM}/mcomp.{cluster}.")
}

/// Chooses a random loopback address, and reserves it with a socket. The kernel ends the
/// reservation with the process.
fn reserve_ip() -> io::Result<(Ipv4Addr, UdpSocket)> {
    for _ in 0..RESERVATION_ATTEMPTS {
        let [second, third, fourth, ..] = Uuid::new_v4().into_bytes();
        // Other programs use 127.0.x.x, and 127.255.255.255 is the broadcast address.
        let ip = Ipv4Addr::new(127, 1 + second % 254, third, 1 + fourth % 254);
        match UdpSocket::bind((ip, SERVER_PORT)) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            bound => return Ok((ip, bound?)),
        }
    }
    Err(io::Error::other(format!(
        "UDP port {SERVER_PORT} is in use on all addresses: stop the program that has it"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_cluster_removes_only_its_own_files() {
        let [dropped, kept] = [(); 2].map(|()| ScratchCluster::create().unwrap());
        let files =
            |cluster: &ScratchCluster| [cluster.segment_path(3), cluster.config_path().to_owned()];
        let (removed, remaining) = (files(&dropped), files(&kept));
        for path in removed.iter().chain(&remaining) {
            fs::write(path, "").unwrap();
        }
        drop(dropped);
        assert!(removed.iter().all(|path| !path.exists()), "{removed:?}");
        assert!(remaining.iter().all(|path| path.exists()), "{remaining:?}");
    }
}
