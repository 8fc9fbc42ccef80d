//! Chooses the newest snapshot, given the listings of all snapshot folders and the backup. This is
//! pure logic: it does no I/O and reads no clock.
//!
//! For example, suppose the master made snapshot A, and a standby process made B while the master
//! was down. Both were copied to the backup. After a power failure, the standby's disk is gone and
//! the object store is still starting up:
//!
//! 1. The store doesn't reply. Its [listing has failed](Place::listing_error), so we choose
//!    nothing.
//! 2. The store lists only A. The cluster's metadata has a record of B, so we choose A but flag the
//!    choice as [uncertain](Choice::uncertainty), and [`ConfirmationTimer`] holds it back.
//! 3. The store lists B too. We verify B and choose it with certainty.
//!
//! # Rules
//!
//! - Snapshots are ordered by their position in their cluster's metadata log.
//! - A restore discards the snapshots that it passes over. Until the cluster makes another one, we
//!   choose the restored snapshot or nothing.
//! - A snapshot is usable if every file in its chain has an intact copy somewhere. Poisoned
//!   blocks don't disqualify it.
//! - We fall back to an older snapshot only if the newer one is damaged or missing. Any other error
//!   fails the choice, unless the operator has asked us to skip unavailable files.
//! - Skipping never leads to an empty snapshot. A cluster that was set up after a disaster has only
//!   empty snapshots of its own, and the real ones are in the location that we couldn't read.
//! - A snapshot without an allocation table would erase all names, so we leave the choice to an
//!   operator if there are any.
//! - If all of this cluster's snapshots are empty, we consider those of an earlier cluster with the
//!   same name. The first such restore must be started by an operator.
//! - If both clusters have saved data, and ours doesn't descend from the earlier one, an operator
//!   has to name the file. Ours might hold just the few writes since an unnoticed loss of
//!   everything. The automatic restore merely continues our own cluster, so it needn't ask.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mcomp_wire::lineage::{Position, SnapshotRecords};
use uuid::Uuid;

use crate::file::{FileError, MAX_CHAIN_FILES, Meta, SnapshotEntry};

/// How long we must keep choosing the same snapshot before we restore it, if a newer one might
/// exist. An object store that is starting up, or a disk that is being mounted, can briefly hide
/// files without reporting an error.
pub(crate) const CONFIRMATION_TIME: Duration = Duration::from_secs(60);

/// The result of listing one snapshot folder or the backup.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// The name to use in messages.
    pub(crate) name: String,
    /// The snapshot files found there, except those of unrelated clusters with other names.
    pub(crate) listing: Vec<SnapshotEntry>,
    /// The error message, if the listing failed or is incomplete.
    pub(crate) listing_error: Option<String>,
    /// Whether the listing might temporarily omit files without reporting an error.
    pub(crate) may_omit: bool,
    /// Whether this location might hold an intact copy of a file that currently appears damaged
    /// everywhere.
    pub(crate) may_hide_good_copy: bool,
}

/// Who requested a restore. This determines how cautious we are in choosing the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestoreTrigger {
    /// The master, after detecting lost memory.
    Automatic,
    /// An operator. We may pick a snapshot from an earlier cluster with the same name.
    Operator,
    /// An operator who also allowed us to skip unreadable locations and files.
    SkipUnavailable,
}

/// Everything we know about a cluster's snapshots, as input for choosing the newest one.
#[derive(Clone, Debug)]
pub(crate) struct Survey {
    pub(crate) cluster_id: u64,
    /// What the cluster's metadata remembers about its snapshots and restores.
    pub(crate) records: SnapshotRecords,
    /// Whether the cluster's metadata has allocations now.
    pub(crate) has_allocations: bool,
    /// The listings, in order of preference. Each file is read from the first location that has a
    /// valid copy.
    pub(crate) places: Vec<Place>,
    pub(crate) trigger: RestoreTrigger,
}

