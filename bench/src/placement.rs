//! Placement of servers and clients on cores. It matters, because waking an idle core takes ten
//! times as long as a small request.

use anyhow::Context;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Serialize;

/// Placement of servers and clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum Placement {
    /// All on one core.
    #[serde(rename = "same core")]
    SameCore,
    /// Servers on one core, clients on another.
    #[serde(rename = "cross")]
    Cross,
    /// As the scheduler decides.
    #[serde(rename = "free")]
    Free,
}

impl Placement {
    /// All placements.
    pub(crate) const ALL: [Placement; 3] = [Placement::SameCore, Placement::Cross, Placement::Free];

    /// Name in tables and in names of cases.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Placement::SameCore => "same core",
            Placement::Cross => "cross",
            Placement::Free => "free",
        }
    }
}

/// Cores of this run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cores {
    all: CpuSet,
}

impl Cores {
    /// Returns the cores on which the run was started.
    pub(crate) fn found() -> anyhow::Result<Cores> {
        Ok(Cores {
            all: sched_getaffinity(None).context("cannot ask for the cores of this process")?,
        })
    }

    /// Number of cores.
    pub(crate) fn count(&self) -> u32 {
        self.all.count()
    }

    /// Whether there are enough cores for a placement.
    pub(crate) fn allow(&self, placement: Placement) -> bool {
        placement == Placement::SameCore || self.count() > 1
    }

    /// Moves this thread to the cores for servers. Processes that it starts remain there.
    pub(crate) fn enter_server(&self, placement: Placement) -> anyhow::Result<()> {
        self.enter(placement, 0)
    }

    /// Moves this thread, and threads that it starts later, to the cores for clients.
    pub(crate) fn enter_client(&self, placement: Placement) -> anyhow::Result<()> {
        self.enter(placement, usize::from(placement == Placement::Cross))
    }

    fn enter(&self, placement: Placement, nth: usize) -> anyhow::Result<()> {
        let mut wanted = self.all;
        if placement != Placement::Free {
            let core = (0..CpuSet::MAX_CPU)
                .filter(|&core| self.all.is_set(core))
                .nth(nth);
            wanted = CpuSet::new();
            wanted.set(core.with_context(|| {
                format!("{} needs more cores than there are", placement.word())
            })?);
        }
        sched_setaffinity(None, &wanted).context("cannot choose the core of this thread")
    }
}
