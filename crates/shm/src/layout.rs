//! Layout of a segment, version 4: header, block table, redo slots, progress records, and the
//! position of each region.
//!
//! `docs/internals/segment.md` describes the same bytes; change both together. All words are
//! little-endian and naturally aligned. They are atomics, because other processes may access them
//! at any time, and Rust allows that only for atomics.

use std::mem::{offset_of, size_of};
use std::sync::atomic::{AtomicU32, AtomicU64};

use crate::error::ShmError;

/// Layout version of this crate. Segments of other versions are rejected.
pub const LAYOUT_VERSION: u32 = 4;

/// Bytes of a block, the unit of locking and atomicity. Also the page size.
pub const BLOCK_BYTES: usize = 4096;

/// Maximum length of a cluster name. With one byte for the length it fills 64 bytes.
pub const CLUSTER_NAME_MAX_BYTES: usize = 63;

/// Maximum k, 64 TiB. No sum of regions can overflow.
pub const K_MAX_BYTES: u64 = 1 << 46;

/// Maximum length of the stored path of the Raft log, in bytes.
const LOG_PATH_MAX_BYTES: usize = 1024;

/// Maximum length of the stored addresses of other servers, in bytes.
pub const SEEDS_MAX_BYTES: usize = 472;

/// "MCOMPSEG". It is written last, so a segment without it is unfinished.
pub(crate) const MAGIC: u64 = u64::from_le_bytes(*b"MCOMPSEG");

/// Bytes of the header page.
pub(crate) const HEADER_BYTES: usize = 4096;

/// Bytes of an entry of the block table: one cache line, so that two busy blocks do not slow each
/// other down.
pub(crate) const ENTRY_BYTES: usize = 64;

/// Redo slots of a new segment. Each thread uses the slot of its number; with more threads, some
/// share a slot and wait for each other.
pub(crate) const SLOT_COUNT: u32 = 128;

/// Maximum number of redo slots in a header, so that a damaged one cannot overflow a sum.
const SLOT_COUNT_MAX: u32 = 1 << 16;

/// Bytes of a redo slot's record. The pages are in a separate array, so that they are aligned.
pub(crate) const SLOT_RECORD_BYTES: usize = 64;

/// Progress records of a segment without replicas: as many as the default limit of connections.
pub(crate) const PROGRESS_COUNT: u32 = 4096;

/// Bytes of a progress record: one cache line, because each part of a request changes it.
pub(crate) const PROGRESS_BYTES: usize = 64;

/// Bytes of the register of a replicated block: its ballots and the results of its last operations.
pub const REGISTER_BYTES: usize = 512;

/// Bytes of a redo slot's page and register, in a segment with replicated blocks.
const SLOT_BYTES_WITH_REGISTER: u32 = (BLOCK_BYTES + REGISTER_BYTES) as u32;

/// State of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentState {
    /// A server is running on it, or was killed.
    Serving,
    /// The server stopped cleanly.
    Clean,
    /// The segment was purged or replaced. Processes that still map it must stop using it.
    Retired,
    /// An unknown value, which means the same as [`SegmentState::Retired`].
    Unknown(u32),
}

impl SegmentState {
    pub(crate) const SERVING: u32 = 1;
    pub(crate) const CLEAN: u32 = 2;
    pub(crate) const RETIRED: u32 = 3;

    pub(crate) fn from_word(word: u32) -> SegmentState {
        match word {
            SegmentState::SERVING => SegmentState::Serving,
            SegmentState::CLEAN => SegmentState::Clean,
            SegmentState::RETIRED => SegmentState::Retired,
            other => SegmentState::Unknown(other),
        }
    }
}

/// The header's `gate` word while the memory is served. Each bit is a reason not to serve it.
pub(crate) const GATE_OPEN: u32 = 0;
pub(crate) const GATE_RESTORING: u32 = 1;
pub(crate) const GATE_NEW: u32 = 2;
pub(crate) const GATE_LOST: u32 = 4;
/// Only with [`GATE_RESTORING`]: the restore has not written yet.
pub(crate) const GATE_UNCHANGED: u32 = 8;
/// The header's `move_gate` is closed.
pub(crate) const GATE_MOVE: u32 = 16;
pub(crate) const GATE_REMOVAL: u32 = 64;

/// Bit 0 of an entry's `flags`: the block is torn.
pub(crate) const FLAG_TORN: u32 = 1;

/// Bit 1 of an entry's `flags`: the block was rebuilt after the memory was lost.
pub(crate) const FLAG_REBUILT: u32 = 2;

