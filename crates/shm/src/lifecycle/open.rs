//! Opens a segment for a server, either by creating it or by taking over the segment that an
//! earlier server left behind.
//!
//! A process is the segment's server only if it holds the lock on the file that the path currently
//! refers to. A step that loses a race with another server or with a purge returns `None`, and
//! [`Segment::open`] starts over.

use std::os::unix::fs::MetadataExt;
use std::time::Instant;

use rustix::fs::ftruncate;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use crate::background::on_all_cores;
use crate::error::ShmError;
use crate::file::identity;
use crate::file::image::HeaderCopy;
use crate::file::object::{LOCK_RETRY_DELAY, LOCK_TIMEOUT, OpenMode, SegmentFile};
use crate::file::preflight;
use crate::layout::{
    BLOCK_BYTES, LAYOUT_VERSION, MAGIC, Regions, SegmentHeader, SegmentSpec, SegmentState,
};
use crate::map::{Access, Map};
use crate::recovery::{RecoveryReport, end_old_cut, recover_blocks};
use crate::segment::{Opened, Segment};

/// The first epoch of a new segment. We start at 1 because the block table uses 0 for "never
/// written".
pub(crate) const FIRST_EPOCH: u64 = 1;
/// How much memory a thread allocates and prefaults at a time.
const STEP_BYTES: u64 = 16 << 20;

impl Segment {
    /// Opens the segment described by `spec` in order to serve it, creating it if it doesn't exist.
    ///
    /// For an existing segment, we validate the whole header before changing anything. We then
    /// replay any writes that a crashed server left unfinished. If a block's redo record is
    /// damaged, the block is marked as torn, and can't be read until it is overwritten completely.
    ///
    /// # Errors
    /// - [`ShmError::Spec`], [`ShmError::Full`], [`ShmError::Layout`] and [`ShmError::Mismatch`]
    ///   need an operator's attention.
    /// - [`ShmError::Busy`] if another server has the segment open.
    /// - [`ShmError::Unfinished`] if another server is creating the segment.
    pub fn open(spec: &SegmentSpec) -> Result<(Segment, Opened), ShmError> {
        spec.check()?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            let attempt = match SegmentFile::open(&spec.cluster, spec.id, OpenMode::ReadWrite) {
                Ok(file) => open_existing(spec, file, deadline)?,
                Err(ShmError::Missing { .. }) => create(spec)?,
                Err(error) => return Err(error),
            };
            if let Some(opened) = attempt {
                return Ok(opened);
            }
        }
    }
}

/// Locks and takes over an existing segment file. Returns `None` if the caller should start over,
/// for example because the file is still locked or has been replaced.
fn open_existing(
    spec: &SegmentSpec,
    file: SegmentFile,
    deadline: Instant,
) -> Result<Option<(Segment, Opened)>, ShmError> {
    if !file.lock()? {
        if Instant::now() >= deadline {
            return Err(error_if_locked(spec, file)?);
        }
        std::thread::sleep(LOCK_RETRY_DELAY);
        return Ok(None);
    }
    if !file.is_current()? {
        return Ok(None);
    }
    let header = HeaderCopy::of(&file)?;
    if file.is_anonymous && header.is_unfinished() {
        // The holder has provided this file. It is empty, unless a server died while filling it.
        ftruncate(&file.file, 0).map_err(|errno| ShmError::io("size", &file.path, errno))?;
        preflight::compare(spec.regions().start_bytes(), &file.capacities())?;
        return initialize(spec, file).map(Some);
    }
    if is_leftover(&header, &file)? {
        // An earlier process died while creating or removing this file. We hold the lock, so nobody
        // is still working on it.
        file.unlink()?;
        return Ok(None);
    }
    let regions = header.verify_for(spec, &file)?;
    take_over(file, regions).map(Some)
}

/// Builds the error for a segment that another process has locked. A configuration mismatch takes
/// precedence, because stopping the other process wouldn't fix it.
fn error_if_locked(spec: &SegmentSpec, file: SegmentFile) -> Result<ShmError, ShmError> {
    let header = HeaderCopy::of(&file)?;
    if header.is_unfinished() {
        // The other process is still creating the segment, and hasn't stored its process ID yet.
        return Ok(ShmError::Unfinished { path: file.path });
    }
    if !is_leftover(&header, &file)? {
        header.verify_for(spec, &file)?;
    }
    Ok(ShmError::Busy {
        pid: header.pid(),
        path: file.path,
    })
}

