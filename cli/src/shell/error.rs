//! The error for a line of `mcomp shell` that is not a valid request.

/// Why the parser rejected a line. A rejected line has no effect.
#[derive(Debug)]
pub(super) struct RequestError {
    /// The error kind for the reply, such as `"usage"`. The command line uses the same kinds.
    pub(super) kind: &'static str,
    pub(super) text: String,
}

impl RequestError {
    pub(super) fn usage(text: impl Into<String>) -> RequestError {
        RequestError {
            kind: "usage",
            text: text.into(),
        }
    }
}
