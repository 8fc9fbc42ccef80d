//! A snapshot's metadata: which cluster and servers it comes from, when it was taken, and which
//! snapshot it builds on.
//!
//! The `header` module defines how these values are stored in a file. [`Meta::check`] validates
//! them on their own, and [`Meta::check_parent`] checks that an incremental snapshot matches its
//! parent.

use std::num::NonZeroU32;

use mcomp_wire::control::{CLUSTER_ID_RANDOM_BITS, Occasion};
use mcomp_wire::lineage::{MAX_ANCESTORS, Position, Work};
use uuid::Uuid;

use super::name::{MAX_CLUSTER_BYTES, SnapshotName, is_cluster};
use crate::file::error::{FilePart, FormatError, ensure};
use crate::file::{BLOCK_BYTES, FileError};

/// Maximum number of servers in a snapshot.
pub const MAX_SERVERS: usize = 256;

/// The highest valid sequence number of a snapshot. Even at one snapshot per microsecond, it would
/// take nine years to get there.
pub const MAX_NUMBER: u64 = 1 << 48;

/// The start of the year 10000, in microseconds since the Unix epoch. Snapshot timestamps must be
/// earlier than this.
const YEAR_10000_US: i64 = 253_402_300_800_000_000;

/// The metadata of a snapshot, which is stored at the start of its file.
///
/// The snapshot captures the memory at an instant called the *cut*. Servers count time in *epochs*,
/// and each cut starts a new one.
///
/// [`Meta::check`] enforces these invariants:
///
/// - `cluster` has 1 to 48 characters from `a-z 0-9 _ -`, and starts with a letter or digit.
/// - There are 1 to 256 servers, `k_bytes` is a positive multiple of 4096, and the total memory is
///   less than 2^63 bytes.
/// - `cut` isn't nil. If there is a `parent`, it has a different ID and an earlier epoch.
/// - In a full snapshot, every server's `change_from_epoch` is 0. In an incremental one, it is at
///   most that server's `cut_epoch`.
/// - `created_us` is between the years 1970 and 9999.
/// - `number` is at most [`MAX_NUMBER`], and `lineage` has at most [`MAX_ANCESTORS`] ancestors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Meta {
    /// Name of the cluster.
    pub cluster: String,
    /// The cluster's unique ID, or 0 if no server reported it.
    pub cluster_id: u64,
    /// Bytes of memory that each server contributes.
    pub k_bytes: u64,
    /// Whether the servers took their memory on demand, so that `k_bytes` only counts addresses.
    pub is_on_demand: bool,
    /// Whether we know that nothing was written by plain address. Any bytes outside of the
    /// allocations are then leftovers of freed ones.
    pub is_handle_only: bool,
    /// One record per server, in address order. Server `i` stores the addresses
    /// `i * k_bytes..(i + 1) * k_bytes`.
    pub servers: Vec<ServerRecord>,
    /// The *cut ID*, a random ID that uniquely identifies this snapshot.
    pub cut: Uuid,
    /// The snapshot that this incremental snapshot builds on, or `None` for a full snapshot.
    pub parent: Option<Parent>,
    /// The epoch that the servers switched to when this snapshot was taken. The snapshot reflects
    /// all writes from earlier epochs, and none from this epoch onward.
    pub cut_epoch: u64,
    /// The cluster's restore epoch when the snapshot was taken. This counter increases each time
    /// that the cluster is restored from a snapshot.
    pub restore_epoch: u64,
    /// When the snapshot was taken, in microseconds since the Unix epoch.
    pub created_us: i64,
    /// A sequence number that is higher than that of every earlier snapshot in the same folder. We
    /// don't order snapshots by their timestamps, because clocks can be wrong.
    pub number: u64,
    /// Why the snapshot was taken.
    pub kind: SnapshotKind,
    /// Whether another run of the job might have newer work than this snapshot.
    pub timing: Timing,
    /// For a job's automatic snapshot, how many of those that job wanted to keep.
    pub keep: Option<NonZeroU32>,
    /// The work that a job's snapshot belongs to.
    pub work: Work,
    /// Where the snapshot belongs in the cluster's history of snapshots and restores.
    pub lineage: Lineage,
}

/// Why a snapshot was taken. That decides whether a resume can choose it, and which later snapshots
/// replace it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SnapshotKind {
    /// A program or an operator has asked for it. Nothing replaces it.
    Checkpoint,
    /// Like `Checkpoint`, but this many later rotating checkpoints replace it.
    Rotating(NonZeroU32),
    /// It was taken at a fixed interval.
    Scheduled,
    /// A job has finished its work.
    Finished,
    /// A job was interrupted, and can continue from any instant.
    Interrupted,
    /// A job that takes checkpoints was interrupted, so only a part of a step's writes might be
    /// done. A resume loads this snapshot only if the user names it.
    MidStep,
}

