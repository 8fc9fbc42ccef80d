//! `mcomp member`: manages the cluster's membership. It lists, adds, moves and removes servers,
//! raises the cluster version, recovers the metadata log, and accepts the loss of a server's
//! memory.

mod add;
mod after_change;
mod ls;
mod new_host;
mod recover;
mod recovery_point;
mod remove;
mod replace;
mod upgrade;

use std::time::{Duration, Instant};

use mcomp_client::admin::{ServerState, ServerStatus};
use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, Error};
use mcomp_config::Config;
use mcomp_monitor::UNREACHABLE;
use serde_json::json;

use after_change::finish;
use new_host::NewServer;

use crate::exit::{CliError, Exit};
use crate::flags::{MemberArgs, MemberCommand};
use crate::globals::Globals;
use crate::operations::{admin, cluster_id_at};
use crate::output;

/// How often we poll the servers while a membership change is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(globals: &Globals, args: &MemberArgs) -> anyhow::Result<Exit> {
    if let MemberCommand::Add { .. } | MemberCommand::Remove { .. } | MemberCommand::Replace(_) =
        args.command
    {
        refuse_scratch(&globals.config()?)?;
    }
    match &args.command {
        MemberCommand::Ls => ls::ls(globals),
        MemberCommand::Replace(args) => {
            let address = &args.address;
            let zone = args.zone.zone.as_deref();
            let has_bundle = new_host::prepare_move(globals, args.id, NewServer { address, zone })?;
            let exit = replace::replace(globals, args, has_bundle)?;
            Ok(finish(globals, exit, args.no_wait))
        }
        MemberCommand::Add {
            address,
            zone,
            no_wait,
        } => {
            let zone = zone.zone.as_deref();
            new_host::prepare_addition(globals, NewServer { address, zone }, *no_wait)?;
            let exit = add::add(globals, address, *no_wait)?;
            Ok(finish(globals, exit, *no_wait))
        }
        MemberCommand::Recover { gone, yes } => recover::recover(globals, gone, *yes),
        MemberCommand::Remove {
            id,
            discard,
            no_wait,
        } => {
            let exit = remove::remove(globals, *id, *discard, *no_wait)?;
            Ok(finish(globals, exit, *no_wait))
        }
        MemberCommand::Upgrade => upgrade::upgrade(globals),
        MemberCommand::AcceptLoss { id } => accept_loss(globals, *id),
    }
}

/// A scratch cluster's controller only knows the servers that it has started. It would take one
/// that has left for lost, and give up on the exit snapshot.
fn refuse_scratch(config: &Config) -> Result<(), CliError> {
    if !config.is_scratch() {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "{} is a scratch cluster, whose servers are fixed: save a snapshot, and resume from it \
         with other servers",
        config.name()
    )))
}

fn accept_loss(globals: &Globals, id: u32) -> anyhow::Result<Exit> {
    admin(&globals.config()?)?.admin().accept_loss(id)?;
    let text = format!("server {id} has accepted the loss");
    output::either(globals.json, &json!({"outcome": "ok", "server": id}), text)?;
    Ok(Exit::DONE)
}

/// Connects to the cluster in the admin role, and fetches its current membership.
fn connect(config: &Config) -> anyhow::Result<(Cluster, MembersReport)> {
    let cluster = admin(config)?;
    let report = cluster.admin().members()?;
    Ok((cluster, report))
}

fn state(status: Option<ServerStatus>) -> String {
    status.map_or_else(|| UNREACHABLE.to_owned(), |status| status.state.to_string())
}

/// Fails unless all of the given `servers` are serving, and have caught up with the cluster size in
/// `report`. `reason` goes into the error message, to explain why they are needed.
fn check_serving(
    cluster: &Cluster,
    report: &MembersReport,
    mut servers: impl Iterator<Item = u32>,
    reason: &str,
) -> Result<(), CliError> {
    let statuses = cluster.admin().statuses();
    let problem = servers
        .find_map(|server| Some((server, problem_of(report, statuses.get(server as usize))?)));
    let Some((server, problem)) = problem else {
        return Ok(());
    };
    let text = format!(
        "server {server} is {problem}: wait until the other servers are serving, because {reason}"
    );
    Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text))
}

/// Fails if the new process for server `id`, which we reach through the client `newcomer`, already
/// belongs to a different cluster with the same name.
fn check_same_cluster(cluster: &Cluster, newcomer: &Cluster, id: u32) -> Result<(), CliError> {
    let Some(theirs) = cluster_id_at(newcomer, id) else {
        return Ok(());
    };
    let ours =
        (0..cluster.admin().server_count()).find_map(|server| cluster_id_at(cluster, server));
    if ours.is_none_or(|ours| ours == theirs) {
        return Ok(());
    }
    let address = newcomer.admin().address(id);
    let text = format!(
        "the process at {address} belongs to another cluster with the same name: correct the \
         address, or stop it and run `mcomp purge` there"
    );
    Err(CliError::new(Exit::CONFIG, "config", text))
}

/// Returns the state that keeps a server from serving, such as "restarting". Returns `None` if it
/// is serving and has caught up with the cluster size in `report`.
fn problem_of(
    report: &MembersReport,
    status: Option<&Result<ServerStatus, Error>>,
) -> Option<String> {
    match status.and_then(|status| status.as_ref().ok()) {
        Some(status) if status.cluster_size != report.shape => Some("restarting".to_owned()),
        Some(status) if status.state == ServerState::Serving => None,
        status => Some(state(status.cloned())),
    }
}

/// Detects when a membership change has made no progress for the duration of `--timeout`. Without
/// that flag, the timer never expires.
struct StallTimer {
    limit: Option<Duration>,
    state: String,
    since: Instant,
}

impl StallTimer {
    fn new(globals: &Globals) -> StallTimer {
        StallTimer {
            limit: globals.timeout,
            state: String::new(),
            since: Instant::now(),
        }
    }

    /// Records the latest progress message, and returns whether it has stayed the same for the
    /// whole timeout.
    fn has_expired(&mut self, state: &str) -> bool {
        if state != self.state {
            self.state = state.to_owned();
            self.since = Instant::now();
        }
        self.limit
            .is_some_and(|limit| self.since.elapsed() >= limit)
    }
}

/// Returns the progress of a server's rebuild from 0 to 1, or 0 if it is not rebuilding.
fn rebuilt_fraction(status: Option<&ServerStatus>) -> f64 {
    let percent = status.and_then(|status| status.state.rebuilt_percent());
    percent.unwrap_or(0) as f64 / 100.0
}
