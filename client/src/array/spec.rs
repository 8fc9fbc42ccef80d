//! The description of an array that is to be created.

use super::{Dtype, Element, Layout, Order, Placement};
use crate::Error;

/// The arguments of [`Array::create`](super::Array::create), which mean the same as those of
/// Python's `mcomp.create`. Start from [`ArraySpec::of`], because later releases can add fields.
#[derive(Clone, Debug)]
pub struct ArraySpec {
    /// The type of the elements.
    pub dtype: Dtype,
    /// The number of elements in each dimension.
    pub shape: Vec<u64>,
    /// Lets the array grow up to this shape, which can differ from `shape` only in the first
    /// dimension. This requires [`Order::C`], and reserves all the memory at once.
    pub maxshape: Option<Vec<u64>>,
    /// The order of the elements in memory.
    pub order: Order,
    /// Pads each row to a power of two in bytes, so that a read never returns a half-written row.
    /// This requires [`Order::C`] and rows of at most 4 KiB.
    pub align_rows: bool,
    /// One name for each dimension.
    pub dims: Option<Vec<String>>,
    /// The servers that hold the array.
    pub placement: Placement,
    /// Atomically replaces any allocation that has the name. The cluster briefly needs room for
    /// both.
    pub replace: bool,
}

impl ArraySpec {
    /// Describes a row-major array of fixed size with elements of type `T`, on any server.
    pub fn of<T: Element>(shape: &[u64]) -> ArraySpec {
        ArraySpec::new(Dtype::of::<T>(), shape)
    }

    /// Like [`ArraySpec::of`], for any dtype.
    pub fn new(dtype: Dtype, shape: &[u64]) -> ArraySpec {
        ArraySpec {
            dtype,
            shape: shape.to_vec(),
            maxshape: None,
            order: Order::C,
            align_rows: false,
            dims: None,
            placement: Placement::Anywhere,
            replace: false,
        }
    }

    /// Returns the layout that such an array has.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the fields contradict each other, or the shape is too large for NumPy.
    pub fn layout(&self) -> Result<Layout, Error> {
        let maxshape = self.maxshape.as_ref().unwrap_or(&self.shape);
        let mut layout = Layout::dense(self.dtype.clone(), maxshape, self.order)?;
        if self.align_rows {
            layout.align_rows()?;
        }
        if self.maxshape.is_some() {
            layout.let_grow()?;
            check_can_grow(&self.shape, maxshape)?;
        }
        Ok(layout)
    }
}

/// Checks that an array can grow from `shape` to `maxshape`, which has at least one dimension.
fn check_can_grow(shape: &[u64], maxshape: &[u64]) -> Result<(), Error> {
    if shape.get(1..) != maxshape.get(1..) {
        return Err(Error::Usage(format!(
            "shape {shape:?} cannot grow to maxshape {maxshape:?}: let the two differ only in the \
             first dimension"
        )));
    }
    if shape[0] > maxshape[0] {
        return Err(Error::Usage(format!(
            "shape {shape:?} does not fit in maxshape {maxshape:?}: start with 0 to {} rows",
            maxshape[0]
        )));
    }
    Ok(())
}
