//! Converts errors to HTTP responses, with a suitable status code and an `application/problem+json`
//! body (RFC 9457).
//!
//! An error has the same kind, outcome and message as it would in the `mcomp` command or its shell.
//! The outcome is `unknown` whenever the request might have modified memory, and `fail` otherwise.

use mcomp_client::{Error, Outcome};
use mcomp_net::http::{HttpResponse, MAX_HEAD_BYTES, reason_phrase};
use serde::Serialize;

use crate::request_head::BadRequest;
use crate::response::json_line;

const CONTENT_TYPE: &str = "application/problem+json";

/// The `Retry-After` value of our 503 responses, in seconds.
const RETRY_AFTER_S: u32 = 1;

/// An error that we report to the HTTP client, in the "problem details" format of RFC 9457.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) status: u16,
    pub(crate) kind: &'static str,
    pub(crate) detail: String,
    outcome: Outcome,
    /// Whether the request failed because the cluster has been restored from a snapshot since the
    /// gateway last used it.
    was_restored: bool,
    fields: Vec<(&'static str, String)>,
}

#[derive(Serialize)]
struct ProblemBody<'a> {
    r#type: String,
    title: &'a str,
    status: u16,
    detail: &'a str,
    outcome: &'a str,
    kind: &'a str,
}

impl Problem {
    /// Creates an error for a request that definitely had no effect.
    pub(crate) fn new(status: u16, kind: &'static str, detail: impl Into<String>) -> Problem {
        let fields = if status == 503 {
            vec![("retry-after", RETRY_AFTER_S.to_string())]
        } else {
            Vec::new()
        };
        Problem {
            status,
            kind,
            detail: detail.into(),
            outcome: Outcome::Fail,
            was_restored: false,
            fields,
        }
    }

    /// Creates an error from a failed cluster operation, and derives the HTTP status from `kind`.
    /// If the operation might have taken effect anyway (`is_unknown`), the status is always 504.
    pub(crate) fn of_kind(kind: &'static str, is_unknown: bool, detail: String) -> Problem {
        if is_unknown {
            Problem {
                outcome: Outcome::Unknown,
                ..Problem::new(504, kind, detail)
            }
        } else {
            Problem::new(status_of(kind), kind, detail)
        }
    }

    /// Creates a 400 error for an invalid request.
    pub(crate) fn usage(detail: impl Into<String>) -> Problem {
        Problem::new(400, "usage", detail)
    }

    /// Creates the error for a request that needs a `Content-Length` header but has none.
    pub(crate) fn length_required() -> Problem {
        Problem::new(
            411,
            "usage",
            "a request body needs a Content-Length; chunked bodies are not supported",
        )
    }

    /// Creates the error for a request body that exceeds the gateway's size limit.
    pub(crate) fn body_too_large(len: u64, max: u64) -> Problem {
        Problem::new(
            413,
            "too_large",
            format!("the body has {len} bytes, but this gateway accepts at most {max}"),
        )
    }

    /// Adds an HTTP header to the error response.
    pub(crate) fn with(mut self, name: &'static str, value: impl Into<String>) -> Problem {
        self.fields.push((name, value.into()));
        self
    }

    /// Whether the request failed because the cluster has been restored from a snapshot since the
    /// gateway last used it.
    pub(crate) fn was_restored(&self) -> bool {
        self.was_restored
    }

    pub(crate) fn response(&self) -> HttpResponse {
        let body = ProblemBody {
            r#type: format!("urn:mcomp:problem:{}", self.kind),
            title: reason_phrase(self.status),
            status: self.status,
            detail: &self.detail,
            outcome: match self.outcome {
                Outcome::Fail => "fail",
                Outcome::Unknown => "unknown",
            },
            kind: self.kind,
        };
        let mut response = HttpResponse::new(self.status, CONTENT_TYPE, json_line(&body));
        for (name, value) in &self.fields {
            response = response.with(name, value.clone());
        }
        response
    }
}

impl From<BadRequest> for Problem {
    fn from(error: BadRequest) -> Problem {
        match error {
            BadRequest::Malformed(detail) => Problem::usage(detail),
            BadRequest::TooLong => Problem::new(
                431,
                "too_large",
                format!("the head of a request has at most {MAX_HEAD_BYTES} bytes"),
            ),
            BadRequest::NoLength => Problem::length_required(),
            BadRequest::Expectation => {
                Problem::new(417, "usage", "Expect supports only 100-continue")
            }
        }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let was_restored = matches!(error, Error::StaleEpoch { .. });
        Problem {
            was_restored,
            ..Problem::of_kind(
                error.kind(),
                error.outcome() == Outcome::Unknown,
                error.to_string(),
            )
        }
    }
}

/// Maps an error kind to an HTTP status code, for a request that definitely had no effect.
fn status_of(kind: &str) -> u16 {
    match kind {
        "usage" | "out_of_range" | "unaligned" => 400,
        "not_found" => 404,
        "fenced" | "stale_epoch" | "no_lease" | "locked" | "exists" => 409,
        "too_large" => 413,
        "unavailable" | "busy" | "restoring" | "memory_lost" | "cluster_lost" | "full"
        | "stopping" | "no_session" => 503,
        "timeout" => 504,
        // The HTTP client can't do anything about the remaining errors, such as damaged memory or
        // the servers rejecting the gateway's key.
        _ => 500,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn response(error: Error) -> (u16, Value, bool) {
        let response = Problem::from(error).response();
        let bytes = String::from_utf8(response.bytes(false, true)).unwrap();
        (
            response.status,
            serde_json::from_slice(&response.body).unwrap(),
            bytes.contains("\r\nretry-after: 1\r\n"),
        )
    }

    #[test]
    fn problems_have_the_kind_and_text_of_the_error() {
        let error = Error::OutOfRange {
            addr: 9,
            len: 1,
            size: 9,
        };
        let (status, body, _) = response(error.clone());
        assert_eq!(status, 400);
        assert_eq!(
            body,
            json!({
                "type": "urn:mcomp:problem:out_of_range", "title": "Bad Request", "status": 400,
                "detail": error.to_string(), "outcome": "fail", "kind": "out_of_range"
            })
        );
    }

    #[test]
    fn outcomes_and_statuses_follow_the_error() {
        let at_server = || {
            let address = String::from("127.0.0.1:7402");
            let message = String::from("message");
            Box::new(mcomp_client::ServerError {
                server: 1,
                address,
                message,
                cause: mcomp_client::Cause::Other,
            })
        };
        for (error, status, outcome, retry) in [
            (Error::Unavailable(at_server()), 503, "fail", true),
            (Error::Busy(at_server()), 503, "fail", true),
            (Error::Restoring(at_server()), 503, "fail", true),
            (Error::MemoryLost(at_server()), 503, "fail", true),
            (Error::Timeout(at_server()), 504, "fail", false),
            (Error::Unknown(at_server()), 504, "unknown", false),
            (Error::StaleEpoch(at_server()), 409, "fail", false),
            (Error::Reconnected, 409, "fail", false),
            (Error::TooLarge { len: 2, max: 1 }, 413, "fail", false),
            (Error::Torn(at_server()), 500, "fail", false),
            (Error::Denied(at_server()), 500, "fail", false),
        ] {
            let (found, body, has_retry) = response(error.clone());
            assert_eq!(
                (found, &body["outcome"], has_retry),
                (status, &json!(outcome), retry),
                "{error:?}"
            );
        }
    }
}
