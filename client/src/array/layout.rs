//! Where an array's elements lie within its allocation, and the label that records this.
//!
//! `docs/internals/arrays.md` specifies the label, and `tests/data/array-labels.json` has examples.
//! Any client can write a label, so we check every part of it.

use std::str::FromStr;

use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::meta::Allocation;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::{Dtype, find_label};
use crate::Error;

/// The key of the label that marks an allocation as an array.
pub const LABEL: &str = "array";

/// The maximum number of dimensions, as in NumPy 2.
pub const MAX_DIMS: usize = 64;

/// The order of an array's elements in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Row-major: the last index varies fastest.
    C,
    /// Column-major: the first index varies fastest.
    F,
}

impl FromStr for Order {
    type Err = Error;

    fn from_str(letter: &str) -> Result<Order, Error> {
        match letter {
            "C" => Ok(Order::C),
            "F" => Ok(Order::F),
            _ => Err(Error::Usage(format!(
                "{letter:?} is not an order: use 'C' or 'F'"
            ))),
        }
    }
}

/// An array's dtype, shape, order and strides.
///
/// There are at most [`MAX_DIMS`] dimensions, and the size in bytes fits into an `isize`, as NumPy
/// requires. So computing the offset of an element can't overflow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    dtype: Dtype,
    maxshape: Vec<u64>,
    order: Order,
    strides: Vec<u64>,
    length: Length,
}

/// Where the length of an array's first dimension is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Length {
    /// In the label, so it can't change.
    Fixed,
    /// In a block after the rows.
    Own,
    /// In the array's [dataset](super::dataset_of).
    Shared,
}

/// The value of the label. A key from a later version could change what the bytes mean, so we must
/// not ignore it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Label {
    dtype: Box<RawValue>,
    itemsize: u64,
    #[serde(default, deserialize_with = "not_null")]
    #[serde(skip_serializing_if = "Option::is_none")]
    shape: Option<Vec<u64>>,
    #[serde(default, deserialize_with = "not_null")]
    #[serde(skip_serializing_if = "Option::is_none")]
    maxshape: Option<Vec<u64>>,
    order: String,
    #[serde(default, deserialize_with = "not_null")]
    #[serde(skip_serializing_if = "Option::is_none")]
    row_stride: Option<u64>,
    #[serde(default, deserialize_with = "not_null")]
    #[serde(skip_serializing_if = "Option::is_none")]
    length_offset: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    shared_length: bool,
}

fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    json: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(json).map(Some)
}

impl Layout {
    /// Returns the layout of an array of fixed size without padding.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the shape is too large for NumPy.
    pub fn dense(dtype: Dtype, shape: &[u64], order: Order) -> Result<Layout, Error> {
        check_size(dtype.itemsize(), shape)?;
        let mut strides = Vec::new();
        for axis in 0..shape.len() {
            let faster = match order {
                Order::C => &shape[axis + 1..],
                Order::F => &shape[..axis],
            };
            strides.push(dtype.itemsize() * faster.iter().product::<u64>());
        }
        Ok(Layout {
            dtype,
            maxshape: shape.to_vec(),
            order,
            strides,
            length: Length::Fixed,
        })
    }

    /// Pads each row to a power of two in bytes, so that no row crosses a block boundary.
    pub(super) fn align_rows(&mut self) -> Result<(), Error> {
        if !self.has_contiguous_rows() {
            return Err(Error::Usage(format!(
                "shape {:?} in order '{:?}' has no rows to align: use order 'C' and at least one \
                 dimension",
                self.maxshape, self.order
            )));
        }
        let row = self.strides[0];
        if row > BLOCK_SIZE {
            return Err(Error::Usage(format!(
                "rows of {row} bytes are larger than a block ({BLOCK_SIZE} bytes): omit \
                 align_rows, and protect the rows with a lock"
            )));
        }
        if row > 0 {
            self.strides[0] = row.next_power_of_two();
        }
        check_size(self.strides[0], &self.maxshape[..1])
    }

