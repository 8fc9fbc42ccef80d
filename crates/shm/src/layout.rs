//! The format of a segment: the header, the block table, redo slots and progress
//! records, and where each region lies in the file.
//!
//! `docs/internals/segment.md` specifies the same format, so keep the two in sync. All words are
//! little-endian and naturally aligned. The fields are atomics because other processes can access
//! them at any time, which Rust allows for no other type.

use std::mem::{offset_of, size_of};
use std::sync::atomic::{AtomicU32, AtomicU64};

use mcomp_wire::limits::MAX_AXES;

use crate::error::ShmError;

/// The segment format that this build reads and writes. Segments with any other version are
/// rejected.
pub const LAYOUT_VERSION: u32 = 8;

/// The size of a block, which is the unit of locking and atomicity.
pub const BLOCK_BYTES: usize = 4096;

/// The unit in which an on-demand segment takes memory and gives it back.
pub const AREA_BYTES: u64 = 1 << 20;

/// The number of blocks in an area.
pub(crate) const AREA_BLOCKS: u64 = AREA_BYTES / BLOCK_BYTES as u64;

/// The maximum length of a cluster name. Together with a length byte, it fills a 64-byte header
/// field.
pub const CLUSTER_NAME_MAX_BYTES: usize = 63;

/// The maximum size of a segment's data, 64 TiB. It is small enough that adding up region sizes
/// can't overflow.
pub const K_MAX_BYTES: u64 = 1 << 46;

/// The maximum length of the Raft log's path in the header, in bytes.
const LOG_PATH_MAX_BYTES: usize = 1024;

/// The maximum length of the text in the header that lists other servers' addresses, in bytes.
pub const SEEDS_MAX_BYTES: usize = 472;

/// The first eight bytes of a segment. They are written last, so a file without them is incomplete.
pub(crate) const MAGIC: u64 = u64::from_le_bytes(*b"MCOMPSEG");

/// The size of the header, which is one page.
pub(crate) const HEADER_BYTES: usize = 4096;

/// The size of an entry in the block table. It is one cache line, to avoid false sharing between
/// busy blocks.
pub(crate) const ENTRY_BYTES: usize = 64;

/// The number of redo slots in a new segment. Each writing thread is assigned one slot. With more
/// threads than slots, some threads share a slot and wait for each other.
pub(crate) const SLOT_COUNT: u32 = 128;

/// The largest redo slot count that we accept from a header, so that a damaged header can't
/// overflow our offset calculations.
const SLOT_COUNT_MAX: u32 = 1 << 16;

/// The size of a redo slot's record, which describes a write. The data of the write goes into a
/// separate array of pages, so that it stays page-aligned.
pub(crate) const SLOT_RECORD_BYTES: usize = 768;

/// The number of progress records in an unreplicated segment. Each client session needs one, so
/// that it can resume a read-modify-write request after a server crash. This matches the default
/// connection limit.
pub(crate) const PROGRESS_COUNT: u32 = 4096;

/// The size of a progress record, which counts how much of a modifying request has been
/// applied. It fills a cache line, because it is written for every block that the request touches.
pub(crate) const PROGRESS_BYTES: usize = 64;

/// The size of a replicated block's *register*, which holds its Paxos ballots and the results of
/// its most recent operations.
pub const REGISTER_BYTES: usize = 512;

/// The payload size of a redo slot in a replicated segment: one block plus its Paxos state.
const SLOT_BYTES_WITH_REGISTER: u32 = (BLOCK_BYTES + REGISTER_BYTES) as u32;

/// The lifecycle state of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentState {
    /// A server is running on the segment, or was killed while it did.
    Serving,
    /// The last server shut down cleanly.
    Clean,
    /// The segment was purged or replaced. Processes that still map it must stop using it.
    Retired,
    /// An unrecognised value. Treat it like [`SegmentState::Retired`].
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

