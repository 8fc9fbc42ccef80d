//! Parsers for argument values: addresses, sizes, numbers, hexadecimal bytes and durations.
//!
//! Each function parses the text of one argument. On failure it returns a message for clap to
//! display, which quotes the offending text and shows what a valid value looks like.

use std::ops::RangeInclusive;
use std::time::Duration;

pub(crate) use mcomp_client::Place as AddressArg;
use mcomp_config::{QuantityError, format_duration, parse_address, parse_duration, parse_size};
use mcomp_launch::up::WhichServer;
use mcomp_wire::limits::{LEASE_MS, MAX_NAME};
use mcomp_wire::meta::is_name;

pub(super) type DurationRange = RangeInclusive<Duration>;

const TIMEOUT: DurationRange = Duration::from_millis(1)..=Duration::from_secs(86_400);

/// Parses a numeric address, written as a plain number or as a size such as `64MiB`. Allocation
/// names are rejected.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn address(text: &str) -> Result<u64, String> {
    match place(text)? {
        AddressArg::Addr(addr) => Ok(addr),
        AddressArg::Named { .. } => Err(format!(
            "{text:?} is a name: write an address, such as 4096, 0x1000 or 64MiB"
        )),
    }
}

/// Parses a memory location: a numeric address, or an allocation given as `NAME`, `NAME+64` or
/// `NAME[0:64]`.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn place(text: &str) -> Result<AddressArg, String> {
    AddressArg::parse(text).map_err(|error| error.to_string())
}

/// Validates the name of an allocation or a lock.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn name(text: &str) -> Result<String, String> {
    let length = text.len();
    if is_name(text) {
        Ok(text.to_owned())
    } else if length > MAX_NAME {
        Err(format!("a name has at most {MAX_NAME} bytes, not {length}"))
    } else {
        Err(format!(
            "{text:?} is not a name: use at least one byte, and no control characters"
        ))
    }
}

/// Parses a server ID, or `all`.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn which_server(text: &str) -> Result<WhichServer, String> {
    match text {
        "all" => Ok(WhichServer::All),
        id => id.parse().map(WhichServer::One).map_err(|_| {
            format!("{text:?} is not a server id: write a number, such as 0, or `all`")
        }),
    }
}

/// Parses a size in bytes, with an optional unit such as `KiB`.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn size(text: &str) -> Result<u64, String> {
    parse_size(text).map_err(|error| error.to_string())
}

/// Parses an unsigned 64-bit number. For a negative number, the error suggests the unsigned value
/// with the same bits.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn number(text: &str) -> Result<u64, String> {
    magnitude(text).ok_or_else(|| match delta(text) {
        Ok(wrapped) => format!(
            "{text:?} is negative, but values are unsigned: write {wrapped} for the same 64 bits"
        ),
        Err(_) => {
            format!(
                "{text:?} is not a 64-bit number: write a decimal or 0x number from 0 to \
                 18446744073709551615"
            )
        }
    })
}

/// Parses the operand of a wrapping addition. Negative numbers are converted to two's complement,
/// so -1 becomes 2^64 - 1.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn delta(text: &str) -> Result<u64, String> {
    let wrapped = match text.strip_prefix('-') {
        Some(rest) => magnitude(rest)
            .filter(|m| *m <= 1 << 63)
            .map(u64::wrapping_neg),
        None => magnitude(text),
    };
    wrapped.ok_or_else(|| {
        format!(
            "{text:?} cannot be added: write a decimal or 0x number from -9223372036854775808 to \
             18446744073709551615"
        )
    })
}

/// Parses a byte value from 0 to 255.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn byte(text: &str) -> Result<u8, String> {
    let byte = magnitude(text).and_then(|number| u8::try_from(number).ok());
    byte.ok_or_else(|| format!("{text:?} is not a byte: write 0 to 255 or 0x00 to 0xff"))
}

/// Bytes given as hexadecimal digits. We need a newtype because clap would treat a plain `Vec` as a
/// repeated argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HexBytes(pub(crate) Vec<u8>);

/// Parses pairs of hexadecimal digits, optionally separated by spaces or colons.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn hex(text: &str) -> Result<HexBytes, String> {
    let malformed = || {
        format!(
            "{text:?} is not hexadecimal: write pairs of digits, such as deadbeef or 'de ad be ef'"
        )
    };
    let pairs = text.split([' ', ':']);
    let pairs: Option<Vec<Vec<u8>>> = pairs.map(hex_pairs).collect();
    Ok(HexBytes(pairs.ok_or_else(malformed)?.concat()))
}

/// Parses a timeout between one millisecond and one day.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn timeout(text: &str) -> Result<Duration, String> {
    duration_within(TIMEOUT, text)
}

/// Parses the time between two snapshots of a job.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn snapshot_interval(text: &str) -> Result<Duration, String> {
    duration_within(
        Duration::from_millis(100)..=Duration::from_secs(365 * 86_400),
        text,
    )
}

/// Parses a lease duration within the limits that the servers accept.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn lease(text: &str) -> Result<Duration, String> {
    duration_within(
        Duration::from_millis(*LEASE_MS.start())..=Duration::from_millis(*LEASE_MS.end()),
        text,
    )
}