/// The chosen snapshot.
#[derive(Debug)]
pub(crate) struct Choice<F> {
    /// The verified files of the snapshot's chain, newest first.
    pub(crate) files: Vec<F>,
    pub(crate) meta: Meta,
    /// Whether the snapshot contains only zeros.
    pub(crate) is_empty: bool,
    /// The names of newer snapshots that we skipped because they are damaged or missing.
    pub(crate) passed_over: Vec<String>,
    /// If set, explains why a newer usable snapshot might still exist.
    pub(crate) uncertainty: Option<String>,
}

/// Why no snapshot was chosen.
#[derive(Debug)]
pub(crate) enum NoChoice {
    /// A snapshot folder or the backup could not be listed completely.
    ListingFailed,
    /// A file that we may need can't be used, for example because of an I/O error. We can't skip
    /// it, since it isn't known to be damaged.
    File(FileError),
    /// All snapshots are damaged or discarded, or there are none.
    Nothing,
    /// The newest available snapshot is empty, and the real data is probably in a snapshot that we
    /// have skipped or can't see.
    OnlyEmpty(Box<Meta>),
    /// Only an earlier cluster with the same name has non-empty snapshots. We won't restore those
    /// automatically until an operator has restored one of them.
    Predecessor,
    /// Both this cluster and an earlier one that it doesn't descend from have saved data. Holds the
    /// newest snapshot of each.
    Rivals { own: PathBuf, earlier: PathBuf },
    /// The newest snapshot has no allocation table, so restoring it would erase all names. `older`
    /// is the newest snapshot that has allocations.
    NoTable {
        newest: PathBuf,
        older: Option<PathBuf>,
    },
    /// Several unrelated earlier clusters have snapshots under this name. Holds the newest snapshot
    /// of each.
    Ambiguous(Vec<SnapshotEntry>),
}

impl Survey {
    /// Chooses the newest snapshot whose files are all intact. `verify` receives an index into
    /// `places` and an entry listed there, and must open that file and check every byte.
    pub(crate) fn choose<F>(
        &self,
        verify: impl FnMut(usize, &SnapshotEntry) -> Result<F, FileError>,
    ) -> Result<Choice<F>, NoChoice> {
        let has_failed_listing = self
            .places
            .iter()
            .any(|place| place.listing_error.is_some());
        if self.trigger != RestoreTrigger::SkipUnavailable && has_failed_listing {
            return Err(NoChoice::ListingFailed);
        }
        let choice = self.choose_listed(verify)?;
        let has_skipped = has_failed_listing || !choice.passed_over.is_empty();
        let might_miss_memory = self.trigger == RestoreTrigger::SkipUnavailable && has_skipped;
        if choice.is_empty && might_miss_memory {
            return Err(NoChoice::OnlyEmpty(Box::new(choice.meta)));
        }
        Ok(choice)
    }

    /// Returns this cluster's newest snapshot, if a restore has discarded it.
    pub(crate) fn discarded(&self) -> Option<&SnapshotEntry> {
        let own = self.newest_first(|meta| meta.belongs_to(self.cluster_id));
        let &(entry, meta) = own.first()?;
        (!self.is_since_restore(meta) && self.restores_since(meta).is_none()).then_some(entry)
    }

    /// Returns the names of damaged snapshot files that have no intact copy, and that might have
    /// been a better choice than `choice`, although we can't tell for sure.
    ///
    /// A file without a readable header could be newer, unless the cluster's metadata tells us
    /// which snapshot is the newest. If the chosen snapshot is empty, any damaged file could hold
    /// the real data.
    pub(crate) fn unranked<F>(&self, choice: &Choice<F>) -> BTreeSet<&str> {
        let is_newest_known = self.records.recovery_point().is_some()
            && self.related_clusters().contains(&choice.meta.cluster_id);
        let mut names = BTreeSet::new();
        for (_, entry) in self.entries() {
            let could_be_newer = entry.meta.is_none() && !is_newest_known;
            if !entry.is_complete() && (could_be_newer || choice.is_empty) {
                names.insert(entry.name.as_str());
            }
        }
        for (_, entry) in self.entries().filter(|(_, entry)| entry.is_complete()) {
            names.remove(entry.name.as_str());
        }
        names
    }

