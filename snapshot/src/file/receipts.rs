//! Persists the state of the backup in the file `.copies` in the snapshot folder. It records which
//! snapshots have a verified copy, and which multipart uploads are unfinished.
//!
//! ```text
//! s3://bucket/prefix https://s3.example.org
//! verified demo-20260102T030405.678Z-full-0123abcd.mcs 1767323045678000
//! upload demo-20260102T030505.678Z-full-4567cdef.mcs 2~kJ9x
//! ```
//!
//! The first line identifies the backup. If the backup is a folder, there is also a line such as
//! `mount /mnt/backup`.
//!
//! We always replace the file atomically. Losing it only makes the snapshot process verify the
//! copies again, so we treat it as empty if it is damaged or refers to a different backup.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::{Dir, FileError, SnapshotName};

/// Name of the file in the snapshot folder that records the state of the backup.
pub(crate) const RECEIPTS_FILE: &str = ".copies";

/// We read at most this many bytes of the `.copies` file, which is enough for 100,000 snapshots.
const MAX_BYTES: u64 = 16 << 20;

/// A snapshot process's persistent record of what it has copied to the backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Receipts {
    /// The snapshots whose backup copy has been verified. Maps the file name to the snapshot's
    /// creation time, in microseconds since the Unix epoch.
    pub(crate) verified: BTreeMap<String, i64>,
    /// The unfinished multipart uploads to an object store. Maps the snapshot's file name to the
    /// upload ID.
    pub(crate) uploads: BTreeMap<String, String>,
    /// Mount point of the file system that contains the backup, so that we notice if it gets
    /// unmounted. `None` for an object store.
    pub(crate) mount: Option<PathBuf>,
}

impl Receipts {
    /// Loads the record from the snapshot folder `dir`. The result is empty if the file is damaged,
    /// or describes a backup location other than `place`.
    pub(crate) fn load(dir: &Dir, place: &str) -> Result<Receipts, FileError> {
        let bytes = dir.read_bytes(RECEIPTS_FILE, MAX_BYTES)?;
        Ok(str::from_utf8(&bytes)
            .ok()
            .and_then(|text| Receipts::parse(text, place))
            .unwrap_or_default())
    }

    pub(crate) fn save(&self, dir: &Dir, place: &str) -> Result<(), FileError> {
        let mut text = format!("{place}\n");
        text.extend(
            self.verified
                .iter()
                .map(|(name, created_us)| format!("verified {name} {created_us}\n")),
        );
        text.extend(
            self.uploads
                .iter()
                .map(|(name, id)| format!("upload {name} {id}\n")),
        );
        text.extend(
            self.mount
                .iter()
                .map(|mount| format!("mount {}\n", mount.display())),
        );
        dir.write_bytes(RECEIPTS_FILE, text.as_bytes())
    }

    fn parse(text: &str, place: &str) -> Option<Receipts> {
        let mut receipts = Receipts::default();
        for line in text.strip_prefix(place)?.strip_prefix('\n')?.lines() {
            let (kind, rest) = line.split_once(' ')?;
            if kind == "mount" {
                receipts.mount = Some(rest.into());
                continue;
            }
            let (name, value) = rest.split_once(' ')?;
            let name = name.parse::<SnapshotName>().ok()?.to_string();
            match kind {
                "verified" => {
                    receipts.verified.insert(name, value.parse().ok()?);
                }
                "upload" => {
                    receipts.uploads.insert(name, value.to_owned());
                }
                _ => return None,
            }
        }
        Some(receipts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipts_count_only_for_their_backup() {
        let folder = tempfile::tempdir().unwrap();
        let dir = Dir::open(folder.path()).unwrap();
        let name = "demo-20260102T030405.678Z-full-0123abcd.mcs".to_owned();
        let verified = [(name.clone(), 7)].into();
        let uploads = [(name, "an id".to_owned())].into();
        let receipts = Receipts {
            verified,
            uploads,
            mount: Some("/mnt/a disk".into()),
        };
        receipts.save(&dir, "/mnt/backup").unwrap();
        assert_eq!(Receipts::load(&dir, "/mnt/backup").unwrap(), receipts);
        assert_eq!(
            Receipts::load(&dir, "/mnt/back").unwrap(),
            Receipts::default()
        );
    }
}
