//! Saves a server's memory to disk at shutdown and loads it at the next start. This is the fallback
//! when the segment's file was deleted from `/dev/shm` and can't be put back there.
//!
//! The saved file contains all regions before the shadow area, followed by their CRC-32. Pages of
//! zeros are stored as holes.
//!
//! - The file is either complete or absent, because we write it under a temporary name and then
//!   rename it. The temporary file is locked while we write.
//! - The next server deletes the file before it serves any request. So if the file exists, it is
//!   never stale, even after a reboot.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crc32fast::Hasher;

use crate::error::ShmError;
use crate::file::image::HeaderCopy;
use crate::file::object::{OpenMode, SegmentFile};
use crate::file::preflight;
use crate::layout::{BLOCK_BYTES, HEADER_BYTES, Regions, SegmentSpec, SegmentState};
use crate::segment::Segment;

/// The size of the chunks in which we copy a segment.
pub(crate) const STEP_BYTES: u64 = 1 << 20;
/// We sync after writing this many bytes, so that the file's size reflects the disk's actual
/// progress.
const SYNC_BYTES: u64 = 64 << 20;

/// The location on disk where a server saves its memory if it can't leave it in `/dev/shm`. The
/// file exists only between a shutdown and the next start.
#[derive(Clone, Debug)]
pub struct SavedMemory {
    path: PathBuf,
}

impl SavedMemory {
    /// The file extension of completely saved memory.
    pub const EXTENSION: &str = "memory";
    /// The file extension while the memory is still being written.
    pub const PART_EXTENSION: &str = "memory-part";

    /// Chooses a location next to the server's metadata file.
    pub fn beside(metadata_file: &Path) -> SavedMemory {
        SavedMemory {
            path: metadata_file.with_extension(SavedMemory::EXTENSION),
        }
    }

    /// Returns the path at which the completely saved memory is stored.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the disk has enough free space to save `segment`. Returns `false` if we can't tell.
    pub fn has_room_for(&self, segment: &Segment) -> bool {
        let needed_bytes = segment.bytes_used() + segment.table_bytes();
        let disk = rustix::fs::statvfs(self.folder());
        // A file system without a size limit reports zero blocks.
        disk.is_ok_and(|disk| {
            disk.f_blocks == 0 || disk.f_bavail.saturating_mul(disk.f_frsize) >= needed_bytes
        })
    }

    /// Saves `segment` to disk with the given copy of its header, and marks the segment as retired.
    /// The segment's data is still intact after an error.
    pub(crate) fn save(&self, segment: &Segment, header: &HeaderCopy) -> Result<(), ShmError> {
        let part = self.path.with_extension(SavedMemory::PART_EXTENSION);
        let save = || {
            if !self.has_room_for(segment) {
                return Err(ErrorKind::StorageFull.into());
            }
            let mut options = File::options();
            options
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .custom_flags(libc::O_NOFOLLOW);
            let file = options.open(&part)?;
            // We can do without the lock, because nobody deletes a file whose lock they can't test.
            let _ = file.lock();
            write_memory(segment, header, &file)?;
            segment.retire();
            fs::rename(&part, &self.path)
        };
        if let Err(source) = save() {
            // If we can't remove the partial file, the next server will.
            let _ = fs::remove_file(&part);
            return Err(ShmError::io("save the memory to", &self.path, source));
        }
        // We ignore a failed sync. The only risk is losing the memory in a power failure, which
        // would equally destroy a segment in `/dev/shm`.
        let _ = self.sync_folder();
        Ok(())
    }

    /// If the previous server saved its memory to disk, recreates the segment from that file and
    /// then deletes the file. Call this before [`Segment::open`].
    ///
    /// # Errors
    /// [`ShmError::Saving`], [`ShmError::NameTaken`] or [`ShmError::Full`], or an error saying that
    /// the file is damaged or doesn't match `spec`. The saved file is kept in all these cases.
    pub fn load(&self, spec: &SegmentSpec) -> Result<(), ShmError> {
        if fs::symlink_metadata(&self.path)
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
        {
            // The server will soon fail to open its metadata in the same folder, with a more
            // helpful error.
            return Ok(());
        }
        self.remove_part()?;
        let Some(saved) = SegmentFile::open_path(&self.path)? else {
            return Ok(());
        };
        let header = HeaderCopy::of(&saved)?;
        let header_crc = crc32fast::hash(header.bytes());
        let header = header.in_this_boot()?;
        let regions = header.verify_saved(spec, &saved.path)?;
        self.free_name(spec, &header)?;
        preflight::check(regions.shadow_offset)?;
        let target = SegmentFile::open(&spec.cluster, spec.id, OpenMode::New)?;
        target.wait_for_lock()?;
        let loaded = read_memory(&saved, header_crc, &target, &regions);
        if let Err(error) = loaded.and_then(|()| header.finish(&target, &regions)) {
            // Report the original error. If the cleanup fails too, the next server removes the
            // file.
            let _ = target.unlink();
            return Err(error);
        }
        if !target.is_current()? {
            return Err(ShmError::Missing { path: target.path });
        }
        saved.unlink()?;
        self.sync_folder()
            .map_err(|source| ShmError::io("sync the removal of", &self.path, source))
    }

