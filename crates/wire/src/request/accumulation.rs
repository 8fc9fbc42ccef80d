//! The arithmetic of the ACCUMULATE request, which updates numbers in memory elementwise. Servers
//! use the same code for replicated and unreplicated memory, and clients use it to merge the
//! operands of a repeated element before they send them.

use half::{bf16, f16};

use crate::{AccumulateOp, ElementType, Malformed, StridedRange};

/// What an ACCUMULATE request computes: an operation, and the numeric type to apply it to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Accumulation {
    /// How each element is combined with its operand.
    pub op: AccumulateOp,
    /// The type of both the elements in memory and the operands.
    pub element: ElementType,
}

/// The Rust type behind an [`ElementType`].
trait Number {
    const SIZE: usize;
    /// The type in which we compute. 16-bit floats use `f32`.
    type Value: Copy + PartialOrd;

    /// Decodes the first `SIZE` bytes.
    fn load(bytes: &[u8]) -> Self::Value;
    /// Rounds `value` if necessary, and encodes it in the first `SIZE` bytes.
    fn store(value: Self::Value, bytes: &mut [u8]);
    fn add(a: Self::Value, b: Self::Value) -> Self::Value;
}

macro_rules! number {
    ($type:ty, $value:ty, $round:expr, $add:expr) => {
        impl Number for $type {
            const SIZE: usize = size_of::<$type>();
            type Value = $value;

            #[inline]
            fn load(bytes: &[u8]) -> $value {
                <$type>::from_le_bytes(*bytes.first_chunk().expect("a whole element")).into()
            }

            #[inline]
            fn store(value: $value, bytes: &mut [u8]) {
                bytes[..Self::SIZE].copy_from_slice(&$round(value).to_le_bytes());
            }

            #[inline]
            fn add(a: $value, b: $value) -> $value {
                $add(a, b)
            }
        }
    };
    ($($integer:ty),*) => {
        $(number!($integer, $integer, <$integer>::from, <$integer>::wrapping_add);)*
    };
}

number!(f16, f32, f16::from_f32, std::ops::Add::add);
number!(bf16, f32, bf16::from_f32, std::ops::Add::add);
number!(f32, f32, f32::from, std::ops::Add::add);
number!(f64, f64, f64::from, std::ops::Add::add);
number!(i8, i16, i32, i64, u8, u16, u32, u64);

/// Calls `$function::<N>(op, $arguments)` with the [`Number`] and the operation of an
/// [`Accumulation`], so that the function's loops are compiled for that pair.
macro_rules! specialized {
    ($accumulation:expr, $function:ident $arguments:tt) => {
        match $accumulation.element {
            ElementType::I8 => specialized!($accumulation, i8, $function $arguments),
            ElementType::I16 => specialized!($accumulation, i16, $function $arguments),
            ElementType::I32 => specialized!($accumulation, i32, $function $arguments),
            ElementType::I64 => specialized!($accumulation, i64, $function $arguments),
            ElementType::U8 => specialized!($accumulation, u8, $function $arguments),
            ElementType::U16 => specialized!($accumulation, u16, $function $arguments),
            ElementType::U32 => specialized!($accumulation, u32, $function $arguments),
            ElementType::U64 => specialized!($accumulation, u64, $function $arguments),
            ElementType::F32 => specialized!($accumulation, f32, $function $arguments),
            ElementType::F64 => specialized!($accumulation, f64, $function $arguments),
            ElementType::F16 => specialized!($accumulation, f16, $function $arguments),
            ElementType::Bf16 => specialized!($accumulation, bf16, $function $arguments),
        }
    };
    ($accumulation:expr, $type:ty, $function:ident($($argument:expr),*)) => {
        match $accumulation.op {
            AccumulateOp::Add => $function::<$type>(<$type as Number>::add, $($argument),*),
            AccumulateOp::Min => $function::<$type>(min, $($argument),*),
            AccumulateOp::Max => $function::<$type>(max, $($argument),*),
        }
    };
}

impl Accumulation {
    /// Combines each element in `elements` with the operand at the same position, in place. Both
    /// slices must have the same length, which must be a multiple of the element size.
    pub fn apply(self, elements: &mut [u8], operands: &[u8]) {
        debug_assert!(
            elements.len() == operands.len()
                && (elements.len() as u64).is_multiple_of(self.element.size())
        );
        specialized!(self, apply(elements, operands));
    }

