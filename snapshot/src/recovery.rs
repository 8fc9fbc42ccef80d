//! Implements `snapshot.restore_on_loss`: the master automatically restores the newest snapshot
//! when the servers report lost memory.
//!
//! A restore discards acknowledged writes, so we need to be certain. All servers must reply, and at
//! least as many as there are replicas must report the loss. They must still report it on the next
//! check, and once more just before the restore begins. A dead server, or one that can be rebuilt
//! from other replicas, therefore never triggers a restore.
//!
//! We must also be sure that the snapshot is the newest one, so every snapshot folder and the
//! backup must be readable (`newest.rs`). Until then, the memory stays unavailable, and the
//! master's status says what it is waiting for.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use mcomp_client::snapshot::RequestError;
use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_net::Backoff;
use mcomp_wire::control::{RecoveryStatus, RestoreBlocker, ServerStatus};
use mcomp_wire::lineage::{Rollback, SnapshotEvent};
use mcomp_wire::{ProblemKind, Remedy, Role, limits};
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::cut_coordinator::final_pause::FinalPause;
use crate::newest::choice::{CONFIRMATION_TIME, ConfirmationTimer, NoChoice, RestoreTrigger};
use crate::newest::{Location, Newest, Search};
use crate::restore::{RestoreOptions, RestorePlan, count_with};
use crate::s3::SnapshotPath;

/// Time between checks for lost memory. Servers exchange their state at least this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum backoff while the restore has to wait, either because a snapshot folder or the backup is
/// unavailable, or because a newer snapshot might still turn up.
const MAX_WAIT_DELAY: Duration = Duration::from_secs(4);
/// Maximum backoff after a failed restore. It is long because each attempt may read every snapshot.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of entries in the status's list of reasons why the restore is waiting. This keeps
/// the status small enough for a control message.
const MAX_BLOCKERS: usize = 32;

/// The status of the automatic restore, shared with the threads that report it.
#[derive(Debug, Default)]
pub(crate) struct RecoveryReport {
    /// Held only briefly, and never together with another lock.
    status: Mutex<RecoveryStatus>,
}

impl RecoveryReport {
    pub(crate) fn status(&self) -> RecoveryStatus {
        self.status.lock().clone()
    }
}

/// Watches for lost memory and restores it. This runs on the master's recovery thread.
#[derive(Debug)]
pub(crate) struct Recovery<'a> {
    report: &'a RecoveryReport,
    /// The backup location, if any. We share its object store client with the thread that copies
    /// snapshots there, so that stopping that client at shutdown cancels our retries too.
    backup: Option<&'a SnapshotPath>,
    cluster: Option<Cluster>,
    /// Whether the previous check found lost memory.
    was_lost: bool,
    /// Whether an automatic restore has started but not finished, possibly before this process
    /// restarted.
    is_recovering: bool,
    /// The latest error from each snapshot location that we couldn't list, by location name.
    unavailable_places: BTreeMap<String, String>,
    /// The cluster and time of the snapshot that an operator could restore by skipping the
    /// `unavailable_places`, or `None` if we shouldn't suggest that.
    fallback: Option<String>,
    /// Any other reason why the restore can't proceed.
    blocker: Option<RestoreBlocker>,
    confirmation: ConfirmationTimer,
    began: Instant,
    backoff: Backoff,
}

