//! Random values of any message type. A deserializer makes them, so new fields and commands need no
//! change here.

use serde::de::value::Error;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, SeqAccess,
    VariantAccess, Visitor,
};
use uuid::Uuid;

use super::K;

/// Source of values. Most are small, at a limit, or known to the servers, so that requests pass the
/// first checks.
pub(super) struct Values {
    pub(super) random: fastrand::Rng,
    /// Numbers from replies.
    pub(super) numbers: Vec<u64>,
    /// Ids from replies.
    pub(super) ids: Vec<Uuid>,
}

impl Values {
    pub(super) fn any<T: DeserializeOwned>(&mut self) -> T {
        T::deserialize(self).expect("a type without maps")
    }

    pub(super) fn number(&mut self) -> u64 {
        let random = &mut self.random;
        match random.u8(..8) {
            0 | 1 => random.u64(..4),
            2 => random.u64(..3 * K) & !15,
            3 => (K * random.u64(..4)).wrapping_sub(random.u64(..9)),
            4 => (1 << random.u32(..64)) - random.u64(..2),
            5 => u64::MAX - random.u64(..2),
            _ => recent(&self.numbers, random),
        }
    }
}

fn recent<T: Copy + Default>(known: &[T], random: &mut fastrand::Rng) -> T {
    known
        .iter()
        .rev()
        .nth(random.usize(..4))
        .copied()
        .unwrap_or_default()
}

/// Methods whose last argument is a visitor.
macro_rules! methods {
    ($($method:ident($($argument:tt: $type:ty),*) => |$values:ident, $visitor:ident| $body:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* $visitor: V) -> Result<V::Value, Error> {
            let $values = self;
            $body
        }
    )*};
}

type Names = &'static [&'static str];

impl<'de> Deserializer<'de> for &mut Values {
    type Error = Error;

    methods! {
        deserialize_any() => |values, to| to.visit_u64(values.number());
        deserialize_bool() => |values, to| to.visit_bool(values.random.bool());
        deserialize_u8() => |values, to| to.visit_u8(values.number() as u8);
        deserialize_u16() => |values, to| to.visit_u16(values.number() as u16);
        deserialize_u32() => |values, to| to.visit_u32(values.number() as u32);
        deserialize_i64() => |values, to| to.visit_i64(values.number().cast_signed());
        deserialize_bytes() => |values, to| to.visit_bytes(recent(&values.ids, &mut values.random).as_bytes());
        deserialize_string() => |values, to| {
            let len = [0, 1, 1, 1, 1, 256, 512, 513][values.random.usize(..8)];
            to.visit_string(["a", "a", "b", "é", "\0"][values.random.usize(..5)].repeat(len))
        };
        deserialize_option() => |values, to| if values.random.bool() { to.visit_some(values) } else { to.visit_none() };
        deserialize_seq() => |values, to| to.visit_seq(Items(values.random.usize(..5).saturating_sub(2), values));
        deserialize_tuple(len: usize) => |values, to| to.visit_seq(Items(len, values));
        deserialize_struct(_: &'static str, fields: Names) => |values, to| to.visit_seq(Items(fields.len(), values));
        deserialize_enum(_: &'static str, variants: Names) => |values, to| to.visit_enum(Items(variants.len(), values));
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u64 u128 f32 f64 char str byte_buf unit unit_struct newtype_struct tuple_struct map identifier
        ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// A number of elements, fields or variants.
struct Items<'a>(usize, &'a mut Values);

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(left) = self.0.checked_sub(1) else {
            return Ok(None);
        };
        self.0 = left;
        seed.deserialize(&mut *self.1).map(Some)
    }
}

impl<'de, 'a> EnumAccess<'de> for Items<'a> {
    type Error = Error;
    type Variant = &'a mut Values;

    fn variant_seed<T: DeserializeSeed<'de>>(
        self,
        seed: T,
    ) -> Result<(T::Value, Self::Variant), Error> {
        seed.deserialize(self.1.random.usize(..self.0).into_deserializer())
            .map(|variant| (variant, self.1))
    }
}

impl<'de> VariantAccess<'de> for &mut Values {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    methods! {
        tuple_variant(len: usize) => |values, to| to.visit_seq(Items(len, values));
        struct_variant(fields: Names) => |values, to| to.visit_seq(Items(fields.len(), values));
    }
}
