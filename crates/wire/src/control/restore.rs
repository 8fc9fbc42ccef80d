//! The messages with which a snapshot is written back. A restore starts with [`RestoreBegin`],
//! overwrites the memory with ordinary data requests, and finishes with [`RestoreEnd`]. Snapshot
//! processes help by loading their own servers ([`SnapshotLoad`]), and by serving the files in
//! their folders ([`SnapshotRead`]).

use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The body of RESTORE_BEGIN, with which a restore gets exclusive access to a server's memory. The
/// server rejects data requests from all other connections until the restore finishes.
/// RESTORE_REVOKE and RESTORE_JOIN have the same body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreBegin {
    /// A random ID for this restore, which all later messages about it repeat.
    pub restore: Uuid,
}

/// The body of RESTORE_RESERVE, which makes sure that a restore's writes to an on-demand server
/// can't fail for lack of memory. The reply is BUSY while the work goes on, and FULL if it fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreReserve {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
    /// The addresses that need memory.
    pub ranges: Vec<Range<u64>>,
    /// Whether they will hold data outside of all allocations, which must never be released.
    pub is_plain: bool,
}

/// The body of RESTORE_POISON, which a restore sends for blocks that were unreadable when the
/// snapshot was taken. The blocks keep the bytes that the restore wrote, but are flagged as lost,
/// so that reading them fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoison {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
    /// The address of the first block to poison.
    pub addr: u64,
    /// The total size of the blocks in bytes, at most [`crate::limits::MAX_SPAN`].
    pub len: u64,
}

/// The body of RESTORE_END, which tells a server that the restore is complete and that it can serve
/// clients again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreEnd {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
    /// The new restore epoch, which is higher than any server's previous one. Requests from clients
    /// that connected earlier carry an old epoch, and are rejected.
    pub restore_epoch: u64,
    /// Whether all restored bytes outside of the allocations are known to be garbage.
    pub is_handle_only: bool,
}

/// The body of RESTORE_ABORT, which cancels a restore so that the server serves clients again under
/// its old restore epoch. It fails if this restore, or an earlier one that was interrupted, has
/// already written to the memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreAbort {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
}

/// The body of SNAPSHOT_LOAD, which asks a snapshot process to copy memory from a snapshot into its
/// server. It streams [`SnapshotProgress`](super::SnapshotProgress) frames, and finishes with an
/// empty one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotLoad {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
    /// The absolute path of the snapshot file.
    pub path: String,
    /// A hash of that file and of those that it builds on.
    pub fingerprint: String,
    /// Whether the server's memory is new, so that zeros needn't be written.
    pub is_zeroed: bool,
    /// What to copy.
    pub ranges: Vec<LoadRange>,
}

/// A range of a snapshot's memory, and where a restore puts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadRange {
    /// The address in the snapshot.
    pub from: u64,
    /// The address in the cluster.
    pub to: u64,
    /// The length in bytes.
    pub len: u64,
}

/// The body of SNAPSHOT_READ, which asks a snapshot process for a byte range of one of its snapshot
/// files. The reply is the file's size as 8 bytes, followed by the requested bytes up to the end of
/// the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRead {
    /// The name of the file in the snapshot process's folder.
    pub name: String,
    /// The file offset at which to start reading.
    pub offset: u64,
    /// The number of bytes to read, at most [`crate::limits::MAX_PAYLOAD`].
    pub len: u32,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kind;
    use crate::control::{decode, encode};

    #[test]
    fn golden_restore() {
        let restore = Uuid::from_u128(0x0102);
        let id = [16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2];
        assert_eq!(encode(&RestoreBegin { restore }), id);
        assert_eq!(
            encode(&RestoreEnd {
                restore,
                restore_epoch: 300,
                is_handle_only: false
            }),
            [&id[..], &[0xac, 2, 0]].concat()
        );
        assert_eq!(encode(&RestoreAbort { restore }), id);
        assert_eq!(decode::<RestoreAbort>(&id), Ok(RestoreAbort { restore }));
        let kinds = [Kind::RestoreBegin, Kind::RestoreEnd, Kind::RestoreAbort];
        assert_eq!(kinds.map(|kind| kind as u8), [0x38, 0x39, 0x3a]);
    }
}
