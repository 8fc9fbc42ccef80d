//! Parsers of the header fields `Range`, `Content-Range`, `If-Match` and `If-None-Match`.
//!
//! Leaves out requests for several ranges at once. They are rejected.

/// The bytes that a `Range` field selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestedRange {
    /// All bytes: there is no `Range`, or its unit is unknown, which RFC 9110 tells servers to
    /// ignore.
    Whole,
    /// First byte and length.
    Part(u64, u64),
    /// The range is invalid, or lies outside the representation.
    Unsatisfiable,
}

/// Parses a `Range` field for a representation of `size` bytes. As in RFC 9110, the range is cut
/// off at the end of the representation.
pub fn parse_range(field: Option<&str>, size: u64) -> RequestedRange {
    let Some(field) = field else {
        return RequestedRange::Whole;
    };
    let Some((unit, set)) = field.split_once('=') else {
        return RequestedRange::Unsatisfiable;
    };
    if !unit.trim().eq_ignore_ascii_case("bytes") {
        return RequestedRange::Whole;
    }
    match part(set.trim(), size) {
        Some((first, len)) => RequestedRange::Part(first, len),
        None => RequestedRange::Unsatisfiable,
    }
}

/// First byte and length of `a-b`, `a-` or `-n`.
fn part(spec: &str, size: u64) -> Option<(u64, u64)> {
    let (first, last) = spec.split_once('-')?;
    if first.is_empty() {
        let len = number(last)?.min(size);
        return (len > 0).then_some((size - len, len));
    }
    let first = number(first)?;
    let last = if last.is_empty() {
        u64::MAX
    } else {
        number(last)?
    };
    if last < first || first >= size {
        return None;
    }
    Some((first, last.min(size - 1) - first + 1))
}

/// First byte and length of a `Content-Range` field such as `bytes 0-4/*`. If the field has a size
/// in place of the star, the range must lie inside it.
pub fn parse_content_range(field: &str) -> Option<(u64, u64)> {
    let (unit, rest) = field.split_once(' ')?;
    let (bytes, size) = rest.trim().split_once('/')?;
    let (first, last) = bytes.split_once('-')?;
    let first = number(first)?;
    let last = number(last)?;
    let fits = size == "*" || number(size)? > last;
    let len = last.checked_sub(first)?.checked_add(1)?;
    (unit.eq_ignore_ascii_case("bytes") && fits).then_some((first, len))
}

/// Whether a list of entity tags contains `tag`, or is `*`. This is the strong comparison of RFC
/// 9110 for `If-Match`: weak tags never match.
pub fn has_tag(list: &str, tag: &str) -> bool {
    list.trim() == "*" || list.split(',').any(|one| one.trim() == tag)
}

/// Like [`has_tag`], with the weak comparison of RFC 9110 for `If-None-Match`: `W/"a"` matches
/// `"a"`.
pub fn has_tag_weakly(list: &str, tag: &str) -> bool {
    has_tag(list, tag)
        || list
            .split(',')
            .any(|one| one.trim().strip_prefix("W/") == Some(tag))
}

/// Parses digits only, without a sign.
fn number(text: &str) -> Option<u64> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_cut_off_at_the_end() {
        for (field, size, expected) in [
            ("bytes=0-0", 10, RequestedRange::Part(0, 1)),
            ("bytes=2-5", 10, RequestedRange::Part(2, 4)),
            ("Bytes = 2-5", 10, RequestedRange::Part(2, 4)),
            ("bytes=2-", 10, RequestedRange::Part(2, 8)),
            ("bytes=2-100", 10, RequestedRange::Part(2, 8)),
            ("bytes=-3", 10, RequestedRange::Part(7, 3)),
            ("bytes=-30", 10, RequestedRange::Part(0, 10)),
            (
                "bytes=0-18446744073709551615",
                u64::MAX,
                RequestedRange::Part(0, u64::MAX),
            ),
            ("rows=0-5", 10, RequestedRange::Whole),
            ("bytes=10-", 10, RequestedRange::Unsatisfiable),
            ("bytes=5-4", 10, RequestedRange::Unsatisfiable),
            ("bytes=-0", 10, RequestedRange::Unsatisfiable),
            ("bytes=-3", 0, RequestedRange::Unsatisfiable),
            ("bytes=0-0", 0, RequestedRange::Unsatisfiable),
            ("bytes=0-1,3-4", 10, RequestedRange::Unsatisfiable),
            ("bytes=-", 10, RequestedRange::Unsatisfiable),
            ("bytes=+1-2", 10, RequestedRange::Unsatisfiable),
            (
                "bytes=0-18446744073709551616",
                10,
                RequestedRange::Unsatisfiable,
            ),
            ("bytes", 10, RequestedRange::Unsatisfiable),
            ("", 10, RequestedRange::Unsatisfiable),
        ] {
            assert_eq!(
                parse_range(Some(field), size),
                expected,
                "{field:?} of {size}"
            );
        }
        assert_eq!(parse_range(None, 10), RequestedRange::Whole);
    }

    #[test]
    fn content_ranges_have_a_first_byte_and_a_length() {
        for (field, expected) in [
            ("bytes 0-0/*", Some((0, 1))),
            ("bytes 4-7/8", Some((4, 4))),
            ("BYTES 4-7/*", Some((4, 4))),
            ("bytes 4-7/7", None),
            ("bytes 7-4/*", None),
            ("bytes */8", None),
            ("bytes 4-/*", None),
            ("bytes 0-18446744073709551615/*", None),
            ("rows 0-1/*", None),
            ("bytes 0-1", None),
            ("", None),
        ] {
            assert_eq!(parse_content_range(field), expected, "{field:?}");
        }
    }

    #[test]
    fn only_strong_tags_match() {
        assert!(
            has_tag("\"a\"", "\"a\"")
                && has_tag("\"b\" , \"a\"", "\"a\"")
                && has_tag(" * ", "\"a\"")
        );
        for list in ["W/\"a\"", "a", "\"A\"", "\"b\"", "", "\"a", "**"] {
            assert!(!has_tag(list, "\"a\""), "{list:?}");
        }
        assert!(
            has_tag_weakly("\"b\", W/\"a\"", "\"a\"")
                && has_tag_weakly("*", "\"a\"")
                && has_tag_weakly("\"a\"", "\"a\"")
        );
        assert!(!has_tag_weakly("W/\"b\", w/\"a\"", "\"a\""));
    }
}
