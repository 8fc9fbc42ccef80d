//! Random histories of jobs in one folder. They resume from its choice or from a named file, or
//! start empty. They take snapshots of all kinds, and the user deletes, renames and damages files.
//! Some jobs are killed between their last save and its pruning. Others lose their controller, and
//! their nodes save at any later time, even during another run's save. Still others survive the
//! start of later runs, as where locks don't cross machines, and some of those runs only look.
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
use crate::file::{FilePart, Lineage, Parent, SnapshotKind, SnapshotState};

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
    RecordIsIgnored,
    StaleSavePrunes,
    SupersededSaveNeverPrunes,
    SupersededSavePrunesAll,
    LookSavesAfterJob,
    LookTakesEarlySaveForExit,
    BlankLooksLikeWork,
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
    timing: Timing,
    /// Whether it comes from a look at an empty folder.
    is_blank: bool,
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
    is_periodic: bool,
    is_blank: bool,
}

/// A job that has lost its controller.
struct Orphan {
    job: Job,
    true_kind: SnapshotKind,
}

/// A late save that has looked at the folder, but hasn't published its file.
struct LateSave {
    orphan: Orphan,
    kind: SnapshotKind,
    timing: Timing,
    began_at: usize,
    true_timing: Timing,
}

/// What a resume from the folder does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    Load(Option<usize>),
    /// It refuses, and the user then names this file.
    Diverged(usize),
}

struct World {
    rng: Rng,
    mutant: Option<Mutant>,
    keep: usize,
    /// Whether jobs always resume from the folder's choice, and the user touches nothing.
    is_tidy: bool,
    /// Whether a run can start while an earlier one is going on.
    lacks_locks: bool,
    /// The run that `.mcomp.run` names.
    record: Option<u64>,
    /// All snapshots that were ever taken. The index is a snapshot's number, except that a late
    /// file shares its number with one that was saved at the same time.
    truths: Vec<Truth>,
    folder: BTreeMap<usize, SnapshotEntry>,
    orphans: Vec<Orphan>,
    /// The jobs that go on although later ones have started.
    survivors: Vec<Job>,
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

    /// Whether the manual says that a resume passes over this late or superseded file.
    fn is_stale(&self, number: usize) -> bool {
        let truth = &self.truths[number];
        if truth.timing == Timing::Superseded {
            let mut regular = self.candidates(false);
            let work = regular.find(|other| !self.truths[*other].is_blank);
            return work.is_some_and(|work| !self.descends(number, work));
        }
        if truth.timing == Timing::InTime {
            return false;
        }
        let since = self.folder.range(truth.began_at..).map(|(other, _)| *other);
        let mut since = since.filter(|other| !self.is_superseded(*other));
        let has_successor = since.clone().any(|other| self.descends(other, number));
        since.any(|other| self.truths[other].run != truth.run && (other < number || !has_successor))
    }

    fn is_superseded(&self, number: usize) -> bool {
        self.truths[number].timing == Timing::Superseded
    }

    /// Returns the superseded files that a resume can choose, or the other ones, newest first.
    fn candidates(&self, are_superseded: bool) -> impl Iterator<Item = usize> {
        self.folder.keys().rev().copied().filter(move |number| {
            self.is_superseded(*number) == are_superseded
                && self.truths[*number].kind != SnapshotKind::MidStep
                && !self.is_stale(*number)
        })
    }

    fn descends(&self, new: usize, old: usize) -> bool {
        self.lineage(Some(new)).skip(1).any(|other| other == old)
    }

    fn meta(&self, number: usize) -> &Meta {
        self.folder[&number].meta.as_ref().unwrap()
    }

    fn meta_mut(&mut self, number: usize) -> &mut Meta {
        self.folder.get_mut(&number).unwrap().meta.as_mut().unwrap()
    }

    /// Returns `from` and all of its true ancestors.
    fn lineage(&self, from: Option<usize>) -> impl Iterator<Item = usize> {
        std::iter::successors(from, |number| self.truths[*number].predecessor)
    }

    fn is_untidy(&mut self, one_in: u32) -> bool {
        !self.is_tidy && self.rng.u32(..one_in) == 0
    }

