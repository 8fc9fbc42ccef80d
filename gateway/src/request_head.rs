//! Parser of request heads: the header fields that the gateway supports, and the end of a request.
//!
//! Promises
//! - The end of a request is unambiguous. Requests that two parsers could frame differently are
//!   rejected: two lengths, a length with a transfer coding, or a sign in a length.
//! - A field with a single value occurs once. Lists that were sent in several lines are joined.
//!
//! Leaves out chunked bodies: a client must send the length of its body.

use mcomp_net::http::{HttpHead, HttpHeadError};

/// The header fields that the gateway reads, and whether each is a list that may be sent in several
/// lines.
const FIELDS: [(&str, bool); 14] = [
    ("authorization", false),
    ("connection", true),
    ("content-length", false),
    ("content-range", false),
    ("content-type", false),
    ("expect", false),
    ("host", false),
    ("if-match", true),
    ("if-none-match", true),
    ("if-range", false),
    ("mcomp-generation", false),
    ("origin", false),
    ("range", false),
    ("sec-fetch-site", false),
];

/// Head of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHead {
    /// Method, in the case in which it was sent.
    pub method: String,
    /// Percent-encoded path, without the query.
    pub path: String,
    /// Whether the client may send another request on the connection.
    pub keep_alive: bool,
    /// Value of `Content-Length`.
    pub body_len: Option<u64>,
    /// Whether the client sends the body only after a response with status 100.
    pub waits_for_continue: bool,
    /// Length of the head itself in bytes.
    pub len: usize,
    fields: Vec<(&'static str, String)>,
}

/// Reason why a head is rejected. The connection ends with the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadRequest {
    /// The bytes are not a valid HTTP/1 request, for this reason.
    Malformed(&'static str),
    /// The head exceeds the maximum length or number of header lines.
    TooLong,
    /// The body has a transfer coding in place of a length.
    NoLength,
    /// `Expect` has a value other than `100-continue`.
    Expectation,
}

impl RequestHead {
    /// Parses the head at the beginning of `bytes`. Returns `None` while its end is missing.
    pub fn parse(bytes: &[u8]) -> Result<Option<RequestHead>, BadRequest> {
        let Some(http) = HttpHead::parse(bytes)? else {
            return Ok(None);
        };
        let mut head = RequestHead {
            method: http.method.to_owned(),
            path: http.path.to_owned(),
            keep_alive: false,
            body_len: None,
            waits_for_continue: false,
            len: http.len,
            fields: known_fields(&http.headers)?,
        };
        head.read_framing(http.is_http_1_1)?;
        Ok(Some(head))
    }

    /// The value of a header field. `name` is lowercase, and one of those that the gateway reads.
    pub fn field(&self, name: &str) -> Option<&str> {
        self.fields
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.as_str())
    }

    /// Sets the members that decide where the request ends, and whether another one may follow.
    fn read_framing(&mut self, is_http_1_1: bool) -> Result<(), BadRequest> {
        let mut options = self.field("connection").unwrap_or_default().split(',');
        self.keep_alive =
            is_http_1_1 && !options.any(|option| option.trim().eq_ignore_ascii_case("close"));
        self.body_len = self.field("content-length").map(parse_length).transpose()?;
        self.waits_for_continue = match self.field("expect") {
            None => false,
            Some(value) if value.eq_ignore_ascii_case("100-continue") => is_http_1_1,
            Some(_) => return Err(BadRequest::Expectation),
        };
        Ok(())
    }
}

impl From<HttpHeadError> for BadRequest {
    fn from(error: HttpHeadError) -> BadRequest {
        match error {
            HttpHeadError::Malformed => {
                BadRequest::Malformed("the request is not valid HTTP/1, or has no Host")
            }
            HttpHeadError::TooLong => BadRequest::TooLong,
        }
    }
}

