//! Checks the boot-time clock and the wall clock. Lease and session expiry use the boot-time clock
//! (`CLOCK_BOOTTIME`). Snapshot names and the servers' incarnation numbers use the wall clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use indicatif::FormattedDuration;
use rustix::time::{DynamicClockId, clock_gettime_dynamic};

use super::environment::Environment;
use super::findings::{Finding, as_root};

const CLOCK: &str = "clock";

pub(super) fn check(environment: &Environment) -> Vec<Finding> {
    let now = SystemTime::now();
    let newest = newest_snapshot(environment).map(|(name, at)| (format!("snapshot {name}"), at));
    let program = built().map(|at| ("this program".to_owned(), at));
    vec![
        since_boot(),
        wall(
            now,
            newest.into_iter().chain(program).max_by_key(|(_, at)| *at),
        ),
    ]
}

fn since_boot() -> Finding {
    match clock_gettime_dynamic(DynamicClockId::Boottime) {
        Ok(time) => {
            let up = Duration::from_secs(u64::try_from(time.tv_sec).unwrap_or(0));
            Finding::ok(
                CLOCK,
                "boot-time clock",
                format!("the machine started {} ago", FormattedDuration(up)),
            )
        }
        Err(error) => {
            let fix =
                "allow clock_gettime(CLOCK_BOOTTIME) in the container or sandbox that this runs in";
            Finding::fail(
                CLOCK,
                "boot-time clock",
                format!("it cannot be read: {error}"),
                fix,
            )
        }
    }
}

/// Warns if the wall clock has evidently gone backwards. `latest` is the newest timestamp that we
/// know to be in the past, with a description of the file that it comes from.
fn wall(now: SystemTime, latest: Option<(String, SystemTime)>) -> Finding {
    let subject = "wall clock";
    match latest {
        Some((what, at)) if at > now => {
            let what = format!("it shows {}, but {what} is from {}", shown(now), shown(at));
            Finding::warn(CLOCK, subject, what, as_root("timedatectl set-ntp true"))
        }
        _ => Finding::ok(
            CLOCK,
            subject,
            format!("it shows {}, later than all files of mcomp", shown(now)),
        ),
    }
}

/// Returns the modification time of our own executable.
fn built() -> Option<SystemTime> {
    mcomp_launch::arguments::executable()
        .ok()?
        .metadata()
        .ok()?
        .modified()
        .ok()
}

/// Returns the name and creation time of this cluster's newest snapshot in the local snapshot
/// folder.
fn newest_snapshot(environment: &Environment) -> Option<(String, SystemTime)> {
    let (_, entries) = environment.snapshots.as_ref().ok()?;
    let dated = entries
        .iter()
        .filter_map(|entry| Some((&entry.name, entry.meta.as_ref()?)));
    let ours = dated.filter(|(_, meta)| meta.cluster == environment.config.name());
    let (name, meta) = ours.max_by_key(|(_, meta)| meta.number)?;
    Some((
        name.clone(),
        UNIX_EPOCH + Duration::from_micros(u64::try_from(meta.created_us).ok()?),
    ))
}

fn shown(time: SystemTime) -> String {
    match jiff::Timestamp::try_from(time) {
        Ok(timestamp) => timestamp.strftime("%Y-%m-%d %H:%M:%S UTC").to_string(),
        Err(_) => "an invalid time".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::findings::Level;
    use super::*;

    #[test]
    fn wall_clock_before_a_snapshot_warns() {
        let second = |count| UNIX_EPOCH + Duration::from_secs(count);
        let finding = wall(second(0), Some(("snapshot x".into(), second(60))));
        assert_eq!(finding.level, Level::Warn);
        assert_eq!(
            finding.what,
            "it shows 1970-01-01 00:00:00 UTC, but snapshot x is from 1970-01-01 00:01:00 UTC"
        );
        assert_eq!(
            wall(second(60), Some(("snapshot x".into(), second(60)))).level,
            Level::Ok
        );
        assert_eq!(wall(second(60), None).level, Level::Ok);
    }

    #[test]
    fn clocks_of_this_machine_are_right() {
        assert_eq!(since_boot().level, Level::Ok);
        assert!(built().is_some_and(|at| at <= SystemTime::now()));
    }
}
