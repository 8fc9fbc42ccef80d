//! Encodes and decodes the start of a snapshot file: the fixed-size header, and the *server
//! section* after it, which has one record per server.
//!
//! Each of the two has its own CRC-32, so reading just the 512-byte header is enough to identify a
//! snapshot reliably.
//!
//! We check the magic bytes and the version before the CRC, so that a file in another format gets a
//! precise error message instead of a checksum mismatch. After that we validate every field,
//! including the reserved and unused bytes.

use std::num::NonZeroU32;

use mcomp_wire::lineage::{MAX_ANCESTORS, Position, Work};
use uuid::Uuid;
use zerocopy::little_endian::{I64, U32, U64};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

use super::bytes::{
    FLAG_ALLOCATIONS, FLAG_FINISHED, FLAG_HANDLE_ONLY, FLAG_HAS_CHECKPOINT, FLAG_INTERRUPTED,
    FLAG_LATE, FLAG_MID_STEP, FLAG_ON_DEMAND, FLAG_SCHEDULED, FLAG_SIGNED, FLAG_SUPERSEDED,
    HEADER_BYTES, HeaderBytes, KEY_ID_BYTES, KIND_FLAGS, MAGIC, PositionBytes, SERVER_BYTES,
    ServerBytes, VERSION,
};
use super::mac::KeyId;
use super::meta::{MAX_SERVERS, Meta, Parent, ServerRecord, SnapshotKind, Timing};
use super::name::MAX_CLUSTER_BYTES;
use crate::file::error::{FilePart, FormatError, ensure};
use crate::file::{BLOCK_BYTES, Lineage};

const CRC_BYTES: usize = 4;

/// Returns the size of the file section that follows the header: one record for each of `n`
/// servers, plus a CRC.
pub(crate) fn server_section_bytes(n: usize) -> usize {
    n * SERVER_BYTES + CRC_BYTES
}

/// The decoded header of a snapshot file.
#[derive(Debug)]
pub(crate) struct FileHeader {
    /// The snapshot's metadata. `meta.servers` has the right length, but its records stay zeroed
    /// until [`parse_servers`] fills them in.
    pub(crate) meta: Meta,
    /// ID of the signing key, or `None` if the file isn't signed.
    pub(crate) key: Option<KeyId>,
    /// Size of the allocation table in bytes, or `None` if the file has none.
    pub(crate) allocations_bytes: Option<u64>,
}

/// Encodes the header and the per-server records. `meta` must already have been validated. `key` is
/// the ID of the signing key and `allocations_bytes` is the size of the allocation table, if the
/// file has them.
pub(crate) fn encode_head(
    meta: &Meta,
    key: Option<KeyId>,
    allocations_bytes: Option<u64>,
) -> Vec<u8> {
    let mut head = encode_header(meta, key, allocations_bytes)
        .as_bytes()
        .to_vec();
    for server in &meta.servers {
        head.extend_from_slice(server_bytes(server).as_bytes());
    }
    let crc = crc32fast::hash(&head[HEADER_BYTES..]);
    head.extend_from_slice(&crc.to_le_bytes());
    head
}

