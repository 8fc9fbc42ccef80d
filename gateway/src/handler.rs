//! Authorizes and executes individual HTTP requests. This module never touches the HTTP socket.
//!
//! The handler keeps no state between requests, and reveals nothing about the cluster's memory to
//! an unauthorized client.
//!
//! Every user of the machine can connect to a loopback address. So a gateway without a token serves
//! only its own user and root, and no proxy, since a proxy's user says nothing about its clients.
//! The buttons on the web page, which can kill servers, always require a token.
//!
//! # Cross-site requests
//!
//! Any web page that the user visits can make the browser send requests to a loopback address. A
//! gateway that runs without a token defends itself as follows:
//!
//! - `Host` must be an IP address or `localhost`, which defeats DNS rebinding.
//! - `Origin` and `Sec-Fetch-Site` must not indicate another site. The browser sets these headers,
//!   and a page can't forge them.
//! - A write must be a PUT, a PATCH, or a POST that has a JSON content type. Before sending any of
//!   these across sites, a browser makes a CORS preflight request, which we reject.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mcomp_client::{Cluster, printable};
use mcomp_config::{Config, parse_address};
use mcomp_monitor::ClusterStatus;
use mcomp_net::http::HttpResponse;
use mcomp_net::{Stream, check_own_user_or_root, own_user};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::page::{self, Dashboard};
use crate::problem::Problem;
use crate::request_head::RequestHead;
use crate::response::{JSON, json_response};
use crate::route::{self, DashboardRoute, Route, RouteError};
use crate::{memory, register};

/// The OpenAPI description of all routes.
const OPENAPI: &str = include_str!("../openapi.json"); // symlink, so it gets packaged

/// The remedy for a client that a gateway without a token refuses.
const USE_A_TOKEN: &str = "start the gateway with --token-file FILE, where FILE is a private file \
                           with a random token, and send that token";

/// Handles the requests from all connections of a gateway.
#[derive(Debug)]
pub(crate) struct RequestHandler {
    pub(crate) config: Config,
    pub(crate) cluster: Cluster,
    /// Maximum size of a request or response body, in bytes.
    pub(crate) max_body: u64,
    /// How long we keep retrying a write whose compare-and-swap conflicts with other clients.
    pub(crate) timeout: Duration,
    /// Hash of the bearer token that clients must send, or `None` if the gateway runs without a
    /// token.
    pub(crate) token: Option<blake3::Hash>,
    /// Hash of the bearer token that authorizes the web page's buttons. It is only used if `token`
    /// is `None`.
    pub(crate) button_token: blake3::Hash,
    pub(crate) dashboard: Option<Arc<dyn Dashboard>>,
}

/// Body of `POST /write`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RegisterWrite {
    addr: u64,
    value: String,
}

/// The response body for `GET /status`, which is identical to the output of `mcomp status --json`.
#[derive(Serialize)]
struct StatusReply {
    outcome: &'static str,
    #[serde(flatten)]
    status: ClusterStatus,
}

impl RequestHandler {
    /// Checks the user of a new connection, unless its requests must have a token anyway.
    pub(crate) fn check_peer(&self, stream: &Stream) -> Result<(), Problem> {
        if self.token.is_some() {
            return Ok(());
        }
        check_own_user_or_root(stream).map_err(|peer| {
            let detail = format!(
                "without a token file, the gateway serves only its own user ({}) and root, but \
                 {peer}: {USE_A_TOKEN}",
                own_user()
            );
            Problem::new(403, "denied", detail)
        })
    }

