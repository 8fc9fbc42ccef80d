//! `mcomp member`: lists, moves and adds servers, recovers the metadata, and accepts the loss of memory.

mod add;
mod ls;
mod recover;
mod remove;

use std::time::{Duration, Instant};

use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, Error, Options, Role, ServerStatus};
use mcomp_config::{Config, HostPort};
use mcomp_monitor::UNREACHABLE;
use serde_json::json;

use crate::exit::{CliError, Exit};
use crate::flags::{MemberArgs, MemberCommand};
use crate::globals::Globals;
use crate::output::{self, progress};

/// Time between two status requests while a change is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(globals: &Globals, args: &MemberArgs) -> anyhow::Result<Exit> {
    match &args.command {
        MemberCommand::Ls => ls::ls(globals),
        MemberCommand::Replace { id, address, no_wait } => replace(globals, *id, address, *no_wait),
        MemberCommand::Add { address, no_wait } => add::add(globals, address, *no_wait),
        MemberCommand::Recover { gone, yes } => recover::recover(globals, gone, *yes),
        MemberCommand::Remove { id, discard, no_wait } => remove::remove(globals, *id, *discard, *no_wait),
        MemberCommand::AcceptLoss { id } => accept_loss(globals, *id),
    }
}

fn accept_loss(globals: &Globals, id: u32) -> anyhow::Result<Exit> {
    admin(&globals.config()?)?.accept_loss(id)?;
    match globals.json {
        true => output::json(&json!({ "outcome": "ok", "server": id }))?,
        false => output::line(format_args!("server {id} has accepted the loss"))?,
    }
    Ok(Exit::DONE)
}

/// A client of all servers, and the membership.
fn connect(config: &Config) -> anyhow::Result<(Cluster, MembersReport)> {
    let cluster = admin(config)?;
    let report = cluster.members()?;
    Ok((cluster, report))
}

fn admin(config: &Config) -> Result<Cluster, Error> {
    Cluster::with_options(Options { role: Role::Admin, ..Options::from_config(config) })
}

/// Present address of a server.
fn address_of(config: &Config, report: &MembersReport, id: u32) -> String {
    let configured = || config.servers()[id as usize].address.to_string();
    report.address(id).map_or_else(configured, str::to_owned)
}

fn state(status: Option<ServerStatus>) -> String {
    status.map_or_else(|| UNREACHABLE.to_owned(), |status| status.state)
}

fn replace(globals: &Globals, id: u32, address: &HostPort, no_wait: bool) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    if config.replicas() == 1 {
        let text = "the cluster has no replicas, so no other server has the memory to move: take a snapshot, change \
                    mcomp.cfg on all machines, start the servers, and restore the snapshot";
        return Err(CliError::usage(text).into());
    }
    let (cluster, report) = connect(&config)?;
    let config = cluster.config_with_servers(&config);
    config.server(id)?;
    let owner = (0..config.n()).find(|other| *other != id && address_of(&config, &report, *other) == address.as_str());
    if let Some(other) = owner {
        return Err(CliError::usage(format!("{address} is the address of server {other}")).into());
    }
    let is_present_address = address_of(&config, &report, id) == address.as_str();
    if !is_present_address && report.target_address(id).is_none() {
        let reason = format!("they rebuild the memory of server {id}");
        check_serving(&cluster, (0..config.n()).filter(|other| *other != id), &reason)?;
    }
    // A move to the present address cancels an open move.
    cluster.session()?.move_server(id, Some(address.as_str()))?;
    if !is_present_address {
        // The person must start the new server, so this is printed also without a progress bar.
        globals.note(format_args!(
            "server {id} moves to {address}: start `mcomp server --id {id}` there, if it does not run"
        ));
    }
    let in_time = no_wait || wait(globals, &cluster, id, address.as_str(), is_present_address)?;
    let report = cluster.members()?;
    let (epoch, incarnation) = (report.epoch, report.members.get(&id).map(|member| member.incarnation));
    let done = in_time && report.target_address(id).is_none();
    match globals.json {
        true => output::json(&json!({
            "outcome": "ok", "server": id, "address": address.as_str(), "epoch": epoch, "incarnation": incarnation,
            "done": done,
        }))?,
        false if done => output::line(format_args!("server {id} is at {address}"))?,
        false => output::line(format_args!("server {id} moves to {address}: see `mcomp member ls`"))?,
    }
    Ok(if in_time { Exit::DONE } else { Exit::NEGATIVE })
}

/// Fails unless these servers have their memory. `reason` says why they are needed.
fn check_serving(cluster: &Cluster, mut servers: impl Iterator<Item = u32>, reason: &str) -> anyhow::Result<()> {
    let states: Vec<String> = cluster.statuses().into_iter().map(|status| state(status.ok())).collect();
    match servers.find(|server| states[*server as usize] != ServerStatus::SERVING) {
        None => Ok(()),
        Some(server) => {
            let text = format!(
                "server {server} is {}: wait until the other servers are serving, because {reason}",
                states[server as usize]
            );
            Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text).into())
        }
    }
}

/// Ends the wait for a change that makes no progress within `--timeout`; without the flag, never.
struct StallTimer {
    limit: Option<Duration>,
    state: String,
    since: Instant,
}

impl StallTimer {
    fn new(globals: &Globals) -> StallTimer {
        StallTimer { limit: globals.timeout, state: String::new(), since: Instant::now() }
    }

    /// Returns whether `state` has not changed for the time limit.
    fn has_expired(&mut self, state: &str) -> bool {
        if state != self.state {
            (self.state, self.since) = (state.to_owned(), Instant::now());
        }
        self.limit.is_some_and(|limit| self.since.elapsed() >= limit)
    }
}

/// Waits until the server has moved and has its memory. Returns false if nothing changes for the time limit.
fn wait(
    globals: &Globals,
    cluster: &Cluster,
    id: u32,
    address: &str,
    is_present_address: bool,
) -> anyhow::Result<bool> {
    let (mut bar, mut timer) = (progress::share(globals), StallTimer::new(globals));
    loop {
        let report = cluster.members()?;
        let has_moved = report.target_address(id).is_none();
        let status = if has_moved { cluster.status(id).ok() } else { None };
        let is_elsewhere = !is_present_address && report.address(id) != Some(address);
        let state = match (&status, has_moved) {
            (_, true) if is_elsewhere => {
                let text = format!("the move of server {id} to {address} was cancelled by another command");
                return Err(CliError::new(Exit::TRY_AGAIN, "given_up", text).into());
            }
            (Some(status), true) if status.state == ServerStatus::SERVING => return Ok(true),
            (Some(status), true) => status.state.clone(),
            _ => format!("waiting for server {id} at {address}"),
        };
        bar(&state, rebuilt_fraction(&state));
        if timer.has_expired(&state) {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fraction in a state such as `rebuilding 40%`.
fn rebuilt_fraction(state: &str) -> f64 {
    ServerStatus::rebuilt_percent(state).unwrap_or(0) as f64 / 100.0
}