impl<'a> Recovery<'a> {
    pub(crate) fn new(
        report: &'a RecoveryReport,
        backup: Option<&'a SnapshotPath>,
    ) -> Recovery<'a> {
        Recovery {
            report,
            backup,
            cluster: None,
            was_lost: false,
            is_recovering: false,
            unavailable_places: BTreeMap::new(),
            fallback: None,
            blocker: None,
            confirmation: ConfirmationTimer::default(),
            began: Instant::now(),
            backoff: Backoff::new(CHECK_INTERVAL, MAX_RETRY_DELAY),
        }
    }

    /// Checks the servers for lost memory, and restores it if necessary. Returns how long to wait
    /// before the next check.
    pub(crate) fn check(&mut self, config: &Config) -> Duration {
        let restored = self
            .lost_cluster(config)
            .map(|cluster| self.restore(config, &cluster));
        let max_delay = match restored {
            None | Some(Ok(true)) => {
                self.unavailable_places.clear();
                self.fallback = None;
                self.blocker = None;
                self.confirmation = ConfirmationTimer::default();
                CHECK_INTERVAL
            }
            Some(Ok(false)) => MAX_WAIT_DELAY,
            Some(Err(error)) => {
                self.note_failure(&error);
                // Retry sooner after these errors, because the next attempt is cheap or could
                // succeed at any moment.
                use SnapshotError::{NewestUnknown, NothingToRestore, Request};
                let is_outage = matches!(
                    error,
                    NewestUnknown { .. }
                        | NothingToRestore { .. }
                        | Request(RequestError::Unavailable { .. })
                );
                if is_outage {
                    MAX_WAIT_DELAY
                } else {
                    MAX_RETRY_DELAY
                }
            }
        };
        self.publish();
        self.backoff.next_delay_up_to(max_delay)
    }

    fn note_failure(&mut self, error: &SnapshotError) {
        tracing::error!(%error, "lost memory cannot be restored");
        let remedy = match error {
            SnapshotError::NewestUnknown { fallback, .. } => wait_or_skip("wait", fallback.clone()),
            SnapshotError::NeedsChoice { .. } => {
                Remedy::plain("choose a file, and pass its name to \"mcomp restore\"")
            }
            _ => Remedy::plain("remove the cause; the master tries again within a minute"),
        };
        self.blocker = Some(blocker(
            &format!("lost memory cannot be restored: {error}"),
            &remedy,
        ));
    }

    /// Polls the servers, and returns a client for the cluster if both this check and the previous
    /// one found lost memory.
    fn lost_cluster(&mut self, config: &Config) -> Option<Cluster> {
        let was_lost = std::mem::take(&mut self.was_lost);
        let known = self
            .cluster
            .take()
            .filter(|cluster| cluster.space().n() == config.n());
        let (cluster, statuses) = self
            .request_statuses(config, known)
            .inspect_err(log_no_check)
            .ok()?;
        FinalPause::end_after_reboot(config, &statuses);
        self.was_lost = self.is_lost(config, &statuses);
        if !self.was_lost {
            self.end_recovery(&cluster).inspect_err(log_no_check).ok()?;
        }
        self.cluster = Some(cluster.clone());
        (was_lost && self.was_lost).then_some(cluster)
    }

    /// Requests the status of all servers, creating a client if `known` is `None`. With a new
    /// client, we also load the recovery state from the metadata, because an earlier process may
    /// have started or finished a restore.
    fn request_statuses(
        &mut self,
        config: &Config,
        known: Option<Cluster>,
    ) -> Result<(Cluster, Vec<ServerStatus>), mcomp_client::Error> {
        let is_new = known.is_none();
        let cluster = match known {
            Some(cluster) => cluster,
            None => Cluster::with_options(Options {
                role: Role::Admin,
                ..Options::for_command(config)
            })?,
        };
        let statuses = cluster
            .admin()
            .statuses()
            .into_iter()
            .collect::<Result<_, _>>()?;
        if is_new {
            let records = cluster.admin().snapshot_records()?;
            self.is_recovering = records.is_recovering;
            self.report.status.lock().rollback = records.rollback;
        } else if self.report.status().rollback.is_some()
            && let Ok(records) = cluster.admin().snapshot_records()
        {
            // A manual restore clears the record of the last automatic one, so refresh our copy.
            self.report.status.lock().rollback = records.rollback;
        }
        Ok((cluster, statuses))
    }

    fn is_lost(&self, config: &Config, statuses: &[ServerStatus]) -> bool {
        let is_reported =
            count_with(statuses, ProblemKind::MemoryLost) >= config.replicas() as usize;
        let was_interrupted =
            self.is_recovering && count_with(statuses, ProblemKind::Restoring) > 0;
        is_reported || was_interrupted
    }

    /// Clears the metadata flag that says an automatic restore is running. Otherwise we could
    /// mistake a later manual restore for an interrupted automatic one and take it over.
    fn end_recovery(&mut self, cluster: &Cluster) -> Result<(), mcomp_client::Error> {
        if std::mem::take(&mut self.is_recovering) {
            cluster.admin().record(SnapshotEvent::Recovering(false))?;
        }
        Ok(())
    }

    /// Restores the newest snapshot. Returns false if we have to wait because we can't safely
    /// choose one yet.
    fn restore(&mut self, config: &Config, cluster: &Cluster) -> Result<bool, SnapshotError> {
        let Some(Newest {
            restore,
            path,
            origin,
            notes,
            ..
        }) = self.find(config, cluster)?
        else {
            return Ok(false);
        };
        let RestorePlan {
            created_us,
            poisoned_blocks,
            newest_unpoisoned,
            ..
        } = restore.plan().clone();
        let time = Timestamp::from_microsecond(created_us).unwrap_or_default();
        let now = Timestamp::now();
        let age_seconds = now.duration_since(time).as_secs().try_into().unwrap_or(0);
        let rollback = Rollback {
            time_us: now.as_microsecond(),
            age_seconds,
        };
        let begin = |statuses: &[ServerStatus]| {
            if !self.is_lost(config, statuses) {
                let reason = "the servers no longer report a loss";
                return Err(SnapshotError::unavailable("the automatic restore", reason));
            }
            self.is_recovering = true;
            Ok(cluster.admin().record(SnapshotEvent::Recovering(true))?)
        };
        let restored = restore.run_if(begin, Some(rollback), &mut |_, _| {})?;
        self.report.status.lock().rollback = Some(rollback);
        if let Err(error) = self.end_recovery(cluster) {
            log_no_check(&error);
            self.cluster = None;
        }
        tracing::warn!(
            path = %path.display(),
            restore_epoch = restored.restore_epoch,
            origin,
            ?notes,
            "memory was lost, and is restored as of {time:.0} ({age_seconds} s ago): all later \
             writes to all servers are lost, and all leases and locks have ended",
        );
        if poisoned_blocks > 0 {
            tracing::warn!(
                poisoned_blocks,
                ?newest_unpoisoned,
                "the restored snapshot has poisoned blocks, which are lost now"
            );
        }
        Ok(true)
    }

    /// Finds and verifies the snapshot to restore. Returns `None` if a location can't be listed, a
    /// newer snapshot might still turn up, or an operator has to decide.
    fn find(
        &mut self,
        config: &Config,
        cluster: &Cluster,
    ) -> Result<Option<Newest>, SnapshotError> {
        let mut search = Search::begin(
            config,
            cluster,
            RestoreOptions::STRICT,
            RestoreTrigger::Automatic,
        )?;
        for location in Location::all(config, self.backup) {
            self.list(&mut search, location);
        }
        let chosen = search.choose(&mut |_, _| {});
        let is_accepted = self.confirmation.accepts(&chosen, self.began.elapsed());
        self.blocker = None;
        let choice = match chosen {
            Err(NoChoice::ListingFailed) => {
                self.fallback = search.advisable_fallback(None);
                return Ok(None);
            }
            Err(NoChoice::Predecessor) => {
                let text = "lost memory is not restored, because only an earlier cluster with \
                            this name has saved any";
                self.blocker = Some(blocker(text, &Remedy::RestorePredecessor));
                return Ok(None);
            }
            chosen => chosen.map_err(|reason| search.explain(reason))?,
        };
        if !is_accepted && let Some(uncertainty) = &choice.uncertainty {
            let text = format!(
                "the restore of lost memory waits for {CONFIRMATION_TIME:?}, because {uncertainty}"
            );
            let remedy = wait_or_skip("wait", search.advisable(&choice));
            self.blocker = Some(blocker(&text, &remedy));
            return Ok(None);
        }
        self.publish();
        search.prepare(choice).map(Some)
    }

    /// Lists one snapshot location and tracks whether it is available. A request to an object store
    /// can take minutes to fail, so we report the backup as unavailable up front and clear that
    /// once it replies.
    fn list(&mut self, search: &mut Search<'_>, location: Location<'_>) {
        let name = location.name();
        let before = self.unavailable_places.get(&name).cloned();
        if matches!(location, Location::Backup(_)) && before.is_none() {
            self.unavailable_places
                .insert(name.clone(), "it has not replied yet".to_owned());
        }
        self.publish();
        let Some(reason) = search.list(location) else {
            self.unavailable_places.remove(&name);
            self.publish();
            return;
        };
        if before.as_ref() != Some(&reason) {
            tracing::warn!(reason, "the restore of lost memory waits for {name}");
        }
        self.unavailable_places.insert(name, reason);
    }

    /// Updates the shared status with the current reasons why the restore is waiting.
    fn publish(&self) {
        let remedy = wait_or_skip("bring it back", self.fallback.clone());
        let waits = |(name, reason)| {
            blocker(
                &format!("the restore of lost memory waits for {name}: {reason}"),
                &remedy,
            )
        };
        let blockers = self
            .blocker
            .clone()
            .into_iter()
            .chain(self.unavailable_places.iter().map(waits));
        self.report.status.lock().blockers = blockers.take(MAX_BLOCKERS).collect();
    }
}

/// Returns the advice for an operator when a restore is waiting for an unavailable snapshot
/// location. `first` is the option that loses no data. If `fallback` describes a snapshot that
/// could be restored right away (see [`Search::advisable`]), we also offer to skip the location.
fn wait_or_skip(first: &str, fallback: Option<String>) -> Remedy {
    match fallback {
        Some(origin) => Remedy::SkipUnavailable(first.to_owned(), origin),
        None => Remedy::AwaitSnapshots(first.to_owned()),
    }
}

fn blocker(text: &str, remedy: &Remedy) -> RestoreBlocker {
    let is_waiting = matches!(
        remedy,
        Remedy::AwaitSnapshots(_) | Remedy::SkipUnavailable(..)
    );
    RestoreBlocker {
        text: limits::truncate_message(text).to_owned(),
        remedy: remedy.clone(),
        is_waiting,
    }
}

fn log_no_check(error: &mcomp_client::Error) {
    tracing::debug!(%error, "the servers cannot be checked for lost memory");
}