    /// Merges groups of rows of `row_len` bytes into one row each, and returns those back to back.
    ///
    /// `order` lists indices of `rows`, group after group, and `ends` says where each group ends in
    /// `order`. We combine the rows of a group in that order, so the result is deterministic.
    /// 16-bit floats are combined in `f32`, and only the merged row is rounded to 16 bits.
    pub fn merge(self, rows: &[u8], row_len: usize, order: &[u32], ends: &[u32]) -> Vec<u8> {
        specialized!(self, merge(rows, row_len, order, ends))
    }

    /// Encodes the first field of an ACCUMULATE body. The rest is the same as for a WRITEV.
    pub fn emit(self) -> [u8; 8] {
        [self.op as u8, self.element as u8, 0, 0, 0, 0, 0, 0]
    }

    /// Decodes the first two bytes of an ACCUMULATE body.
    pub(super) fn from_wire(op: u8, element: u8) -> Result<Accumulation, Malformed> {
        let known = AccumulateOp::from_wire(op).zip(ElementType::from_wire(element));
        let (op, element) = known.ok_or(Malformed::Accumulation(op, element))?;
        Ok(Accumulation { op, element })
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

/// Propagates NaN, which we recognize in any type as a value that isn't comparable with itself.
#[inline]
fn min<T: PartialOrd>(a: T, b: T) -> T {
    if a < b || a.partial_cmp(&a).is_none() {
        a
    } else {
        b
    }
}

/// Propagates NaN, like [`min`].
#[inline]
fn max<T: PartialOrd>(a: T, b: T) -> T {
    if a > b || a.partial_cmp(&a).is_none() {
        a
    } else {
        b
    }
}

#[inline]
fn apply<N: Number>(
    op: impl Fn(N::Value, N::Value) -> N::Value,
    elements: &mut [u8],
    operands: &[u8],
) {
    let operands = operands.chunks_exact(N::SIZE);
    for (element, operand) in elements.chunks_exact_mut(N::SIZE).zip(operands) {
        N::store(op(N::load(element), N::load(operand)), element);
    }
}

fn merge<N: Number>(
    op: impl Fn(N::Value, N::Value) -> N::Value,
    rows: &[u8],
    row_len: usize,
    order: &[u32],
    ends: &[u32],
) -> Vec<u8> {
    let row = |index: u32| &rows[index as usize * row_len..][..row_len];
    let mut merged = vec![0; ends.len() * row_len];
    let mut values = Vec::new();
    let mut start = 0;
    for (target, &end) in merged.chunks_exact_mut(row_len).zip(ends) {
        let first = row(order[start]);
        let others = &order[start + 1..end as usize];
        start = end as usize;
        // Single elements are the usual case, and can stay in a register.
        if row_len == N::SIZE {
            let operands = others.iter().map(|&index| N::load(row(index)));
            N::store(operands.fold(N::load(first), &op), target);
            continue;
        }
        values.clear();
        values.extend(first.chunks_exact(N::SIZE).map(N::load));
        for &index in others {
            for (value, operand) in values.iter_mut().zip(row(index).chunks_exact(N::SIZE)) {
                *value = op(*value, N::load(operand));
            }
        }
        for (element, value) in target.chunks_exact_mut(N::SIZE).zip(&values) {
            N::store(*value, element);
        }
    }
    merged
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
    fn merged_halves_are_rounded_once() {
        // In float16 arithmetic, 2048 + 1 is 2048. In bfloat16, 256 + 1 is 256.
        let order: Vec<u32> = (0..4096).collect();
        for (element, one, sum) in [
            (ElementType::F16, 0x3c00u16, 0x6c00u16),
            (ElementType::Bf16, 0x3f80, 0x4580),
        ] {
            let op = AccumulateOp::Add;
            for columns in [1, 3] {
                let rows = one.to_le_bytes().repeat(4096 * columns);
                let merged =
                    Accumulation { op, element }.merge(&rows, 2 * columns, &order, &[4096]);
                assert_eq!(merged, sum.to_le_bytes().repeat(columns), "{element}");
            }
        }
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
