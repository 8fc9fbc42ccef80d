//! The arrays of Rust programs, whose element type is checked once, when they are opened.
//!
//! This layer only reinterprets slices as bytes and turns indices into offsets. The work is done by
//! the untyped array, which the other languages share.

use std::borrow::Cow;
use std::marker::PhantomData;
use std::ops::{Bound, Range, RangeBounds};

use mcomp_wire::AccumulateOp;
use mcomp_wire::meta::Fence;

use super::{
    ArraySpec, Dtype, Element, Growth, Key, Layout, Numeric, Order, Runs, UntypedArray,
    UntypedSelection, allocation_of,
};
use crate::local_memory::with_capacity;
use crate::{Cluster, Error, Status};

/// An array of `T` in a cluster's memory, shared by every process that attaches to its name.
///
/// Clones are cheap, and any number of threads can use one array. Once the array has been freed or
/// replaced, all calls fail with [`Status::NotFound`].
///
/// If the array can grow, each call that selects elements or returns a shape first reads the
/// array's length, which costs a round trip.
///
/// Other processes can change any element at any time, so an array never lends a reference to its
/// memory. Values are copied in and out, and have the array's type:
///
/// ```
/// # use mcomp_client::{Array, ArraySpec, Cluster};
/// # let cluster = Cluster::from_env()?;
/// let sums = Array::<i64>::create(&cluster, "sums", &ArraySpec::new(&[2]))?;
/// sums.all()?.add(&[1, 1])?;
/// assert_eq!(sums.get(&[0])?, 1);
/// assert!(Array::<f64>::attach(&cluster, "sums").is_err());
/// # Ok::<(), mcomp_client::Error>(())
/// ```
///
/// Values of another type don't compile:
///
/// ```compile_fail,E0308
/// # use mcomp_client::{Array, ArraySpec, Cluster};
/// # let cluster = Cluster::from_env()?;
/// # let sums = Array::<i64>::create(&cluster, "sums", &ArraySpec::new(&[2]))?;
/// sums.all()?.add(&[0.5, 0.5])?;
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Array<T> {
    pub(super) untyped: UntypedArray,
    element: PhantomData<T>,
}

impl<T: Element> Array<T> {
    /// Creates an array whose elements are zero. It exists until some program removes it.
    ///
    /// Programs that create the same name take turns, so only one of them needs the memory. The
    /// others get [`Status::Exists`], and can then attach.
    ///
    /// # Errors
    ///
    /// - [`Error::Usage`]: `spec` contradicts itself.
    /// - [`Status::Exists`]: the name is taken, and `spec` doesn't ask to replace it.
    /// - [`Status::Full`]: the cluster, or a server that `spec` names, has too little free memory.
    /// - [`Status::ExceedsCluster`]: even an empty cluster would be too small.
    pub fn create(cluster: &Cluster, name: &str, spec: &ArraySpec) -> Result<Self, Error> {
        Self::checked(UntypedArray::create(cluster, name, Dtype::of::<T>(), spec)?)
    }

    /// Opens the array that currently has this name, whichever language has created it.
    ///
    /// # Errors
    ///
    /// [`Status::NotFound`] if the name doesn't exist, and [`Error::Usage`] if it is not an array
    /// of `T`.
    pub fn attach(cluster: &Cluster, name: &str) -> Result<Self, Error> {
        Self::checked(UntypedArray::attach(cluster, name)?)
    }

    /// Creates the array unless its name exists, and otherwise attaches to it. So all workers of a
    /// job can make the same call, also after a resume.
    ///
    /// # Errors
    ///
    /// Those of [`Array::create`] and [`Array::attach`]. Also [`Error::Usage`] if `spec` asks to
    /// replace the array, or if the existing one has another shape, order or alignment. For an
    /// array that can grow, we only compare the largest shape.
    pub fn create_or_attach(
        cluster: &Cluster,
        name: &str,
        spec: &ArraySpec,
    ) -> Result<Self, Error> {
        if spec.replace {
            return Err(Error::Usage(format!(
                "cannot both replace {name:?} and attach to it: call Array::create instead"
            )));
        }
        let array = match Self::create(cluster, name, spec) {
            Err(error) if error.is_metadata(Status::Exists) => Self::attach(cluster, name)?,
            created => return created,
        };
        let existing = array.untyped.layout().label();
        let wanted = spec.layout(Dtype::of::<T>())?.label();
        if existing != wanted {
            return Err(Error::Usage(format!(
                "{name:?} exists as {existing}, not as {wanted}: remove it, or use another name"
            )));
        }
        Ok(array)
    }

