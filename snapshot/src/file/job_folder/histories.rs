//! Random histories of jobs in one folder. They resume from its choice or from a named file, or
//! start empty. They take snapshots of all kinds, and the user deletes, renames and damages files.
//! Some jobs are killed between their last save and its pruning. Others lose their controller, and
//! their nodes save at any later time, even during another run's save.
//!
//! The kinds, the choice, the ancestors and the retention are the product code, and files are
//! entries in a list. The oracle knows each snapshot's true predecessor.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::num::NonZeroU32;

use fastrand::Rng;
use mcomp_test_support::scale::scaled;
use mcomp_wire::control::Occasion;
use mcomp_wire::lineage::Work;
use uuid::Uuid;

use super::*;
use crate::file::fixture::full;
use crate::file::{FilePart, Lineage, SnapshotKind, SnapshotState};

const HISTORIES: u64 = 300;
const JOBS: u64 = 40;

/// A wrong version of the product. Each one changes what the rules are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    EmptyStartDescendsFromNewest,
    NamedResumeContinuesBranch,
    CheckpointIsNotInherited,
    FinishedIsOrdinary,
    OnlyRecentAncestors,
    PruneWithoutVerifying,
    OnlySavesPrune,
    LateIsUnmarked,
    LateSaveIgnoresFolder,
    LateSaveForgetsStart,
    LateSavePrunes,
    ResumePrunesForStale,
}

/// What the oracle knows about a snapshot.
struct Truth {
    predecessor: Option<usize>,
    /// The file that its job has resumed from by name.
    named: Option<usize>,
    kind: SnapshotKind,
    branch: u64,
    is_poisoned: bool,
    is_damaged: bool,
    is_renamed: bool,
    run: u64,
    /// For a late save, whether it had seen that another run has saved since its own run last did.
    is_superseded: Option<bool>,
    /// For a late save, the number of snapshots that had been published when it began.
    began_at: usize,
}

/// A running job.
struct Job {
    /// What all of its snapshots have in their headers.
    meta: Meta,
    branch: u64,
    /// The snapshot that it has loaded or taken last.
    last: Option<usize>,
    named: Option<usize>,
    newest_at_start: Option<Uuid>,
    /// The folder's newest snapshot at the job's start, or the job's own last one.
    newest_known: Option<usize>,
}

/// A job that has lost its controller.
struct Orphan {
    job: Job,
    is_periodic: bool,
    true_kind: SnapshotKind,
}

/// A late save that has looked at the folder, but hasn't published its file.
struct LateSave {
    orphan: Orphan,
    kind: SnapshotKind,
    timing: Timing,
    began_at: usize,
    is_superseded: bool,
}

struct World {
    rng: Rng,
    mutant: Option<Mutant>,
    keep: usize,
    /// Whether jobs always resume from the folder's choice, and the user touches nothing.
    is_tidy: bool,
    /// All snapshots that were ever taken. The index is a snapshot's number, except that a late
    /// file shares its number with one that was saved at the same time.
    truths: Vec<Truth>,
    folder: BTreeMap<usize, SnapshotEntry>,
    orphans: Vec<Orphan>,
}

// The error only names the guarantee that is broken.
// ast-grep-ignore: string-error
type Verdict<T = ()> = Result<T, &'static str>;

fn ensure(condition: bool, violation: &'static str) -> Verdict {
    if condition { Ok(()) } else { Err(violation) }
}

fn is_automatic(kind: SnapshotKind) -> bool {
    !kind.is_checkpoint() && kind != SnapshotKind::MidStep
}

fn number_of(meta: &Meta) -> usize {
    meta.cut_epoch as usize
}

impl World {
    fn entries(&self) -> Vec<SnapshotEntry> {
        self.folder.values().cloned().collect()
    }

