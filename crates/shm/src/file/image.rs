//! Validates a segment's header before the file is mapped.
//!
//! We read the header into a private copy with `pread`, so a truncated file causes an error rather
//! than a SIGBUS. The header has no checksum, because most of its fields change while the segment
//! is in use. Instead, we compare each field with its expected value before relying on it.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::error::ShmError;
use crate::file::identity;
use crate::file::object::SegmentFile;
use crate::layout::{
    BLOCK_BYTES, HEADER_BYTES, LAYOUT_VERSION, MAGIC, RegionTable, Regions, SegmentHeader,
    SegmentSpec, SegmentState,
};

/// A private copy of a segment's header.
pub(crate) struct HeaderCopy {
    bytes: [u8; HEADER_BYTES],
}

impl HeaderCopy {
    /// Reads the header. If the file is too short, the missing bytes read as zeros, so an empty
    /// file looks like a segment that is still being created.
    pub(crate) fn read(file: &File) -> io::Result<HeaderCopy> {
        let mut bytes = [0; HEADER_BYTES];
        let mut have = 0;
        while have < HEADER_BYTES {
            match file.read_at(&mut bytes[have..], have as u64) {
                Ok(0) => break,
                Ok(more) => have += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(HeaderCopy { bytes })
    }

    /// Like [`HeaderCopy::read`], but adds the file's path to any error.
    pub(crate) fn of(file: &SegmentFile) -> Result<HeaderCopy, ShmError> {
        HeaderCopy::read(&file.file).map_err(|source| ShmError::io("read", &file.path, source))
    }

    pub(crate) fn bytes(&self) -> &[u8; HEADER_BYTES] {
        &self.bytes
    }

    /// Replaces the boot ID with the current one, so that a header that was saved to disk is valid
    /// after a reboot.
    pub(crate) fn in_this_boot(mut self) -> Result<HeaderCopy, ShmError> {
        let boot_id = identity::boot_id()?;
        self.bytes[offset_of!(SegmentHeader, boot_id)..][..boot_id.len()].copy_from_slice(&boot_id);
        Ok(self)
    }

    /// Completes a copy of the segment by setting the size of `target` and writing this header to
    /// it. The magic number is written last, because it marks the file as complete.
    pub(crate) fn finish(&self, target: &SegmentFile, regions: &Regions) -> Result<(), ShmError> {
        let failure = |source| ShmError::io("write", &target.path, source);
        let (magic, rest) = self.bytes.split_at(size_of_val(&MAGIC));
        target.file.set_len(regions.file_bytes).map_err(failure)?;
        target
            .file
            .write_all_at(rest, magic.len() as u64)
            .map_err(failure)?;
        target.file.write_all_at(magic, 0).map_err(failure)
    }

    /// Whether the magic number is missing, because the segment is still being created or its
    /// creation was interrupted.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.u64_at(offset_of!(SegmentHeader, magic)) == 0
    }

    pub(crate) fn state(&self) -> SegmentState {
        SegmentState::from_word(self.u32_at(offset_of!(SegmentHeader, state)))
    }

    /// The server's process ID, or 0 after a clean shutdown.
    pub(crate) fn pid(&self) -> u32 {
        self.u32_at(offset_of!(SegmentHeader, pid))
    }

    pub(crate) fn id(&self) -> u32 {
        self.u32_at(offset_of!(SegmentHeader, id))
    }

    /// The number of servers in the cluster.
    pub(crate) fn n(&self) -> u32 {
        self.u32_at(offset_of!(SegmentHeader, n))
    }

    pub(crate) fn k_bytes(&self) -> u64 {
        self.u64_at(offset_of!(SegmentHeader, k_bytes))
    }

    /// Checks that the header matches `spec`, and returns the layout of the file. The number of
    /// servers is allowed to differ, because the cluster may have grown.
    pub(crate) fn verify_for(
        &self,
        spec: &SegmentSpec,
        file: &SegmentFile,
    ) -> Result<Regions, ShmError> {
        self.verify_spec(spec, &file.path, file.file_bytes()?)
    }

    /// Like [`HeaderCopy::verify_for`], but for memory that was saved to disk. That file's size
    /// differs from the segment's, so we don't check it here.
    pub(crate) fn verify_saved(
        &self,
        spec: &SegmentSpec,
        path: &Path,
    ) -> Result<Regions, ShmError> {
        let file_bytes = self
            .u64_at(offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, file_bytes));
        self.verify_spec(spec, path, file_bytes)
    }

    fn verify_spec(
        &self,
        spec: &SegmentSpec,
        path: &Path,
        file_bytes: u64,
    ) -> Result<Regions, ShmError> {
        let regions = self.verify(path, file_bytes, &spec.cluster, spec.id)?;
        same(path, "k times replicas", self.k_bytes(), spec.k_bytes)?;
        same(path, "on_demand", regions.is_on_demand(), spec.is_on_demand)?;
        let kind = |registers| {
            if registers {
                "replicated"
            } else {
                "not replicated"
            }
        };
        same(
            path,
            "blocks that are",
            kind(regions.has_registers()),
            kind(spec.registers),
        )?;
        Ok(regions)
    }

