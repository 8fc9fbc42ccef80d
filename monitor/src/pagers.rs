//! Summarizes the pagers, the processes that cache mapped memory on client machines. The summary is
//! shown with the health report, but doesn't itself affect the health level.

use std::collections::BTreeSet;

use mcomp_client::admin::ServerStatus;
use serde::Serialize;

use crate::process::ProcessStatus;

/// The state of all pagers (the processes that cache mapped memory), according to the servers that
/// replied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PagerSummary {
    /// Names of the machines with a pager whose lease has expired on at least one server.
    pub expired_machines: BTreeSet<String>,
    /// Age in milliseconds of the oldest store to mapped memory that hasn't been written back to a
    /// server yet.
    pub oldest_store_ms: Option<u64>,
}

impl PagerSummary {
    pub(crate) fn of(servers: &[ProcessStatus<ServerStatus>]) -> PagerSummary {
        let pagers = servers
            .iter()
            .flat_map(|server| &server.status)
            .flat_map(|status| &status.pagers);
        let expired = pagers.clone().filter(|pager| pager.is_expired);
        PagerSummary {
            expired_machines: expired.map(|pager| pager.machine.clone()).collect(),
            oldest_store_ms: pagers.filter_map(|pager| pager.oldest_store_ms).max(),
        }
    }

    /// Formats the summary as one line, or returns `None` if there is nothing to report. We escape
    /// the machine names, because they are untrusted input from the pagers.
    pub fn line(&self) -> Option<String> {
        let mut parts = Vec::new();
        if let Some(age_ms) = self.oldest_store_ms {
            parts.push(format!(
                "the oldest store that no server has is {} s old",
                age_ms / 1000
            ));
        }
        let names: Vec<_> = self
            .expired_machines
            .iter()
            .map(|machine| format!("{machine:?}"))
            .collect();
        if !names.is_empty() {
            parts.push(format!("expired on {}", names.join(", ")));
        }
        (!parts.is_empty()).then(|| format!("pagers: {}", parts.join("; ")))
    }
}