    /// Makes the shape a limit, up to which the array can grow along its first dimension.
    pub(super) fn let_grow(&mut self) -> Result<(), Error> {
        if !self.has_contiguous_rows() {
            return Err(Error::Usage(format!(
                "an array of maxshape {:?} in order '{:?}' cannot grow: use order 'C' and at least \
                 one dimension",
                self.maxshape, self.order
            )));
        }
        self.length = Length::Own;
        Ok(())
    }

    /// Returns the layout of a variable that grows with its [dataset](super::dataset_of), up to
    /// this layout's `maxshape`.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] unless the order is "C" and there is at least one dimension.
    pub fn with_shared_length(mut self) -> Result<Layout, Error> {
        self.let_grow()?;
        self.length = Length::Shared;
        Ok(self)
    }

    fn has_contiguous_rows(&self) -> bool {
        self.order == Order::C && !self.maxshape.is_empty()
    }

    /// Reads an array's layout from its allocation's label, and checks that the array lies within
    /// the allocation.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the label is missing or invalid, or the allocation is too small.
    pub fn of(allocation: &Allocation) -> Result<Layout, Error> {
        let name = allocation.name.as_deref().unwrap_or_default();
        let Some(text) = find_label(allocation, LABEL) else {
            return Err(Error::Usage(format!(
                "{name:?} is not an array: access its raw bytes instead"
            )));
        };
        let layout = Layout::parse(text).map_err(|problem| {
            Error::Usage(format!("{name:?} has an invalid array label: {problem}"))
        })?;
        let needed = layout.allocation_size();
        if needed > allocation.size {
            return Err(Error::Usage(format!(
                "{name:?} has {} bytes, too few for its shape {:?}: resize it to {needed} bytes",
                allocation.size, layout.maxshape
            )));
        }
        Ok(layout)
    }

    /// Parses the value of a label.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the label is invalid.
    pub fn parse(text: &str) -> Result<Layout, Error> {
        let invalid = |problem: &str| Error::Usage(problem.to_owned());
        // Serde would also fill a struct from a JSON array.
        if !text.trim_start().starts_with('{') {
            return Err(invalid("it is not a JSON object"));
        }
        let label: Label =
            serde_json::from_str(text).map_err(|error| invalid(&error.to_string()))?;
        let Some(shape) = label.shape.as_ref().xor(label.maxshape.as_ref()) else {
            return Err(invalid("it needs exactly one of shape and maxshape"));
        };
        let dtype = Dtype::from_json(label.dtype.get(), label.itemsize)?;
        let mut layout = Layout::dense(dtype, shape, label.order.parse()?)?;
        if let Some(stride) = label.row_stride {
            layout.align_rows()?;
            if stride != layout.strides[0] {
                let needed = layout.strides[0];
                return Err(invalid(&format!(
                    "row_stride is {stride}, but these rows need {needed}"
                )));
            }
        }
        if label.maxshape.is_some() {
            layout.let_grow()?;
        }
        if label.shared_length {
            if label.maxshape.is_none() {
                return Err(invalid("it has a shared_length, but no maxshape"));
            }
            layout = layout.with_shared_length()?;
        }
        if label.length_offset != layout.length_offset() {
            return Err(match layout.length_offset() {
                Some(needed) => invalid(&format!("its maxshape needs the length_offset {needed}")),
                None => invalid("it has a length_offset, but no length of its own"),
            });
        }
        Ok(layout)
    }

    /// Returns the value of the label that describes this layout.
    pub fn label(&self) -> String {
        let shape = || self.maxshape.clone();
        let label = Label {
            dtype: RawValue::from_string(self.dtype.to_json()).expect("a dtype is valid JSON"),
            itemsize: self.dtype.itemsize(),
            shape: (!self.can_grow()).then(shape),
            maxshape: self.can_grow().then(shape),
            order: format!("{:?}", self.order),
            row_stride: (self.strides != self.dense_strides(self.order)).then(|| self.strides[0]),
            length_offset: self.length_offset(),
            shared_length: self.has_shared_length(),
        };
        serde_json::to_string(&label).expect("a label is valid JSON")
    }

