//! Tracks the age of the newest snapshot, and from that when the next one is due or overdue.
//!
//! - The age is derived from the files in the folder, so it survives a restart, and a removed file
//!   no longer counts.
//! - A cluster can't have unsaved writes from before its first start, and its ID encodes the time
//!   of that start. The first snapshot is therefore due one interval later, no matter how often the
//!   processes restart.
//! - We compare each timestamp with the wall clock only once, and from then on measure its age with
//!   the monotonic clock. A timestamp in the future tells us nothing about the age, so it makes the
//!   next snapshot due immediately.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;
use mcomp_config::Config;
use mcomp_wire::control::{CLUSTER_ID_RANDOM_BITS, ListedSnapshot, SnapshotOrigin};
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::peer_folder::local_folder;
use crate::stats::SnapshotCounts;

/// Maximum number of snapshots in a listing that we send to a peer.
const MAX_LISTED: usize = 100;
/// How long we cache a listing while the folder's mtime is unchanged. The cache has to expire,
/// because a file can be damaged without affecting that mtime.
const LIST_MAX_AGE: Duration = Duration::from_secs(10);
/// Two changes to a folder within this interval might get the same mtime, so we don't cache a
/// listing made this soon after a change.
const MTIME_GRANULARITY: Duration = Duration::from_millis(50);
/// The clock skew that we tolerate between machines, in microseconds.
const CLOCK_SKEW_US: i64 = 1_000_000;
/// A scheduled snapshot can be late by one interval before it is overdue. These constants clamp
/// that grace period.
const MIN_GRACE: Duration = Duration::from_secs(5);
const MAX_GRACE: Duration = Duration::from_secs(3600);

/// Tracks the snapshots in the local folder, and how old the newest one is.
#[derive(Debug)]
pub(crate) struct Schedule {
    config: Config,
    started: Instant,
    /// Never held together with another lock, or while reading the folder.
    state: Mutex<ScheduleState>,
}

#[derive(Debug, Default)]
struct ScheduleState {
    listing: Option<Listing>,
    /// When the newest complete snapshot was taken.
    newest: Option<ObservedTime>,
    /// When the cluster first started.
    cluster_start: Option<ObservedTime>,
}

#[derive(Clone, Debug)]
struct Listing {
    /// The most recent snapshots, newest first.
    snapshots: Arc<[ListedSnapshot]>,
    /// The origins of all non-empty snapshots, newest first.
    with_memory: Arc<[SnapshotOrigin]>,
    /// The error from a file that couldn't be read, if any.
    unreadable: Option<String>,
    read_at: Instant,
    /// The folder's mtime when we listed it.
    changed: Option<SystemTime>,
}

/// A wall-clock timestamp together with its age when we first saw it. From then on we track the age
/// with the monotonic clock, so clock adjustments don't affect it.
#[derive(Clone, Copy, Debug)]
struct ObservedTime {
    unix_us: i64,
    seen_at: Instant,
    /// The age at `seen_at`, or `None` if the timestamp was in the future.
    age_then: Option<Duration>,
}

/// How up to date the local snapshots are at a given moment.
#[derive(Clone, Debug)]
pub(crate) struct Freshness {
    /// The newest complete snapshot in the folder.
    pub(crate) newest: Option<ListedSnapshot>,
    /// The newest snapshot's age. `None` if there is no snapshot or its timestamp is in the future.
    pub(crate) age: Option<Duration>,
    /// How long writes have been accumulating without being saved in a snapshot.
    pub(crate) unsaved: Duration,
    /// Whether a timestamp is in the future, so that `unsaved` may be an underestimate.
    has_future_timestamp: bool,
}

impl Schedule {
    pub(crate) fn new(config: Config) -> Schedule {
        Schedule {
            config,
            started: Instant::now(),
            state: Mutex::default(),
        }
    }

    /// Returns the most recent snapshots in the folder, newest first.
    pub(crate) fn snapshots(&self) -> Result<Arc<[ListedSnapshot]>, SnapshotError> {
        Ok(self.listing()?.snapshots)
    }