    /// Whether the manual says that a resume passes over this late file.
    fn is_stale(&self, number: usize) -> bool {
        let late = &self.truths[number];
        let Some(is_superseded) = late.is_superseded else {
            return false;
        };
        let since = self.folder.range(late.began_at..).map(|(other, _)| *other);
        let mut since = since.filter(|other| self.truths[*other].is_superseded != Some(true));
        let has_successor = since
            .clone()
            .any(|other| self.lineage(Some(other)).skip(1).any(|old| old == number));
        is_superseded
            || since.any(|other| {
                self.truths[other].run != late.run && (other < number || !has_successor)
            })
    }

    fn meta(&self, number: usize) -> &Meta {
        self.folder[&number].meta.as_ref().unwrap()
    }

    /// Returns `from` and all of its true ancestors.
    fn lineage(&self, from: Option<usize>) -> impl Iterator<Item = usize> {
        std::iter::successors(from, |number| self.truths[*number].predecessor)
    }

    fn is_untidy(&mut self, one_in: u32) -> bool {
        !self.is_tidy && self.rng.u32(..one_in) == 0
    }

    fn choice(&self) -> Verdict<Option<usize>> {
        let entries = self.entries();
        let chosen = choose_for_resume(&entries).map_err(|_| "resumes from the wrong file")?;
        let chosen = chosen.map(|(_, meta)| number_of(meta));
        let mut numbers = self.folder.keys().copied();
        let newest = numbers.rfind(|number| {
            self.truths[*number].kind != SnapshotKind::MidStep && !self.is_stale(*number)
        });
        ensure(chosen == newest, "resumes from the wrong file")?;
        Ok(chosen)
    }

    fn start(&mut self, id: u64) -> Verdict<Job> {
        let choice = self.choice()?;
        let newest_known = self.folder.keys().next_back().copied();
        let mut job = Job {
            newest_at_start: newest_known.map(|number| self.meta(number).cut),
            newest_known,
            meta: full(1, 8),
            branch: id,
            last: choice,
            named: None,
        };
        job.meta.cluster_id = id;
        job.meta.work = Work {
            branch: id,
            has_checkpoint: false,
        };
        for server in &mut job.meta.servers {
            server.segment = Uuid::from_u128(id.into());
        }
        if self.is_untidy(6) {
            job.named = self.rng.choice(self.folder.keys().copied());
            job.last = job.named;
        } else if self.is_untidy(6) {
            job.last = None;
        }
        let Some(number) = job.last else {
            if self.mutant == Some(Mutant::EmptyStartDescendsFromNewest) {
                job.meta
                    .lineage
                    .ancestors
                    .extend(choice.map(|number| self.meta(number).position()));
            }
            return Ok(job);
        };
        let resumed = self.meta(number);
        if job.named.is_none() {
            job.branch = self.truths[number].branch;
        }
        if job.named.is_none() || self.mutant == Some(Mutant::NamedResumeContinuesBranch) {
            job.meta.work.branch = resumed.work.branch;
        }
        job.meta.work.has_checkpoint =
            resumed.work.has_checkpoint && self.mutant != Some(Mutant::CheckpointIsNotInherited);
        job.meta.lineage.ancestors = match self.mutant {
            Some(Mutant::OnlyRecentAncestors) => resumed.ancestors_after_restore(),
            _ => ancestors_after_resume(resumed, &self.entries()),
        };
        // A damaged file fails to load, so its resume never gets to prune.
        if job.named.is_none() && !self.truths[number].is_damaged {
            let saver = match (self.mutant, last_saver(resumed, &self.entries())) {
                (Some(Mutant::OnlySavesPrune), _) => None,
                (Some(Mutant::ResumePrunesForStale), None) => Some(resumed.cluster_id),
                (_, saver) => saver,
            };
            if let Some(saver) = saver {
                self.prune(saver)?;
            }
            ensure(self.choice()? == choice, "deletes saved work")?;
            self.check_size()?;
        }
        Ok(job)
    }

