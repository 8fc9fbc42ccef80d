//! The name of a snapshot file, and its validation.
//!
//! An example is `demo-20260102T030405.678Z-full-0123abcd.mcs`: the cluster, the UTC time of the
//! cut, `full` or `incr`, and the first 8 hexadecimal digits of the cut id. Names of one cluster
//! sort by time, and need no quoting. The name is only a label, because the header contains the
//! same facts.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

use crate::file::FileError;
use crate::file::error::FilePart;

/// Suffix of every snapshot file.
pub(crate) const SUFFIX: &str = ".mcs";

/// Maximum length of a cluster's name in bytes.
pub const MAX_CLUSTER_BYTES: usize = 48;

/// Format of the time. Its length is fixed, so that a name can be split from the right.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// A valid name of a snapshot file, which is never a path.
///
/// - It has the form `<cluster>-<yyyymmddThhmmss.mmmZ>-<full|incr>-<8 hex digits>.mcs`, and at most
///   87 bytes.
/// - So it has no slash, no NUL and no leading dot, and can safely be joined to a folder.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotName(String);

impl SnapshotName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name of the file with these facts.
    pub(crate) fn of(
        cluster: &str,
        created: jiff::Timestamp,
        is_full: bool,
        cut: Uuid,
    ) -> SnapshotName {
        let kind = if is_full { "full" } else { "incr" };
        let time = created.strftime(TIME_FORMAT);
        SnapshotName(format!(
            "{cluster}-{time}-{kind}-{}{SUFFIX}",
            &cut.simple().to_string()[..8]
        ))
    }
}

impl FromStr for SnapshotName {
    type Err = FileError;

    fn from_str(text: &str) -> Result<SnapshotName, FileError> {
        if is_name(text) {
            return Ok(SnapshotName(text.to_owned()));
        }
        // The text may come from a peer, so it is escaped and truncated.
        let shown: String = text.chars().take(96).collect();
        let why = format!(
            "{shown:?} is not <cluster>-<yyyymmddThhmmss.mmmZ>-<full|incr>-<8 hex digits>{SUFFIX}"
        );
        Err(FileError::Rejected {
            part: FilePart::Name,
            why,
        })
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn is_name(text: &str) -> bool {
    // Split from the right, because the cluster's name may contain dashes.
    let Some(stem) = text.strip_suffix(SUFFIX) else {
        return false;
    };
    let parts: Vec<&str> = stem.rsplitn(4, '-').collect();
    let [cut, kind, time, cluster] = parts[..] else {
        return false;
    };
    is_cut(cut) && matches!(kind, "full" | "incr") && is_time(time) && is_cluster(cluster)
}

/// Whether a cluster can have this name. It is a part of the names of files and segments.
pub(crate) fn is_cluster(name: &str) -> bool {
    let plain = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let bytes = name.as_bytes();
    bytes.len() <= MAX_CLUSTER_BYTES
        && bytes.first().is_some_and(plain)
        && bytes.iter().all(|b| plain(b) || matches!(b, b'-' | b'_'))
}

fn is_cut(text: &str) -> bool {
    text.len() == 8 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_time(text: &str) -> bool {
    const SHAPE: &[u8; 20] = b"00000000T000000.000Z";
    text.len() == SHAPE.len()
        && text.bytes().zip(SHAPE).all(|(b, s)| {
            if *s == b'0' {
                b.is_ascii_digit()
            } else {
                b == *s
            }
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_name_may_contain_dashes() {
        for good in [
            "demo-20260102T030405.678Z-full-0123abcd.mcs",
            "a-b--c-20260102T030405.678Z-incr-ffffffff.mcs",
        ] {
            assert_eq!(good.parse::<SnapshotName>().unwrap().as_str(), good);
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        let long = format!("{}-20260102T030405.678Z-full-0123abcd.mcs", "x".repeat(49));
        for bad in [
            "",
            "demo.mcs",
            "-20260102T030405.678Z-full-0123abcd.mcs",
            ".demo-20260102T030405.678Z-full-0123abcd.mcs",
            "../demo-20260102T030405.678Z-full-0123abcd.mcs",
            "a/b-20260102T030405.678Z-full-0123abcd.mcs",
            "de\0mo-20260102T030405.678Z-full-0123abcd.mcs",
            "demo-20260102T030405.678Z-half-0123abcd.mcs",
            "demo-20260102T030405.678Z-full-0123ABCD.mcs",
            "demo-20260102T030405.678Z-full-0123abc.mcs",
            "demo-2026010ßT03040.678Z-full-0123abcd.mcs",
            "demo-20260102T030405.678Z-full-0123abcd.mcs.tmp",
            long.as_str(),
        ] {
            assert!(bad.parse::<SnapshotName>().is_err(), "{bad:?} was accepted");
        }
    }
}
