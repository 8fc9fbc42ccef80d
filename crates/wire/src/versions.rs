//! Cluster versions, and the formats that belong to each.
//!
//! The log has the *active* version
//! ([`MembersReport::version`](crate::meta::MembersReport::version)). Messages, files and the
//! decisions of the state machine follow it. A build runs its own version and the one before, so an
//! operator can return to the previous release until `mcomp member upgrade`.
//! docs/internals/adding.md says how to change a format.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The formats of all cluster versions, the oldest first. A released row never changes.
pub const FORMATS: &[Formats] = &[Formats {
    version: 1,
    protocol: 1,
    log: 11,
    segment: 4,
    snapshot: 4,
}];

/// The formats of one cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Formats {
    /// The cluster version.
    pub version: u16,
    /// Version in the header of each frame.
    pub protocol: u8,
    /// Format of the metadata log, with its entries and its Raft snapshot.
    pub log: u8,
    /// Layout version of a segment.
    pub segment: u32,
    /// Version in the header of a snapshot file.
    pub snapshot: u32,
}

impl Formats {
    /// The formats of this build's own version.
    pub const NEWEST: Formats = FORMATS[FORMATS.len() - 1];
}

/// Cluster versions that a program can run. The default is [`VersionRange::OWN`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// The oldest one.
    pub min: u16,
    /// The newest one.
    pub max: u16,
}

impl VersionRange {
    /// The versions of this build: its own, and the one before.
    pub const OWN: VersionRange = VersionRange {
        min: FORMATS[FORMATS.len().saturating_sub(2)].version,
        max: Formats::NEWEST.version,
    };

    /// Whether the program can run this version.
    pub fn contains(self, version: u16) -> bool {
        (self.min..=self.max).contains(&version)
    }
}

impl Default for VersionRange {
    fn default() -> VersionRange {
        VersionRange::OWN
    }
}

/// A phrase such as "cluster version 1" or "cluster versions 1 to 2".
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
