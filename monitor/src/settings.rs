//! Finds the processes whose cluster-wide settings differ from those of the rest of the cluster.
//!
//! We compare what the processes report, not their files, so a missed reload shows up too. The
//! expected value of a key is the one in the operator's mcomp.cfg, if we have that file. Otherwise
//! it is the value that most processes use.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mcomp_client::admin::ServerStatus;
use mcomp_config::Config;
use mcomp_wire::control::{RunningSettings, SnapshotterStatus};

use crate::process::ProcessStatus;

/// The settings that one process has reported.
struct Report<'a> {
    id: u32,
    address: &'a str,
    settings: &'a RunningSettings,
}

/// The value that a key should have.
struct Expected<'a> {
    value: &'a str,
    /// Where the value comes from, as shown in the message: the operator's mcomp.cfg, or a process
    /// that uses the value.
    source: String,
}

/// Returns the ID of each process whose settings differ from the expected ones, with a description
/// of the differences. `operator` is the operator's master copy of mcomp.cfg, if we have it.
pub(crate) fn differences(
    operator: Option<&Config>,
    servers: &[ProcessStatus<ServerStatus>],
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> Vec<(u32, String)> {
    let mut found = compare(
        "server",
        &reports(servers, |status| &status.settings),
        &operator.map(Config::server_settings).unwrap_or_default(),
    );
    found.extend(compare(
        "snapshot process",
        &reports(snapshotters, |status| &status.settings),
        &operator
            .map(Config::snapshotter_settings)
            .unwrap_or_default(),
    ));
    found
}

fn reports<S>(
    processes: &[ProcessStatus<S>],
    settings: fn(&S) -> &RunningSettings,
) -> Vec<Report<'_>> {
    let mut reports = Vec::new();
    for process in processes {
        if let Ok(status) = &process.status {
            reports.push(Report {
                id: process.id,
                address: &process.address,
                settings: settings(status),
            });
        }
    }
    reports
}

/// Compares the settings of all servers or of all snapshot processes (`kind` says which) with each
/// other, and with `operator`, the values in the operator's master copy of mcomp.cfg.
fn compare(
    kind: &str,
    reports: &[Report<'_>],
    operator: &BTreeMap<String, String>,
) -> Vec<(u32, String)> {
    let mut expectations = BTreeMap::new();
    let mut found = Vec::new();
    for report in reports {
        let mut differences = Vec::new();
        for (key, value) in &report.settings.values {
            let expected = expectations
                .entry(key)
                .or_insert_with(|| expected(kind, key, reports, operator));
            if value == expected.value {
                continue;
            }
            let origin = if report.overrides(key) {
                " from its environment"
            } else {
                ""
            };
            differences.push(format!(
                "{key} = {value}{origin}, but {} has {}",
                expected.source, expected.value
            ));
        }
        if !differences.is_empty() {
            let Report { id, address, .. } = report;
            let text = format!(
                "{kind} {id} at {address} runs with {}",
                differences.join("; ")
            );
            found.push((*id, text));
        }
    }
    found
}

/// Returns the value that all processes should have for the setting `key`. That is the value in the
/// operator's mcomp.cfg (`operator`) if available, and otherwise the most common value in
/// `reports`. Panics if no report contains `key`.
fn expected<'a>(
    kind: &str,
    key: &str,
    reports: &[Report<'a>],
    operator: &'a BTreeMap<String, String>,
) -> Expected<'a> {
    let mut ids_by_value: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    let mut is_from_file = false;
    for report in reports {
        if let Some(value) = report.settings.values.get(key) {
            ids_by_value.entry(value).or_default().push(report.id);
            is_from_file |= !report.overrides(key);
        }
    }
    // Use the value in the operator's file only if some process takes this setting from its own
    // file. If they all override it, the operator evidently manages it outside of mcomp.cfg.
    if is_from_file && let Some(value) = operator.get(key) {
        return Expected {
            value,
            source: "the operator's mcomp.cfg".to_owned(),
        };
    }
    let (value, ids) = ids_by_value
        .into_iter()
        .max_by_key(|(_, ids)| (ids.len(), Reverse(ids[0])))
        .expect("a process has reported the key");
    Expected {
        value,
        source: format!("{kind} {}", ids[0]),
    }
}

impl Report<'_> {
    fn overrides(&self, key: &str) -> bool {
        self.settings.overridden.iter().any(|other| other == key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the IDs of the processes that differ. A value that starts with `$` is an override.
    fn differing(operator: Option<&str>, values: &[&str]) -> Vec<u32> {
        let entry = |value: &str| ("key".to_owned(), value.trim_start_matches('$').to_owned());
        let settings = |value: &&str| RunningSettings {
            values: [entry(value)].into(),
            overridden: Vec::from_iter(value.starts_with('$').then(|| "key".to_owned())),
        };
        let settings: Vec<_> = values.iter().map(settings).collect();
        let report = |(id, settings)| Report {
            id,
            address: "",
            settings,
        };
        let reports: Vec<_> = (0..).zip(&settings).map(report).collect();
        let found = compare(
            "server",
            &reports,
            &operator.map(entry).into_iter().collect(),
        );
        found.into_iter().map(|(id, _)| id).collect()
    }

    #[test]
    fn the_operator_decides_and_otherwise_the_majority() {
        assert_eq!(differing(None, &["a", "b", "b"]), [0]);
        assert_eq!(differing(None, &["b", "a"]), [1]);
        assert_eq!(differing(Some("a"), &["a", "b", "b"]), [1, 2]);
    }

    #[test]
    fn an_override_on_all_machines_is_no_difference() {
        assert!(differing(Some("a"), &["$b", "$b"]).is_empty());
        assert_eq!(differing(Some("a"), &["$b", "$c"]), [1]);
        assert_eq!(differing(Some("a"), &["$b", "a"]), [0]);
    }
}