    fn run_job(&mut self, id: u64, takes_checkpoints: bool) -> Verdict {
        let mut job = self.start(id)?;
        let is_periodic = self.rng.u32(..3) == 0;
        for _ in 0..self.rng.u32(..3) {
            let kind = match self.rng.u32(..8) {
                0 if takes_checkpoints => SnapshotKind::Checkpoint,
                keep @ 1..=2 if takes_checkpoints => {
                    SnapshotKind::Rotating(NonZeroU32::new(keep).unwrap())
                }
                _ if is_periodic => SnapshotKind::Scheduled,
                _ => continue,
            };
            self.save_beside_orphans(&mut job, kind, kind)?;
            self.prune(id)?;
            self.check_size()?;
        }
        let has_checkpoint = self
            .lineage(job.last)
            .any(|number| self.truths[number].kind.is_checkpoint());
        let mut occasion = Occasion::Interrupted {
            is_preemptible: false,
            is_always_valid: is_periodic,
        };
        let expected = match self.rng.u32(..8) {
            // The job has lost a machine.
            0 => return Ok(()),
            1 => SnapshotKind::Finished,
            _ if has_checkpoint && !is_periodic => SnapshotKind::MidStep,
            _ => SnapshotKind::Interrupted,
        };
        if expected != SnapshotKind::Finished && self.is_untidy(4) {
            self.orphans.push(Orphan {
                job,
                is_periodic,
                true_kind: expected,
            });
            return Ok(());
        }
        if expected == SnapshotKind::Finished {
            occasion = match self.mutant {
                Some(Mutant::FinishedIsOrdinary) => Occasion::Periodic,
                _ => Occasion::Finished,
            };
        }
        let kind = SnapshotKind::of_job(occasion, job.meta.work);
        self.save_beside_orphans(&mut job, kind, expected)?;
        let is_killed = self.rng.bool();
        if is_killed {
            return Ok(());
        }
        self.prune(id)?;
        self.check_size()
    }

    /// Lets an orphan save before the job does, or at the same time, or not yet.
    fn save_beside_orphans(
        &mut self,
        job: &mut Job,
        kind: SnapshotKind,
        true_kind: SnapshotKind,
    ) -> Verdict {
        self.maybe_save_late()?;
        let concurrent = self.maybe_begin_late_save();
        self.save(job, kind, true_kind);
        match concurrent {
            Some(late) => self.publish(late),
            None => self.choice().map(drop),
        }
    }

    fn maybe_save_late(&mut self) -> Verdict {
        match self.maybe_begin_late_save() {
            Some(late) => self.publish(late),
            None => Ok(()),
        }
    }

    fn maybe_begin_late_save(&mut self) -> Option<LateSave> {
        if self.orphans.is_empty() || self.rng.u32(..3) > 0 {
            return None;
        }
        let index = self.rng.usize(..self.orphans.len());
        let orphan = self.orphans.swap_remove(index);
        let job = &orphan.job;
        let mut newest_at_start = job.newest_at_start;
        if self.mutant == Some(Mutant::LateSaveForgetsStart) {
            newest_at_start = None;
        }
        let occasion = Occasion::Orphaned {
            is_always_valid: orphan.is_periodic,
            newest_at_start,
        };
        let timing = match self.mutant {
            Some(Mutant::LateIsUnmarked) => Timing::InTime,
            Some(Mutant::LateSaveIgnoresFolder) => Timing::Late,
            _ => timing_of(occasion, job.meta.cluster_id, &self.entries()),
        };
        let newest = self.folder.keys().next_back().copied();
        // If the file that the run knew is gone, it can't tell an older file from a new one.
        let is_superseded = match newest.cmp(&job.newest_known) {
            Ordering::Less => timing == Timing::Superseded,
            order => order == Ordering::Greater,
        };
        Some(LateSave {
            kind: SnapshotKind::of_job(occasion, job.meta.work),
            orphan,
            timing,
            began_at: self.truths.len(),
            is_superseded,
        })
    }

