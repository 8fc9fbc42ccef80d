//! Reads and writes the label that marks an allocation as an array. The label is a JSON object with
//! the dtype, shape and element order.
//!
//! `python/python/mcomp/_array/_label.py` defines the format for all dtypes. We support only the
//! numeric types that C and Fortran have. Any client can write a label, so [`Layout::of`] validates
//! every part of it and rejects unknown keys.

use mcomp_client::Error;
use mcomp_client::meta::Allocation;
use serde_json::{Map, Value};

/// The key of the label that describes an array.
const KEY: &str = "array";
/// The extra label that marks an array as empty. It is needed because an allocation is always at
/// least one byte long.
const EMPTY: (&str, &str) = ("length", "0");
/// Maximum number of dimensions, the same as in NumPy 1.
pub(crate) const MAX_DIMS: usize = 32;

/// A numeric element type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Dtype {
    /// The type's name in NumPy.
    pub(crate) name: &'static std::ffi::CStr,
    /// The type's code in array labels, such as `<f8`: byte order, kind and size.
    code: &'static str,
    size: u64,
}

const DTYPES: [Dtype; 14] = [
    Dtype {
        name: c"bool",
        code: "|b1",
        size: 1,
    },
    Dtype {
        name: c"int8",
        code: "|i1",
        size: 1,
    },
    Dtype {
        name: c"int16",
        code: "<i2",
        size: 2,
    },
    Dtype {
        name: c"int32",
        code: "<i4",
        size: 4,
    },
    Dtype {
        name: c"int64",
        code: "<i8",
        size: 8,
    },
    Dtype {
        name: c"uint8",
        code: "|u1",
        size: 1,
    },
    Dtype {
        name: c"uint16",
        code: "<u2",
        size: 2,
    },
    Dtype {
        name: c"uint32",
        code: "<u4",
        size: 4,
    },
    Dtype {
        name: c"uint64",
        code: "<u8",
        size: 8,
    },
    Dtype {
        name: c"float16",
        code: "<f2",
        size: 2,
    },
    Dtype {
        name: c"float32",
        code: "<f4",
        size: 4,
    },
    Dtype {
        name: c"float64",
        code: "<f8",
        size: 8,
    },
    Dtype {
        name: c"complex64",
        code: "<c8",
        size: 8,
    },
    Dtype {
        name: c"complex128",
        code: "<c16",
        size: 16,
    },
];

impl Dtype {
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
    pub(crate) shape: Vec<u64>,
    pub(crate) order: ArrayOrder,
    /// For each dimension, the distance in bytes from one element to the next.
    pub(crate) strides: Vec<u64>,
    /// The array's total size in bytes, including any padding after rows.
    pub(crate) size: u64,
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
            Some(layout) if layout.size <= allocation.size => Ok(layout),
            Some(Layout { size, shape, .. }) => Err(Error::Usage(format!(
                "{name:?} has {} bytes, too few for its shape {shape:?}: resize it to {size} bytes",
                allocation.size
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
        let shape: Vec<u64> = serde_json::from_value(keys.remove("shape")?).ok()?;
        let dense = Layout::dense(dtype, &shape, order)?;
        let layout = match keys.remove("row_stride") {
            Some(stride) => dense.with_row_stride(stride.as_u64()?)?,
            None => dense,
        };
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
