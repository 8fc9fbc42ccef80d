//! Restores the names with a prefix, while the cluster continues. This is the work of an ordinary
//! client.
//!
//! 1. Check that each name has a value, and that all fit into one command.
//! 2. Allocate a *draft* for each name: memory without a name, which ends with the session.
//! 3. Copy the bytes into the drafts. Each chunk is checked as it is read.
//! 4. Publish all drafts with one command. It frees the allocations that had their names.
//!
//! Only the last step has an effect on other programs. So they find all old allocations or all new
//! ones, however the restore ends. The cluster needs room for both until then.
//!
//! Leaves out: names that the snapshot lacks, which stay. Also leases and lifetimes: a restored
//! name stays until it is freed.

use std::collections::BTreeSet;

use mcomp_client::{Cancellation, Cluster, Error, Outcome, RenewedSession, Session};
use mcomp_wire::meta::{Allocation, AllocationSpec, EPHEMERAL, Publication, Replaces, is_name};
use mcomp_wire::{Status, limits};
use uuid::Uuid;

use crate::SnapshotError;
use crate::dataset::{Dataset, check_cancellation};
use crate::file::{ProgressFn, is_zero};

/// Bytes that are read and written at a time.
const PART_BYTES: u64 = 4 << 20;

/// Names of a snapshot that can be restored together.
#[derive(Debug)]
pub struct PrefixRestore<'a> {
    dataset: &'a Dataset,
    /// At least one, in the order of their addresses. In another order, a small draft could divide
    /// the free memory that a large one needs. The reads of the file ascend too.
    items: Vec<Item<'a>>,
}

/// One name of a restore.
#[derive(Debug)]
struct Item<'a> {
    /// Its name in the snapshot.
    source: &'a str,
    /// Its name after the restore.
    target: String,
    saved: &'a Allocation,
}

impl<'a> PrefixRestore<'a> {
    /// Selects the names that begin with `prefix`. In the cluster, they begin with `to` in its
    /// place.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::NotSaved`] when no name has the prefix. [`SnapshotError::Changed`] or
    /// [`SnapshotError::File`] when a name changed during the cut, or has a poisoned block.
    /// [`Error::Usage`] when a new name is invalid, or the names exceed one command.
    pub fn prepare(
        dataset: &'a Dataset,
        prefix: &'a str,
        to: &str,
    ) -> Result<PrefixRestore<'a>, SnapshotError> {
        let mut items = Vec::new();
        for source in dataset.names(prefix) {
            let saved = dataset.find(source)?;
            dataset.check_unpoisoned(saved)?;
            let target = format!("{to}{}", &source[prefix.len()..]);
            check_target(source, &target)?;
            items.push(Item {
                source,
                target,
                saved,
            });
        }
        if items.is_empty() {
            let wanted = format!("name that begins with {prefix:?}");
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

    /// The names after the restore, in ascending order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.items
            .iter()
            .map(|item| item.target.as_str())
            .collect::<BTreeSet<_>>()
            .into_iter()
    }

    /// Bytes of all names together.
    pub fn bytes(&self) -> u64 {
        self.items.iter().map(|item| item.saved.size).sum()
    }

    /// Reads and checks all bytes of the names, without a cluster. `progress` gets the bytes read
    /// so far, and in total.
    ///
    /// # Errors
    ///
    /// The errors of [`Dataset::read_at`].
    pub fn verify(&self, progress: ProgressFn<'_>) -> Result<(), SnapshotError> {
        self.for_each_part(progress, |_, _, _| Ok(()))
    }

