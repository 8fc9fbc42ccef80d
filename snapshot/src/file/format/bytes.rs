//! The on-disk layout of the fixed-size structures in a snapshot file.
//!
//! All fields are little-endian and unaligned, so the layout is the same on every machine.
//! Compile-time assertions check the sizes and offsets that `docs/internals/snapshot-format.md`
//! specifies. The values of the fields are validated by the modules that parse them: `header`,
//! `allocation_table`, `chunk`, `poison` and `footer`.

use std::mem::{offset_of, size_of};

use mcomp_wire::lineage::MAX_ANCESTORS;
use zerocopy::little_endian::{I64, U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::name::MAX_CLUSTER_BYTES;

/// The magic bytes at the start of every snapshot file.
pub(crate) const MAGIC: [u8; 8] = *b"MCOMPSNP";
/// The magic bytes at the start of every chunk.
pub(crate) const CHUNK_MARKER: [u8; 4] = *b"CHNK";
/// The magic bytes at the start of the trailer, the last structure in the file.
pub(crate) const TRAILER_MAGIC: [u8; 8] = *b"MCOMPEND";
/// The version of the file format that this build reads and writes.
pub(crate) const VERSION: u32 = mcomp_wire::versions::Formats::NEWEST.snapshot;
/// Header flag: the file is signed with a MAC.
pub(crate) const FLAG_SIGNED: u32 = 1;
/// Header flag: the file contains an allocation table.
pub(crate) const FLAG_ALLOCATIONS: u32 = 2;
/// Header flag: the snapshot was created on a schedule rather than by a user, so it can be pruned
/// automatically.
pub(crate) const FLAG_SCHEDULED: u32 = 4;
/// Header flag: the snapshot was taken when a job that takes checkpoints was interrupted.
pub(crate) const FLAG_MID_STEP: u32 = 8;
/// Header flag: the snapshot was taken at the exit of a job that had finished its work.
pub(crate) const FLAG_FINISHED: u32 = 16;
/// Header flag: the snapshot was taken when a job was interrupted that can continue from it.
pub(crate) const FLAG_INTERRUPTED: u32 = 32;
/// The header flags that describe a snapshot's kind. At most one of them is set.
pub(crate) const KIND_FLAGS: u32 =
    FLAG_SCHEDULED | FLAG_MID_STEP | FLAG_FINISHED | FLAG_INTERRUPTED;
/// Header flag: the job's program has taken a checkpoint, in this cluster or in an ancestor.
pub(crate) const FLAG_HAS_CHECKPOINT: u32 = 64;
/// Header flag: the servers took their memory on demand.
pub(crate) const FLAG_ON_DEMAND: u32 = 128;
/// Header flag: nothing was written by plain address.
pub(crate) const FLAG_HANDLE_ONLY: u32 = 256;
/// Header flag: the snapshot was saved without the job's controller.
pub(crate) const FLAG_LATE: u32 = 512;
/// Header flag: like `FLAG_LATE`, and another run had already saved to the folder.
pub(crate) const FLAG_SUPERSEDED: u32 = 1024;
/// Size of the header field that identifies the signing key.
pub(crate) const KEY_ID_BYTES: usize = 16;

pub(crate) const HEADER_BYTES: usize = size_of::<HeaderBytes>();
pub(crate) const SERVER_BYTES: usize = size_of::<ServerBytes>();
pub(crate) const CHUNK_HEADER_BYTES: usize = size_of::<ChunkBytes>();
/// Size of the fixed part of an allocation record, without the name, labels and extents.
pub(crate) const ALLOCATION_BYTES: usize = size_of::<AllocationBytes>();
const ENTRY_BYTES: usize = size_of::<EntryBytes>();
/// Size of the chunk hash that a signed file appends to each entry of its chunk table.
pub(crate) const DIGEST_BYTES: usize = blake3::OUT_LEN;
pub(crate) const POISONED_RANGE_BYTES: usize = size_of::<PoisonedRangeBytes>();
pub(crate) const TOTALS_BYTES: usize = size_of::<TotalsBytes>();
pub(crate) const TRAILER_BYTES: usize = size_of::<TrailerBytes>();

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct HeaderBytes {
    pub(crate) magic: [u8; 8],
    pub(crate) version: U32,
    pub(crate) header_bytes: U32,
    pub(crate) block_bytes: U32,
    pub(crate) flags: U32,
    pub(crate) k_bytes: U64,
    pub(crate) n: U32,
    pub(crate) server_bytes: U32,
    pub(crate) cut: [u8; 16],
    pub(crate) parent: [u8; 16],
    pub(crate) cut_epoch: U64,
    pub(crate) parent_epoch: U64,
    pub(crate) restore_epoch: U64,
    pub(crate) created_us: I64,
    pub(crate) cluster_bytes: u8,
    pub(crate) cluster: [u8; MAX_CLUSTER_BYTES],
    pub(crate) key: [u8; KEY_ID_BYTES],
    pub(crate) allocations_bytes: U64,
    pub(crate) number: U64,
    pub(crate) cluster_id: U64,
    pub(crate) log_index: U64,
    pub(crate) timeline: U64,
    pub(crate) ancestor_count: u8,
    pub(crate) ancestors: [PositionBytes; MAX_ANCESTORS],
    pub(crate) branch: U64,
    pub(crate) keep: U32,
    pub(crate) reserved: [u8; 30],
    pub(crate) crc: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct PositionBytes {
    pub(crate) cluster_id: U64,
    pub(crate) timeline: U64,
    pub(crate) log_index: U64,
    pub(crate) cut_epoch: U64,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct ServerBytes {
    pub(crate) segment: [u8; 16],
    pub(crate) change_from_epoch: U64,
    pub(crate) cut_epoch: U64,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct AllocationBytes {
    pub(crate) addr: U64,
    pub(crate) size: U64,
    pub(crate) capacity: U64,
    pub(crate) created_ms: U64,
    pub(crate) name_bytes: U16,
    pub(crate) labels: u8,
    pub(crate) is_orphan: u8,
    pub(crate) rest_bytes: U32,
}

#[derive(
    FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy, PartialEq, Eq, Debug,
)]
#[repr(C)]
pub(crate) struct ChunkBytes {
    pub(crate) marker: [u8; 4],
    pub(crate) codec: u8,
    pub(crate) reserved: [u8; 3],
    pub(crate) address: U64,
    pub(crate) length: U32,
    pub(crate) stored: U32,
    pub(crate) crc: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
pub(crate) struct EntryBytes {
    pub(crate) address: U64,
    pub(crate) length: U32,
    pub(crate) stored: U32,
    pub(crate) offset: U64,
    pub(crate) codec: u8,
    pub(crate) has_index: u8,
    pub(crate) reserved: [u8; 2],
    pub(crate) crc: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct PoisonedRangeBytes {
    pub(crate) start: U64,
    pub(crate) end: U64,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct TotalsBytes {
    pub(crate) count: U64,
    pub(crate) memory_bytes: U64,
    pub(crate) stored_bytes: U64,
    pub(crate) mac: [u8; 32],
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct TrailerBytes {
    pub(crate) magic: [u8; 8],
    pub(crate) footer_offset: U64,
    pub(crate) footer_bytes: U64,
    pub(crate) hash: [u8; 32],
}

/// Returns the size of one entry in the chunk table. In a signed file, each entry also contains a
/// hash of its chunk.
pub(crate) const fn entry_bytes(is_signed: bool) -> usize {
    if is_signed {
        ENTRY_BYTES + DIGEST_BYTES
    } else {
        ENTRY_BYTES
    }
}

const _: () = {
    assert!(HEADER_BYTES == 512);
    assert!(offset_of!(HeaderBytes, k_bytes) == 24);
    assert!(offset_of!(HeaderBytes, cut) == 40);
    assert!(offset_of!(HeaderBytes, cut_epoch) == 72);
    assert!(offset_of!(HeaderBytes, created_us) == 96);
    assert!(offset_of!(HeaderBytes, cluster) == 105);
    assert!(offset_of!(HeaderBytes, key) == 153);
    assert!(offset_of!(HeaderBytes, allocations_bytes) == 169);
    assert!(offset_of!(HeaderBytes, number) == 177);
    assert!(offset_of!(HeaderBytes, cluster_id) == 185);
    assert!(offset_of!(HeaderBytes, log_index) == 193);
    assert!(offset_of!(HeaderBytes, ancestors) == 210);
    assert!(offset_of!(HeaderBytes, branch) == 466);
    assert!(offset_of!(HeaderBytes, crc) == 508);
    assert!(SERVER_BYTES == 32);
    assert!(ALLOCATION_BYTES == 40);
    assert!(offset_of!(AllocationBytes, name_bytes) == 32);
    assert!(CHUNK_HEADER_BYTES == 28);
    assert!(offset_of!(ChunkBytes, address) == 8);
    assert!(ENTRY_BYTES == 32);
    assert!(DIGEST_BYTES == 32);
    assert!(offset_of!(EntryBytes, codec) == 24);
    assert!(POISONED_RANGE_BYTES == 16);
    assert!(TOTALS_BYTES == 56);
    assert!(offset_of!(TotalsBytes, mac) == 24);
    assert!(TRAILER_BYTES == 56);
};