/// Whether the file is debris from an interrupted creation or removal, and so holds no data. An
/// unknown layout version is an error, because its state field could mean something else.
fn is_leftover(header: &HeaderCopy, file: &SegmentFile) -> Result<bool, ShmError> {
    if header.is_unfinished() {
        return Ok(true);
    }
    header.verify_layout(&file.path)?;
    Ok(header.state() == SegmentState::Retired)
}

/// Takes over a validated segment from an earlier server, and recovers its interrupted writes.
///
/// We prefault only the header and the block table, which keeps restarts fast even for large
/// segments. The first access to each data page then costs a minor fault of less than a
/// microsecond.
fn take_over(file: SegmentFile, regions: Regions) -> Result<(Segment, Opened), ShmError> {
    let map = map_file(&file, regions)?;
    if !regions.is_on_demand() {
        populate(&map, &file, 0, regions.data_offset)?;
    }
    let header = map.header();
    let clean = header.state.load(Relaxed) == SegmentState::CLEAN;
    let epoch = end_old_cut(header);
    let RecoveryReport {
        repaired,
        torn,
        newly_torn,
    } = recover_blocks(&map, epoch);
    let incarnation = header
        .incarnation
        .load(Relaxed)
        .saturating_add(1)
        .max(identity::unix_ms());
    header.incarnation.store(incarnation, SeqCst);
    header.pid.store(std::process::id(), Relaxed);
    header.state.store(SegmentState::SERVING, SeqCst);
    let segment = Segment::new(map, file, repaired, torn);
    // The state of a move is spread over two header words, and the earlier server may have been
    // killed between updating them. Writing the state again makes them consistent.
    segment.set_move_gate(segment.move_gate());
    segment.punch_shadow()?;
    segment.punch_unreserved();
    Ok((
        segment,
        Opened::TakenOver {
            clean,
            repaired,
            torn: newly_torn,
        },
    ))
}

/// Creates a new segment. Returns `None` if another process got there first, in which case the
/// caller should start over.
fn create(spec: &SegmentSpec) -> Result<Option<(Segment, Opened)>, ShmError> {
    preflight::check(spec.regions().start_bytes())?;
    let file = match SegmentFile::open(&spec.cluster, spec.id, OpenMode::New) {
        Err(ShmError::Io { source, .. }) if source.kind() == std::io::ErrorKind::AlreadyExists => {
            return Ok(None);
        }
        opened => opened?,
    };
    if !file.lock()? || !file.is_current()? {
        return Ok(None);
    }
    initialize(spec, file).map(Some)
}

/// Builds a new segment in an empty file that we have locked.
fn initialize(spec: &SegmentSpec, file: SegmentFile) -> Result<(Segment, Opened), ShmError> {
    let boot_id = identity::boot_id()?;
    let regions = spec.regions();
    match allocate_and_map(&file, regions) {
        Ok(map) => {
            write_header(map.header(), spec, &regions, boot_id);
            Ok((Segment::new(map, file, 0, 0), Opened::Created))
        }
        Err(error) => {
            // Report the original error. If the cleanup fails too, the next server removes the
            // file.
            let _ = file.unlink();
            Err(error)
        }
    }
}

/// Allocates and maps a new segment file. The shadow area stays sparse, because only snapshots need
/// it.
fn allocate_and_map(file: &SegmentFile, regions: Regions) -> Result<Map, ShmError> {
    ftruncate(&file.file, regions.file_bytes)
        .map_err(|errno| ShmError::io("size", &file.path, errno))?;
    let map = map_file(file, regions)?;
    if regions.is_on_demand() {
        file.allocate(0..regions.table_offset)?;
        file.allocate(regions.slots_offset..regions.shadow_offset)?;
    } else {
        allocate_in_parallel(&map, file, regions.shadow_offset)?;
    }
    Ok(map)
}

