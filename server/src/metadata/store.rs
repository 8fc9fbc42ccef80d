//! Persistent storage for the Raft log, the vote and the latest Raft snapshot. They live in a redb
//! database, with a write-ahead log (`wal`) in front of it to make appends fast.
//!
//! redb validates most of what it reads, but about one corrupted byte in fifty makes it panic
//! instead of returning an error. We catch such panics while opening or closing the file and report
//! the file as damaged. At any other time, a panic is a bug.

use std::any::Any;
use std::cell::Cell;
use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::ops::Bound::Unbounded;
use std::ops::Deref;
use std::os::unix::fs::DirBuilderExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use mcomp_consensus::wal::decode_records;
use mcomp_consensus::{
    Compaction, Disk, HardState, LogEntry, PersistBatch, RaftSnapshot, Recovered,
};
use mcomp_meta::CorruptState;
use mcomp_net::AtomicFile;
use mcomp_shm::anonymous;
use mcomp_wire::control;
use mcomp_wire::versions::Formats;
use redb::backends::{FileBackend, InMemoryBackend};
use redb::{
    Database, ReadableDatabase, ReadableTable, StorageBackend, Table, TableDefinition,
    WriteTransaction,
};
use rustix::fs::OFlags;

use super::wal::{WriteAheadLog, open_file};
use crate::error::MetadataError;

/// Raft log entries by index.
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The latest Raft snapshot, under key 0. It has its own table because redb rewrites the values
/// next to a changed one, and the hard state changes with every batch.
const SNAPSHOTS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("image");
/// All other values, by name.
const REST: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("rest");

const FORMAT: &str = "format";
const HARD_STATE: &str = "hard_state";
const DISK: &str = "disk";
/// Key for the ID of the write-ahead log's current lap (one pass through that file). Records with
/// this ID are not in the database yet.
const LAP: &str = "lap";
/// The file format that this build reads and writes.
const FORMAT_VERSION: &[u8] = &[Formats::NEWEST.log];

/// The size limits of a server's Raft log, and whether the server can go on without its files.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogProfile {
    pub(super) compaction: Compaction,
    /// Maximum size of the write-ahead log. If a record doesn't fit, we checkpoint into the
    /// database, which blocks all metadata changes until it is done.
    wal_bytes: u64,
    /// Size of redb's cache.
    cache_bytes: usize,
    /// Whether the server abandons files that it can't write, instead of waiting for a repair.
    pub(super) is_expendable: bool,
}

impl LogProfile {
    /// On a disk, room is cheap and checkpoints are slow. The cache fits the log between two Raft
    /// snapshots, so that compaction doesn't have to read entries just to delete them.
    pub(super) const DURABLE: LogProfile = LogProfile {
        compaction: Compaction::DEFAULT,
        wal_bytes: 32 << 20,
        cache_bytes: 8 << 20,
        is_expendable: false,
    };

    /// A scratch cluster's files take memory from its job, and need no disk sync, so we checkpoint
    /// and compact often. Together with the 4 MiB undo log of the allocation table, the metadata
    /// must stay below 8 MiB, plus what its names and sessions need.
    pub(super) const SCRATCH: LogProfile = LogProfile {
        compaction: Compaction {
            log_bytes: 128 << 10,
            ..Compaction::DEFAULT
        },
        wal_bytes: 512 << 10,
        cache_bytes: 512 << 10,
        is_expendable: true,
    };
}

/// The open database and write-ahead log.
#[derive(Debug)]
pub(crate) struct LogStore {
    path: PathBuf,
    database: OpenDatabase,
    wal: WriteAheadLog,
    pub(super) profile: LogProfile,
}

/// A database that doesn't panic when dropped. redb writes to the file on close, and might only
/// then run into corruption. The option is `None` only during `drop`.
#[derive(Debug)]
struct OpenDatabase(Option<Database>);

impl Deref for OpenDatabase {
    type Target = Database;

    fn deref(&self) -> &Database {
        self.0.as_ref().expect("present until the drop")
    }
}