/// Bit 2 of an entry's `flags`: a pager may store to the block.
pub(crate) const FLAG_EXCLUSIVE: u32 = 4;

/// Bit 3 of an entry's `flags`, only together with bit 0: the block is whole, but newer bytes were
/// lost with a pager.
pub(crate) const FLAG_LOST: u32 = 8;

/// Bit 4 of an entry's `flags`: the bytes of the block are those of a freed allocation.
pub(crate) const FLAG_FREED: u32 = 16;

/// Bit 5 of an entry's `flags`: an allocation has a byte of the block.
pub(crate) const FLAG_ALLOCATED: u32 = 32;

/// Bit of an entry's `shadow_change`: the block was torn at the cut. No epoch has this bit.
pub(crate) const TORN_AT_CUT: u64 = 1 << 63;

/// The header page.
///
/// Every write reads `cut`, so `cut`, `hold` and `ended`, which rarely change, have a cache line of
/// their own.
#[repr(C, align(4096))]
pub(crate) struct SegmentHeader {
    pub(crate) magic: AtomicU64,
    pub(crate) layout: AtomicU32,
    pub(crate) state: AtomicU32,
    pub(crate) gate: AtomicU32,
    pub(crate) block_bytes: AtomicU32,
    pub(crate) k_bytes: AtomicU64,
    pub(crate) id: AtomicU32,
    pub(crate) n: AtomicU32,
    /// One byte of length, the name, zeros.
    pub(crate) cluster: [AtomicU64; 8],
    pub(crate) boot_id: [AtomicU64; 2],
    pub(crate) segment_id: [AtomicU64; 2],
    pub(crate) incarnation: AtomicU64,
    pub(crate) restore_epoch: AtomicU64,
    pub(crate) pid: AtomicU32,
    reserved_0: AtomicU32,
    pub(crate) created_unix_ms: AtomicU64,
    /// Id of the Raft log that was applied to this memory.
    pub(crate) applied_log: AtomicU64,
    /// Last entry of that log for which memory with a new owner was zeroed.
    pub(crate) applied_index: AtomicU64,
    /// Replicated blocks: see [`crate::ReplicaLayout`].
    pub(crate) replica_layout: AtomicU64,
    /// Epoch × 2 + (1 while a cut is active).
    pub(crate) cut: AtomicU64,
    /// Epoch whose replies are withheld, 0 for none.
    pub(crate) hold: AtomicU64,
    /// Last entry that has ended an allocation in this memory, with the id of its log in the upper
    /// 16 bits.
    pub(crate) ended: AtomicU64,
    reserved_2: [AtomicU64; 5],
    pub(crate) region_table: RegionTable,
    /// Replicated blocks: see [`crate::ReplicaState`].
    pub(crate) replica_state: AtomicU64,
    /// Replicated blocks: highest membership epoch in which this memory has replied.
    pub(crate) replica_epoch: AtomicU64,
    /// Attempt of the last move × 8 + its stage; see `move_gate`.
    pub(crate) move_gate: AtomicU64,
    reserved_4: [AtomicU64; 15],
    /// Path of the Raft log: the first word is the length.
    pub(crate) log_path: [AtomicU64; 1 + LOG_PATH_MAX_BYTES / 8],
    /// Token of each pager that may hold blocks, or 0.
    pub(crate) pagers: [AtomicU64; 128],
    /// Longest lease that one of them may rely on, in milliseconds.
    pub(crate) pager_lease_ms: AtomicU64,
    /// One bit for each of them that is expired.
    pub(crate) expired_pagers: [AtomicU64; 2],
    /// One bit for each expired one from which a block was taken.
    pub(crate) broken_leases: [AtomicU64; 2],
    /// Blocks around all claims of each pager: the first one in the lower half, the end in the
    /// upper one.
    pub(crate) pager_spans: [AtomicU64; 128],
    /// One bit for each pager that has not confirmed the end of a mapping of freed memory.
    pub(crate) uninformed_pagers: [AtomicU64; 2],
    /// Addresses of other servers, as text: the first word is the length.
    pub(crate) seeds: [AtomicU64; 1 + SEEDS_MAX_BYTES / 8],
}