    fn publish(&mut self, late: LateSave) -> Verdict {
        let mut job = late.orphan.job;
        let number = self.truths.len();
        self.save(&mut job, late.kind, late.orphan.true_kind);
        self.truths[number].is_superseded = Some(late.is_superseded);
        self.truths[number].began_at = late.began_at;
        let entry = self.folder.get_mut(&number).unwrap();
        let meta = entry.meta.as_mut().unwrap();
        meta.timing = late.timing;
        meta.number = late.began_at as u64;
        if self.mutant == Some(Mutant::LateSavePrunes) {
            self.prune(job.meta.cluster_id)?;
        }
        self.choice()?;
        let is_lost = self.is_stale(number) && late.kind != SnapshotKind::MidStep;
        let entries = self.entries();
        let is_named = newest_stale(&entries) == Some(&self.folder[&number].path);
        ensure(is_lost == is_named, "hides saved work")
    }

    fn save(&mut self, job: &mut Job, kind: SnapshotKind, true_kind: SnapshotKind) {
        let number = self.truths.len();
        job.newest_known = Some(number);
        job.meta.work.has_checkpoint |= kind.is_checkpoint();
        let meta = Meta {
            cut: Uuid::from_u128((number as u128 + 1) << 96),
            cut_epoch: number as u64,
            number: number as u64,
            kind,
            lineage: Lineage {
                log_index: number as u64,
                ..job.meta.lineage.clone()
            },
            ..job.meta.clone()
        };
        let truth = Truth {
            predecessor: job.last.replace(number),
            named: job.named,
            kind: true_kind,
            branch: job.branch,
            is_poisoned: self.is_untidy(8),
            is_damaged: self.is_untidy(12),
            is_renamed: false,
            run: job.meta.cluster_id,
            is_superseded: None,
            began_at: number,
        };
        let entry = SnapshotEntry {
            name: meta.name().to_string(),
            path: number.to_string().into(),
            meta: Some(meta),
            size_bytes: 1,
            state: SnapshotState::Complete,
            allocations: Some(1),
            has_memory: true,
            poisoned_blocks: Some(truth.is_poisoned.into()),
        };
        self.truths.push(truth);
        self.folder.insert(number, entry);
    }

    fn prune(&mut self, cluster_id: u64) -> Verdict {
        let rules = Retention::scheduled(self.keep, Some(cluster_id));
        let verify = |name: &str| {
            let (number, _) = self
                .folder
                .iter()
                .find(|(_, entry)| entry.name == name)
                .unwrap();
            if self.truths[*number].is_damaged && self.mutant != Some(Mutant::PruneWithoutVerifying)
            {
                return Err(FileError::Rejected {
                    part: FilePart::File,
                    why: "damaged".into(),
                });
            }
            Ok(())
        };
        let obsolete = rules.choose_obsolete(&mut self.entries(), verify).unwrap();
        // A successor counts even if it is deleted in the same round, so we start with the oldest.
        for entry in obsolete.into_iter().rev() {
            let number = number_of(&entry.meta.unwrap());
            ensure(self.is_replaced(number), "deletes saved work")?;
            self.folder.remove(&number);
        }
        Ok(())
    }

    fn check_size(&self) -> Verdict {
        let has_garbage =
            self.is_tidy && self.folder.keys().any(|number| self.is_replaced(*number));
        ensure(!has_garbage, "fills the disk")
    }

