//! Idempotency keys, with which an addition or an append counts once however often its task runs.
//!
//! Servers know nothing about keys. They live in *key tables*, hash tables in ordinary memory that
//! are child allocations of the array, so they share its lifetime and its snapshots. A call takes a
//! slot for its key with a compare-and-swap, and thereby *claims* the key for its arguments.
//! `additions` and `appends` explain what follows, and `docs/internals/arrays.md` has the bytes.
//!
//! A table never grows and a slot is never freed, so that all attempts at a call find the same slot
//! without a lock. When a key's bucket is full in all tables, we add a table of twice the size.
//!
//! [`Keys::forget`] frees the tables. That alone isn't enough, because a server that lags behind
//! the metadata log still serves them to a process that remembers them. So we first write a
//! tombstone into the first table, and each lookup reads that word along with its buckets.

mod additions;
mod appends;
mod claim;
mod labels;
mod lookup;
mod table;

use std::sync::Arc;

use arc_swap::ArcSwap;
use mcomp_wire::meta::{Allocation, EPHEMERAL, Fence};

pub use additions::{Addition, Claims, Group};
pub use appends::AppendKey;
pub use claim::Key;

use super::{Layout, name_of};
use crate::{Cluster, Error, Outcome, Session, Status};
use appends::LastAppend;
use claim::{Claim, Digest, State};
use labels::FIRST_SLOTS;
use lookup::{Lookup, Tables};
use table::{TOMBSTONE, Table, TableSpec};

/// How many slots [`Keys::count`] reads at a time.
const SCANNED_SLOTS: u64 = 1 << 16;

/// The idempotency keys of one array. Most programs use them through [`Array`](super::Array).
///
/// This value remembers the array's key tables, so keep it for as long as the array. Clones share
/// what they know, and any number of threads can use them.
#[derive(Clone, Debug)]
pub struct Keys {
    array: Cluster,
    length_offset: Option<u64>,
    known: Arc<ArcSwap<Tables>>,
    /// Whether `known` is a single private table, instead of the array's children.
    is_private: bool,
    /// If set, additions fail unless the tables have this ID; see [`Keys::in_round`].
    round: Option<u64>,
    check_values: bool,
}

impl Keys {
    /// Returns the keys of the array with this handle and layout. This sends no message.
    pub fn new(array: &Cluster, layout: &Layout) -> Keys {
        Keys {
            array: array.clone(),
            length_offset: layout.length_offset(),
            known: Arc::default(),
            is_private: false,
            round: None,
            check_values: true,
        }
    }

    /// See [`Array::check_values`](super::Array::check_values).
    #[must_use]
    pub fn check_values(&self, check_values: bool) -> Keys {
        Keys {
            check_values,
            ..self.clone()
        }
    }

    /// Returns keys with the same settings, whose requests carry this fencing token.
    #[must_use]
    pub fn fenced(&self, fence: Fence) -> Keys {
        Keys {
            array: self.array.fenced(fence),
            ..self.clone()
        }
    }

    /// Returns keys whose additions fail once the keys of this [round](Group::round) are forgotten.
    /// The calls of a failed group might still be running, and must not count in the next round.
    pub fn in_round(&self, round: u64) -> Keys {
        Keys {
            round: Some(round),
            ..self.clone()
        }
    }

    /// Allocates a table for `count` additions whose keys nobody else needs, such as the chunks of
    /// one parallel call. It doesn't belong to the array: the caller frees it, or else it is freed
    /// when `session` closes. Any process can use it through [`Keys::private`].
    pub fn create_private(&self, session: &Session, count: u64) -> Result<Allocation, Error> {
        let table = TableSpec {
            round: 0,
            slots: count.max(1).next_multiple_of(FIRST_SLOTS),
            can_append: self.can_append(),
            is_private: true,
        };
        let mut spec = table.allocation_for(&self.array);
        spec.labels
            .push((EPHEMERAL.0.to_owned(), EPHEMERAL.1.to_owned()));
        session.allocate(spec)
    }

    /// Returns the keys in a table from [`Keys::create_private`], which are [`Key::of_slot`] of the
    /// numbers below its `count`. Once the table has been freed, additions with them fail.
    pub fn private(&self, table: &Allocation) -> Result<Keys, Error> {
        let table = Table::open(&self.array, self.can_append(), table)?;
        Ok(Keys {
            known: Arc::new(ArcSwap::from_pointee(Tables(vec![table]))),
            is_private: true,
            ..self.clone()
        })
    }