impl Drop for OpenDatabase {
    fn drop(&mut self) {
        let close = || {
            drop(self.0.take());
            Ok(())
        };
        if let Err(error) = catch_panic(close) {
            tracing::warn!(%error, "cannot close the metadata log: the next start will check it");
        }
    }
}

impl LogStore {
    /// Opens or creates the log at `path`, and reads its contents.
    pub(crate) fn open(
        path: &Path,
        profile: LogProfile,
    ) -> Result<(LogStore, Recovered), MetadataError> {
        let folder = path.parent().unwrap_or(Path::new("."));
        let made = DirBuilder::new().recursive(true).mode(0o700).create(folder);
        made.map_err(|source| MetadataError::Folder {
            path: folder.to_owned(),
            source,
        })?;
        // We create a new database under a temporary name and rename it once it is initialized, so
        // that a crash can't leave a half-initialized file behind. An anonymous file can't be
        // renamed, and needn't be: a crash this early fails the start of its scratch cluster.
        let is_new = match path.metadata() {
            Ok(file) => file.len() == 0 && !anonymous::is_link(path),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let folder_error = |source| MetadataError::Folder {
            path: path.to_owned(),
            source,
        };
        let new = is_new.then(|| AtomicFile::create_as_sole_writer(path, "new", 0o600));
        let new = new.transpose().map_err(folder_error)?;
        let file = match &new {
            Some(new) => new.file().try_clone(),
            None => open_file(path, OFlags::empty()),
        };
        let file = file.map_err(folder_error)?;
        let backend = FileBackend::new(file);
        let create = || {
            Ok(Database::builder()
                .set_cache_size(profile.cache_bytes)
                .create_with_backend(backend)?)
        };
        let database = OpenDatabase(Some(
            catch_panic(create).map_err(|error| failed(path, error))?,
        ));
        let wal_path = path.with_extension("journal");
        let wal = WriteAheadLog::open(&wal_path, profile.wal_bytes);
        let wal = wal.map_err(|source| MetadataError::Folder {
            path: wal_path,
            source,
        })?;
        let mut store = LogStore {
            path: path.to_owned(),
            database,
            wal,
            profile,
        };
        catch_panic(|| store.begin())
            .map_err(|error| failed(path, error))?
            .map_err(|source| store.corrupt(source))?;
        if let Some(new) = new {
            new.commit().map_err(folder_error)?;
        }
        let recovered = catch_panic(|| store.read())
            .map_err(|error| failed(path, error))?
            .map_err(|source| store.corrupt(source))?;
        Ok((store, recovered))
    }

    /// Creates a database that holds `state`, in place of a deleted one. It appears at `path` only
    /// when it is complete, and takes over the old write-ahead log with a new lap.
    pub(super) fn recreate(
        path: &Path,
        profile: LogProfile,
        state: &PersistBatch,
    ) -> Result<LogStore, MetadataError> {
        let draft = path.with_extension("draft");
        let create = || {
            let (mut store, _) = LogStore::open(&draft, profile)?;
            store.write(state)?;
            std::fs::rename(&draft, path).map_err(|error| failed(path, error.into()))?;
            path.clone_into(&mut store.path);
            Ok(store)
        };
        let created = create();
        if created.is_err() {
            // If the draft stays, the snapshot of the next attempt replaces its contents.
            let _ = std::fs::remove_file(&draft);
        }
        created
    }

    /// Deletes the database and its write-ahead log. They must not be open.
    pub(crate) fn delete(path: &Path) -> Result<(), MetadataError> {
        for path in [path.with_extension("journal"), path.to_owned()] {
            match std::fs::remove_file(&path) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(MetadataError::Folder { path, source });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Creates missing tables, checks the format, and replays the write-ahead log into the
    /// database.
    fn begin(&mut self) -> Result<Result<(), CorruptState>, redb::Error> {
        let records = self.wal.read()?;
        let transaction = self.database.begin_write()?;
        let lap = {
            // Opening creates any missing tables. A file with an unknown format stays untouched,
            // because we return without committing.
            let mut tables = Tables::open(&transaction)?;
            let found = tables.rest.get(FORMAT)?.map(|found| found.value().to_vec());
            match found {
                None => {
                    tables.rest.insert(FORMAT, FORMAT_VERSION)?;
                }
                Some(found) if found == FORMAT_VERSION => {}
                Some(found) => {
                    let message = format!(
                        "it has format {found:?}, and this version writes {FORMAT_VERSION:?}"
                    );
                    return Ok(Err(CorruptState::Contradiction(message)));
                }
            }
            let lap = tables
                .rest
                .get(LAP)?
                .map(|found| control::decode::<u64>(found.value()));
            match lap.transpose() {
                Ok(None) => {}
                Ok(Some(lap)) => {
                    tables.add_all(decode_records(&records, lap), None)?;
                }
                Err(error) => return Ok(Err(error.into())),
            }
            tables.begin_lap()?
        };
        transaction.commit()?;
        self.wal.begin_lap(lap);
        Ok(Ok(()))
    }

    fn read(&self) -> Result<Result<Recovered, CorruptState>, redb::Error> {
        let transaction = self.database.begin_read()?;
        let rest = transaction.open_table(REST)?;
        let log = transaction.open_table(LOG)?;
        let snapshots = transaction.open_table(SNAPSHOTS)?;
        let mut recovered = Recovered::default();
        let hard_state = rest
            .get(HARD_STATE)?
            .map(|found| control::decode::<HardState>(found.value()));
        let snapshot = snapshots
            .get(0)?
            .map(|found| control::decode::<RaftSnapshot>(found.value()));
        let disk = rest
            .get(DISK)?
            .map(|found| control::decode::<Disk>(found.value()));
        let decoded = || {
            recovered.hard_state = hard_state.transpose()?.unwrap_or_default();
            recovered.snapshot = snapshot.transpose()?;
            recovered.disk = disk.transpose()?.unwrap_or_default();
            Ok::<(), mcomp_wire::Malformed>(())
        };
        if let Err(error) = decoded() {
            return Ok(Err(error.into()));
        }
        for entry in log.iter()? {
            let (_, bytes) = entry?;
            match control::decode::<LogEntry>(bytes.value()) {
                Ok(entry) => recovered.entries.push(entry),
                Err(error) => return Ok(Err(error.into())),
            }
        }
        Ok(Ok(recovered))
    }

    /// Records the server's address in the header of the write-ahead log.
    pub(crate) fn set_address(&self, address: &str) -> Result<(), MetadataError> {
        self.wal
            .set_address(address)
            .map_err(|error| failed(&self.path, error.into()))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Builds the error that reports this file's contents as corrupt.
    pub(crate) fn corrupt(&self, source: CorruptState) -> MetadataError {
        MetadataError::Corrupt {
            path: self.path.clone(),
            source,
        }
    }

    /// Persists a batch atomically and durably.
    pub(crate) fn write(&mut self, persist: &PersistBatch) -> Result<(), MetadataError> {
        if persist.is_empty() {
            return Ok(());
        }
        let is_written = self
            .wal
            .write(persist)
            .map_err(|error| failed(&self.path.with_extension("journal"), error.into()))?;
        if is_written {
            Ok(())
        } else {
            self.checkpoint(Some(persist))
                .map_err(|error| failed(&self.path, error))
        }
    }

    /// Moves all records from the write-ahead log into the database. `last` is an additional batch
    /// that bypassed the write-ahead log, and is stored after them in the same transaction.
    fn checkpoint(&mut self, last: Option<&PersistBatch>) -> Result<(), redb::Error> {
        let (records, written) = self.wal.read_lap()?;
        let transaction = self.database.begin_write()?;
        let lap = {
            let mut tables = Tables::open(&transaction)?;
            let found = tables.add_all(decode_records(&records, self.wal.lap()), last)?;
            if found != written {
                let message = format!(
                    "record {found} of {written} in the write-ahead log was damaged after the \
                     write"
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, message).into());
            }
            tables.begin_lap()?
        };
        transaction.commit()?;
        self.wal.begin_lap(lap);
        Ok(())
    }
}

impl Drop for LogStore {
    /// Checkpoints, so that after a clean shutdown the database alone contains the whole log.
    fn drop(&mut self) {
        if !self.wal.is_empty()
            && let Err(error) = self.checkpoint(None)
        {
            tracing::warn!(
                %error,
                "the next start has to read the write-ahead log of the metadata"
            );
        }
    }
}

/// The tables, opened within one write transaction.
struct Tables<'a> {
    log: Table<'a, u64, &'static [u8]>,
    snapshots: Table<'a, u64, &'static [u8]>,
    rest: Table<'a, &'static str, &'static [u8]>,
}

impl<'a> Tables<'a> {
    fn open(transaction: &'a WriteTransaction) -> Result<Tables<'a>, redb::Error> {
        let log = transaction.open_table(LOG)?;
        let snapshots = transaction.open_table(SNAPSHOTS)?;
        Ok(Tables {
            log,
            snapshots,
            rest: transaction.open_table(REST)?,
        })
    }

    /// Stores the batches from the write-ahead log, which never contain a Raft snapshot, followed
    /// by `last`. Returns the number of batches that came from the write-ahead log.
    ///
    /// If `last` contains a snapshot, we skip the entries that it would delete right away, which is
    /// usually most of them.
    fn add_all(
        &mut self,
        records: impl Iterator<Item = PersistBatch>,
        last: Option<&PersistBatch>,
    ) -> Result<u64, redb::Error> {
        let replaces_log = last.filter(|last| last.snapshot.is_some());
        let dropped_up_to = replaces_log.map_or(0, |last| last.forget_up_to.unwrap_or(u64::MAX));
        let mut count = 0;
        let mut hard_state = None;
        for batch in records {
            self.add(&batch, dropped_up_to)?;
            hard_state = batch.hard_state.or(hard_state);
            count += 1;
        }
        if let Some(last) = last {
            self.add(last, 0)?;
            hard_state = last.hard_state.or(hard_state);
        }
        if let Some(hard_state) = hard_state {
            self.rest
                .insert(HARD_STATE, control::encode(&hard_state).as_slice())?;
        }
        Ok(count)
    }

    /// Stores a batch, except for its hard state and any entries with an index up to
    /// `dropped_up_to`.
    fn add(&mut self, persist: &PersistBatch, dropped_up_to: u64) -> Result<(), redb::Error> {
        if let Some(snapshot) = &persist.snapshot {
            self.snapshots
                .insert(0, control::encode(snapshot).as_slice())?;
            match persist.forget_up_to {
                Some(up_to) => self.log.retain_in(..=up_to, |_, _| false)?,
                // The Raft snapshot came from the leader and replaces the whole log.
                None => self.log.retain(|_, _| false)?,
            }
        }
        if let Some(first) = persist.entries.first() {
            self.log.retain_in(first.index.., |_, _| false)?;
            for entry in persist
                .entries
                .iter()
                .filter(|entry| entry.index > dropped_up_to)
            {
                self.log
                    .insert(entry.index, control::encode(entry).as_slice())?;
            }
        }
        if let Some(disk) = persist.disk {
            self.rest.insert(DISK, control::encode(&disk).as_slice())?;
        }
        Ok(())
    }

    /// Picks a new ID for the write-ahead log's next lap (pass through the file). Committing it
    /// invalidates the existing records, which the database contains by then.
    fn begin_lap(&mut self) -> Result<u64, redb::Error> {
        let lap = getrandom::u64().expect("the operating system has random numbers");
        self.rest.insert(LAP, control::encode(&lap).as_slice())?;
        Ok(lap)
    }
}

/// Checks whether the metadata log at `path` can be opened. We open an in-memory copy, because redb
/// might otherwise repair the file. The result is meaningless while a server is using the file.
///
/// # Errors
/// The error that a server would report when starting with this file.
pub fn check_log_opens(path: &Path) -> Result<(), MetadataError> {
    let bytes = std::fs::read(path).map_err(|source| MetadataError::Folder {
        path: path.to_owned(),
        source,
    })?;
    let copy = InMemoryBackend::new();
    let copied = copy
        .set_len(bytes.len() as u64)
        .and_then(|()| copy.write(0, &bytes));
    copied.map_err(|error| failed(path, error.into()))?;
    let open = || {
        // Drop the database in here, because closing it can panic too.
        drop(
            Database::builder()
                .set_cache_size(LogProfile::DURABLE.cache_bytes)
                .create_with_backend(copy)?,
        );
        Ok(())
    };
    catch_panic(open).map_err(|error| failed(path, error))
}

/// Locks a database file against all servers, until the result is dropped. `file` must be open for
/// writing. We let redb take the lock, because the kind of lock has changed between its releases.
///
/// # Errors
/// [`TryLockError::WouldBlock`] if a server has the database open.
pub fn try_lock_log(file: File) -> Result<impl Sized, TryLockError> {
    let backend = FileBackend::new(file);
    match backend.try_lock_range(Unbounded, Unbounded) {
        Ok(true) => Ok(backend),
        Ok(false) => Err(TryLockError::WouldBlock),
        Err(error) => Err(TryLockError::Error(io::Error::other(error))),
    }
}

fn failed(path: &Path, source: redb::Error) -> MetadataError {
    let path = path.to_owned();
    match &source {
        redb::Error::Corrupted(_) => MetadataError::Damaged { path, source },
        redb::Error::Io(error) if error.kind() == io::ErrorKind::InvalidData => {
            MetadataError::Damaged { path, source }
        }
        _ => MetadataError::Store { path, source },
    }
}

thread_local! {
    static IS_READING_DAMAGE: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether a panic on the calling thread would be caught and reported as a damaged metadata
/// file. If so, a panic hook should print nothing, because a proper error follows.
pub fn is_reading_damage() -> bool {
    IS_READING_DAMAGE.get()
}

/// Calls `read`, and converts any panic into an error saying that the file is corrupted.
pub(super) fn catch_panic<T>(
    read: impl FnOnce() -> Result<T, redb::Error>,
) -> Result<T, redb::Error> {
    IS_READING_DAMAGE.set(true);
    // This is unwind safe because, after a panic, the caller drops everything that was derived from
    // the file.
    let result = catch_unwind(AssertUnwindSafe(read));
    IS_READING_DAMAGE.set(false);
    result.unwrap_or_else(|panic| {
        Err(redb::Error::Corrupted(format!(
            "it cannot be read ({})",
            panic_message(&*panic)
        )))
    })
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let literal = panic.downcast_ref::<&str>().copied();
    literal
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no reason given")
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;
    use std::os::unix::fs::FileExt;

    use mcomp_consensus::Voters;

    use super::*;

    fn open(path: &Path) -> Result<(LogStore, Recovered), MetadataError> {
        LogStore::open(path, LogProfile::DURABLE)
    }

    fn entry(index: u64, term: u64) -> LogEntry {
        LogEntry {
            index,
            term,
            data: vec![index as u8; 3],
            change: None,
        }
    }

    fn indices(path: &Path) -> Vec<(u64, u64)> {
        let (_, recovered) = open(path).unwrap();
        recovered
            .entries
            .iter()
            .map(|entry| (entry.index, entry.term))
            .collect()
    }

    #[test]
    fn written_batches_are_recovered() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep/one.redb");
        let (mut store, recovered) = open(&path).unwrap();
        assert_eq!(recovered, Recovered::default());
        let hard_state = HardState {
            term: 2,
            vote: 1,
            commit: 1,
        };
        let entries = vec![entry(1, 1), entry(2, 1), entry(3, 1)];
        let hard = Some(hard_state);
        store
            .write(&PersistBatch {
                entries,
                hard_state: hard,
                ..PersistBatch::default()
            })
            .unwrap();
        store
            .write(&PersistBatch {
                entries: vec![entry(2, 2)],
                ..PersistBatch::default()
            })
            .unwrap();
        drop(store);
        assert_eq!(
            indices(&path),
            [(1, 1), (2, 2)],
            "entries of a newer leader replace older ones"
        );
        let (mut store, recovered) = open(&path).unwrap();
        assert_eq!(recovered.hard_state, hard_state);
        let disk = Disk {
            id: 3,
            min_log_number: 2,
            has_left: true,
        };
        store
            .write(&PersistBatch {
                disk: Some(disk),
                ..PersistBatch::default()
            })
            .unwrap();
        let voters = Voters::default();
        let snapshot = RaftSnapshot {
            index: 2,
            term: 2,
            voters,
            data: vec![7],
        };
        let own = PersistBatch {
            snapshot: Some(snapshot.clone()),
            forget_up_to: Some(1),
            ..PersistBatch::default()
        };
        store.write(&own).unwrap();
        drop(store);
        assert_eq!(indices(&path), [(2, 2)]);
        let (mut store, recovered) = open(&path).unwrap();
        assert_eq!(
            (recovered.snapshot, recovered.disk),
            (Some(snapshot.clone()), disk)
        );
        store
            .write(&PersistBatch {
                snapshot: Some(snapshot),
                ..PersistBatch::default()
            })
            .unwrap();
        drop(store);
        assert_eq!(indices(&path), []);
    }

    /// Copies files as a crash would leave them.
    fn copy(of: &Path, to: &Path, extensions: &[&str]) {
        for extension in extensions {
            std::fs::copy(of.with_extension(extension), to.with_extension(extension)).unwrap();
        }
    }

    #[test]
    fn the_write_ahead_log_survives_a_crash() {
        const BOTH: [&str; 2] = ["redb", "journal"];
        let folder = tempfile::tempdir().unwrap();
        let [path, whole, alone, old] =
            ["one", "whole", "alone", "old"].map(|name| folder.path().join(format!("{name}.redb")));
        let (mut store, _) = open(&path).unwrap();
        let write = |store: &mut LogStore, index| {
            store
                .write(&PersistBatch {
                    entries: vec![entry(index, 1)],
                    ..PersistBatch::default()
                })
                .unwrap();
        };
        for index in 1..=20 {
            write(&mut store, index);
        }
        copy(&path, &whole, &BOTH);
        assert_eq!(indices(&whole).len(), 20);
        copy(&path, &alone, &BOTH[..1]);
        assert_eq!(indices(&alone).len(), 0);
        copy(&path, &old, &BOTH[..1]);
        store.checkpoint(None).unwrap();
        write(&mut store, 21);
        copy(&path, &old, &BOTH[1..]);
        assert_eq!(
            indices(&old).len(),
            0,
            "the write-ahead log is of a later lap than the database"
        );
        copy(&path, &whole, &BOTH);
        assert_eq!(indices(&whole).len(), 21);
        drop(store);
        copy(&path, &alone, &BOTH[..1]);
        assert_eq!(
            indices(&alone).len(),
            21,
            "after a stop, the database is enough"
        );
    }

    #[test]
    fn a_write_ahead_log_grows_and_then_begins_a_new_lap() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("one.redb");
        let (mut store, _) = open(&path).unwrap();
        let length = || {
            std::fs::metadata(path.with_extension("journal"))
                .unwrap()
                .len()
        };
        let mut lengths = vec![length()];
        let mut laps = 0;
        for index in 1..=70 {
            let entries = vec![LogEntry {
                data: vec![7; 1 << 20],
                ..entry(index, 1)
            }];
            store
                .write(&PersistBatch {
                    entries,
                    ..PersistBatch::default()
                })
                .unwrap();
            laps += u32::from(store.wal.is_empty());
            lengths.push(length());
        }
        lengths.dedup();
        assert_eq!(
            (lengths, laps),
            (
                vec![1 << 20, 2 << 20, 4 << 20, 8 << 20, 16 << 20, 32 << 20],
                2
            )
        );
        drop(store);
        assert_eq!(indices(&path).len(), 70);
    }

    #[test]
    fn entries_before_a_snapshot_never_reach_the_database() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("one.redb");
        let (mut store, _) = open(&path).unwrap();
        let write = |store: &mut LogStore, index, term| {
            store
                .write(&PersistBatch {
                    entries: vec![entry(index, term)],
                    ..PersistBatch::default()
                })
                .unwrap();
        };
        let snapshot = |index| RaftSnapshot {
            index,
            term: 1,
            voters: Voters::default(),
            data: vec![],
        };
        for index in 1..=9 {
            write(&mut store, index, 1);
        }
        store.checkpoint(None).unwrap();
        // Another leader replaces the entries from 8 on, and then all up to 9 are dropped.
        for index in 8..=12 {
            write(&mut store, index, 2);
        }
        assert_eq!(store.wal.read_lap().unwrap().1, 5);
        store
            .write(&PersistBatch {
                snapshot: Some(snapshot(11)),
                forget_up_to: Some(9),
                ..PersistBatch::default()
            })
            .unwrap();
        assert!(store.wal.is_empty());
        write(&mut store, 13, 2);
        drop(store);
        assert_eq!(indices(&path), [(10, 2), (11, 2), (12, 2), (13, 2)]);
        // A Raft snapshot of the leader replaces the whole log.
        let (mut store, _) = open(&path).unwrap();
        write(&mut store, 14, 2);
        store
            .write(&PersistBatch {
                snapshot: Some(snapshot(20)),
                entries: vec![entry(21, 3)],
                ..PersistBatch::default()
            })
            .unwrap();
        drop(store);
        assert_eq!(indices(&path), [(21, 3)]);
    }

    /// Damaged bytes cause an error or are read as another log. They never cause a panic.
    #[test]
    fn a_damaged_file_never_causes_a_panic() {
        let folder = tempfile::tempdir().unwrap();
        let [whole, path] =
            ["whole", "damaged"].map(|name| folder.path().join(format!("{name}.redb")));
        let (mut store, _) = open(&whole).unwrap();
        for index in 1..=300 {
            store
                .write(&PersistBatch {
                    entries: vec![entry(index, 1)],
                    ..PersistBatch::default()
                })
                .unwrap();
        }
        drop(store);
        let bytes = std::fs::read(&whole).unwrap();
        // With the default seed, some files panic only when they are closed.
        let seed = std::env::var("MCOMP_TEST_SEED")
            .map_or(11_071_352_266_007_683_380, |seed| seed.parse().unwrap());
        println!("MCOMP_TEST_SEED={seed}");
        let mut rng = fastrand::Rng::with_seed(seed);
        // Most of the file is unused.
        let used: Vec<usize> = (0..bytes.len()).filter(|&at| bytes[at] != 0).collect();
        let mut errors = 0;
        for _ in 0..200 {
            let mut damaged = bytes.clone();
            for _ in 0..rng.usize(1..4) {
                let at = used[rng.usize(..used.len())];
                let len = rng.usize(1..200);
                for byte in damaged.iter_mut().skip(at).take(len) {
                    *byte = rng.u8(..);
                }
            }
            std::fs::write(&path, &damaged).unwrap();
            let _ = std::fs::remove_file(path.with_extension("journal"));
            let checked = check_log_opens(&path);
            let opened = open(&path).map(drop);
            errors += u32::from(checked.is_err() || opened.is_err());
        }
        assert!(errors > 0, "no damage was noticed");
    }

    #[test]
    fn a_damaged_record_is_not_mistaken_for_the_end() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("one.redb");
        let (mut store, _) = open(&path).unwrap();
        for index in 1..=3 {
            store
                .write(&PersistBatch {
                    entries: vec![entry(index, 1)],
                    ..PersistBatch::default()
                })
                .unwrap();
        }
        let wal = OpenOptions::new()
            .write(true)
            .open(path.with_extension("journal"))
            .unwrap();
        wal.write_all_at(&[0xff; 8], 2 * 4096 + 20).unwrap();
        let error = store.checkpoint(None).unwrap_err().to_string();
        assert!(error.contains("record 1 of 3"), "{error}");
    }

