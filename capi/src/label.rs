//! Reads and writes the label that marks an allocation as an array. The label is a JSON object with
//! the dtype, shape and element order.
//!
//! `python/python/mcomp/_array/_label.py` defines the format for all dtypes. We support only the
//! numeric types that C and Fortran have. Any client can write a label, so [`Layout::of`] validates
//! every part of it and rejects unknown keys.
//!
//! A *growing* array, to which Python appends rows, has "maxshape" instead of "shape". The current
//! length of its first dimension is a little-endian 64-bit word at "length_offset", which is the
//! start of the first block after the elements.

use std::ffi::CStr;

use mcomp_client::meta::Allocation;
use mcomp_client::{AccumulateOp, Cluster, ElementType, Error};
use serde_json::{Map, Value};

/// The key of the label that describes an array.
const KEY: &str = "array";
/// The extra label that marks an array as empty. It is needed because an allocation is always at
/// least one byte long.
const EMPTY: (&str, &str) = ("length", "0");
/// Maximum number of dimensions, the same as in NumPy 1.
pub(crate) const MAX_DIMS: usize = 32;
/// A growing array keeps its length in a block of its own, so the offset is a multiple of this.
const LENGTH_ALIGNMENT: u64 = 4096;

/// A numeric element type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Dtype {
    /// The type's name in NumPy.
    pub(crate) name: &'static CStr,
    /// The type's code in array labels, such as `<f8`: byte order, kind and size.
    code: &'static str,
    pub(crate) size: u64,
    /// The type with which servers compute. For a complex type, this is the type of its two parts.
    element: Option<ElementType>,
}

const DTYPES: [Dtype; 14] = [
    Dtype::new(c"bool", "|b1", 1, None),
    Dtype::new(c"int8", "|i1", 1, Some(ElementType::I8)),
    Dtype::new(c"int16", "<i2", 2, Some(ElementType::I16)),
    Dtype::new(c"int32", "<i4", 4, Some(ElementType::I32)),
    Dtype::new(c"int64", "<i8", 8, Some(ElementType::I64)),
    Dtype::new(c"uint8", "|u1", 1, Some(ElementType::U8)),
    Dtype::new(c"uint16", "<u2", 2, Some(ElementType::U16)),
    Dtype::new(c"uint32", "<u4", 4, Some(ElementType::U32)),
    Dtype::new(c"uint64", "<u8", 8, Some(ElementType::U64)),
    Dtype::new(c"float16", "<f2", 2, None),
    Dtype::new(c"float32", "<f4", 4, Some(ElementType::F32)),
    Dtype::new(c"float64", "<f8", 8, Some(ElementType::F64)),
    Dtype::new(c"complex64", "<c8", 8, Some(ElementType::F32)),
    Dtype::new(c"complex128", "<c16", 16, Some(ElementType::F64)),
];

impl Dtype {
    const fn new(
        name: &'static CStr,
        code: &'static str,
        size: u64,
        element: Option<ElementType>,
    ) -> Dtype {
        Dtype {
            name,
            code,
            size,
            element,
        }
    }

    /// Returns the type with which servers apply `op` to elements of this type. They add complex
    /// numbers as pairs of floats, which wouldn't give a minimum or a maximum.
    pub(crate) fn element_for(self, op: AccumulateOp) -> Result<ElementType, Error> {
        match self.element {
            Some(element) if element.size() == self.size || op == AccumulateOp::Add => Ok(element),
            Some(_) => Err(Error::Usage(format!(
                "{:?} has no minimum or maximum: use MCOMP_ADD",
                self.name
            ))),
            None => Err(Error::Usage(format!(
                "servers can't accumulate {:?}: use an array of integers, or of floats with at \
                 least 32 bits",
                self.name
            ))),
        }
    }

