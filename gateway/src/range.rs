//! Parsers for the HTTP headers `Range`, `Content-Range`, `If-Match` and `If-None-Match`.
//!
//! A `Range` header that lists several ranges is rejected as unsatisfiable.

/// The bytes that a request's `Range` header selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestedRange {
    /// The whole resource. Either there is no `Range` header, or its unit isn't `bytes`, in which
    /// case RFC 9110 tells us to ignore it.
    Whole,
    /// A part of the resource, as (offset, length).
    Part(u64, u64),
    /// The range is malformed or lies outside the resource.
    Unsatisfiable,
}

/// Parses a `Range` header for a resource of `size` bytes. As RFC 9110 specifies, a range that
/// extends past the end of the resource is truncated.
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
    match parse_byte_range(set.trim(), size) {
        Some((first, len)) => RequestedRange::Part(first, len),
        None => RequestedRange::Unsatisfiable,
    }
}

/// Parses a byte range of the form `a-b`, `a-` or `-n` into (offset, length), truncated to a
/// resource of `size` bytes.
fn parse_byte_range(spec: &str, size: u64) -> Option<(u64, u64)> {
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

/// Parses a `Content-Range` header such as `bytes 0-4/*` into (offset, length). If the header gives
/// a total size instead of `*`, the range must lie within that size.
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

/// Whether a comma-separated list of ETags contains `tag` or is the wildcard `*`. This is the
/// strong comparison that RFC 9110 prescribes for `If-Match`, so weak ETags never match.
pub fn has_tag(list: &str, tag: &str) -> bool {
    list.trim() == "*" || list.split(',').any(|one| one.trim() == tag)
}

/// Like [`has_tag`], but with the weak comparison that RFC 9110 prescribes for `If-None-Match`,
/// where `W/"a"` matches `"a"`.
pub fn has_tag_weakly(list: &str, tag: &str) -> bool {
    has_tag(list, tag)
        || list
            .split(',')
            .any(|one| one.trim().strip_prefix("W/") == Some(tag))
}

/// Parses a decimal number. Unlike `str::parse`, this rejects a leading `+`.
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
