//! `mcomp member upgrade`: raises the cluster version, which selects the wire and disk formats, by
//! one. The metadata state machine rejects the upgrade unless all servers support the new version.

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
        cluster.admin().upgrade(version)?;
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

/// Whether any server supports a higher cluster version than the active one. We ask the running
/// servers as well as the membership records, because a server that has just restarted may not have
/// updated its record yet.
fn has_newer_server(cluster: &Cluster, report: &MembersReport) -> bool {
    let recorded = report
        .processes()
        .filter_map(|(_, _, record)| record.versions);
    let running = cluster
        .admin()
        .statuses()
        .into_iter()
        .flatten()
        .map(|status| status.versions);
    recorded
        .chain(running)
        .any(|versions| versions.max > report.version)
}

/// Fails unless every server is reachable and runs the release that its membership record shows. A
/// server that is down might be in the middle of a rollback to the old release.
fn check_all_reply(cluster: &Cluster, report: &MembersReport) -> anyhow::Result<()> {
    for (status, record) in cluster.admin().statuses().into_iter().zip(&report.servers) {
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
