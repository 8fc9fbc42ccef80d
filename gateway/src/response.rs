//! Content types of responses, and responses with JSON.

use mcomp_client::printable;
use mcomp_net::http::HttpResponse;
use serde::Serialize;

/// Content type of the memory's bytes.
pub(crate) const OCTETS: &str = "application/octet-stream";
/// Content type of JSON.
pub(crate) const JSON: &str = "application/json";

/// Status 200 with a line of JSON.
pub(crate) fn json_response(value: &impl Serialize) -> HttpResponse {
    HttpResponse::new(200, JSON, json_line(value))
}

/// The value as JSON with a newline.
pub(crate) fn json_line(value: &impl Serialize) -> Vec<u8> {
    let text = serde_json::to_string(value).expect("a value with text keys has a JSON form");
    (printable::json(&text) + "\n").into_bytes()
}