    /// Returns the type of the elements.
    pub fn dtype(&self) -> &Dtype {
        &self.dtype
    }

    /// Returns the shape up to which the array can grow. If its size is fixed, this is its shape.
    pub fn maxshape(&self) -> &[u64] {
        &self.maxshape
    }

    /// Returns the order of the elements in memory.
    pub fn order(&self) -> Order {
        self.order
    }

    /// Returns, for each dimension, the distance in bytes from one element to the next.
    pub fn strides(&self) -> &[u64] {
        &self.strides
    }

    /// Whether the length of the array's first dimension can change.
    pub fn can_grow(&self) -> bool {
        self.length != Length::Fixed
    }

    /// Whether the array only grows together with the other variables of its
    /// [dataset](super::dataset_of).
    pub fn has_shared_length(&self) -> bool {
        self.length == Length::Shared
    }

    /// If the array can grow by itself, returns the offset of the 64-bit word that holds its
    /// current length. That word starts the first block after the rows.
    pub fn length_offset(&self) -> Option<u64> {
        (self.length == Length::Own).then(|| self.data_size().next_multiple_of(BLOCK_SIZE))
    }

    /// Returns the number of bytes that the array needs, which is 0 for an empty array of fixed
    /// size.
    pub fn allocation_size(&self) -> u64 {
        match self.length_offset() {
            Some(offset) => offset + BLOCK_SIZE,
            None => self.data_size(),
        }
    }

    /// Returns the axis along which the array is split over servers: the one that varies slowest,
    /// so that each server holds one range of bytes.
    pub fn split_axis(&self) -> usize {
        match self.order {
            Order::C => 0,
            Order::F => self.maxshape.len().saturating_sub(1),
        }
    }

    /// Returns the number of positions along the split axis, and the bytes from one to the next. An
    /// array without dimensions counts as one row.
    pub(super) fn rows(&self) -> (u64, u64) {
        let axis = self.split_axis();
        match self.maxshape.get(axis) {
            Some(&rows) => (rows, self.strides[axis]),
            None => (1, self.dtype.itemsize()),
        }
    }

    /// Whether the elements are contiguous in the given order, without any padding.
    pub fn is_dense_in(&self, order: Order) -> bool {
        let dense = self.dense_strides(order);
        let agrees = |axis: usize| self.maxshape[axis] == 1 || self.strides[axis] == dense[axis];
        self.data_size() == 0 || (0..dense.len()).all(agrees)
    }

    /// Fails with [`Error::Usage`] unless the elements have the type `dtype`. The message calls the
    /// array `name`.
    pub fn check_dtype(&self, dtype: &Dtype, name: &str) -> Result<(), Error> {
        if self.dtype == *dtype {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "{name:?} has dtype \"{}\", not \"{dtype}\": access it with its own dtype",
            self.dtype
        )))
    }

    /// The size in bytes of all rows, including their padding.
    fn data_size(&self) -> u64 {
        let (rows, stride) = self.rows();
        rows * stride
    }

    fn dense_strides(&self, order: Order) -> Vec<u64> {
        let dense = Layout::dense(self.dtype.clone(), &self.maxshape, order);
        dense.expect("the size was checked").strides
    }
}

/// Applies NumPy's limits to a shape. As there, a length of 0 doesn't excuse the other lengths.
fn check_size(itemsize: u64, shape: &[u64]) -> Result<(), Error> {
    let mut bytes = itemsize;
    for length in shape {
        bytes = bytes.saturating_mul((*length).max(1));
    }
    if shape.len() <= MAX_DIMS && isize::try_from(bytes).is_ok() {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "shape {shape:?} is too large: use smaller lengths, and at most {MAX_DIMS} dimensions"
    )))
}
