//! Reads directly from the shared memory segment of a server on this machine, without sending a
//! request.
//!
//! The server's handshake identifies its segment, and we map it if we can open it, which requires
//! the same machine and the same user. We fall back to a request whenever a direct read isn't
//! possible, for example if a block keeps changing, or during a snapshot cut or a restore. If the
//! segment was deleted, replaced or restored, we unmap (*detach*) it until the next handshake.
//!
//! A segment outlives its server. We could still read a dead server's memory here, although no
//! other machine can. To behave the same everywhere, we watch the socket of a connection to the
//! server, and detach soon after it closes.
//!
//! Pages that we have read count as our resident memory, so a [`BoundedReader`] drops them again.
//! It also decides which scattered reads would fault so often that we send a request instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mcomp_net::Stream;
use mcomp_shm::{BoundedReader, MoveStage, ReadError, SegmentReader, Selection, Span};
use mcomp_wire::{BLOCK_SIZE, ListedBlock, ServerRange, StridedRange};
use uuid::Uuid;

use crate::health::now_ms;
use crate::records::ServerAddress;

/// How often direct reads check that the server is still running, in milliseconds.
const CHECK_INTERVAL_MS: u64 = 10;

/// For how many milliseconds we don't try to read [`UnsortedElements`] after that has failed. The
/// usual reason is a writer, which would make us waste the next attempt too.
const UNSORTED_BACKOFF_MS: u64 = 500;

/// What a handshake told us about a local server's shared memory segment. We use it to map the
/// segment when a read first needs it.
#[derive(Debug)]
pub(crate) struct SegmentOffer {
    /// The random ID that the segment was given at its creation.
    pub(crate) segment_id: Uuid,
    /// The server's incarnation number, which increases with every start. If the server has moved,
    /// the segment that it left behind has the same ID, but a lower incarnation.
    pub(crate) incarnation: u64,
    pub(crate) address: Arc<ServerAddress>,
    /// The restore epoch from the handshake. It increases with every snapshot restore.
    pub(crate) restore_epoch: u64,
    /// A second reference to the connection's socket, through which we notice that the server has
    /// exited.
    pub(crate) connection: Stream,
}

/// The shared memory segment of a server on this machine, mapped for direct reads.
#[derive(Debug)]
pub(crate) struct LocalSegment {
    pages: BoundedReader,
    /// The cluster-wide address of the first byte of this server's memory.
    base: u64,
    /// The segment's incarnation number when we mapped it. If a server is later moved into this
    /// segment, the number changes before the contents are replaced.
    incarnation: u64,
    restore_epoch: u64,
    connection: Stream,
    address: Arc<ServerAddress>,
    /// When we last checked that the server is still connected. Relaxed is enough, because a race
    /// costs at most an extra check.
    checked_at_ms: AtomicU64,
    /// When we may next try to read [`UnsortedElements`].
    unsorted_from_ms: AtomicU64,
}

/// The result of trying to read directly from a local server's shared memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalRead {
    /// The read succeeded. The value is the segment's `ended` word, loaded after the copy. It
    /// changes whenever memory is reassigned, which tells an allocation handle to recheck that it
    /// still owns the bytes (see [`crate::handle`]).
    Done(u64),
    /// This read must be sent to the server, but later reads can try the segment again.
    AskServer,
    /// The segment is outdated and must be unmapped. This read must be sent to the server.
    Detach,
}

/// Memory of one server that a direct read can copy.
pub(crate) trait LocalRange: Copy {
    /// Returns the cluster address of the first selected byte.
    fn addr(self) -> u64;

    /// Copies the selected bytes like [`SegmentReader::read_as_client`]. Returns `None` if they
    /// don't lie in the segment, or if an attempt isn't worthwhile.
    fn copy(self, segment: &LocalSegment, buffer: &mut [u8]) -> Option<Result<u64, ReadError>>;
}

impl LocalRange for StridedRange<'_> {
    #[inline]
    fn addr(self) -> u64 {
        self.addr
    }

    #[inline]
    fn copy(self, segment: &LocalSegment, buffer: &mut [u8]) -> Option<Result<u64, ReadError>> {
        let reader = segment.pages.reader();
        let span = segment.span(self.addr, self.span())?;
        if !self.pattern.is_contiguous() {
            return Some(segment.copy_selections(&[Selection::new(span, self)], buffer));
        }
        let result = reader.read_as_client(span, buffer, segment.restore_epoch);
        segment.pages.record_read(span);
        Some(result)
    }
}

impl LocalRange for &[ListedBlock<'_>] {
    fn addr(self) -> u64 {
        self[0].addr + self[0].hull().start as u64
    }

    fn copy(self, segment: &LocalSegment, buffer: &mut [u8]) -> Option<Result<u64, ReadError>> {
        let mut selections = Vec::with_capacity(self.len());
        for listed in self {
            selections.push(Selection::listed(
                segment.span(listed.addr, BLOCK_SIZE)?,
                *listed,
            ));
        }
        Some(segment.copy_selections(&selections, buffer))
    }
}

/// Single elements in any order; see [`SegmentReader::read_unsorted_as_client`].
#[derive(Clone, Copy)]
pub(crate) struct UnsortedElements<'a> {
    /// The memory from the lowest element to the end of the highest.
    pub(crate) hull: ServerRange,
    /// The lowest of the `starts`.
    pub(crate) origin: u64,
    pub(crate) starts: &'a [u64],
}

