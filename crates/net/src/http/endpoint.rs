//! The HTTP endpoint through which monitoring systems such as Prometheus query a server or snapshot
//! process.
//!
//! - One thread serves all connections with non-blocking IO, so no client can stall it. When too
//!   many connections are open, we close the oldest one from the address or local user that has the
//!   most. Idle clients therefore can't lock others out.
//! - Request heads are limited in length, request bodies are ignored, and both receiving and
//!   sending have timeouts.
//! - There is no authentication. A process with a secret responds to anyone who can reach the
//!   endpoint, and one without a secret only to its own user and root.
//! - There are no persistent connections, because a monitoring system sends only one request every
//!   few seconds.
//!
//! We build on the `httparse` parser instead of an existing HTTP server, because the servers for
//! blocking threads can't be stopped, and a configuration reload has to restart the endpoint within
//! the same process.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{HttpHead, HttpHeadError, HttpResponse, MAX_HEAD_BYTES};
use crate::peer::check_user_without_secret;
use crate::{ListenScope, Listener, PeerOrigin, Stream};

/// Maximum number of open connections.
const MAX_CONNECTIONS: usize = 16;

/// How long to back off after `accept` fails, for example because we are out of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long we keep reading and discarding a client's input after sending the response. Closing a
/// socket that has unread input resets the connection, which can discard the response.
const LINGER: Duration = Duration::from_secs(1);

/// A running HTTP endpoint for monitoring. Dropping it closes the listener and stops its thread.
pub struct MonitorEndpoint {
    shared: Arc<HttpState>,
    thread: Option<JoinHandle<()>>,
}

struct HttpState {
    listener: Listener,
    respond: Box<dyn Fn(&str) -> HttpResponse + Send + Sync>,
    timeouts: HttpTimeouts,
}

/// How long a [`MonitorEndpoint`] waits for a client.
#[derive(Clone, Copy, Debug)]
pub struct HttpTimeouts {
    /// The time limit for receiving the request's head.
    pub receive: Duration,
    /// The time limit for sending the response.
    pub send: Duration,
}

impl MonitorEndpoint {
    /// Starts serving on a thread that is created with `spawn`.
    ///
    /// `respond` maps a request path to its response, and must not block.
    pub fn start(
        listener: Listener,
        timeouts: HttpTimeouts,
        spawn: impl FnOnce(&'static str, Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>>,
        respond: impl Fn(&str) -> HttpResponse + Send + Sync + 'static,
    ) -> io::Result<MonitorEndpoint> {
        let respond = Box::new(respond);
        let shared = Arc::new(HttpState {
            listener,
            respond,
            timeouts,
        });
        let state = Arc::clone(&shared);
        let thread = spawn("http", Box::new(move || state.run()))?;
        Ok(MonitorEndpoint {
            shared,
            thread: Some(thread),
        })
    }

    /// Returns the listener that this endpoint accepts connections on.
    pub fn listener(&self) -> &Listener {
        &self.shared.listener
    }
}

impl std::fmt::Debug for MonitorEndpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("MonitorEndpoint")
            .field(&self.shared.listener)
            .finish()
    }
}

impl Drop for MonitorEndpoint {
    fn drop(&mut self) {
        self.shared.listener.close();
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, it has already printed its panic message.
            let _ = thread.join();
        }
    }
}

impl HttpState {
    fn run(&self) {
        let mut exchanges = VecDeque::new();
        while !self.listener.is_closed() {
            let ready = self.wait(&exchanges);
            let now = Instant::now();
            let mut ready = ready.into_iter();
            exchanges.retain_mut(|exchange: &mut Exchange| {
                let is_ready = ready.next().unwrap_or(false);
                if now >= exchange.deadline {
                    return false;
                }
                if is_ready {
                    exchange.advance(self)
                } else {
                    true
                }
            });
            if ready.any(|has_new| has_new) {
                self.accept(&mut exchanges);
            }
        }
    }

    /// Returns the response to a request for `path` that has arrived on `stream`.
    fn response(&self, stream: &TcpStream, path: &str) -> io::Result<HttpResponse> {
        if self.listener.scope() == ListenScope::Loopback
            && let Err(denied) = check_user_without_secret(&Stream::from(stream.try_clone()?))
        {
            return Ok(HttpResponse::text(403, &denied.to_string()));
        }
        Ok((self.respond)(path))
    }

