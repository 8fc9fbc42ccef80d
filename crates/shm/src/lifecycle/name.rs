//! The name of a served segment, which a cleaner of /dev/shm or a person may remove or replace.
//!
//! The server continues with the open file, but the memory would end with its process. Linux cannot
//! link a deleted file again. So a server that stops moves the memory to a new file with the name.
//! Without the name or the room, it saves the memory on disk.
//!
//! - The new file is locked, and its magic is written last. Other servers treat it like a segment
//!   that is being created.
//! - Another file with the name is never deleted. It gets the suffix `.displaced`.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{AtFlags, CWD, FallocateFlags, fallocate, linkat};

use crate::error::ShmError;
use crate::file::identity;
use crate::file::image::HeaderCopy;
use crate::file::object::{OpenMode, SegmentFile};
use crate::file::preflight;
use crate::layout::HEADER_BYTES;
use crate::lifecycle::open::allocate;
use crate::lifecycle::purge::holder_of;
use crate::lifecycle::saved::{STEP_BYTES, SavedMemory, steps};
use crate::mapping::mapping_lock::is_mapped;
use crate::segment::Segment;

/// Place of the memory for the next server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// The path of the segment leads to the memory again.
    Named,
    /// The memory is on disk.
    Saved,
}

impl Segment {
    /// Whether the path is known to lead to another file, or to none.
    pub fn has_lost_name(&self) -> bool {
        self.file.is_current().is_ok_and(|is_current| !is_current)
    }

    /// Whether the next server cannot get this file. Then its mappings cannot follow the memory.
    pub fn must_move(&self, cluster: &str) -> bool {
        self.is_deleted() || (self.has_lost_name() && self.is_name_taken(cluster).is_err())
    }

    /// Whether the file has no name at all.
    fn is_deleted(&self) -> bool {
        self.file
            .file
            .metadata()
            .is_ok_and(|stat| stat.nlink() == 0)
    }

    /// Checks that the next server would have the name and the memory that it needs, and that no
    /// mapping would end for it.
    ///
    /// # Errors
    /// [`ShmError::Foreign`] and [`ShmError::Busy`] for the file that has the name now,
    /// [`ShmError::Mapped`] for this one, or [`ShmError::Full`].
    pub fn check_regain_name(&self, cluster: &str) -> Result<(), ShmError> {
        self.is_name_taken(cluster)?;
        if !self.is_deleted() {
            return Ok(());
        }
        if is_mapped(&self.file)? {
            return Err(ShmError::Mapped {
                path: self.path().to_owned(),
            });
        }
        let regions = self.map.regions();
        let needed_bytes = if regions.has_registers() {
            regions.shadow_offset
        } else {
            HEADER_BYTES as u64
        };
        preflight::check(needed_bytes)
    }

    /// Leaves the memory of a segment without its name for the next server. Call it after
    /// [`Segment::mark_clean`]; no operation may follow.
    ///
    /// # Errors
    /// That of the disk, if /dev/shm has failed too. The memory is lost then.
    pub fn keep(&self, cluster: &str, saved: &SavedMemory) -> Result<Kept, ShmError> {
        // A failed attempt may retire the segment, so the header is read first.
        let header = HeaderCopy::of(&self.file)?;
        if self.regain_name(cluster, &header, false).is_ok() {
            return Ok(Kept::Named);
        }
        let Err(error) = saved.save(self, &header) else {
            // Idle readers keep the old file open, and the next server may need its room.
            if self.may_free() {
                self.free(HEADER_BYTES as u64, self.map.regions().file_bytes);
            }
            return Ok(Kept::Saved);
        };
        // This comes last, because it loses the memory if another program takes the freed room.
        self.regain_name(cluster, &header, self.may_free())
            .map_err(|_| error)?;
        Ok(Kept::Named)
    }

    /// Makes the path lead to this memory again. With `frees`, each part is freed before its copy
    /// is allocated.
    fn regain_name(&self, cluster: &str, header: &HeaderCopy, frees: bool) -> Result<(), ShmError> {
        let path = self.path();
        if self.is_name_taken(cluster)? {
            let renamed = fs::rename(path, path.with_added_extension("displaced"));
            renamed.map_err(|source| self.failure("rename", source))?;
        }
        let own = format!("/proc/self/fd/{}", self.file.file.as_raw_fd());
        // This succeeds for a file that was only renamed.
        if linkat(CWD, own, CWD, path, AtFlags::SYMLINK_FOLLOW).is_ok() {
            return Ok(());
        }
        if !frees {
            preflight::check(self.map.regions().shadow_offset)?;
        }
        let target = SegmentFile::open(cluster, self.server(), OpenMode::New)?;
        // `list` and `probe` hold the lock for an instant.
        target.wait_for_lock()?;
        if let Err(error) = self.move_to(&target, header, frees) {
            // Report the first error. If the file stays, the next server removes it.
            let _ = target.unlink();
            return Err(error);
        }
        // A cleaner may have removed the new file too.
        if target.is_current()? {
            Ok(())
        } else {
            Err(ShmError::Missing { path: target.path })
        }
    }

    /// Whether another file has the name. Fails if that file must keep it.
    fn is_name_taken(&self, cluster: &str) -> Result<bool, ShmError> {
        let path = self.path().to_owned();
        let Ok(stat) = fs::symlink_metadata(&path) else {
            return Ok(false);
        };
        let owner = stat.uid();
        let ours = identity::user_id();
        // The folder is sticky, so only root can rename the file of another user.
        if owner != ours && ours != 0 {
            return Err(ShmError::Foreign { path, owner, ours });
        }
        let other = SegmentFile::open(cluster, self.server(), OpenMode::ReadOnly);
        match other.ok().as_ref().and_then(holder_of) {
            Some(pid) => Err(ShmError::Busy { path, pid }),
            None => Ok(true),
        }
    }

    fn move_to(
        &self,
        target: &SegmentFile,
        header: &HeaderCopy,
        frees: bool,
    ) -> Result<(), ShmError> {
        let regions = self.map.regions();
        let failure = |source| self.failure("copy the memory to", source);
        allocate(target, 0, HEADER_BYTES as u64)?;
        self.retire();
        let mut buffer = vec![0; STEP_BYTES as usize];
        for (offset, len_bytes) in steps(regions) {
            let part = &mut buffer[..len_bytes];
            self.file
                .file
                .read_exact_at(part, offset)
                .map_err(failure)?;
            if frees {
                self.free(offset, len_bytes as u64);
            }
            allocate(target, offset, len_bytes as u64)?;
            target.file.write_all_at(part, offset).map_err(failure)?;
        }
        header.finish(target, regions)
    }

    /// Whether a copy needs the room of this file, and may have it. Mappings and other replicas
    /// would read zeros.
    fn may_free(&self) -> bool {
        let regions = self.map.regions();
        let is_short = preflight::check(regions.shadow_offset).is_err();
        let is_unmapped = is_mapped(&self.file).is_ok_and(|is_mapped| !is_mapped);
        is_short && is_unmapped && self.is_deleted() && !regions.has_registers()
    }

    /// Frees a range of the retired file. After an error, the range only stays allocated.
    fn free(&self, offset: u64, len_bytes: u64) {
        let _ = fallocate(
            &self.file.file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            offset,
            len_bytes,
        );
    }

    fn failure(&self, action: &'static str, source: io::Error) -> ShmError {
        ShmError::Io {
            action,
            path: self.path().to_owned(),
            source,
        }
    }
}