/// Positions of the regions in the header. Each process that opens a segment computes them from k,
/// and compares.
#[repr(C)]
pub(crate) struct RegionTable {
    pub(crate) table_offset: AtomicU64,
    pub(crate) table_bytes: AtomicU64,
    pub(crate) data_offset: AtomicU64,
    pub(crate) data_bytes: AtomicU64,
    pub(crate) slots_offset: AtomicU64,
    pub(crate) slots_bytes: AtomicU64,
    pub(crate) slot_count: AtomicU32,
    pub(crate) slot_bytes: AtomicU32,
    pub(crate) shadow_offset: AtomicU64,
    pub(crate) shadow_bytes: AtomicU64,
    pub(crate) file_bytes: AtomicU64,
}

/// An entry of the block table.
///
/// * `seq` is odd while the bytes of the block may change. Only the owner of `sem` changes `seq`.
/// * While `seq` is odd, `writer` names the redo slot with the record of the change, or says that
///   the block is exported (see `export`). While `seq` is even, `writer` has no meaning.
/// * `shadow_epoch` = e means that the shadow page contains the block as it was at the cut of epoch
///   e. It never decreases, and it is written after the shadow page.
/// * `change_epoch` is the epoch of the last change, 0 if the block was never written.
/// * `shadow_change` is the value of `change_epoch` at that cut, plus `TORN_AT_CUT` if the block
///   was torn.
#[repr(C, align(64))]
pub(crate) struct BlockEntry {
    pub(crate) sem: AtomicU32,
    /// Redo slot + 1 of the write in progress, or [`crate::export::EXPORTED`] + the number of a
    /// mapping.
    pub(crate) writer: AtomicU32,
    pub(crate) seq: AtomicU64,
    pub(crate) shadow_epoch: AtomicU64,
    pub(crate) change_epoch: AtomicU64,
    pub(crate) shadow_change: AtomicU64,
    /// Promised and accepted ballot of a replicated block. Without replicas: the pagers that hold
    /// the block.
    pub(crate) promised: AtomicU64,
    pub(crate) accepted: AtomicU64,
    pub(crate) flags: AtomicU32,
    /// Number + 1 of the last pager that could store to the block, or 0. It only limits reading
    /// ahead.
    pub(crate) last_pager: AtomicU32,
}

/// Record of a redo slot: a complete description of the write in progress.
///
/// * Only the owner of `sem` writes the record and the slot's page, and only while no odd block
///   names this slot. So recovery finds the complete record of every odd block.
#[repr(C, align(64))]
pub(crate) struct RedoRecord {
    pub(crate) sem: AtomicU32,
    /// `SLOT_BYTES_OF_PAGE`, `SLOT_FILL`, `SLOT_REGISTER` or `SLOT_PROGRESS`; 0 if the slot was
    /// never used.
    pub(crate) kind: AtomicU32,
    pub(crate) block: AtomicU64,
    /// First byte of the change, counted from the start of the block. The bytes have the same
    /// position in the slot's page.
    pub(crate) within: AtomicU32,
    pub(crate) len_bytes: AtomicU32,
    /// Byte of a fill.
    pub(crate) byte: AtomicU32,
    /// With `SLOT_PROGRESS`: the number of a progress record, and the value of its word after the
    /// change.
    pub(crate) progress_record: AtomicU32,
    pub(crate) progress_word: AtomicU64,
    reserved: [AtomicU64; 3],
}

/// Progress record of a session; see `accumulate` for `word`, and `progress` for the other fields.
#[repr(C, align(64))]
pub(crate) struct ProgressRecord {
    /// 0 if the record is free.
    pub(crate) session: [AtomicU64; 2],
    pub(crate) origin: [AtomicU64; 2],
    pub(crate) left_at: AtomicU64,
    pub(crate) word: AtomicU64,
    reserved: [AtomicU64; 2],
}

/// Kinds of a [`RedoRecord`]: the new bytes are in the slot's page.
pub(crate) const SLOT_BYTES_OF_PAGE: u32 = 1;
/// A fill.
pub(crate) const SLOT_FILL: u32 = 2;
/// A whole replicated block with its register.
pub(crate) const SLOT_REGISTER: u32 = 3;
/// Bytes in the slot's page, and the word of a progress record.
pub(crate) const SLOT_PROGRESS: u32 = 4;

const _: () = assert!(size_of::<ProgressRecord>() == PROGRESS_BYTES);
const _: () = assert!(size_of::<RedoRecord>() == SLOT_RECORD_BYTES);
const _: () = assert!(size_of::<SegmentHeader>() == HEADER_BYTES);
const _: () = assert!(size_of::<BlockEntry>() == ENTRY_BYTES);
const _: () = assert!(offset_of!(SegmentHeader, cut) == 192);
const _: () = assert!(offset_of!(SegmentHeader, region_table) == 256);

