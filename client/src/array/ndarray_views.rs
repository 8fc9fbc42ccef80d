//! The calls that take and return arrays of the `ndarray` crate, behind the feature `ndarray`.
//!
//! A view can have any strides. Unless it is in standard layout, we copy it.

use std::borrow::Cow;
use std::ops::Range;

use ndarray::{ArrayD, ArrayView, ArrayViewMut, Dimension};

use super::{Array, Element, Growth, Numeric, Selection};
use crate::Error;

impl<T: Element> Selection<'_, T> {
    /// Like [`Selection::to_vec`], but the result has the selection's shape.
    pub fn to_ndarray(&self) -> Result<ArrayD<T>, Error> {
        let shape: Vec<usize> = self.shape().iter().map(|length| *length as usize).collect();
        Ok(ArrayD::from_shape_vec(shape, self.to_vec()?).expect("one value for each element"))
    }

    /// Like [`Selection::read`], for a view with exactly the selection's shape.
    pub fn read_view<D: Dimension>(&self, mut into: ArrayViewMut<'_, T, D>) -> Result<(), Error> {
        self.check_shape(into.shape())?;
        if let Some(slice) = into.as_slice_mut() {
            return self.read(slice);
        }
        into.assign(&self.to_ndarray()?);
        Ok(())
    }

    /// Like [`Selection::write`], for a view with exactly the selection's shape.
    pub fn write_view<D: Dimension>(&self, values: ArrayView<'_, T, D>) -> Result<(), Error> {
        self.check_shape(values.shape())?;
        self.write(&row_major(values))
    }

    /// Like [`Selection::add`], for a view with exactly the selection's shape.
    pub fn add_view<D: Dimension>(&self, values: ArrayView<'_, T, D>) -> Result<(), Error>
    where
        T: Numeric,
    {
        self.check_shape(values.shape())?;
        self.add(&row_major(values))
    }

    fn check_shape(&self, shape: &[usize]) -> Result<(), Error> {
        if lengths(shape) == self.shape() {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "the view has shape {shape:?}: pass one with the selection's shape, {:?}",
            self.shape()
        )))
    }
}

impl<T: Element> Array<T> {
    /// Like [`Array::append`], for a view that has the array's shape apart from its first length.
    pub fn append_view<D: Dimension>(
        &self,
        rows: ArrayView<'_, T, D>,
    ) -> Result<Range<u64>, Error> {
        let shape = lengths(rows.shape());
        self.untyped.check_ndim(shape.len())?;
        self.untyped
            .check_row_shape(shape.get(1..).unwrap_or_default())?;
        let count = shape.first().copied().unwrap_or_default();
        let values = row_major(rows);
        self.untyped.grow(Growth::By(count), |new| {
            new.write_packed(T::bytes_of(&values))
        })
    }
}

fn lengths(shape: &[usize]) -> Vec<u64> {
    shape.iter().map(|length| *length as u64).collect()
}

fn row_major<T: Element, D: Dimension>(view: ArrayView<'_, T, D>) -> Cow<'_, [T]> {
    match view.to_slice() {
        Some(slice) => Cow::Borrowed(slice),
        None => Cow::Owned(view.iter().copied().collect()),
    }
}