impl LocalRange for UnsortedElements<'_> {
    fn addr(self) -> u64 {
        self.hull.addr
    }

    fn copy(self, segment: &LocalSegment, buffer: &mut [u8]) -> Option<Result<u64, ReadError>> {
        let span = segment.span(self.hull.addr, self.hull.len)?;
        let is_backing_off = now_ms() < segment.unsorted_from_ms.load(Ordering::Relaxed);
        // We can't drop pages during this copy, so they must already be within the budget.
        if is_backing_off || !segment.pages.is_mapped(span) {
            return None;
        }
        let reader = segment.pages.reader();
        let epoch = segment.restore_epoch;
        let result = reader.read_unsorted_as_client(span, self.origin, self.starts, buffer, epoch);
        segment.pages.record_read(span);
        if result.is_err() {
            let next_ms = now_ms() + UNSORTED_BACKOFF_MS;
            segment.unsorted_from_ms.store(next_ms, Ordering::Relaxed);
        }
        Some(result)
    }
}

impl LocalSegment {
    /// Maps the segment that a server's handshake named. Returns `None` if this process can't open
    /// it, if the segment on this machine isn't the one that the server is using, or if we couldn't
    /// bound its resident pages.
    pub(crate) fn attach(
        offer: SegmentOffer,
        cluster: &str,
        server: u32,
        k: u64,
    ) -> Option<LocalSegment> {
        let reader = SegmentReader::open(cluster, server).ok()?;
        let incarnation = reader.incarnation();
        let is_served = Uuid::from_bytes(reader.segment_id()) == offer.segment_id;
        if !is_served || incarnation < offer.incarnation || reader.k_bytes() != k {
            return None;
        }
        // The handshake might have been a long time ago, so check now that the server is still
        // there. Reads only repeat this check every `CHECK_INTERVAL_MS`, counting from now.
        if offer.address.is_stale() || offer.connection.has_ended() {
            return None;
        }
        let SegmentOffer {
            restore_epoch,
            connection,
            address,
            ..
        } = offer;
        let base = u64::from(server) * k;
        let checked_at_ms = AtomicU64::new(now_ms());
        Some(LocalSegment {
            pages: BoundedReader::new(reader)?,
            base,
            incarnation,
            restore_epoch,
            connection,
            address,
            checked_at_ms,
            unsorted_from_ms: AtomicU64::new(0),
        })
    }

    /// Copies the bytes of `range` into `buffer`. Even if the result isn't
    /// [`LocalRead::Done`], `buffer` might have been overwritten.
    #[inline]
    pub(crate) fn read(&self, range: impl LocalRange, buffer: &mut [u8]) -> LocalRead {
        if self.is_server_gone() {
            return LocalRead::Detach;
        }
        let reader = self.pages.reader();
        let Some(result) = range.copy(self, buffer) else {
            return LocalRead::AskServer;
        };
        match result {
            Ok(_) if reader.incarnation() != self.incarnation => LocalRead::Detach,
            Ok(ended) => LocalRead::Done(ended),
            // The segment is closed because its server is being moved, not because of a restore.
            // The move might still be cancelled, so keep the segment mapped.
            Err(ReadError::Restored) if reader.move_stage() == MoveStage::Closed => {
                LocalRead::AskServer
            }
            Err(ReadError::Retired | ReadError::Restored) => LocalRead::Detach,
            Err(_) => LocalRead::AskServer,
        }
    }

    /// Decides whether a call should read its `ranges` directly; see [`BoundedReader::admit`].
    pub(crate) fn admit<'p>(&self, ranges: impl Iterator<Item = StridedRange<'p>> + Clone) -> bool {
        let span_of = |range: StridedRange<'_>| self.span(range.addr, range.span());
        let mut hulls = ranges.clone().filter_map(span_of);
        if hulls.all(|hull| self.pages.is_mapped(hull)) {
            return true;
        }
        let lengths = ranges.clone().map(|range| range.len);
        let pieces = ranges.flat_map(StridedRange::dense_pieces);
        self.pages.admit(pieces.filter_map(span_of), lengths)
    }

    fn copy_selections(
        &self,
        selections: &[Selection<'_>],
        buffer: &mut [u8],
    ) -> Result<u64, ReadError> {
        let record = |block| self.pages.record_block(block);
        let reader = self.pages.reader();
        reader.read_selections_as_client(selections, buffer, self.restore_epoch, record)
    }

    #[inline]
    fn span(&self, addr: u64, len: u64) -> Option<Span> {
        self.pages.reader().span(addr.checked_sub(self.base)?, len)
    }

    /// Whether the server has closed our connection or moved to another address. To keep reads
    /// fast, we only check once per [`CHECK_INTERVAL_MS`], and return `false` in between.
    #[inline]
    fn is_server_gone(&self) -> bool {
        let now = now_ms();
        if now < self.checked_at_ms.load(Ordering::Relaxed) + CHECK_INTERVAL_MS {
            return false;
        }
        self.checked_at_ms.store(now, Ordering::Relaxed);
        self.address.is_stale() || !self.connection.is_own() || self.connection.has_ended()
    }
}
