//! Generates and validates the names of snapshot files.
//!
//! A name such as `demo-20260102T030405.678Z-full-0123abcd.mcs` consists of the cluster name, the
//! snapshot's time in UTC, `full` or `incr`, and the first 8 hex digits of the snapshot's cut ID. A
//! cluster's files therefore sort by time, and need no quoting in a shell. The name is only a
//! convenience, since the header contains the same information.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

use crate::file::FileError;
use crate::file::error::FilePart;

/// The file name extension of snapshots.
pub(crate) const SUFFIX: &str = ".mcs";

/// Maximum length of a cluster name, in bytes.
pub const MAX_CLUSTER_BYTES: usize = 48;

/// The timestamp format in snapshot file names. It has a fixed length and contains no dashes, so
/// that a name can be split at its dashes from the right.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// A validated snapshot file name, which has this form:
///
/// ```text
/// <cluster>-<yyyymmddThhmmss.mmmZ>-<full|incr>-<8 hex digits>.mcs
/// ```
///
/// It is at most 87 bytes long and has no slash, NUL or leading dot, so it can safely be joined to
/// a folder path even if it came from a peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotName(String);

impl SnapshotName {
    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Generates the file name for a snapshot from its cluster name, creation time, kind and unique
    /// ID.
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
        // The text might come from an untrusted peer, so we truncate and escape it for the error
        // message.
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
    let Some(stem) = text.strip_suffix(SUFFIX) else {
        return false;
    };
    // Split from the right, because the cluster name can contain dashes.
    let parts: Vec<&str> = stem.rsplitn(4, '-').collect();
    let [cut, kind, time, cluster] = parts[..] else {
        return false;
    };
    is_cut(cut) && matches!(kind, "full" | "incr") && is_time(time) && is_cluster(cluster)
}

/// Whether `name` is a valid cluster name. The character set is restricted because the name becomes
/// part of the file names of snapshots and shared memory segments.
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
