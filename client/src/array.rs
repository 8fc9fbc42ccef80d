//! Arrays: named memory with an element type and a shape, which Python, C and Fortran can use too.
//!
//! [`Array::create`] and [`Array::attach`] return an [`Array`]. You select some of its elements,
//! such as a list of rows or a rectangular *patch*, and then read, write or add to that
//! [`Selection`].
//!
//! ```
//! use mcomp_client::{Array, ArraySpec, Cluster};
//!
//! let cluster = Cluster::from_env()?;
//! let spec = ArraySpec::new(&[100_000, 3]).split();
//! let table = Array::<f32>::create(&cluster, "table", &spec)?;
//! table.rows(&[7, 8])?.add(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0])?;
//! assert_eq!(table.slice(8..9)?.to_vec()?, [4.0, 5.0, 6.0]);
//! // The 2 x 1 elements that start at (7, 2).
//! assert_eq!(table.patch(&[7, 2], &[2, 1])?.to_vec()?, [3.0, 6.0]);
//! # Ok::<(), mcomp_client::Error>(())
//! ```

// Servers know nothing about arrays. An array is an allocation with a label that describes its
// `Layout`. This module is the only code that reads or writes that label, in any language, and
// `docs/internals/arrays.md` specifies it.

mod annotations;
mod atomic;
mod dataset;
mod dtype;
mod growth;
mod keys;
mod layout;
mod mapped;
#[cfg(feature = "ndarray")]
mod ndarray_views;
mod selection;
mod shards;
mod spec;
mod typed;

use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use mcomp_wire::meta::{Allocation, AllocationSpec, EPHEMERAL, Replaces};

pub use atomic::Atomic;
pub use dtype::{AtomicElement, Element, Numeric};
pub use keys::Key;
pub use layout::Order;
pub use mapped::MappedArray;
pub use shards::Placement;
pub use spec::ArraySpec;
pub use typed::{Array, Selection};

// For mcomp's own bindings and commands.
#[doc(hidden)]
pub use {
    annotations::{dims_label, dims_of, fill_value_label, fill_value_of},
    dataset::{dataset_of, required_dataset},
    dtype::Dtype,
    growth::{Append, Growth},
    keys::{Addition, AppendKey, Claims, Group, Keys},
    layout::{LABEL, Layout, MAX_DIMS},
    selection::{Runs, UntypedSelection},
    shards::was_created_split,
};

use crate::{Cluster, Error, RenewedSession, Session, Status};

/// How often an append tries again after its fencing token was rejected. There is a
/// limit because another program's lease on the array causes the same error.
const MAX_LOST_TURNS: u32 = 10;

/// The keys of all labels that belong to an array, and which [`summary`] replaces in a listing.
#[doc(hidden)]
pub const LABELS: [&str; 8] = [
    LABEL,
    annotations::DIMS,
    annotations::FILL_VALUE,
    dataset::VARIABLE,
    shards::SPLIT.0,
    "attrs",
    "form",
    "packed",
];

/// The label that marks an array as empty, because an allocation always has at least one byte.
const EMPTY: (&str, &str) = ("length", "0");

/// An [`Array`] whose dtype is only known at run time, for the bindings. It transfers bytes.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct UntypedArray {
    handle: Cluster,
    layout: Arc<Layout>,
    keys: Keys,
    /// The handle of the dataset whose length the array shares, once we have looked it up.
    dataset: Arc<ArcSwapOption<Cluster>>,
    /// The session that holds the lock during an append. It is only opened by the first append.
    session: Arc<RenewedSession>,
}

impl UntypedArray {
    /// See [`Array::create`].
    pub fn create(
        cluster: &Cluster,
        name: &str,
        dtype: Dtype,
        spec: &ArraySpec,
    ) -> Result<UntypedArray, Error> {
        let layout = spec.layout(dtype)?;
        let mut labels = vec![(LABEL.to_owned(), layout.label())];
        if let Some(dims) = &spec.dims {
            labels.push(dims_label(dims, &layout)?);
        }
        if spec.placement == Placement::ALL_SERVERS {
            labels.push((shards::SPLIT.0.to_owned(), shards::SPLIT.1.to_owned()));
        }
        if layout.allocation_size() == 0 {
            labels.push((EMPTY.0.to_owned(), EMPTY.1.to_owned()));
        }
        let replaces = if spec.replace {
            Replaces::Anything
        } else {
            Replaces::Nothing
        };
        let attempt = || {
            // Until it is published, nobody can see the allocation, and it is freed with its
            // session. So an earlier failure certainly has no effect.
            let (session, draft) =
                allocate_draft(cluster, name, spec, &layout).map_err(Error::of_unsent_request)?;
            let published = session.publish(&draft, name, labels.clone(), replaces)?;
            Ok::<_, Error>((session, published))
        };
        let (_session, published) = match attempt() {
            // A network outage has outlasted the session.
            Err(error) if error.is_metadata(Status::NoSession) => attempt()?,
            result => result?,
        };
        UntypedArray::open(cluster.open_allocation(&published)?)
    }