/// The value of the header's `gate` word while the server accepts requests. Each of the following
/// bits is a reason to reject them.
pub(crate) const GATE_OPEN: u32 = 0;
pub(crate) const GATE_RESTORING: u32 = 1;
pub(crate) const GATE_NEW: u32 = 2;
pub(crate) const GATE_LOST: u32 = 4;
/// Set together with [`GATE_RESTORING`] until the restore makes its first write.
pub(crate) const GATE_UNCHANGED: u32 = 8;
/// The server is moving to or from this machine. The header's `move_gate` word has the details.
pub(crate) const GATE_MOVE: u32 = 16;
pub(crate) const GATE_REMOVAL: u32 = 64;

/// Block flag: the block is poisoned and can't be read. It is half-written, unless `FLAG_LOST` is
/// set too.
pub(crate) const FLAG_TORN: u32 = 1;

/// Block flag: this replica of the block has been rebuilt since the server lost its memory.
pub(crate) const FLAG_REBUILT: u32 = 2;

/// Block flag: a remote machine's pager has write access, so the bytes here may be stale.
pub(crate) const FLAG_EXCLUSIVE: u32 = 4;

/// Block flag, always set together with `FLAG_TORN`: the bytes are intact but may be stale, because
/// a remote pager with write access has disappeared.
pub(crate) const FLAG_LOST: u32 = 8;

/// Block flag: the block contains only leftover bytes of a freed allocation.
pub(crate) const FLAG_FREED: u32 = 16;

/// Block flag: at least one byte of the block belongs to an allocation.
pub(crate) const FLAG_ALLOCATED: u32 = 32;

/// Block flag: the whole block was given to an allocation, and nobody has written to it by plain
/// address since.
pub(crate) const FLAG_HANDLE_ONLY: u32 = 64;

/// Block flag: snapshots read the block as zeros, until its next change.
pub(crate) const FLAG_OMITTED: u32 = 128;

/// Set in a block's `shadow_change` field if the block was torn when the snapshot was cut. Epochs
/// never use this bit.
pub(crate) const TORN_AT_CUT: u64 = 1 << 63;

/// The first page of a segment.
///
/// Every write loads `cut`, so it shares its cache line only with `hold`, `ended` and
/// `final_pause`, which rarely change either.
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
    /// The cluster name: a length byte, followed by the zero-padded name.
    pub(crate) cluster: [AtomicU64; 8],
    pub(crate) boot_id: [AtomicU64; 2],
    pub(crate) segment_id: [AtomicU64; 2],
    pub(crate) incarnation: AtomicU64,
    pub(crate) restore_epoch: AtomicU64,
    pub(crate) pid: AtomicU32,
    /// 1 if the segment takes its memory on demand, and otherwise 0.
    pub(crate) on_demand: AtomicU32,
    pub(crate) created_unix_ms: AtomicU64,
    /// The ID of the Raft log that is applied to this memory.
    pub(crate) applied_log: AtomicU64,
    /// The index of the last Raft log entry whose newly allocated memory has been zeroed.
    pub(crate) applied_index: AtomicU64,
    /// An encoded [`crate::ReplicaLayout`]. Only replicated segments use it.
    pub(crate) replica_layout: AtomicU64,
    /// The snapshot epoch × 2, plus 1 while a snapshot cut is active.
    pub(crate) cut: AtomicU64,
    /// The snapshot epoch for which the server is holding back replies, or 0 if it isn't.
    pub(crate) hold: AtomicU64,
    /// The index of the last Raft log entry that ended an allocation in this memory. The top 16
    /// bits hold part of the log's ID.
    pub(crate) ended: AtomicU64,
    /// Odd while writes are paused for the snapshot that ends the cluster. It grows by one at each
    /// start and end of such a pause.
    pub(crate) final_pause: AtomicU64,
    /// Until when that pause waits for another server's host, in Unix milliseconds, or 0.
    pub(crate) final_pause_until: AtomicU64,
    reserved_2: [AtomicU64; 3],
    pub(crate) region_table: RegionTable,
    /// An encoded [`crate::ReplicaState`].
    pub(crate) replica_state: AtomicU64,
    /// The highest membership epoch in which this replica has replied to a message.
    pub(crate) replica_epoch: AtomicU64,
    /// The state of the last move to another machine: the attempt number × 8, plus the stage. See
    /// the module `move_gate`.
    pub(crate) move_gate: AtomicU64,
    /// 1 if any block might hold data that was written by plain address, and otherwise 0.
    pub(crate) plain_use: AtomicU64,
    reserved_4: [AtomicU64; 14],
    /// The path of the Raft log file. The first word is its length in bytes.
    pub(crate) log_path: [AtomicU64; 1 + LOG_PATH_MAX_BYTES / 8],
    /// The token that identifies each remote pager that may be caching blocks, indexed by pager ID.
    /// Unused IDs have the token 0.
    pub(crate) pagers: [AtomicU64; 128],
    /// The longest lease that any remote pager may be relying on, in milliseconds.
    pub(crate) pager_lease_ms: AtomicU64,
    /// A bitmap of the pagers whose lease has expired.
    pub(crate) expired_pagers: [AtomicU64; 2],
    /// A bitmap of the expired pagers from which the server has since taken a block.
    pub(crate) broken_leases: [AtomicU64; 2],
    /// For each pager, a range of blocks that covers all its mappings. The start is in the low 32
    /// bits and the end in the high 32 bits.
    pub(crate) pager_spans: [AtomicU64; 128],
    /// A bitmap of the pagers that haven't yet confirmed that they have unmapped freed memory.
    pub(crate) uninformed_pagers: [AtomicU64; 2],
    /// The addresses of other servers, as text. The first word is its length in bytes.
    pub(crate) seeds: [AtomicU64; 1 + SEEDS_MAX_BYTES / 8],
}