    /// Waits until a socket is ready or the earliest deadline passes. Returns one readiness flag
    /// per connection, followed by one per poll entry of the listener.
    fn wait(&self, exchanges: &VecDeque<Exchange>) -> Vec<bool> {
        let of_exchanges = exchanges
            .iter()
            .map(|exchange| PollFd::new(&exchange.stream, exchange.awaited()));
        let mut events: Vec<_> = of_exchanges.chain(self.listener.events()).collect();
        let deadline = exchanges.iter().map(|exchange| exchange.deadline).min();
        let timeout = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        // Add a millisecond, so that we don't wake just before the deadline if the kernel rounds
        // down.
        let timeout =
            timeout.and_then(|timeout| Timespec::try_from(timeout + Duration::from_millis(1)).ok());
        match poll(&mut events, timeout.as_ref()) {
            Ok(_) => events
                .iter()
                .map(|event| !event.revents().is_empty())
                .collect(),
            // `poll` was interrupted by a signal or ran out of memory. Report nothing as ready.
            Err(_) => Vec::new(),
        }
    }

    /// Accepts a batch of up to [`MAX_CONNECTIONS`] pending connections, and responds immediately
    /// to those whose request has already arrived.
    fn accept(&self, exchanges: &mut VecDeque<Exchange>) {
        for _ in 0..MAX_CONNECTIONS {
            match self.listener.try_accept_socket().map(TcpStream::from) {
                Ok(stream) => {
                    let Ok(local) = stream.local_addr() else {
                        continue;
                    };
                    // This fails if the peer has already disconnected.
                    let Ok(peer) = stream.peer_addr() else {
                        continue;
                    };
                    if exchanges.len() == MAX_CONNECTIONS {
                        make_room(exchanges);
                    }
                    let origin = PeerOrigin::of_tcp(local, peer);
                    let mut exchange = Exchange::new(stream, origin, self.timeouts.receive);
                    if exchange.stream.set_nonblocking(true).is_ok() && exchange.advance(self) {
                        exchanges.push_back(exchange);
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(_) if self.listener.is_closed() => return,
                // We are probably out of file descriptors. Free one by closing a connection, or
                // back off if there is none to close.
                Err(_) => {
                    if !make_room(exchanges) {
                        std::thread::sleep(RETRY_DELAY);
                        return;
                    }
                }
            }
        }
    }
}

/// Closes the oldest connection from the origin that has the most connections. Returns false if no
/// connection is open.
fn make_room(exchanges: &mut VecDeque<Exchange>) -> bool {
    let count_from_same_peer = |at: &usize| {
        exchanges
            .iter()
            .filter(|other| other.peer == exchanges[*at].peer)
            .count()
    };
    let Some(oldest) = (0..exchanges.len()).rev().max_by_key(count_from_same_peer) else {
        return false;
    };
    exchanges.remove(oldest);
    true
}

/// An HTTP connection, which handles a single request and response.
#[derive(Debug)]
struct Exchange {
    stream: TcpStream,
    peer: PeerOrigin,
    deadline: Instant,
    step: ExchangeStep,
}

#[derive(Debug)]
enum ExchangeStep {
    /// Receiving the request's head. Contains the bytes that have arrived so far.
    Receive(Vec<u8>),
    /// Sending the response. Contains its bytes and how many of them have been sent.
    Send(Vec<u8>, usize),
    /// The response has been sent. We discard any request body or further requests until the
    /// connection closes.
    Linger,
}

impl Exchange {
    fn new(stream: TcpStream, peer: PeerOrigin, timeout: Duration) -> Exchange {
        Exchange {
            stream,
            peer,
            deadline: Instant::now() + timeout,
            step: ExchangeStep::Receive(Vec::new()),
        }
    }

    fn awaited(&self) -> PollFlags {
        if matches!(self.step, ExchangeStep::Send(..)) {
            PollFlags::OUT
        } else {
            PollFlags::IN
        }
    }

    /// Makes as much progress as possible without blocking. Returns false if the connection is
    /// finished and should be closed.
    fn advance(&mut self, state: &HttpState) -> bool {
        loop {
            match self.advance_once(state) {
                // Discard only one chunk per call, so that a client that never stops sending can't
                // monopolize the thread.
                Ok(true) if matches!(self.step, ExchangeStep::Linger) => return true,
                Ok(true) => {}
                Ok(false) => return false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return error.kind() == ErrorKind::WouldBlock,
            }
        }
    }

    fn advance_once(&mut self, state: &HttpState) -> io::Result<bool> {
        let mut bytes = [0; 1024];
        match &mut self.step {
            ExchangeStep::Receive(head) => {
                let room = bytes.len().min(MAX_HEAD_BYTES - head.len());
                let count = self.stream.read(&mut bytes[..room])?;
                head.extend_from_slice(&bytes[..count]);
                let response = match parse(head) {
                    Ok(Some(request)) => state
                        .response(&self.stream, request.path)?
                        .bytes(request.head_only, false),
                    Ok(None) => return Ok(count > 0),
                    Err(response) => response.bytes(false, false),
                };
                self.deadline = Instant::now() + state.timeouts.send;
                self.step = ExchangeStep::Send(response, 0);
            }
            ExchangeStep::Send(response, sent) => {
                *sent += self.stream.write(&response[*sent..])?;
                if *sent == response.len() {
                    self.stream.shutdown(Shutdown::Write)?;
                    self.deadline = Instant::now() + LINGER;
                    self.step = ExchangeStep::Linger;
                }
            }
            ExchangeStep::Linger => return Ok(self.stream.read(&mut bytes)? > 0),
        }
        Ok(true)
    }
}

/// The parts of an HTTP request that the monitoring endpoint cares about.
#[derive(Debug, PartialEq, Eq)]
struct HttpRequest<'a> {
    /// The request path, without the query string.
    path: &'a str,
    /// Whether this is a HEAD request, whose response omits the body.
    head_only: bool,
}

/// Parses a request's head, or returns `None` if it is still incomplete. For an invalid request,
/// the error is the response to send.
fn parse(bytes: &[u8]) -> Result<Option<HttpRequest<'_>>, HttpResponse> {
    let head = HttpHead::parse(bytes).map_err(|error| match error {
        HttpHeadError::Malformed => HttpResponse::text(400, "this is not an HTTP/1 request"),
        HttpHeadError::TooLong => HttpResponse::text(
            431,
            &format!("a request head may have at most {MAX_HEAD_BYTES} bytes"),
        ),
    })?;
    let Some(HttpHead { method, path, .. }) = head else {
        return Ok(None);
    };
    match method {
        "GET" | "HEAD" => Ok(Some(HttpRequest {
            path,
            head_only: method == "HEAD",
        })),
        _ => Err(HttpResponse::text(405, "use GET or HEAD").with("allow", "GET, HEAD")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Option<(&str, bool)>, u16> {
        let request = parse(text.as_bytes()).map_err(|response| response.status)?;
        Ok(request.map(|HttpRequest { path, head_only }| (path, head_only)))
    }

    #[test]
    fn requests_are_parsed_in_any_number_of_parts() {
        let text = "GET /metrics?name[]=up HTTP/1.1\r\nHost: a:1\r\nAccept: */*\r\n\r\n";
        for end in 0..text.len() {
            assert_eq!(parsed(&text[..end]), Ok(None), "{end} bytes");
        }
        assert_eq!(parsed(text), Ok(Some(("/metrics", false))));
        assert_eq!(parsed("HEAD / HTTP/1.0\r\n\r\n"), Ok(Some(("/", true))));
        assert_eq!(
            parsed("GET http://a:1/readyz HTTP/1.1\r\nhost: a:1\r\n\r\n"),
            Ok(Some(("/readyz", false)))
        );
        assert_eq!(
            parsed("GET http://a:1 HTTP/1.0\r\n\r\n"),
            Ok(Some(("/", false)))
        );
    }

    #[test]
    fn bad_requests_are_rejected() {
        for (text, error) in [
            ("POST /metrics HTTP/1.1\r\nHost: a\r\n\r\n", 405),
            ("GET /metrics HTTP/1.1\r\n\r\n", 400),
            ("MCMP\x01\x00\x00\x00", 400),
            ("GET /metrics HTTP/2.0\r\n\r\n", 400),
            ("GET  HTTP/1.1\r\nHost: a\r\n\r\n", 400),
            ("\r\n\r\n\0", 400),
        ] {
            assert_eq!(parsed(text), Err(error), "{text:?}");
        }
        let many = format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", "a: b\r\n".repeat(64));
        assert_eq!(parsed(&many), Err(431));
        let long = format!("GET /{} HTTP/1.1\r\n", "x".repeat(MAX_HEAD_BYTES));
        assert_eq!(parsed(&long[..MAX_HEAD_BYTES - 1]), Ok(None));
        assert_eq!(parsed(&long[..MAX_HEAD_BYTES]), Err(431));
    }
}
