//! Restores one name, and the names below it, while the cluster keeps running. This needs no
//! special support from the servers; we act as an ordinary client.
//!
//! 1. Check that the snapshot has the contents of every name, and that all names fit into one
//!    metadata command.
//! 2. Allocate a *draft* for each name: an unnamed allocation that is freed if our session ends.
//!    Give each draft a copy of each of the saved allocation's children.
//! 3. Copy the bytes into the drafts, verifying each chunk as we read it.
//! 4. Publish all drafts under their names with a single command, which also frees the allocations
//!    they replace.
//!
//! Only the last step is visible to other programs, so they see either all the old allocations or
//! all the new ones, even if we fail. Until then, the cluster needs room for both.
//!
//! Names that the snapshot doesn't contain are left alone. Leases and lifetimes aren't restored, so
//! a restored allocation lives until it is explicitly freed.

use std::collections::BTreeSet;

use mcomp_client::{Cancellation, Cluster, Error, Outcome, RenewedSession, Session, array};
use mcomp_wire::meta::{Allocation, AllocationSpec, EPHEMERAL, Publication, Replaces, is_name};
use mcomp_wire::{Status, limits};
use uuid::Uuid;

use crate::SnapshotError;
use crate::dataset::{Dataset, check_cancellation};
use crate::file::{ProgressFn, is_zero};

/// Number of bytes copied at a time.
const PART_BYTES: u64 = 4 << 20;

/// A set of named allocations from a snapshot, ready to be restored atomically.
#[derive(Debug)]
pub struct PrefixRestore<'a> {
    dataset: &'a Dataset,
    /// The allocations to restore; never empty. They are sorted by their address in the snapshot,
    /// because in another order a small allocation could fragment the free space that a large one
    /// needs. This also makes our reads sequential.
    items: Vec<Item<'a>>,
}

/// One named allocation to restore, along with its children.
#[derive(Debug)]
struct Item<'a> {
    /// The name it will have in the cluster.
    target: String,
    saved: &'a Allocation,
}