/// Properties of a segment that are fixed at its creation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentSpec {
    /// Name of the cluster: 1 to 63 ASCII letters, digits, `-` and `_`.
    pub cluster: String,
    /// Id of the server, below `n`.
    pub id: u32,
    /// Number of servers of the cluster. An existing segment may have another number, because
    /// clusters grow.
    pub n: u32,
    /// Size of the data in bytes: a multiple of 4 KiB, above 0 and at most [`K_MAX_BYTES`].
    pub k_bytes: u64,
    /// Whether the blocks are replicated, and have registers.
    pub registers: bool,
}

/// Memory that a segment needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Bytes that the server allocates when it creates the segment: all regions except the shadow
    /// area.
    pub start_bytes: u64,
    /// Size of the file, which the server maps completely.
    pub file_bytes: u64,
}

impl SegmentSpec {
    /// Memory that a new segment of this specification needs.
    ///
    /// # Errors
    /// [`ShmError::Spec`] if no segment can have this specification.
    pub fn sizes(&self) -> Result<Sizes, ShmError> {
        self.check()?;
        let regions = self.regions();
        Ok(Sizes {
            start_bytes: regions.shadow_offset,
            file_bytes: regions.file_bytes,
        })
    }

    /// Regions of a new segment. The specification has been checked.
    pub(crate) fn regions(&self) -> Regions {
        let slot_bytes = if self.registers {
            SLOT_BYTES_WITH_REGISTER
        } else {
            BLOCK_BYTES as u32
        };
        Regions::new(self.k_bytes, SLOT_COUNT, slot_bytes)
            .unwrap_or_else(|| unreachable!("the specification was checked: k = {}", self.k_bytes))
    }

    /// Rejects a specification that no segment can have.
    pub(crate) fn check(&self) -> Result<(), ShmError> {
        check_cluster(&self.cluster)?;
        if self.id >= self.n {
            return Err(ShmError::Spec(format!(
                "server {} of {}: ids run from 0 to n - 1",
                self.id, self.n
            )));
        }
        if self.k_bytes == 0
            || self.k_bytes > K_MAX_BYTES
            || !self.k_bytes.is_multiple_of(BLOCK_BYTES as u64)
        {
            return Err(ShmError::Spec(format!(
                "k = {} bytes: choose a multiple of {BLOCK_BYTES} from {BLOCK_BYTES} to \
                 {K_MAX_BYTES}",
                self.k_bytes
            )));
        }
        Ok(())
    }
}

/// Rejects a cluster name that is not possible in a file name, or could be confused with another
/// one.
pub(crate) fn check_cluster(cluster: &str) -> Result<(), ShmError> {
    let fits = (1..=CLUSTER_NAME_MAX_BYTES).contains(&cluster.len());
    let plain = cluster
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_');
    if fits && plain {
        return Ok(());
    }
    Err(ShmError::Spec(format!(
        "cluster name {cluster:?}: use 1 to {CLUSTER_NAME_MAX_BYTES} ASCII letters, digits, - and \
         _"
    )))
}

/// Positions of the regions in a segment. Their order is: header, block table, data, redo slots,
/// registers if the blocks are replicated and otherwise progress records, shadow area.
///
/// * Every offset and size is a multiple of the page size.
/// * The regions are contiguous, and the shadow area ends the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Regions {
    pub(crate) k_bytes: u64,
    pub(crate) table_offset: u64,
    pub(crate) table_bytes: u64,
    pub(crate) data_offset: u64,
    pub(crate) slots_offset: u64,
    pub(crate) slots_bytes: u64,
    /// Pages of the redo slots. Their records are before them, at `slots_offset`.
    pub(crate) slot_pages_offset: u64,
    pub(crate) slot_count: u32,
    pub(crate) slot_bytes: u32,
    /// Registers of the redo slots, if the blocks are replicated.
    pub(crate) slot_registers_offset: u64,
    /// Registers of the blocks. The region is empty if the blocks are not replicated.
    pub(crate) registers_offset: u64,
    pub(crate) progress_offset: u64,
    /// Number of progress records; 0 if the blocks are replicated.
    pub(crate) progress_count: u32,
    pub(crate) shadow_offset: u64,
    pub(crate) file_bytes: u64,
}