/// The offsets and sizes of the file's regions, as stored in the header. A process that opens the
/// segment recomputes them from the data size and checks that they match.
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

/// The metadata of one block, stored in the block table.
///
/// * `seq` is the seqlock counter, which is odd while the block's bytes can change. Only the thread
///   that holds the lock `sem` modifies it.
/// * While `seq` is odd, `writer` identifies the redo slot that describes the change, or the
///   program that has write access (see the module `export`). Otherwise `writer` is meaningless.
/// * `shadow_epoch` names the snapshot whose version of the block is in the block's shadow page. It
///   never decreases, and is stored only after that page has been written.
/// * `change_epoch` is the snapshot epoch of the last change, or 0 if the block was never written.
/// * `shadow_change` is the value that `change_epoch` had when the snapshot `shadow_epoch` was cut,
///   plus `TORN_AT_CUT` if the block was torn.
#[repr(C, align(64))]
pub(crate) struct BlockEntry {
    pub(crate) sem: AtomicU32,
    /// Who is writing: either the index of a redo slot + 1, or [`crate::export::EXPORTED`] + the ID
    /// of a program's mapping.
    pub(crate) writer: AtomicU32,
    pub(crate) seq: AtomicU64,
    pub(crate) shadow_epoch: AtomicU64,
    pub(crate) change_epoch: AtomicU64,
    pub(crate) shadow_change: AtomicU64,
    /// `promised` and `accepted` are the Paxos ballots of a replicated block. Unreplicated segments
    /// reuse the two words as a bitmap of the pagers that cache the block.
    pub(crate) promised: AtomicU64,
    pub(crate) accepted: AtomicU64,
    pub(crate) flags: AtomicU32,
    /// The ID + 1 of the last remote pager that had write access, or 0. This is only a hint that
    /// limits read-ahead.
    pub(crate) last_pager: AtomicU32,
}

