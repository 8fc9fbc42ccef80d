//! `snapshot.restore_on_loss`: the master restores the newest snapshot when the servers report lost
//! memory.
//!
//! A restore takes back acknowledged writes, so it needs certainty. All servers must reply, and all
//! replicas of the memory must report the loss. They must still do so after a pause, and again when
//! the restore begins. A dead server, or one that the others can rebuild, never causes a restore.
//!
//! The snapshot must be the newest one, so all places must reply as well (`newest.rs`). Until then
//! the memory stays closed, and the status of the master has the reasons.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_wire::control::{RecoveryStatus, RestoreBlocker, ServerStatus};
use mcomp_wire::lineage::{Rollback, SnapshotEvent};
use mcomp_wire::{ProblemKind, Remedy, Role, limits};
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::latest::{Latest, Location, Search};
use crate::newest::{CONFIRMATION_TIME, ConfirmationTimer, NoChoice, RestoreTrigger};
use crate::restore::{RestoreOptions, RestorePlan, count_with};

/// Time between two checks. A server learns the state of the others at least this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest delay while a place is silent, or a choice is doubtful.
const MAX_WAIT_DELAY: Duration = Duration::from_secs(4);
/// Longest delay after a failed restore. Each attempt may read all snapshots.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of blockers in the status, which must fit into a control body.
const MAX_BLOCKERS: usize = 32;

/// The state of the recovery, as other threads see it.
#[derive(Debug, Default)]
pub(crate) struct RecoveryReport {
    /// Taken alone, for a copy.
    status: Mutex<RecoveryStatus>,
}

impl RecoveryReport {
    pub(crate) fn status(&self) -> RecoveryStatus {
        self.status.lock().clone()
    }
}

/// State of the master's checks for lost memory.
#[derive(Debug)]
pub(crate) struct Recovery<'a> {
    report: &'a RecoveryReport,
    cluster: Option<Cluster>,
    /// Whether the last check has found a loss.
    was_lost: bool,
    /// Whether an automatic restore has begun and not ended, also in an earlier process.
    is_recovering: bool,
    /// The last reason of each silent place, by its name.
    unavailable_places: BTreeMap<String, String>,
    /// A blocker other than silence.
    blocker: Option<RestoreBlocker>,
    confirmation: ConfirmationTimer,
    began: Instant,
    retry_delay: Duration,
}

impl<'a> Recovery<'a> {
    pub(crate) fn new(report: &'a RecoveryReport) -> Recovery<'a> {
        Recovery {
            report,
            cluster: None,
            was_lost: false,
            is_recovering: false,
            unavailable_places: BTreeMap::new(),
            blocker: None,
            confirmation: ConfirmationTimer::default(),
            began: Instant::now(),
            retry_delay: Duration::ZERO,
        }
    }

    /// Checks the servers of `config`, and restores if that is due. Returns the time until the next
    /// check.
    pub(crate) fn check(&mut self, config: &Config) -> Duration {
        let restored = self
            .lost_cluster(config)
            .map(|cluster| self.restore(config, &cluster));
        let max_delay = match restored {
            None | Some(Ok(true)) => {
                self.unavailable_places.clear();
                self.blocker = None;
                self.confirmation = ConfirmationTimer::default();
                CHECK_INTERVAL
            }
            Some(Ok(false)) => MAX_WAIT_DELAY,
            Some(Err(error)) => {
                self.note_failure(&error);
                // After these errors, the next attempt is cheap or may succeed at any moment.
                use SnapshotError::{NewestUnknown, NoLatest, Unavailable};
                let is_outage = matches!(
                    error,
                    NewestUnknown { .. } | NoLatest { .. } | Unavailable { .. }
                );
                if is_outage {
                    MAX_WAIT_DELAY
                } else {
                    MAX_RETRY_DELAY
                }
            }
        };
        self.publish();
        self.retry_delay = (2 * self.retry_delay).clamp(CHECK_INTERVAL, max_delay);
        self.retry_delay
    }

    fn note_failure(&mut self, error: &SnapshotError) {
        tracing::error!(%error, "lost memory cannot be restored");
        let remedy = match error {
            SnapshotError::NewestUnknown { .. } => Remedy::SkipUnavailable("wait"),
            _ => Remedy::Plain("remove the cause; the master tries again within a minute"),
        };
        self.blocker = Some(blocker(
            &format!("lost memory cannot be restored: {error}"),
            &remedy,
        ));
    }

    /// The cluster, if this check and the last one have found a loss.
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
        self.was_lost = self.is_lost(config, &statuses);
        if !self.was_lost {
            self.end_recovery(&cluster).inspect_err(log_no_check).ok()?;
        }
        self.cluster = Some(cluster.clone());
        (was_lost && self.was_lost).then_some(cluster)
    }

