//! Unvalidated configuration values, and their conversion to numbers, strings, sizes and durations.
//! Conversion errors quote the value and say how to fix it.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::duration::{format_duration, parse_duration};
use crate::endpoint::{HostPort, HostPortError, ZoneError, parse_zone};
use crate::quantity::QuantityError;
use crate::size::{BLOCK_BYTES, format_size, parse_size};
use crate::store::StoreEndpointError;

/// A configuration value before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Scalar {
    /// Text from a default, an environment variable or a flag. Unlike a TOML string, it can also be
    /// parsed as a number or a boolean.
    Untyped(String),
    /// A TOML string.
    Text(String),
    /// A TOML integer. Overflowing values are saturated, which is harmless because no key accepts
    /// numbers that large.
    Integer(i128),
    /// A TOML boolean.
    Boolean(bool),
    /// Any other TOML type, identified by its name. No key accepts these.
    Other(&'static str),
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Untyped(text) | Self::Text(text) => write!(f, "{text:?}"),
            Self::Integer(number) => number.fmt(f),
            Self::Boolean(yes) => yes.fmt(f),
            Self::Other(kind) => write!(f, "this {kind}"),
        }
    }
}

/// Why a value is invalid for its key. The message is printed after the name of the key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("{0} is not a string: write it in quotes")]
    NotString(Scalar),
    #[error("{0} is not a path")]
    NotPath(Scalar),
    #[error("{0} is not a number: write it without quotes")]
    QuotedNumber(Scalar),
    #[error("{value} is not a whole number from {min} to {max}")]
    NotInteger { value: Scalar, min: i64, max: i64 },
    #[error("{0} is out of range")]
    Overflow(Scalar),
    #[error("{0} is not a size: write bytes, such as 67108864")]
    SizeOutOfRange(Scalar),
    #[error("{0} is not a size: write bytes, or a string such as \"64MiB\"")]
    NotSize(Scalar),
    #[error("{value} is too small: the minimum is {}", format_size(*.min_bytes))]
    TooSmall { value: Scalar, min_bytes: u64 },
    #[error("{value} is not a multiple of {BLOCK_BYTES}: write {}", nearest_multiples(*.bytes))]
    NotWholeBlocks { value: Scalar, bytes: u64 },
    #[error("{0} is not a duration: write a string such as \"5s\"")]
    NotDuration(Scalar),
    #[error("{value} is not between {} and {}", format_duration(*.min), format_duration(*.max))]
    DurationOutOfRange {
        value: Scalar,
        min: Duration,
        max: Duration,
    },
    #[error("{0} is neither true nor false: write it without quotes")]
    QuotedBoolean(Scalar),
    #[error("{0} is neither true nor false")]
    NotBoolean(Scalar),
    /// The value is not what the key expects. The message reads "`value` is not `expected`".
    #[error("{value} is not {expected}")]
    Unexpected {
        value: Scalar,
        expected: &'static str,
    },
    #[error("{0} is unknown: write \"error\" or \"last_write_back\"")]
    UnknownLossPolicy(Scalar),
    #[error(
        "{value} cannot be part of a segment's name: write 1 to {max_len} of a-z, 0-9, _ and -, a \
         letter or digit first"
    )]
    ClusterName { value: Scalar, max_len: usize },
    /// An invalid backup URL. The message doesn't quote it, because it might contain a password.
    #[error("is not a folder or \"s3://BUCKET/PREFIX\" without credentials")]
    BackupUrl,
    #[error("{0} is the same as snapshot.dir: name a folder on another disk")]
    BackupIsSnapshotDir(Scalar),
    /// The value is invalid for a key that also accepts `"off"`.
    #[error("{0}, or \"off\"")]
    NotOffEither(Box<ValueError>),
    #[error(transparent)]
    Quantity(#[from] QuantityError),
    #[error(transparent)]
    Endpoint(#[from] HostPortError),
    #[error(transparent)]
    Zone(#[from] ZoneError),
    #[error(transparent)]
    StoreEndpoint(#[from] StoreEndpointError),
}

/// Formats the nearest multiples of the block size below and above `bytes`, such as "60 KiB or 64
/// KiB".
fn nearest_multiples(bytes: u64) -> String {
    let below = bytes / BLOCK_BYTES * BLOCK_BYTES;
    let mut multiples = Vec::new();
    if below > 0 {
        multiples.push(format_size(below));
    }
    if let Some(above) = below.checked_add(BLOCK_BYTES) {
        multiples.push(format_size(above));
    }
    multiples.join(" or ")
}

impl Scalar {
    /// Returns the error "`self` is not `expected`".
    pub(crate) fn unexpected(&self, expected: &'static str) -> ValueError {
        ValueError::Unexpected {
            value: self.clone(),
            expected,
        }
    }

    pub(crate) fn text(&self) -> Result<&str, ValueError> {
        match self {
            Self::Untyped(text) | Self::Text(text) => Ok(text),
            _ => Err(ValueError::NotString(self.clone())),
        }
    }

    /// Returns the value as a path, which must be non-empty and contain no NUL bytes.
    pub(crate) fn path(&self) -> Result<&str, ValueError> {
        let text = self.text()?;
        if text.is_empty() || text.contains('\0') {
            return Err(ValueError::NotPath(self.clone()));
        }
        Ok(text)
    }

    pub(crate) fn endpoint(&self) -> Result<HostPort, ValueError> {
        Ok(self.text()?.parse::<HostPort>()?)
    }

    pub(crate) fn zone(&self) -> Result<String, ValueError> {
        Ok(parse_zone(self.text()?)?)
    }

    pub(crate) fn integer(&self, range: RangeInclusive<i64>) -> Result<i64, ValueError> {
        let number = match self {
            Self::Integer(number) => i64::try_from(*number).ok(),
            Self::Untyped(text) => text.trim().parse().ok(),
            Self::Text(_) => return Err(ValueError::QuotedNumber(self.clone())),
            _ => None,
        };
        match number {
            Some(number) if range.contains(&number) => Ok(number),
            _ => Err(ValueError::NotInteger {
                value: self.clone(),
                min: *range.start(),
                max: *range.end(),
            }),
        }
    }

    /// Returns `None` for `"off"`, and otherwise what `read` makes of the value.
    pub(crate) fn or_off<T>(
        &self,
        read: impl FnOnce(&Scalar) -> Result<T, ValueError>,
    ) -> Result<Option<T>, ValueError> {
        if self.text() == Ok("off") {
            return Ok(None);
        }
        read(self)
            .map(Some)
            .map_err(|error| ValueError::NotOffEither(Box::new(error)))
    }

    pub(crate) fn size(&self) -> Result<u64, ValueError> {
        match self {
            Self::Integer(bytes) => {
                u64::try_from(*bytes).map_err(|_| ValueError::SizeOutOfRange(self.clone()))
            }
            Self::Untyped(text) | Self::Text(text) => Ok(parse_size(text)?),
            _ => Err(ValueError::NotSize(self.clone())),
        }
    }

    pub(crate) fn size_of_at_least(&self, min_bytes: u64) -> Result<u64, ValueError> {
        let bytes = self.size()?;
        if bytes < min_bytes {
            return Err(ValueError::TooSmall {
                value: self.clone(),
                min_bytes,
            });
        }
        Ok(bytes)
    }

    pub(crate) fn duration(&self, range: RangeInclusive<Duration>) -> Result<Duration, ValueError> {
        let Ok(text) = self.text() else {
            return Err(ValueError::NotDuration(self.clone()));
        };
        let duration = parse_duration(text)?;
        if !range.contains(&duration) {
            return Err(ValueError::DurationOutOfRange {
                value: self.clone(),
                min: *range.start(),
                max: *range.end(),
            });
        }
        Ok(duration)
    }

    pub(crate) fn boolean(&self) -> Result<bool, ValueError> {
        match self {
            Self::Boolean(yes) => Ok(*yes),
            Self::Untyped(text) if text == "true" => Ok(true),
            Self::Untyped(text) if text == "false" => Ok(false),
            Self::Text(_) => Err(ValueError::QuotedBoolean(self.clone())),
            _ => Err(ValueError::NotBoolean(self.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn untyped(text: &str) -> Scalar {
        Scalar::Untyped(text.into())
    }

    #[test]
    fn variables_and_flags_are_read_as_the_type_that_is_wanted() {
        assert_eq!(untyped(" 3 ").integer(1..=5), Ok(3));
        assert_eq!(untyped("64K").size(), Ok(65536));
        assert_eq!(untyped("true").boolean(), Ok(true));
        assert_eq!(
            untyped("off").or_off(|value| value.duration(second())),
            Ok(None)
        );
        assert_eq!(
            untyped("off").or_off(|value| value.integer(1..=5)),
            Ok(None)
        );
        assert_eq!(
            untyped("3").or_off(|value| value.integer(1..=5)),
            Ok(Some(3))
        );
    }

    #[test]
    fn the_file_must_use_the_right_type() {
        let text = Scalar::Text("3".into());
        assert!(
            text.integer(1..=5)
                .unwrap_err()
                .to_string()
                .contains("without quotes")
        );
        let boolean = Scalar::Text("true".into()).boolean();
        assert!(boolean.unwrap_err().to_string().contains("without quotes"));
        let duration = Scalar::Integer(5).duration(second());
        assert!(duration.unwrap_err().to_string().contains("such as \"5s\""));
        assert!(
            Scalar::Integer(5)
                .text()
                .unwrap_err()
                .to_string()
                .contains("in quotes")
        );
        assert!(Scalar::Other("array").size().is_err());
        let number = Scalar::Integer(0)
            .or_off(|value| value.integer(1..=5))
            .unwrap_err()
            .to_string();
        assert!(number.contains("from 1 to 5, or \"off\""), "{number}");
    }

    #[test]
    fn ranges_are_inclusive_and_named() {
        assert_eq!(Scalar::Integer(5).integer(1..=5), Ok(5));
        for number in [0, 6, i128::MAX, i128::MIN] {
            let message = Scalar::Integer(number)
                .integer(1..=5)
                .unwrap_err()
                .to_string();
            assert!(message.contains("from 1 to 5"), "{message}");
        }
        assert!(untyped("1s").duration(second()).is_ok());
        let message = untyped("2s").duration(second()).unwrap_err().to_string();
        assert!(message.contains("between 1ms and 1s"), "{message}");
        assert!(untyped("1K").size_of_at_least(2048).is_err());
    }

    fn second() -> RangeInclusive<Duration> {
        Duration::from_millis(1)..=Duration::from_secs(1)
    }
}
