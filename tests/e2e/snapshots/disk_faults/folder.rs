//! A cluster with disk faults, whose snapshot folder is reset before each fault.
//!
//! Memory does not change during a snapshot, so the contents of every file are known exactly.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Output;

use mcomp_client::Cluster as Client;
use mcomp_config::Config;
use mcomp_snapshot::file::{
    Chain, Decoded, Folder, Meta, SnapshotFile, SnapshotKind, SnapshotState as FileState,
    SnapshotWriter,
};
use mcomp_snapshot::{Restore, create};

use crate::harness::{Cluster, Setup, seed, wait_until};

const K: usize = 64 << 10;
const SERVERS: usize = 2;

/// The file of a writer that was killed long ago.
const UNFINISHED: &str = ".mcs-1-0123456789abcdef.tmp";

/// Contents of the snapshot folder before a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FolderState {
    /// The folder does not exist.
    NoFolder,
    /// Two chains and an unfinished file, before a full snapshot. That snapshot makes the older
    /// chain obsolete.
    Full,
    /// The same files before an incremental snapshot.
    Chain,
}

/// A cluster whose master has disk faults.
pub(super) struct FaultyCluster {
    cluster: Cluster,
    client: Client,
    random: fastrand::Rng,
    memory: Vec<u8>,
    /// The memory as of each snapshot.
    images: BTreeMap<String, Vec<u8>>,
    /// The files that a reset copies to the folder.
    originals: PathBuf,
    /// The newest snapshot after the last reset, which retention must keep.
    newest_after_reset: Option<String>,
    /// Disk blocks of each segment outside of cuts.
    idle_blocks: Vec<u64>,
    /// Length of the master's log before the current fault.
    read_bytes: usize,
}

impl FaultyCluster {
    pub(super) fn start() -> FaultyCluster {
        let mut random = fastrand::Rng::with_seed(seed());
        // Small buffers, so that small files meet the same cases as large ones.
        let setup = Setup::new(SERVERS as u32, "64KiB")
            .with("[snapshot]\nkeep = 2")
            .env("MCOMP_TEST_SHRINK", "512");
        let cluster = setup.start();
        let client = cluster.client();
        let mut memory = vec![0; K * SERVERS];
        random.fill(&mut memory);
        client.write_at(0, &memory).expect("noise");
        let originals = cluster.dir.path().join("aside");
        let (images, idle_blocks, read_bytes) = (BTreeMap::new(), Vec::new(), 0);
        let mut cluster = FaultyCluster {
            cluster,
            client,
            random,
            memory,
            images,
            originals,
            newest_after_reset: None,
            idle_blocks,
            read_bytes,
        };
        cluster.idle_blocks = cluster.blocks();
        cluster.create_originals();
        cluster
    }

    /// Makes two chains of two files. The next snapshot removes the older chain, because two
    /// scheduled ones are kept.
    fn create_originals(&mut self) {
        for incremental in [false, true, false, true] {
            self.change();
            let created = create(&self.config(), incremental, &mut |_| {}).expect("a snapshot");
            assert_eq!(created.full, !incremental);
            self.images.insert(created.name, self.memory.clone());
        }
        for name in files_in(&self.folder()).iter() {
            make_scheduled(&self.folder().join(name));
        }
        self.stop();
        fs::rename(self.folder(), &self.originals).expect("the files are put aside");
        fs::write(self.originals.join(UNFINISHED), "half a snapshot").expect("a leftover");
        assert_eq!(files_in(&self.originals).len(), 5);
    }

    /// Resets the folder.
    pub(super) fn reset(&mut self, state: FolderState) {
        let folder = self.folder();
        let _ = fs::remove_dir_all(&folder);
        if state != FolderState::NoFolder {
            fs::create_dir(&folder).expect("the folder");
            for name in files_in(&self.originals) {
                fs::copy(self.originals.join(&name), folder.join(&name))
                    .expect("a file is set back");
            }
        }
        self.newest_after_reset = self.names().pop();
    }