    /// Predicts which snapshot we would choose with `--skip-unavailable`, which skips unreachable
    /// locations and the file `unreadable`. We don't verify any file here, so the real choice could
    /// be an older snapshot if this one turns out to be damaged.
    pub(crate) fn fallback(&self, unreadable: Option<&Path>) -> Option<Choice<()>> {
        let mut survey = self.clone();
        survey.trigger = RestoreTrigger::SkipUnavailable;
        for place in &mut survey.places {
            place
                .listing
                .retain(|entry| Some(entry.path.as_path()) != unreadable);
        }
        survey.choose(|_, _| Ok(())).ok()
    }

    fn choose_listed<F>(
        &self,
        verify: impl FnMut(usize, &SnapshotEntry) -> Result<F, FileError>,
    ) -> Result<Choice<F>, NoChoice> {
        let mut copies = Copies {
            survey: self,
            verify,
            valid: HashMap::new(),
        };
        let history = self.history();
        let recorded = self.records.recovery_point();
        if history.is_empty() && recorded.is_none() {
            return self.choose_of_predecessor(&mut copies);
        }
        let own = self.choose_among(&history, recorded, &mut copies)?;

        let related = self.related_clusters();
        let is_related = |meta: &Meta| related.contains(&meta.cluster_id);
        let Some(earlier) = self.newest_with_memory(|meta| !is_related(meta)) else {
            return Ok(own);
        };
        let Some(with_memory) = self.newest_with_memory(is_related) else {
            // That is typical after rebuilding a cluster on new machines following a disaster.
            let mut choice = self.choose_of_predecessor(&mut copies)?;
            choice.passed_over.extend(own.passed_over);
            choice.uncertainty = own.uncertainty.or(choice.uncertainty);
            return Ok(choice);
        };
        if self.trigger == RestoreTrigger::Automatic || !own.meta.belongs_to(self.cluster_id) {
            return Ok(own);
        }
        let chosen = self.newest_with_memory(|meta| meta.cut == own.meta.cut);
        Err(NoChoice::Rivals {
            own: chosen.unwrap_or(with_memory).path.clone(),
            earlier: earlier.path.clone(),
        })
    }

    /// Returns the snapshots that lost memory can come back from, the best one first. Those since
    /// the last restore precede the restored one, which precedes the ones that it descends from.
    fn history(&self) -> Vec<(&SnapshotEntry, &Meta)> {
        let mut history = self.newest_first(|meta| self.is_since_restore(meta));
        if history.is_empty() && self.records.newest_since_restore().is_none() {
            return self.newest_first(|meta| self.records.restored() == Some(meta.position()));
        }
        let mut earlier = self.newest_first(|meta| {
            !self.is_since_restore(meta) && self.restores_since(meta).is_some()
        });
        earlier.sort_by_key(|(_, meta)| self.restores_since(meta));
        history.extend(earlier);
        history
    }

    /// Whether this cluster has made the snapshot, and has not been restored since.
    fn is_since_restore(&self, meta: &Meta) -> bool {
        meta.belongs_to(self.cluster_id) && meta.lineage.timeline >= self.records.timeline
    }

    /// Returns the number of restores that lead from an earlier timeline's snapshot to the current
    /// memory, or `None` if the memory doesn't descend from that snapshot.
    fn restores_since(&self, meta: &Meta) -> Option<usize> {
        let mut ancestors = self.records.ancestors.iter();
        Some(ancestors.position(|ancestor| ancestor.includes(&meta.position()))? + 1)
    }