    fn choice(&self) -> Verdict<Choice> {
        let superseded = Vec::from_iter(self.candidates(true));
        let expected = match superseded.split_first() {
            None => Choice::Load(self.candidates(false).next()),
            Some((&newest, older)) if older.iter().all(|old| self.descends(newest, *old)) => {
                Choice::Load(Some(newest))
            }
            Some((&newest, _)) => Choice::Diverged(newest),
        };
        let is_right = match choose_for_resume(&self.entries()) {
            Ok(chosen) => expected == Choice::Load(chosen.map(|(_, meta)| number_of(meta))),
            Err(_) => matches!(expected, Choice::Diverged(_)),
        };
        ensure(is_right, "resumes from the wrong file")?;
        Ok(expected)
    }

    /// Starts a run. A look always passes the folder to `resume`.
    fn start(&mut self, id: u64, is_look: bool) -> Verdict<Job> {
        let before = self.choice()?;
        let (choice, named) = match before {
            Choice::Load(choice) => (choice, None),
            Choice::Diverged(number) => (Some(number), Some(number)),
        };
        self.record = Some(id);
        let newest_known = self.folder.keys().next_back().copied();
        let mut job = Job {
            newest_at_start: newest_known.map(|number| self.meta(number).cut),
            newest_known,
            meta: full(1, 8),
            branch: id,
            last: choice,
            named,
            is_periodic: self.rng.u32(..3) == 0,
            is_blank: is_look && choice.is_none(),
        };
        job.meta.cluster = format!("run-{id}");
        job.meta.cluster_id = id;
        job.meta.work = Work {
            branch: id,
            has_checkpoint: false,
        };
        for server in &mut job.meta.servers {
            server.segment = Uuid::from_u128(id.into());
        }
        if !is_look && self.is_untidy(6) {
            job.named = self.rng.choice(self.folder.keys().copied());
            job.last = job.named;
        } else if !is_look && self.is_untidy(6) {
            job.named = None;
            job.last = None;
            self.record = None;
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
            ensure(self.choice()? == before, "deletes saved work")?;
            self.check_size()?;
        }
        Ok(job)
    }

