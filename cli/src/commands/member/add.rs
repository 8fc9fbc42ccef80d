//! `mcomp member add`: adds a server, and with it address space.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, ClusterSize, Error, ServerStatus};
use mcomp_config::{Config, HostPort, format_size};
use serde_json::json;

use super::{POLL_INTERVAL, StallTimer, admin, check_serving, connect, rebuilt_fraction, state};
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::output::{self, progress};

/// Maximum time without a reply while the servers restart.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn add(globals: &Globals, address: &HostPort, no_wait: bool) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let (cluster, report) = present_cluster(&config, address)?;
    let (id, is_new) = id_for(&config, &report, address)?;
    let after = config_with(&config, &report, id, address)?;
    let grown = admin(&after)?;
    if is_new {
        check_serving(&cluster, 0..id, "blocks move between them")?;
        check_new(&grown, id, address)?;
        cluster.session()?.add_server(id, address.as_str(), config.replicas(), report.epoch)?;
    }
    let in_time = no_wait || wait(globals, &cluster, &grown, id)?;
    let done = in_time && members_of(&cluster)?.shape.n > id;
    let size = format_size(after.space());
    match globals.json {
        true => output::json(&json!({
            "outcome": "ok", "server": id, "address": address.as_str(), "n": id + 1, "space": after.space(), "done": done,
        }))?,
        false if done => output::line(format_args!("server {id} is at {address}: {} servers, {size}", id + 1))?,
        false => output::line(format_args!("server {id} is being added at {address}: see `mcomp member ls`"))?,
    }
    if config.n() <= id || config.servers()[id as usize].address != *address {
        globals.note_on_terminal(format_args!(
            "add the server to mcomp.cfg on all machines: n = {}, and another [[server]] with address = \"{address}\"",
            id + 1
        ));
    }
    Ok(if in_time { Exit::DONE } else { Exit::NEGATIVE })
}

/// The cluster before the server is added, or with it if it was added before. mcomp.cfg may list the server already.
fn present_cluster(config: &Config, address: &HostPort) -> anyhow::Result<(Cluster, MembersReport)> {
    let last = config.n() - 1;
    let is_listed = last >= config.replicas() && config.servers()[last as usize].address == *address;
    if !is_listed {
        return connect(config);
    }
    let without = connect(&config.with_servers(last, &BTreeMap::new()));
    without.or_else(|error| connect(config).map_err(|_| error))
}

/// The id of the server, and whether the request to add it is still to be sent.
fn id_for(config: &Config, report: &MembersReport, address: &HostPort) -> anyhow::Result<(u32, bool)> {
    let servers = report.shape.servers();
    let present = super::with_present_servers(config, report)?;
    let at = (0..servers).find(|server| {
        // The address of a server that has not connected yet is the one it was added with, not that of mcomp.cfg.
        let expected = report.added.get(server).filter(|_| !report.members.contains_key(server));
        let address_of = || super::address_of(&present, report, *server);
        expected.map_or_else(address_of, String::clone) == address.as_str()
    });
    if let Some(id) = at {
        // The server was added before, but the change may not be complete.
        return match report.added.contains_key(&id) {
            true => Ok((id, false)),
            false => Err(CliError::usage(format!("{address} is the address of server {id}")).into()),
        };
    }
    let has_connected = report.members.contains_key(&report.shape.n);
    if report.shape.step > 0 && has_connected {
        let text = format!("server {} is being added: wait until it is complete", report.shape.n);
        return Err(CliError::new(Exit::TRY_AGAIN, "locked", text).into());
    }
    // If the last added server has not connected yet, this command gives it another address.
    let id = report.shape.n;
    match config.servers().get(id as usize) {
        Some(listed) if listed.address != *address => {
            let text = format!(
                "server {id} is at {} in {}, not at {address}: correct one of them",
                listed.address,
                config.path().display()
            );
            Err(CliError::usage(text).into())
        }
        _ => Ok((id, true)),
    }
}

/// mcomp.cfg with the new server.
fn config_with(config: &Config, report: &MembersReport, id: u32, address: &HostPort) -> anyhow::Result<Config> {
    let mut report = report.clone();
    report.added.insert(id, address.as_str().to_owned());
    report.shape = ClusterSize { n: id + 1, step: 0 };
    Ok(super::with_present_servers(config, &report)?)
}

/// Fails unless the new server runs with the new mcomp.cfg.
fn check_new(grown: &Cluster, id: u32, address: &HostPort) -> anyhow::Result<()> {
    let Err(error) = grown.status(id) else { return Ok(()) };
    let text = format!(
        "server {id} is not ready at {address}: {error}. First start `mcomp server --id {id}` there, with an mcomp.cfg \
         that lists it as the last of n = {} servers",
        id + 1
    );
    Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text).into())
}

/// Requests the membership until a server replies, because all servers restart after each step.
fn members_of(cluster: &Cluster) -> Result<MembersReport, Error> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match cluster.members() {
            Err(Error::Unavailable { .. } | Error::Timeout { .. } | Error::Busy { .. })
                if Instant::now() < deadline =>
            {
                std::thread::sleep(POLL_INTERVAL);
            }
            done => return done,
        }
    }
}

/// Waits until all servers are ready with the new address space. Returns false if nothing changes for the time limit.
fn wait(globals: &Globals, cluster: &Cluster, grown: &Cluster, id: u32) -> anyhow::Result<bool> {
    let (mut bar, mut timer) = (progress::share(globals), StallTimer::new(globals));
    loop {
        let shape = members_of(cluster)?.shape;
        let statuses = grown.statuses();
        // A late server is ready with the size of an earlier step, and has another restart ahead.
        let has_grown = |status: &ServerStatus| status.is_ready() && status.cluster_size.n > id;
        let is_ready = statuses.iter().all(|status| status.as_ref().is_ok_and(has_grown));
        let states: Vec<String> = statuses.into_iter().map(|status| state(status.ok())).collect();
        // A server that is not a voter yet does not know the latest metadata.
        let votes = || grown.consensus(id).is_ok_and(|report| report.voters.contains(&id));
        if shape.n > id && is_ready && votes() {
            return Ok(true);
        }
        let waiting = states.iter().enumerate().find(|(_, state)| *state != ServerStatus::SERVING);
        let (server, server_state) =
            waiting.map_or((id as usize, "waiting"), |(server, state)| (server, state.as_str()));
        let state = format!("server {server}: {server_state}");
        bar(&state, rebuilt_fraction(server_state));
        if timer.has_expired(&state) {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
