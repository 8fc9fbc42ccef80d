//! The web page that shows the live state of a cluster: its static files, and the [`Dashboard`]
//! trait that supplies its data and executes its button presses.
//!
//! The static files reveal nothing about the cluster, so we serve them to anyone. Requests for data
//! go through the same access check as all other routes, and the buttons always require a token.

use std::fmt::Debug;

use mcomp_net::http::HttpResponse;
use serde::Deserialize;

use crate::problem::Problem;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The page's static files, as (name, content type, contents). The empty name is the HTML page
/// itself.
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

/// The page's Content Security Policy. It allows only our own scripts, and connections only to this
/// gateway. It also forbids embedding the page in a frame, which prevents clickjacking.
const POLICY: &str = "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The backend of the web page, which supplies its data and executes its button presses. The data
/// methods return serialized JSON, in the formats that docs/reference/openapi.json describes.
pub trait Dashboard: Debug + Send + Sync {
    /// Returns the current state of the cluster. This is a long poll: if the state's version is
    /// still `seen`, it waits up to a second for a change.
    fn live(&self, seen: u64) -> String;
    /// Returns the request rates and server state changes of the last hour.
    fn history(&self) -> String;
    /// Returns a compact list of all allocations.
    fn allocations(&self) -> String;
    /// Returns the details and first bytes of the allocation that starts at `addr`. For an
    /// allocation that is split across servers, `addr` can be the start of any of its extents.
    fn allocation(&self, addr: u64) -> Option<String>;
    /// Executes a button's action, provided that the operator has enabled it. Returns a message
    /// that tells the user the result.
    fn act(&self, action: Action) -> Result<String, ActionError>;
}

/// An action that a button on the web page triggers. The numbers are server IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(
    tag = "action",
    content = "server",
    rename_all = "snake_case",
    deny_unknown_fields
)]
pub enum Action {
    /// Create a snapshot.
    Snapshot,
    /// Create a snapshot even if a scratch cluster will delete it when it ends.
    TemporarySnapshot,
    /// Kill a server.
    Kill(u32),
    /// Pause a server's process.
    Freeze(u32),
    /// Resume a paused server.
    Thaw(u32),
    /// Start a server that isn't running.
    Start(u32),
}

/// An error from executing a button's action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActionError {
    /// A machine-readable error code such as `denied`. The `mcomp` command uses the same
    /// codes.
    pub kind: &'static str,
    /// Whether the outcome is unknown, meaning that the action might have taken effect despite the
    /// error.
    pub is_unknown: bool,
    /// The error message for the user.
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

/// Serves the static file `name` of the web page.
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