    fn checked(untyped: UntypedArray) -> Result<Self, Error> {
        untyped
            .layout()
            .check_dtype(&Dtype::of::<T>(), untyped.name())?;
        Ok(Array {
            untyped,
            element: PhantomData,
        })
    }

    /// Frees the array for all programs. If it has been replaced, this fails with
    /// [`Status::NotFound`], and the new array stays.
    pub fn remove(self) -> Result<(), Error> {
        let allocation = allocation_of(self.handle())?;
        let session = self.handle().whole().session()?;
        session.free(allocation.addr, Some(allocation.generation))?;
        Ok(())
    }

    /// Returns the name that the array had when it was opened.
    pub fn name(&self) -> &str {
        self.untyped.name()
    }

    /// Returns the number of elements that each dimension has now.
    pub fn shape(&self) -> Result<Vec<u64>, Error> {
        self.untyped.shape()
    }

    /// Returns the names of the dimensions, or `None` if the array was created without them.
    pub fn dims(&self) -> Result<Option<Vec<String>>, Error> {
        self.untyped.dims()
    }

    /// Returns the ID of each server that holds a part of the array, together with that part's
    /// positions in the first dimension, or in the last one for [`Order::F`].
    pub fn shards(&self) -> Result<Vec<(u32, Range<u64>)>, Error> {
        self.untyped.shards()
    }

    /// Reads one element. To read many, [select](Array::rows) them, which saves round trips.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] unless `index` has one position for each dimension, and is in bounds.
    pub fn get(&self, index: &[u64]) -> Result<T, Error> {
        let offset = self.offset_of(index)?;
        let mut value = [T::default()];
        T::read_with(&mut value, |bytes| self.handle().read_at(offset, bytes))?;
        Ok(value[0])
    }

    /// Overwrites one element. It fails like [`Array::get`].
    pub fn set(&self, index: &[u64], value: T) -> Result<(), Error> {
        self.handle()
            .write_at(self.offset_of(index)?, T::bytes_of(&[value]))
    }

