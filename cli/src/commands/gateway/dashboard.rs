//! The back end of the gateway's web page. It supplies the monitoring data and executes the actions
//! behind the buttons.

use std::collections::HashMap;

use mcomp_client::array;
use mcomp_client::snapshot::SnapshotOptions;
use mcomp_config::Config;
use mcomp_gateway::{Action, ActionError, Dashboard};
use mcomp_launch::up::{ControlRequest, Role};
use mcomp_monitor::{LiveState, Monitor};
use serde::Serialize;
use serde_json::json;

use crate::commands::allocations::shown_labels;
use crate::commands::up;
use crate::exit::{ErrorReport, Exit};
use crate::flags::Buttons;
use crate::globals::Globals;
use crate::operations::take_snapshot;

/// How many bytes from the start of an allocation the web page shows.
const SHOWN_BYTES: u64 = 128;

#[derive(Debug)]
pub(super) struct ClusterDashboard {
    monitor: Monitor,
    globals: Globals,
    allowed: Vec<Buttons>,
}

#[derive(Serialize)]
struct LiveWithButtons<'a> {
    #[serde(flatten)]
    live: LiveState,
    allowed: &'a [Buttons],
}

/// The list of allocations in columnar form, which is much smaller as JSON than an array of
/// objects. An allocation that is split across servers has one row per extent.
#[derive(Default, Serialize)]
struct Columns<'a> {
    revision: u64,
    addr: Vec<u64>,
    size: Vec<u64>,
    name: Vec<&'a str>,
    /// Each row's owner, as an index into `owners`.
    owner: Vec<usize>,
    owners: Vec<String>,
    /// The rows whose allocation has a lease.
    leased: Vec<usize>,
    /// For each split allocation, the rows of its extents, in the order in which they make up its
    /// contents.
    split: Vec<Vec<usize>>,
}

impl ClusterDashboard {
    pub(super) fn start(
        globals: &Globals,
        allowed: &[Buttons],
    ) -> anyhow::Result<ClusterDashboard> {
        let monitor = Monitor::start(globals.config()?)?;
        Ok(ClusterDashboard {
            monitor,
            globals: globals.clone(),
            allowed: allowed.to_vec(),
        })
    }

    /// Switches the monitor to the credentials and settings of a reloaded mcomp.cfg.
    pub(super) fn reload(&self, config: &Config) -> anyhow::Result<()> {
        Ok(self.monitor.reload(config)?)
    }

    fn execute(&self, action: Action) -> anyhow::Result<String> {
        let request = match action {
            Action::Snapshot | Action::TemporarySnapshot => {
                let options = SnapshotOptions {
                    temporary: action == Action::TemporarySnapshot,
                    ..SnapshotOptions::default()
                };
                let created = take_snapshot(&self.globals.config()?, options)?;
                let warning = created.warning.map(|warning| format!("; {warning}"));
                return Ok(format!(
                    "created {}{}",
                    created.name,
                    warning.unwrap_or_default()
                ));
            }
            Action::Kill(id) => ControlRequest::Kill(Role::Server(id)),
            Action::Freeze(id) => ControlRequest::Freeze(Role::Server(id)),
            Action::Thaw(id) => ControlRequest::Thaw(Role::Server(id)),
            Action::Start(id) => ControlRequest::Start(Role::Server(id)),
        };
        Ok(up::request(&self.globals, request)?.to_string())
    }
}

impl Dashboard for ClusterDashboard {
    fn live(&self, seen: u64) -> String {
        to_json(&LiveWithButtons {
            live: self.monitor.live(seen),
            allowed: &self.allowed,
        })
    }

    fn history(&self) -> String {
        to_json(&self.monitor.history())
    }

    fn allocations(&self) -> String {
        let catalog = self.monitor.catalog();
        let mut columns = Columns {
            revision: catalog.revision,
            ..Columns::default()
        };
        let mut owners = HashMap::new();
        for (index, range) in catalog.ranges.iter().enumerate() {
            let allocation = &catalog.allocations[range.allocation];
            columns.addr.push(range.addr);
            columns.size.push(range.size);
            columns
                .name
                .push(allocation.name.as_deref().unwrap_or_default());
            let owner = catalog.owner(allocation.owner);
            let owner_index = *owners.entry(owner).or_insert(columns.owners.len());
            if owner_index == columns.owners.len() {
                columns.owners.push(owner.to_owned());
            }
            columns.owner.push(owner_index);
            if allocation.lease.is_some() {
                columns.leased.push(index);
            }
        }
        for allocation in catalog
            .allocations
            .iter()
            .filter(|allocation| allocation.is_split())
        {
            let rows = allocation
                .ranges()
                .map(|(addr, _)| columns.addr.partition_point(|start| *start < addr));
            columns.split.push(rows.collect());
        }
        to_json(&columns)
    }

    fn allocation(&self, addr: u64) -> Option<String> {
        let catalog = self.monitor.catalog();
        let range = catalog
            .overlapping(addr..addr.saturating_add(1))
            .first()
            .filter(|found| found.addr == addr)?;
        let allocation = &catalog.allocations[range.allocation];
        let bytes = self.monitor.first_bytes(allocation, SHOWN_BYTES);
        Some(to_json(&json!({
            "addr": addr,
            "array": array::summary(allocation),
            "labels": shown_labels(allocation),
            "lease_s": catalog.lease_left_s(allocation),
            "bytes": bytes.as_ref().ok(),
            "error": bytes.as_ref().err().map(ToString::to_string),
        })))
    }

    fn act(&self, action: Action) -> Result<String, ActionError> {
        let (needed, word) = match action {
            Action::Snapshot | Action::TemporarySnapshot => (Buttons::Snapshots, "snapshots"),
            _ => (Buttons::Faults, "faults"),
        };
        if !self.allowed.contains(&needed) {
            let text =
                format!("this gateway does not allow {word}: start it with `--allow {word}`");
            return Err(ActionError {
                kind: "denied",
                is_unknown: false,
                text,
            });
        }
        tracing::warn!(?action, "a client of the gateway has requested an action");
        self.execute(action).map_err(|error| {
            let report = ErrorReport::of(&error);
            ActionError {
                kind: report.kind,
                is_unknown: report.exit == Exit::UNKNOWN,
                text: report.message,
            }
        })
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("a value with text keys has a JSON form")
}
