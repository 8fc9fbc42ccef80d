//! A private copy of the header, which is checked before the file is mapped.
//!
//! The header is read with `pread`, so a file that is too short is an error instead of a SIGBUS.
//! Each field is compared with the expected value before it is used. The header has no checksum,
//! because most fields change while the segment is in use.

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
    /// Reads the header. Missing bytes of a short file are zero, so that the header is unfinished.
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

    /// Reads the header of a segment's file. An error contains the path.
    pub(crate) fn of(file: &SegmentFile) -> Result<HeaderCopy, ShmError> {
        HeaderCopy::read(&file.file).map_err(|source| ShmError::Io {
            action: "read",
            path: file.path.clone(),
            source,
        })
    }

    pub(crate) fn bytes(&self) -> &[u8; HEADER_BYTES] {
        &self.bytes
    }

    /// This header with the id of the current boot.
    pub(crate) fn in_this_boot(mut self) -> Result<HeaderCopy, ShmError> {
        let boot_id = identity::boot_id()?;
        self.bytes[offset_of!(SegmentHeader, boot_id)..][..boot_id.len()].copy_from_slice(&boot_id);
        Ok(self)
    }

    /// Completes a copy of the segment: sets the size of `target`, and writes this header. The
    /// magic comes last.
    pub(crate) fn finish(&self, target: &SegmentFile, regions: &Regions) -> Result<(), ShmError> {
        let failure = |source| ShmError::Io {
            action: "write",
            path: target.path.clone(),
            source,
        };
        let (magic, rest) = self.bytes.split_at(size_of_val(&MAGIC));
        target.file.set_len(regions.file_bytes).map_err(failure)?;
        target
            .file
            .write_all_at(rest, magic.len() as u64)
            .map_err(failure)?;
        target.file.write_all_at(magic, 0).map_err(failure)
    }

    /// Whether the segment is being created, or its creation was interrupted.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.u64_at(offset_of!(SegmentHeader, magic)) == 0
    }

    pub(crate) fn state(&self) -> SegmentState {
        SegmentState::from_word(self.u32_at(offset_of!(SegmentHeader, state)))
    }

    /// Process id of the server, 0 after a clean stop.
    pub(crate) fn pid(&self) -> u32 {
        self.u32_at(offset_of!(SegmentHeader, pid))
    }

    pub(crate) fn id(&self) -> u32 {
        self.u32_at(offset_of!(SegmentHeader, id))
    }

    /// Number of servers of the cluster.
    pub(crate) fn n(&self) -> u32 {
        self.u32_at(offset_of!(SegmentHeader, n))
    }

    pub(crate) fn k_bytes(&self) -> u64 {
        self.u64_at(offset_of!(SegmentHeader, k_bytes))
    }

    /// Checks the header for a server of this specification, and returns the regions. The number of
    /// servers may differ, because the cluster may have grown.
    pub(crate) fn verify_for(
        &self,
        spec: &SegmentSpec,
        file: &SegmentFile,
    ) -> Result<Regions, ShmError> {
        self.verify_spec(spec, &file.path, file.file_bytes()?)
    }

    /// Like [`HeaderCopy::verify_for`], for saved memory. Its file has another size than the
    /// segment.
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

    /// Checks all fields that do not depend on the configuration, and returns the regions.
    pub(crate) fn verify(
        &self,
        path: &Path,
        file_bytes: u64,
        cluster: &str,
        id: u32,
    ) -> Result<Regions, ShmError> {
        self.verify_layout(path)?;
        let boot_id = identity::boot_id()?;
        same(path, "cluster name", self.cluster(), cluster.to_owned())?;
        same(path, "server id", self.id(), id)?;
        same(
            path,
            "block size",
            self.u32_at(offset_of!(SegmentHeader, block_bytes)),
            BLOCK_BYTES as u32,
        )?;
        let found = uuid::Uuid::from_bytes(self.bytes_at(offset_of!(SegmentHeader, boot_id)));
        same(path, "boot id", found, uuid::Uuid::from_bytes(boot_id))?;
        self.verify_regions(path, file_bytes)
    }

    /// Checks magic and layout version, which have the same place in every version.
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

    /// Computes the regions from k and the slots, and compares them with the header and the file
    /// size.
    fn verify_regions(&self, path: &Path, file_bytes: u64) -> Result<Regions, ShmError> {
        let base = offset_of!(SegmentHeader, region_table);
        let slot_count = self.u32_at(base + offset_of!(RegionTable, slot_count));
        let slot_bytes = self.u32_at(base + offset_of!(RegionTable, slot_bytes));
        let Some(regions) = Regions::new(self.k_bytes(), slot_count, slot_bytes) else {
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

/// Rejects a field with another value than the expected one.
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