    /// Checks everything except the configured size and replication, and returns the layout of the
    /// file.
    pub(crate) fn verify(
        &self,
        path: &Path,
        file_bytes: u64,
        cluster: &str,
        id: u32,
    ) -> Result<Regions, ShmError> {
        self.verify_layout(path)?;
        let boot_id = uuid::Uuid::from_bytes(identity::boot_id()?);
        same(path, "cluster name", self.cluster(), cluster.to_owned())?;
        same(path, "server id", self.id(), id)?;
        same(
            path,
            "block size",
            self.u32_at(offset_of!(SegmentHeader, block_bytes)),
            BLOCK_BYTES as u32,
        )?;
        let found = uuid::Uuid::from_bytes(self.bytes_at(offset_of!(SegmentHeader, boot_id)));
        if !found.is_nil() && !boot_id.is_nil() {
            same(path, "boot id", found, boot_id)?;
        }
        self.verify_regions(path, file_bytes)
    }

    /// Checks the magic number and the layout version, which are at the same offsets in every
    /// version.
    pub(crate) fn verify_layout(&self, path: &Path) -> Result<(), ShmError> {
        same(
            path,
            "magic",
            self.u64_at(offset_of!(SegmentHeader, magic)),
            MAGIC,
        )?;
        match self.u32_at(offset_of!(SegmentHeader, layout)) {
            LAYOUT_VERSION => Ok(()),
            found => Err(ShmError::Layout {
                path: path.into(),
                found,
                ours: LAYOUT_VERSION,
            }),
        }
    }

    /// Recomputes the file's layout from the data size and the redo slot parameters, and checks it
    /// against both the offsets in the header and the actual file size.
    fn verify_regions(&self, path: &Path, file_bytes: u64) -> Result<Regions, ShmError> {
        let base = offset_of!(SegmentHeader, region_table);
        let slot_count = self.u32_at(base + offset_of!(RegionTable, slot_count));
        let slot_bytes = self.u32_at(base + offset_of!(RegionTable, slot_bytes));
        let is_on_demand = self.u32_at(offset_of!(SegmentHeader, on_demand)) != 0;
        let Some(regions) = Regions::new(self.k_bytes(), slot_count, slot_bytes, is_on_demand)
        else {
            let found = format!("k {}, {slot_count} slots of {slot_bytes}", self.k_bytes());
            return Err(mismatch(path, "sizes", found, "valid sizes"));
        };
        let fields = [
            (
                "table offset",
                offset_of!(RegionTable, table_offset),
                regions.table_offset,
            ),
            (
                "table size",
                offset_of!(RegionTable, table_bytes),
                regions.table_bytes,
            ),
            (
                "data offset",
                offset_of!(RegionTable, data_offset),
                regions.data_offset,
            ),
            (
                "data size",
                offset_of!(RegionTable, data_bytes),
                regions.k_bytes,
            ),
            (
                "slots offset",
                offset_of!(RegionTable, slots_offset),
                regions.slots_offset,
            ),
            (
                "slots size",
                offset_of!(RegionTable, slots_bytes),
                regions.slots_bytes,
            ),
            (
                "shadow offset",
                offset_of!(RegionTable, shadow_offset),
                regions.shadow_offset,
            ),
            (
                "shadow size",
                offset_of!(RegionTable, shadow_bytes),
                regions.k_bytes,
            ),
            (
                "end of the file",
                offset_of!(RegionTable, file_bytes),
                regions.file_bytes,
            ),
        ];
        for (what, offset, expected) in fields {
            same(path, what, self.u64_at(base + offset), expected)?;
        }
        same(path, "file size", file_bytes, regions.file_bytes)?;
        Ok(regions)
    }

    fn cluster(&self) -> String {
        let at = offset_of!(SegmentHeader, cluster);
        let len_bytes = usize::from(self.bytes[at]).min(63);
        String::from_utf8_lossy(&self.bytes[at + 1..][..len_bytes]).into_owned()
    }

    fn bytes_at<const N: usize>(&self, at: usize) -> [u8; N] {
        std::array::from_fn(|i| self.bytes[at + i])
    }

    fn u32_at(&self, at: usize) -> u32 {
        u32::from_le_bytes(self.bytes_at(at))
    }

    fn u64_at(&self, at: usize) -> u64 {
        u64::from_le_bytes(self.bytes_at(at))
    }
}

/// Fails unless the header field called `what` has the expected value.
fn same<T: PartialEq + Display>(
    path: &Path,
    what: &'static str,
    found: T,
    expected: T,
) -> Result<(), ShmError> {
    if found == expected {
        Ok(())
    } else {
        Err(mismatch(path, what, found, expected))
    }
}

fn mismatch(
    path: &Path,
    what: &'static str,
    found: impl Display,
    expected: impl Display,
) -> ShmError {
    ShmError::Mismatch {
        path: path.into(),
        what,
        found: found.to_string(),
        expected: expected.to_string(),
    }
}