    /// Selects the whole array.
    pub fn all(&self) -> Result<Selection<'_, T>, Error> {
        self.untyped.all().map(Selection::new)
    }

    /// Selects a range of positions in the first dimension, like `a[start:end]` in NumPy.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the range is reversed, or reaches outside the array.
    pub fn slice(&self, rows: impl RangeBounds<u64>) -> Result<Selection<'_, T>, Error> {
        let start = match rows.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match rows.end_bound() {
            Bound::Included(last) => Some(last.saturating_add(1)),
            Bound::Excluded(end) => Some(*end),
            Bound::Unbounded => None,
        };
        self.untyped.slice(start, end).map(Selection::new)
    }

    /// Selects the rows at these positions of the first dimension, like `a[positions]` in NumPy. If
    /// a position is repeated, the last write wins, and additions accumulate.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if a row doesn't exist.
    pub fn rows(&self, positions: &[u64]) -> Result<Selection<'_, T>, Error> {
        self.untyped.rows(positions).map(Selection::new)
    }

    /// Selects the patch that has `count[d]` elements in dimension `d`, beginning at the index
    /// `start[d]`. It can be empty.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] unless both lists have one number for each dimension, and the patch lies
    /// within the array.
    pub fn patch(&self, start: &[u64], count: &[u64]) -> Result<Selection<'_, T>, Error> {
        self.untyped.patch(start, count).map(Selection::new)
    }

    /// Adds one or more rows to the end of an array that was created with
    /// [`ArraySpec::max_rows`], and returns their positions. `values` is in row-major order.
    ///
    /// The call is atomic: readers and snapshots see either all of the new rows or none. Appenders
    /// in all languages take turns through a lock, which costs five round trips per call. If one of
    /// them is stopped or killed, the others continue after at most 10 seconds. A process that has
    /// lost its turn that way, or in a network outage, tries again.
    ///
    /// # Errors
    ///
    /// - [`Error::Usage`]: `values` is not a whole number of rows, the array has no room for them,
    ///   or it carries a [fencing token](Array::fenced).
    ///
    /// Unless the error's [outcome](Error::outcome) is unknown, no rows were added.
    pub fn append(&self, values: &[T]) -> Result<Range<u64>, Error> {
        let count = self.count_rows(values)?;
        self.untyped.grow(Growth::By(count), |rows| {
            rows.write_packed(T::bytes_of(values))
        })
    }

    /// Like [`Array::append`], but adds the rows only once, however many threads and processes make
    /// this call with this key. All of them get the same positions. If no rows are added, the key
    /// stays unused.
    ///
    /// # Errors
    ///
    /// Also [`Error::KeyReused`], if the key belongs to a call with other values. After an unknown
    /// outcome, repeat the call.
    pub fn append_once(&self, values: &[T], key: impl Into<Key>) -> Result<Range<u64>, Error> {
        self.untyped
            .append_packed_once(self.count_rows(values)?, T::bytes_of(values), key.into())
    }

    /// Grows the array to `length` rows. The new elements get the array's fill value, which is zero
    /// unless Python has chosen another. Atomicity and errors are those of [`Array::append`], and
    /// the array can't shrink.
    pub fn resize(&self, length: u64) -> Result<(), Error> {
        self.untyped.resize(length)
    }

    /// Returns a clone that checks repeated keys differently. With `true`, the default, a call must
    /// have the same values as its key's first call. With `false`, only the positions must match
    /// (for an append, the number of rows).
    ///
    /// Pass `false` if your results vary between runs, as the last digits from a GPU do. Each
    /// element then gets its value from exactly one attempt, even if the first one checked values.
    #[must_use]
    pub fn check_values(&self, check_values: bool) -> Self {
        Array {
            untyped: self.untyped.check_values(check_values),
            element: PhantomData,
        }
    }

    /// Returns, for each key, whether its call has yet to finish, so that a job which is run again
    /// can skip the finished tasks.
    pub fn pending(&self, keys: &[Key]) -> Result<Vec<bool>, Error> {
        self.untyped.pending(keys)
    }

    /// Drops all of the array's keys, so that they count again. The elements keep their values.
    /// Call it only when no keyed call is running or might be repeated.
    pub fn forget(&self) -> Result<(), Error> {
        self.untyped.forget()
    }

    /// Returns the number of keys in use, whether or not their calls have finished.
    pub fn key_count(&self) -> Result<u64, Error> {
        self.untyped.key_count()
    }

    /// Returns a clone whose calls carry the fencing token of a [`Lock`](crate::Lock), so that a
    /// holder that has lost the lock can't overwrite its successor's values. See
    /// [`Cluster::fenced`].
    #[must_use]
    pub fn fenced(&self, fence: Fence) -> Self {
        let untyped = UntypedArray {
            handle: self.handle().fenced(fence),
            keys: self.untyped.keys.fenced(fence),
            ..self.untyped.clone()
        };
        Array {
            untyped,
            element: PhantomData,
        }
    }

    /// Returns the [handle](Cluster::open) for the array's bytes, for example to use them in a
    /// [`Batch`](crate::Batch).
    pub fn handle(&self) -> &Cluster {
        self.untyped.handle()
    }

    /// Returns the byte offset of an element, after checking its index.
    pub(super) fn offset_of(&self, index: &[u64]) -> Result<u64, Error> {
        let layout = self.untyped.layout();
        let shape = if layout.can_grow() {
            Cow::Owned(self.shape()?)
        } else {
            Cow::Borrowed(layout.maxshape())
        };
        offset_in(&shape, layout.strides(), index).ok_or_else(|| {
            Error::Usage(format!(
                "{:?} has no element {index:?}: use an index within the shape {shape:?}",
                self.name()
            ))
        })
    }

    fn count_rows(&self, values: &[T]) -> Result<u64, Error> {
        let row_len: u64 = self.untyped.layout().maxshape().iter().skip(1).product();
        let len = values.len() as u64;
        if !len.is_multiple_of(row_len) {
            return Err(Error::Usage(format!(
                "cannot append {len} elements to {:?}: pass whole rows of {row_len} elements",
                self.name()
            )));
        }
        Ok(len.checked_div(row_len).unwrap_or(0))
    }
}

/// Returns the byte offset of the element at `index`, or `None` if `shape` has no such element.
#[inline]
pub(super) fn offset_in(shape: &[u64], strides: &[u64], index: &[u64]) -> Option<u64> {
    if index.len() != shape.len() {
        return None;
    }
    let mut offset = 0;
    for axis in 0..index.len() {
        if index[axis] >= shape[axis] {
            return None;
        }
        offset += index[axis] * strides[axis];
    }
    Some(offset)
}

/// Some elements of an [`Array`]: a patch, or a list of rows.
///
/// Your buffers hold the elements in row-major order, whatever the array's order is. So a value has
/// the same indices in every language. With an array in order "F", that costs a copy.
///
/// The servers locate the selected elements, so only those cross the network. Each number is
/// accessed atomically, but a call as a whole is not atomic.
///
/// # Errors
///
/// Besides the errors of a [`Cluster`], a call fails with [`Error::Usage`] unless the buffer has
/// exactly the selected number of elements.
#[derive(Debug)]
pub struct Selection<'a, T> {
    untyped: UntypedSelection<'a>,
    element: PhantomData<T>,
}

