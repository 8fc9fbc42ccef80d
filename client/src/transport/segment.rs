//! Reads from the segment of a server on this machine, without a request to the server.
//!
//! The handshake names the segment. Reads use it if this process can open it: same machine, same
//! user. The server gets the reads that the segment cannot answer, such as those of a block that
//! keeps changing, or during a cut or a restore. A segment that was purged, replaced or restored is
//! detached until the next handshake.
//!
//! The memory of a dead server would still be readable here, while no other machine can read it. So
//! the segment is detached soon after its server ends: a second handle of a connection to the
//! server shows that.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mcomp_net::Stream;
use mcomp_shm::{MoveStage, ReadError, SegmentReader};
use uuid::Uuid;

use crate::health::now_ms;
use crate::records::ServerAddress;

/// Interval in which reads check that the server still runs, in milliseconds.
const CHECK_INTERVAL_MS: u64 = 10;

/// A segment on this machine, as a handshake named it.
#[derive(Debug)]
pub(crate) struct SegmentOffer {
    /// Random id of the segment.
    pub(crate) segment_id: Uuid,
    /// Incarnation of the server. A segment that it has left by a move has the same id, and a lower
    /// incarnation.
    pub(crate) incarnation: u64,
    pub(crate) address: Arc<ServerAddress>,
    /// Restore epoch of the connection.
    pub(crate) restore_epoch: u64,
    /// Second handle of the connection.
    pub(crate) connection: Stream,
}

/// An attached segment of a server on this machine.
#[derive(Debug)]
pub(crate) struct LocalSegment {
    reader: SegmentReader,
    /// First address of the server's memory.
    base: u64,
    /// It changes before the target of a move replaces the contents.
    incarnation: u64,
    restore_epoch: u64,
    connection: Stream,
    address: Arc<ServerAddress>,
    /// Time of the last check of the connection. Relaxed: it orders nothing, and an additional
    /// check is harmless.
    checked_at_ms: AtomicU64,
}

/// Result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalRead {
    /// The buffer holds the bytes. The word `ended` had this value afterwards: see
    /// [`crate::handle`].
    Done(u64),
    /// The server must answer this read.
    AskServer,
    /// The segment must not be used any more.
    Detach,
}

impl LocalSegment {
    /// Attaches the offered segment, if this process may read it and it is the one that the server
    /// uses.
    pub(crate) fn attach(
        offer: SegmentOffer,
        cluster: &str,
        server: u32,
        k: u64,
    ) -> Option<LocalSegment> {
        let reader = SegmentReader::open(cluster, server).ok()?.without_file();
        let incarnation = reader.incarnation();
        let is_served = Uuid::from_bytes(reader.segment_id()) == offer.segment_id;
        if !is_served || incarnation < offer.incarnation || reader.k_bytes() != k {
            return None;
        }
        // The handshake may be long ago, and the first check of a read is an interval away.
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
            reader,
            base,
            incarnation,
            restore_epoch,
            connection,
            address,
            checked_at_ms,
        })
    }

    /// Fills `buffer` with the bytes from `addr` on. Without [`LocalRead::Done`] it may have
    /// changed.
    #[inline]
    pub(crate) fn read(&self, addr: u64, buffer: &mut [u8]) -> LocalRead {
        if self.has_server_ended() {
            return LocalRead::Detach;
        }
        let span = addr
            .checked_sub(self.base)
            .and_then(|offset| self.reader.span(offset, buffer.len() as u64));
        let Some(span) = span else {
            return LocalRead::AskServer;
        };
        match self.reader.read_as_client(span, buffer, self.restore_epoch) {
            Ok(_) if self.reader.incarnation() != self.incarnation => LocalRead::Detach,
            Ok(ended) => LocalRead::Done(ended),
            // The move may be cancelled.
            Err(ReadError::Restored) if self.reader.move_stage() == MoveStage::Closed => {
                LocalRead::AskServer
            }
            Err(ReadError::Retired | ReadError::Restored) => LocalRead::Detach,
            Err(_) => LocalRead::AskServer,
        }
    }

    /// Whether the connection to the server has ended, or the server has moved. Checked once per
    /// interval.
    #[inline]
    fn has_server_ended(&self) -> bool {
        let now = now_ms();
        if now < self.checked_at_ms.load(Ordering::Relaxed) + CHECK_INTERVAL_MS {
            return false;
        }
        self.checked_at_ms.store(now, Ordering::Relaxed);
        self.address.is_stale() || !self.connection.is_own() || self.connection.has_ended()
    }
}