    fn run_job(&mut self, id: u64, takes_checkpoints: bool) -> Verdict {
        let mut job = self.start(id, false)?;
        let is_periodic = job.is_periodic;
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
        if self.lacks_locks && self.rng.u32(..3) == 0 {
            self.survivors.push(job);
            return Ok(());
        }
        let mut occasion = Occasion::Interrupted {
            is_preemptible: false,
            is_always_valid: is_periodic,
        };
        let expected = match self.rng.u32(..8) {
            // The job has lost a machine.
            0 => return Ok(()),
            1 => SnapshotKind::Finished,
            _ => self.kind_at_interruption(&job),
        };
        if expected != SnapshotKind::Finished && self.is_untidy(4) {
            self.orphans.push(Orphan {
                job,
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

    /// Resumes from the folder, and finishes without a change while the survivors go on.
    fn look(&mut self, id: u64) -> Verdict {
        if matches!(self.choice()?, Choice::Diverged(_)) {
            return Ok(());
        }
        let mut job = self.start(id, true)?;
        let loaded = job.last.map(|number| self.meta(number).position());
        self.run_survivors()?;
        let before = self.choice()?;
        let has_job_saved = before != Choice::Load(job.last);
        // An incremental file is no reason to save either.
        let mut entries = self.entries();
        for meta in entries.iter_mut().flat_map(|entry| &mut entry.meta) {
            meta.parent = Some(Parent {
                cut: Uuid::nil(),
                epoch: 0,
            });
        }
        let is_saved = loaded
            .is_some_and(|loaded| substitute_for(&job.meta.cluster, &loaded, &entries).is_some());
        let is_early_save = job.last.is_some_and(|number| {
            let Truth { kind, run, .. } = self.truths[number];
            let is_running = self.survivors.iter().any(|job| job.meta.cluster_id == run);
            kind == SnapshotKind::Interrupted && is_running
        });
        let saves_anyway = match self.mutant {
            Some(Mutant::LookSavesAfterJob) => has_job_saved,
            Some(Mutant::LookTakesEarlySaveForExit) => is_early_save,
            _ => false,
        };
        if !is_saved || saves_anyway {
            self.save(&mut job, SnapshotKind::Finished, SnapshotKind::Finished);
        }
        let has_nothing_to_undo = before == Choice::Load(None);
        ensure(
            self.choice()? == before || has_nothing_to_undo,
            "a look undoes work",
        )
    }

    /// Lets some survivors save, by the rules of the master.
    fn run_survivors(&mut self) -> Verdict {
        for mut job in std::mem::take(&mut self.survivors) {
            let kind = match self.rng.u32(..9) {
                0 => SnapshotKind::Finished,
                keep @ 1..=2 => SnapshotKind::Rotating(NonZeroU32::new(keep).unwrap()),
                3..=5 if job.is_periodic => SnapshotKind::Scheduled,
                6 => {
                    let true_kind = self.kind_at_interruption(&job);
                    self.orphans.push(Orphan { job, true_kind });
                    continue;
                }
                // The job handles SIGTERM, and goes on after the early save.
                7 => self.kind_at_interruption(&job),
                _ => {
                    self.survivors.push(job);
                    continue;
                }
            };
            self.save_as_survivor(&mut job, kind)?;
            if kind != SnapshotKind::Finished {
                self.survivors.push(job);
            }
        }
        Ok(())
    }

    fn save_as_survivor(&mut self, job: &mut Job, kind: SnapshotKind) -> Verdict {
        let id = job.meta.cluster_id;
        let number = self.truths.len();
        self.save(job, kind, kind);
        if self.record.is_none_or(|run| run == id) {
            return self.prune(id);
        }
        self.truths[number].timing = Timing::Superseded;
        if self.mutant != Some(Mutant::RecordIsIgnored) {
            self.meta_mut(number).timing = Timing::Superseded;
        }
        let choice = self.choice()?;
        let prunes = match self.mutant {
            Some(Mutant::StaleSavePrunes) => true,
            Some(Mutant::SupersededSaveNeverPrunes) => false,
            _ => !is_stale(self.meta(number), &self.entries()),
        };
        let is_own = |world: &World, other: usize| {
            world.truths[other].run == id && world.is_superseded(other)
        };
        let mut others = Vec::from_iter(self.folder.keys().copied());
        others.retain(|other| !is_own(self, *other));
        if self.mutant == Some(Mutant::SupersededSavePrunesAll) {
            self.meta_mut(number).timing = Timing::InTime;
        }
        if prunes {
            self.prune(id)?;
        }
        self.meta_mut(number).timing = Timing::Superseded;
        let has_others = others.iter().all(|other| self.folder.contains_key(other));
        ensure(has_others && self.choice()? == choice, "deletes saved work")?;
        let mut own = self.folder.keys().filter(|other| is_own(self, **other));
        let has_garbage = self.is_tidy && own.any(|other| self.is_replaced(*other));
        let is_chosen = choice == Choice::Load(Some(number));
        ensure(!has_garbage || !is_chosen, "fills the disk")
    }

    fn kind_at_interruption(&self, job: &Job) -> SnapshotKind {
        let mut lineage = self.lineage(job.last);
        let has_checkpoint = lineage.any(|number| self.truths[number].kind.is_checkpoint());
        if has_checkpoint && !job.is_periodic {
            SnapshotKind::MidStep
        } else {
            SnapshotKind::Interrupted
        }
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
            is_always_valid: job.is_periodic,
            newest_at_start,
        };
        let has_folder = self.record == Some(job.meta.cluster_id);
        let timing = match self.mutant {
            Some(Mutant::LateIsUnmarked) => Timing::InTime,
            Some(Mutant::LateSaveIgnoresFolder) => Timing::Late,
            _ if has_folder => Timing::Late,
            _ => timing_of(occasion, job.meta.cluster_id, &self.entries()),
        };
        let newest = self.folder.keys().next_back().copied();
        // If the file that the run knew is gone, it can't tell an older file from a new one.
        let is_ours = |number: &usize| self.truths[*number].run == job.meta.cluster_id;
        let mut ours = self.folder.keys().copied().filter(is_ours);
        let true_timing = match newest.cmp(&job.newest_known) {
            _ if has_folder => Timing::Late,
            _ if ours.any(|number| self.is_superseded(number)) => Timing::Superseded,
            Ordering::Less if timing == Timing::Superseded => timing,
            Ordering::Less | Ordering::Equal => Timing::Late,
            Ordering::Greater => Timing::Superseded,
        };
        Some(LateSave {
            kind: SnapshotKind::of_job(occasion, job.meta.work),
            orphan,
            timing,
            began_at: self.truths.len(),
            true_timing,
        })
    }

    fn publish(&mut self, late: LateSave) -> Verdict {
        let mut job = late.orphan.job;
        let number = self.truths.len();
        self.save(&mut job, late.kind, late.orphan.true_kind);
        self.truths[number].timing = late.true_timing;
        self.truths[number].began_at = late.began_at;
        let meta = self.meta_mut(number);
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
            timing: Timing::InTime,
            is_blank: job.is_blank,
            began_at: number,
        };
        let has_data = !job.is_blank || self.mutant == Some(Mutant::BlankLooksLikeWork);
        let entry = SnapshotEntry {
            name: meta.name().to_string(),
            path: number.to_string().into(),
            meta: Some(meta),
            size_bytes: 1,
            state: SnapshotState::Complete,
            allocations: Some(has_data.into()),
            has_memory: has_data,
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
        // Only a run that holds the folder can delete what a superseded one has replaced.
        let is_strict = self.is_tidy && !self.lacks_locks;
        let has_garbage = is_strict && self.folder.keys().any(|number| self.is_replaced(*number));
        ensure(!has_garbage, "fills the disk")
    }

    /// Whether the manual's table allows deleting a snapshot.
    fn is_replaced(&self, number: usize) -> bool {
        let old = &self.truths[number];
        let mut later = Vec::new();
        for (other, _) in self.folder.range(number + 1..) {
            let new = &self.truths[*other];
            let is_successor = match (old.kind, new.kind) {
                (_, SnapshotKind::MidStep) if self.is_superseded(*other) => false,
                (SnapshotKind::MidStep, SnapshotKind::MidStep) => new.branch == old.branch,
                (SnapshotKind::MidStep, _) | (_, SnapshotKind::MidStep) => false,
                _ => self.descends(*other, number) && self.can_replace(*other),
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

    /// A stale file replaces nothing, unless a run that holds the folder has continued from it.
    fn can_replace(&self, number: usize) -> bool {
        let mut later = self.folder.range(number + 1..).map(|(other, _)| *other);
        let continues = |other| !self.is_superseded(other) && self.descends(other, number);
        !self.is_stale(number) || (self.is_superseded(number) && later.any(continues))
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
        lacks_locks: rng.bool(),
        record: None,
        rng,
        mutant,
        truths: Vec::new(),
        folder: BTreeMap::new(),
        orphans: Vec::new(),
        survivors: Vec::new(),
    };
    for id in 1..=JOBS {
        if world.lacks_locks && world.rng.bool() {
            world.look(id)?;
        } else {
            world.run_job(id, takes_checkpoints)?;
        }
        world.run_survivors()?;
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
        (Mutant::RecordIsIgnored, "resumes from the wrong file"),
        (Mutant::StaleSavePrunes, "deletes saved work"),
        (Mutant::SupersededSaveNeverPrunes, "fills the disk"),
        (Mutant::SupersededSavePrunesAll, "deletes saved work"),
        (Mutant::LookSavesAfterJob, "a look undoes work"),
        (Mutant::LookTakesEarlySaveForExit, "a look undoes work"),
        (Mutant::BlankLooksLikeWork, "resumes from the wrong file"),
    ] {
        // Some mutants need a rare history.
        let is_found = (0..10 * HISTORIES).any(|seed| run(seed, Some(mutant)) == Err(expected));
        assert!(is_found, "{mutant:?}");
    }
}
