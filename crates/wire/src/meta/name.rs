//! The rules for the names of allocations, locks and barriers: which names are valid, and which of
//! them need no quotes on a command line.

use crate::limits;

/// Whether `name` is valid for an allocation, lock or barrier: it has 1 to [`limits::MAX_NAME`]
/// bytes and no control characters.
pub fn is_name(name: &str) -> bool {
    (1..=limits::MAX_NAME).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// Whether `name` can be written on a command line without quotes. Such a name starts with a letter
/// or `_`, so it can't be mistaken for an address, and contains only letters, digits and `_ - . /`.
pub fn is_plain_name(name: &str) -> bool {
    let is_first_byte = |b: u8| b.is_ascii_alphabetic() || b == b'_';
    let is_later_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.' | b'/');
    name.bytes().next().is_some_and(is_first_byte)
        && name.bytes().all(is_later_byte)
        && is_name(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_names_never_look_like_addresses() {
        for good in ["a", "_", "results/day-1.bin", "A9"] {
            assert!(is_plain_name(good), "{good}");
        }
        for bad in ["9a", "0x10", "a b", "a+4", "a[0:4]", "\u{e9}", "-a", "/a"] {
            assert!(is_name(bad) && !is_plain_name(bad), "{bad}");
        }
        for bad in ["", "a\n", &"a".repeat(limits::MAX_NAME + 1)] {
            assert!(!is_name(bad) && !is_plain_name(bad), "{bad:?}");
        }
    }
}
