//! Maps a request's method and path to a route. A test checks that the routes match
//! docs/reference/openapi.json.

/// The routing table, as (path template, allowed methods, constructor). A placeholder in braces
/// matches one path segment, which is percent-decoded and passed to the constructor. HEAD is
/// allowed wherever GET is.
const ROUTES: &[(&str, &[&str], RouteConstructor)] = &[
    ("/read/{addr}", &["GET"], Route::Register),
    ("/registers/{addr}", &["GET"], Route::Register),
    ("/write", &["POST"], |_| Route::Write),
    ("/status", &["GET"], |_| Route::Status),
    (
        "/v1/memory/{place}",
        &["GET", "PUT", "PATCH"],
        Route::Memory,
    ),
    ("/openapi.json", &["GET"], |_| Route::OpenApi),
    ("/", &["GET"], Route::PageFile),
    ("/page/{file}", &["GET"], Route::PageFile),
    ("/v1/live/{seen}", &["GET"], |seen| {
        Route::Dashboard(DashboardRoute::Live(seen))
    }),
    ("/v1/history", &["GET"], |_| {
        Route::Dashboard(DashboardRoute::History)
    }),
    ("/v1/allocations", &["GET"], |_| {
        Route::Dashboard(DashboardRoute::Allocations)
    }),
    ("/v1/allocations/{addr}", &["GET"], |addr| {
        Route::Dashboard(DashboardRoute::Allocation(addr))
    }),
    ("/v1/actions", &["POST"], |_| {
        Route::Dashboard(DashboardRoute::Action)
    }),
];

type RouteConstructor = fn(String) -> Route;

/// The endpoint that a request is addressed to. A string argument is the percent-decoded parameter
/// from the URL path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// Read a register (a short, versioned text). The argument is the register's number.
    Register(String),
    /// Write a register. Its number and new text are in the request body.
    Write,
    /// Get the status of all processes in the cluster.
    Status,
    /// Read or write raw bytes at an address or in a named allocation.
    Memory(String),
    /// Get the OpenAPI description of the gateway.
    OpenApi,
    /// Get a static file of the web page by name. The empty name is the HTML page itself.
    PageFile(String),
    /// Get data for the web page, or handle one of its buttons.
    Dashboard(DashboardRoute),
}

/// An endpoint that the web page calls. Each one maps to a method of
/// [`Dashboard`](crate::Dashboard).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DashboardRoute {
    /// Long-poll for the cluster's state. The argument is the last version that the page has seen.
    Live(String),
    /// Get the request rates and server state changes of the last hour.
    History,
    /// List all allocations.
    Allocations,
    /// Get the details of the allocation at this address.
    Allocation(String),
    /// Execute a button's action, such as creating a snapshot.
    Action,
}

/// Why a request matches no route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteError {
    /// No route matches the path.
    NotFound,
    /// A route matches the path, but doesn't support the request's method.
    Method {
        /// The supported methods, formatted for the `Allow` header.
        allowed: String,
    },
}

/// Looks up the route for a request's method and path.
pub fn find(method: &str, path: &str) -> Result<Route, RouteError> {
    let found = ROUTES.iter().find_map(|(template, methods, make)| {
        Some((methods, make(match_template(template, path)?)))
    });
    let (methods, route) = found.ok_or(RouteError::NotFound)?;
    let is_allowed = methods.contains(&method) || (method == "HEAD" && methods.contains(&"GET"));
    if is_allowed {
        Ok(route)
    } else {
        Err(RouteError::Method {
            allowed: allowed(methods),
        })
    }
}