/// Whether a job's snapshot was saved under its controller's lock on the folder. A cluster can
/// outlive that lock, and save after the job was restarted. The file's number then doesn't show
/// that it has the newest work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Timing {
    /// No later run had taken the folder. A permanent cluster's snapshots always have this value.
    InTime,
    /// The controller was lost, but no other run had saved when this snapshot began.
    Late,
    /// A later run had taken the folder. Or the controller was lost, and another run had saved
    /// since this cluster's start or its previous snapshot.
    Superseded,
}

impl SnapshotKind {
    /// Returns the kind of the snapshot that a scratch cluster takes of `work` on this occasion.
    pub(crate) fn of_job(occasion: Occasion, work: Work) -> SnapshotKind {
        match occasion {
            Occasion::Periodic => SnapshotKind::Scheduled,
            Occasion::Finished => SnapshotKind::Finished,
            Occasion::Interrupted {
                is_always_valid: false,
                ..
            }
            | Occasion::Orphaned {
                is_always_valid: false,
                ..
            } if work.has_checkpoint => SnapshotKind::MidStep,
            Occasion::Interrupted { .. } | Occasion::Orphaned { .. } | Occasion::FinalChanges => {
                SnapshotKind::Interrupted
            }
        }
    }

    /// Whether a program or an operator has asked for the snapshot.
    pub fn is_checkpoint(self) -> bool {
        matches!(self, SnapshotKind::Checkpoint | SnapshotKind::Rotating(_))
    }

    /// Returns the name of this kind, for programs.
    pub fn word(self) -> &'static str {
        match self {
            SnapshotKind::Checkpoint | SnapshotKind::Rotating(_) => "checkpoint",
            SnapshotKind::Scheduled => "periodic",
            SnapshotKind::Finished => "finished",
            SnapshotKind::Interrupted => "interrupted",
            SnapshotKind::MidStep => "mid-step",
        }
    }
}

/// Where a snapshot belongs in its cluster's history. That history branches, because each restore
/// starts a new *timeline* from the restored snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The Raft log index when the snapshot was taken, or 0 if it is unknown.
    pub log_index: u64,
    /// The Raft log index of the last restore before this snapshot, or 0 if there was none. Each
    /// restore starts a new branch of the cluster's history, which this number identifies.
    pub timeline: u64,
    /// The snapshot that the cluster was last restored from, then the one that it had been restored
    /// from before that snapshot was taken, and so on, up to [`MAX_ANCESTORS`] entries. A job
    /// skips some of them in favor of older ones that are still in its folder. This is
    /// unrelated to the parent of an incremental snapshot.
    pub ancestors: Vec<Position>,
}

/// Identifies the snapshot that an incremental snapshot builds on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    /// The parent's unique ID ([`Meta::cut`]).
    pub cut: Uuid,
    /// The parent's [`Meta::cut_epoch`].
    pub epoch: u64,
}

/// A snapshot's metadata about one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerRecord {
    /// ID of the server's shared memory segment. An incremental snapshot must come from the same
    /// segment as its parent, because the epochs that track block changes aren't comparable across
    /// segments.
    pub segment: Uuid,
    /// The file contains every block of this server that was modified in this epoch or later. It is
    /// 0 in a full snapshot.
    pub change_from_epoch: u64,
    /// The epoch that this server switched to when the snapshot was taken.
    pub cut_epoch: u64,
}

/// Why an incremental snapshot can't build on a given parent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParentMismatch {
    #[error("its parent is {claimed:?}, not cut {cut} of epoch {epoch}")]
    Cut {
        claimed: Option<(Uuid, u64)>,
        cut: Uuid,
        epoch: u64,
    },
    #[error("it is of cluster {child:?}, its parent of {parent:?}")]
    Cluster { child: String, parent: String },
    #[error("it has {n} servers of {k} bytes, its parent {parent_n} of {parent_k}")]
    Size {
        n: usize,
        k: u64,
        parent_n: usize,
        parent_k: u64,
    },
    #[error("server {server} has segment {child}, in the parent {parent}")]
    Segment {
        server: usize,
        child: Uuid,
        parent: Uuid,
    },
    #[error("server {server} has the changes of epochs {from} to {to}, its parent's cut is {cut}")]
    Epochs {
        server: usize,
        from: u64,
        to: u64,
        cut: u64,
    },
}

/// The initial value of the restore epoch, a counter that increases with each restore from a
/// snapshot.
const FIRST_RESTORE_EPOCH: u64 = 1;

impl Meta {
    /// Whether this is a [`SnapshotKind::MidStep`] snapshot.
    pub fn is_mid_step(&self) -> bool {
        self.kind == SnapshotKind::MidStep
    }

