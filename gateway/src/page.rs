//! The web page: its files, the source of its data, and its buttons.
//!
//! The files contain nothing about a cluster, so every client gets them. Data have the access
//! checks of all other routes, and buttons always need a token.

use std::fmt::Debug;

use mcomp_net::http::HttpResponse;
use serde::Deserialize;

use crate::problem::Problem;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Name, content type and text of each file.
const FILES: &[(&str, &str, &str)] = &[
    (
        "",
        "text/html; charset=utf-8",
        include_str!("../page/index.html"),
    ),
    (
        "page.css",
        "text/css; charset=utf-8",
        include_str!("../page/page.css"),
    ),
    ("page.js", SCRIPT, include_str!("../page/page.js")),
    ("data.js", SCRIPT, include_str!("../page/data.js")),
    ("map.js", SCRIPT, include_str!("../page/map.js")),
    ("text.js", SCRIPT, include_str!("../page/text.js")),
    ("views.js", SCRIPT, include_str!("../page/views.js")),
];

/// The page runs only its own scripts and reaches only its gateway. No other site may put it into a
/// frame, where a user could be misled to press a button.
const POLICY: &str = "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Source of the page's data, and executor of its buttons. Data are JSON texts, which
/// docs/openapi.json describes.
pub trait Dashboard: Debug + Send + Sync {
    /// The present state. Waits for at most a second while its version is `seen`.
    fn live(&self, seen: u64) -> String;
    /// Rates and events of the last hour.
    fn history(&self) -> String;
    /// All allocations, in a short form.
    fn allocations(&self) -> String;
    /// Details and first bytes of the allocation that begins at `addr`, or has an extent that does.
    fn allocation(&self, addr: u64) -> Option<String>;
    /// Executes an action if the operator allows it, and returns a sentence about its result.
    fn act(&self, action: Action) -> Result<String, ActionError>;
}

/// Effect of a button. The numbers are ids of servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(
    tag = "action",
    content = "server",
    rename_all = "lowercase",
    deny_unknown_fields
)]
pub enum Action {
    /// Create a snapshot.
    Snapshot,
    /// Kill a server.
    Kill(u32),
    /// Pause a server.
    Freeze(u32),
    /// Resume a server.
    Thaw(u32),
    /// Start a dead server.
    Start(u32),
}

/// Reason why an action has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActionError {
    /// Stable word, as on the command line.
    pub kind: &'static str,
    /// Whether the action may have had its effect.
    pub is_unknown: bool,
    /// Description.
    pub text: String,
}

impl From<ActionError> for Problem {
    fn from(error: ActionError) -> Problem {
        match error.kind {
            "denied" => Problem::new(403, error.kind, error.text),
            kind => Problem::of_kind(kind, error.is_unknown, error.text),
        }
    }
}

/// The response with one file of the page.
pub(crate) fn file(name: &str) -> Result<HttpResponse, Problem> {
    let missing = || Problem::new(404, "not_found", format!("the page has no file {name:?}"));
    let (_, content_type, text) = FILES
        .iter()
        .find(|file| file.0 == name)
        .ok_or_else(missing)?;
    Ok(
        HttpResponse::new(200, content_type, (*text).into())
            .with("content-security-policy", POLICY),
    )
}