    /// Looks up a type by a name such as "float64", or by a code such as "f8" or "<f8".
    pub(crate) fn parse(text: &str) -> Option<Dtype> {
        let names = |dtype: &Dtype| {
            [
                dtype.name.to_bytes(),
                dtype.code.as_bytes(),
                &dtype.code.as_bytes()[1..],
            ]
        };
        DTYPES
            .into_iter()
            .find(|dtype| names(dtype).contains(&text.as_bytes()))
    }
}

/// The order of an array's elements in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArrayOrder {
    /// Row-major: the last index varies fastest.
    C,
    /// Column-major: the first index varies fastest.
    F,
}

impl ArrayOrder {
    pub(crate) fn parse(letter: &[u8]) -> Option<ArrayOrder> {
        match letter {
            b"C" => Some(ArrayOrder::C),
            b"F" => Some(ArrayOrder::F),
            _ => None,
        }
    }
}

/// Describes where an array's elements lie within its allocation.
///
/// Invariant: there are at most [`MAX_DIMS`] dimensions, and the elements' total size fits into an
/// `isize`, as NumPy requires.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    pub(crate) dtype: Dtype,
    /// For a growing array, this is the maximum shape. See [`Layout::current_shape`].
    pub(crate) shape: Vec<u64>,
    pub(crate) order: ArrayOrder,
    /// For each dimension, the distance in bytes from one element to the next.
    pub(crate) strides: Vec<u64>,
    /// The array's total size in bytes, including any padding after rows.
    pub(crate) size: u64,
    /// For a growing array, the offset of the word that holds its current length.
    length_offset: Option<u64>,
}

impl Layout {
    /// Returns the layout of an array without padding, or `None` if the shape is too large for
    /// NumPy.
    pub(crate) fn dense(dtype: Dtype, shape: &[u64], order: ArrayOrder) -> Option<Layout> {
        let bound = shape.iter().try_fold(dtype.size, |bytes, length| {
            bytes.checked_mul((*length).max(1))
        })?;
        if shape.len() > MAX_DIMS || isize::try_from(bound).is_err() {
            return None;
        }
        let faster = |axis: usize| {
            if order == ArrayOrder::C {
                &shape[axis + 1..]
            } else {
                &shape[..axis]
            }
        };
        let bytes = |lengths: &[u64]| dtype.size * lengths.iter().product::<u64>();
        let strides = (0..shape.len()).map(|axis| bytes(faster(axis))).collect();
        Some(Layout {
            dtype,
            shape: shape.to_vec(),
            order,
            strides,
            size: bytes(shape),
            length_offset: None,
        })
    }

    /// Reads an array's layout from its allocation's label, and checks that all elements lie within
    /// the allocation.
    pub(crate) fn of(allocation: &Allocation) -> Result<Layout, Error> {
        let name = allocation.name.as_deref().unwrap_or_default();
        let Some((_, text)) = allocation.labels.iter().find(|(key, _)| key == KEY) else {
            return Err(Error::Usage(format!(
                "{name:?} is not an array: use mcomp_open to access its bytes"
            )));
        };
        match Layout::parse(text) {
            Some(layout) if layout.end() <= allocation.size => Ok(layout),
            Some(layout) => Err(Error::Usage(format!(
                "{name:?} has {} bytes, too few for its shape {:?}: resize it to {} bytes",
                allocation.size,
                layout.shape,
                layout.end()
            ))),
            None => Err(Error::Usage(format!(
                "the label {text} of {name:?} does not describe an array of plain numbers: use \
                 mcomp_open to access its bytes"
            ))),
        }
    }