impl Regions {
    /// Regions of a segment, or `None` if k or the slots are out of bounds.
    pub(crate) fn new(k_bytes: u64, slot_count: u32, slot_bytes: u32) -> Option<Regions> {
        let page = BLOCK_BYTES as u64;
        if k_bytes == 0 || k_bytes > K_MAX_BYTES || !k_bytes.is_multiple_of(page) {
            return None;
        }
        let has_registers = slot_bytes == SLOT_BYTES_WITH_REGISTER;
        let is_known_slot_size = has_registers || u64::from(slot_bytes) == page;
        if !(1..=SLOT_COUNT_MAX).contains(&slot_count) || !is_known_slot_size {
            return None;
        }
        let register_bytes = if has_registers {
            REGISTER_BYTES as u64
        } else {
            0
        };
        let registers = |count: u64| (count * register_bytes).next_multiple_of(page);
        let slot_pages_offset =
            (u64::from(slot_count) * SLOT_RECORD_BYTES as u64).next_multiple_of(page);
        let slot_registers_offset = slot_pages_offset + u64::from(slot_count) * page;
        let slots_bytes = slot_registers_offset + registers(u64::from(slot_count));
        let table_bytes = (k_bytes / page * ENTRY_BYTES as u64).next_multiple_of(page);
        let data_offset = HEADER_BYTES as u64 + table_bytes;
        let slots_offset = data_offset + k_bytes;
        let registers_offset = slots_offset + slots_bytes;
        let progress_offset = registers_offset + registers(k_bytes / page);
        let progress_count = if has_registers { 0 } else { PROGRESS_COUNT };
        let shadow_offset = progress_offset + u64::from(progress_count) * PROGRESS_BYTES as u64;
        Some(Regions {
            k_bytes,
            table_offset: HEADER_BYTES as u64,
            table_bytes,
            data_offset,
            slots_offset,
            slots_bytes,
            slot_pages_offset: slots_offset + slot_pages_offset,
            slot_count,
            slot_bytes,
            slot_registers_offset: slots_offset + slot_registers_offset,
            registers_offset,
            progress_offset,
            progress_count,
            shadow_offset,
            file_bytes: shadow_offset + k_bytes,
        })
    }

    /// Number of blocks.
    pub(crate) fn blocks(&self) -> u64 {
        self.k_bytes / BLOCK_BYTES as u64
    }