/// Selects the header fields of [`FIELDS`].
fn known_fields(headers: &[(&str, &[u8])]) -> Result<Vec<(&'static str, String)>, BadRequest> {
    let mut fields: Vec<(&'static str, String)> = Vec::new();
    for (sent, value) in headers {
        if sent.eq_ignore_ascii_case("transfer-encoding") {
            return Err(BadRequest::NoLength);
        }
        let known = FIELDS
            .iter()
            .find(|(name, _)| sent.eq_ignore_ascii_case(name));
        let Some(&(name, is_list)) = known else {
            continue;
        };
        let value = std::str::from_utf8(value);
        let value = value
            .map_err(|_| BadRequest::Malformed("a header field is not UTF-8"))?
            .trim();
        match fields.iter_mut().find(|(before, _)| *before == name) {
            None => fields.push((name, value.to_owned())),
            Some((_, before)) if is_list => {
                before.push_str(", ");
                before.push_str(value);
            }
            Some(_) => {
                return Err(BadRequest::Malformed(
                    "a header field with a single value occurs twice",
                ));
            }
        }
    }
    Ok(fields)
}

/// Parses digits only: other parsers could read a sign or a blank differently.
fn parse_length(text: &str) -> Result<u64, BadRequest> {
    let has_only_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse() {
        Ok(length) if has_only_digits => Ok(length),
        _ => Err(BadRequest::Malformed("Content-Length is not a number")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: &str = "PUT /v1/memory/64?x HTTP/1.1\r\nHost: a:1\r\nContent-Length: \
                       5\r\nif-match: \"a\"\r\nIF-MATCH: \"b\"\r\nExpect: 100-continue\r\n\r\n";

    fn parse(text: &str) -> Result<Option<RequestHead>, BadRequest> {
        RequestHead::parse(text.as_bytes())
    }

    #[test]
    fn heads_are_parsed_once_complete() {
        for end in 0..PUT.len() {
            assert_eq!(parse(&PUT[..end]), Ok(None), "{end} bytes");
        }
        let head = parse(&format!("{PUT}hello")).unwrap().unwrap();
        assert_eq!(
            (head.method.as_str(), head.path.as_str(), head.len),
            ("PUT", "/v1/memory/64", PUT.len())
        );
        assert_eq!(
            (head.keep_alive, head.body_len, head.waits_for_continue),
            (true, Some(5), true)
        );
        assert_eq!(head.field("if-match"), Some("\"a\", \"b\""));
        assert_eq!(head.field("range"), None);
    }

    #[test]
    fn connections_stay_open_by_default_in_http_1_1() {
        for (text, keeps) in [
            ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", true),
            (
                "GET / HTTP/1.1\r\nHost: a\r\nConnection: TE, Close\r\n\r\n",
                false,
            ),
            ("GET / HTTP/1.0\r\n\r\n", false),
            ("GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", false),
        ] {
            assert_eq!(parse(text).unwrap().unwrap().keep_alive, keeps, "{text:?}");
        }
    }

    #[test]
    fn ambiguous_framing_is_rejected() {
        let head = |fields: &str| parse(&format!("PUT /a HTTP/1.1\r\nHost: a\r\n{fields}\r\n"));
        for fields in [
            "Content-Length: +5\r\n",
            "Content-Length: 5, 5\r\n",
            "Content-Length: \r\n",
            "Content-Length: 0x5\r\n",
            "Content-Length: 18446744073709551616\r\n",
            "Content-Length: 5\r\nContent-Length: 5\r\n",
            "Content-Length : 5\r\n",
            "Host: b\r\n",
            "Range: \u{fe}\r\nRange: a\r\n",
        ] {
            assert!(
                matches!(head(fields), Err(BadRequest::Malformed(_))),
                "{fields:?}: {:?}",
                head(fields)
            );
        }
        assert_eq!(
            head("Transfer-Encoding: chunked\r\n"),
            Err(BadRequest::NoLength)
        );
        assert_eq!(
            head("Content-Length: 5\r\nTransfer-Encoding: chunked\r\n"),
            Err(BadRequest::NoLength)
        );
        assert_eq!(head("Expect: gold\r\n"), Err(BadRequest::Expectation));
    }
}
