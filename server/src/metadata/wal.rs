//! Write-ahead log: the file that has new batches until the database has them.
//!
//! A transaction of redb needs a third of a millisecond of processor time, and changes seven places
//! of its file. Syncing these takes a disk two or three times as long as syncing one place, and
//! each allocation waits for it. So a batch is first written here as one record. The database takes
//! over thousands of them at once (`store`). Most records never get there, because a Raft snapshot
//! has replaced their entries by then.
//!
//! The format of a record is in `mcomp_consensus::wal`. The records follow a page with the address
//! of the server. So a server that has got another id in mcomp.cfg finds out that its memory has
//! the old one. The page ends with the cluster version.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use mcomp_consensus::PersistBatch;
use mcomp_consensus::wal::encode_record;
use mcomp_net::private::open_own;
use rustix::fs::{Mode, OFlags};

/// Size of the page with the address.
const HEADER_BYTES: u64 = 4096;
/// Offset of the active cluster version, a `u16`. It is the same in all versions.
const VERSION_AT: u64 = HEADER_BYTES - 2;
/// Initial size of the file.
const MIN_BYTES: u64 = 1 << 20;
/// Maximum size of the file. Even with busy clients, the log is long enough for a Raft snapshot
/// before this is reached. If a record does not fit, the database takes over all records, and the
/// metadata cannot change in that time.
const MAX_BYTES: u64 = 32 << 20;

/// An open write-ahead log. It is used in *laps*: each begins at the start of the file, after the
/// database has taken over the records of the previous one.
#[derive(Debug)]
pub(super) struct WriteAheadLog {
    /// Opened with `O_DSYNC`: written bytes are on disk when the call returns.
    file: File,
    /// Random id of the lap. It tells the database which records it does not have yet.
    lap: u64,
    /// Number of the next record in the lap, and its offset in the file.
    number: u64,
    offset: u64,
    /// Size of the file. Writes beyond it take longer.
    length: u64,
}

impl WriteAheadLog {
    /// Opens the file or creates it. [`WriteAheadLog::begin_lap`] must follow before the first
    /// write.
    pub(super) fn open(path: &Path) -> io::Result<WriteAheadLog> {
        let file = open_own(path, OFlags::DSYNC)?;
        let mut log = WriteAheadLog {
            file,
            lap: 0,
            number: 0,
            offset: HEADER_BYTES,
            length: 0,
        };
        log.length = log.file.metadata()?.len();
        log.grow(MIN_BYTES)?;
        // The name of a new file is durable once its folder is synced.
        File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(log)
    }

    /// Reads the whole file, with records of any lap.
    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        self.read_up_to(self.length.min(MAX_BYTES))
    }

    /// Reads the records of this lap, and returns their number.
    pub(super) fn read_lap(&self) -> io::Result<(Vec<u8>, u64)> {
        Ok((self.read_up_to(self.offset)?, self.number))
    }

    pub(super) fn lap(&self) -> u64 {
        self.lap
    }

    /// Whether the lap has no record yet.
    pub(super) fn is_empty(&self) -> bool {
        self.number == 0
    }

    /// Begins a new lap. The records of the previous one are no longer needed.
    pub(super) fn begin_lap(&mut self, lap: u64) {
        self.lap = lap;
        self.number = 0;
        self.offset = HEADER_BYTES;
    }

    /// Makes a batch durable. Returns false if the database must take it instead: a Raft snapshot
    /// is long, and dropped entries make room only there. A new disk id is no record either,
    /// because records show that the server has had a log.
    pub(super) fn write(&mut self, persist: &PersistBatch) -> io::Result<bool> {
        if persist.snapshot.is_some() || persist.forget_up_to.is_some() || persist.disk.is_some() {
            return Ok(false);
        }
        let bytes = encode_record(self.lap, self.number, persist);
        let end = self.offset + bytes.len() as u64;
        // If the disk has no room for a longer file, the database may still have some in its own.
        if end > MAX_BYTES || self.grow(end).is_err() {
            return Ok(false);
        }
        self.file.write_all_at(&bytes, self.offset)?;
        self.number += 1;
        self.offset = end;
        Ok(true)
    }

    /// Doubles the file until it has `needed` bytes. This is rare, because a write that extends the
    /// file must also sync the metadata of the file system.
    fn grow(&mut self, needed: u64) -> io::Result<()> {
        while self.length < needed {
            let longer = (2 * self.length).clamp(MIN_BYTES, MAX_BYTES);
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

    /// Stores the address of the server.
    pub(super) fn set_address(&self, address: &str) -> io::Result<()> {
        let mut page = address.as_bytes().to_vec();
        page.resize(VERSION_AT as usize, 0);
        self.file.write_all_at(&page, 0)
    }
}

/// Address of the server to which this file belongs, if there is one.
pub(super) fn address_in(path: &Path) -> Option<String> {
    let mut page = vec![0; HEADER_BYTES as usize];
    File::open(path).ok()?.read_exact_at(&mut page, 0).ok()?;
    page.truncate(page.iter().position(|byte| *byte == 0)?);
    String::from_utf8(page).ok()
}

/// The cluster version in this file, if it has one. An error of the file is reported when it is
/// opened.
pub(super) fn version_in(path: &Path) -> Option<u16> {
    let mut bytes = [0; 2];
    // A named pipe must not block the start.
    let file = rustix::fs::open(
        path,
        OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .ok()?;
    File::from(file)
        .read_exact_at(&mut bytes, VERSION_AT)
        .ok()?;
    Some(u16::from_le_bytes(bytes)).filter(|version| *version != 0)
}

/// Stores the cluster version in this file, unless it is there.
pub(super) fn set_version(path: &Path, version: u16) -> io::Result<()> {
    if version_in(path) == Some(version) {
        return Ok(());
    }
    open_own(path, OFlags::DSYNC)?.write_all_at(&version.to_le_bytes(), VERSION_AT)
}

/// Whether a record was ever written to this file.
pub(super) fn has_records(path: &Path) -> bool {
    let mut head = [0; 16];
    let read = File::open(path).and_then(|file| file.read_exact_at(&mut head, HEADER_BYTES));
    read.is_ok() && head != [0; 16]
}
