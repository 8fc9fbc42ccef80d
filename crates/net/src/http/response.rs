//! Builds and serializes HTTP/1.1 responses, for the gateway and the monitoring endpoint.

/// An HTTP response: its status code, header fields and body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// Status code, such as 200.
    pub status: u16,
    /// The response body.
    pub body: Vec<u8>,
    fields: Vec<(&'static str, String)>,
}

impl HttpResponse {
    /// Creates a response with a body of the given content type.
    pub fn new(status: u16, content_type: &str, body: Vec<u8>) -> HttpResponse {
        HttpResponse {
            status,
            body,
            fields: vec![("content-type", content_type.to_owned())],
        }
    }

    /// Creates a response without a body.
    pub fn empty(status: u16) -> HttpResponse {
        HttpResponse {
            status,
            body: Vec::new(),
            fields: Vec::new(),
        }
    }

    /// Creates a response whose body is one line of plain text.
    pub fn text(status: u16, message: &str) -> HttpResponse {
        HttpResponse::new(
            status,
            "text/plain; charset=utf-8",
            format!("{message}\n").into_bytes(),
        )
    }

    /// Adds a header field.
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> HttpResponse {
        self.fields.push((name, value.into()));
        self
    }

    /// Serializes the response. `head_only` omits the body, as required for HEAD requests. Unless
    /// `keep_alive` is set, the response includes `connection: close`.
    pub fn bytes(&self, head_only: bool, keep_alive: bool) -> Vec<u8> {
        let mut head = format!(
            "HTTP/1.1 {} {}\r\n",
            self.status,
            reason_phrase(self.status)
        );
        for (name, value) in &self.fields {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        // 204 and 304 responses have no body (RFC 9110), so they don't get a `content-length`.
        if !matches!(self.status, 204 | 304) {
            head.push_str(&format!("content-length: {}\r\n", self.body.len()));
        }
        if !keep_alive {
            head.push_str("connection: close\r\n");
        }
        // Forbid caching, which would serve stale memory contents, and stop browsers from guessing
        // the content type.
        head.push_str("cache-control: no-store\r\nx-content-type-options: nosniff\r\n\r\n");
        let mut bytes = head.into_bytes();
        if !head_only {
            bytes.extend_from_slice(&self.body);
        }
        bytes
    }
}

/// Returns the standard reason phrase for an HTTP status code (RFC 9110).
pub fn reason_phrase(status: u16) -> &'static str {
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
        let response = HttpResponse::new(206, "application/octet-stream", b"hello".to_vec())
            .with("etag", "\"x\"");
        let head = "HTTP/1.1 206 Partial Content\r\ncontent-type: \
                    application/octet-stream\r\netag: \"x\"\r\ncontent-length: 5\r\n";
        let end = "cache-control: no-store\r\nx-content-type-options: nosniff\r\n\r\n";
        assert_eq!(text(&response, false, true), format!("{head}{end}hello"));
        assert_eq!(text(&response, true, true), format!("{head}{end}"));
        assert_eq!(
            text(&response, true, false),
            format!("{head}connection: close\r\n{end}")
        );
        assert_eq!(
            text(&HttpResponse::empty(204), false, true),
            format!("HTTP/1.1 204 No Content\r\n{end}")
        );
    }
}