    /// Returns, for each key, whether its call has yet to finish. That includes unused keys.
    pub fn pending(&self, keys: &[Key]) -> Result<Vec<bool>, Error> {
        // An appender copies the last append to its table before it replaces it. By reading in the
        // same order, we can't miss it in both places.
        let last = LastAppend::read(self)?;
        let lookup = self.look_up(self.refresh()?, keys)?;
        let appended = last.and_then(|last| last.key_in(&lookup.tables));
        let is_pending =
            |key: &Key| Some(*key) != appended && lookup.probe(*key).finished().is_none();
        Ok(keys.iter().map(is_pending).collect())
    }

    /// Returns the number of keys in use, whether or not their calls have finished. This reads all
    /// slots, which is about 50 bytes for each key.
    pub fn count(&self) -> Result<u64, Error> {
        let tables = self.refresh()?;
        if tables.0.is_empty() {
            return Ok(0);
        }
        let last = LastAppend::read(self)?;
        let tables = self.look_up(tables, &[])?.tables;
        let mut keys = Vec::from_iter(last.and_then(|last| last.key_in(&tables)));
        for table in &tables.0 {
            for first in (0..table.slots()).step_by(SCANNED_SLOTS as usize) {
                let len = SCANNED_SLOTS.min(table.slots() - first) * table.slot_size();
                let bytes = table.handle.read_vec(table.offset_of(first), len)?;
                let claims = bytes
                    .chunks(table.slot_size() as usize)
                    .filter_map(Claim::parse);
                let used = claims.filter(|claim| claim.state != State::Reserved);
                keys.extend(used.map(|claim| claim.key));
            }
        }
        keys.sort_unstable();
        keys.dedup();
        Ok(keys.len() as u64)
    }

    /// Drops all keys, so that each can be used again, and frees their memory. Call it between two
    /// rounds of a job: a keyed addition that is running meanwhile can fail half done.
    pub fn forget(&self) -> Result<(), Error> {
        self.array.check_mutable()?;
        // We don't interpret the tables, because this is also the way to get rid of unusable ones.
        let Some(first) = self.fetch_tables()?.into_iter().next() else {
            return Ok(());
        };
        match self
            .array
            .open_allocation(&first)?
            .write_at(TOMBSTONE, &1u64.to_le_bytes())
        {
            Err(error) if !is_freed(&error) => return Err(error),
            _ => {}
        }
        self.known.store(Arc::default());
        let freed = self.array.free_children(first.generation);
        freed.map_err(|error| self.partly_done(error))
    }

    fn can_append(&self) -> bool {
        self.length_offset.is_some()
    }

    /// Returns the tables that we know, with our fencing token. The clone that opened them might
    /// have had another.
    fn known_tables(&self) -> Arc<Tables> {
        let known = self.known.load_full();
        let fence = self.array.fence();
        if known.0.iter().all(|table| table.handle.fence() == fence) {
            return known;
        }
        let mut tables = known.0.clone();
        for table in &mut tables {
            table.handle = table.handle.with_fence(fence);
        }
        Arc::new(Tables(tables))
    }

    fn fetch_tables(&self) -> Result<Vec<Allocation>, Error> {
        if self.is_private {
            return Err(self.group_has_ended());
        }
        self.array.children()
    }

    /// Fetches and opens the present tables.
    fn refresh(&self) -> Result<Arc<Tables>, Error> {
        let known = self.known_tables();
        let mut tables = Vec::new();
        for child in self.fetch_tables()? {
            // A new handle would have to ask its servers again whether the memory is ready.
            let open = known
                .0
                .iter()
                .find(|old| old.generation == child.generation);
            tables.push(match open {
                Some(table) => table.clone(),
                None => Table::open(&self.array, self.can_append(), &child)?,
            });
        }
        // Each handle fails after a restore. This makes sure that none is newer than the array's,
        // so that no call takes a slot in one memory and goes on with it in another.
        self.array.reconnect_epoch()?;
        let tables = Arc::new(Tables(tables));
        self.known.store(Arc::clone(&tables));
        Ok(tables)
    }

    /// Reads the buckets of `keys` in `tables`, or in the present tables if those were forgotten.
    fn look_up(&self, mut tables: Arc<Tables>, keys: &[Key]) -> Result<Lookup, Error> {
        loop {
            let mut lookups = [Lookup::new(tables, keys)];
            let result = Lookup::read_all(&self.array.whole(), &mut lookups).remove(0);
            let [lookup] = lookups;
            match self.replacement_for(&lookup, result)? {
                Some(present) => tables = present,
                None => return Ok(lookup),
            }
        }
    }