    /// Resets the folder, changes the memory, and starts a master with this fault. Returns the
    /// names of the existing snapshots.
    pub(super) fn begin(&mut self, state: FolderState, fault: &str) -> Vec<String> {
        self.reset(state);
        self.change();
        self.read_bytes = self.cluster.log("snapshotter", 0).len();
        self.cluster
            .start_snapshotter_with_prefix(&["env", &format!("MCOMP_TEST_FAULT={fault}")], 0);
        self.names()
    }

    /// The same without a fault, with normal buffers and a log of all disk calls.
    pub(super) fn begin_traced(&mut self, state: FolderState) {
        self.begin(state, "");
        self.stop();
        let words = [
            "env",
            "MCOMP_LOG=mcomp_snapshot::file=trace,warn",
            "MCOMP_TEST_SHRINK=1",
        ];
        self.cluster.start_snapshotter_with_prefix(&words, 0);
    }

    /// Runs `mcomp snapshot create`.
    pub(super) fn create(&self, state: FolderState) -> Output {
        let args = ["snapshot", "create", "--incremental"];
        self.cluster.run(if state == FolderState::Chain {
            &args
        } else {
            &args[..2]
        })
    }

    /// Runs a command with a fault.
    pub(super) fn command(&self, args: &[&str], fault: &str) -> Output {
        self.cluster
            .command(args)
            .env("MCOMP_TEST_FAULT", fault)
            .output()
            .expect("mcomp runs")
    }

    /// Changes some bytes on each server.
    pub(super) fn change(&mut self) {
        for server in 0..SERVERS {
            let (at, bytes) = (
                server * K + self.random.usize(..K - 8),
                self.random.u64(..).to_le_bytes(),
            );
            self.client
                .write_at(at as u64, &bytes)
                .expect("the servers serve");
            self.memory[at..][..8].copy_from_slice(&bytes);
        }
    }

    /// Checks everything that must always hold: the contents of files and memory, and that no
    /// server is in a cut.
    pub(super) fn check(&mut self, fault: &str) {
        let listed = Folder::open(self.folder())
            .and_then(|folder| folder.list())
            .unwrap_or_default();
        for entry in &listed {
            assert_eq!(entry.state, FileState::Complete, "{fault}: {}", entry.name);
            // A new file must contain the current memory.
            let image = self
                .images
                .entry(entry.name.clone())
                .or_insert_with(|| self.memory.clone());
            let found = image_of(&entry.path)
                .unwrap_or_else(|error| panic!("{fault}: {}: {error}", entry.name));
            assert!(
                found == *image,
                "{fault}: {} is not the memory of its instant",
                entry.name
            );
        }
        if let Some(newest) = listed.last() {
            Restore::prepare(&self.config(), &newest.path, &mut |_, _| {})
                .expect("the newest can be restored");
        }
        let newest_after_reset = self
            .newest_after_reset
            .iter()
            .all(|name| listed.iter().any(|entry| entry.name == *name));
        assert!(
            newest_after_reset,
            "{fault}: the newest chain from before is gone"
        );
        wait_until("no server holds a cut", || {
            self.blocks() == self.idle_blocks
        });
        let found = self
            .client
            .read_vec(0, self.memory.len() as u64)
            .expect("the servers serve");
        assert!(found == self.memory, "{fault}: the memory was changed");
    }

    /// Restores the newest snapshot, and checks the memory.
    pub(super) fn check_restore(&mut self) {
        let newest = self.names().pop().expect("a snapshot");
        self.cluster.ok(&["snapshot", "verify", &newest]);
        self.cluster.ok(&["restore", &newest]);
        self.reconnect();
        let found = self
            .client
            .read_vec(0, self.memory.len() as u64)
            .expect("the memory");
        assert!(
            found == self.images[&newest],
            "{newest} was restored to something else"
        );
        self.memory = found;
    }

    /// Connects again, because a restore invalidates earlier clients.
    pub(super) fn reconnect(&mut self) {
        self.client = self.cluster.client();
    }

    /// The expected contents of a snapshot.
    pub(super) fn image(&self, name: &str) -> &[u8] {
        &self.images[name]
    }

    /// The newest of the files that a reset copies to the folder.
    pub(super) fn newest_original(&self) -> String {
        files_in(&self.originals).pop().expect("four snapshots")
    }