    /// Returns the origin of the newest non-empty snapshot in the folder, unless the cluster with
    /// this ID has one there. It then comes from an earlier cluster with the same name.
    pub(crate) fn predecessor(
        &self,
        cluster_id: u64,
    ) -> Result<Option<SnapshotOrigin>, SnapshotError> {
        let with_memory = self.listing()?.with_memory;
        let is_own = |origin: &SnapshotOrigin| [0, cluster_id].contains(&origin.cluster_id);
        let has_own = with_memory.iter().any(is_own);
        Ok(with_memory.first().copied().filter(|_| !has_own))
    }

    /// Returns the error from an unreadable file in the folder, if any. Such a file prevents
    /// pruning of old snapshots.
    pub(crate) fn unreadable(&self) -> Option<String> {
        self.listing().ok()?.unreadable
    }

    fn listing(&self) -> Result<Listing, SnapshotError> {
        let changed = self
            .config
            .snapshot()
            .dir
            .metadata()
            .and_then(|stat| stat.modified())
            .ok();
        let is_current = |listing: &Listing| {
            listing.changed == changed && listing.read_at.elapsed() < LIST_MAX_AGE
        };
        if let Some(listing) = self.state.lock().listing.clone().filter(is_current) {
            return Ok(listing);
        }
        let has_just_changed =
            changed.is_some_and(|at| at.elapsed().is_ok_and(|since| since < MTIME_GRANULARITY));
        let (entries, read_error) = match local_folder(&self.config)? {
            Some(folder) => folder.scan()?,
            None => (Vec::new(), None),
        };
        let mut snapshots = Vec::new();
        let mut with_memory = Vec::new();
        for entry in entries.iter().rev() {
            let Some(meta) = &entry.meta else { continue };
            if meta.cluster != self.config.name() {
                continue;
            }
            if entry.has_memory {
                with_memory.push(SnapshotOrigin {
                    cluster_id: meta.cluster_id,
                    created_us: meta.created_us,
                });
            }
            snapshots.push(ListedSnapshot {
                name: entry.name.clone(),
                created_us: meta.created_us,
                file_bytes: entry.size_bytes,
                full: meta.is_full(),
                complete: entry.is_complete(),
                poisoned_blocks: entry.poisoned_blocks.unwrap_or(0),
            });
        }
        snapshots.truncate(MAX_LISTED);
        let listing = Listing {
            snapshots: snapshots.into(),
            with_memory: with_memory.into(),
            unreadable: read_error.map(|error| error.to_string()),
            read_at: Instant::now(),
            changed,
        };
        self.state.lock().listing = (!has_just_changed).then(|| listing.clone());
        Ok(listing)
    }

    /// Records when the cluster first started, which is encoded in the high bits of its ID.
    pub(crate) fn set_cluster_id(&self, cluster_id: u64) {
        let unix_us = (cluster_id >> CLUSTER_ID_RANDOM_BITS).cast_signed() * 1000;
        let cluster_start = &mut self.state.lock().cluster_start;
        *cluster_start = Some(ObservedTime::of(unix_us, *cluster_start));
    }

    /// Returns how up to date the snapshots are now. An unreadable folder counts as empty, since we
    /// couldn't restore from it.
    pub(crate) fn freshness(&self) -> Freshness {
        let snapshots = self.snapshots().unwrap_or_default();
        let newest = snapshots.iter().find(|snapshot| snapshot.complete).cloned();
        let mut state = self.state.lock();
        state.newest = newest
            .as_ref()
            .map(|snapshot| ObservedTime::of(snapshot.created_us, state.newest));
        let age = state.newest.and_then(ObservedTime::age);
        let certain = age
            .into_iter()
            .chain(state.cluster_start.and_then(ObservedTime::age))
            .min();
        let is_snapshot_in_future = age.is_none() && state.newest.is_some();
        let is_start_in_future = certain.is_none() && state.cluster_start.is_some();
        let has_future_timestamp = is_snapshot_in_future || is_start_in_future;
        let uptime = self.started.elapsed();
        let unsaved = match state.newest {
            Some(date) if age.is_none() => date.seen_at.elapsed(),
            _ => certain.unwrap_or(uptime),
        };
        Freshness {
            newest,
            age,
            unsaved,
            has_future_timestamp,
        }
    }

