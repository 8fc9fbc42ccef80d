//! `mcomp member add`: adds a server to the cluster, which extends the address space.

use std::time::{Duration, Instant};

use mcomp_client::admin::{ServerState, ServerStatus};
use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, Error, Options, Space};
use mcomp_config::{Config, HostPort, format_size};
use serde_json::json;

use super::{
    POLL_INTERVAL, StallTimer, check_same_cluster, check_serving, connect, rebuilt_fraction, state,
};
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::output::{self, progress};

/// How long we keep retrying the membership query while the servers restart.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long we give a previously removed server, once it has been started again, to discard its old
/// memory.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn add(globals: &Globals, address: &HostPort, no_wait: bool) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let (cluster, report) = connect(&config)?;
    let (id, is_new) = id_for(&report, address)?;
    if is_new {
        check_serving(&cluster, &report, 0..id, "blocks move between them")?;
        let versions = check_new(&config, &report, id, address)?.versions;
        check_same_cluster(&cluster, &connect_to_new_server(&config, id, address)?, id)?;
        cluster.admin().add_server(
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

/// Returns the ID for the server at `address`, and whether we still have to request its addition.
/// We don't if an earlier run of this command already did.
fn id_for(report: &MembersReport, address: &HostPort) -> anyhow::Result<(u32, bool)> {
    let at = report
        .servers
        .iter()
        .position(|record| record.location.address == address.as_str())
        .map(|id| id as u32);
    if let Some(id) = at {
        // The address is already a member's. If that server was added later, rather than being one
        // of the original servers, treat this command as a retry and wait for the addition to
        // complete.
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
    // If an earlier addition is pending but its server has never connected, we reuse its ID. That
    // lets the operator correct a wrong address.
    Ok((report.shape.n, true))
}

/// Creates a client that talks to the process at `address` as server `id`, even though that process
/// isn't a cluster member yet.
fn connect_to_new_server(config: &Config, id: u32, address: &HostPort) -> anyhow::Result<Cluster> {
    let too_many = || {
        CliError::usage(format!(
            "a cluster of this size cannot have {} servers",
            id + 1
        ))
    };
    let space = Space::new(config.k(), id + 1).ok_or_else(too_many)?;
    // The list needs an entry for every server ID, but we only ever contact the last one.
    let servers = vec![address.to_string(); id as usize + 1];
    Ok(Cluster::with_options(Options {
        space,
        servers,
        has_fixed_servers: true,
        ..Options::for_command(config)
    })?)
}

/// Checks that a process with this cluster's configuration is running as server `id` at `address`,
/// and returns its status.
pub(super) fn check_new(
    config: &Config,
    report: &MembersReport,
    id: u32,
    address: &HostPort,
) -> anyhow::Result<ServerStatus> {
    let newcomer = connect_to_new_server(config, id, address)?;
    let has_old_memory = |segment| report.removed.iter().any(|old| old.memory == Some(segment));
    // A server that was down when it was removed starts up with its old memory. It deletes that
    // memory and restarts as soon as it reaches another server, so we retry for a while.
    let deadline = Instant::now() + RENEWAL_TIMEOUT;
    let mut was_old = false;
    let error = loop {
        let error = match newcomer.admin().dedicated(id) {
            Ok(connection) if !has_old_memory(connection.welcome().segment) => {
                return Ok(newcomer.admin().status(id)?);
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

/// Fetches the membership, retrying transient errors for up to [`TIMEOUT`]. They are expected,
/// because all servers restart after each step of adding or removing a server.
pub(super) fn members_of(cluster: &Cluster) -> Result<MembersReport, Error> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match cluster.admin().members() {
            Err(Error::Unavailable { .. } | Error::Timeout { .. } | Error::Busy { .. })
                if Instant::now() < deadline =>
            {
                std::thread::sleep(POLL_INTERVAL);
            }
            done => return done,
        }
    }
}

/// Waits until all servers are ready with the enlarged address space. Returns false if there is no
/// progress for the duration of `--timeout`.
fn wait(globals: &Globals, cluster: &Cluster, id: u32, address: &HostPort) -> anyhow::Result<bool> {
    let mut bar = progress::fraction_bar(globals);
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
        let statuses = cluster.admin().statuses();
        // Being ready isn't enough. A lagging server can be ready with the cluster size of an
        // earlier step, and still has to restart once more.
        let has_grown = |status: &ServerStatus| status.is_ready() && status.cluster_size.n > id;
        let is_ready = statuses
            .iter()
            .all(|status| status.as_ref().is_ok_and(has_grown));

        // Also wait for the new server to describe itself. It reports its zone, its snapshot
        // address and its supported versions together, so checking the versions covers all three.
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
