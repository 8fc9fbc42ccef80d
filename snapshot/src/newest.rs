//! The choice of the newest snapshot among all places that may have one. It does no IO and reads no
//! clock.
//!
//! An example: the master has made A, and a deputy B while the master was away. Both are in the
//! backup. After a power failure, the disk of the deputy is gone, and the store is still starting:
//!
//! 1. The store does not reply. A place is [silent](Place::silence), so nothing is chosen.
//! 2. The store lists only A. The metadata has recorded B, so A is chosen with a
//!    [doubt](Choice::doubt), and [`ConfirmationTimer`] holds it back.
//! 3. The store lists B too. B is verified and chosen without a doubt.
//!
//! Rules:
//! - Snapshots are ordered by their position in the log of their cluster.
//! - A snapshot is complete if each file of its chain has a valid copy in some place. Marks do not
//!   matter.
//! - Only a damaged snapshot is passed over. Any other error ends the choice.
//! - The snapshots of an earlier cluster count if those of this cluster are all empty. An operator
//!   must restore them the first time.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use mcomp_wire::lineage::{MadeSnapshot, Position};
use uuid::Uuid;

use crate::file::{FileError, MAX_CHAIN_FILES, Meta, SnapshotEntry};

/// Time for which all places must confirm a doubtful choice. A store that starts, or a disk that is
/// being mounted, may show less than it has.
pub(crate) const CONFIRMATION_TIME: Duration = Duration::from_secs(60);

/// A folder or a backup, with its reply.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// Name for messages.
    pub(crate) name: String,
    /// Its files with the name of the cluster, as far as they could be read.
    pub(crate) listing: Vec<SnapshotEntry>,
    /// Reason why the listing is missing or incomplete.
    pub(crate) listing_error: Option<String>,
    /// Whether it may omit a file for a moment, without an error.
    pub(crate) may_omit: bool,
    /// Whether it may still have a good copy of a file that is damaged in all places.
    pub(crate) may_hide_good_copy: bool,
}

/// The origin of a restore. It determines what a choice may leave aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestoreTrigger {
    /// The master, after a loss.
    Automatic,
    /// An operator, so the snapshot may be of an earlier cluster.
    Operator,
    /// An operator. Places and files that cannot be read are left aside.
    SkipUnavailable,
}

/// All that is known about the snapshots of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Survey {
    pub(crate) cluster_id: u64,
    /// The newest snapshot that the metadata has recorded.
    pub(crate) recorded: Option<MadeSnapshot>,
    /// The snapshot that was restored last.
    pub(crate) restored: Option<Position>,
    /// A file is read from the first place that has a valid copy.
    pub(crate) places: Vec<Place>,
    pub(crate) trigger: RestoreTrigger,
}

/// The chosen snapshot.
#[derive(Debug)]
pub(crate) struct Choice<F> {
    /// The verified files of its chain, the newest first.
    pub(crate) files: Vec<F>,
    pub(crate) meta: Meta,
    /// Names of the newer snapshots, which are damaged or missing.
    pub(crate) passed_over: Vec<String>,
    /// Reason why a newer snapshot may still exist.
    pub(crate) uncertainty: Option<String>,
}

/// Reason why no snapshot was chosen.
#[derive(Debug)]
pub(crate) enum NoChoice {
    /// A place has not replied.
    ListingFailed,
    /// A file that may be needed is not known to be damaged, and cannot be used.
    File(FileError),
    /// All snapshots are damaged, or there are none.
    Nothing,
    /// Only an earlier cluster has saved memory, and no operator has restored its newest snapshot.
    Predecessor,
    /// Several earlier clusters have snapshots. These are the newest of each.
    Ambiguous(Vec<SnapshotEntry>),
}

