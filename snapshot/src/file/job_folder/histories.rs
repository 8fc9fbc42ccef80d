//! Random histories of jobs in one folder. They resume from its choice or from a named file, or
//! start empty. They take snapshots of all kinds, and the user deletes, renames and damages files.
//! Some jobs are killed between their last save and its pruning.
//!
//! The kinds, the choice, the ancestors and the retention are the product code, and files are
//! entries in a list. The oracle knows each snapshot's true predecessor.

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
}

/// A running job.
struct Job {
    /// What all of its snapshots have in their headers.
    meta: Meta,
    branch: u64,
    /// The snapshot that it has loaded or taken last.
    last: Option<usize>,
    named: Option<usize>,
}

struct World {
    rng: Rng,
    mutant: Option<Mutant>,
    keep: usize,
    /// Whether jobs always resume from the folder's choice, and the user touches nothing.
    is_tidy: bool,
    /// All snapshots that were ever taken. The index is a snapshot's number.
    truths: Vec<Truth>,
    folder: BTreeMap<usize, SnapshotEntry>,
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

impl World {
    fn entries(&self) -> Vec<SnapshotEntry> {
        self.folder.values().cloned().collect()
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
        let chosen = choose_for_resume(&entries).unwrap();
        let chosen = chosen.map(|(_, meta)| meta.number as usize);
        let mut numbers = self.folder.keys().copied();
        let newest = numbers.rfind(|number| self.truths[*number].kind != SnapshotKind::MidStep);
        ensure(chosen == newest, "resumes from the wrong file")?;
        Ok(chosen)
    }

    fn start(&mut self, id: u64) -> Verdict<Job> {
        let choice = self.choice()?;
        let mut job = Job {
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
            if self.mutant != Some(Mutant::OnlySavesPrune) {
                self.prune(last_saver(resumed, &self.entries()))?;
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
            self.save(&mut job, kind, kind)?;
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
        if expected == SnapshotKind::Finished {
            occasion = match self.mutant {
                Some(Mutant::FinishedIsOrdinary) => Occasion::Periodic,
                _ => Occasion::Finished,
            };
        }
        let kind = SnapshotKind::of_job(occasion, job.meta.work);
        self.save(&mut job, kind, expected)?;
        let is_killed = self.rng.bool();
        if is_killed {
            return Ok(());
        }
        self.prune(id)?;
        self.check_size()
    }

    fn save(&mut self, job: &mut Job, kind: SnapshotKind, true_kind: SnapshotKind) -> Verdict {
        let number = self.truths.len();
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
        self.choice()?;
        Ok(())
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
            let number = entry.meta.unwrap().number as usize;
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
    };
    for id in 1..=JOBS {
        world.run_job(id, takes_checkpoints)?;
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
    ] {
        let found = (0..HISTORIES).find_map(|seed| run(seed, Some(mutant)).err());
        assert_eq!(found, Some(expected), "{mutant:?}");
    }
}