    #[test]
    fn a_transaction_does_not_write_the_snapshot_again() {
        const SNAPSHOT_BYTES: usize = 4 << 20;
        let folder = tempfile::tempdir().unwrap();
        let (mut store, _) = open(&folder.path().join("one.redb")).unwrap();
        let voters = Voters::default();
        let snapshot = RaftSnapshot {
            index: 1,
            term: 1,
            voters,
            data: vec![7; SNAPSHOT_BYTES],
        };
        store
            .write(&PersistBatch {
                snapshot: Some(snapshot),
                ..PersistBatch::default()
            })
            .unwrap();
        let before = written_bytes();
        for index in 2..20 {
            let hard_state = Some(HardState {
                term: 1,
                vote: 1,
                commit: index,
            });
            store
                .write(&PersistBatch {
                    entries: vec![entry(index, 1)],
                    hard_state,
                    ..PersistBatch::default()
                })
                .unwrap();
            store.checkpoint(None).unwrap();
        }
        let written = written_bytes() - before;
        assert!(
            written < SNAPSHOT_BYTES as u64,
            "{written} bytes for 18 entries"
        );
    }

    /// Bytes that this thread has passed to system calls that write.
    fn written_bytes() -> u64 {
        let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counts
            .lines()
            .find_map(|line| line.strip_prefix("wchar: "))
            .unwrap()
            .parse()
            .unwrap()
    }

