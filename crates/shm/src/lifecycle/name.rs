//! Preserves the memory when a segment's file is deleted or replaced while its server is running,
//! for example by an operator or a job that cleans up `/dev/shm`.
//!
//! The server can keep using the open file, but the memory would vanish when the process exits, and
//! Linux can't relink a deleted file. So at shutdown, the server copies the memory to a new file at
//! the original path. If that path is unavailable or `/dev/shm` is too full, it saves the memory to
//! disk instead.
//!
//! - The new file is locked, and its magic number is written last, so other servers treat it like a
//!   segment that is still being created.
//! - If another file occupies the path, we never delete it, but rename it with the suffix
//!   `.displaced`.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{AtFlags, CWD, linkat};

use crate::error::ShmError;
use crate::file::identity;
use crate::file::image::HeaderCopy;
use crate::file::object::{OpenMode, SegmentFile};
use crate::file::preflight;
use crate::layout::HEADER_BYTES;
use crate::lifecycle::purge::holder_of;
use crate::lifecycle::saved::{STEP_BYTES, SavedMemory, steps};
use crate::mapping::mapping_lock::is_mapped;
use crate::segment::Segment;

/// Where [`Segment::keep`] has left the memory for the next server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// The memory is back at the segment's usual path in `/dev/shm`.
    Named,
    /// The memory has been saved to disk.
    Saved,
}

impl Segment {
    /// Whether the segment's path is known to no longer refer to our open file, because the file
    /// was deleted, renamed or replaced.
    pub fn has_lost_name(&self) -> bool {
        self.file.is_current().is_ok_and(|is_current| !is_current)
    }

    /// Whether the memory will have to be copied to another file for the next server, because our
    /// file can't get its path back. Programs that map the current file would then be cut off from
    /// the memory.
    pub fn must_move(&self, cluster: &str) -> bool {
        self.is_deleted() || (self.has_lost_name() && self.is_name_taken(cluster).is_err())
    }

    /// Whether our open file has been deleted, as opposed to merely renamed.
    fn is_deleted(&self) -> bool {
        if self.file.is_anonymous {
            return self.has_lost_name();
        }
        self.file
            .file
            .metadata()
            .is_ok_and(|stat| stat.nlink() == 0)
    }

