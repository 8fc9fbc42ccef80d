//! The types of an array's elements.
//!
//! We know the little-endian numbers that Rust, C and Fortran have. NumPy has many more dtypes,
//! such as strings, dates and records. Those are *opaque* here: a JSON description that only Python
//! understands, and a size.

use std::ffi::CStr;
use std::fmt;

use mcomp_wire::{AccumulateOp, ElementType};
use serde_json::Value;
use serde_json::value::RawValue;
use zerocopy::IntoBytes;

use crate::Error;

/// The largest element in bytes. NumPy stores an item size in a C `int`.
const MAX_ITEMSIZE: u64 = i32::MAX as u64;

/// The type of an array's elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dtype(Kind);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    Number(&'static Number),
    Opaque { json: String, itemsize: u64 },
}

#[derive(Debug, PartialEq, Eq)]
struct Number {
    /// The type's name in NumPy.
    name: &'static CStr,
    /// The type's code in labels, such as `<f8`: byte order, kind and size.
    code: &'static str,
    size: u64,
    /// The type with which servers compute. For a complex type, this is the type of its two parts.
    element: Option<ElementType>,
}

static NUMBERS: [Number; 14] = [
    Number::new(c"bool", "|b1", 1, None),
    Number::new(c"int8", "|i1", 1, Some(ElementType::I8)),
    Number::new(c"int16", "<i2", 2, Some(ElementType::I16)),
    Number::new(c"int32", "<i4", 4, Some(ElementType::I32)),
    Number::new(c"int64", "<i8", 8, Some(ElementType::I64)),
    Number::new(c"uint8", "|u1", 1, Some(ElementType::U8)),
    Number::new(c"uint16", "<u2", 2, Some(ElementType::U16)),
    Number::new(c"uint32", "<u4", 4, Some(ElementType::U32)),
    Number::new(c"uint64", "<u8", 8, Some(ElementType::U64)),
    Number::new(c"float16", "<f2", 2, Some(ElementType::F16)),
    Number::new(c"float32", "<f4", 4, Some(ElementType::F32)),
    Number::new(c"float64", "<f8", 8, Some(ElementType::F64)),
    Number::new(c"complex64", "<c8", 8, Some(ElementType::F32)),
    Number::new(c"complex128", "<c16", 16, Some(ElementType::F64)),
];

impl Number {
    const fn new(
        name: &'static CStr,
        code: &'static str,
        size: u64,
        element: Option<ElementType>,
    ) -> Number {
        Number {
            name,
            code,
            size,
            element,
        }
    }
}

impl Dtype {
    /// Returns the dtype whose elements are values of `T`.
    pub fn of<T: Element>() -> Dtype {
        Dtype::number(T::NAME).expect("each element type is listed")
    }

    /// Looks up a numeric type by a NumPy name such as "float64", or by a code such as "f8" or
    /// "<f8".
    pub fn number(text: &str) -> Option<Dtype> {
        let found = NUMBERS.iter().find(|number| {
            let is_code = text == number.code || text == &number.code[1..];
            is_code || text.as_bytes() == number.name.to_bytes()
        });
        found.map(|number| Dtype(Kind::Number(number)))
    }

    /// Creates any dtype from its description in a label, and its size in bytes.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if `json` is not a JSON string or object, or if no such type can have this
    /// size.
    pub fn from_json(json: &str, itemsize: u64) -> Result<Dtype, Error> {
        let json = serde_json::from_str::<&RawValue>(json).map_or(json, RawValue::get);
        let code = serde_json::from_str::<String>(json).ok();
        let is_object = json.starts_with('{') && serde_json::from_str::<&RawValue>(json).is_ok();
        if code.is_none() && !is_object {
            return Err(Error::Usage(format!("{json:.80} is not a dtype")));
        }
        let number = NUMBERS
            .iter()
            .find(|number| Some(number.code) == code.as_deref());
        let is_possible = match number {
            Some(number) => itemsize == number.size,
            None => (1..=MAX_ITEMSIZE).contains(&itemsize),
        };
        if !is_possible {
            return Err(Error::Usage(format!(
                "dtype {json:.80} cannot have an item size of {itemsize} bytes"
            )));
        }
        let json = json.to_owned();
        Ok(Dtype(
            number.map_or(Kind::Opaque { json, itemsize }, Kind::Number),
        ))
    }

    /// Returns the type's description in a label.
    pub fn to_json(&self) -> String {
        match &self.0 {
            Kind::Number(number) => format!("\"{}\"", number.code),
            Kind::Opaque { json, .. } => json.clone(),
        }
    }

    /// Returns the size of an element in bytes.
    pub fn itemsize(&self) -> u64 {
        match &self.0 {
            Kind::Number(number) => number.size,
            Kind::Opaque { itemsize, .. } => *itemsize,
        }
    }

