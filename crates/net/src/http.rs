//! Minimal HTTP/1 support, shared by the gateway and by the monitoring endpoint of servers and
//! snapshot processes.
//!
//! This module parses a request's *head* (the request line and header fields) and formats
//! responses. Interpreting header fields and reading request bodies is up to the caller.

mod endpoint;
mod metrics;
mod response;

use httparse::{EMPTY_HEADER, Error, Request, Status};

pub use endpoint::{HttpTimeouts, MonitorEndpoint};
pub use metrics::{Metric, MetricsPage};
pub use response::{HttpResponse, reason_phrase};

/// Maximum length in bytes of a request's head: the request line plus the header fields.
pub const MAX_HEAD_BYTES: usize = 8 << 10;

/// Maximum number of header fields in a request.
const MAX_HEADERS: usize = 64;

/// A parsed HTTP request line and its header fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpHead<'a> {
    /// The request method, exactly as sent, without case normalization.
    pub method: &'a str,
    /// The request path, still percent-encoded and without the query string.
    pub path: &'a str,
    /// Whether the request uses HTTP/1.1 rather than HTTP/1.0.
    pub is_http_1_1: bool,
    /// The name and value of each header field.
    pub headers: Vec<(&'a str, &'a [u8])>,
    /// Length of the request line and header fields in bytes. Any body starts at this offset.
    pub len: usize,
}

/// Why an HTTP request's head was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpHeadError {
    /// The bytes aren't a valid HTTP/1 request, or an HTTP/1.1 request has no `Host` header.
    Malformed,
    /// The head is too long, or has too many header fields.
    TooLong,
}

impl HttpHead<'_> {
    /// Parses the request line and header fields at the start of `bytes`. Returns `None` if they
    /// are still incomplete.
    pub fn parse(bytes: &[u8]) -> Result<Option<HttpHead<'_>>, HttpHeadError> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut request = Request::new(&mut headers);
        let len = match request.parse(bytes) {
            Ok(Status::Complete(len)) if len <= MAX_HEAD_BYTES => len,
            Ok(Status::Partial) if bytes.len() < MAX_HEAD_BYTES => return Ok(None),
            Ok(_) | Err(Error::TooManyHeaders) => return Err(HttpHeadError::TooLong),
            Err(_) => return Err(HttpHeadError::Malformed),
        };
        let Request {
            method: Some(method),
            path: Some(target),
            version: Some(version),
            headers,
        } = request
        else {
            return Err(HttpHeadError::Malformed);
        };
        let headers: Vec<(&str, &[u8])> = headers
            .iter()
            .map(|header| (header.name, header.value))
            .collect();
        let is_http_1_1 = version == 1;
        if is_http_1_1
            && !headers
                .iter()
                .any(|(name, _)| name.eq_ignore_ascii_case("host"))
        {
            return Err(HttpHeadError::Malformed);
        }
        Ok(Some(HttpHead {
            method,
            path: path_of(target),
            is_http_1_1,
            headers,
            len,
        }))
    }
}

/// Extracts the path from a request target. In requests that come through a proxy, the target can
/// be an absolute URL.
fn path_of(target: &str) -> &str {
    let target = match target.strip_prefix("http://") {
        Some(rest) => rest.find('/').map_or("/", |at| &rest[at..]),
        None => target,
    };
    target.split(['?', '#']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Option<HttpHead<'_>>, HttpHeadError> {
        HttpHead::parse(text.as_bytes())
    }

    #[test]
    fn heads_are_parsed_once_complete() {
        let text = "GET /metrics?name[]=up HTTP/1.1\r\nHost: a:1\r\nAccept: */*\r\n\r\n";
        for end in 0..text.len() {
            assert_eq!(parse(&text[..end]), Ok(None), "{end} bytes");
        }
        let headers = vec![("Host", &b"a:1"[..]), ("Accept", b"*/*")];
        let head = HttpHead {
            method: "GET",
            path: "/metrics",
            is_http_1_1: true,
            headers,
            len: text.len(),
        };
        assert_eq!(parse(&format!("{text}body")), Ok(Some(head)));
    }

    #[test]
    fn targets_may_have_a_host() {
        for (target, path) in [
            ("/", "/"),
            ("http://a:1", "/"),
            ("http://a/b?c", "/b"),
            ("/b#c", "/b"),
            ("*", "*"),
        ] {
            let text = format!("GET {target} HTTP/1.0\r\n\r\n");
            assert_eq!(parse(&text).unwrap().unwrap().path, path, "{target}");
        }
    }

    #[test]
    fn malformed_and_long_heads_are_rejected() {
        for text in [
            "GET / HTTP/1.1\r\n\r\n",
            "GET / HTTP/2.0\r\nHost: a\r\n\r\n",
            "GET  HTTP/1.1\r\nHost: a\r\n\r\n",
            "MCMP\x01\x00\x00\x00",
            "\r\n\r\n\0",
        ] {
            assert_eq!(parse(text), Err(HttpHeadError::Malformed), "{text:?}");
        }
        let many = format!(
            "GET / HTTP/1.1\r\nHost: a\r\n{}\r\n",
            "a: b\r\n".repeat(MAX_HEADERS)
        );
        assert_eq!(parse(&many), Err(HttpHeadError::TooLong));
        let long = format!(
            "GET /{} HTTP/1.1\r\nHost: a\r\n\r\n",
            "x".repeat(MAX_HEAD_BYTES)
        );
        assert_eq!(parse(&long[..MAX_HEAD_BYTES - 1]), Ok(None));
        assert_eq!(parse(&long[..MAX_HEAD_BYTES]), Err(HttpHeadError::TooLong));
        assert_eq!(parse(&long), Err(HttpHeadError::TooLong));
    }
}