    /// Checks the `result` of reading a lookup. If its tables have been forgotten, we return the
    /// present ones, with which the caller must start again.
    fn replacement_for(
        &self,
        lookup: &Lookup,
        result: Result<(), Error>,
    ) -> Result<Option<Arc<Tables>>, Error> {
        match result {
            Ok(()) if self.is_private || !lookup.is_forgotten() => {
                if lookup.has_damaged_slot() {
                    return Err(Error::Usage(format!(
                        "the keys of {:?} are damaged, because a slot was overwritten: restore it \
                         from a snapshot, or forget its keys",
                        name_of(&self.array)
                    )));
                }
                Ok(None)
            }
            // The process that wrote the tombstone might have died before it freed the tables.
            Ok(()) => {
                let freed = self.array.free_children(lookup.tables.0[0].generation);
                freed.map_err(Error::of_unsent_request)?;
                self.refresh().map(Some)
            }
            Err(error) => self.replace_freed(&lookup.tables, error).map(Some),
        }
    }

    /// Fetches the new tables if `error` says that `seen` have been freed, and otherwise fails.
    fn replace_freed(&self, seen: &Tables, error: Error) -> Result<Arc<Tables>, Error> {
        if is_freed(&error) {
            let present = self.refresh()?;
            if present.round() != seen.round() {
                return Ok(present);
            }
        }
        Err(error)
    }

    /// Makes sure that we know a table beyond those `seen`, in which a key has found no room.
    ///
    /// The new table names its predecessor. Otherwise, if we were paused during a `forget`, we
    /// could add a table with the old round's ID to the new round.
    fn extend(&self, seen: &Tables) -> Result<(), Error> {
        if self.refresh()?.last_generation() != seen.last_generation() {
            return Ok(());
        }
        let writable = &seen.0[seen.first_writable()..];
        let table = TableSpec {
            round: seen.round().unwrap_or_else(random_round),
            slots: writable.last().map_or(FIRST_SLOTS, |last| 2 * last.slots()),
            can_append: self.can_append(),
            is_private: false,
        };
        let spec = table.allocation_for(&self.array);
        match self.array.add_child(seen.last_generation(), spec) {
            Ok(_) => self.refresh().map(drop),
            Err(Error::Metadata {
                status: status @ (Status::Full | Status::ExceedsCluster),
                message,
            }) => Err(Error::Metadata {
                status,
                message: format!(
                    "no room for the keys of {:?}, which need a little memory on each of its \
                     servers: {message}",
                    name_of(&self.array)
                ),
            }),
            // An empty table is no effect that the caller could notice.
            Err(error) => Err(error.of_unsent_request()),
        }
    }

    fn group_has_ended(&self) -> Error {
        Error::Usage(format!(
            "the parallel addition to {:?} that this chunk belongs to has ended, or its keys were \
             forgotten: make the whole call again if you still need it",
            name_of(&self.array)
        ))
    }

    /// Returns the error for a call with `digest`, whose key has the claim of another call.
    fn reused(&self, other: Claim, digest: Digest, is_complete: bool) -> Error {
        let state = if is_complete {
            "finished"
        } else {
            "unfinished"
        };
        let (difference, remedy) = if other.matches(digest, false) {
            (
                "values",
                "pass check_values=False (in C, 0; in Rust, use Array::check_values)",
            )
        } else {
            ("positions", "make its index and shape deterministic")
        };
        Error::KeyReused {
            is_complete,
            message: format!(
                "this key of {:?} belongs to an earlier, {state} call with other {difference}, so \
                 nothing was changed: give each call its own key, or if this is a rerun of that \
                 call, {remedy}",
                name_of(&self.array)
            ),
        }
    }

    /// Gives `error` an unknown outcome, because an earlier step of the call has had an effect.
    fn partly_done(&self, error: Error) -> Error {
        if error.outcome() == Outcome::Unknown {
            return error;
        }
        let server = self.array.home_server(0);
        self.array.pool(server).label().partly_done(error)
    }
}

/// Returns a random ID. `fastrand` would repeat the parent's numbers in a forked child.
fn random_round() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0
}

/// Whether a request failed because its allocation no longer exists.
fn is_freed(error: &Error) -> bool {
    error.is_metadata(Status::NotFound)
}