    /// Whether the next scheduled snapshot is later than a slow snapshot or a process restart could
    /// explain.
    pub(crate) fn is_overdue(
        &self,
        freshness: &Freshness,
        counts: &SnapshotCounts,
        is_advancing: bool,
    ) -> bool {
        let settings = self.config.snapshot();
        let Some(every) = settings.every else {
            return false;
        };
        let running = match counts.running_since {
            Some(began) if is_advancing => began.elapsed() + settings.time_limit,
            _ => Duration::ZERO,
        };
        let slowness = 2 * Duration::from_micros(counts.last_took_us) + running;
        freshness.unsaved > every + every.clamp(MIN_GRACE, MAX_GRACE) + slowness
    }
}

impl Freshness {
    /// Time until the next snapshot is due.
    pub(crate) fn due_in(&self, every: Duration) -> Duration {
        if self.has_future_timestamp {
            Duration::ZERO
        } else {
            every.saturating_sub(self.unsaved)
        }
    }
}

impl ObservedTime {
    /// Starts tracking the timestamp `unix_us`, or returns `known` unchanged if it already tracks
    /// the same timestamp.
    fn of(unix_us: i64, known: Option<ObservedTime>) -> ObservedTime {
        if let Some(known) = known
            && known.unix_us == unix_us
        {
            return known;
        }
        let age_us = Timestamp::now().as_microsecond().saturating_sub(unix_us);
        let age_then =
            (age_us > -CLOCK_SKEW_US).then(|| Duration::from_micros(age_us.max(0).cast_unsigned()));
        ObservedTime {
            unix_us,
            seen_at: Instant::now(),
            age_then,
        }
    }

    fn age(self) -> Option<Duration> {
        Some(self.age_then? + self.seen_at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use mcomp_config::Overrides;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// The state of an hourly schedule without snapshots, in a cluster that has begun this many
    /// minutes ago.
    fn after(minutes: i64, is_running: bool) -> (u64, bool) {
        let dir = tempfile::tempdir().unwrap();
        let text = "cluster = { name = 'a', k = 4096, n = 1 }\nsnapshot = { every = '1h' \
                    }\n[[server]]\naddress = '127.0.0.1:1'\nsnapshot = '127.0.0.1:2'";
        let schedule = Schedule::new(
            Config::parse(text, &dir.path().join("mcomp.cfg"), &Overrides::default()).unwrap(),
        );
        let began_ms = Timestamp::now().as_millisecond() - minutes * 60_000;
        schedule.set_cluster_id(began_ms.cast_unsigned() << CLUSTER_ID_RANDOM_BITS);
        let freshness = schedule.freshness();
        let counts = SnapshotCounts {
            running_since: is_running.then(Instant::now),
            ..SnapshotCounts::default()
        };
        (
            freshness.due_in(HOUR).as_secs().div_ceil(600) * 10,
            schedule.is_overdue(&freshness, &counts, is_running),
        )
    }

    #[test]
    fn a_date_in_the_future_has_no_age() {
        let now_us = Timestamp::now().as_microsecond();
        assert_eq!(
            ObservedTime::of(now_us + HOUR.as_micros() as i64, None).age(),
            None
        );
        assert!(ObservedTime::of(now_us - HOUR.as_micros() as i64, None).age() >= Some(HOUR));
    }

    #[test]
    fn the_first_snapshot_is_due_by_the_age_of_the_cluster() {
        assert_eq!(after(0, false), (60, false));
        assert_eq!(after(40, false), (20, false));
        assert_eq!(after(100, false), (0, false));
        assert_eq!(after(125, false), (0, true));
        assert_eq!(after(125, true), (0, false), "a snapshot is in progress");
        assert_eq!(after(-100_000, false), (0, false), "a clock was ahead");
    }
}