/// The record in a redo slot. Together with the slot's page, it fully describes the write in
/// progress.
///
/// Only the thread that holds `sem` modifies the record and the page, and only while no block with
/// an odd `seq` refers to this slot. So recovery finds a complete record for every half-written
/// block.
#[repr(C, align(64))]
pub(crate) struct RedoRecord {
    pub(crate) sem: AtomicU32,
    /// The kind of write: one of the constants from `SLOT_BYTES_OF_PAGE` on. It
    /// is 0 if the slot was never used.
    pub(crate) kind: AtomicU32,
    pub(crate) block: AtomicU64,
    /// The offset of the write within its block. The new bytes are at the same offset in the slot's
    /// page.
    pub(crate) within: AtomicU32,
    pub(crate) len_bytes: AtomicU32,
    /// The value to fill with, if `kind` is `SLOT_FILL`.
    pub(crate) byte: AtomicU32,
    /// The index + 1 of the progress record to update along with the bytes, or 0 for none.
    /// `progress_word` is the value to store there.
    pub(crate) progress_record: AtomicU32,
    pub(crate) progress_word: AtomicU64,
    /// If `kind` is `SLOT_STRIDED`: the position of the write's first byte in the pattern that
    /// the next three fields describe.
    pub(crate) skip: AtomicU64,
    pub(crate) run: AtomicU64,
    pub(crate) axis_count: AtomicU64,
    /// The count and stride of each axis, outermost first.
    pub(crate) axes: [[AtomicU64; 2]; MAX_AXES],
    /// If `kind` is `SLOT_LISTED`: one bit for each offset in the block at which a range starts.
    pub(crate) starts: [AtomicU64; BLOCK_BYTES / 64],
    /// The offset + 1 of the record of the thread's open stream, or 0 if it has none.
    pub(crate) stream_record: AtomicU64,
    /// The value that belongs in that record, or 0 if the stream hasn't advanced since it was
    /// opened.
    pub(crate) stream_applied: AtomicU64,
    /// The value of `stream_applied` after the write.
    pub(crate) stream_end: AtomicU64,
}

/// Tracks how much of a client session's last modifying request has been applied, so that a retry
/// can resume it. The module `progress` manages the first three fields, and `resume` the others.
#[repr(C, align(64))]
pub(crate) struct ProgressRecord {
    /// The ID of the session that owns the record, or 0 if the record is free.
    pub(crate) session: [AtomicU64; 2],
    pub(crate) origin: [AtomicU64; 2],
    pub(crate) left_at: AtomicU64,
    pub(crate) word: AtomicU64,
    /// The ID of the first request in the current chain of pipelined requests.
    pub(crate) chain_start: AtomicU64,
    /// The result of the last atomic operation on an 8-byte word.
    pub(crate) old_value: AtomicU64,
}

/// A [`RedoRecord`] for an ordinary write, whose new bytes are in the slot's page.
pub(crate) const SLOT_BYTES_OF_PAGE: u32 = 1;
/// A [`RedoRecord`] for filling a range with one byte value.
pub(crate) const SLOT_FILL: u32 = 2;
/// A [`RedoRecord`] for replacing a whole replicated block together with its Paxos state.
pub(crate) const SLOT_REGISTER: u32 = 3;
/// A [`RedoRecord`] for a write with gaps. Its new bytes lie back to back in the slot's page, and
/// `len_bytes` counts only those.
pub(crate) const SLOT_STRIDED: u32 = 4;
/// A [`RedoRecord`] for a write to a [`mcomp_wire::ListedBlock`], whose new bytes lie back to back
/// at the start of the slot's page. `skip` is its head, and `axis_count` has one bit for each valid
/// word of `starts`, so that a short list needn't clear the others.
pub(crate) const SLOT_LISTED: u32 = 5;

const _: () = assert!(size_of::<ProgressRecord>() == PROGRESS_BYTES);
const _: () = assert!(size_of::<RedoRecord>() == SLOT_RECORD_BYTES);
const _: () = assert!(size_of::<SegmentHeader>() == HEADER_BYTES);
const _: () = assert!(size_of::<BlockEntry>() == ENTRY_BYTES);
const _: () = assert!(offset_of!(SegmentHeader, cut) == 192);
const _: () = assert!(offset_of!(SegmentHeader, region_table) == 256);

