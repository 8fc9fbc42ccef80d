//! Cluster versions, each of which fixes a set of wire and file formats.
//!
//! The metadata log records the cluster's *active* version
//! ([`MembersReport::version`](crate::meta::MembersReport::version)). That version determines the
//! format of messages and files, and the behavior of the metadata state machine. Each build can run
//! its own version and the previous one, so an operator can roll back to the previous release until
//! they run `mcomp member upgrade`. A server refuses to start if it can't run the active version.
//!
//! `docs/internals/adding.md` explains how to change a format.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The formats of every cluster version, oldest first. An entry must never change once it has been
/// released.
pub const FORMATS: &[Formats] = &[Formats {
    version: 1,
    protocol: 1,
    log: 12,
    segment: 8,
    snapshot: 4,
}];

/// The wire and file format versions that make up one cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Formats {
    /// The cluster version that uses these formats.
    pub version: u16,
    /// The protocol version in the header of each frame.
    pub protocol: u8,
    /// The format version of the metadata log, covering both its entries and its Raft snapshot.
    pub log: u8,
    /// The layout version of a server's shared memory segment.
    pub segment: u32,
    /// The format version in the header of a snapshot file.
    pub snapshot: u32,
}

impl Formats {
    /// The formats of the newest cluster version that this build supports.
    pub const NEWEST: Formats = FORMATS[FORMATS.len() - 1];
}

/// The inclusive range of cluster versions that a build can run. The default is
/// [`VersionRange::OWN`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// The oldest supported cluster version.
    pub min: u16,
    /// The newest supported cluster version.
    pub max: u16,
}

impl VersionRange {
    /// The cluster versions that this build can run: the newest one and its predecessor.
    pub const OWN: VersionRange = VersionRange {
        min: FORMATS[FORMATS.len().saturating_sub(2)].version,
        max: Formats::NEWEST.version,
    };

    /// Whether `version` is within the supported range.
    pub fn contains(self, version: u16) -> bool {
        (self.min..=self.max).contains(&version)
    }
}

impl Default for VersionRange {
    fn default() -> VersionRange {
        VersionRange::OWN
    }
}

/// Formats the range as a phrase, such as "cluster version 1" or "cluster versions 1 to 2".
impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let VersionRange { min, max } = self;
        if min == max {
            write!(f, "cluster version {min}")
        } else {
            write!(f, "cluster versions {min} to {max}")
        }
    }
}