impl<'a> PrefixRestore<'a> {
    /// Selects the allocation named `prefix`, and those below `prefix/`. So "run1" selects "run1"
    /// and "run1/grid", but not "run10". An empty prefix selects every name. In the restored names,
    /// `to` takes the place of the prefix.
    ///
    /// # Errors
    ///
    /// - [`SnapshotError::NotSaved`] if that selects no name.
    /// - [`SnapshotError::File`] if an allocation contains a poisoned block.
    /// - [`Error::Usage`] if a new name is invalid, the names don't fit into one metadata
    ///   command, or they include an array but not [its dataset](array::required_dataset).
    pub fn prepare(
        dataset: &'a Dataset,
        prefix: &'a str,
        to: &str,
    ) -> Result<PrefixRestore<'a>, SnapshotError> {
        let mut items = Vec::new();
        for source in dataset.names(prefix) {
            let Some(target) = restored_name(source, prefix, to) else {
                continue;
            };
            let saved = dataset.find(source)?;
            dataset.check_unpoisoned(saved)?;
            for child in dataset.children(saved) {
                dataset.check_unpoisoned(child)?;
            }
            if let Some(owner) = array::required_dataset(saved)
                && restored_name(owner, prefix, to).is_none()
                && dataset.find(owner).is_ok()
            {
                return Err(SnapshotError::from(Error::Usage(format!(
                    "{source:?} is incomplete without the dataset {owner:?}: restore them \
                     together, with the prefix {owner:?}"
                ))));
            }
            check_target(source, &target)?;
            items.push(Item { target, saved });
        }
        if items.is_empty() {
            let wanted = format!("name {prefix:?}, and none below it");
            return Err(SnapshotError::NotSaved {
                path: dataset.path().to_owned(),
                wanted,
            });
        }
        items.sort_by_key(|item| item.saved.ranges().map(|(addr, _)| addr).min());
        let publications: Vec<_> = items
            .iter()
            .map(|item| item.publication(item.saved))
            .collect();
        Session::check_publications(&publications)?;
        Ok(PrefixRestore { dataset, items })
    }

    /// Returns the names that the restored allocations will have, in ascending order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.items
            .iter()
            .map(|item| item.target.as_str())
            .collect::<BTreeSet<_>>()
            .into_iter()
    }

    /// Returns the total size of the selected allocations and their children in bytes.
    pub fn bytes(&self) -> u64 {
        self.sources().map(|saved| saved.size).sum()
    }

    /// Returns everything that we copy: first the named allocations, and then their children.
    fn sources(&self) -> impl Iterator<Item = &Allocation> {
        let named = self.items.iter().map(|item| item.saved);
        let children = named.clone().flat_map(|saved| self.dataset.children(saved));
        named.chain(children)
    }

    /// Reads and verifies all selected allocations without contacting a cluster. `progress`
    /// receives the number of bytes read so far and the total.
    ///
    /// # Errors
    ///
    /// Any error from [`Dataset::read_at`].
    pub fn verify(&self, progress: ProgressFn<'_>) -> Result<(), SnapshotError> {
        self.for_each_part(progress, |_, _, _| Ok(()))
    }

    /// Runs the restore. Data is written through `cluster`, so its fencing token applies if it
    /// carries one. `progress` receives the number of bytes copied so far and the total.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::Undecided`] if we don't know whether the final atomic command took effect.
    /// After any other error, the cluster's named allocations are unchanged.
    pub fn run(
        &self,
        cluster: &Cluster,
        session: &RenewedSession,
        cancellation: &Cancellation,
        progress: ProgressFn<'_>,
    ) -> Result<(), SnapshotError> {
        let label = ("draft".to_owned(), Uuid::new_v4().to_string());
        let mut attempt = || {
            let session = session.current()?;
            let drafts = self.allocate(&session, &label)?;
            self.copy(cluster, &drafts, cancellation, progress)?;
            check_cancellation(cancellation)?;
            self.publish(&session, &drafts)
        };
        let result = match attempt() {
            // Retry once with a new session. The old one may have expired long ago, for example
            // because the whole cluster was restored.
            Err(SnapshotError::Cluster(error)) if error.is_metadata(Status::NoSession) => attempt(),
            result => result,
        };
        if result.is_err() {
            session.discard(label);
        }
        result.map_err(without_effect)
    }

    /// Allocates the memory for each of [`Self::sources`], in that order.
    fn allocate(
        &self,
        session: &Session,
        label: &(String, String),
    ) -> Result<Vec<Allocation>, Error> {
        let labels = vec![
            label.clone(),
            (EPHEMERAL.0.to_owned(), EPHEMERAL.1.to_owned()),
        ];
        let mut unresponsive = BTreeSet::new();
        let n = session.cluster().present_space()?.n();
        let mut drafts = Vec::new();
        for Item { saved, .. } in &self.items {
            let spec = AllocationSpec {
                size: saved.size,
                labels: labels.clone(),
                parts: self.placement(saved, n),
                ..Default::default()
            };
            drafts.push(allocate_in_place(session, spec, &mut unresponsive)?);
        }
        for (index, item) in self.items.iter().enumerate() {
            let parent = session.cluster().open_allocation(&drafts[index])?;
            let mut last = None;
            for saved in self.dataset.children(item.saved) {
                let mut parts = self.placement(saved, n);
                if parts
                    .iter()
                    .any(|(server, _)| unresponsive.contains(server))
                {
                    parts.clear();
                }
                let spec = AllocationSpec {
                    size: saved.size,
                    labels: saved.labels.clone(),
                    parts,
                    avoid: unresponsive.iter().copied().collect(),
                    flexible: true,
                    ..Default::default()
                };
                let child = add_child(&parent, last, spec)?;
                last = Some(child.generation);
                drafts.push(child);
            }
        }
        Ok(drafts)
    }

    /// Returns the (server ID, size) of each part of a saved allocation's copy. It is restored
    /// onto the servers it came from. If the cluster now has fewer servers (`n`), the
    /// IDs wrap around.
    fn placement(&self, saved: &Allocation, n: u32) -> Vec<(u32, u64)> {
        let k = self.dataset.chain().meta().k_bytes;
        saved
            .ranges()
            .map(|(addr, size)| ((addr / k) as u32 % n, size))
            .collect()
    }

    fn copy(
        &self,
        cluster: &Cluster,
        drafts: &[Allocation],
        cancellation: &Cancellation,
        progress: ProgressFn<'_>,
    ) -> Result<(), SnapshotError> {
        let handles: Vec<Cluster> = drafts
            .iter()
            .map(|draft| cluster.open_allocation(draft))
            .collect::<Result<_, _>>()?;
        self.for_each_part(progress, |item, offset, bytes| {
            check_cancellation(cancellation)?;
            // New allocations are already zeroed, so we can skip zeros. We always write the first
            // part, though, because that write checks the fencing token.
            if offset > 0 && is_zero(bytes) {
                return Ok(());
            }
            handles[item].write_at(offset, bytes)
        })
    }

    /// Reads all selected allocations piece by piece, calling `on_part` with the index into
    /// [`Self::sources`], the offset within the allocation, and the bytes.
    fn for_each_part(
        &self,
        progress: ProgressFn<'_>,
        mut on_part: impl FnMut(usize, u64, &[u8]) -> Result<(), Error>,
    ) -> Result<(), SnapshotError> {
        let mut done = 0;
        let total = self.bytes();
        let mut part = Vec::new();
        for (index, saved) in self.sources().enumerate() {
            for offset in (0..saved.size).step_by(PART_BYTES as usize) {
                part.resize(PART_BYTES.min(saved.size - offset) as usize, 0);
                self.dataset.read_allocation(saved, offset, &mut part)?;
                on_part(index, offset, &part)?;
                done += part.len() as u64;
                progress(done, total);
            }
        }
        Ok(())
    }

    fn publish(&self, session: &Session, drafts: &[Allocation]) -> Result<(), SnapshotError> {
        let publications = self
            .items
            .iter()
            .zip(drafts)
            .map(|(item, draft)| item.publication(draft))
            .collect();
        session
            .publish_all(publications)
            .map_err(|error| match error.outcome() {
                Outcome::Fail => SnapshotError::Cluster(error),
                Outcome::Unknown => SnapshotError::Undecided(error),
            })
    }
}