/// The properties of a segment that are chosen when it is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentSpec {
    /// The cluster name, which consists of 1 to 63 ASCII letters, digits, `-` and `_`.
    pub cluster: String,
    /// The server's ID, which must be less than `n`.
    pub id: u32,
    /// The number of servers in the cluster. An existing segment may record a different number,
    /// because clusters can grow.
    pub n: u32,
    /// The size of the data in bytes. It must be a positive multiple of 4 KiB, and at most
    /// [`K_MAX_BYTES`].
    pub k_bytes: u64,
    /// Whether blocks are replicated. Each block then needs a *register* for its Paxos state.
    pub registers: bool,
    /// Whether `k_bytes` is only a range of addresses, whose memory is
    /// [reserved](crate::Segment::reserve) as it is needed. This excludes `registers`.
    pub is_on_demand: bool,
}

/// The memory requirements of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The bytes that are allocated when the segment is created. This excludes the shadow pages,
    /// which are only allocated during a snapshot.
    pub start_bytes: u64,
    /// The size of the sparse file.
    pub file_bytes: u64,
}

impl SegmentSpec {
    /// Calculates how much memory a new segment with this specification needs.
    ///
    /// # Errors
    /// [`ShmError::Spec`] if the specification is invalid.
    pub fn sizes(&self) -> Result<Sizes, ShmError> {
        self.check()?;
        let regions = self.regions();
        Ok(Sizes {
            start_bytes: regions.start_bytes(),
            file_bytes: regions.file_bytes,
        })
    }

    /// Lays out the regions of a new segment. The specification must have passed [`Self::check`].
    pub(crate) fn regions(&self) -> Regions {
        let slot_bytes = if self.registers {
            SLOT_BYTES_WITH_REGISTER
        } else {
            BLOCK_BYTES as u32
        };
        Regions::new(self.k_bytes, SLOT_COUNT, slot_bytes, self.is_on_demand)
            .unwrap_or_else(|| unreachable!("the specification was checked: k = {}", self.k_bytes))
    }