    /// Routes a request and checks its authorization and body length. This needs only the headers,
    /// so we can reject a request before reading its body.
    pub(crate) fn admit(&self, head: &RequestHead) -> Result<Route, Problem> {
        let route = route::find(&head.method, &head.path);
        // The web page's static files are public: a browser sends no token when it loads them, and
        // links from other sites should work. An unauthorized client must not make us buffer a
        // body, though.
        let is_page_file = matches!(route, Ok(Route::PageFile(_)));
        let has_body = head.body_len.is_some_and(|len| len > 0);
        if !is_page_file || has_body {
            self.check_access(head)?;
        }
        let route = route.map_err(|error| match error {
            RouteError::NotFound => Problem::new(
                404,
                "not_found",
                format!(
                    "no such endpoint: {} (see /openapi.json; a / in a name is %2F)",
                    head.path
                ),
            ),
            RouteError::Method { allowed } => {
                let detail = format!(
                    "{} does not support {}: use {allowed}",
                    head.path, head.method
                );
                Problem::new(405, "usage", detail).with("allow", allowed)
            }
        })?;
        if route == Route::Dashboard(DashboardRoute::Action) {
            let remedy = "open the address that `mcomp gateway --allow` has printed, or send";
            check_token(head, self.token.unwrap_or(self.button_token), remedy)?;
        }
        match head.body_len {
            None if !matches!(head.method.as_str(), "GET" | "HEAD") => {
                Err(Problem::length_required())
            }
            Some(len) if len > self.max_body => Err(Problem::body_too_large(len, self.max_body)),
            _ => Ok(route),
        }
    }

    /// Executes a request and returns its response, which describes the error if the request
    /// failed.
    pub(crate) fn respond(&self, route: &Route, head: &RequestHead, body: &[u8]) -> HttpResponse {
        self.execute(route, head, body).unwrap_or_else(|problem| {
            if problem.was_restored() {
                // The cluster was restored from a snapshot, so our cluster client fails every call
                // until it reconnects. We report the restore once, to this HTTP client, and
                // reconnect so that later requests see the restored memory.
                self.cluster.reconnect();
            }
            problem.response()
        })
    }

    fn execute(
        &self,
        route: &Route,
        head: &RequestHead,
        body: &[u8],
    ) -> Result<HttpResponse, Problem> {
        let cluster = &self.cluster;
        match route {
            Route::Register(number) => {
                let number = parse_address(number).map_err(|_| {
                    Problem::usage(format!(
                        "{number:?} is not a register number: write a decimal or 0x number"
                    ))
                })?;
                let register = register::read(cluster, number)?;
                let text = register.text.unwrap_or_else(|| "nil".to_owned());
                Ok(json_response(&json!({"tag": register.tag, "value": text})))
            }
            Route::Write => self.write_register(head, body),
            Route::Status => {
                let status = ClusterStatus::request(&self.config, cluster);
                Ok(json_response(&StatusReply {
                    outcome: "ok",
                    status,
                }))
            }
            Route::Memory(place) => match head.method.as_str() {
                "PUT" => memory::put(cluster, place, head, body, self.timeout),
                "PATCH" => memory::patch(cluster, place, head, body, self.timeout),
                _ => memory::get(cluster, place, head, self.max_body),
            },
            Route::OpenApi => Ok(HttpResponse::new(200, JSON, OPENAPI.into())),
            Route::PageFile(name) => self.dashboard().and_then(|_| page::file(name)),
            Route::Dashboard(route) => ask_dashboard(self.dashboard()?, route, head, body),
        }
    }

    fn dashboard(&self) -> Result<&dyn Dashboard, Problem> {
        self.dashboard
            .as_deref()
            .ok_or_else(|| Problem::new(404, "not_found", "this gateway runs without its page"))
    }

