//! The facts of a snapshot: its cluster, its cut, its parent and its servers.
//!
//! These are the values of the header and the server section. [`Meta::check`] validates them alone,
//! and [`Meta::check_parent`] together with a parent. Module `header` defines the bytes.

use mcomp_wire::control::CLUSTER_ID_RANDOM_BITS;
use mcomp_wire::lineage::{MAX_ANCESTORS, Position};
use uuid::Uuid;

use super::name::{MAX_CLUSTER_BYTES, SnapshotName, is_cluster};
use crate::file::error::{FilePart, FormatError, ensure};
use crate::file::{BLOCK_BYTES, FileError};

/// Maximum number of servers.
pub const MAX_SERVERS: usize = 256;

/// Maximum number of a snapshot. One snapshot a microsecond would take nine years to reach it.
pub const MAX_NUMBER: u64 = 1 << 48;

/// The first time after the year 9999: 10000-01-01, in microseconds since 1970.
const YEAR_10000_US: i64 = 253_402_300_800_000_000;

/// The facts of one snapshot.
///
/// Invariants, after [`Meta::check`]:
/// - `cluster` has 1 to 48 characters of `a-z 0-9 _ -`, and starts with a letter or digit.
/// - There are 1 to 256 servers. `k_bytes` is a positive multiple of 4096. Their product is below
///   2^63.
/// - `cut` is not nil. `parent` is another cut of an earlier epoch, if there is one.
/// - In a full snapshot, `change_from_epoch` is 0 for every server. In an incremental one, it is at
///   most the server's own `cut_epoch`.
/// - `created_us` is in the years 1970 to 9999.
/// - `number` is at most [`MAX_NUMBER`], and there are at most [`MAX_ANCESTORS`] ancestors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Meta {
    /// Name of the cluster.
    pub cluster: String,
    /// Id of the cluster; 0 if no server has named it.
    pub cluster_id: u64,
    /// Bytes that each server contributes.
    pub k_bytes: u64,
    /// One record for each server, in address order: server `i` has the bytes `i*k` to `(i+1)*k`.
    pub servers: Vec<ServerRecord>,
    /// Random id of the cut.
    pub cut: Uuid,
    /// The parent. None in a full snapshot.
    pub parent: Option<Parent>,
    /// The epoch that began with the cut. The file contains every write of earlier epochs, and none
    /// of this one.
    pub cut_epoch: u64,
    /// The restore epoch at the cut.
    pub restore_epoch: u64,
    /// Time of the cut: microseconds since 1970, UTC.
    pub created_us: i64,
    /// Position among the snapshots of its folder: a new one has a higher number than all others.
    /// The time does not show the order, because a clock may be wrong.
    pub number: u64,
    /// Whether the schedule made the snapshot. Otherwise it stays until a person removes it.
    pub is_scheduled: bool,
    /// Place in the history of the cluster.
    pub lineage: Lineage,
}

/// Place of a snapshot in the history of its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lineage {
    /// Index of the metadata log at the cut; 0 if unknown.
    pub log_index: u64,
    /// The timeline of the cut: see [`Position::timeline`].
    pub timeline: u64,
    /// The restored snapshots from which the memory descends, the last one first. At most
    /// [`MAX_ANCESTORS`].
    pub ancestors: Vec<Position>,
}

/// The parent of an incremental snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    /// Its cut id.
    pub cut: Uuid,
    /// Its cut epoch.
    pub epoch: u64,
}

/// The part of one server in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerRecord {
    /// Id of the copied segment. Change epochs of different segments cannot be compared.
    pub segment: Uuid,
    /// The file contains every block with this or a later change epoch. 0 in a full snapshot.
    pub change_from_epoch: u64,
    /// The epoch that began with the cut on this server.
    pub cut_epoch: u64,
}

/// Why a snapshot cannot be the parent of an incremental snapshot.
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

/// Restore epoch of memory that was never restored.
const FIRST_RESTORE_EPOCH: u64 = 1;

impl Meta {
    /// Whether `older` is not needed to recover memory that was lost since. That is so if its
    /// memory still existed at this snapshot, or if something was restored in between.
    pub fn replaces(&self, older: &Meta) -> bool {
        let still_exists =
            |server: &ServerRecord| self.servers.iter().any(|own| own.segment == server.segment);
        // A new segment begins with the first epoch. Beside other segments, it learns their epoch.
        let before = if older.servers.iter().any(still_exists) {
            older.restore_epoch
        } else {
            FIRST_RESTORE_EPOCH
        };
        older.servers.iter().all(still_exists) || self.restore_epoch > before
    }

    /// Whether the cluster has the memory of `older`, except for that of servers that were removed
    /// since.
    pub fn is_rest_of(&self, older: &Meta) -> bool {
        let is_kept = |(own, old): (&ServerRecord, &ServerRecord)| own.segment == old.segment;
        self.cluster_id == older.cluster_id
            && self.n() < older.n()
            && self.servers.iter().zip(&older.servers).all(is_kept)
    }

    /// Whether a server had the same memory at the time of `older`.
    pub fn shares_memory(&self, older: &Meta) -> bool {
        self.servers.iter().any(|server| {
            older
                .servers
                .iter()
                .any(|other| other.segment == server.segment)
        })
    }

    /// Whether the snapshot is of another cluster than the one with this id, although that one
    /// existed at the time. A cluster that began after the snapshot is regarded as a replacement
    /// for the lost one.
    pub fn is_foreign_to(&self, cluster_id: u64) -> bool {
        let began_us = (cluster_id >> CLUSTER_ID_RANDOM_BITS).cast_signed() * 1000;
        cluster_id != 0
            && ![0, cluster_id].contains(&self.cluster_id)
            && self.created_us >= began_us
    }

    /// Number of servers, N.
    pub fn n(&self) -> usize {
        self.servers.len()
    }

    /// Size of the whole memory in bytes, N times k.
    ///
    /// # Panics
    ///
    /// If the product exceeds a u64, which [`Meta::check`] excludes.
    pub fn space_bytes(&self) -> u64 {
        self.checked_space_bytes().expect("N times k was checked")
    }

    /// Whether the snapshot is a full one.
    pub fn is_full(&self) -> bool {
        self.parent.is_none()
    }

    /// Time of the cut.
    pub fn created(&self) -> jiff::Timestamp {
        jiff::Timestamp::from_microsecond(self.created_us).unwrap_or(jiff::Timestamp::UNIX_EPOCH)
    }

    /// Name of the file of this snapshot.
    pub fn name(&self) -> SnapshotName {
        SnapshotName::of(&self.cluster, self.created(), self.is_full(), self.cut)
    }

    /// Rejects invalid facts, with an error that names the value.
    pub fn check(&self) -> Result<(), FileError> {
        self.validate().map_err(FormatError::into_rejection)
    }

    /// Like [`Meta::check`], but the caller adds the origin of the facts to the error.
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

    /// Fails with the reason if `parent` cannot be the parent of this snapshot.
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
        // File offsets are signed, so an exported image must be below 2^63 bytes.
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
        let right = if self.is_full() {
            from == 0
        } else {
            from <= cut
        };
        ensure(right, FilePart::Servers, || {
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

/// A child contains all changes since its parent only if both have the same segment, and the
/// child's changes begin at the parent's cut or earlier.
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