/// Decodes and validates a snapshot file's header.
pub(crate) fn parse_header(bytes: &[u8; HEADER_BYTES]) -> Result<FileHeader, FormatError> {
    let header = HeaderBytes::ref_from_bytes(bytes).expect("the sizes are equal");
    let flags = check_fixed_fields(header)?;
    let is_signed = flags & FLAG_SIGNED != 0;
    let has_allocations = flags & FLAG_ALLOCATIONS != 0;
    let crc = crc32fast::hash(&bytes[..HEADER_BYTES - CRC_BYTES]);
    ensure(header.crc.get() == crc, FilePart::Header, || {
        format!(
            "CRC mismatch: stored {:#010x}, computed {crc:#010x}",
            header.crc.get()
        )
    })?;
    ensure(
        header.reserved.iter().all(|b| *b == 0),
        FilePart::Header,
        || "reserved bytes are not zero".into(),
    )?;
    let n = header.n.get() as usize;
    ensure(n <= MAX_SERVERS, FilePart::Header, || {
        format!("{n} servers, but the maximum is {MAX_SERVERS}")
    })?;
    let blank = ServerRecord {
        segment: Uuid::nil(),
        change_from_epoch: 0,
        cut_epoch: 0,
    };
    let meta = Meta {
        cluster: parse_cluster(header)?,
        cluster_id: header.cluster_id.get(),
        k_bytes: header.k_bytes.get(),
        is_on_demand: flags & FLAG_ON_DEMAND != 0,
        is_handle_only: flags & FLAG_HANDLE_ONLY != 0,
        servers: vec![blank; n],
        cut: Uuid::from_bytes(header.cut),
        parent: parse_parent(header)?,
        cut_epoch: header.cut_epoch.get(),
        restore_epoch: header.restore_epoch.get(),
        created_us: header.created_us.get(),
        number: header.number.get(),
        kind: parse_kind(flags, header.keep.get())?,
        timing: parse_timing(flags)?,
        keep: NonZeroU32::new(header.keep.get()).filter(|_| flags & KIND_FLAGS != 0),
        work: Work {
            branch: header.branch.get(),
            has_checkpoint: flags & FLAG_HAS_CHECKPOINT != 0,
        },
        lineage: parse_lineage(header)?,
    };
    meta.validate()?;
    ensure(
        is_signed || header.key == [0; KEY_ID_BYTES],
        FilePart::Header,
        || "it names a key, but has no MAC".into(),
    )?;
    let allocations_bytes = header.allocations_bytes.get();
    ensure(
        has_allocations || allocations_bytes == 0,
        FilePart::Header,
        || "it has the size of an allocation table, but no table".into(),
    )?;
    Ok(FileHeader {
        meta,
        key: is_signed.then_some(header.key),
        allocations_bytes: has_allocations.then_some(allocations_bytes),
    })
}

fn parse_kind(flags: u32, keep: u32) -> Result<SnapshotKind, FormatError> {
    match (flags & KIND_FLAGS, NonZeroU32::new(keep)) {
        (0, None) => Ok(SnapshotKind::Checkpoint),
        (0, Some(keep)) => Ok(SnapshotKind::Rotating(keep)),
        (FLAG_SCHEDULED, _) => Ok(SnapshotKind::Scheduled),
        (FLAG_FINISHED, _) => Ok(SnapshotKind::Finished),
        (FLAG_INTERRUPTED, _) => Ok(SnapshotKind::Interrupted),
        (FLAG_MID_STEP, _) => Ok(SnapshotKind::MidStep),
        _ => Err(FormatError::new(
            FilePart::Header,
            format!("its flags {flags:#x} describe more than one kind"),
        )),
    }
}

fn parse_timing(flags: u32) -> Result<Timing, FormatError> {
    match flags & (FLAG_LATE | FLAG_SUPERSEDED) {
        0 => Ok(Timing::InTime),
        FLAG_LATE => Ok(Timing::Late),
        FLAG_SUPERSEDED => Ok(Timing::Superseded),
        _ => Err(FormatError::new(
            FilePart::Header,
            format!("its flags {flags:#x} mark it as both late and superseded"),
        )),
    }
}

/// Decodes the per-server records in `section` into `meta.servers`, and validates the completed
/// metadata.
pub(crate) fn parse_servers(meta: &mut Meta, section: &[u8]) -> Result<(), FormatError> {
    assert_eq!(
        section.len(),
        server_section_bytes(meta.n()),
        "the section's length follows from the header"
    );
    let (records, crc_bytes) = section.split_at(section.len() - CRC_BYTES);
    let crc = crc32fast::hash(records).to_le_bytes();
    ensure(crc_bytes == crc, FilePart::Servers, || {
        format!("CRC mismatch: stored {crc_bytes:02x?}, computed {crc:02x?}")
    })?;
    for (server, record) in meta
        .servers
        .iter_mut()
        .zip(records.as_chunks::<SERVER_BYTES>().0)
    {
        let record = ServerBytes::ref_from_bytes(record).expect("the sizes are equal");
        *server = ServerRecord {
            segment: Uuid::from_bytes(record.segment),
            change_from_epoch: record.change_from_epoch.get(),
            cut_epoch: record.cut_epoch.get(),
        };
    }
    meta.validate()
}

