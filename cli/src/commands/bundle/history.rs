//! Numbers the versions of a cluster's settings, so that `mcomp join` can tell an update from a
//! rollback without trusting any clock.
//!
//! The folder in which the operator runs `mcomp bundle` keeps a *history*: one fingerprint for each
//! version of the settings (mcomp.cfg and the secret) that went into a bundle. Every bundle carries
//! that history, and an installed mcomp.cfg records its own version in a comment. As with a
//! fast-forward in Git, a bundle is an update only if its history contains the installed version. A
//! counter alone wouldn't do: if the folder were restored from an old backup, a few edits would
//! make its outdated settings look newer than the installed ones.

use std::fmt;

use mcomp_config::Draft;
use mcomp_net::auth::Keyring;
use mcomp_wire::Role;

/// The file in the operator's folder that stores the history.
pub(crate) const HISTORY_FILE: &str = "mcomp.history";
/// The start of the comment that records the version of an installed mcomp.cfg.
const STAMP: &str = "# Installed by `mcomp join`. Settings version: ";

/// The fingerprints of all versions of the settings, oldest first. They only guard against
/// accidents, so a CRC is enough.
#[derive(Debug, Default)]
pub(crate) struct History(Vec<u32>);

/// One version of the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    /// The position in the history, counted from 1.
    pub(crate) number: usize,
    fingerprint: u32,
}

impl History {
    /// Parses the output of `Display`. Returns `None` if the text is damaged or has no version.
    pub(crate) fn parse(text: &str) -> Option<History> {
        let mut fingerprints = Vec::new();
        for word in text.split_whitespace() {
            fingerprints.push(u32::from_str_radix(word, 16).ok()?);
        }
        (!fingerprints.is_empty()).then_some(History(fingerprints))
    }

    /// Appends the fingerprint of this configuration and these keys as a new version. Returns
    /// false, and appends nothing, if they are the same as in the newest version.
    pub(super) fn record(&mut self, draft: &Draft, keyring: &Keyring) -> bool {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(draft.to_string().as_bytes());
        // The hash ends up in world-readable files, so we feed it only the keys' fingerprints and
        // never the secret keys themselves.
        for key in Role::ALL.iter().flat_map(|role| keyring.of(*role)) {
            hasher.update(key.fingerprint().as_bytes());
        }
        let fingerprint = hasher.finalize();
        if self.0.last() == Some(&fingerprint) {
            return false;
        }
        self.0.push(fingerprint);
        true
    }

    pub(crate) fn newest(&self) -> Version {
        Version {
            number: self.0.len(),
            fingerprint: *self.0.last().expect("a parsed history has a version"),
        }
    }

    pub(crate) fn contains(&self, version: Version) -> bool {
        let index = version.number.checked_sub(1);
        index.and_then(|index| self.0.get(index)) == Some(&version.fingerprint)
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<String> = self.0.iter().map(|crc| format!("{crc:08x}")).collect();
        writeln!(f, "{}", words.join(" "))
    }
}

impl Version {
    /// Returns the comment line that records this version in an installed mcomp.cfg. Because the
    /// version is stored in that file, one atomic rename installs the settings and their version
    /// together.
    pub(crate) fn stamp(self) -> String {
        format!("{STAMP}{} {:08x}\n", self.number, self.fingerprint)
    }

    /// Finds the version in the text of an mcomp.cfg. A file that was written by hand has none.
    pub(crate) fn of_installed(text: &str) -> Option<Version> {
        let stamp = text.lines().find_map(|line| line.strip_prefix(STAMP))?;
        let (number, fingerprint) = stamp.trim().split_once(' ')?;
        Some(Version {
            number: number.parse().ok()?,
            fingerprint: u32::from_str_radix(fingerprint, 16).ok()?,
        })
    }
}
