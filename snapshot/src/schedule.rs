//! The age of the newest snapshot, and the times at which the next one is due and overdue.
//!
//! Promises
//! - The age comes from the files in the folder. So it survives a restart, and a removed file does
//!   not count.
//! - A cluster cannot have unsaved writes from before its first start, whose time is a part of its
//!   id. So the first snapshot is due one interval after that start, however often the processes
//!   restart.
//! - The wall clock is read once for each date. Afterwards the age grows with the monotonic clock.
//!   A date in the future proves nothing, so it makes the next snapshot due at once.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;
use mcomp_config::Config;
use mcomp_wire::control::{CLUSTER_ID_RANDOM_BITS, ListedSnapshot};
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::master::newest_snapshots;
use crate::stats::SnapshotCounts;

/// Time for which the list of an unchanged folder is used. A file may be damaged without a change
/// of its folder.
const LIST_MAX_AGE: Duration = Duration::from_secs(10);
/// Time in which two changes of a folder may get the same date.
const MTIME_GRANULARITY: Duration = Duration::from_millis(50);
/// Difference between the clocks of two machines that is no fault, in microseconds.
const CLOCK_SKEW_US: i64 = 1_000_000;
/// Bounds of the delay that a scheduled snapshot may have. Between them, it is one interval.
const MIN_GRACE: Duration = Duration::from_secs(5);
const MAX_GRACE: Duration = Duration::from_secs(3600);

/// The snapshots of this process's folder, and their age.
#[derive(Debug)]
pub(crate) struct Schedule {
    config: Config,
    started: Instant,
    /// Taken alone, and never held while the folder is read.
    state: Mutex<ScheduleState>,
}

#[derive(Debug, Default)]
struct ScheduleState {
    listing: Option<Listing>,
    /// The newest complete snapshot.
    newest: Option<ObservedTime>,
    /// The first start of the cluster.
    cluster_start: Option<ObservedTime>,
}

#[derive(Clone, Debug)]
struct Listing {
    snapshots: Arc<[ListedSnapshot]>,
    /// Error of a file that cannot be read.
    unreadable: Option<String>,
    read_at: Instant,
    /// Time of the last change of the folder.
    changed: Option<SystemTime>,
}

/// A date, with the age that it had when it was first seen.
#[derive(Clone, Copy, Debug)]
struct ObservedTime {
    unix_us: i64,
    seen_at: Instant,
    /// `None` for a date in the future.
    age_then: Option<Duration>,
}

/// The state of the schedule at one instant.
#[derive(Clone, Debug)]
pub(crate) struct Freshness {
    /// The newest complete snapshot in the folder.
    pub(crate) newest: Option<ListedSnapshot>,
    /// Its age, unless its date is in the future.
    pub(crate) age: Option<Duration>,
    /// The time whose writes may be in no snapshot.
    pub(crate) unsaved: Duration,
    /// Whether a wrong clock hides a part of that time.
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

    /// The newest snapshots in the folder, the newest first.
    pub(crate) fn snapshots(&self) -> Result<Arc<[ListedSnapshot]>, SnapshotError> {
        Ok(self.listing()?.snapshots)
    }

    /// Error of a file in the folder that cannot be read. Such a file stops the removal of old
    /// snapshots.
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
        let (snapshots, unread) = newest_snapshots(&self.config)?;
        let unreadable = unread.map(|error| error.to_string());
        let listing = Listing {
            snapshots: snapshots.into(),
            unreadable,
            read_at: Instant::now(),
            changed,
        };
        self.state.lock().listing = (!has_just_changed).then(|| listing.clone());
        Ok(listing)
    }

    /// Records the id of the cluster, as a server has named it.
    pub(crate) fn set_cluster_id(&self, cluster_id: u64) {
        let unix_us = (cluster_id >> CLUSTER_ID_RANDOM_BITS).cast_signed() * 1000;
        let cluster_start = &mut self.state.lock().cluster_start;
        *cluster_start = Some(ObservedTime::of(unix_us, *cluster_start));
    }

    /// The present state. A folder that cannot be read has no snapshot to rely on.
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

    /// Whether a scheduled snapshot is missing for longer than a slow one or a restart can explain.
    pub(crate) fn is_overdue(&self, freshness: &Freshness, counts: &SnapshotCounts) -> bool {
        let settings = self.config.snapshot();
        let Some(every) = settings.every else {
            return false;
        };
        let running = if counts.is_running {
            settings.time_limit
        } else {
            Duration::ZERO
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
    /// `known` if it has this time, and otherwise a date that is seen now.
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
            is_running,
            ..SnapshotCounts::default()
        };
        (
            freshness.due_in(HOUR).as_secs().div_ceil(600) * 10,
            schedule.is_overdue(&freshness, &counts),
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