    /// Returns NumPy's name for a numeric type, or `None` if only Python knows the type.
    pub fn name(&self) -> Option<&'static CStr> {
        match &self.0 {
            Kind::Number(number) => Some(number.name),
            Kind::Opaque { .. } => None,
        }
    }

    /// Returns the type with which servers apply `op` to elements of this type. They treat a
    /// complex number as a pair of floats, so they can only add such numbers.
    pub(super) fn element_for(&self, op: AccumulateOp) -> Result<ElementType, Error> {
        if self.is_bfloat16() {
            return Ok(ElementType::Bf16);
        }
        let Kind::Number(&Number {
            element: Some(element),
            size,
            ..
        }) = self.0
        else {
            return Err(Error::Usage(format!(
                "servers can't accumulate {self}: use an array of little-endian numbers"
            )));
        };
        if element.size() != size && op != AccumulateOp::Add {
            return Err(Error::Usage(format!(
                "{self} has no minimum or maximum: only add to it"
            )));
        }
        Ok(element)
    }

    /// NumPy has no code for bfloat16, so a label describes it like any type of another package.
    fn is_bfloat16(&self) -> bool {
        let Kind::Opaque { json, itemsize: 2 } = &self.0 else {
            return false;
        };
        let description: Value = serde_json::from_str(json).unwrap_or_default();
        description["name"] == "bfloat16" && description["byteorder"] == "<"
    }
}

/// Shows NumPy's name for the type, such as `float32`, or else its code, such as `<U8`.
impl fmt::Display for Dtype {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = self.name() {
            return f.write_str(&name.to_string_lossy());
        }
        let description: Value = serde_json::from_str(&self.to_json()).unwrap_or_default();
        let name = description.as_str().or(description["name"].as_str());
        let name = name.unwrap_or("record").replacen("<M8", "datetime64", 1);
        f.write_str(&name.replacen("<m8", "timedelta64", 1))
    }
}

/// A Rust type that an array's elements can have: `bool`, the integers of 8 to 64 bits, `f32` and
/// `f64`. A complex number is a pair of floats, such as `[f64; 2]` for complex128.
pub trait Element: Copy + Default + Send + Sync + private::Sealed {}

/// An [`Element`] that servers can add to, which is any but `bool`.
pub trait Numeric: Element {}

/// An [`Element`] that has [atomic operations](super::Atomic): `i64` or `u64`.
#[diagnostic::on_unimplemented(
    message = "atomics need an array of `i64` or `u64`, not of `{Self}`",
    note = "to update other numbers atomically, select them and call `add` or `accumulate`"
)]
pub trait AtomicElement: Element {
    #[doc(hidden)]
    fn to_word(self) -> u64;
    #[doc(hidden)]
    fn from_word(word: u64) -> Self;
}

impl AtomicElement for u64 {
    fn to_word(self) -> u64 {
        self
    }

    fn from_word(word: u64) -> u64 {
        word
    }
}

impl AtomicElement for i64 {
    fn to_word(self) -> u64 {
        self.cast_unsigned()
    }

    fn from_word(word: u64) -> i64 {
        word.cast_signed()
    }
}

pub(super) mod private {
    use crate::Error;

    pub trait Sealed: Sized {
        /// The type's name in NumPy.
        const NAME: &'static str;

        fn bytes_of(values: &[Self]) -> &[u8];

        /// Overwrites `values` with the bytes that `read` stores in its argument.
        fn read_with(
            values: &mut [Self],
            read: impl FnOnce(&mut [u8]) -> Result<(), Error>,
        ) -> Result<(), Error>;
    }
}

macro_rules! numbers {
    ($($type:ty = $name:literal),*) => {$(
        impl Element for $type {}
        impl Numeric for $type {}

        impl private::Sealed for $type {
            const NAME: &'static str = $name;

            fn bytes_of(values: &[Self]) -> &[u8] {
                values.as_bytes()
            }

            fn read_with(
                values: &mut [Self],
                read: impl FnOnce(&mut [u8]) -> Result<(), Error>,
            ) -> Result<(), Error> {
                read(values.as_mut_bytes())
            }
        }
    )*};
}

numbers!(i8 = "int8", i16 = "int16", i32 = "int32", i64 = "int64");
numbers!(u8 = "uint8", u16 = "uint16", u32 = "uint32", u64 = "uint64");
numbers!(f32 = "float32", f64 = "float64");
numbers!([f32; 2] = "complex64", [f64; 2] = "complex128");

impl Element for bool {}

impl private::Sealed for bool {
    const NAME: &'static str = "bool";

    fn bytes_of(values: &[bool]) -> &[u8] {
        values.as_bytes()
    }

    /// Another program can store any byte, but a `bool` must be 0 or 1. So we need a copy.
    fn read_with(
        values: &mut [bool],
        read: impl FnOnce(&mut [u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut bytes = vec![0; values.len()];
        read(&mut bytes)?;
        for (value, byte) in values.iter_mut().zip(bytes) {
            *value = byte != 0;
        }
        Ok(())
    }
}
