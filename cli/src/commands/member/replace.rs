//! `mcomp member replace`: moves a server to a new address. The old process is called the *source*,
//! and the new one the *target*.
//!
//! The command only announces the move in the Raft log and then watches its progress. The servers
//! do the work, so the move completes even if the command is killed. Ctrl-C (SIGINT) is the only
//! signal that cancels it.
//!
//! The snapshot master leaves its files on the old machine. So unless they have a backup, we end by
//! taking a new snapshot, from which the memory can come back after a reboot.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use mcomp_client::admin::ServerState;
use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, Error, Options, Role};
use mcomp_config::{Config, format_size};
use mcomp_launch::interrupt::Guard;
use mcomp_monitor::ClusterStatus;
use mcomp_wire::moves::{MovePhase, MoveProgress};
use parking_lot::Mutex;
use serde_json::json;
use signal_hook::consts::SIGINT;

use super::recovery_point::{save, takes_snapshots};
use super::{
    POLL_INTERVAL, StallTimer, check_same_cluster, check_serving, connect, rebuilt_fraction, state,
};
use crate::commands::interrupted::explain;
use crate::exit::{CliError, Exit};
use crate::flags::ReplaceArgs;
use crate::globals::Globals;
use crate::output::{self, progress};

/// A move can't complete while a program on the old machine maps the server's memory directly. This
/// is how long we wait for such programs before we report them and exit.
const IN_PLACE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for status requests to the move's target. It is short because that process may not be
/// running yet.
const TARGET_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs `mcomp member replace`. `has_bundle` means that we have already written a bundle for the
/// new host, and told the operator how to install it.
pub(super) fn replace(
    globals: &Globals,
    args: &ReplaceArgs,
    has_bundle: bool,
) -> anyhow::Result<Exit> {
    let id = args.id;
    let address = args.address.as_str();
    let listed = globals.config()?;
    let (cluster, report) = connect(&listed)?;
    let config = cluster.admin().config_with_servers(&listed);
    config.server(id)?;
    if let Some(other) =
        (0..config.n()).find(|other| *other != id && report.address(*other) == Some(address))
    {
        return Err(CliError::usage(format!("{address} is the address of server {other}")).into());
    }
    let mut watch = MoveWatcher::new(globals, args, &config, cluster)?;
    let mut cancel_guard = None;
    if report.address(id) == Some(address) {
        cancel(&watch.cluster, &report, id)?;
    } else {
        watch.check(&report)?;
        cancel_guard = Some(watch.cancel_on_ctrl_c()?);
        watch.announce(has_bundle)?;
    }
    let is_in_time = args.no_wait || watch.wait()?;
    drop(cancel_guard);
    // A repeated command saves too, because the first might not have waited.
    let is_cancelled = !watch.is_announced && report.target_address(id).is_some();
    let saved = if is_in_time && !args.no_wait && !is_cancelled {
        watch.save_if_master(&config)
    } else {
        Ok(())
    };
    // The move has happened even if the save has failed.
    watch.print(is_in_time)?;
    if is_in_time && !args.no_wait && watch.is_announced {
        watch.note_next_steps(&config);
    }
    saved.with_context(|| {
        format!(
            "server {id} is at {address}, but its snapshots are on the old machine, so start its \
             snapshot process and run `mcomp snapshot create` until it succeeds"
        )
    })?;
    Ok(if is_in_time {
        Exit::DONE
    } else {
        Exit::NEGATIVE
    })
}

/// Cancels the move of server `id` to another machine, if `report` shows one in progress. This has
/// no effect if the server's new process takes over before the cancellation arrives.
fn cancel(cluster: &Cluster, report: &MembersReport, id: u32) -> Result<(), Error> {
    if let Some(moving) = &report.moving
        && moving.server == id
    {
        cluster.admin().cancel_move(moving.server, moving.attempt)?;
    }
    Ok(())
}

