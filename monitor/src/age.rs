//! Formats durations for people.

use std::time::Duration;

/// Formats a duration in whole seconds, minutes, hours or days, rounding down. The web page's
/// JavaScript uses the same thresholds.
pub(crate) fn rounded(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..100 => format!("{seconds} s"),
        seconds @ 100..6000 => format!("{} min", seconds / 60),
        seconds @ 6000..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