    fn write_register(&self, head: &RequestHead, body: &[u8]) -> Result<HttpResponse, Problem> {
        if let Some(list) = memory::conditions(head).next() {
            return Err(Problem::usage(format!(
                "a register has no ETag to compare with {list}: send conditions to /v1/memory"
            )));
        }
        let write: RegisterWrite = json_body(head, body, r#"{"addr": NUMBER, "value": TEXT}"#)?;
        let tag = register::write(&self.cluster, write.addr, &write.value, self.timeout)?;
        Ok(json_response(&json!({"tag": tag})))
    }

    /// Authorizes a request by its bearer token. If the gateway runs without a token, we accept any
    /// request that has passed [`Self::check_peer`], unless a proxy has forwarded it, or a browser
    /// sends it on behalf of another site.
    pub(crate) fn check_access(&self, head: &RequestHead) -> Result<(), Problem> {
        match self.token {
            Some(expected) => check_token(head, expected, "send"),
            None => {
                check_not_forwarded(head)?;
                check_host(head)?;
                check_site(head)
            }
        }
    }
}

/// Checks the bearer token in the `Authorization` header. On failure, the error message ends with
/// `remedy`, followed by the header that the client should send.
fn check_token(head: &RequestHead, expected: blake3::Hash, remedy: &str) -> Result<(), Problem> {
    let sent = head
        .field("authorization")
        .and_then(|field| field.split_once(' '));
    let sent = sent
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .map(|(_, token)| token.trim());
    // `blake3::Hash` compares in constant time.
    if sent.is_some_and(|token| blake3::hash(token.as_bytes()) == expected) {
        return Ok(());
    }
    let detail = format!("the token is missing or wrong: {remedy} `Authorization: Bearer TOKEN`");
    Err(Problem::new(401, "denied", detail).with("www-authenticate", "Bearer"))
}

fn ask_dashboard(
    dashboard: &dyn Dashboard,
    route: &DashboardRoute,
    head: &RequestHead,
    body: &[u8],
) -> Result<HttpResponse, Problem> {
    let number = |text: &str| {
        parse_address(text).map_err(|_| Problem::usage(format!("{text:?} is not a number")))
    };
    let json = match route {
        DashboardRoute::Live(seen) => dashboard.live(number(seen)?),
        DashboardRoute::History => dashboard.history(),
        DashboardRoute::Allocations => dashboard.allocations(),
        DashboardRoute::Allocation(addr) => {
            let missing = || {
                Problem::new(
                    404,
                    "not_found",
                    format!("no known allocation begins at {addr}"),
                )
            };
            dashboard.allocation(number(addr)?).ok_or_else(missing)?
        }
        DashboardRoute::Action => {
            let action = json_body(head, body, r#"{"action": WORD, "server": NUMBER}"#)?;
            json!({"result": dashboard.act(action)?}).to_string()
        }
    };
    Ok(HttpResponse::new(200, JSON, printable::json(&json).into()))
}

/// Parses the JSON body of a POST request. `form` describes the expected JSON in the error message.
///
/// We insist on the JSON content type to prevent cross-site request forgery, since an HTML form on
/// another site can't send that type.
fn json_body<T: DeserializeOwned>(
    head: &RequestHead,
    body: &[u8],
    form: &str,
) -> Result<T, Problem> {
    let content_type = head
        .field("content-type")
        .unwrap_or_default()
        .split(';')
        .next()
        .unwrap_or_default();
    if !content_type.trim().eq_ignore_ascii_case(JSON) {
        return Err(Problem::new(
            415,
            "usage",
            format!("the body must be JSON: send `Content-Type: {JSON}`"),
        ));
    }
    serde_json::from_slice(body)
        .map_err(|error| Problem::usage(format!("the body is not {form}: {error}")))
}

/// Rejects a request that has come through a proxy, as far as its headers show that.
fn check_not_forwarded(head: &RequestHead) -> Result<(), Problem> {
    let Some(name) = head.proxy_header else {
        return Ok(());
    };
    let detail = format!(
        "without a token, the gateway serves no proxy, but this request has the header {name}: \
         {USE_A_TOKEN}"
    );
    Err(Problem::new(403, "denied", detail))
}

/// Rejects a `Host` header that contains a DNS name other than `localhost`. This defeats DNS
/// rebinding, where an attacker points their own domain at our address.
fn check_host(head: &RequestHead) -> Result<(), Problem> {
    let Some(host) = head.field("host") else {
        return Ok(());
    };
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.trim_start_matches('[').trim_end_matches(']');
    if name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    Err(Problem::new(
        421,
        "denied",
        format!(
            "the host {host:?} is not accepted: use an IP address or localhost; behind a proxy \
             such as JupyterHub's, {USE_A_TOKEN}"
        ),
    ))
}

/// Rejects requests that a browser sends on behalf of another site. This includes reads, which
/// could leak memory contents. A read could also consume the error that we return only once after
/// the cluster is restored from a snapshot, so that legitimate clients would miss the restore.
fn check_site(head: &RequestHead) -> Result<(), Problem> {
    let is_own_origin = head.field("origin").is_none_or(|origin| {
        let host = origin.split_once("://").map(|(_, host)| host);
        host.is_some() && host == head.field("host")
    });
    let is_own_site = matches!(
        head.field("sec-fetch-site"),
        None | Some("same-origin" | "none")
    );
    if is_own_origin && is_own_site {
        return Ok(());
    }
    Err(Problem::new(
        403,
        "denied",
        "web pages of other sites have no access to this gateway",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handler(token: Option<&str>) -> RequestHandler {
        let text = "[cluster]\nname = \"demo\"\nk = \"4KiB\"\nn = 1\n[[server]]\naddress = \
                    \"127.0.0.1:7401\"\n";
        let overrides = mcomp_config::Overrides::default();
        let config = Config::parse(text, std::path::Path::new("mcomp.cfg"), &overrides).unwrap();
        RequestHandler {
            cluster: Cluster::for_command(&config).unwrap(),
            config,
            max_body: 10,
            timeout: Duration::from_secs(1),
            token: token.map(|token| blake3::hash(token.as_bytes())),
            button_token: blake3::hash(b"for-the-buttons"),
            dashboard: None,
        }
    }

    fn admit(
        handler: &RequestHandler,
        line: &str,
        fields: &str,
    ) -> Result<Route, (u16, &'static str)> {
        let head = RequestHead::parse(format!("{line} HTTP/1.1\r\n{fields}\r\n").as_bytes())
            .unwrap()
            .unwrap();
        handler
            .admit(&head)
            .map_err(|problem| (problem.status, problem.kind))
    }

    #[test]
    fn invalid_requests_are_rejected_before_their_body() {
        let handler = handler(None);
        let host = "Host: [::1]:80\r\n";
        for (line, fields, problem) in [
            ("GET /nowhere", "", (404, "not_found")),
            ("DELETE /status", "", (405, "usage")),
            ("PUT /v1/memory/0", "", (411, "usage")),
            (
                "PUT /v1/memory/0",
                "Content-Length: 11\r\n",
                (413, "too_large"),
            ),
            ("GET /status", "Content-Length: 11\r\n", (413, "too_large")),
        ] {
            assert_eq!(
                admit(&handler, line, &format!("{host}{fields}")),
                Err(problem),
                "{line} {fields}"
            );
        }
        assert_eq!(
            admit(
                &handler,
                "POST /write",
                &format!("{host}Content-Length: 10\r\n")
            ),
            Ok(Route::Write)
        );
    }

    #[test]
    fn dns_names_in_host_are_rejected() {
        let handler = handler(None);
        for host in [
            "127.0.0.1",
            "127.0.0.1:8080",
            "localhost:8080",
            "LOCALHOST",
            "[::1]",
            "[::1]:8080",
        ] {
            assert_eq!(
                admit(&handler, "GET /status", &format!("Host: {host}\r\n")),
                Ok(Route::Status),
                "{host}"
            );
        }
        for host in [
            "",
            "evil.example",
            "evil.example:8080",
            "localhost.evil.example",
            "127.0.0.1.evil.example:80",
        ] {
            let found = admit(&handler, "GET /status", &format!("Host: {host}\r\n"));
            assert_eq!(found, Err((421, "denied")), "{host}");
        }
    }

    #[test]
    fn web_pages_of_other_sites_have_no_access() {
        let handler = handler(None);
        let with = |fields: &str| {
            admit(
                &handler,
                "GET /status",
                &format!("Host: 127.0.0.1:80\r\n{fields}\r\n"),
            )
        };
        for fields in [
            "Origin: http://127.0.0.1:80",
            "Sec-Fetch-Site: same-origin",
            "Sec-Fetch-Site: none",
        ] {
            assert_eq!(with(fields), Ok(Route::Status), "{fields}");
        }
        for fields in [
            "Origin: http://evil.example",
            "Origin: http://127.0.0.1:81",
            "Origin: null",
            "Sec-Fetch-Site: cross-site",
            "Sec-Fetch-Site: same-site",
        ] {
            assert_eq!(with(fields), Err((403, "denied")), "{fields}");
        }
    }

    #[test]
    fn requests_without_the_token_learn_nothing() {
        let handler = handler(Some("0123456789abcdef"));
        let with = |field: &str| {
            admit(
                &handler,
                "GET /nowhere",
                &format!("Host: a.example\r\n{field}\r\n"),
            )
        };
        for field in [
            "X: y",
            "Authorization: 0123456789abcdef",
            "Authorization: Bearer 0123456789abcdeF",
        ] {
            assert_eq!(with(field), Err((401, "denied")), "{field}");
        }
        assert_eq!(
            with("Authorization: bearer 0123456789abcdef"),
            Err((404, "not_found"))
        );
    }
}