    /// A new client also reads the records, because an earlier process may have restored.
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
                ..Options::from_config(config)
            })?,
        };
        let statuses = cluster.statuses().into_iter().collect::<Result<_, _>>()?;
        if is_new {
            let records = cluster.snapshot_records()?;
            self.is_recovering = records.is_recovering;
            self.report.status.lock().rollback = records.rollback;
        } else if self.report.status().rollback.is_some()
            && let Ok(records) = cluster.snapshot_records()
        {
            // A restore of an operator ends the report of a rollback.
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

    /// Ensures that a later restore of an operator does not look like an interrupted automatic one.
    fn end_recovery(&mut self, cluster: &Cluster) -> Result<(), mcomp_client::Error> {
        if std::mem::take(&mut self.is_recovering) {
            cluster.record(SnapshotEvent::Recovering(false))?;
        }
        Ok(())
    }

    /// Returns whether the memory was restored. Otherwise it waits for a place.
    fn restore(&mut self, config: &Config, cluster: &Cluster) -> Result<bool, SnapshotError> {
        let Some(Latest {
            restore,
            path,
            notes,
        }) = self.find(config, cluster)?
        else {
            return Ok(false);
        };
        let RestorePlan {
            created_us,
            missing,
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
                let reason = "the servers no longer report a loss".to_owned();
                return Err(SnapshotError::Unavailable {
                    name: "the automatic restore".to_owned(),
                    reason,
                });
            }
            self.is_recovering = true;
            Ok(cluster.record(SnapshotEvent::Recovering(true))?)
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
            ?missing,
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

    /// The snapshot to restore. None while a place is silent, or the choice is doubtful.
    fn find(
        &mut self,
        config: &Config,
        cluster: &Cluster,
    ) -> Result<Option<Latest>, SnapshotError> {
        let mut search = Search::begin(
            config,
            cluster,
            RestoreOptions::STRICT,
            RestoreTrigger::Automatic,
        )?;
        for location in Location::all(config) {
            self.list(&mut search, location);
        }
        let chosen = search.choose(&mut |_, _| {});
        let is_accepted = self.confirmation.accepts(&chosen, self.began.elapsed());
        self.blocker = None;
        let choice = match chosen {
            Err(NoChoice::ListingFailed) => return Ok(None),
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
            self.blocker = Some(blocker(&text, &Remedy::SkipUnavailable("wait")));
            return Ok(None);
        }
        self.publish();
        search.prepare(choice).map(Some)
    }

    /// Lists a place. A store may take minutes to fail, so the backup counts as silent until it has
    /// replied.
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

    fn publish(&self) {
        let remedy = Remedy::SkipUnavailable("bring it back");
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

fn blocker(text: &str, remedy: &Remedy) -> RestoreBlocker {
    let is_waiting = matches!(remedy, Remedy::SkipUnavailable(_));
    RestoreBlocker {
        text: limits::cut_message(text).to_owned(),
        remedy: remedy.to_string(),
        is_waiting,
    }
}

fn log_no_check(error: &mcomp_client::Error) {
    tracing::debug!(%error, "the servers cannot be checked for lost memory");
}