    /// Opens the array that currently has this name, whichever language has created it.
    ///
    /// # Errors
    ///
    /// [`Status::NotFound`] if the name doesn't exist, and [`Error::Usage`] if it is not an array.
    pub fn attach(cluster: &Cluster, name: &str) -> Result<UntypedArray, Error> {
        UntypedArray::open(cluster.open(name)?)
    }

    /// Like [`Array::attach`], for a [handle](Cluster::open). This sends no message.
    pub fn open(handle: Cluster) -> Result<UntypedArray, Error> {
        let layout = Layout::of(allocation_of(&handle)?)?;
        Ok(UntypedArray {
            keys: Keys::new(&handle, &layout),
            layout: Arc::new(layout),
            dataset: Arc::default(),
            session: append_session(&handle),
            handle,
        })
    }

    /// Returns the name that the array had when it was opened.
    pub fn name(&self) -> &str {
        name_of(&self.handle)
    }

    /// Returns the handle for the array's bytes, for atomics, waits and mappings.
    pub fn handle(&self) -> &Cluster {
        &self.handle
    }

    /// Returns the dtype, order and strides.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// See [`Array::shape`].
    pub fn shape(&self) -> Result<Vec<u64>, Error> {
        let mut shape = self.layout.maxshape().to_vec();
        if self.layout.can_grow() {
            let mut word = [0; 8];
            match self.layout.length_offset() {
                Some(offset) => self.handle.read_at(offset, &mut word)?,
                None => self.dataset()?.read_at(dataset::LENGTH_OFFSET, &mut word)?,
            }
            shape[0] = self.layout.length_from(word, self.name())?;
        }
        Ok(shape)
    }

    fn dataset(&self) -> Result<Arc<Cluster>, Error> {
        if let Some(handle) = self.dataset.load_full() {
            return Ok(handle);
        }
        let variable = allocation_of(&self.handle)?;
        let dataset = dataset_of(variable, |name| self.handle.allocation_named(name))?;
        let handle = Arc::new(self.handle.open_allocation(&dataset)?);
        self.dataset.store(Some(Arc::clone(&handle)));
        Ok(handle)
    }

    /// See [`Array::dims`].
    pub fn dims(&self) -> Result<Option<Vec<String>>, Error> {
        dims_of(allocation_of(&self.handle)?, &self.layout)
    }

    /// See [`Array::shards`].
    pub fn shards(&self) -> Result<Vec<(u32, Range<u64>)>, Error> {
        let shape = self.shape()?;
        let rows = shape.get(self.layout.split_axis()).copied().unwrap_or(1);
        Ok(self.layout.shards(&self.handle, 0..rows))
    }

