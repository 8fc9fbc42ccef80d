//! The rules for the folder in which successive scratch clusters save a job: which snapshot the
//! next job resumes from, and which exit snapshots can be deleted.

use std::collections::HashSet;
use std::path::Path;

use uuid::Uuid;

use super::chain::authenticate;
use super::folder::remove_children_first;
use super::retention::has_standard_name;
use super::{Chain, FileError, FileKeys, Folder, Meta, SnapshotEntry, SnapshotFile, Unsigned};

/// Why we cannot tell which snapshot a job should resume from.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UncertainChoice {
    #[error(
        "{0}. It might be the newest snapshot: move it out of the folder, or name the file to \
         resume from"
    )]
    Unreadable(String),
    #[error(
        "{0} and {1} have the same number, so either might be the newest snapshot: move one out of \
         the folder, or name the file to resume from"
    )]
    Tied(String, String),
}

/// Chooses the snapshot to resume from, by the headers of a folder's files.
///
/// That is the newest one. But a program that takes its own snapshots is probably only consistent
/// between its steps, so if there is such a snapshot, we pass over the mid-step ones.
pub(crate) fn choose_for_resume(
    oldest_first: &[SnapshotEntry],
) -> Result<Option<(&Path, &Meta)>, UncertainChoice> {
    let mut candidates = Vec::new();
    for entry in oldest_first {
        let Some(meta) = &entry.meta else {
            return Err(UncertainChoice::Unreadable(
                match Chain::open(&entry.path) {
                    Err(error) => error.to_string(),
                    Ok(_) => format!("{} could not be read", entry.name),
                },
            ));
        };
        candidates.push((entry.path.as_path(), meta));
    }
    if candidates.iter().any(|(_, meta)| meta.exit.is_none()) {
        candidates.retain(|(_, meta)| !meta.is_mid_step());
    }
    let Some(&(path, chosen)) = candidates.last() else {
        return Ok(None);
    };
    // Numbers repeat if two jobs saved at the same time, or if files were copied between folders.
    let is_tied = |meta: &Meta| meta.number == chosen.number && meta.cut != chosen.cut;
    if let Some((other, _)) = candidates.iter().find(|(_, meta)| is_tied(meta)) {
        return Err(UncertainChoice::Tied(
            path.display().to_string(),
            other.display().to_string(),
        ));
    }
    Ok(Some((path, chosen)))
}