    /// Checks that the cluster name, the server ID and the size are valid.
    pub(crate) fn check(&self) -> Result<(), ShmError> {
        check_cluster(&self.cluster)?;
        if self.is_on_demand && self.registers {
            let problem = "replicated memory cannot be taken on demand: give it a size";
            return Err(ShmError::Spec(problem.to_owned()));
        }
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

/// Checks that a cluster name can be part of a file name, and that it can't be confused with
/// another cluster's name there.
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

/// The offsets and sizes of the regions in a segment file. In order, the regions are the header,
/// the block table, the data, the redo slots, either Paxos registers (if replicated) or progress
/// records, the area bitmaps (if on demand), and the shadow pages for snapshots.
///
/// The regions are contiguous and fill the whole file. Every offset and size is a multiple of the
/// block size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Regions {
    pub(crate) k_bytes: u64,
    pub(crate) table_offset: u64,
    pub(crate) table_bytes: u64,
    pub(crate) data_offset: u64,
    pub(crate) slots_offset: u64,
    pub(crate) slots_bytes: u64,
    /// Where the redo slots' data pages start. The slots' records precede them, at `slots_offset`.
    pub(crate) slot_pages_offset: u64,
    pub(crate) slot_count: u32,
    pub(crate) slot_bytes: u32,
    /// Where the redo slots keep their copies of Paxos registers, if blocks are replicated.
    pub(crate) slot_registers_offset: u64,
    /// Where the blocks' Paxos registers start. This region is empty unless blocks are replicated.
    pub(crate) registers_offset: u64,
    pub(crate) progress_offset: u64,
    /// The number of progress records, which is 0 if blocks are replicated.
    pub(crate) progress_count: u32,
    pub(crate) bitmaps_offset: u64,
    /// The size of each of the two area bitmaps, which is 0 unless the segment is on demand.
    pub(crate) bitmap_bytes: u64,
    pub(crate) shadow_offset: u64,
    pub(crate) file_bytes: u64,
}

impl Regions {
    /// Lays out a segment with `k_bytes` of data. Returns `None` if that size or the redo slot
    /// parameters are invalid.
    pub(crate) fn new(
        k_bytes: u64,
        slot_count: u32,
        slot_bytes: u32,
        is_on_demand: bool,
    ) -> Option<Regions> {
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
        let bitmaps_offset = progress_offset + u64::from(progress_count) * PROGRESS_BYTES as u64;
        let bitmap_bytes = if is_on_demand {
            k_bytes.div_ceil(8 * AREA_BYTES).next_multiple_of(page)
        } else {
            0
        };
        let shadow_offset = bitmaps_offset + 2 * bitmap_bytes;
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
            bitmaps_offset,
            bitmap_bytes,
            shadow_offset,
            file_bytes: shadow_offset + k_bytes,
        })
    }

    #[inline]
    pub(crate) fn is_on_demand(&self) -> bool {
        self.bitmap_bytes != 0
    }

    /// Returns the size of the regions besides the block table, the data and the shadow pages.
    pub(crate) fn fixed_bytes(&self) -> u64 {
        self.table_offset + self.shadow_offset - self.slots_offset
    }

    /// Returns how much memory a new segment takes.
    pub(crate) fn start_bytes(&self) -> u64 {
        if self.is_on_demand() {
            self.fixed_bytes()
        } else {
            self.shadow_offset
        }
    }

    /// Returns the number of blocks in the segment.
    pub(crate) fn blocks(&self) -> u64 {
        self.k_bytes / BLOCK_BYTES as u64
    }

    /// Whether blocks are replicated, and so have registers for their Paxos state.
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
            (offset_of!(RedoRecord, skip), 40),
            (offset_of!(RedoRecord, axes), 64),
            (offset_of!(RedoRecord, stream_record), 704),
            (offset_of!(RedoRecord, stream_applied), 712),
            (offset_of!(RedoRecord, stream_end), 720),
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
        let regions = Regions::new(64 << 20, 128, 4096, false).unwrap();
        assert_eq!(regions.table_offset, 0x1000);
        assert_eq!(regions.table_bytes, 1 << 20);
        assert_eq!(regions.data_offset, 0x101000);
        assert_eq!(regions.slots_offset, 0x4101000);
        assert_eq!(regions.slot_pages_offset, 0x4119000);
        assert_eq!(regions.progress_offset, 0x4199000);
        assert_eq!(regions.shadow_offset, 0x41d9000);
        assert_eq!(regions.file_bytes, 0x81d9000);
    }

    #[test]
    fn more_redo_slots_move_only_later_regions() {
        let one = Regions::new(1 << 20, 1, 4096, false).unwrap();
        let more = Regions::new(1 << 20, 65, 4096, false).unwrap();
        assert_eq!(more.data_offset, one.data_offset);
        assert_eq!(
            more.shadow_offset,
            one.shadow_offset + 12 * 4096 + 64 * 4096
        );
    }

    #[test]
    fn impossible_regions_are_rejected() {
        for k in [0, 1, 4095, 4097, K_MAX_BYTES + 4096, u64::MAX - 4095] {
            assert_eq!(Regions::new(k, 1, 4096, false), None, "k = {k}");
        }
        for (slot_count, slot_bytes) in [
            (0, 4096),
            (1, 0),
            (1, 8192),
            (u32::MAX, 4096),
            (u32::MAX, u32::MAX),
        ] {
            assert_eq!(
                Regions::new(4096, slot_count, slot_bytes, false),
                None,
                "{slot_count} slots of {slot_bytes}"
            );
        }
        assert!(Regions::new(K_MAX_BYTES, SLOT_COUNT_MAX, 4096, false).is_some());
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
                is_on_demand: false,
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