    /// Returns the IDs of this cluster and of those whose data it has inherited through restores.
    /// They include 0, which stands for an unknown ID.
    fn related_clusters(&self) -> BTreeSet<u64> {
        let mut related = BTreeSet::new();
        let mut pending = vec![0, self.cluster_id];
        pending.extend(self.records.ancestors.iter().map(|at| at.cluster_id));
        while let Some(id) = pending.pop() {
            if !related.insert(id) {
                continue;
            }
            for (_, meta) in self.snapshots().filter(|(_, meta)| meta.cluster_id == id) {
                pending.extend(meta.lineage.ancestors.iter().map(|at| at.cluster_id));
            }
        }
        related
    }

    /// Returns the newest non-empty snapshot among the wanted ones. Log positions only order the
    /// snapshots of one cluster, so we take the youngest cluster, whose ID is the highest.
    fn newest_with_memory(&self, is_wanted: impl Fn(&Meta) -> bool) -> Option<&SnapshotEntry> {
        let snapshots = self.newest_first(is_wanted).into_iter();
        let with_memory = snapshots.filter(|(entry, _)| entry.has_memory);
        let (entry, _) = with_memory.min_by_key(|(_, meta)| std::cmp::Reverse(meta.cluster_id))?;
        Some(entry)
    }

    /// Returns the given cluster's newest complete snapshot that has no poisoned blocks.
    pub(crate) fn newest_unpoisoned(&self, cluster_id: u64) -> Option<&SnapshotEntry> {
        let mut snapshots = self
            .newest_first(|meta| meta.belongs_to(cluster_id))
            .into_iter();
        snapshots.find_map(|(entry, _)| entry.is_unpoisoned().then_some(entry))
    }

    /// Whether a different cluster with the same name has a non-empty snapshot.
    pub(crate) fn has_other_cluster(&self) -> bool {
        self.snapshots()
            .any(|(entry, meta)| entry.has_memory && !meta.belongs_to(self.cluster_id))
    }

    /// Finds the ID of the earlier cluster that this one replaces. The candidates are other
    /// clusters with non-empty snapshots, except those whose data was restored into another
    /// candidate. Fails unless exactly one remains.
    fn predecessor(&self) -> Result<u64, NoChoice> {
        let mut newest = BTreeMap::new();
        for (entry, meta) in self.newest_first(|meta| !meta.belongs_to(self.cluster_id)) {
            if entry.has_memory {
                newest.entry(meta.cluster_id).or_insert((entry, meta));
            }
        }
        let is_continued = |older: &Meta| {
            newest
                .values()
                .any(|(_, meta)| *meta != older && meta.descends_from(older))
        };
        let last: Vec<_> = newest
            .values()
            .filter(|(_, meta)| !is_continued(meta))
            .collect();
        match last[..] {
            [] => Err(NoChoice::Nothing),
            [(_, meta)] => Ok(meta.cluster_id),
            _ => Err(NoChoice::Ambiguous(
                last.iter().map(|(entry, _)| (*entry).clone()).collect(),
            )),
        }
    }

    fn choose_of_predecessor<F>(
        &self,
        copies: &mut Copies<'_, F, impl FnMut(usize, &SnapshotEntry) -> Result<F, FileError>>,
    ) -> Result<Choice<F>, NoChoice> {
        let predecessor = self.predecessor()?;
        let snapshots = self.newest_first(|meta| meta.cluster_id == predecessor);
        if self.trigger == RestoreTrigger::Automatic {
            return Err(NoChoice::Predecessor);
        }
        self.choose_among(&snapshots, None, copies)
    }