/// Tries to cancel the move of server `id` to `address`. Returns a message that says whether the
/// move was cancelled or had already happened.
fn cancel_move_to(cluster: &Cluster, id: u32, address: &str) -> Result<String, Error> {
    let report = cluster.admin().members()?;
    if report.target_address(id) == Some(address) {
        cancel(cluster, &report, id)?;
    }
    Ok(
        match cluster.admin().members()?.address(id).unwrap_or_default() {
            current if current == address => {
                format!("server {id} is already at {address}: see `mcomp member ls`")
            }
            current => format!("the move is cancelled: server {id} stays at {current}"),
        },
    )
}

/// Announces one server move and follows its progress.
struct MoveWatcher<'a> {
    globals: &'a Globals,
    args: &'a ReplaceArgs,
    cluster: Cluster,
    /// A client whose requests for the moving server go to its new address.
    target: Cluster,
    has_replicas: bool,
    /// Held while we ask the cluster to start the move. The Ctrl-C handler takes this lock too, so
    /// it can't try to cancel a move whose request is still in flight.
    announcing: Arc<Mutex<()>>,
    is_announced: bool,
    /// The notes that we have already printed, so that polling doesn't repeat them.
    noted: BTreeSet<String>,
    /// When we first saw the move blocked by programs on the old machine that map the server's
    /// memory directly. `None` if it isn't blocked.
    mapped_since: Option<Instant>,
}

/// The progress bar's label, and the completed fraction from 0 to 1.
type MoveState = (String, f64);

impl<'a> MoveWatcher<'a> {
    fn new(
        globals: &'a Globals,
        args: &'a ReplaceArgs,
        config: &Config,
        cluster: Cluster,
    ) -> anyhow::Result<Self> {
        let mut options = Options {
            role: Role::Admin,
            has_fixed_servers: true,
            ..Options::for_command(config)
        };
        options.servers[args.id as usize] = args.address.to_string();
        options.timeout = TARGET_TIMEOUT;
        options.connect_timeout = TARGET_TIMEOUT;
        Ok(MoveWatcher {
            globals,
            args,
            cluster,
            target: Cluster::with_options(options)?,
            has_replicas: config.replicas() > 1,
            announcing: Arc::default(),
            is_announced: false,
            noted: BTreeSet::new(),
            mapped_since: None,
        })
    }