    /// Whether this is a [`SnapshotKind::Finished`] snapshot.
    pub fn is_finished(&self) -> bool {
        self.kind == SnapshotKind::Finished
    }

    /// Whether this is a [`SnapshotKind::Scheduled`] snapshot.
    pub fn is_scheduled(&self) -> bool {
        self.kind == SnapshotKind::Scheduled
    }

    /// Whether the snapshot comes from a scratch cluster.
    pub fn is_of_job(&self) -> bool {
        self.work.branch != 0
    }

    /// Whether this snapshot supersedes `older` for the purpose of disaster recovery. That is the
    /// case if none of the shared memory segments in `older` has been lost since, or if the cluster
    /// has been restored from a snapshot in the meantime.
    pub fn supersedes(&self, older: &Meta) -> bool {
        let still_exists =
            |server: &ServerRecord| self.servers.iter().any(|own| own.segment == server.segment);
        // Work out what the restore epoch would be if there had been no restore. Newly created
        // segments adopt the epoch of any surviving segment. If none survived, the count starts
        // over.
        let before = if older.servers.iter().any(still_exists) {
            older.restore_epoch
        } else {
            FIRST_RESTORE_EPOCH
        };
        older.servers.iter().all(still_exists) || self.restore_epoch > before
    }

    /// Whether the cluster has merely shrunk since the snapshot `older`: it now has fewer servers,
    /// but each remaining server still has the same shared memory segment.
    pub fn has_only_shrunk_since(&self, older: &Meta) -> bool {
        let is_kept = |(own, old): (&ServerRecord, &ServerRecord)| own.segment == old.segment;
        self.cluster_id == older.cluster_id
            && self.n() < older.n()
            && self.servers.iter().zip(&older.servers).all(is_kept)
    }

    /// Whether this snapshot and `older` have a shared memory segment in common, which means that
    /// at least one server's memory survived in between.
    pub fn shares_memory(&self, older: &Meta) -> bool {
        self.servers.iter().any(|server| {
            older
                .servers
                .iter()
                .any(|other| other.segment == server.segment)
        })
    }

    /// Whether this snapshot comes from a cluster that is unrelated to the one with the ID
    /// `cluster_id`. That is the case if the IDs differ and the given cluster already existed when
    /// the snapshot was taken. If it was created later, we regard it as a replacement for the
    /// snapshot's cluster instead. If either ID is unknown (0), we return false.
    pub fn is_foreign_to(&self, cluster_id: u64) -> bool {
        // The upper bits of a cluster ID are the time of its first start, in milliseconds.
        let began_us = (cluster_id >> CLUSTER_ID_RANDOM_BITS).cast_signed() * 1000;
        cluster_id != 0
            && ![0, cluster_id].contains(&self.cluster_id)
            && self.created_us >= began_us
    }

    /// Returns the number of servers.
    pub fn n(&self) -> usize {
        self.servers.len()
    }

    /// Returns the size of the cluster's whole address space, in bytes.
    ///
    /// # Panics
    ///
    /// If the size overflows a `u64`, which can't happen once [`Meta::check`] has passed.
    pub fn space_bytes(&self) -> u64 {
        self.checked_space_bytes().expect("N times k was checked")
    }

    /// Whether this is a full snapshot rather than an incremental one.
    pub fn is_full(&self) -> bool {
        self.parent.is_none()
    }

    /// Returns the time at which the snapshot was taken.
    pub fn created(&self) -> jiff::Timestamp {
        jiff::Timestamp::from_microsecond(self.created_us).unwrap_or(jiff::Timestamp::UNIX_EPOCH)
    }

    /// Returns the standard file name for this snapshot.
    pub fn name(&self) -> SnapshotName {
        SnapshotName::of(&self.cluster, self.created(), self.is_full(), self.cut)
    }

    /// Checks the invariants listed on [`Meta`]. The error includes the offending value.
    pub fn check(&self) -> Result<(), FileError> {
        self.validate().map_err(FormatError::into_rejection)
    }

    /// Like [`Meta::check`], but returns a bare format error, which the caller can attribute to a
    /// file or to its own input.
    pub(crate) fn validate(&self) -> Result<(), FormatError> {
        check_cluster(&self.cluster)?;
        self.check_space()?;
        self.check_time()?;
        ensure(self.number <= MAX_NUMBER, FilePart::Header, || {
            format!("its number is {}", self.number)
        })?;
        let ancestors = self.lineage.ancestors.len();
        ensure(ancestors <= MAX_ANCESTORS, FilePart::Header, || {
            format!("it has {ancestors} ancestors")
        })?;
        self.check_cut()?;
        for (id, server) in self.servers.iter().enumerate() {
            self.check_server(id, server)?;
        }
        Ok(())
    }

