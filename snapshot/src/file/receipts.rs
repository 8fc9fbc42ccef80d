//! The file `.copies` in the snapshot folder: the record of verified copies, and of unfinished
//! uploads.
//!
//! ```text
//! s3://bucket/prefix https://s3.example.org
//! verified demo-20260102T030405.678Z-full-0123abcd.mcs 1767323045678000
//! upload demo-20260102T030505.678Z-full-4567cdef.mcs 2~kJ9x
//! ```
//!
//! The first line names the backup. The file is replaced as a whole. A lost record only makes the
//! snapshot process read the copies again, so a file that is damaged or names another backup counts
//! as empty. A backup in a folder also has a line such as `mount /mnt/backup`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::{Dir, FileError, SnapshotName};

/// Name of the file in the snapshot folder.
pub(crate) const RECEIPTS_FILE: &str = ".copies";

/// Limit for the file. It is enough for 100,000 snapshots.
const MAX_BYTES: u64 = 16 << 20;

/// The known state of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Receipts {
    /// Names of the snapshots whose copy was verified, with the time of their cut in microseconds
    /// since 1970.
    pub(crate) verified: BTreeMap<String, i64>,
    /// Names of the snapshots with an unfinished upload, with its id.
    pub(crate) uploads: BTreeMap<String, String>,
    /// Mount point of the file system that has the copies. None in an object store.
    pub(crate) mount: Option<PathBuf>,
}

impl Receipts {
    /// Reads the record about the backup `place`.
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
