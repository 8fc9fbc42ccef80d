//! The demo's temporary folder, which contains the cluster's configuration and secret. Dropping
//! [`DemoFolder`] deletes the folder and the cluster's memory.

use std::fmt::Write;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use mcomp_config::{Config, Overrides};
use mcomp_shm::PurgeResult;

use crate::exit::CliError;
use crate::secret_file;

/// The temporary folder's name is this prefix followed by the cluster's name.
pub(super) const FOLDER_PREFIX: &str = "mcomp-";
/// The subfolder in which servers store their metadata by default.
const METADATA: &str = "metadata";

/// The demo's temporary folder and cluster name, both unique to this process.
#[derive(Debug)]
pub(super) struct DemoFolder {
    folder: PathBuf,
    cluster: String,
}

impl DemoFolder {
    /// Creates the temporary folder, accessible only to its owner, and generates the cluster's
    /// secret in it.
    pub(super) fn create() -> anyhow::Result<DemoFolder> {
        let cluster = format!("demo-{}-{:08x}", std::process::id(), fastrand::u32(..));
        let folder = std::env::temp_dir().join(format!("{FOLDER_PREFIX}{cluster}"));
        // `create` fails if the path already exists, so another user can't redirect us with a
        // planted symlink.
        let made = DirBuilder::new().mode(0o700).create(&folder);
        made.map_err(|error| {
            CliError::io(
                format_args!("create the folder {}", folder.display()),
                &error,
            )
        })?;
        let scratch = DemoFolder { folder, cluster };
        secret_file::create(&scratch.folder.join(secret_file::NAME))?;
        Ok(scratch)
    }

    /// Writes an mcomp.cfg for `n` servers on free ports, and returns the parsed configuration.
    pub(super) fn configure(&self, n: u32, k_bytes: u64) -> Result<Config, CliError> {
        let ports = free_ports(2 * n as usize)
            .map_err(|error| CliError::io("find free ports on 127.0.0.1", &error))?;
        let text = configuration(&self.cluster, k_bytes, &ports);
        let path = self.folder.join("mcomp.cfg");
        fs::write(&path, &text)
            .map_err(|error| CliError::io(format_args!("write {}", path.display()), &error))?;
        // We don't apply the `MCOMP_*` environment variables, because the user set them for some
        // other cluster.
        Ok(Config::parse(&text, &path, &Overrides::default())
            .expect("the configuration of the demo is valid"))
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Deletes the demo cluster's segments and metadata, but keeps the rest of its folder.
    pub(super) fn purge(&self) -> anyhow::Result<Vec<PurgeResult>> {
        let metadata = self.folder.join(METADATA);
        if metadata.exists() {
            fs::remove_dir_all(&metadata)
                .map_err(|error| CliError::io("remove the metadata", &error))?;
        }
        Ok(mcomp_shm::purge(&self.cluster)?)
    }

    /// Returns how many of the demo cluster's segments exist in /dev/shm.
    pub(super) fn segments(&self) -> anyhow::Result<usize> {
        Ok(mcomp_shm::list(&self.cluster)?.len())
    }

    /// Deletes the temporary folder and everything in it.
    pub(super) fn remove_folder(&self) -> Result<(), CliError> {
        fs::remove_dir_all(&self.folder)
            .map_err(|error| CliError::io(format_args!("remove {}", self.folder.display()), &error))
    }
}

impl Drop for DemoFolder {
    fn drop(&mut self) {
        // Ignore errors. A successful demo has already removed everything, and after a failure the
        // original error matters more.
        let _ = mcomp_shm::purge(&self.cluster);
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Finds `count` distinct free ports. Another process could grab one before our server binds it, in
/// which case the demo retries with new ports.
fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    let bind = |_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let held: Vec<TcpListener> = (0..count).map(bind).collect::<io::Result<_>>()?;
    held.iter()
        .map(|listener| Ok(listener.local_addr()?.port()))
        .collect()
}

fn configuration(cluster: &str, k_bytes: u64, ports: &[u16]) -> String {
    let n = ports.len() / 2;
    let mut text = format!("[cluster]\nname = \"{cluster}\"\nk = {k_bytes}\nn = {n}\n");
    for pair in ports.chunks_exact(2) {
        let server = pair[0];
        let snapshot = pair[1];
        let _ = write!(
            text,
            "\n[[server]]\naddress = \"127.0.0.1:{server}\"\nsnapshot = \"127.0.0.1:{snapshot}\"\n"
        );
    }
    let _ = write!(
        text,
        "\n[security]\nsecret_file = \"{}\"\n",
        secret_file::NAME
    );
    text + "\n[snapshot]\nmaster = 0\nevery = \"off\"\ndir = \"snapshots\"\n"
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn two_demos_share_nothing_and_leave_nothing() {
        let one = DemoFolder::create().unwrap();
        let other = DemoFolder::create().unwrap();
        assert_ne!((&one.folder, &one.cluster), (&other.folder, &other.cluster));
        assert_eq!(one.folder().metadata().unwrap().mode() & 0o777, 0o700);
        let config = one.configure(3, 1 << 20).unwrap();
        assert_eq!(
            (config.n(), config.k(), config.name()),
            (3, 1 << 20, one.cluster.as_str())
        );
        assert_eq!(config.snapshot().dir, one.folder().join("snapshots"));
        assert!(config.secret_file().is_some_and(Path::exists));
        let folders = [one.folder.clone(), other.folder.clone()];
        drop((one, other));
        assert!(folders.iter().all(|folder| !folder.exists()));
    }

    #[test]
    fn ports_differ() {
        let mut ports = free_ports(6).unwrap();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 6);
    }
}
