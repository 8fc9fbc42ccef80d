//! The arithmetic of the ACCUMULATE request, which updates numbers in memory elementwise. Servers
//! use the same code for replicated and unreplicated memory.

use crate::{AccumulateOp, ElementType, StridedRange};

/// What an ACCUMULATE request computes: an operation, and the numeric type to apply it to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Accumulation {
    /// How each element is combined with its operand.
    pub op: AccumulateOp,
    /// The type of both the elements in memory and the operands.
    pub element: ElementType,
}

/// Applies `$op` to slices of `$type`, using `$add` for addition. `Min` and `Max` propagate NaN.
/// Integer types have no `is_nan`, so we recognize a NaN as a value that isn't comparable with
/// itself.
macro_rules! apply_to {
    ($type:ty, $add:expr, $op:expr, $elements:expr, $operands:expr) => {{
        let (read, write) = (<$type>::from_le_bytes, <$type>::to_le_bytes);
        let keep = |a: $type, b: $type, is_kept: bool| {
            if is_kept || a.partial_cmp(&a).is_none() {
                a
            } else {
                b
            }
        };
        match $op {
            AccumulateOp::Add => {
                combine($elements, $operands, |a, b| write($add(read(a), read(b))))
            }
            AccumulateOp::Min => combine($elements, $operands, |a, b| {
                write(keep(read(a), read(b), read(a) < read(b)))
            }),
            AccumulateOp::Max => combine($elements, $operands, |a, b| {
                write(keep(read(a), read(b), read(a) > read(b)))
            }),
        }
    }};
}

impl Accumulation {
    /// Combines each element in `elements` with the operand at the same position, in place. Both
    /// slices must have the same length, which must be a multiple of the element size.
    pub fn apply(self, elements: &mut [u8], operands: &[u8]) {
        debug_assert!(
            elements.len() == operands.len()
                && (elements.len() as u64).is_multiple_of(self.element.size())
        );
        match self.element {
            ElementType::I8 => apply_to!(i8, i8::wrapping_add, self.op, elements, operands),
            ElementType::I16 => apply_to!(i16, i16::wrapping_add, self.op, elements, operands),
            ElementType::I32 => apply_to!(i32, i32::wrapping_add, self.op, elements, operands),
            ElementType::I64 => apply_to!(i64, i64::wrapping_add, self.op, elements, operands),
            ElementType::U8 => apply_to!(u8, u8::wrapping_add, self.op, elements, operands),
            ElementType::U16 => apply_to!(u16, u16::wrapping_add, self.op, elements, operands),
            ElementType::U32 => apply_to!(u32, u32::wrapping_add, self.op, elements, operands),
            ElementType::U64 => apply_to!(u64, u64::wrapping_add, self.op, elements, operands),
            ElementType::F32 => apply_to!(f32, std::ops::Add::add, self.op, elements, operands),
            ElementType::F64 => apply_to!(f64, std::ops::Add::add, self.op, elements, operands),
        }
    }

    /// Encodes the first field of an ACCUMULATE body. The rest is the same as for a WRITEV.
    pub fn emit(self) -> [u8; 8] {
        [self.op as u8, self.element as u8, 0, 0, 0, 0, 0, 0]
    }

    /// Whether a range consists of whole, naturally aligned elements. Alignment guarantees that no
    /// element straddles two blocks.
    #[inline]
    pub fn is_aligned(self, range: StridedRange<'_>) -> bool {
        let mut bits = range.addr | range.len;
        if !range.pattern.is_contiguous() {
            bits |= range.skip | range.pattern.run();
            for (_, stride) in range.pattern.axes() {
                bits |= stride;
            }
        }
        bits & (self.element.size() - 1) == 0
    }
}

#[inline]
fn combine<const N: usize>(
    elements: &mut [u8],
    operands: &[u8],
    result: impl Fn([u8; N], [u8; N]) -> [u8; N],
) {
    for (element, operand) in elements
        .as_chunks_mut()
        .0
        .iter_mut()
        .zip(operands.as_chunks().0)
    {
        *element = result(*element, *operand);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sum, minimum and maximum of two elements.
    fn results<const N: usize>(element: ElementType, a: [u8; N], b: [u8; N]) -> [[u8; N]; 3] {
        assert_eq!(element.size(), N as u64);
        [AccumulateOp::Add, AccumulateOp::Min, AccumulateOp::Max].map(|op| {
            let mut result = a;
            Accumulation { op, element }.apply(&mut result, &b);
            result
        })
    }

    #[test]
    fn integers_wrap_around_and_keep_their_sign() {
        macro_rules! check {
            ($($element:ident $type:ty),*) => {$(
                let [min, one, max] = [<$type>::MIN, 1, <$type>::MAX].map(<$type>::to_le_bytes);
                let found = results(ElementType::$element, max, one);
                assert_eq!(found.map(<$type>::from_le_bytes), [<$type>::MIN, 1, <$type>::MAX]);
                let found = results(ElementType::$element, min, max);
                assert_eq!(found.map(<$type>::from_le_bytes), [!0, <$type>::MIN, <$type>::MAX]);
            )*};
        }
        check!(I8 i8, I16 i16, I32 i32, I64 i64, U8 u8, U16 u16, U32 u32, U64 u64);
    }

    #[test]
    fn nan_propagates_from_both_sides() {
        for (a, b) in [(f64::NAN, 1.0), (1.0, f64::NAN)] {
            let wide = results(ElementType::F64, a.to_le_bytes(), b.to_le_bytes());
            assert!(
                wide.map(f64::from_le_bytes)
                    .iter()
                    .all(|result| result.is_nan())
            );
            let narrow = results(
                ElementType::F32,
                (a as f32).to_le_bytes(),
                (b as f32).to_le_bytes(),
            );
            assert!(
                narrow
                    .map(f32::from_le_bytes)
                    .iter()
                    .all(|result| result.is_nan())
            );
        }
        let found = results(
            ElementType::F32,
            (-2.5f32).to_le_bytes(),
            (-1f32).to_le_bytes(),
        );
        assert_eq!(found.map(f32::from_le_bytes), [-3.5, -2.5, -1.0]);
    }
}
