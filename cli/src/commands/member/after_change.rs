//! The final step of `mcomp member add`, `replace` and `remove`. It warns if one zone now holds a
//! majority of replicas or voters, and updates the server list in the folder that `mcomp init`
//! created.
//!
//! The membership change has already been committed at this point, so a failure here only prints a
//! note.

use std::time::{Duration, Instant};

use mcomp_client::meta::MembersReport;
use mcomp_config::{Config, HostPort};
use mcomp_monitor::Topology;
use mcomp_wire::members::ServerRecord;

use super::{POLL_INTERVAL, connect};
use crate::commands::config::zone_warning;
use crate::exit::Exit;
use crate::globals::Globals;

/// How long we wait for a new server, once it is ready, to report its zone and snapshot address.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the follow-up work for a membership change. `exit` is the change's exit code, which is
/// returned unchanged even if the follow-up fails.
pub(super) fn finish(globals: &Globals, exit: Exit, no_wait: bool) -> Exit {
    if let Err(error) = check(globals, exit == Exit::DONE && !no_wait) {
        globals.note(format_args!(
            "the new list of servers was not checked: {error}; run `mcomp health`"
        ));
    }
    exit
}

fn check(globals: &Globals, is_done: bool) -> anyhow::Result<()> {
    let config = globals.config()?;
    let (cluster, mut report) = connect(&config)?;
    let deadline = Instant::now() + DESCRIBE_TIMEOUT;
    while is_done && !report.servers.iter().all(is_described) && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL / 4);
        report = cluster.admin().members()?;
    }
    if let Some(warning) = zone_warning(&future_topology(&config, &report)) {
        globals.note(warning);
    }
    if report.servers.iter().all(is_described) {
        cluster.admin().renew_servers()?;
        super::new_host::update_list(
            globals,
            &config,
            &cluster.admin().config_with_servers(&config),
        )?;
    }
    Ok(())
}

/// Whether a server has reported its zone, snapshot address and versions. Until it does, its record
/// contains only the address that the operator gave.
fn is_described(record: &ServerRecord) -> bool {
    record.versions.is_some()
}

/// Returns the servers' zones as they will be once any move in progress has completed. We leave the
/// Raft voters unknown, because the leader has yet to choose them for the new zones.
fn future_topology(config: &Config, report: &MembersReport) -> Topology {
    let zone = |(id, record): (u32, &ServerRecord)| {
        let record = match &report.moving {
            Some(moving) if moving.server == id => &moving.target,
            _ => record,
        };
        if is_described(record) {
            return record.location.zone.clone();
        }
        let address = record.location.address.parse::<HostPort>().ok();
        let listed = config
            .servers()
            .iter()
            .find(|server| Some(&server.address) == address.as_ref());
        listed
            .map_or(&record.location.zone, |server| &server.zone)
            .clone()
    };
    Topology {
        zones: (0..).zip(&report.servers).map(zone).collect(),
        ..Topology::listed(config)
    }
}
