//! The status lines that a supervised server or snapshot process prints on stdout, as JSON.

use serde::{Deserialize, Serialize};

/// The fields of a status line that the supervisor acts on. Each line has at most one of them.
#[derive(Debug, Default, Deserialize)]
pub(super) struct StatusLine {
    /// Set in a server's first line, which says that it is ready, or why it isn't yet.
    pub(super) segment: Option<SegmentOrigin>,
    /// The ID of a stopping snapshot process that begins its final snapshot.
    pub(super) saving: Option<u32>,
    removed: Option<u32>,
    replaced: Option<u32>,
    orphaned: Option<u32>,
}

/// Whether a starting server created a new segment or took over an existing one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SegmentOrigin {
    /// The segment is new.
    #[serde(rename = "created")]
    Created,
    /// An earlier server has left the segment behind.
    #[serde(rename = "taken over")]
    TakenOver,
}

/// Why a child has exited permanently and shouldn't be restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    /// The server was removed from the cluster.
    Removed,
    /// The server has moved to another address.
    Moved,
    /// The server of this snapshot process was removed or has moved.
    Orphaned,
}

impl StatusLine {
    /// Returns the departure that this line announces, if any.
    pub(super) fn departure(&self) -> Option<Departure> {
        match self {
            StatusLine {
                removed: Some(_), ..
            } => Some(Departure::Removed),
            StatusLine {
                replaced: Some(_), ..
            } => Some(Departure::Moved),
            StatusLine {
                orphaned: Some(_), ..
            } => Some(Departure::Orphaned),
            _ => None,
        }
    }
}