    /// Whether the blocks are replicated.
    pub(crate) fn has_registers(&self) -> bool {
        self.slot_bytes == SLOT_BYTES_WITH_REGISTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The offsets of docs/internals/segment.md.
    #[test]
    fn header_offsets_are_as_documented() {
        let offsets = [
            (offset_of!(SegmentHeader, magic), 0),
            (offset_of!(SegmentHeader, layout), 8),
            (offset_of!(SegmentHeader, state), 12),
            (offset_of!(SegmentHeader, gate), 16),
            (offset_of!(SegmentHeader, block_bytes), 20),
            (offset_of!(SegmentHeader, k_bytes), 24),
            (offset_of!(SegmentHeader, id), 32),
            (offset_of!(SegmentHeader, n), 36),
            (offset_of!(SegmentHeader, cluster), 40),
            (offset_of!(SegmentHeader, boot_id), 104),
            (offset_of!(SegmentHeader, segment_id), 120),
            (offset_of!(SegmentHeader, incarnation), 136),
            (offset_of!(SegmentHeader, restore_epoch), 144),
            (offset_of!(SegmentHeader, applied_log), 168),
            (offset_of!(SegmentHeader, applied_index), 176),
            (offset_of!(SegmentHeader, replica_layout), 184),
            (offset_of!(SegmentHeader, pid), 152),
            (offset_of!(SegmentHeader, created_unix_ms), 160),
            (offset_of!(SegmentHeader, cut), 192),
            (offset_of!(SegmentHeader, hold), 200),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, table_offset),
                256,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, table_bytes),
                264,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, data_offset),
                272,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, data_bytes),
                280,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, slots_offset),
                288,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, slots_bytes),
                296,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, slot_count),
                304,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, slot_bytes),
                308,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, shadow_offset),
                312,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, shadow_bytes),
                320,
            ),
            (
                offset_of!(SegmentHeader, region_table) + offset_of!(RegionTable, file_bytes),
                328,
            ),
            (offset_of!(SegmentHeader, replica_state), 336),
            (offset_of!(SegmentHeader, replica_epoch), 344),
            (offset_of!(SegmentHeader, move_gate), 352),
            (offset_of!(SegmentHeader, log_path), 480),
            (offset_of!(SegmentHeader, seeds), 3616),
        ];
        for (offset, documented) in offsets {
            assert_eq!(offset, documented);
        }
    }

    #[test]
    fn entry_offsets_are_as_documented() {
        let offsets = [
            (offset_of!(BlockEntry, sem), 0),
            (offset_of!(BlockEntry, writer), 4),
            (offset_of!(BlockEntry, seq), 8),
            (offset_of!(BlockEntry, shadow_epoch), 16),
            (offset_of!(BlockEntry, change_epoch), 24),
            (offset_of!(BlockEntry, shadow_change), 32),
            (offset_of!(BlockEntry, promised), 40),
            (offset_of!(BlockEntry, accepted), 48),
            (offset_of!(BlockEntry, flags), 56),
            (offset_of!(BlockEntry, last_pager), 60),
        ];
        for (offset, documented) in offsets {
            assert_eq!(offset, documented);
        }
    }

    #[test]
    fn record_offsets_are_as_documented() {
        let offsets = [
            (offset_of!(RedoRecord, sem), 0),
            (offset_of!(RedoRecord, kind), 4),
            (offset_of!(RedoRecord, block), 8),
            (offset_of!(RedoRecord, within), 16),
            (offset_of!(RedoRecord, len_bytes), 20),
            (offset_of!(RedoRecord, byte), 24),
            (offset_of!(RedoRecord, progress_record), 28),
            (offset_of!(RedoRecord, progress_word), 32),
            (offset_of!(RedoRecord, reserved), 40),
            (offset_of!(ProgressRecord, session), 0),
            (offset_of!(ProgressRecord, origin), 16),
            (offset_of!(ProgressRecord, left_at), 32),
            (offset_of!(ProgressRecord, word), 40),
        ];
        for (offset, documented) in offsets {
            assert_eq!(offset, documented);
        }
    }

    #[test]
    fn regions_of_64_mib_are_as_documented() {
        let regions = Regions::new(64 << 20, 128, 4096).unwrap();
        assert_eq!(regions.table_offset, 0x1000);
        assert_eq!(regions.table_bytes, 1 << 20);
        assert_eq!(regions.data_offset, 0x101000);
        assert_eq!(regions.slots_offset, 0x4101000);
        assert_eq!(regions.slot_pages_offset, 0x4103000);
        assert_eq!(regions.progress_offset, 0x4183000);
        assert_eq!(regions.shadow_offset, 0x41c3000);
        assert_eq!(regions.file_bytes, 0x81c3000);
    }

    #[test]
    fn more_redo_slots_move_only_later_regions() {
        let one = Regions::new(1 << 20, 1, 4096).unwrap();
        let more = Regions::new(1 << 20, 65, 4096).unwrap();
        assert_eq!(more.data_offset, one.data_offset);
        assert_eq!(more.shadow_offset, one.shadow_offset + 4096 + 64 * 4096);
    }

    #[test]
    fn impossible_regions_are_rejected() {
        for k in [0, 1, 4095, 4097, K_MAX_BYTES + 4096, u64::MAX - 4095] {
            assert_eq!(Regions::new(k, 1, 4096), None, "k = {k}");
        }
        for (slot_count, slot_bytes) in [
            (0, 4096),
            (1, 0),
            (1, 8192),
            (u32::MAX, 4096),
            (u32::MAX, u32::MAX),
        ] {
            assert_eq!(
                Regions::new(4096, slot_count, slot_bytes),
                None,
                "{slot_count} slots of {slot_bytes}"
            );
        }
        assert!(Regions::new(K_MAX_BYTES, SLOT_COUNT_MAX, 4096).is_some());
    }

    #[test]
    fn impossible_specs_are_rejected() {
        let spec = |cluster: &str, id, n, k_bytes| {
            SegmentSpec {
                cluster: cluster.into(),
                id,
                n,
                k_bytes,
                registers: false,
            }
            .check()
            .is_ok()
        };
        assert!(spec("demo-1_x", 2, 3, 4096));
        assert!(spec(&"x".repeat(63), 0, 1, 4096));
        assert!(!spec(&"x".repeat(64), 0, 1, 4096));
        for cluster in ["", "a.b", "a/b", "ação", " "] {
            assert!(!spec(cluster, 0, 1, 4096), "{cluster:?}");
        }
        assert!(!spec("demo", 3, 3, 4096));
        assert!(!spec("demo", 0, 1, 4097));
        assert!(!spec("demo", 0, 1, 0));
    }
}
