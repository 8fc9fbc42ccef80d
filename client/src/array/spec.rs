//! The description of an array that is to be created.

use super::{Dtype, Layout, Order, Placement};
use crate::Error;

/// The arguments of [`Array::create`](super::Array::create), which mean the same as those of
/// Python's `mcomp.create`. Start from [`ArraySpec::new`], because later releases can add fields.
///
/// ```
/// # use mcomp_client::{Array, ArraySpec, Cluster};
/// # let cluster = Cluster::from_env()?;
/// let spec = ArraySpec::new(&[0, 2]).max_rows(1000).split();
/// let log = Array::<f32>::create(&cluster, "log", &spec)?;
/// assert_eq!(log.append(&[0.5, 1.5])?, 0..1);
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct ArraySpec {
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
    /// Describes a row-major array of fixed size, on any server.
    pub fn new(shape: &[u64]) -> ArraySpec {
        ArraySpec {
            shape: shape.to_vec(),
            maxshape: None,
            order: Order::C,
            align_rows: false,
            dims: None,
            placement: Placement::Anywhere,
            replace: false,
        }
    }

    /// Splits the array evenly over [all servers](Placement::ALL_SERVERS).
    #[must_use]
    pub fn split(mut self) -> ArraySpec {
        self.placement = Placement::ALL_SERVERS;
        self
    }

    /// Replaces any allocation that has the name, instead of failing.
    #[must_use]
    pub fn replace(mut self) -> ArraySpec {
        self.replace = true;
        self
    }

    /// Lets the array grow until its first dimension has this length, by setting `maxshape`.
    #[must_use]
    pub fn max_rows(mut self, rows: u64) -> ArraySpec {
        let mut maxshape = self.shape.clone();
        if let Some(length) = maxshape.first_mut() {
            *length = rows;
        }
        self.maxshape = Some(maxshape);
        self
    }

    /// Returns the layout that such an array has.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the fields contradict each other, or the shape is too large for NumPy.
    #[doc(hidden)]
    pub fn layout(&self, dtype: Dtype) -> Result<Layout, Error> {
        let maxshape = self.maxshape.as_ref().unwrap_or(&self.shape);
        let mut layout = Layout::dense(dtype, maxshape, self.order)?;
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