    fn parse(text: &str) -> Option<Layout> {
        let mut keys: Map<String, Value> = serde_json::from_str(text).ok()?;
        let dtype = Dtype::parse(keys.remove("dtype")?.as_str()?)?;
        let order = ArrayOrder::parse(keys.remove("order")?.as_str()?.as_bytes())?;
        let length_offset = keys.remove("length_offset");
        let shape_key = if length_offset.is_some() {
            "maxshape"
        } else {
            "shape"
        };
        let shape: Vec<u64> = serde_json::from_value(keys.remove(shape_key)?).ok()?;
        let mut layout = Layout::dense(dtype, &shape, order)?;
        if let Some(stride) = keys.remove("row_stride") {
            layout = layout.with_row_stride(stride.as_u64()?)?;
        }
        if let Some(offset) = length_offset {
            layout = layout.with_length_at(offset.as_u64()?)?;
        }
        keys.is_empty().then_some(layout)
    }

    /// Pads each row to `stride` bytes. Returns `None` unless the array is row-major and its rows
    /// fit into the stride.
    fn with_row_stride(mut self, stride: u64) -> Option<Layout> {
        if self.order != ArrayOrder::C || stride < *self.strides.first()? {
            return None;
        }
        self.strides[0] = stride;
        self.size = stride.checked_mul(self.shape[0])?;
        Some(self)
    }

    /// Makes this the layout of a growing array. Returns `None` unless the array is row-major, and
    /// `offset` is where the format puts the length.
    fn with_length_at(mut self, offset: u64) -> Option<Layout> {
        let expected = self.size.checked_next_multiple_of(LENGTH_ALIGNMENT)?;
        if self.order != ArrayOrder::C || self.shape.is_empty() || offset != expected {
            return None;
        }
        self.length_offset = Some(offset);
        Some(self)
    }

    /// The number of bytes that the allocation must have.
    fn end(&self) -> u64 {
        self.length_offset.map_or(self.size, |offset| offset + 8)
    }

    /// Returns the shape that the array has now. For a growing array, this reads the length from
    /// `array`, which must be the handle that this layout describes.
    pub(crate) fn current_shape(&self, array: &Cluster) -> Result<Vec<u64>, Error> {
        let mut shape = self.shape.clone();
        let Some(offset) = self.length_offset else {
            return Ok(shape);
        };
        let mut word = [0; 8];
        array.read_at(offset, &mut word)?;
        let length = u64::from_le_bytes(word);
        if length > shape[0] {
            return Err(Error::Usage(format!(
                "the array is damaged, because its length {length} exceeds its maxshape \
                 {shape:?}: restore it from a snapshot"
            )));
        }
        shape[0] = length;
        Ok(shape)
    }

    /// Returns the axis along which the array is split over servers: the one that varies slowest,
    /// so that each server holds one range of bytes.
    pub(crate) fn split_axis(&self) -> Result<usize, Error> {
        match (self.shape.len(), self.order) {
            (0, _) => Err(Error::Usage(
                "an array without dimensions can't be divided among servers: give it at least one \
                 dimension"
                    .to_owned(),
            )),
            (_, ArrayOrder::C) => Ok(0),
            (ndim, ArrayOrder::F) => Ok(ndim - 1),
        }
    }

    /// Whether the elements are contiguous in the given order, without any padding.
    pub(crate) fn is_dense_in(&self, order: ArrayOrder) -> bool {
        let dense = Layout::dense(self.dtype, &self.shape, order).expect("the shape has a layout");
        self.size == 0
            || (0..self.shape.len())
                .all(|axis| self.shape[axis] == 1 || self.strides[axis] == dense.strides[axis])
    }

    /// Returns the allocation labels that describe this array, which must have no padding.
    pub(crate) fn labels(&self) -> Vec<(String, String)> {
        let Layout {
            dtype: Dtype { code, .. },
            order,
            ..
        } = self;
        let shape = Value::from(&self.shape[..]);
        let array = (
            KEY.to_owned(),
            format!(r#"{{"dtype":"{code}","shape":{shape},"order":"{order:?}"}}"#),
        );
        let mut labels = vec![array];
        if self.size == 0 {
            labels.push((EMPTY.0.to_owned(), EMPTY.1.to_owned()));
        }
        labels
    }
}