    /// Whether the manual's table allows deleting a snapshot.
    fn is_replaced(&self, number: usize) -> bool {
        let old = &self.truths[number];
        let mut later = Vec::new();
        for (other, _) in self.folder.range(number + 1..) {
            let new = &self.truths[*other];
            let is_successor = match (old.kind, new.kind) {
                _ if new.kind != SnapshotKind::MidStep && self.is_stale(*other) => false,
                _ if new.is_superseded == Some(true) => false,
                (SnapshotKind::MidStep, SnapshotKind::MidStep) => new.branch == old.branch,
                (SnapshotKind::MidStep, _) | (_, SnapshotKind::MidStep) => false,
                _ => self
                    .lineage(Some(*other))
                    .any(|ancestor| ancestor == number),
            };
            later.extend(is_successor.then_some(new));
        }
        let has_intact = |is_wanted: &dyn Fn(&Truth) -> bool| {
            later.iter().any(|new| is_wanted(new) && !new.is_damaged)
        };
        let count = |is_wanted: fn(SnapshotKind) -> bool| {
            later.iter().filter(|new| is_wanted(new.kind)).count()
        };
        let has_enough = match old.kind {
            SnapshotKind::Checkpoint => false,
            SnapshotKind::Rotating(keep) => {
                count(|kind| matches!(kind, SnapshotKind::Rotating(_))) >= keep.get() as usize
            }
            SnapshotKind::MidStep => later.len() >= self.keep,
            _ => count(is_automatic) >= self.keep,
        };
        let mut present = self.folder.keys().map(|other| &self.truths[*other]);
        let was_named = present.any(|other| other.named == Some(number) && !other.is_damaged);
        has_enough
            && !was_named
            && !old.is_renamed
            && has_intact(&|new| old.is_poisoned || !new.is_poisoned)
            && has_intact(&|new| old.kind != SnapshotKind::Finished || new.kind == old.kind)
    }

    fn meddle(&mut self) {
        let Some(number) = self.rng.choice(self.folder.keys().copied()) else {
            return;
        };
        if self.is_untidy(8) {
            self.folder.remove(&number);
        } else if self.is_untidy(12) {
            self.folder.get_mut(&number).unwrap().name = format!("best-{number}.mcs");
            self.truths[number].is_renamed = true;
        }
    }
}

fn run(seed: u64, mutant: Option<Mutant>) -> Verdict {
    let mut rng = Rng::with_seed(seed);
    let takes_checkpoints = rng.bool();
    let mut world = World {
        keep: [1, 2, 3, 12][rng.usize(..4)],
        is_tidy: rng.u32(..3) == 0,
        rng,
        mutant,
        truths: Vec::new(),
        folder: BTreeMap::new(),
        orphans: Vec::new(),
    };
    for id in 1..=JOBS {
        world.run_job(id, takes_checkpoints)?;
        world.maybe_save_late()?;
        world.meddle();
    }
    Ok(())
}

#[test]
fn a_folder_loses_only_what_is_replaced_and_stays_small() {
    for seed in 0..scaled(HISTORIES) {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn each_mutant_is_detected() {
    for (mutant, expected) in [
        (Mutant::EmptyStartDescendsFromNewest, "deletes saved work"),
        (Mutant::NamedResumeContinuesBranch, "deletes saved work"),
        (
            Mutant::CheckpointIsNotInherited,
            "resumes from the wrong file",
        ),
        (Mutant::FinishedIsOrdinary, "deletes saved work"),
        (Mutant::OnlyRecentAncestors, "fills the disk"),
        (Mutant::PruneWithoutVerifying, "deletes saved work"),
        (Mutant::OnlySavesPrune, "fills the disk"),
        (Mutant::LateIsUnmarked, "resumes from the wrong file"),
        (Mutant::LateSaveIgnoresFolder, "resumes from the wrong file"),
        (Mutant::LateSaveForgetsStart, "resumes from the wrong file"),
        (Mutant::LateSavePrunes, "deletes saved work"),
        (Mutant::ResumePrunesForStale, "deletes saved work"),
    ] {
        let found = (0..HISTORIES).find_map(|seed| run(seed, Some(mutant)).err());
        assert_eq!(found, Some(expected), "{mutant:?}");
    }
}
