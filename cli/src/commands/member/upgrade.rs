//! `mcomp member upgrade`: raises the cluster version. The state machine decides whether all
//! servers can run the next one.

use mcomp_client::Cluster;
use mcomp_client::meta::MembersReport;
use serde_json::json;

use super::connect;
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::output;

pub(super) fn upgrade(globals: &Globals) -> anyhow::Result<Exit> {
    let (cluster, report) = connect(&globals.config()?)?;
    let previous = report.version;
    let mut version = previous;
    if has_newer_server(&cluster, &report) {
        check_all_reply(&cluster, &report)?;
        version += 1;
        cluster.session()?.upgrade(version)?;
    }
    if globals.json {
        output::json(&json!({ "outcome": "ok", "version": version, "previous": previous }))?;
    } else if version == previous {
        output::line(format_args!("the cluster version is already at {version}"))?;
    } else {
        output::line(format_args!(
            "the cluster version is now {version}: earlier releases no longer start"
        ))?;
    }
    Ok(Exit::DONE)
}

/// Whether a server can run a higher version. Its record may not have that yet, if it has just
/// started.
fn has_newer_server(cluster: &Cluster, report: &MembersReport) -> bool {
    let recorded = report
        .processes()
        .filter_map(|(_, _, record)| record.versions);
    let running = cluster
        .statuses()
        .into_iter()
        .flatten()
        .map(|status| status.versions);
    recorded
        .chain(running)
        .any(|versions| versions.max > report.version)
}

/// Fails unless each server runs the release of its record. A server that is down may be about to
/// return to the old one.
fn check_all_reply(cluster: &Cluster, report: &MembersReport) -> anyhow::Result<()> {
    for (status, record) in cluster.statuses().into_iter().zip(&report.servers) {
        let status = status?;
        if record.versions != Some(status.versions) {
            let text = format!(
                "the log does not have the versions of server {} yet: try again",
                status.id
            );
            return Err(CliError::new(Exit::TRY_AGAIN, "busy", text).into());
        }
    }
    Ok(())
}