/// Allocates and prefaults the file up to `end`, using one thread per core. The kernel has to zero
/// these pages, which accounts for much of the time that creating a segment takes. We work in
/// steps, so that other processes can read our progress from the file's allocated size.
fn allocate_in_parallel(map: &Map, file: &SegmentFile, end: u64) -> Result<(), ShmError> {
    let next_offset = AtomicU64::new(0);
    let work = || loop {
        let offset = next_offset.fetch_add(STEP_BYTES, Relaxed);
        if offset >= end {
            return Ok(());
        }
        let len_bytes = STEP_BYTES.min(end - offset);
        if file.is_anonymous {
            // No mount's size stops two clusters that start at once from causing an OOM kill.
            // We look at the free memory first, so that no other thread's step counts twice.
            let capacities = file.capacities();
            let missing_bytes = end.saturating_sub(file.stat()?.blocks() * 512);
            preflight::compare(missing_bytes + len_bytes, &capacities)?;
        }
        file.allocate(offset..offset + len_bytes)?;
        populate(map, file, offset, len_bytes)?;
    };
    let result = on_all_cores(end / STEP_BYTES, work);
    if let Err(ShmError::Full { .. }) = result {
        // Give our pages back, so that the error compares the whole segment with what was free.
        let _ = ftruncate(&file.file, 0);
        return Err(preflight::full(end, &file.capacities()));
    }
    result
}

fn map_file(file: &SegmentFile, regions: Regions) -> Result<Map, ShmError> {
    Map::new(&file.file, regions, Access::ReadWrite)
        .map_err(|source| ShmError::io("map", &file.path, source))
}

pub(crate) fn populate(
    map: &Map,
    file: &SegmentFile,
    offset: u64,
    len_bytes: u64,
) -> Result<(), ShmError> {
    map.populate(offset, len_bytes)
        .map_err(|source| ShmError::io("populate", &file.path, source))
}

/// Writes the header of a new segment. The magic number goes last, because it marks the header as
/// complete.
fn write_header(header: &SegmentHeader, spec: &SegmentSpec, regions: &Regions, boot_id: [u8; 16]) {
    let now_unix_ms = identity::unix_ms();
    header.layout.store(LAYOUT_VERSION, Relaxed);
    header.block_bytes.store(BLOCK_BYTES as u32, Relaxed);
    header.k_bytes.store(spec.k_bytes, Relaxed);
    header.id.store(spec.id, Relaxed);
    header.n.store(spec.n, Relaxed);
    header.on_demand.store(spec.is_on_demand.into(), Relaxed);
    store_bytes(&header.cluster, &cluster_field(&spec.cluster));
    store_bytes(&header.boot_id, &boot_id);
    store_bytes(&header.segment_id, uuid::Uuid::new_v4().as_bytes());
    header.incarnation.store(now_unix_ms.max(1), Relaxed);
    header.restore_epoch.store(FIRST_EPOCH, Relaxed);
    header.pid.store(std::process::id(), Relaxed);
    header.created_unix_ms.store(now_unix_ms, Relaxed);
    header.cut.store(FIRST_EPOCH << 1, Relaxed);
    write_region_table(header, regions);
    header.state.store(SegmentState::SERVING, Relaxed);
    header.magic.store(MAGIC, SeqCst);
}

fn write_region_table(header: &SegmentHeader, regions: &Regions) {
    let table = &header.region_table;
    table.table_offset.store(regions.table_offset, Relaxed);
    table.table_bytes.store(regions.table_bytes, Relaxed);
    table.data_offset.store(regions.data_offset, Relaxed);
    table.data_bytes.store(regions.k_bytes, Relaxed);
    table.slots_offset.store(regions.slots_offset, Relaxed);
    table.slots_bytes.store(regions.slots_bytes, Relaxed);
    table.slot_count.store(regions.slot_count, Relaxed);
    table.slot_bytes.store(regions.slot_bytes, Relaxed);
    table.shadow_offset.store(regions.shadow_offset, Relaxed);
    table.shadow_bytes.store(regions.k_bytes, Relaxed);
    table.file_bytes.store(regions.file_bytes, Relaxed);
}

/// Encodes the cluster name for the header: a length byte, followed by the zero-padded name.
fn cluster_field(cluster: &str) -> [u8; 64] {
    let mut field = [0; 64];
    field[0] = cluster.len() as u8;
    field[1..=cluster.len()].copy_from_slice(cluster.as_bytes());
    field
}

/// Stores `bytes` in `words`, which must have exactly the same total size.
pub(crate) fn store_bytes(words: &[AtomicU64], bytes: &[u8]) {
    let (chunks, rest) = bytes.as_chunks::<8>();
    assert!(
        rest.is_empty() && chunks.len() == words.len(),
        "{} bytes into {} words",
        bytes.len(),
        words.len()
    );
    for (word, chunk) in words.iter().zip(chunks) {
        word.store(u64::from_le_bytes(*chunk), Relaxed);
    }
}