    /// Selects the whole array.
    pub fn all(&self) -> Result<UntypedSelection<'_>, Error> {
        let shape = self.shape()?;
        let start = vec![0; shape.len()];
        UntypedSelection::patch(&self.handle, &self.layout, Some(&self.keys), &start, &shape)
    }

    /// See [`Array::patch`].
    pub fn patch(&self, start: &[u64], count: &[u64]) -> Result<UntypedSelection<'_>, Error> {
        self.check_ndim(start.len())?;
        self.check_ndim(count.len())?;
        let shape = self.shape()?;
        for axis in 0..shape.len() {
            if start[axis].saturating_add(count[axis]) > shape[axis] {
                // We speak of an offset and not of an index, because Fortran's indices start at 1.
                return Err(Error::Usage(format!(
                    "the patch of {count:?} elements at the offset {start:?} reaches outside {:?}: \
                     keep it within the shape {shape:?}",
                    self.name()
                )));
            }
        }
        UntypedSelection::patch(&self.handle, &self.layout, Some(&self.keys), start, count)
    }

    /// Selects the rows from `start` up to `end`, or up to the array's current length.
    fn slice(&self, start: u64, end: Option<u64>) -> Result<UntypedSelection<'_>, Error> {
        let mut count = self.shape()?;
        let length = self.length_in(&count)?;
        let end = end.unwrap_or(length);
        if start > end || end > length {
            return Err(Error::Usage(format!(
                "{:?} has no rows {start}..{end}: use a range within 0..{length}",
                self.name()
            )));
        }
        count[0] = end - start;
        // The other dimensions start at zero, so they add nothing to the offset.
        UntypedSelection::patch(
            &self.handle,
            &self.layout,
            Some(&self.keys),
            &[start],
            &count,
        )
    }

    fn length_in(&self, shape: &[u64]) -> Result<u64, Error> {
        shape.first().copied().ok_or_else(|| {
            Error::Usage(format!(
                "{:?} has no dimensions, and so no rows: select all of it",
                self.name()
            ))
        })
    }

    /// See [`Array::rows`].
    pub fn rows(&self, positions: &[u64]) -> Result<UntypedSelection<'_>, Error> {
        let length = self.length_in(&self.shape()?)?;
        if let Some(position) = positions.iter().find(|position| **position >= length) {
            return Err(Error::Usage(format!(
                "{:?} has no row {position}: use positions below {length}",
                self.name()
            )));
        }
        UntypedSelection::rows(&self.handle, &self.layout, Some(&self.keys), positions)
    }

    /// Like [`Array::append_once`], for the bytes of `count` rows of any dtype.
    pub fn append_packed_once(
        &self,
        count: u64,
        rows: &[u8],
        key: Key,
    ) -> Result<Range<u64>, Error> {
        let key = self.keys.append_key(key, count, rows);
        self.run_append(
            |session| Append::begin_once(&self.handle, &self.layout, session, &key),
            |selection| selection.write_packed(rows),
        )
    }

    /// See [`Array::check_values`].
    #[must_use]
    pub fn check_values(&self, check_values: bool) -> UntypedArray {
        UntypedArray {
            keys: self.keys.check_values(check_values),
            ..self.clone()
        }
    }

    /// See [`Array::pending`].
    pub fn pending(&self, keys: &[Key]) -> Result<Vec<bool>, Error> {
        self.keys.pending(keys)
    }

    /// Drops all of the array's keys; see [`Keys::forget`].
    pub fn forget(&self) -> Result<(), Error> {
        self.keys.forget()
    }

    /// Returns the number of keys in use; see [`Keys::count`].
    pub fn key_count(&self) -> Result<u64, Error> {
        self.keys.count()
    }

    /// See [`Array::resize`].
    pub fn resize(&self, length: u64) -> Result<(), Error> {
        let element = fill_value_of(allocation_of(&self.handle)?, &self.layout)?;
        self.grow(Growth::To(length), |rows| rows.fill(&element))?;
        Ok(())
    }

    /// Like [`Array::append`], but calls `write` for the new rows while it holds the lock. `write`
    /// must write every element, because the rows can contain the remains of a failed append. It
    /// is called again if this process loses its turn.
    pub fn grow(
        &self,
        growth: Growth,
        write: impl FnMut(&UntypedSelection<'_>) -> Result<(), Error>,
    ) -> Result<Range<u64>, Error> {
        self.run_append(
            |session| Append::begin(&self.handle, &self.layout, session, growth),
            write,
        )
    }

    fn run_append(
        &self,
        begin: impl Fn(&Arc<Session>) -> Result<Append, Error>,
        mut write: impl FnMut(&UntypedSelection<'_>) -> Result<(), Error>,
    ) -> Result<Range<u64>, Error> {
        for _ in 0..MAX_LOST_TURNS {
            match self.take_turn(&begin, &mut write) {
                Err(error) if growth::is_lock_lost(&error) => {}
                result => return result,
            }
        }
        self.take_turn(begin, write)
    }

    fn take_turn(
        &self,
        begin: impl Fn(&Arc<Session>) -> Result<Append, Error>,
        write: impl FnOnce(&UntypedSelection<'_>) -> Result<(), Error>,
    ) -> Result<Range<u64>, Error> {
        if self.handle.fence().is_some() {
            return Err(Error::Usage(format!(
                "{:?} was opened with a fencing token: append without it, because appends take a \
                 lock of their own",
                self.name()
            )));
        }
        // Before the commit, no failure has an effect: nobody will ever see the rows.
        let append = self.session.run(begin).map_err(Error::of_unsent_request)?;
        if append.is_repeated() {
            return append.commit();
        }
        let written = write(&append.selection()?);
        if let Err(error) = written {
            // If some of the rows were written, the error doesn't tell why the others weren't.
            if matches!(error, Error::Unknown(_)) && append.abort() {
                return Err(growth::lost_turn(self.name()));
            }
            return Err(error.of_unsent_request());
        }
        append.commit()
    }

    /// Fails with [`Error::Usage`] unless the array has `ndim` dimensions.
    pub fn check_ndim(&self, ndim: usize) -> Result<(), Error> {
        let own = self.layout.maxshape().len();
        if ndim == own {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "{:?} has shape {:?}, not {ndim} dimensions: access it with {own} dimensions",
            self.name(),
            self.shape()?
        )))
    }

    /// Fails with [`Error::Usage`] unless the array's rows have the shape `row_shape`.
    pub fn check_row_shape(&self, row_shape: &[u64]) -> Result<(), Error> {
        let own = self.layout.maxshape().get(1..).unwrap_or_default();
        if row_shape == own {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "the rows of {:?} have shape {own:?}, not {row_shape:?}: pass whole rows",
            self.name()
        )))
    }
}

