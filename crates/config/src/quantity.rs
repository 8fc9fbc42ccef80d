//! Errors from parsing sizes, addresses and durations. Each message quotes the input and says what
//! a valid value looks like.

use std::fmt;

/// The kind of value that a string was expected to contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantity {
    /// A size, such as `64MiB`.
    Size,
    /// An address, such as `0x1000`.
    Address,
    /// A duration, such as `500ms`.
    Duration,
}

impl Quantity {
    fn form(self) -> &'static str {
        match self {
            Self::Size => "write bytes, or a whole number with K, M, G or T, such as 64MiB",
            Self::Address => "write a decimal or 0x number, such as 4096 or 0x1000",
            Self::Duration => "write a number and ms, s, min or h, such as 500ms or 1.5s",
        }
    }

    fn units(self) -> &'static str {
        match self {
            Self::Size => "the units are B, K, M, G, T and KiB, MiB, GiB, TiB, powers of two",
            Self::Address => "an address is plain bytes, without a unit",
            Self::Duration => "the units are ms, s, m or min, and h",
        }
    }

    fn limit(self) -> &'static str {
        match self {
            Self::Size | Self::Address => "the maximum is 18446744073709551615 (64 bits)",
            Self::Duration => "the maximum is 5000000h",
        }
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Size => "a size",
            Self::Address => "an address",
            Self::Duration => "a duration",
        })
    }
}

/// Why a string is not a valid size, address or duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QuantityError {
    /// The input doesn't start with a valid number.
    #[error("{text:?} is not {quantity}: {}", .quantity.form())]
    Malformed {
        /// The kind of value that was expected.
        quantity: Quantity,
        /// The rejected input.
        text: String,
    },
    /// A size has a fractional part, but sizes must be whole numbers.
    #[error("{text:?} has a fraction: write a whole number of a smaller unit, such as 1536K")]
    Fraction {
        /// The rejected input.
        text: String,
    },
    /// The unit is unknown.
    #[error("{text:?} ends in {unit:?}, which is not a unit of {quantity}: {}", .quantity.units())]
    Unit {
        /// The kind of value that was expected.
        quantity: Quantity,
        /// The rejected input.
        text: String,
        /// The unrecognized text after the number.
        unit: String,
    },
    /// The unit is missing.
    #[error("{text:?} has no unit: {}", .quantity.units())]
    NoUnit {
        /// The kind of value that was expected.
        quantity: Quantity,
        /// The rejected input.
        text: String,
    },
    /// The value doesn't fit in 64 bits.
    #[error("{text:?} is too large for {quantity}: {}", .quantity.limit())]
    TooLarge {
        /// The kind of value that was expected.
        quantity: Quantity,
        /// The rejected input.
        text: String,
    },
    /// The duration is not a whole number of nanoseconds.
    #[error("{text:?} is finer than a nanosecond: write fewer decimals")]
    TooFine {
        /// The rejected input.
        text: String,
    },
}