    /// Chooses the first snapshot in `newest_first` whose files are all intact. `recorded` is the
    /// position of the newest snapshot according to the cluster's metadata.
    fn choose_among<F>(
        &self,
        newest_first: &[(&SnapshotEntry, &Meta)],
        recorded: Option<Position>,
        copies: &mut Copies<'_, F, impl FnMut(usize, &SnapshotEntry) -> Result<F, FileError>>,
    ) -> Result<Choice<F>, NoChoice> {
        let mut passed_over = Vec::new();
        for (index, &(entry, meta)) in newest_first.iter().enumerate() {
            let Some(files) = copies.chain_of(meta.cut).map_err(NoChoice::File)? else {
                passed_over.push(entry.name.clone());
                continue;
            };
            self.check_table(entry, meta, &newest_first[index..])?;
            let missed = self.records.newest_since_restore().filter(|made| {
                let is_later =
                    !self.is_since_restore(meta) || made.position.is_after(&meta.position());
                recorded == Some(made.position) && is_later
            });
            passed_over.extend(missed.map(|missed| missed.name.clone()));
            passed_over.sort();
            passed_over.dedup();
            let uncertainty = self.uncertainty(&passed_over, recorded.is_some());
            return Ok(Choice {
                files,
                meta: meta.clone(),
                is_empty: self.is_empty(meta.cut),
                passed_over,
                uncertainty,
            });
        }
        Err(NoChoice::Nothing)
    }

    /// Fails if the snapshot `meta` has no allocation table although there are allocations to lose,
    /// either in the metadata or in one of the `older` snapshots. We do accept the snapshot if an
    /// operator has already restored it by name.
    fn check_table(
        &self,
        entry: &SnapshotEntry,
        meta: &Meta,
        older: &[(&SnapshotEntry, &Meta)],
    ) -> Result<(), NoChoice> {
        // A damaged copy is listed without its table, so we look at all copies.
        let has_table = self
            .snapshots()
            .any(|(copy, other)| other.cut == meta.cut && copy.allocations.is_some());
        if has_table || self.records.restored() == Some(meta.position()) {
            return Ok(());
        }
        let older = older.iter().find(|(older, _)| older.allocations > Some(0));
        if older.is_none() && !self.has_allocations {
            return Ok(());
        }
        Err(NoChoice::NoTable {
            newest: entry.path.clone(),
            older: older.map(|(older, _)| older.path.clone()),
        })
    }

    /// Whether the snapshot with the ID `cut` is empty, meaning that neither its own file nor any
    /// of the snapshots that it builds on contains data. Those files can be in different locations,
    /// so we search all listings.
    fn is_empty(&self, mut cut: Uuid) -> bool {
        for _ in 0..MAX_CHAIN_FILES {
            let mut parent = None;
            for (entry, meta) in self.snapshots().filter(|(_, meta)| meta.cut == cut) {
                if entry.has_memory {
                    return false;
                }
                parent = parent.or(meta.parent);
            }
            let Some(parent) = parent else { break };
            cut = parent.cut;
        }
        true
    }

    /// Explains why one of the newer snapshots that we skipped might turn out to be usable after
    /// all. Returns `None` if our choice is final.
    fn uncertainty(&self, passed_over: &[String], has_record: bool) -> Option<String> {
        if self.trigger == RestoreTrigger::SkipUnavailable {
            return None;
        }
        let is_listed = |name: &String| self.entries().any(|(_, entry)| entry.name == *name);
        let may_omit = self.places.iter().any(|place| place.may_omit);
        if let Some(name) = passed_over.iter().find(|name| may_omit && !is_listed(name)) {
            return Some(format!(
                "the newer snapshot {name} was made, but no place lists it"
            ));
        }
        let place = self.places.iter().find(|place| place.may_hide_good_copy)?;
        // If the metadata doesn't tell us which snapshot is the newest, it could be a file whose
        // header is unreadable.
        let unknown = place
            .listing
            .iter()
            .find(|entry| entry.meta.is_none() && !has_record);
        let name = passed_over.last().or(unknown.map(|entry| &entry.name))?;
        Some(format!(
            "the snapshot {name} is damaged, but {} may have a good copy",
            place.name
        ))
    }