    /// Fails if the new process would have no way to get the server's memory, either from the other
    /// replicas or from the old process. Also rejects `--discard` when the memory doesn't have to
    /// be lost.
    fn check(&self, report: &MembersReport) -> anyhow::Result<()> {
        let id = self.args.id;
        if self.has_replicas && self.args.discard {
            return Err(CliError::usage(
                "--discard is for servers without replicas: the others rebuild this one",
            )
            .into());
        }
        let is_announced = report.target_address(id).is_some() && !self.args.discard;
        if is_announced {
            return Ok(());
        }
        if self.has_replicas {
            let others = (0..self.cluster.admin().server_count()).filter(|other| *other != id);
            return Ok(check_serving(
                &self.cluster,
                report,
                others,
                &format!("they rebuild the memory of server {id}"),
            )?);
        }
        let status = self.cluster.admin().status(id).ok();
        let has_memory = matches!(
            status.as_ref().map(|status| &status.state),
            Some(ServerState::Serving | ServerState::ServingWithoutLog | ServerState::Moving)
        );
        let state = state(status);
        match (has_memory, self.args.discard) {
            (true, true) => {
                let text = format!(
                    "server {id} is {state}, so its memory can move with it: leave out --discard"
                );
                Err(CliError::usage(text).into())
            }
            (false, false) => {
                let text = format!(
                    "server {id} is {state}, and no other server has its memory: wait until it is \
                     serving; if its machine is gone for good, pass --discard, and then restore a \
                     snapshot"
                );
                Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text).into())
            }
            _ => Ok(()),
        }
    }

    fn announce(&mut self, has_bundle: bool) -> anyhow::Result<()> {
        let id = self.args.id;
        let address = self.args.address.as_str();
        let announcing = self.announcing.lock();
        self.cluster.admin().move_server(id, Some(address))?;
        drop(announcing);
        self.is_announced = true;
        if !has_bundle {
            // The operator has to start the new server, so we print this as a note, which appears
            // even when the progress bar is hidden.
            self.note(format!(
                "server {id} moves to {address}: start `mcomp server --id {id}` there, if it does \
                 not run"
            ));
        }
        if self.args.discard {
            self.note(format!(
                "make sure that the old process of server {id} does not run: its writes would be \
                 lost"
            ));
        } else if !self.has_replicas {
            let mappings = self
                .cluster
                .admin()
                .mappings(id)
                .map(|report| report.mappings)
                .unwrap_or_default();
            for mapping in mappings.iter().filter(|mapping| mapping.is_in_place) {
                let pid = mapping.pid;
                let machine = &mapping.machine;
                self.note(format!(
                    "process {pid} on machine {machine} maps the memory in place: the move waits \
                     for it"
                ));
            }
        }
        Ok(())
    }

    /// Waits until the server is serving at its new address. Returns false if there is no progress
    /// for the duration of `--timeout`.
    fn wait(&mut self) -> anyhow::Result<bool> {
        let mut bar = progress::fraction_bar(self.globals);
        let mut timer = StallTimer::new(self.globals);
        loop {
            let state = match self.cluster.admin().members() {
                Ok(report) => self.check_progress(&report)?,
                Err(Error::Unavailable(_) | Error::Busy(_) | Error::Timeout(_)) => {
                    Some(("waiting for a leader of the metadata".to_owned(), 0.0))
                }
                Err(error) => return Err(error.into()),
            };
            let Some((text, fraction)) = state else {
                return Ok(true);
            };
            bar(&text, fraction);
            if timer.has_expired(&text) {
                return Ok(false);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Makes Ctrl-C cancel the move while the returned guard exists.
    fn cancel_on_ctrl_c(&self) -> Result<Guard, CliError> {
        let globals = self.globals.clone();
        let cluster = self.cluster.clone();
        let announcing = Arc::clone(&self.announcing);
        let id = self.args.id;
        let address = self.args.address.to_string();
        explain(self.globals, move |signal| {
            if signal != SIGINT {
                return "interrupted: the move continues, see `mcomp member ls`".to_owned();
            }
            // Print this before we try to cancel. If the servers hang, the cleanup timeout
            // terminates the process before we can print a result.
            globals.note("cancelling the move; `mcomp member ls` shows whether that has worked");
            // Take the lock and never release it. The main thread could otherwise start the move
            // after we have found that there is nothing to cancel.
            std::mem::forget(announcing.lock());
            cancel_move_to(&cluster, id, &address)
                .unwrap_or_else(|error| format!("cannot cancel the move: {error}"))
        })
    }

    /// Returns the move's current progress, or `None` once it is complete. With `--discard`, this
    /// also makes the new process take over as soon as it has joined.
    fn check_progress(&mut self, report: &MembersReport) -> anyhow::Result<Option<MoveState>> {
        let id = self.args.id;
        let address = self.args.address.as_str();
        let current = report.address(id).unwrap_or_default();
        if current == address {
            return Ok(self.after_switch(report));
        }
        let moving = match &report.moving {
            Some(moving) if report.target_address(id) == Some(address) => moving,
            _ => {
                let text = if self.is_announced {
                    format!(
                        "the move to {address} was cancelled by another command, or because the \
                     target did not take over in time: server {id} stays at {current}"
                    )
                } else {
                    format!("the move cannot be cancelled any more: server {id} is at {current}")
                };
                return Err(CliError::new(Exit::TRY_AGAIN, "given_up", text).into());
            }
        };
        if moving.target.disk.is_none() {
            self.note_rejected_target();
        } else if self.args.discard {
            self.cluster.admin().discard_source(id, moving.attempt)?;
        }
        let copy = if self.has_replicas || self.args.discard {
            None
        } else {
            self.copy_progress(moving.attempt)?
        };
        Ok(copy.or_else(|| Some((format!("waiting for server {id} at {address}"), 0.0))))
    }

    /// If the move's new process is running but can't join, prints the reason. In a single-server
    /// cluster, that process first bootstraps a cluster of its own, so a different cluster ID is
    /// expected there.
    fn note_rejected_target(&mut self) {
        let id = self.args.id;
        let reason = match self.target.admin().status(id) {
            Err(Error::Unavailable(_) | Error::Timeout(_) | Error::Busy(_)) => None,
            Err(error) => Some(error.to_string()),
            Ok(_) if self.cluster.admin().server_count() == 1 => None,
            Ok(_) => check_same_cluster(&self.cluster, &self.target, id)
                .err()
                .map(|error| error.to_string()),
        };
        if let Some(reason) = reason {
            self.note(format!("the move waits: {reason}"));
        }
    }

    /// Returns the progress of copying the memory from the old process to the new one, or `None` if
    /// the copy hasn't begun.
    fn copy_progress(&mut self, attempt: u64) -> Result<Option<MoveState>, CliError> {
        let id = self.args.id;
        let progress_at = |cluster: &Cluster| {
            cluster
                .admin()
                .status(id)
                .ok()?
                .moving
                .filter(|moving| moving.attempt == attempt)
        };
        let source = progress_at(&self.cluster).unwrap_or_default();
        let target = progress_at(&self.target).unwrap_or_default();
        self.check_in_place(&source)?;
        for blocker in [&source.blocker, &target.blocker]
            .into_iter()
            .filter(|blocker| !blocker.is_empty())
        {
            self.note(format!("the move waits: {blocker}"));
        }
        if source.phase == MovePhase::Waiting {
            return Ok(None);
        }
        let total = format_size(source.total_bytes);
        self.note(format!("copying {total} while the server serves"));
        let copied = format_size(source.copied_bytes.min(source.total_bytes));
        Ok(Some((
            format!("{}: {copied} of {total}", source.phase),
            source.fraction(),
        )))
    }

    /// Fails once the move has been blocked for [`IN_PLACE_TIMEOUT`] by programs on the old machine
    /// that map the server's memory directly.
    fn check_in_place(&mut self, source: &MoveProgress) -> Result<(), CliError> {
        let is_mapped = !source.in_place.is_empty() && !source.blocker.is_empty();
        if !is_mapped {
            self.mapped_since = None;
            return Ok(());
        }
        let since = self.mapped_since.get_or_insert_with(Instant::now);
        if since.elapsed() < IN_PLACE_TIMEOUT {
            return Ok(());
        }
        let id = self.args.id;
        let current = self.cluster.admin().address(self.args.id);
        let text = format!(
            "server {id} has not moved, because {}: the move continues when the mapping ends, and \
             `mcomp member replace {id} {current}` cancels it",
            source.blocker
        );
        Err(CliError::new(Exit::TRY_AGAIN, "busy", text))
    }

    /// Returns the remaining progress after the server has switched to its new address, or `None`
    /// if there is nothing left to wait for.
    fn after_switch(&mut self, report: &MembersReport) -> Option<MoveState> {
        let id = self.args.id;
        let status = self.cluster.admin().status(id).ok();
        let server_state = status.as_ref().map(|status| &status.state);
        if server_state == Some(&ServerState::MemoryLost) && !self.has_replicas {
            self.note(format!(
                "the memory of server {id} is lost: {}",
                mcomp_wire::Remedy::RestoreOrAcceptLoss(id)
            ));
            return None;
        }
        if server_state != Some(&ServerState::Serving) {
            let fraction = rebuilt_fraction(status.as_ref());
            return Some((state(status), fraction));
        }
        let has_left = report.leaving.iter().all(|(server, _)| *server != id);
        if has_left && !self.is_announced {
            return None;
        }
        if has_left
            && let Ok(consensus) = self.cluster.admin().consensus(id)
            && consensus.is_ready
        {
            return None;
        }
        let first_down = self
            .cluster
            .admin()
            .statuses()
            .iter()
            .position(Result::is_err);
        if let Some(down) = first_down
            && down != id as usize
        {
            self.note(format!(
                "server {down} is unreachable: keep the old process running until it exits by \
                 itself"
            ));
            return None;
        }
        Some((
            "waiting until the cluster is ready without the old process".to_owned(),
            1.0,
        ))
    }

    /// Takes a snapshot if the moved server has left the only copies of the cluster's behind.
    fn save_if_master(&self, config: &Config) -> anyhow::Result<()> {
        let id = self.args.id;
        let admin = self.cluster.admin();
        let settings = config.snapshot();
        if id != settings.master || settings.backup.is_some() || self.args.discard {
            return Ok(());
        }
        let is_lost = admin.status(id)?.state == ServerState::MemoryLost;
        if is_lost || !takes_snapshots(config, &self.cluster)? {
            return Ok(());
        }
        // Without replicas, we need the new machine's snapshot process, which might be starting.
        let deadline = Instant::now() + config.client().command_timeout;
        loop {
            admin.renew_servers()?;
            let config = admin.config_with_servers(config);
            if self.has_replicas
                || mcomp_snapshot::snapshotter_status(&config, id).is_ok()
                || Instant::now() >= deadline
            {
                return save(self.globals, &config);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn print(&self, is_in_time: bool) -> anyhow::Result<()> {
        let id = self.args.id;
        let address = self.args.address.as_str();
        let report = self.cluster.admin().renew_servers()?;
        let epoch = report.epoch;
        let incarnation = report.members.get(&id).map(|member| member.incarnation);
        let done = is_in_time && report.address(id) == Some(address);
        let moving = if done && self.is_announced {
            self.cluster.admin().status(id).ok()
        } else {
            None
        };
        let moving = moving.and_then(|status| status.moving);
        let pause_ms = moving
            .as_ref()
            .and_then(|moving| moving.pause_us)
            .map(|us| us as f64 / 1000.0);
        let copied_bytes = moving.map(|moving| moving.copied_bytes);
        if self.globals.json {
            output::json(&json!({
                "outcome": "ok", "server": id, "address": address, "epoch": epoch,
                "incarnation": incarnation, "done": done, "pause_ms": pause_ms,
                "copied_bytes": copied_bytes,
            }))?;
        } else if let Some(ms) = pause_ms {
            output::line(format_args!(
                "server {id} is at {address}, after a pause of {ms:.0} ms"
            ))?;
        } else if done {
            output::line(format_args!("server {id} is at {address}"))?;
        } else {
            output::line(format_args!(
                "server {id} moves to {address}: see `mcomp member ls`"
            ))?;
        }
        Ok(())
    }

    /// Tells the operator what remains to be done by hand after a move. `before` is the
    /// configuration from before the move.
    fn note_next_steps(&mut self, before: &Config) {
        let id = self.args.id;
        if !self.has_replicas && !self.args.discard {
            self.note(
                "keep the old machine running until its server exits by itself, after \
                 limits.retry_window"
                    .into(),
            );
        }
        let snapshotters = ClusterStatus::request(before, &self.cluster).snapshotters;
        let running: Vec<u32> = snapshotters
            .iter()
            .filter(|process| process.status.is_ok())
            .map(|process| process.id)
            .collect();
        if !running.is_empty() && !running.contains(&id) {
            self.note(format!(
                "server {id} has no snapshot process yet: start `mcomp snapshotter --id {id}` on \
                 its machine"
            ));
        }
        if !running.is_empty() && id == before.snapshot().master {
            self.note(
                "the master's earlier snapshots stay on the old machine: to keep them, copy its \
                 snapshot.dir to the new one"
                    .into(),
            );
        }
    }

    /// Prints a note, unless we have printed the same text before.
    fn note(&mut self, text: String) {
        if self.noted.insert(text.clone()) {
            self.globals.note(text);
        }
    }
}