impl Item<'_> {
    fn publication(&self, draft: &Allocation) -> Publication {
        let mut labels = self.saved.labels.clone();
        labels.retain(|(key, value)| (key.as_str(), value.as_str()) != EPHEMERAL);
        let Allocation {
            addr, generation, ..
        } = *draft;
        Publication {
            addr,
            generation,
            name: self.target.clone(),
            labels,
            replaces: Replaces::Anything,
        }
    }
}

/// Turns an error with an unknown outcome into a definite failure. The request in question can only
/// have affected our unpublished allocations, so nothing visible has changed.
fn without_effect(error: SnapshotError) -> SnapshotError {
    match error {
        SnapshotError::Cluster(Error::Unknown(error)) => Error::Unavailable(error).into(),
        SnapshotError::Cluster(Error::Cancelled(_)) => Error::Cancelled(Outcome::Fail).into(),
        error => error,
    }
}

/// Returns the name that `source` gets if `prefix` is restored as `to`, or `None` if the prefix
/// doesn't select it.
fn restored_name(source: &str, prefix: &str, to: &str) -> Option<String> {
    if source == prefix && !source.ends_with('/') {
        return Some(to.trim_end_matches('/').to_owned());
    }
    let folder = |name: &str| {
        if name.is_empty() || name.ends_with('/') {
            name.to_owned()
        } else {
            format!("{name}/")
        }
    };
    Some(folder(to) + source.strip_prefix(&folder(prefix))?)
}

fn check_target(source: &str, target: &str) -> Result<(), Error> {
    if is_name(target) {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "{source:?} would get the name {target:?}: choose a prefix with which it has 1 to {} \
         bytes, and no control character",
        limits::MAX_NAME
    )))
}