    fn newest_first(&self, is_wanted: impl Fn(&Meta) -> bool) -> Vec<(&SnapshotEntry, &Meta)> {
        let mut snapshots: Vec<_> = self
            .snapshots()
            .filter(|(_, meta)| is_wanted(meta))
            .collect();
        snapshots.sort_by_key(|(_, meta)| std::cmp::Reverse(meta.order()));
        snapshots
    }

    fn snapshots(&self) -> impl Iterator<Item = (&SnapshotEntry, &Meta)> {
        self.entries()
            .filter_map(|(_, entry)| Some((entry, entry.meta.as_ref()?)))
    }

    /// Returns all listed files, each with its location's index in `places`.
    fn entries(&self) -> impl Iterator<Item = (usize, &SnapshotEntry)> {
        let places = self.places.iter().enumerate();
        places.flat_map(|(index, place)| place.listing.iter().map(move |entry| (index, entry)))
    }
}

/// Finds an intact copy of each snapshot file, caching the results so that shared parents are
/// verified only once.
struct Copies<'a, F, V> {
    survey: &'a Survey,
    verify: V,
    /// The results by cut ID, which identifies a snapshot: the verified file and its parent's cut
    /// ID, or `None` if no intact copy exists.
    valid: HashMap<Uuid, Option<(F, Option<Uuid>)>>,
}

impl<F, V: FnMut(usize, &SnapshotEntry) -> Result<F, FileError>> Copies<'_, F, V> {
    /// Returns the verified files in the chain of the snapshot with this cut ID, newest
    /// first. Returns `None` if any of them has no intact copy.
    fn chain_of(&mut self, cut: Uuid) -> Result<Option<Vec<F>>, FileError> {
        let mut cuts = Vec::new();
        let mut next = Some(cut);
        while let Some(cut) = next {
            if cuts.len() == MAX_CHAIN_FILES {
                return Ok(None);
            }
            if !self.valid.contains_key(&cut) {
                let found = self.find(cut)?;
                self.valid.insert(cut, found);
            }
            let Some((_, parent)) = self.valid[&cut] else {
                return Ok(None);
            };
            cuts.push(cut);
            next = parent;
        }
        Ok(cuts
            .iter()
            .map(|cut| self.valid.remove(cut)?.map(|(file, _)| file))
            .collect())
    }

    fn find(&mut self, cut: Uuid) -> Result<Option<(F, Option<Uuid>)>, FileError> {
        let mut failure = None;
        for (place, entry) in self.survey.entries() {
            let Some(meta) = entry.meta.as_ref().filter(|meta| meta.cut == cut) else {
                continue;
            };
            match (self.verify)(place, entry) {
                Ok(file) => return Ok(Some((file, meta.parent.map(|parent| parent.cut)))),
                Err(error @ FileError::Bad { .. }) => {
                    tracing::warn!(%error, "a damaged file is skipped")
                }
                Err(FileError::Io { .. })
                    if self.survey.trigger == RestoreTrigger::SkipUnavailable => {}
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(None), Err)
    }
}

/// Delays the restore of a snapshot that might not be the newest one, until we have kept choosing
/// it for [`CONFIRMATION_TIME`].
#[derive(Debug, Default)]
pub(crate) struct ConfirmationTimer {
    /// The cut ID of the snapshot awaiting confirmation, and when it was first chosen.
    since: Option<(Uuid, Duration)>,
}

impl ConfirmationTimer {
    /// Records the latest result of [`Survey::choose`] and returns whether it can be restored now.
    /// `now` must come from a monotonic clock.
    pub(crate) fn accepts<F>(
        &mut self,
        chosen: &Result<Choice<F>, NoChoice>,
        now: Duration,
    ) -> bool {
        let before = self.since.take();
        let Ok(choice) = chosen else { return false };
        if choice.uncertainty.is_none() {
            return true;
        }
        let since = match before {
            Some((cut, since)) if cut == choice.meta.cut => since,
            _ => now,
        };
        self.since = Some((choice.meta.cut, since));
        now - since >= CONFIRMATION_TIME
    }
}

#[cfg(test)]
mod histories;
