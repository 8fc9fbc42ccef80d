//! HTTP responses, and how they are written to the socket.

use serde::Serialize;

/// Content type of the memory's bytes.
pub(crate) const OCTETS: &str = "application/octet-stream";
/// Content type of JSON.
pub(crate) const JSON: &str = "application/json";

/// Status, header fields and body of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) body: Vec<u8>,
    fields: Vec<(&'static str, String)>,
}

impl HttpResponse {
    pub(crate) fn new(status: u16, content_type: &str, body: Vec<u8>) -> HttpResponse {
        HttpResponse { status, body, fields: vec![("content-type", content_type.to_owned())] }
    }

    /// A response without a body.
    pub(crate) fn empty(status: u16) -> HttpResponse {
        HttpResponse { status, body: Vec::new(), fields: Vec::new() }
    }

    /// Status 200 with a line of JSON.
    pub(crate) fn json(value: &impl Serialize) -> HttpResponse {
        HttpResponse::new(200, JSON, json_line(value))
    }

    /// Adds a header field.
    pub(crate) fn with(mut self, name: &'static str, value: impl Into<String>) -> HttpResponse {
        self.fields.push((name, value.into()));
        self
    }

    /// The bytes to send. `head_only` leaves out the body, as HEAD requires. Without `keep_alive`, the response announces
    /// the end of the connection.
    pub(crate) fn bytes(&self, head_only: bool, keep_alive: bool) -> Vec<u8> {
        let mut head = format!("HTTP/1.1 {} {}\r\n", self.status, reason_phrase(self.status));
        for (name, value) in &self.fields {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        // RFC 9110 gives these two neither a body nor a length.
        if !matches!(self.status, 204 | 304) {
            head.push_str(&format!("content-length: {}\r\n", self.body.len()));
        }
        if !keep_alive {
            head.push_str("connection: close\r\n");
        }
        // Caches would return outdated memory, and browsers must not guess the type of the bytes.
        head.push_str("cache-control: no-store\r\nx-content-type-options: nosniff\r\n\r\n");
        let mut bytes = head.into_bytes();
        if !head_only {
            bytes.extend_from_slice(&self.body);
        }
        bytes
    }
}

/// The value as JSON with a newline.
pub(crate) fn json_line(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(value).expect("a value with text keys has a JSON form");
    bytes.push(b'\n');
    bytes
}

/// The reason phrase of a status (RFC 9110).
pub(crate) fn reason_phrase(status: u16) -> &'static str {
    match status {
        200 => "OK",
        204 => "No Content",
        206 => "Partial Content",
        304 => "Not Modified",
        400 => "Bad Request",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        409 => "Conflict",
        411 => "Length Required",
        412 => "Precondition Failed",
        413 => "Content Too Large",
        415 => "Unsupported Media Type",
        416 => "Range Not Satisfiable",
        417 => "Expectation Failed",
        421 => "Misdirected Request",
        431 => "Request Header Fields Too Large",
        503 => "Service Unavailable",
        504 => "Gateway Timeout",
        _ => "Internal Server Error",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(response: &HttpResponse, head_only: bool, keep_alive: bool) -> String {
        String::from_utf8(response.bytes(head_only, keep_alive)).unwrap()
    }

    #[test]
    fn responses_have_a_length_and_may_close_the_connection() {
        let response = HttpResponse::new(206, OCTETS, b"hello".to_vec()).with("etag", "\"x\"");
        let head = "HTTP/1.1 206 Partial Content\r\ncontent-type: application/octet-stream\r\netag: \"x\"\r\n\
                    content-length: 5\r\n";
        let end = "cache-control: no-store\r\nx-content-type-options: nosniff\r\n\r\n";
        assert_eq!(text(&response, false, true), format!("{head}{end}hello"));
        assert_eq!(text(&response, true, true), format!("{head}{end}"));
        assert_eq!(text(&response, true, false), format!("{head}connection: close\r\n{end}"));
        assert_eq!(text(&HttpResponse::empty(204), false, true), format!("HTTP/1.1 204 No Content\r\n{end}"));
    }
}