    /// Runs the restore. The writes use `cluster`, which may have a fencing token. `progress` gets
    /// the bytes copied so far, and in total.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::Undecided`] when all names or none were restored. After any other error,
    /// all names are unchanged.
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
            // The session may have ended long before, for example with a restore of the whole
            // memory.
            Err(SnapshotError::Cluster(Error::Metadata {
                status: Status::NoSession,
                ..
            })) => attempt(),
            result => result,
        };
        if result.is_err() {
            session.discard(label);
        }
        result.map_err(without_effect)
    }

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
        let allocate = |item: &Item<'_>| {
            let parts = self.placement(item.saved, n);
            let spec = AllocationSpec {
                size: item.saved.size,
                labels: labels.clone(),
                parts,
                ..Default::default()
            };
            allocate_in_place(session, spec, &mut unresponsive)
        };
        self.items.iter().map(allocate).collect()
    }

    /// Server and bytes of each extent in a cluster of `n` servers. A smaller cluster gets several
    /// extents on one server.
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
            // A draft has zeros already. Its first write also checks the fencing token.
            if offset > 0 && is_zero(bytes) {
                return Ok(());
            }
            handles[item].write_at(offset, bytes)
        })
    }

    /// Passes all bytes to `take` in parts, each with the index of its item and its offset.
    fn for_each_part(
        &self,
        progress: ProgressFn<'_>,
        mut take: impl FnMut(usize, u64, &[u8]) -> Result<(), Error>,
    ) -> Result<(), SnapshotError> {
        let mut done = 0;
        let total = self.bytes();
        let mut part = Vec::new();
        for (index, Item { source, saved, .. }) in self.items.iter().enumerate() {
            for offset in (0..saved.size).step_by(PART_BYTES as usize) {
                part.resize(PART_BYTES.min(saved.size - offset) as usize, 0);
                self.dataset.read_at(source, offset, &mut part)?;
                take(index, offset, &part)?;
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

/// The error of a restore whose drafts may have changed. Its names have not, so its outcome is
/// known.
fn without_effect(error: SnapshotError) -> SnapshotError {
    match error {
        SnapshotError::Cluster(Error::Unknown(error)) => Error::Unavailable(error).into(),
        SnapshotError::Cluster(Error::Cancelled(_)) => Error::Cancelled(Outcome::Fail).into(),
        error => error,
    }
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

/// Allocates the parts of `spec`, or anywhere if one of their servers is full or does not reply.
/// `unresponsive` collects the latter, so that the restore waits for each only once.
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
            Err(Error::Metadata {
                status: Status::Full,
                ..
            }) => {}
            Err(Error::Unavailable(error) | Error::Timeout(error)) => {
                unresponsive.insert(error.server);
            }
            result => return result,
        }
    }
    session.allocate(AllocationSpec {
        parts: Vec::new(),
        avoid: unresponsive.iter().copied().collect(),
        ..spec
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::fixture::full;
    use crate::file::{
        Chain, Dir, FileError, MissingAllocation, SavedAllocation, SavedTable, SnapshotWriter,
    };

    /// A snapshot whose second and fourth block are poisoned.
    fn dataset(table: Option<&SavedTable>) -> Result<Dataset, SnapshotError> {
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
            extents,
        }
    }

    #[test]
    fn a_name_without_a_value_stops_only_its_own_restore() {
        let allocations = vec![two_blocks(0, "poisoned"), two_blocks(0x4000, "whole")];
        let missing = vec![
            MissingAllocation::At(0x8000),
            MissingAllocation::Named("changed".into()),
        ];
        let table = SavedTable {
            allocations,
            missing,
        };
        let dataset = dataset(Some(&table)).unwrap();
        assert_eq!(
            Vec::from_iter(dataset.names("")),
            ["changed", "poisoned", "whole"]
        );
        let prepare =
            |prefix| PrefixRestore::prepare(&dataset, prefix, "").map(|restore| restore.bytes());
        assert!(matches!(prepare("c"), Err(SnapshotError::Changed { .. })));
        assert!(matches!(
            prepare("m"),
            Err(SnapshotError::File(FileError::Poisoned {
                first: 0x1000,
                ..
            }))
        ));
        assert_eq!(prepare("w").unwrap(), 0x2000);
        assert!(dataset.read_at("poisoned", 0xfff, &mut [0; 1]).is_ok());
        assert!(dataset.read_at("poisoned", 0xfff, &mut [0; 2]).is_err());
        assert!(dataset.read_at("whole", 0x1fff, &mut [0; 2]).is_err());
    }

    #[test]
    fn a_missing_name_is_not_mistaken_for_an_address() {
        let with = |missing| {
            let table = SavedTable {
                allocations: vec![two_blocks(0x4000, "0x20")],
                missing: vec![missing],
            };
            dataset(Some(&table)).unwrap()
        };
        let named = with(MissingAllocation::Named("0x10".into()));
        assert!(matches!(
            PrefixRestore::prepare(&named, "", ""),
            Err(SnapshotError::Changed { .. })
        ));
        let unnamed = with(MissingAllocation::At(0x10));
        assert!(matches!(
            unnamed.find("0x10"),
            Err(SnapshotError::NotSaved { .. })
        ));
        for prefix in ["", "0x"] {
            assert_eq!(
                PrefixRestore::prepare(&unnamed, prefix, prefix)
                    .unwrap()
                    .bytes(),
                0x2000
            );
        }
    }

    #[test]
    fn a_snapshot_without_a_table_is_no_empty_dataset() {
        assert!(matches!(dataset(None), Err(SnapshotError::NoTable { .. })));
    }
}