/// Describes an array in one line, as in `float32 (time: 12, lat: 180)`. Returns `None` if the
/// allocation is not a valid array. The result can contain control characters.
///
/// The current length of an array that can grow is not in its labels, so we show its limit instead,
/// as in `<=1000`. We mention the order only if it is not the default, "C".
#[doc(hidden)]
pub fn summary(allocation: &Allocation) -> Option<String> {
    let layout = Layout::of(allocation).ok()?;
    let dims = dims_of(allocation, &layout).ok()?;
    let mut axes: Vec<String> = layout.maxshape().iter().map(u64::to_string).collect();
    if layout.can_grow() {
        axes[0].insert_str(0, "<=");
    }
    for (axis, dim) in axes.iter_mut().zip(dims.unwrap_or_default()) {
        *axis = format!("{dim}: {axis}");
    }
    let order = match layout.order() {
        Order::C => "",
        Order::F => " order F",
    };
    Some(format!("{} ({}){order}", layout.dtype(), axes.join(", ")))
}

/// Allocates and initializes the memory of a new array, without a name and in a new session.
fn allocate_draft(
    cluster: &Cluster,
    name: &str,
    spec: &ArraySpec,
    layout: &Layout,
) -> Result<(Session, Allocation), Error> {
    let parts = layout.parts(cluster, &spec.placement)?;
    let session = cluster.session()?;
    if !spec.replace {
        if let Some(lock) = session.lock_creation(name, Some(layout.allocation_size()), true)? {
            lock.keep_for_session();
        }
        // Without this check, a cluster that has no room for a second copy would report that it is
        // full.
        if cluster.allocation_named(name)?.is_some() {
            return Err(Error::Metadata {
                status: Status::Exists,
                message: format!("{name:?} already exists: attach to it, free it, or replace it"),
            });
        }
    }
    let draft = session.allocate(AllocationSpec {
        size: layout.allocation_size().max(1),
        labels: vec![(EPHEMERAL.0.to_owned(), EPHEMERAL.1.to_owned())],
        parts,
        flexible: spec.placement.is_flexible(),
        ..AllocationSpec::default()
    })?;
    if layout.can_grow() {
        layout.set_initial_length(&cluster.open_allocation(&draft)?, spec.shape[0])?;
    }
    Ok((session, draft))
}

/// Returns the session that all arrays of a client share, so that a program needs only one
/// heartbeat thread however many arrays it appends to. It closes with the last of those arrays.
fn append_session(handle: &Cluster) -> Arc<RenewedSession> {
    let mut shared = handle.metadata_pool().append_session.lock();
    if let Some(session) = shared.as_ref().and_then(Weak::upgrade) {
        return session.downcast().expect("only this function stores it");
    }
    let session = Arc::new(RenewedSession::new(handle.whole().with_fence(None)));
    *shared = Some(Arc::downgrade(&session) as Weak<dyn Any + Send + Sync>);
    session
}

fn allocation_of(handle: &Cluster) -> Result<&Allocation, Error> {
    let problem = "the whole cluster is not an array: open the array's name first";
    handle
        .allocation()
        .ok_or_else(|| Error::Usage(problem.to_owned()))
}

/// Returns the name of a handle's allocation, for error messages.
fn name_of(handle: &Cluster) -> &str {
    let name = handle.allocation().and_then(|own| own.name.as_deref());
    name.unwrap_or_default()
}

fn find_label<'a>(allocation: &'a Allocation, wanted: &str) -> Option<&'a str> {
    let (_, text) = allocation.labels.iter().find(|(key, _)| key == wanted)?;
    Some(text)
}
