//! A write-ahead log that holds new Raft batches until they are moved into the database.
//!
//! A redb transaction takes a third of a millisecond of CPU time and modifies seven places in its
//! file. Syncing those takes two or three times as long as syncing one, and every allocation would
//! have to wait for it. So we first append each batch here as a single record, and later checkpoint
//! many of them into the database at once (see `store`). Entries that a Raft snapshot has replaced
//! by then never reach the database.
//!
//! `mcomp_consensus::wal` defines the record format. The records follow a header page, which starts
//! with the server's address and ends with the cluster version. The address lets us detect that a
//! server has been given a different ID in mcomp.cfg.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use mcomp_consensus::PersistBatch;
use mcomp_consensus::wal::encode_record;
use mcomp_net::private::open_own;
use mcomp_shm::anonymous;
use rustix::fs::{Mode, OFlags};

/// Size of the header page.
const HEADER_BYTES: u64 = 4096;
/// File offset of the active cluster version, a `u16`. It must never change, because every release
/// has to find it.
const VERSION_AT: u64 = HEADER_BYTES - 2;
/// Initial size of the file, unless its maximum size is smaller.
const MIN_BYTES: u64 = 1 << 20;

/// An open write-ahead log. We reuse the file in *laps*: once the database has absorbed all
/// records, the next lap overwrites them from the start.
#[derive(Debug)]
pub(super) struct WriteAheadLog {
    /// Opened with `O_DSYNC`, so data is durable when a write returns.
    file: File,
    /// Random ID of the current lap, which distinguishes its records from leftovers of earlier
    /// laps.
    lap: u64,
    /// The sequence number of the next record in this lap. `offset` is where that record will go.
    number: u64,
    offset: u64,
    /// Current size of the file. We preallocate it, because writes that extend a file are slower.
    length: u64,
    max_bytes: u64,
}

impl WriteAheadLog {
    /// Opens or creates the file. Call [`WriteAheadLog::begin_lap`] before the first write.
    pub(super) fn open(path: &Path, max_bytes: u64) -> io::Result<WriteAheadLog> {
        let file = open_file(path, OFlags::DSYNC)?;
        let mut log = WriteAheadLog {
            file,
            lap: 0,
            number: 0,
            offset: HEADER_BYTES,
            length: 0,
            max_bytes,
        };
        log.length = log.file.metadata()?.len();
        log.grow(MIN_BYTES.min(max_bytes))?;
        // Sync the directory, so that a newly created file survives a crash.
        File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(log)
    }

    /// Reads everything after the header, including stale records from earlier laps.
    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        self.read_up_to(self.length.min(self.max_bytes))
    }

    /// Returns the bytes of the current lap's records, and how many records there are.
    pub(super) fn read_lap(&self) -> io::Result<(Vec<u8>, u64)> {
        Ok((self.read_up_to(self.offset)?, self.number))
    }

    pub(super) fn lap(&self) -> u64 {
        self.lap
    }

    /// Returns whether the current lap has no records yet.
    pub(super) fn is_empty(&self) -> bool {
        self.number == 0
    }

    /// Starts overwriting the file from the beginning. The existing records must already be in the
    /// database.
    pub(super) fn begin_lap(&mut self, lap: u64) {
        self.lap = lap;
        self.number = 0;
        self.offset = HEADER_BYTES;
    }

    /// Durably appends a batch. Returns false if the caller must write it to the database instead,
    /// which is the case if the batch:
    ///
    /// - doesn't fit into the file;
    /// - contains a Raft snapshot, which is too large;
    /// - compacts the log, which frees space only in the database;
    /// - sets a new disk ID, because any record here is taken as proof that the server has had a
    ///   log.
    pub(super) fn write(&mut self, persist: &PersistBatch) -> io::Result<bool> {
        if persist.snapshot.is_some() || persist.forget_up_to.is_some() || persist.disk.is_some() {
            return Ok(false);
        }
        let bytes = encode_record(self.lap, self.number, persist);
        let end = self.offset + bytes.len() as u64;
        // If the disk is too full to grow this file, the database might still have free space
        // inside its own.
        if end > self.max_bytes || self.grow(end).is_err() {
            return Ok(false);
        }
        self.file.write_all_at(&bytes, self.offset)?;
        self.number += 1;
        self.offset = end;
        Ok(true)
    }

    /// Doubles the file's size until it is at least `needed` bytes. We grow in large steps, because
    /// a write that extends the file must also sync file system metadata.
    fn grow(&mut self, needed: u64) -> io::Result<()> {
        while self.length < needed {
            let longer = (2 * self.length).max(MIN_BYTES).min(self.max_bytes);
            self.file
                .write_all_at(&vec![0; (longer - self.length) as usize], self.length)?;
            self.length = longer;
        }
        Ok(())
    }

    fn read_up_to(&self, end: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (end - HEADER_BYTES) as usize];
        self.file.read_exact_at(&mut bytes, HEADER_BYTES)?;
        Ok(bytes)
    }

    /// Records the server's address in the header.
    pub(super) fn set_address(&self, address: &str) -> io::Result<()> {
        let mut page = address.as_bytes().to_vec();
        page.resize(VERSION_AT as usize, 0);
        self.file.write_all_at(&page, 0)
    }
}

/// Opens or creates one of the metadata's files. Follows no link except a node daemon's to an
/// anonymous file.
pub(super) fn open_file(path: &Path, flags: OFlags) -> io::Result<File> {
    if anonymous::is_link(path) {
        anonymous::open(path, flags | OFlags::RDWR)
    } else {
        Ok(open_own(path, flags)?)
    }
}

/// Returns the server address recorded in the write-ahead log at `path`, if it can be read.
pub(super) fn address_in(path: &Path) -> Option<String> {
    let mut page = vec![0; HEADER_BYTES as usize];
    File::open(path).ok()?.read_exact_at(&mut page, 0).ok()?;
    page.truncate(page.iter().position(|byte| *byte == 0)?);
    String::from_utf8(page).ok()
}

/// Returns the cluster version recorded in the write-ahead log at `path`, if any. We ignore IO
/// errors here, since they are reported when the log is opened.
pub(super) fn version_in(path: &Path) -> Option<u16> {
    let mut bytes = [0; 2];
    let file = if anonymous::is_link(path) {
        anonymous::open(path, OFlags::RDONLY).ok()?
    } else {
        // `NONBLOCK` keeps startup from hanging if the path is a named pipe.
        let flags = OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::open(path, flags, Mode::empty()).ok()?.into()
    };
    file.read_exact_at(&mut bytes, VERSION_AT).ok()?;
    Some(u16::from_le_bytes(bytes)).filter(|version| *version != 0)
}

/// Records the cluster version in the write-ahead log at `path`, unless it is already there.
pub(super) fn set_version(path: &Path, version: u16) -> io::Result<()> {
    if version_in(path) == Some(version) {
        return Ok(());
    }
    open_file(path, OFlags::DSYNC)?.write_all_at(&version.to_le_bytes(), VERSION_AT)
}

/// Returns whether a record was ever written to the write-ahead log at `path`.
pub(super) fn has_records(path: &Path) -> bool {
    let mut head = [0; 16];
    let read = File::open(path).and_then(|file| file.read_exact_at(&mut head, HEADER_BYTES));
    read.is_ok() && head != [0; 16]
}