    /// Whether the folder is the same as after the reset.
    pub(super) fn equals_originals(&self) -> bool {
        let whole = |folder: &Path| -> Vec<_> {
            files_in(folder)
                .into_iter()
                .map(|name| (fs::read(folder.join(&name)).expect("a file"), name))
                .collect()
        };
        whole(&self.folder()) == whole(&self.originals)
    }

    /// A folder for other files of a test.
    pub(super) fn scratch(&self) -> &Path {
        self.cluster.dir.path()
    }

    /// Replaces a dead master by one without a fault.
    pub(super) fn restart(&mut self) {
        self.cluster.kill_snapshotter(0);
        self.cluster.start_snapshotter(0);
    }

    pub(super) fn stop(&mut self) {
        self.cluster.stop_snapshotter(0);
    }

    /// Restarts the snapshot process that is not the master, with a fault.
    pub(super) fn start_other(&mut self, fault: &str) {
        self.cluster.stop_snapshotter(1);
        self.cluster
            .start_snapshotter_with_prefix(&["env", &format!("MCOMP_TEST_FAULT={fault}")], 1);
    }

    pub(super) fn stop_other(&mut self) {
        self.cluster.stop_snapshotter(1);
        assert!(
            !self
                .cluster
                .log("snapshotter", 1)
                .contains("simulated fault")
        );
    }

    /// The log of the master since [`FaultyCluster::begin`].
    pub(super) fn log(&self) -> String {
        self.cluster
            .log("snapshotter", 0)
            .split_off(self.read_bytes)
    }

    /// Names of the files that look like snapshots, the oldest first.
    pub(super) fn names(&self) -> Vec<String> {
        let mut names = files_in(&self.folder());
        names.retain(|name| name.ends_with(".mcs"));
        names
    }

    /// Names of all other files.
    pub(super) fn leftovers(&self) -> Vec<String> {
        let mut names = files_in(&self.folder());
        names.retain(|name| !name.ends_with(".mcs"));
        names
    }

    pub(super) fn folder(&self) -> PathBuf {
        self.cluster.snapshot_dir()
    }

    /// The address of the master.
    pub(super) fn master(&self) -> String {
        self.cluster.snapshot_address(0)
    }

    pub(super) fn config(&self) -> Config {
        self.cluster.config()
    }

    /// Disk blocks of the segments. A cut adds those of its shadow memory.
    fn blocks(&self) -> Vec<u64> {
        let path = |id| format!("/dev/shm/mcomp.{}.{id}", self.cluster.name);
        (0..SERVERS)
            .map(|id| fs::metadata(path(id)).expect("a segment").blocks())
            .collect()
    }
}

/// Rewrites a snapshot as one that the schedule made, and may remove.
fn make_scheduled(path: &Path) {
    let file = SnapshotFile::open(path).expect("a snapshot");
    let folder = Folder::open(path.parent().expect("it is in a folder")).expect("the folder");
    let meta = Meta {
        kind: SnapshotKind::Scheduled,
        work: Default::default(),
        ..file.meta().clone()
    };
    fs::remove_file(path).expect("our own");
    let mut writer = SnapshotWriter::create(folder.dir(), meta).expect("a writer");
    let mut decoded = Decoded::default();
    for (i, chunk) in file.chunks().iter().enumerate() {
        file.read_chunk(i, &mut decoded).expect("a chunk");
        writer
            .append_memory(chunk.address, decoded.memory())
            .expect("it is written");
    }
    assert_eq!(writer.finish().expect("a snapshot").path, path);
}

/// The memory in a snapshot and its parents.
fn image_of(path: &Path) -> Result<Vec<u8>, mcomp_snapshot::file::FileError> {
    let chain = Chain::open(path)?;
    chain.verify(&mut |_, _| {})?;
    let mut image = Vec::new();
    chain.export_stream(&mut image, path, &mut |_, _| {})?;
    Ok(image)
}

/// The names in a folder, sorted; none if it does not exist.
pub(super) fn files_in(folder: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(folder) else {
        return Vec::new();
    };
    let name =
        |entry: std::io::Result<fs::DirEntry>| entry.expect("an entry").file_name().into_string();
    let mut names: Vec<String> = entries
        .map(|entry| name(entry).expect("a plain name"))
        .collect();
    names.sort_unstable();
    names
}