fn encode_header(meta: &Meta, key: Option<KeyId>, allocations_bytes: Option<u64>) -> HeaderBytes {
    let mut header = HeaderBytes::new_zeroed();
    header.magic = MAGIC;
    header.version = U32::new(VERSION);
    let mut flags = 0;
    if key.is_some() {
        flags |= FLAG_SIGNED;
    }
    if allocations_bytes.is_some() {
        flags |= FLAG_ALLOCATIONS;
    }
    if let Some(keep) = meta.keep
        && !meta.kind.is_checkpoint()
    {
        header.keep = U32::new(keep.get());
    }
    match meta.kind {
        SnapshotKind::Checkpoint => {}
        SnapshotKind::Rotating(keep) => header.keep = U32::new(keep.get()),
        SnapshotKind::Scheduled => flags |= FLAG_SCHEDULED,
        SnapshotKind::Finished => flags |= FLAG_FINISHED,
        SnapshotKind::Interrupted => flags |= FLAG_INTERRUPTED,
        SnapshotKind::MidStep => flags |= FLAG_MID_STEP,
    }
    match meta.timing {
        Timing::InTime => {}
        Timing::Late => flags |= FLAG_LATE,
        Timing::Superseded => flags |= FLAG_SUPERSEDED,
    }
    if meta.work.has_checkpoint {
        flags |= FLAG_HAS_CHECKPOINT;
    }
    if meta.is_on_demand {
        flags |= FLAG_ON_DEMAND;
    }
    if meta.is_handle_only {
        flags |= FLAG_HANDLE_ONLY;
    }
    header.branch = U64::new(meta.work.branch);
    header.flags = U32::new(flags);
    header.key = key.unwrap_or_default();
    header.allocations_bytes = U64::new(allocations_bytes.unwrap_or(0));
    header.header_bytes = U32::new(HEADER_BYTES as u32);
    header.block_bytes = U32::new(BLOCK_BYTES as u32);
    header.k_bytes = U64::new(meta.k_bytes);
    header.n = U32::new(meta.n() as u32);
    header.server_bytes = U32::new(SERVER_BYTES as u32);
    header.cut = *meta.cut.as_bytes();
    if let Some(parent) = meta.parent {
        header.parent = *parent.cut.as_bytes();
        header.parent_epoch = U64::new(parent.epoch);
    }
    header.cut_epoch = U64::new(meta.cut_epoch);
    header.restore_epoch = U64::new(meta.restore_epoch);
    header.created_us = I64::new(meta.created_us);
    header.cluster_id = U64::new(meta.cluster_id);
    header.number = U64::new(meta.number);
    encode_lineage(&meta.lineage, &mut header);
    header.cluster_bytes = meta.cluster.len() as u8;
    header.cluster[..meta.cluster.len()].copy_from_slice(meta.cluster.as_bytes());
    header.crc = U32::new(crc32fast::hash(
        &header.as_bytes()[..HEADER_BYTES - CRC_BYTES],
    ));
    header
}

fn encode_lineage(lineage: &Lineage, header: &mut HeaderBytes) {
    header.log_index = U64::new(lineage.log_index);
    header.timeline = U64::new(lineage.timeline);
    header.ancestor_count = lineage.ancestors.len() as u8;
    for (bytes, ancestor) in header.ancestors.iter_mut().zip(&lineage.ancestors) {
        *bytes = PositionBytes {
            cluster_id: U64::new(ancestor.cluster_id),
            timeline: U64::new(ancestor.timeline),
            log_index: U64::new(ancestor.log_index),
            cut_epoch: U64::new(ancestor.cut_epoch),
        };
    }
}