/// Formats a route's methods for the `Allow` header, adding HEAD if GET is allowed.
fn allowed(methods: &[&str]) -> String {
    let head = methods.contains(&"GET").then_some("HEAD");
    methods
        .iter()
        .copied()
        .chain(head)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Matches `path` against a path template. On a match, returns the percent-decoded segment that
/// corresponds to the template's placeholder, or an empty string if there is no placeholder.
fn match_template(template: &str, path: &str) -> Option<String> {
    let Some((before, _)) = template.split_once('{') else {
        return (template == path).then(String::new);
    };
    let part = path.strip_prefix(before)?;
    if part.is_empty() || part.contains('/') {
        None
    } else {
        percent_decode(part)
    }
}

/// Percent-decodes `text`. Returns `None` if an escape is malformed or the result is not UTF-8.
fn percent_decode(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let digits = part
            .get(..2)
            .filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(&part.as_bytes()[2..]);
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use serde_json::Value;

    use super::*;

    #[test]
    fn paths_have_routes() {
        let memory = |place: &str| Ok(Route::Memory(place.into()));
        let wrong_method = |allowed: &str| RouteError::Method {
            allowed: allowed.into(),
        };
        for (method, path, expected) in [
            ("GET", "/read/7", Ok(Route::Register("7".into()))),
            ("HEAD", "/registers/0x7", Ok(Route::Register("0x7".into()))),
            ("POST", "/write", Ok(Route::Write)),
            ("GET", "/status", Ok(Route::Status)),
            ("GET", "/v1/memory/results+64", memory("results+64")),
            (
                "PUT",
                "/v1/memory/results%5B0%3a64%5D",
                memory("results[0:64]"),
            ),
            ("PATCH", "/v1/memory/%C3%A9", memory("é")),
            (
                "POST",
                "/v1/memory/7",
                Err(wrong_method("GET, PUT, PATCH, HEAD")),
            ),
            ("HEAD", "/write", Err(wrong_method("POST"))),
            ("get", "/status", Err(wrong_method("GET, HEAD"))),
            ("GET", "/", Ok(Route::PageFile(String::new()))),
            ("GET", "", Err(RouteError::NotFound)),
            ("GET", "/read/", Err(RouteError::NotFound)),
            ("GET", "/read/7/8", Err(RouteError::NotFound)),
            ("GET", "/status/", Err(RouteError::NotFound)),
            ("GET", "/v1/memory/%ff", Err(RouteError::NotFound)),
            ("GET", "/v1/memory/%4", Err(RouteError::NotFound)),
            ("GET", "/v1/memory/%+1", Err(RouteError::NotFound)),
            ("GET", "/v1/memory/%é", Err(RouteError::NotFound)),
        ] {
            assert_eq!(find(method, path), expected, "{method} {path}");
        }
    }

    fn description() -> Value {
        serde_json::from_str(include_str!("../../docs/reference/openapi.json")).expect("JSON")
    }

    #[test]
    fn openapi_describes_every_route() {
        let of_path = |(path, item): (&String, &Value)| {
            let methods = item
                .as_object()
                .expect("an object")
                .keys()
                .filter(|key| *key != "parameters");
            (
                path.clone(),
                methods.map(|method| method.to_uppercase()).collect(),
            )
        };
        let of_route = |(path, methods, _): &(&str, &[&str], RouteConstructor)| {
            (
                (*path).to_owned(),
                allowed(methods).split(", ").map(str::to_owned).collect(),
            )
        };
        let described: BTreeMap<String, BTreeSet<String>> = description()["paths"]
            .as_object()
            .expect("paths")
            .iter()
            .map(of_path)
            .collect();
        assert_eq!(described, ROUTES.iter().map(of_route).collect());
    }

    #[test]
    fn openapi_references_are_valid() {
        let description = description();
        let mut left = vec![&description];
        let mut references = 0;
        while let Some(value) = left.pop() {
            if let Some(reference) = value.get("$ref") {
                let pointer = reference
                    .as_str()
                    .and_then(|text| text.strip_prefix('#'))
                    .expect("a JSON pointer");
                assert!(
                    description.pointer(pointer).is_some(),
                    "{pointer} does not exist"
                );
                references += 1;
            }
            left.extend(
                value
                    .as_object()
                    .into_iter()
                    .flat_map(|object| object.values()),
            );
            left.extend(value.as_array().into_iter().flatten());
        }
        assert!(references > 20, "{references}");
    }
}