    /// A server is killed while it creates the file.
    #[test]
    fn an_unfinished_file_is_created_again() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("one.redb");
        std::fs::write(path.with_extension("new"), b"a part of a database").unwrap();
        assert_eq!(indices(&path), []);
        assert!(!path.with_extension("new").exists());
        std::fs::write(&path, b"").unwrap();
        assert_eq!(indices(&path), [], "an empty file has no log");
    }

    #[test]
    fn other_files_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("one.redb");
        std::fs::write(&path, b"something else").unwrap();
        let error = open(&path).unwrap_err().to_string();
        assert!(error.contains("one.redb"), "{error}");
        std::fs::remove_file(&path).unwrap();
        let (store, _) = open(&path).unwrap();
        let transaction = store.database.begin_write().unwrap();
        transaction
            .open_table(REST)
            .unwrap()
            .insert(FORMAT, [FORMAT_VERSION[0] + 1].as_slice())
            .unwrap();
        transaction.commit().unwrap();
        drop(store);
        assert!(matches!(open(&path), Err(MetadataError::Corrupt { .. })));
    }

    #[test]
    fn the_lock_for_deleting_a_log_and_an_open_store_exclude_each_other() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("one.redb");
        let try_lock = || try_lock_log(open_file(&path, OFlags::empty()).unwrap());
        let store = open(&path).unwrap();
        assert!(matches!(try_lock(), Err(TryLockError::WouldBlock)));
        drop(store);
        let _lock = try_lock().unwrap();
        assert!(matches!(open(&path), Err(MetadataError::Store { .. })));
    }

    #[test]
    fn a_panic_while_reading_is_an_error() {
        let read = || -> Result<(), redb::Error> {
            assert!(is_reading_damage());
            panic!("page 7 is invalid")
        };
        let error = catch_panic(read).unwrap_err();
        assert!(
            matches!(&error, redb::Error::Corrupted(why) if why.contains("page 7 is invalid")),
            "{error}"
        );
        assert!(!is_reading_damage(), "the next panic is a bug");
        assert!(catch_panic(|| Ok(())).is_ok());
    }
}
