//! The latest results of all threads of a monitor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_wire::control::{ListedSnapshot, SnapshotterStatus};

use crate::catalog::Catalog;
use crate::history::History;
use crate::mapped::MappedRange;
use crate::process::ProcessStatus;
use crate::server::WatchedServer;

/// Time after its last call for which a viewer counts as present.
const VIEWER_STAYS: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct PollResults {
    /// Grows with each change that a viewer should see at once.
    pub(crate) version: u64,
    pub(crate) viewed: Option<Instant>,
    pub(crate) servers: Vec<WatchedServer>,
    pub(crate) snapshotters: BTreeMap<u32, ProcessStatus<SnapshotterStatus>>,
    /// Snapshots by the process that has listed them.
    pub(crate) snapshots: BTreeMap<u32, Vec<ListedSnapshot>>,
    /// Mapped memory by server.
    pub(crate) mapped: BTreeMap<u32, Vec<MappedRange>>,
    pub(crate) catalog: Arc<Catalog>,
    /// Whether the last attempt to renew the catalog failed.
    pub(crate) is_catalog_old: bool,
    pub(crate) history: History,
}

impl PollResults {
    pub(crate) fn has_viewer(&self) -> bool {
        self.viewed.is_some_and(|at| at.elapsed() < VIEWER_STAYS)
    }
}