impl Folder {
    /// Deletes all but the newest `keep` exit snapshots, of whichever cluster. These also stay:
    ///
    /// - the one that a resume from this folder would choose, and the one whose cut is `spared`;
    /// - one that another snapshot builds on;
    /// - the newest one without poisoned blocks;
    /// - files that are broken, renamed, or not signed with `keys`. These don't count toward
    ///   `keep`.
    ///
    /// # Errors
    ///
    /// Fails, and deletes nothing, if a file cannot be read or the newest exit snapshot is damaged.
    /// Also fails if a file cannot be deleted.
    pub(crate) fn prune_exit_snapshots(
        &self,
        keep: usize,
        spared: Option<Uuid>,
        keys: Option<&FileKeys>,
    ) -> Result<(), FileError> {
        let (entries, read_error) = self.scan()?;
        if let Some(error) = read_error {
            return Err(error);
        }
        // The user has to pick a file by hand in this case, so all of them should still be there.
        let Ok(choice) = choose_for_resume(&entries) else {
            return Ok(());
        };
        let mut needed = HashSet::<Uuid>::from_iter(spared);
        needed.extend(choice.map(|(_, meta)| meta.cut));
        for meta in entries.iter().flat_map(|entry| &entry.meta) {
            needed.extend(meta.parent.map(|parent| parent.cut));
        }

        let mut newest_first = Vec::new();
        for entry in entries.iter().rev() {
            if let Some(meta) = entry.complete_meta()
                && meta.exit.is_some()
                && has_standard_name(entry)
            {
                let file = SnapshotFile::open_in(self.dir(), &entry.name)?;
                if authenticate(&file, keys, Unsigned::Reject).is_ok() {
                    newest_first.push((entry, meta.cut));
                }
            }
        }
        let unpoisoned = newest_first.iter().find(|(entry, _)| entry.is_unpoisoned());
        needed.extend(unpoisoned.map(|(_, cut)| *cut));

        let mut obsolete = Vec::new();
        for (entry, cut) in newest_first.iter().skip(keep.max(1)) {
            if !needed.contains(cut) {
                obsolete.push((*entry).clone());
            }
        }
        if obsolete.is_empty() {
            return Ok(());
        }
        let (newest, _) = newest_first[0];
        SnapshotFile::open_in(self.dir(), &newest.name)?.verify(&mut |_, _| {})?;
        remove_children_first(obsolete, |name| self.dir().remove(name))?;
        self.dir().sync()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use super::*;
    use crate::file::fixture::full;
    use crate::file::{
        BLOCK_BYTES, ExitKind, Parent, SNAPSHOT_KEY_NAME, SnapshotKey, SnapshotWriter,
    };

    /// A folder with one snapshot for each letter of `kinds`, oldest first: `p` for a program's,
    /// `m` for mid-step, `f` for finished, `t` for mid-step with a torn block, `u` for an unsigned
    /// mid-step one, and `i` for a program's that builds on the snapshot before it.
    struct JobFolder {
        folder: Folder,
        keys: FileKeys,
        paths: Vec<PathBuf>,
        _dir: tempfile::TempDir,
    }

    impl JobFolder {
        fn new(kinds: &str) -> JobFolder {
            let dir = tempfile::tempdir().unwrap();
            let key = SnapshotKey::load_or_create(&dir.path().join(SNAPSHOT_KEY_NAME)).unwrap();
            let keys = key.file_keys();
            let folder = Folder::open(dir.path()).unwrap();
            let mut paths = Vec::new();
            for (number, kind) in (1..).zip(kinds.chars()) {
                let mut meta = full(number, 8);
                meta.number = number.into();
                meta.is_scheduled = false;
                meta.exit = match kind {
                    'p' | 'i' => None,
                    'f' => Some(ExitKind::Finished),
                    _ => Some(ExitKind::MidStep),
                };
                if kind == 'i' {
                    let parent = full(number - 1, 8);
                    meta.parent = Some(Parent {
                        cut: parent.cut,
                        epoch: parent.cut_epoch,
                    });
                }
                let signing = (kind != 'u').then_some(&keys);
                let mut writer = SnapshotWriter::begin(folder.dir(), meta, signing, None).unwrap();
                if kind == 't' {
                    let block = 0..BLOCK_BYTES;
                    writer.poison(&[block]);
                }
                paths.push(writer.finish().unwrap().path);
            }
            JobFolder {
                folder,
                keys,
                paths,
                _dir: dir,
            }
        }

        /// Prunes the folder, and returns the indexes of the files that are left.
        fn prune(&self, keep: usize, spared: Option<Uuid>) -> Vec<usize> {
            let keys = Some(&self.keys);
            self.folder
                .prune_exit_snapshots(keep, spared, keys)
                .unwrap();
            let indexes = 0..self.paths.len();
            indexes.filter(|at| self.paths[*at].exists()).collect()
        }
    }

    #[test]
    fn a_resume_passes_over_mid_step_snapshots_only_beside_a_programs() {
        let cases = [
            ("fm", 1),
            ("mf", 1),
            ("pm", 0),
            ("pf", 1),
            ("pfm", 1),
            ("fpm", 1),
            ("mp", 1),
        ];
        for (kinds, expected) in cases {
            let job = JobFolder::new(kinds);
            let entries = job.folder.list().unwrap();
            let (path, _) = choose_for_resume(&entries).unwrap().unwrap();
            assert_eq!(path, job.paths[expected], "{kinds}");
        }
    }

    #[test]
    fn only_old_exit_snapshots_that_nothing_needs_are_deleted() {
        let cases: [(&str, &[usize]); 6] = [
            ("mfmf", &[2, 3]),
            ("pmpmmm", &[0, 2, 4, 5]),
            ("pffmmm", &[0, 2, 4, 5]),
            ("mimmm", &[0, 1, 3, 4]),
            ("mmttt", &[1, 3, 4]),
            ("ummmuu", &[0, 2, 3, 4, 5]),
        ];
        for (kinds, left) in cases {
            assert_eq!(JobFolder::new(kinds).prune(2, None), left, "{kinds}");
        }
        let spared = full(1, 8).cut;
        assert_eq!(JobFolder::new("mmm").prune(1, Some(spared)), [0, 2]);
    }

    #[test]
    fn a_renamed_file_stays_and_an_unreadable_one_stops_the_pruning() {
        let mut job = JobFolder::new("mmm");
        let renamed = job.paths[0].with_file_name("best.mcs");
        fs::rename(&job.paths[0], &renamed).unwrap();
        job.paths[0] = renamed;
        let garbage = job.paths[0].with_file_name("garbage.mcs");
        fs::write(&garbage, "not a snapshot").unwrap();
        assert_eq!(job.prune(1, None), [0, 1, 2]);
        fs::remove_file(garbage).unwrap();
        assert_eq!(job.prune(1, None), [0, 2]);
    }
}
