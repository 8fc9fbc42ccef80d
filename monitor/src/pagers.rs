//! The pagers of all servers in two facts. They are shown beside the health, and are no problems by
//! themselves.

use std::collections::BTreeSet;

use mcomp_client::ServerStatus;
use serde::Serialize;

use crate::process::ProcessStatus;

/// State of the pagers, according to the servers that have replied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PagerSummary {
    /// Machines with a pager that is expired at some server.
    pub expired_machines: BTreeSet<String>,
    /// Age of the oldest store to mapped memory that no server has, in milliseconds.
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

    /// Both facts in one line, unless there is nothing to say. Names are escaped, because pagers
    /// choose them.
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