    /// Checks that `parent` is the snapshot that this incremental snapshot builds on, and that no
    /// changes are missing between the two.
    pub(crate) fn check_parent(&self, parent: &Meta) -> Result<(), ParentMismatch> {
        let claimed = self.parent.map(|p| (p.cut, p.epoch));
        if claimed != Some((parent.cut, parent.cut_epoch)) {
            return Err(ParentMismatch::Cut {
                claimed,
                cut: parent.cut,
                epoch: parent.cut_epoch,
            });
        }
        if self.cluster != parent.cluster {
            return Err(ParentMismatch::Cluster {
                child: self.cluster.clone(),
                parent: parent.cluster.clone(),
            });
        }
        if (self.n(), self.k_bytes) != (parent.n(), parent.k_bytes) {
            return Err(ParentMismatch::Size {
                n: self.n(),
                k: self.k_bytes,
                parent_n: parent.n(),
                parent_k: parent.k_bytes,
            });
        }
        for (id, (mine, theirs)) in self.servers.iter().zip(&parent.servers).enumerate() {
            check_server_parent(id, mine, theirs)?;
        }
        Ok(())
    }

    fn checked_space_bytes(&self) -> Option<u64> {
        self.k_bytes.checked_mul(self.n() as u64)
    }

    fn check_space(&self) -> Result<(), FormatError> {
        let n = self.n();
        let k = self.k_bytes;
        ensure((1..=MAX_SERVERS).contains(&n), FilePart::Header, || {
            format!("{n} servers, but a cluster has 1 to {MAX_SERVERS}")
        })?;
        ensure(
            k > 0 && k.is_multiple_of(BLOCK_BYTES),
            FilePart::Header,
            || format!("k is {k} bytes, which is not a positive multiple of {BLOCK_BYTES}"),
        )?;
        // An exported image is as large as the address space, and file offsets are signed 64-bit
        // integers.
        let fits = self
            .checked_space_bytes()
            .is_some_and(|bytes| i64::try_from(bytes).is_ok());
        ensure(fits, FilePart::Header, || {
            format!("{n} servers of {k} bytes are 2^63 bytes or more")
        })
    }

    fn check_time(&self) -> Result<(), FormatError> {
        ensure(
            (0..YEAR_10000_US).contains(&self.created_us),
            FilePart::Header,
            || {
                format!(
                    "created {} us after 1970, which is not in the years 1970 to 9999",
                    self.created_us
                )
            },
        )
    }

    fn check_cut(&self) -> Result<(), FormatError> {
        ensure(!self.cut.is_nil(), FilePart::Header, || {
            "the cut id is zero".into()
        })?;
        let Some(parent) = self.parent else {
            return Ok(());
        };
        ensure(
            !parent.cut.is_nil() && parent.cut != self.cut,
            FilePart::Header,
            || format!("cut {} cannot have the parent {}", self.cut, parent.cut),
        )?;
        ensure(parent.epoch < self.cut_epoch, FilePart::Header, || {
            format!(
                "the parent's epoch {} is not before the cut's {}",
                parent.epoch, self.cut_epoch
            )
        })
    }

    fn check_server(&self, id: usize, server: &ServerRecord) -> Result<(), FormatError> {
        let from = server.change_from_epoch;
        let cut = server.cut_epoch;
        let is_valid = if self.is_full() {
            from == 0
        } else {
            from <= cut
        };
        ensure(is_valid, FilePart::Servers, || {
            format!("server {id} has changes from epoch {from} to its cut epoch {cut}")
        })
    }
}

fn check_cluster(name: &str) -> Result<(), FormatError> {
    ensure(is_cluster(name), FilePart::Header, || {
        format!(
            "the cluster name {name:?} is not 1 to {MAX_CLUSTER_BYTES} of a-z 0-9 _ - starting \
             with a letter or digit"
        )
    })
}

/// Checks that an incremental snapshot contains all of one server's changes since its parent. Both
/// must come from the same shared memory segment, and the child must have recorded changes from the
/// parent's epoch or earlier.
fn check_server_parent(
    id: usize,
    child: &ServerRecord,
    parent: &ServerRecord,
) -> Result<(), ParentMismatch> {
    if child.segment != parent.segment {
        return Err(ParentMismatch::Segment {
            server: id,
            child: child.segment,
            parent: parent.segment,
        });
    }
    if child.change_from_epoch > parent.cut_epoch || child.cut_epoch < parent.cut_epoch {
        return Err(ParentMismatch::Epochs {
            server: id,
            from: child.change_from_epoch,
            to: child.cut_epoch,
            cut: parent.cut_epoch,
        });
    }
    Ok(())
}