/// Parses a duration and checks that it lies within `range`. A number without a unit means seconds,
/// as it does for sleep(1) and timeout(1).
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(super) fn duration_within(range: DurationRange, text: &str) -> Result<Duration, String> {
    let duration = match parse_duration(text) {
        Err(QuantityError::NoUnit { .. }) => parse_duration(&format!("{}s", text.trim())),
        parsed => parsed,
    };
    match duration {
        Ok(duration) if range.contains(&duration) => Ok(duration),
        Ok(_) | Err(QuantityError::TooLarge { .. }) => {
            let min = format_duration(*range.start());
            let max = format_duration(*range.end());
            Err(format!("{text:?} is out of range: write {min} to {max}"))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Parses an unsigned number, using the same syntax as for addresses.
fn magnitude(text: &str) -> Option<u64> {
    parse_address(text).ok()
}

fn hex_pairs(text: &str) -> Option<Vec<u8>> {
    let digit = |c: u8| {
        char::from(c)
            .to_digit(16)
            .and_then(|digit| u8::try_from(digit).ok())
    };
    let pair = |pair: &[u8]| match pair {
        [high, low] => Some((digit(*high)? << 4) | digit(*low)?),
        _ => None,
    };
    text.as_bytes().chunks(2).map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_numbers_or_sizes() {
        for (text, value) in [
            ("0", 0),
            ("4096", 4096),
            ("0x1000", 4096),
            ("64MiB", 64 << 20),
            ("1k", 1024),
        ] {
            assert_eq!(address(text), Ok(value), "{text}");
        }
        for text in [
            "",
            "-1",
            "64KB",
            "1.5M",
            "0x",
            "0x1M",
            "18446744073709551616",
            "abc",
        ] {
            let message = address(text).unwrap_err();
            assert!(message.contains(&format!("{text:?}")), "{message}");
        }
        for text in ["18446744073709551616", "99999999999TiB"] {
            let message = address(text).unwrap_err();
            assert!(message.contains("too large for an address"), "{message}");
        }
    }

    #[test]
    fn length_of_a_name_is_limited() {
        let long = "n".repeat(513);
        let longest = "n".repeat(512);
        assert_eq!(name(&longest), Ok(longest));
        assert!(
            name(&long)
                .unwrap_err()
                .contains("at most 512 bytes, not 513")
        );
        assert!(name("a\nb").unwrap_err().contains("no control characters"));
    }

    #[test]
    fn numbers_are_unsigned_with_64_bits() {
        for (text, value) in [
            ("0", 0),
            ("0xff", 255),
            ("18446744073709551615", u64::MAX),
            ("0XfF", 255),
            ("0xffff_ffff", 0xffff_ffff),
            ("1_000", 1000),
        ] {
            assert_eq!(number(text), Ok(value), "{text}");
        }
        for text in [
            "",
            "+5",
            "-5",
            "0x",
            "0x+5",
            "1_",
            "_1",
            "18446744073709551616",
            "ten",
        ] {
            assert!(number(text).unwrap_err().contains(&format!("{text:?}")));
        }
        for (text, same) in [
            ("-1", "18446744073709551615"),
            ("-0x10", "18446744073709551600"),
        ] {
            let message = number(text).unwrap_err();
            assert!(
                message.contains("unsigned") && message.contains(same),
                "{message}"
            );
        }
    }

    #[test]
    fn deltas_wrap() {
        for (text, value) in [
            ("5", 5),
            ("-1", u64::MAX),
            ("-0x10", 0u64.wrapping_sub(16)),
            ("-9223372036854775808", 1 << 63),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(delta(text), Ok(value), "{text}");
        }
        for text in ["-", "--1", "-9223372036854775809", "+1", "1.5"] {
            assert!(delta(text).is_err(), "{text}");
        }
    }

    #[test]
    fn bytes_are_0_to_255() {
        for (text, value) in [("0", 0), ("255", 255), ("0xAb", 0xab)] {
            assert_eq!(byte(text), Ok(value), "{text}");
        }
        for text in ["256", "-1", "0x100", "x", ""] {
            assert!(byte(text).is_err(), "{text}");
        }
    }

    #[test]
    fn hex_is_pairs_of_digits() {
        for text in ["deadbeef", "DE AD BE EF", "de:ad:be:ef", "dead beef"] {
            assert_eq!(
                hex(text),
                Ok(HexBytes(vec![0xde, 0xad, 0xbe, 0xef])),
                "{text}"
            );
        }
        assert_eq!(hex(""), Ok(HexBytes(Vec::new())));
        for text in ["d", "dea", "d ead", "zz", "0xff", "é1"] {
            assert!(hex(text).unwrap_err().contains(&format!("{text:?}")));
        }
    }

    #[test]
    fn durations_have_limits_and_default_to_seconds() {
        for (text, ms) in [
            ("500ms", 500),
            ("5", 5000),
            (" 1.5 ", 1500),
            ("2min", 120_000),
        ] {
            assert_eq!(timeout(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["0", "0s", "0.5ms", "25h", "86401", "soon", "", "-5", "5x"] {
            assert!(timeout(text).is_err(), "{text}");
        }
        assert!(
            timeout("99999999999h")
                .unwrap_err()
                .ends_with("write 1ms to 24h")
        );
        assert_eq!(lease("720h"), Ok(Duration::from_secs(30 * 86_400)));
        assert!(lease("721h").unwrap_err().ends_with("write 1ms to 720h"));
    }
}