fn server_bytes(server: &ServerRecord) -> ServerBytes {
    ServerBytes {
        segment: *server.segment.as_bytes(),
        change_from_epoch: U64::new(server.change_from_epoch),
        cut_epoch: U64::new(server.cut_epoch),
    }
}

/// Checks the header fields that identify the format (magic bytes, version, flags and structure
/// sizes), and returns the flags. This runs before we verify the CRC.
fn check_fixed_fields(header: &HeaderBytes) -> Result<u32, FormatError> {
    ensure(header.magic == MAGIC, FilePart::Header, || {
        format!(
            "it begins with \"{}\", not \"MCOMPSNP\"",
            header.magic.escape_ascii()
        )
    })?;
    let version = header.version.get();
    ensure(version == VERSION, FilePart::Header, || {
        format!(
            "it has version {version}, but this mcomp reads version {VERSION}; read it with the \
             mcomp that wrote it"
        )
    })?;
    let flags = header.flags.get();
    let known = FLAG_SIGNED
        | FLAG_ALLOCATIONS
        | KIND_FLAGS
        | FLAG_HAS_CHECKPOINT
        | FLAG_ON_DEMAND
        | FLAG_HANDLE_ONLY
        | FLAG_LATE
        | FLAG_SUPERSEDED;
    ensure(flags & !known == 0, FilePart::Header, || {
        format!("its flags are {flags:#x}, but only those in {known:#x} are known")
    })?;
    let sizes = [
        header.header_bytes.get(),
        header.block_bytes.get(),
        header.server_bytes.get(),
    ];
    let expected = [HEADER_BYTES as u32, BLOCK_BYTES as u32, SERVER_BYTES as u32];
    ensure(sizes == expected, FilePart::Header, || {
        format!("header, block and server record have {sizes:?} bytes instead of {expected:?}")
    })?;
    Ok(flags)
}

fn parse_cluster(header: &HeaderBytes) -> Result<String, FormatError> {
    let len = usize::from(header.cluster_bytes);
    ensure(len <= MAX_CLUSTER_BYTES, FilePart::Header, || {
        format!("the cluster name has {len} bytes, but the maximum is {MAX_CLUSTER_BYTES}")
    })?;
    let (name, rest) = header.cluster.split_at(len);
    ensure(rest.iter().all(|b| *b == 0), FilePart::Header, || {
        "bytes follow the cluster name".into()
    })?;
    // Invalid UTF-8 becomes U+FFFD, which is rejected later when we validate the cluster name.
    Ok(String::from_utf8_lossy(name).into_owned())
}

fn parse_lineage(header: &HeaderBytes) -> Result<Lineage, FormatError> {
    let count = usize::from(header.ancestor_count);
    ensure(count <= MAX_ANCESTORS, FilePart::Header, || {
        format!("it has {count} ancestors, but the maximum is {MAX_ANCESTORS}")
    })?;
    let (used, rest) = header.ancestors.split_at(count);
    ensure(
        rest.as_bytes().iter().all(|b| *b == 0),
        FilePart::Header,
        || "bytes follow the ancestors".into(),
    )?;
    let position = |bytes: &PositionBytes| Position {
        cluster_id: bytes.cluster_id.get(),
        timeline: bytes.timeline.get(),
        log_index: bytes.log_index.get(),
        cut_epoch: bytes.cut_epoch.get(),
    };
    let ancestors = used.iter().map(position).collect();
    Ok(Lineage {
        log_index: header.log_index.get(),
        timeline: header.timeline.get(),
        ancestors,
    })
}

fn parse_parent(header: &HeaderBytes) -> Result<Option<Parent>, FormatError> {
    let cut = Uuid::from_bytes(header.parent);
    let epoch = header.parent_epoch.get();
    if !cut.is_nil() {
        return Ok(Some(Parent { cut, epoch }));
    }
    ensure(epoch == 0, FilePart::Header, || {
        format!("it has the epoch {epoch} of a parent, but no parent")
    })?;
    Ok(None)
}
