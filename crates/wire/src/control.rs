//! The bodies of control messages: the handshake, status reports, snapshots, restores, and waiting.
//!
//! They are encoded with postcard, which identifies fields by position. Within one protocol
//! version, a field must therefore never be added, removed or reordered.
//!
//! | job | begins with |
//! |---|---|
//! | open a connection | [`Hello`] |
//! | report on a process | [`ServerStatus`], [`SnapshotterStatus`] |
//! | take a snapshot | [`SnapshotCreate`], [`CutPrepare`] |
//! | restore a snapshot | [`RestoreBegin`] |
//! | check the first allocation | [`PlainData`] |
//! | wait at a server | [`Wait`], [`AwaitApplied`] |

mod cut;
mod handshake;
pub mod memory;
pub(crate) mod mismatch;
mod plain_data;
mod restore;
mod status;
mod waits;

pub use cut::{
    Baseline, CutEnd, CutPrepare, CutPrepared, CutProtect, CutRelease, CutReleased, CutSwitch,
    CutSync, CutSynced, FileSpan, Occasion, PauseWrites, SnapshotCheck, SnapshotCollect,
    SnapshotCollected, SnapshotCreate, SnapshotCreated, SnapshotPoison, SnapshotProgress,
    WritesPaused,
};
pub use handshake::{
    CLUSTER_ID_RANDOM_BITS, Hello, Identify, Introduction, SocketUsers, Welcome, features,
};
pub use plain_data::PlainData;
pub use restore::{
    LoadRange, RestoreAbort, RestoreBegin, RestoreEnd, RestorePoison, RestoreReserve, SnapshotLoad,
    SnapshotRead,
};
pub use status::{
    Activity, BackupStatus, ByteCounters, Counters, GetActivity, Launch, ListedSnapshot,
    RecoveryStatus, RestoreBlocker, RunningSettings, ServerState, ServerStatus, SnapshotCounters,
    SnapshotOrigin, SnapshotterStatus,
};
pub use waits::{Abandoned, AwaitApplied, Notify, Until, Wait};

pub use crate::codec::{decode, encode};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Malformed;

    #[test]
    fn golden_empty_body() {
        assert_eq!((encode(&()), decode::<()>(&[])), (Vec::new(), Ok(())));
        assert_eq!(decode::<()>(&[0]), Err(Malformed::Trailing(1)));
    }
}