impl<'a, T: Element> Selection<'a, T> {
    fn new(untyped: UntypedSelection<'a>) -> Self {
        Selection {
            untyped,
            element: PhantomData,
        }
    }

    /// Returns the number of selected elements in each dimension.
    pub fn shape(&self) -> &[u64] {
        self.untyped.shape()
    }

    /// Returns the number of selected elements, which your slices must have too.
    pub fn len(&self) -> usize {
        self.untyped.nbytes() / size_of::<T>()
    }

    /// Whether no element is selected.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Reads the elements into a new vector.
    pub fn to_vec(&self) -> Result<Vec<T>, Error> {
        let mut values = with_capacity(self.len() as u64)?;
        // Touch the pages now, so that they count if the read checks for a temporary buffer.
        values.resize(self.len(), T::default());
        self.read(&mut values)?;
        Ok(values)
    }

    /// Reads the elements into `into`.
    pub fn read(&self, into: &mut [T]) -> Result<(), Error> {
        let runs = self.runs_in_slice(into)?;
        T::read_with(into, |bytes| {
            let Some(runs) = runs else {
                return self.untyped.read_packed(bytes);
            };
            let mut packed = runs.packed_buffer()?;
            self.untyped.read_packed(&mut packed)?;
            runs.visit(|at, from, len| bytes[at..][..len].copy_from_slice(&packed[from..][..len]));
            Ok(())
        })
    }

    /// Overwrites the elements. When the call returns, every process sees the new values.
    pub fn write(&self, values: &[T]) -> Result<(), Error> {
        self.untyped.write_packed(&self.pack(values)?)
    }

    /// Sets every element to `value`, which crosses the network only once per request.
    pub fn fill(&self, value: T) -> Result<(), Error> {
        self.untyped.fill(T::bytes_of(&[value]))
    }

    /// Checks the length of a slice, and returns how to reorder it, unless it is packed already.
    fn runs_in_slice(&self, values: &[T]) -> Result<Option<Runs>, Error> {
        if size_of_val(values) != self.untyped.nbytes() {
            return Err(Error::Usage(format!(
                "the slice has {} elements, but the selection of {:?} has shape {:?}: pass {}",
                values.len(),
                self.untyped.name(),
                self.shape(),
                self.len()
            )));
        }
        if self.untyped.is_row_major() {
            return Ok(None);
        }
        let row_major = Layout::dense(Dtype::of::<T>(), self.shape(), Order::C)?;
        let runs = self.untyped.runs_in(row_major.strides());
        Ok((!runs.is_contiguous()).then_some(runs))
    }

    fn pack<'v>(&self, values: &'v [T]) -> Result<Cow<'v, [u8]>, Error> {
        let runs = self.runs_in_slice(values)?;
        let bytes = T::bytes_of(values);
        let Some(runs) = runs else {
            return Ok(Cow::Borrowed(bytes));
        };
        let mut packed = runs.packed_buffer()?;
        runs.visit(|at, to, len| packed[to..][..len].copy_from_slice(&bytes[at..][..len]));
        Ok(Cow::Owned(packed))
    }
}

impl<T: Numeric> Selection<'_, T> {
    /// Adds `values` to the elements, like `numpy.add.at`. The servers compute the sums, so
    /// concurrent additions are never lost. Integers wrap around, and NaN propagates.
    pub fn add(&self, values: &[T]) -> Result<(), Error> {
        self.accumulate(AccumulateOp::Add, values)
    }

    /// Like [`Selection::add`], but counts only once, however many threads and processes make this
    /// call with this key.
    ///
    /// If an earlier call with the key has finished, this one sends no data. If it was interrupted
    /// or is still running, this one adds what is missing. The key costs three more round trips,
    /// and belongs to the array until [`Array::forget`].
    ///
    /// # Errors
    ///
    /// - [`Error::KeyReused`]: the key belongs to a call with other elements or values.
    /// - [`Status::Full`]: a server of the array has no room for more keys.
    /// - [`Error::Unknown`]: repeat the call. With replicas, an interrupted call can't be resumed,
    ///   so each repetition waits for the timeout and fails in this way, without adding anything.
    pub fn add_once(&self, values: &[T], key: impl Into<Key>) -> Result<(), Error> {
        self.untyped
            .add_packed_once(&self.pack(values)?, key.into())
    }

    /// Like [`Selection::add`], but can also keep the minimum or the maximum. Complex numbers only
    /// support additions.
    pub fn accumulate(&self, op: AccumulateOp, values: &[T]) -> Result<(), Error> {
        self.untyped.accumulate_packed(op, &self.pack(values)?)
    }
}
