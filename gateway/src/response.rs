//! Content types, and helpers for building JSON responses.

use mcomp_client::printable;
use mcomp_net::http::HttpResponse;
use serde::Serialize;

/// The content type for raw bytes of memory.
pub(crate) const OCTETS: &str = "application/octet-stream";
/// The content type for JSON.
pub(crate) const JSON: &str = "application/json";

/// Builds a 200 response whose body is `value` as one line of JSON.
pub(crate) fn json_response(value: &impl Serialize) -> HttpResponse {
    HttpResponse::new(200, JSON, json_line(value))
}

/// Serializes `value` as one line of JSON with a trailing newline. Control characters are escaped,
/// so that the result is safe to print in a terminal.
pub(crate) fn json_line(value: &impl Serialize) -> Vec<u8> {
    let text = serde_json::to_string(value).expect("a value with text keys has a JSON form");
    (printable::json(&text) + "\n").into_bytes()
}