    /// For a segment whose file has lost its path, checks that a restart could put the memory back
    /// there without invalidating any program's mapping.
    ///
    /// # Errors
    /// - [`ShmError::Foreign`] or [`ShmError::Busy`] if the path is occupied by a file that we
    ///   can't displace.
    /// - [`ShmError::Mapped`] if the memory has to be copied while programs still map it.
    /// - [`ShmError::Full`] if there is no room for the copy.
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
        let needed_bytes = if regions.has_registers() || !self.can_punch_holes() {
            regions.shadow_offset
        } else {
            HEADER_BYTES as u64
        };
        preflight::check(needed_bytes)
    }

    /// Preserves the memory for the next server after the segment's file has been deleted or
    /// replaced. We prefer putting it back in `/dev/shm`, and fall back to saving it to disk. Call
    /// this after [`Segment::mark_clean`], and don't use the segment afterwards.
    ///
    /// # Errors
    /// If both fail, the memory is lost and we return the disk's error.
    pub fn keep(&self, cluster: &str, saved: &SavedMemory) -> Result<Kept, ShmError> {
        // Read the header first, because even a failed attempt can mark the segment as retired.
        let header = HeaderCopy::of(&self.file)?;
        if self.regain_name(cluster, &header, false).is_ok() {
            return Ok(Kept::Named);
        }
        let Err(error) = saved.save(self, &header) else {
            // Idle clients may keep the old file open, so free its pages explicitly if the next
            // server needs the room.
            if self.may_free() {
                self.free(HEADER_BYTES as u64, self.map.regions().file_bytes);
            }
            return Ok(Kept::Saved);
        };
        // As a last resort, free the old file piece by piece while we copy it. This is risky: if
        // another program grabs the freed space, we lose the memory.
        self.regain_name(cluster, &header, self.may_free())
            .map_err(|_| error)?;
        Ok(Kept::Named)
    }

    /// Puts this memory back at the segment's path, by relinking our file or else by copying it. If
    /// `free_source` is set, each chunk of the old file is freed before its copy is allocated, so
    /// the copy needs no extra room.
    fn regain_name(
        &self,
        cluster: &str,
        header: &HeaderCopy,
        free_source: bool,
    ) -> Result<(), ShmError> {
        let path = self.path();
        if self.is_name_taken(cluster)? {
            let renamed = fs::rename(path, path.with_added_extension("displaced"));
            renamed.map_err(|source| ShmError::io("rename", self.path(), source))?;
        }
        let own = format!("/proc/self/fd/{}", self.file.file.as_raw_fd());
        // Linking works if our file was merely renamed, but not if it was deleted.
        if linkat(CWD, own, CWD, path, AtFlags::SYMLINK_FOLLOW).is_ok() {
            return Ok(());
        }
        if !free_source {
            preflight::check(self.map.regions().shadow_offset)?;
        }
        let target = SegmentFile::open(cluster, self.server(), OpenMode::New)?;
        // `list` or `probe` in another process may be holding the lock briefly.
        target.wait_for_lock()?;
        if let Err(error) = self.move_to(&target, header, free_source) {
            // Report the original error. If the cleanup fails too, the next server removes the
            // file.
            let _ = target.unlink();
            return Err(error);
        }
        // Whatever deleted the old file may have deleted the new one too.
        if target.is_current()? {
            Ok(())
        } else {
            Err(ShmError::Missing { path: target.path })
        }
    }

    /// Whether another file occupies the segment's path. Fails if we can't move that file aside,
    /// because it belongs to another user or a running server.
    fn is_name_taken(&self, cluster: &str) -> Result<bool, ShmError> {
        let path = self.path().to_owned();
        let Ok(stat) = fs::symlink_metadata(&path) else {
            return Ok(false);
        };
        let owner = stat.uid();
        let ours = identity::user_id();
        // `/dev/shm` has the sticky bit set, so only root can rename another user's file.
        if owner != ours && ours != 0 {
            return Err(ShmError::Foreign { path, owner, ours });
        }
        let other = SegmentFile::open(cluster, self.server(), OpenMode::ReadOnly);
        match other.ok().as_ref().and_then(holder_of) {
            Some(pid) => Err(ShmError::Busy { path, pid }),
            None => Ok(true),
        }
    }

    /// Copies the segment into the new file `target`, and marks the old file as retired. If
    /// `free_source` is set, each chunk of the old file is freed as soon as it has been read.
    fn move_to(
        &self,
        target: &SegmentFile,
        header: &HeaderCopy,
        free_source: bool,
    ) -> Result<(), ShmError> {
        let regions = self.map.regions();
        let failure = |source| ShmError::io("copy the memory to", self.path(), source);
        target.allocate(0..HEADER_BYTES as u64)?;
        self.retire();
        let mut buffer = vec![0; STEP_BYTES as usize];
        for (offset, len_bytes) in steps(regions) {
            let part = &mut buffer[..len_bytes];
            self.file
                .file
                .read_exact_at(part, offset)
                .map_err(failure)?;
            if free_source {
                self.free(offset, len_bytes as u64);
            }
            target.allocate(offset..offset + len_bytes as u64)?;
            target.file.write_all_at(part, offset).map_err(failure)?;
        }
        header.finish(target, regions)
    }

    /// Whether we should free this file's pages to make room for a copy of it. We do that only if
    /// memory is short and the file is deleted, unmapped and unreplicated, because programs and
    /// other replicas would otherwise start reading zeros.
    fn may_free(&self) -> bool {
        let regions = self.map.regions();
        let is_short = preflight::check(regions.shadow_offset).is_err();
        let is_unmapped = is_mapped(&self.file).is_ok_and(|is_mapped| !is_mapped);
        is_short
            && is_unmapped
            && self.can_punch_holes()
            && self.is_deleted()
            && !regions.has_registers()
    }

    /// Frees a range of our old file by punching a hole. We ignore errors, since the range then
    /// just stays allocated.
    fn free(&self, offset: u64, len_bytes: u64) {
        let _ = self.file.punch(offset..offset + len_bytes);
    }
}