    /// Removes the partial file of a server that was killed while saving its memory. Fails if that
    /// server is in fact still saving.
    fn remove_part(&self) -> Result<(), ShmError> {
        let path = self.path.with_extension(SavedMemory::PART_EXTENSION);
        let Some(part) = SegmentFile::open_path(&path)? else {
            return Ok(());
        };
        // An empty file may belong to a server that has just created it and is about to lock it, so
        // we must not remove it.
        let is_empty = part.file_bytes()? == 0;
        if !part.lock_shared()? {
            return Err(ShmError::Saving { path });
        }
        if is_empty { Ok(()) } else { part.unlink() }
    }

    /// Clears the segment's path for loading the saved memory. We only remove leftovers, such as
    /// those of an interrupted load, and fail if any other file is there.
    fn free_name(&self, spec: &SegmentSpec, header: &HeaderCopy) -> Result<(), ShmError> {
        let taken = |path| ShmError::NameTaken {
            path,
            saved: self.path.clone(),
        };
        let other = match SegmentFile::open(&spec.cluster, spec.id, OpenMode::ReadWrite) {
            Err(ShmError::Missing { .. }) => return Ok(()),
            Err(
                ShmError::Foreign { path, .. }
                | ShmError::Exposed { path, .. }
                | ShmError::NotAFile { path },
            ) => {
                return Err(taken(path));
            }
            other => other?,
        };
        let is_unused = other.wait_for_lock().is_ok() && other.is_current()?;
        let found = HeaderCopy::of(&other)?;
        let is_leftover = found.is_unfinished() || found.state() == SegmentState::Retired;
        if is_unused && (is_leftover || found.bytes() == header.bytes()) {
            return other.unlink();
        }
        Err(taken(other.path))
    }

    fn folder(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("."))
    }

    fn sync_folder(&self) -> io::Result<()> {
        File::open(self.folder())?.sync_all()
    }
}

/// Divides the file between the header and the shadow area into chunks for copying. Yields the
/// offset and length of each chunk.
pub(crate) fn steps(regions: &Regions) -> impl Iterator<Item = (u64, usize)> + use<> {
    let end = regions.shadow_offset;
    let offsets = (HEADER_BYTES as u64..end).step_by(STEP_BYTES as usize);
    offsets.map(move |offset| (offset, STEP_BYTES.min(end - offset) as usize))
}

fn write_memory(segment: &Segment, header: &HeaderCopy, file: &File) -> io::Result<()> {
    let regions = segment.map.regions();
    file.write_all_at(header.bytes(), 0)?;
    let mut crc = Hasher::new_with_initial(crc32fast::hash(header.bytes()));
    let mut buffer = vec![0; STEP_BYTES as usize];
    for (offset, len_bytes) in steps(regions) {
        let part = &mut buffer[..len_bytes];
        segment.file.file.read_exact_at(part, offset)?;
        crc.update(part);
        write_sparse(file, part, offset)?;
        if offset % SYNC_BYTES < STEP_BYTES {
            file.sync_data()?;
        }
    }
    file.write_all_at(&crc.finalize().to_le_bytes(), regions.shadow_offset)?;
    file.sync_all()
}

/// Appends `part` to the file at `offset`, leaving holes for pages of zeros.
fn write_sparse(file: &File, part: &[u8], offset: u64) -> io::Result<()> {
    file.set_len(offset + part.len() as u64)?;
    let pages = (offset..)
        .step_by(BLOCK_BYTES)
        .zip(part.chunks(BLOCK_BYTES));
    for (offset, page) in pages {
        if page != [0; BLOCK_BYTES] {
            file.write_all_at(page, offset)?;
        }
    }
    Ok(())
}

/// Copies everything after the header from the saved file to `target`, and verifies the CRC.
fn read_memory(
    saved: &SegmentFile,
    header_crc: u32,
    target: &SegmentFile,
    regions: &Regions,
) -> Result<(), ShmError> {
    let failure = |source| ShmError::io("load the memory from", &saved.path, source);
    if saved.file_bytes()? != regions.shadow_offset + size_of_val(&header_crc) as u64 {
        return Err(ShmError::Damaged {
            path: saved.path.clone(),
        });
    }
    target.allocate(0..regions.shadow_offset)?;
    let mut crc = Hasher::new_with_initial(header_crc);
    let mut buffer = vec![0; STEP_BYTES as usize];
    for (offset, len_bytes) in steps(regions) {
        let part = &mut buffer[..len_bytes];
        saved.file.read_exact_at(part, offset).map_err(failure)?;
        crc.update(part);
        target.file.write_all_at(part, offset).map_err(failure)?;
    }
    let mut stored = [0; 4];
    saved
        .file
        .read_exact_at(&mut stored, regions.shadow_offset)
        .map_err(failure)?;
    if u32::from_le_bytes(stored) != crc.finalize() {
        return Err(ShmError::Damaged {
            path: saved.path.clone(),
        });
    }
    Ok(())
}
