//! Memory that waits on disk for the next server, because its segment could not get its name again.
//!
//! The file has the regions before the shadow area, with holes for pages of zeros, and then their
//! CRC-32.
//!
//! - The file is complete or absent. It is written under another name, which is locked meanwhile.
//! - The next server deletes it before it serves. So the file is never older than the memory, also
//!   after a reboot.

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
use crate::lifecycle::open::allocate;
use crate::segment::Segment;

/// Bytes that are copied at a time.
pub(crate) const STEP_BYTES: u64 = 1 << 20;
/// Bytes between two syncs. The size of the file then shows the progress of the disk.
const SYNC_BYTES: u64 = 64 << 20;

/// The place of one server's saved memory. The file exists only between a stop and the next start.
#[derive(Clone, Debug)]
pub struct SavedMemory {
    path: PathBuf,
}

impl SavedMemory {
    /// Extension of the complete file.
    pub const EXTENSION: &str = "memory";
    /// Extension of the file while it is written.
    pub const PART_EXTENSION: &str = "memory-part";

    /// The place beside the file with the server's metadata.
    pub fn beside(metadata_file: &Path) -> SavedMemory {
        SavedMemory {
            path: metadata_file.with_extension(SavedMemory::EXTENSION),
        }
    }

    /// Path of the complete file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the disk is known to have room for the memory of `segment`.
    pub fn has_room_for(&self, segment: &Segment) -> bool {
        let needed_bytes = segment.bytes_used() + segment.table_bytes();
        let disk = rustix::fs::statvfs(self.folder());
        // A file system without a limit reports zero blocks.
        disk.is_ok_and(|disk| {
            disk.f_blocks == 0 || disk.f_bavail.saturating_mul(disk.f_frsize) >= needed_bytes
        })
    }

    /// Saves and retires `segment`, with this copy of its header. After an error, the segment still
    /// has its bytes.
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
            file.lock()?;
            write_memory(segment, header, &file)?;
            segment.retire();
            fs::rename(&part, &self.path)
        };
        if let Err(source) = save() {
            // The next server removes a file that stays.
            let _ = fs::remove_file(&part);
            return Err(self.failure("save the memory to", source));
        }
        // Without the sync, a power failure may lose the memory, as it loses any segment.
        let _ = self.sync_folder();
        Ok(())
    }

    /// Makes the segment from the saved memory, if there is any, and deletes the file. Call this
    /// before [`Segment::open`].
    ///
    /// # Errors
    /// [`ShmError::Saving`], [`ShmError::NameTaken`], [`ShmError::Full`], and those of a file that
    /// is damaged or does not match `spec`. The file stays then.
    pub fn load(&self, spec: &SegmentSpec) -> Result<(), ShmError> {
        if fs::symlink_metadata(&self.path)
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
        {
            // The start fails at the metadata in the same folder, with a better error.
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
            // Report the first error. If the file stays, the next server removes it.
            let _ = target.unlink();
            return Err(error);
        }
        if !target.is_current()? {
            return Err(ShmError::Missing { path: target.path });
        }
        saved.unlink()?;
        self.sync_folder()
            .map_err(|source| self.failure("sync the removal of", source))
    }

    /// Removes the file of a server that was killed while it saved. Fails if that server still
    /// runs.
    fn remove_part(&self) -> Result<(), ShmError> {
        let path = self.path.with_extension(SavedMemory::PART_EXTENSION);
        let Some(part) = SegmentFile::open_path(&path)? else {
            return Ok(());
        };
        // The writer of an empty file may be about to lock it.
        let is_empty = part.file_bytes()? == 0;
        if !part.lock()? {
            return Err(ShmError::Saving { path });
        }
        if is_empty { Ok(()) } else { part.unlink() }
    }

    /// Removes what an interrupted load has left under the name of the segment. Fails for any other
    /// file.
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

    fn failure(&self, action: &'static str, source: io::Error) -> ShmError {
        ShmError::Io {
            action,
            path: self.path.clone(),
            source,
        }
    }
}

/// Offset and length of each step of a copy, from the end of the header to the shadow area.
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

/// Appends `part` at `offset`, with holes for pages of zeros.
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

/// Copies all regions except the header to `target`, and checks the CRC.
fn read_memory(
    saved: &SegmentFile,
    header_crc: u32,
    target: &SegmentFile,
    regions: &Regions,
) -> Result<(), ShmError> {
    let failure = |source| ShmError::Io {
        action: "load the memory from",
        path: saved.path.clone(),
        source,
    };
    if saved.file_bytes()? != regions.shadow_offset + size_of_val(&header_crc) as u64 {
        return Err(ShmError::Damaged {
            path: saved.path.clone(),
        });
    }
    allocate(target, 0, regions.shadow_offset)?;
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