impl Survey {
    /// Chooses the newest complete snapshot. `verify` opens a file of the place with this index,
    /// and checks every byte.
    pub(crate) fn choose<F>(
        &self,
        verify: impl FnMut(usize, &SnapshotEntry) -> Result<F, FileError>,
    ) -> Result<Choice<F>, NoChoice> {
        if self.trigger != RestoreTrigger::SkipUnavailable
            && self
                .places
                .iter()
                .any(|place| place.listing_error.is_some())
        {
            return Err(NoChoice::ListingFailed);
        }
        let mut copies = Copies {
            survey: self,
            verify,
            valid: HashMap::new(),
        };
        let own = self.newest_first(|meta| meta.belongs_to(self.cluster_id));
        if own.is_empty() && self.recorded.is_none() {
            return self.choose_of_predecessor(&mut copies);
        }
        let own = self.choose_among(&own, self.recorded.as_ref(), &mut copies)?;
        if !self.is_successor() {
            return Ok(own);
        }
        let mut choice = self.choose_of_predecessor(&mut copies)?;
        choice.passed_over.extend(own.passed_over);
        choice.uncertainty = own.uncertainty.or(choice.uncertainty);
        Ok(choice)
    }

    /// The newest complete snapshot without marks, of the cluster with this id.
    pub(crate) fn newest_unpoisoned(&self, cluster_id: u64) -> Option<&SnapshotEntry> {
        let mut snapshots = self
            .newest_first(|meta| meta.belongs_to(cluster_id))
            .into_iter();
        snapshots.find_map(|(entry, _)| entry.is_unpoisoned().then_some(entry))
    }

    /// Whether another cluster of this name has a snapshot that is not empty.
    pub(crate) fn has_other_cluster(&self) -> bool {
        self.snapshots()
            .any(|(entry, meta)| entry.has_memory && !meta.belongs_to(self.cluster_id))
    }

    /// Whether only other clusters have saved any memory, as on new machines after a disaster.
    fn is_successor(&self) -> bool {
        let has_memory = self
            .snapshots()
            .any(|(entry, meta)| entry.has_memory && meta.belongs_to(self.cluster_id));
        !has_memory && self.has_other_cluster()
    }

    /// Id of the only other cluster with memory that no further one continues.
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
        let newest = snapshots.first().map(|(_, meta)| meta.position());
        if self.trigger == RestoreTrigger::Automatic && newest != self.restored {
            return Err(NoChoice::Predecessor);
        }
        self.choose_among(&snapshots, None, copies)
    }

    fn choose_among<F>(
        &self,
        newest_first: &[(&SnapshotEntry, &Meta)],
        recorded: Option<&MadeSnapshot>,
        copies: &mut Copies<'_, F, impl FnMut(usize, &SnapshotEntry) -> Result<F, FileError>>,
    ) -> Result<Choice<F>, NoChoice> {
        let mut passed_over = Vec::new();
        for &(entry, meta) in newest_first {
            let Some(files) = copies.chain_of(meta.cut).map_err(NoChoice::File)? else {
                passed_over.push(entry.name.clone());
                continue;
            };
            let missed = recorded.filter(|recorded| recorded.position.is_after(&meta.position()));
            passed_over.extend(missed.map(|missed| missed.name.clone()));
            passed_over.sort();
            passed_over.dedup();
            let uncertainty = self.uncertainty(&passed_over, recorded.is_some());
            return Ok(Choice {
                files,
                meta: meta.clone(),
                passed_over,
                uncertainty,
            });
        }
        Err(NoChoice::Nothing)
    }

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
        // Without a record, a file whose header is damaged may be the newest one.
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

    /// All entries, each with the index of its place.
    fn entries(&self) -> impl Iterator<Item = (usize, &SnapshotEntry)> {
        let places = self.places.iter().enumerate();
        places.flat_map(|(index, place)| place.listing.iter().map(move |entry| (index, entry)))
    }
}

/// The search for valid copies of files. Each cut is searched once.
struct Copies<'a, F, V> {
    survey: &'a Survey,
    verify: V,
    /// By cut: the valid file and the cut of its parent, or None if all copies are damaged.
    valid: HashMap<Uuid, Option<(F, Option<Uuid>)>>,
}

impl<F, V: FnMut(usize, &SnapshotEntry) -> Result<F, FileError>> Copies<'_, F, V> {
    /// The files of the chain of a cut. None if one of them has no valid copy.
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

/// Holds a doubtful choice back until it has stayed the same for [`CONFIRMATION_TIME`].
#[derive(Debug, Default)]
pub(crate) struct ConfirmationTimer {
    /// The doubtful cut, and the time at which it was first chosen.
    since: Option<(Uuid, Duration)>,
}

impl ConfirmationTimer {
    /// Whether the result of [`Survey::choose`] may be restored. `now` is the time of a monotonic
    /// clock.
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
