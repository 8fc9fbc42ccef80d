//! The read-only HTTP endpoint for monitoring systems: `/metrics`, `/healthz` and `/readyz`.
//!
//! The endpoint opens before the server allocates its memory, because that can take minutes.

use std::io;
use std::sync::{Arc, OnceLock};

use mcomp_config::LimitsConfig;
use mcomp_net::Listener;
use mcomp_net::http::{HttpResponse, HttpTimeouts, MonitorEndpoint};
use mcomp_wire::printable;
use mcomp_wire::{Problem, is_ready};

use crate::context::ServerContext;
use crate::monitoring::metrics;
use crate::threads::SpawnThread;

/// The HTTP monitoring endpoint. It stays up while the server shuts down, so that `/readyz` can
/// report the shutdown.
#[derive(Debug)]
pub(crate) struct Http {
    endpoint: MonitorEndpoint,
    /// The server to report on. Unset while the server is still starting.
    server: Arc<OnceLock<Arc<ServerContext>>>,
}

impl Http {
    /// Starts the endpoint's thread. Until [`Http::attach`] is called, the endpoint reports that
    /// the server is starting.
    pub(crate) fn start(
        listener: Listener,
        limits: &LimitsConfig,
        spawn: SpawnThread,
    ) -> io::Result<Http> {
        let server = Arc::new(OnceLock::new());
        let attached = Arc::clone(&server);
        let timeouts = HttpTimeouts {
            receive: limits.handshake_timeout,
            send: limits.write_timeout,
        };
        let endpoint = MonitorEndpoint::start(listener, timeouts, spawn, move |path| {
            respond(attached.get(), path)
        })?;
        Ok(Http { endpoint, server })
    }

    pub(crate) fn listener(&self) -> &Listener {
        self.endpoint.listener()
    }

    /// Makes the endpoint report on `server` from now on.
    pub(crate) fn attach(&self, server: &Arc<ServerContext>) {
        // This can't fail, because an endpoint is only ever attached to one server.
        let _ = self.server.set(Arc::clone(server));
    }
}

fn respond(server: Option<&Arc<ServerContext>>, path: &str) -> HttpResponse {
    let starting = || HttpResponse::text(503, "this server is starting: it allocates its memory");
    match path {
        "/metrics" => server.map_or_else(starting, |server| metrics::page(server).into()),
        "/healthz" => HttpResponse::text(200, "this server is alive"),
        "/readyz" => server.map_or_else(starting, |server| readiness(&server.problems())),
        _ => HttpResponse::text(404, "no such endpoint: use /metrics, /healthz or /readyz"),
    }
}

/// Builds the response to `/readyz`. Its body lists all problems, including mere warnings on a
/// server that is ready.
fn readiness(problems: &[Problem]) -> HttpResponse {
    let (status, first_line) = if is_ready(problems) {
        (
            200,
            "ready: this server and all others have their memory and metadata",
        )
    } else {
        (503, "not ready")
    };
    let mut body = first_line.to_owned();
    for problem in problems {
        let text = problem.to_string();
        body += &format!("\n{}: {}", problem.kind.word(), printable::line(&text));
    }
    HttpResponse::text(status, &body)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;
    use std::time::Instant;

    use mcomp_test_support::scratch::ScratchCluster;
    use mcomp_test_support::wait::TIMEOUT;

    use super::*;
    use crate::test_support::{Running, one_server};
    use crate::threads::spawn;

    /// Starts an endpoint at the cluster's own address, which no other test can take after the
    /// endpoint has closed it.
    fn start(cluster: &ScratchCluster) -> (Http, String) {
        let address = cluster.address(0);
        let listener = Listener::bind(&mcomp_net::Endpoint::Tcp(address.clone())).unwrap();
        let http = Http::start(listener, cluster.config().limits(), spawn).unwrap();
        (http, address)
    }

    fn get(address: &str, path: &str) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes())
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn a_server_that_does_not_serve_is_alive_but_not_ready() {
        let cluster = one_server();
        let (http, address) = start(&cluster);
        let is_unready = |reason: &str| {
            let response = get(&address, "/readyz");
            assert!(
                response.starts_with("HTTP/1.1 503 ") && response.contains(reason),
                "{response}"
            );
            assert!(get(&address, "/healthz").starts_with("HTTP/1.1 200 "));
        };
        is_unready("this server is starting");
        let mut running = Running::start();
        http.attach(&running.server.context);
        let deadline = Instant::now() + TIMEOUT;
        assert_eq!(running.server.ready_wait().until(Some(deadline)), []);
        assert!(get(&address, "/readyz").starts_with("HTTP/1.1 200 "));
        running.server.context.segment.set_restoring(true);
        is_unready("a restore was interrupted");
        let metrics = get(&address, "/metrics");
        assert!(
            metrics.contains("\nmcomp_ready 0\n") && metrics.contains("{kind=\"restoring\"} 1\n"),
            "{metrics}"
        );
        running.server.context.segment.set_restoring(false);
        running.server.stop();
        is_unready("is stopping");
    }

    #[test]
    fn the_endpoint_ends_without_waiting_for_clients() {
        let cluster = one_server();
        for round in 0..20 {
            let (http, address) = start(&cluster);
            let idle: Vec<_> = (0..round % 8)
                .map(|_| TcpStream::connect(&address).unwrap())
                .collect();
            drop(http);
            TcpStream::connect(&address).expect_err("the port is closed");
            drop(idle);
        }
    }
}
