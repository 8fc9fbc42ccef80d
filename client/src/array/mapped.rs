//! Arrays in the program's own address space.

use std::marker::PhantomData;

use mcomp_pager::{View, ViewElement};

use super::typed::offset_in;
use super::{Array, Element, Layout};
use crate::mapping::units::Units;
use crate::{Cluster, Error, MappedCopy, Mapping, Place};

/// An [`Array`] whose elements are accessed with loads and stores instead of requests.
///
/// Each access is atomic, with relaxed ordering. [`Mapping`] describes the consistency between
/// machines, and what happens after failures. For a mapping that is read-only, can be prefetched or
/// survives a fork, map the array's [handle](Array::handle) instead.
///
/// If the array is removed or replaced, this value keeps its old memory, like an open file that
/// has been deleted.
///
/// ```
/// # use mcomp_client::{Array, ArraySpec, Cluster};
/// # let cluster = Cluster::from_env()?;
/// let heat = Array::<f64>::create(&cluster, "heat", &ArraySpec::new(&[100, 100]))?;
/// let cells = heat.map()?;
/// cells.set(&[3, 4], cells.get(&[3, 5]) + 0.5);
/// assert_eq!(heat.get(&[3, 4])?, 0.5);
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Debug)]
pub struct MappedArray<T> {
    mapping: Mapping,
    shape: Vec<u64>,
    strides: Vec<u64>,
    element: PhantomData<T>,
}

impl<T: Element + ViewElement> Array<T> {
    /// Maps the rows that the array has now. It fails like [`Cluster::map`](crate::Cluster::map).
    pub fn map(&self) -> Result<MappedArray<T>, Error> {
        let mapping = self.handle().map_range(0, self.handle().size())?;
        // Check the alignment now, so that no access has to return an error.
        mapping.view::<T>()?;
        Ok(MappedArray {
            mapping,
            shape: self.shape()?,
            strides: self.untyped.layout().strides().to_vec(),
            element: PhantomData,
        })
    }
}

impl<T: Element + ViewElement> MappedArray<T> {
    /// Returns the number of mapped elements in each dimension.
    pub fn shape(&self) -> &[u64] {
        &self.shape
    }

    /// Loads an element.
    ///
    /// # Panics
    ///
    /// Unless `index` has one position for each dimension, and is in bounds.
    #[inline]
    #[track_caller]
    pub fn get(&self, index: &[u64]) -> T {
        self.view().get(self.position_of(index))
    }

    /// Stores an element. It panics like [`MappedArray::get`].
    #[inline]
    #[track_caller]
    pub fn set(&self, index: &[u64], value: T) {
        self.view().set(self.position_of(index), value);
    }

    /// Waits until the servers have all earlier stores; see [`Mapping::sync`].
    pub fn sync(&self) -> Result<(), Error> {
        Ok(self.mapping.sync()?)
    }

    #[inline]
    fn view(&self) -> View<'_, T> {
        self.mapping.view().expect("`map` has checked it")
    }

    #[inline]
    #[track_caller]
    fn position_of(&self, index: &[u64]) -> usize {
        match offset_in(&self.shape, &self.strides, index) {
            Some(offset) => offset as usize / size_of::<T>(),
            None => panic!("index {index:?} is outside the shape {:?}", self.shape),
        }
    }
}

impl Cluster {
    /// Maps a private copy of some memory, which the program synchronizes with the servers at
    /// locks and barriers. This suits many writers that share a page. `place` is an allocation's
    /// name or a part of one, in the syntax of [`Place::parse`].
    ///
    /// A mapped copy works on any machine, with replicated memory, and without special privileges.
    /// It uses twice the mapped size in private memory.
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<f64>::create(&cluster, "cells", &ArraySpec::new(&[512]))?;
    /// let session = cluster.session()?;
    /// let mut grid = cluster.map_copy("cells")?;
    /// let wait = std::time::Duration::from_secs(10);
    /// let mut locked = grid.lock(&session, "grid-lock", wait)?; // fetches the latest values
    /// locked.values_mut::<f64>()[7] += 0.5;
    /// locked.unlock()?; // sends the changed element
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    pub fn map_copy(&self, place: &str) -> Result<MappedCopy, Error> {
        let place = Place::parse(place)?.open_named(self)?;
        place.memory.map_copy_range(place.offset, place.len)
    }

    /// Maps the `len` bytes starting at `addr`, like [`Cluster::map_copy`]. On the whole
    /// cluster, as opposed to a [handle](Cluster::open) for one allocation, the mapping ignores
    /// allocations, so it doesn't know an array's elements either.
    pub fn map_copy_range(&self, addr: u64, len: u64) -> Result<MappedCopy, Error> {
        MappedCopy::new(self, addr, len, self.array_units())
    }

    /// Returns `None` unless this is the handle of an array whose elements have several bytes.
    fn array_units(&self) -> Option<Units> {
        let layout = Layout::of(self.allocation()?).ok()?;
        let element_bytes = layout.dtype().itemsize();
        let (_, row_bytes) = layout.rows();
        // The rows of an empty array can have no bytes.
        (element_bytes > 1).then(|| Units::new(row_bytes.max(element_bytes), element_bytes))
    }
}
