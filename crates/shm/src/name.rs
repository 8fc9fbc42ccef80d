//! The name of a served segment, which a cleaner of /dev/shm or a person may remove or replace.
//!
//! The server continues with the open file, but the memory would end with its process. Linux cannot link a deleted file
//! again. So a server that stops moves the memory to a new file with the name.
//!
//! - The new file is locked, and its magic is written last. Other servers treat it like a segment that is being created.
//! - Another file with the name is never deleted. It gets the suffix `.displaced`.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::Ordering::SeqCst;

use rustix::fs::{AtFlags, CWD, FallocateFlags, fallocate, linkat};

use crate::error::ShmError;
use crate::identity;
use crate::layout::{HEADER_BYTES, MAGIC, SegmentState};
use crate::mapping_lock::is_mapped;
use crate::object::{OpenMode, SegmentFile};
use crate::open::allocate;
use crate::preflight;
use crate::purge::holder_of;
use crate::segment::Segment;

/// Bytes that are moved at a time.
const STEP_BYTES: u64 = 1 << 20;

impl Segment {
    /// Whether the path is known to lead to another file, or to none.
    pub fn has_lost_name(&self) -> bool {
        self.file.is_current().is_ok_and(|is_current| !is_current)
    }

    /// Whether the file has no name at all. Then its mappings cannot follow the memory to a new file.
    pub fn is_deleted(&self) -> bool {
        self.file.file.metadata().is_ok_and(|stat| stat.nlink() == 0)
    }

    /// Checks that [`Segment::regain_name`] has the name and the memory that it needs, and that no mapping would end for it.
    ///
    /// # Errors
    /// [`ShmError::Foreign`] and [`ShmError::Busy`] for the file that has the name now, [`ShmError::Mapped`] for this one, or
    /// [`ShmError::Full`].
    pub fn check_regain_name(&self, cluster: &str) -> Result<(), ShmError> {
        self.is_name_taken(cluster)?;
        if !self.is_deleted() {
            return Ok(());
        }
        if is_mapped(&self.file)? {
            return Err(ShmError::Mapped { path: self.path().to_owned() });
        }
        let regions = self.map.regions();
        preflight::check(if regions.has_registers() { regions.shadow_offset } else { HEADER_BYTES as u64 })
    }

    /// Makes the path lead to this memory again. Call it after [`Segment::mark_clean`]; no operation may follow.
    ///
    /// # Errors
    /// [`ShmError::Foreign`], [`ShmError::Busy`], [`ShmError::Full`] or [`ShmError::Io`]. The memory is lost then.
    pub fn regain_name(&self, cluster: &str) -> Result<(), ShmError> {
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
        let target = SegmentFile::open(cluster, self.server(), OpenMode::New)?;
        // `list` and `probe` hold the lock for an instant.
        target.wait_for_lock()?;
        self.move_to(&target)
    }

    /// Whether another file has the name. Fails if that file must keep it.
    fn is_name_taken(&self, cluster: &str) -> Result<bool, ShmError> {
        let path = self.path().to_owned();
        let Ok(stat) = fs::symlink_metadata(&path) else { return Ok(false) };
        let (owner, ours) = (stat.uid(), identity::user_id());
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

    fn move_to(&self, target: &SegmentFile) -> Result<(), ShmError> {
        let regions = self.map.regions();
        let failure = |source| self.failure("copy the memory to", source);
        let mut header = [0; HEADER_BYTES];
        self.file.file.read_exact_at(&mut header, 0).map_err(failure)?;
        allocate(target, 0, HEADER_BYTES as u64)?;
        self.header().state.store(SegmentState::RETIRED, SeqCst);

        // Freeing each part first lets the move succeed on a full machine. Mappings and other replicas would read zeros.
        let is_short = preflight::check(regions.shadow_offset).is_err();
        let may_free = is_short && !regions.has_registers() && !is_mapped(&self.file)?;
        let mut buffer = vec![0; STEP_BYTES as usize];
        for offset in (HEADER_BYTES as u64..regions.shadow_offset).step_by(buffer.len()) {
            let len_bytes = STEP_BYTES.min(regions.shadow_offset - offset);
            let part = &mut buffer[..len_bytes as usize];
            self.file.file.read_exact_at(part, offset).map_err(failure)?;
            if may_free {
                // After an error, the part only stays allocated.
                let _ = fallocate(
                    &self.file.file,
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                    offset,
                    len_bytes,
                );
            }
            allocate(target, offset, len_bytes)?;
            target.file.write_all_at(part, offset).map_err(failure)?;
        }
        target.file.set_len(regions.file_bytes).map_err(failure)?;

        let (magic, rest) = header.split_at(size_of_val(&MAGIC));
        target.file.write_all_at(rest, magic.len() as u64).map_err(failure)?;
        target.file.write_all_at(magic, 0).map_err(failure)
    }

    fn failure(&self, action: &'static str, source: io::Error) -> ShmError {
        ShmError::Io { action, path: self.path().to_owned(), source }
    }
}
