//! Parses the head of an HTTP request (the request line and headers), extracts the headers that the
//! gateway supports, and determines where the request ends.
//!
//! - To prevent request smuggling, we reject any request that a proxy could frame differently: one
//!   with two `Content-Length` headers, a `Transfer-Encoding` header, or a sign in its length.
//!   Chunked bodies are therefore not supported.
//! - A supported header that takes a single value must not be repeated. If a header that takes a
//!   list is repeated, we join the values.

use mcomp_net::http::{HttpHead, HttpHeadError};

/// The headers that the gateway reads. The flag says whether a header takes a list of values, in
/// which case it can be repeated.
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

/// Headers that proxies add to the requests that they forward.
const PROXY_HEADERS: [&str; 5] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-real-ip",
];

/// The parsed request line and headers of an HTTP request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHead {
    /// The HTTP method, exactly as the client sent it.
    pub method: String,
    /// The URL path, still percent-encoded and without the query string.
    pub path: String,
    /// Whether the connection should stay open for another request.
    pub keep_alive: bool,
    /// The value of the `Content-Length` header, if there is one.
    pub body_len: Option<u64>,
    /// Whether the client waits for a `100 Continue` response before it sends the body.
    pub waits_for_continue: bool,
    /// The name of a header that shows that a proxy has forwarded the request, if there is one.
    pub proxy_header: Option<&'static str>,
    /// Size of the request line and headers, in bytes.
    pub len: usize,
    fields: Vec<(&'static str, String)>,
}

/// Why we rejected a request's head. We close the connection after sending the error response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadRequest {
    /// The bytes are not a valid HTTP/1 request. The string gives the reason.
    Malformed(&'static str),
    /// The head is too long or has too many headers.
    TooLong,
    /// The request has a `Transfer-Encoding` header. We only support bodies with a
    /// `Content-Length`.
    NoLength,
    /// The `Expect` header has a value other than `100-continue`.
    Expectation,
}

impl RequestHead {
    /// Parses the request head at the start of `bytes`. Returns `None` if the head is incomplete,
    /// so that the caller has to read more.
    pub fn parse(bytes: &[u8]) -> Result<Option<RequestHead>, BadRequest> {
        let Some(http) = HttpHead::parse(bytes)? else {
            return Ok(None);
        };
        let has_header = |name: &&str| {
            http.headers
                .iter()
                .any(|(sent, _)| sent.eq_ignore_ascii_case(name))
        };
        let mut head = RequestHead {
            method: http.method.to_owned(),
            path: http.path.to_owned(),
            keep_alive: false,
            body_len: None,
            waits_for_continue: false,
            proxy_header: PROXY_HEADERS.into_iter().find(has_header),
            len: http.len,
            fields: known_fields(&http.headers)?,
        };
        head.read_framing(http.is_http_1_1)?;
        Ok(Some(head))
    }

    /// Returns the value of a header. `name` must be lowercase and listed in `FIELDS`, because we
    /// discard all other headers while parsing.
    pub fn field(&self, name: &str) -> Option<&str> {
        self.fields
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.as_str())
    }

    /// Interprets the headers that control framing, and sets `keep_alive`, `body_len` and
    /// `waits_for_continue` from them.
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

/// Extracts the headers listed in [`FIELDS`], and joins the values of repeated list headers. Fails
/// if another listed header is repeated, or if the request has a `Transfer-Encoding`.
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

/// Parses a `Content-Length` value. We accept only digits, because a proxy might interpret a sign
/// or a space differently and then disagree with us about where the request ends.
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