/// Adds a child to a draft whose last child has the generation `after`, and returns the new child.
fn add_child(
    draft: &Cluster,
    after: Option<u64>,
    spec: AllocationSpec,
) -> Result<Allocation, Error> {
    // The result is also `false` if our own command was resent, so only the lookup can tell.
    draft.add_child(after, spec.clone())?;
    let is_ours = |child: &Allocation| {
        Some(child.generation) != after && child.size == spec.size && child.labels == spec.labels
    };
    draft.last_child()?.filter(is_ours).ok_or_else(|| {
        let message =
            "another program has changed an allocation that was being restored: try again";
        Error::Usage(message.to_owned())
    })
}

/// Allocates `spec` on the servers it names. If one of them is full or doesn't reply, we let the
/// cluster place the allocation instead. Servers that don't reply are added to `unresponsive` and
/// avoided from then on, so that each costs us only one timeout.
fn allocate_in_place(
    session: &Session,
    spec: AllocationSpec,
    unresponsive: &mut BTreeSet<u32>,
) -> Result<Allocation, Error> {
    if spec
        .parts
        .iter()
        .all(|(server, _)| !unresponsive.contains(server))
    {
        match session.allocate(spec.clone()) {
            Err(error) if error.is_metadata(Status::Full) => {}
            Err(Error::Unavailable(error) | Error::Timeout(error)) => {
                unresponsive.insert(error.server);
            }
            result => return result,
        }
    }
    session.allocate(AllocationSpec {
        parts: Vec::new(),
        avoid: unresponsive.iter().copied().collect(),
        flexible: true,
        ..spec
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::fixture::full;
    use crate::file::{Chain, Dir, FileError, SavedAllocation, SnapshotWriter};

    /// A snapshot whose second and fourth block are poisoned.
    fn dataset(table: Option<&[SavedAllocation]>) -> Result<Dataset, SnapshotError> {
        let folder = tempfile::tempdir().unwrap();
        let mut writer =
            SnapshotWriter::begin(&Dir::open(folder.path()).unwrap(), full(1, 8), None, table)
                .unwrap();
        writer.poison(&[0x1000..0x2000, 0x3000..0x4000]);
        Dataset::of(Chain::open(writer.finish().unwrap().path).unwrap())
    }

    fn two_blocks(addr: u64, name: &str) -> SavedAllocation {
        let name = Some(name.to_owned());
        let labels = Vec::new();
        let extents = Vec::new();
        SavedAllocation {
            addr,
            size: 0x2000,
            capacity: 0x2000,
            created_ms: 0,
            name,
            labels,
            is_orphan: false,
            is_leased: false,
            extents,
            parent: None,
        }
    }

    #[test]
    fn a_name_without_a_value_stops_only_its_own_restore() {
        let table = [two_blocks(0, "poisoned"), two_blocks(0x4000, "whole")];
        let dataset = dataset(Some(&table)).unwrap();
        assert_eq!(Vec::from_iter(dataset.names("")), ["poisoned", "whole"]);
        let prepare = |prefix| {
            PrefixRestore::prepare(&dataset, prefix, prefix).map(|restore| restore.bytes())
        };
        assert!(matches!(
            prepare("poisoned"),
            Err(SnapshotError::File(FileError::Poisoned {
                first: 0x1000,
                ..
            }))
        ));
        assert_eq!(prepare("whole").unwrap(), 0x2000);
        assert!(dataset.read_at("poisoned", 0xfff, &mut [0; 1]).is_ok());
        assert!(dataset.read_at("poisoned", 0xfff, &mut [0; 2]).is_err());
        assert!(dataset.read_at("whole", 0x1fff, &mut [0; 2]).is_err());
    }

    #[test]
    fn a_poisoned_child_stops_the_restore_of_its_parent() {
        let child = SavedAllocation {
            name: None,
            parent: Some((0x4000, 0)),
            ..two_blocks(0, "")
        };
        let dataset = dataset(Some(&[child, two_blocks(0x4000, "whole")])).unwrap();
        assert!(matches!(
            PrefixRestore::prepare(&dataset, "", ""),
            Err(SnapshotError::File(FileError::Poisoned { .. }))
        ));
    }

    #[test]
    fn a_snapshot_without_a_table_is_no_empty_dataset() {
        assert!(matches!(dataset(None), Err(SnapshotError::NoTable { .. })));
    }
}
