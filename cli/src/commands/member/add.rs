//! `mcomp member add`: adds a server, and with it address space.

use std::time::{Duration, Instant};

use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, Error, Options, ServerState, ServerStatus, Space};
use mcomp_config::{Config, HostPort, format_size};
use serde_json::json;

use super::{
    POLL_INTERVAL, StallTimer, check_same_cluster, check_serving, connect, rebuilt_fraction, state,
};
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::output::{self, progress};

/// Maximum time without a reply while the servers restart.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which a removed server that was started again replaces its memory.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn add(globals: &Globals, address: &HostPort, no_wait: bool) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let (cluster, report) = connect(&config)?;
    let (id, is_new) = id_for(&report, address)?;
    if is_new {
        check_serving(&cluster, &report, 0..id, "blocks move between them")?;
        let versions = check_new(&config, &report, id, address)?.versions;
        check_same_cluster(&cluster, &stranger_at(&config, id, address)?, id)?;
        cluster.session()?.add_server(
            id,
            address.as_str(),
            versions,
            config.replicas(),
            report.epoch,
        )?;
    }
    let in_time = no_wait || wait(globals, &cluster, id, address)?;
    let done = in_time && members_of(&cluster)?.shape.n > id;
    let space = u64::from(id + 1) * config.k();
    let size = format_size(space);
    if globals.json {
        output::json(&json!({
            "outcome": "ok", "server": id, "address": address.as_str(), "n": id + 1,
            "space": space, "done": done,
        }))?;
    } else if done {
        output::line(format_args!(
            "server {id} is at {address}: {} servers, {size}",
            id + 1
        ))?;
    } else {
        output::line(format_args!(
            "server {id} is being added at {address}: see `mcomp member ls`"
        ))?;
    }
    Ok(if in_time { Exit::DONE } else { Exit::NEGATIVE })
}

/// The id of the server, and whether the request to add it is still to be sent.
fn id_for(report: &MembersReport, address: &HostPort) -> anyhow::Result<(u32, bool)> {
    let at = report
        .servers
        .iter()
        .position(|record| record.location.address == address.as_str())
        .map(|id| id as u32);
    if let Some(id) = at {
        // The server was added before, but the change may not be complete.
        return if id >= report.first_servers {
            Ok((id, false))
        } else {
            Err(CliError::usage(format!("{address} is the address of server {id}")).into())
        };
    }
    let has_connected = report.members.contains_key(&report.shape.n);
    if report.shape.step > 0 && has_connected {
        let text = format!(
            "server {} is being added: wait until it is complete",
            report.shape.n
        );
        return Err(CliError::new(Exit::TRY_AGAIN, "locked", text).into());
    }
    // If the last added server has not connected yet, this command gives it another address.
    Ok((report.shape.n, true))
}

/// A client whose server `id` is the process at `address`.
fn stranger_at(config: &Config, id: u32, address: &HostPort) -> anyhow::Result<Cluster> {
    let too_many = || {
        CliError::usage(format!(
            "a cluster of this size cannot have {} servers",
            id + 1
        ))
    };
    let space = Space::new(config.k(), id + 1).ok_or_else(too_many)?;
    // The client asks only the last of these addresses.
    let servers = vec![address.to_string(); id as usize + 1];
    Ok(Cluster::with_options(Options {
        space,
        servers,
        has_fixed_servers: true,
        ..Options::from_config(config)
    })?)
}

/// Fails unless a process of this cluster runs as server `id` at `address`. Returns its status.
pub(super) fn check_new(
    config: &Config,
    report: &MembersReport,
    id: u32,
    address: &HostPort,
) -> anyhow::Result<ServerStatus> {
    let stranger = stranger_at(config, id, address)?;
    let has_old_memory = |segment| report.removed.iter().any(|old| old.memory == Some(segment));
    // A server that was down at its removal deletes that memory as soon as it reaches another one.
    let deadline = Instant::now() + RENEWAL_TIMEOUT;
    let mut was_old = false;
    let error = loop {
        let error = match stranger.dedicated(id) {
            Ok(connection) if !has_old_memory(connection.welcome().segment) => {
                return Ok(stranger.status(id)?);
            }
            Ok(_) => "it still has the memory from before its removal, which `mcomp purge` deletes"
                .to_owned(),
            Err(error) if was_old => error.to_string(),
            Err(error) => break error.to_string(),
        };
        if Instant::now() >= deadline {
            break error;
        }
        was_old = true;
        std::thread::sleep(POLL_INTERVAL);
    };
    let text = format!(
        "server {id} is not ready at {address}: {error}. First start `mcomp server --id {id}` \
         there, with an mcomp.cfg that lists it as the last of n = {} servers",
        id + 1
    );
    Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text).into())
}

/// Requests the membership until a server replies, because all servers restart after each step.
pub(super) fn members_of(cluster: &Cluster) -> Result<MembersReport, Error> {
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

/// Waits until all servers are ready with the new address space. Returns false if nothing changes
/// for the time limit.
fn wait(globals: &Globals, cluster: &Cluster, id: u32, address: &HostPort) -> anyhow::Result<bool> {
    let mut bar = progress::share(globals);
    let mut timer = StallTimer::new(globals);
    loop {
        let report = members_of(cluster)?;
        if report.address(id) != Some(address.as_str()) {
            let text = format!(
                "another command has replaced or removed server {id} at {address}: see `mcomp \
                 member ls`"
            );
            return Err(CliError::new(Exit::TRY_AGAIN, "given_up", text).into());
        }
        let statuses = cluster.statuses();
        // A late server is ready with the size of an earlier step, and has another restart ahead.
        let has_grown = |status: &ServerStatus| status.is_ready() && status.cluster_size.n > id;
        let is_ready = statuses
            .iter()
            .all(|status| status.as_ref().is_ok_and(has_grown));

        // The server itself reports its zone and its snapshot process, together with its versions.
        let is_described = report
            .servers
            .get(id as usize)
            .is_some_and(|record| record.versions.is_some());
        if report.shape.n > id && is_ready && is_described {
            return Ok(true);
        }
        let mut statuses = statuses.into_iter().map(Result::ok).enumerate();
        let waiting = statuses.find(|(_, status)| {
            status
                .as_ref()
                .is_none_or(|status| status.state != ServerState::Serving)
        });
        let (fraction, state) = match waiting {
            Some((server, status)) => (
                rebuilt_fraction(status.as_ref()),
                format!("server {server}: {}", state(status)),
            ),
            None => (0.0, format!("server {id}: waiting")),
        };
        bar(&state, fraction);
        if timer.has_expired(&state) {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
