//! Serves one HTTP connection, one request at a time.
//!
//! - Whenever we wait for the client, a watchdog thread enforces a deadline and disconnects the
//!   client if it misses it. This covers the wait for the first request, for the rest of a request
//!   head, for a body, for the client to read a response, and for the next request on an idle
//!   connection.
//! - Only an authorized client gets the long idle timeout. An unauthorized one stays in the
//!   watchdog's handshake phase, so its connection can be evicted in favor of a client from another
//!   address or user when the gateway is full.
//! - We buffer at most one request head and one body of the maximum size. The buffer grows only as
//!   bytes arrive, so a large `Content-Length` alone allocates nothing.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_net::http::{HttpResponse, MAX_HEAD_BYTES};
use mcomp_net::{ConnectionLimiter, Phase, Stream, Watch, Watchdog};

use crate::handler::RequestHandler;
use crate::problem::Problem;
use crate::request_head::{BadRequest, RequestHead};

/// Maximum number of bytes that we ask for in one read from the socket.
const RECEIVE_LEN: usize = 64 << 10;

/// State shared by all connections of a gateway.
#[derive(Debug)]
pub(crate) struct GatewayContext {
    pub(crate) handler: RequestHandler,
    pub(crate) watchdog: Watchdog,
    pub(crate) limiter: Arc<ConnectionLimiter>,
    /// Set when the gateway starts to shut down, before it tells the watchdog to close the
    /// connections. A connection that registers with the watchdog too late to be closed therefore
    /// sees this flag and exits on its own.
    pub(crate) is_stopping: AtomicBool,
}

impl GatewayContext {
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }
}

struct HttpConnection<'a> {
    stream: Stream,
    watch: Watch,
    context: &'a GatewayContext,
    /// Bytes that we have read from the socket but not yet consumed as a request head or body.
    received: Vec<u8>,
    /// Whether the gateway serves the user of this connection. An error answers every request.
    peer_check: Result<(), Problem>,
    /// Whether the most recent request passed the access check.
    has_access: bool,
}

struct PreparedResponse {
    response: HttpResponse,
    /// Whether to send only the headers, because the request method was HEAD.
    head_only: bool,
    keep_alive: bool,
}

/// Serves requests on a connection until the client disconnects, we send a response without
/// keep-alive, or the gateway shuts down.
pub(crate) fn run(stream: Stream, watch: Watch, context: &GatewayContext) -> io::Result<()> {
    let mut connection = HttpConnection {
        peer_check: context.handler.check_peer(&stream),
        stream,
        watch,
        context,
        received: Vec::new(),
        has_access: false,
    };
    while !context.is_stopping() {
        let PreparedResponse {
            response,
            head_only,
            keep_alive,
        } = match connection.receive_head()? {
            None => return Ok(()),
            Some(Ok(head)) => connection.respond(&head)?,
            Some(Err(error)) => PreparedResponse::last(&error.into(), false),
        };
        let keep_alive = keep_alive && !context.is_stopping();
        connection.send(&response.bytes(head_only, keep_alive))?;
        if !keep_alive {
            connection.stream.linger();
            return Ok(());
        }
        let is_idle = connection.has_access && connection.received.is_empty();
        connection.watch.enter(if is_idle {
            Phase::Request
        } else {
            Phase::Handshake
        });
    }
    Ok(())
}

impl PreparedResponse {
    /// Builds an error response that also closes the connection. We use it when we can't tell where
    /// the next request would start, or haven't read this request's body.
    fn last(problem: &Problem, head_only: bool) -> PreparedResponse {
        PreparedResponse {
            response: problem.response(),
            head_only,
            keep_alive: false,
        }
    }
}

impl HttpConnection<'_> {
    /// Reads and parses the next request head (the request line and headers). Returns `None` if the
    /// client disconnects before the head is complete.
    fn receive_head(&mut self) -> io::Result<Option<Result<RequestHead, BadRequest>>> {
        loop {
            match RequestHead::parse(&self.received) {
                Ok(None) => {}
                Ok(Some(head)) => {
                    self.received.drain(..head.len);
                    return Ok(Some(Ok(head)));
                }
                Err(error) => return Ok(Some(Err(error))),
            }
            let was_idle = self.received.is_empty();
            if self.receive(MAX_HEAD_BYTES - self.received.len())? == 0 {
                return Ok(None);
            }
            if was_idle {
                self.watch.enter(Phase::Handshake);
            }
        }
    }

    /// Checks a request, reads its body, executes it, and returns the response to send.
    fn respond(&mut self, head: &RequestHead) -> io::Result<PreparedResponse> {
        let handler = &self.context.handler;
        let head_only = head.method == "HEAD";
        let keep_alive = head.keep_alive;
        let len = head.body_len.unwrap_or(0);
        self.has_access = self.peer_check.is_ok() && handler.check_access(head).is_ok();
        let route = match self.peer_check.clone().and_then(|()| handler.admit(head)) {
            Ok(route) => route,
            Err(problem) if len == 0 => {
                return Ok(PreparedResponse {
                    response: problem.response(),
                    head_only,
                    keep_alive,
                });
            }
            // We won't read the body of a rejected request. It would be mistaken for the next
            // request, so we have to close the connection.
            Err(problem) => return Ok(PreparedResponse::last(&problem, head_only)),
        };
        let body = self.receive_body(
            head,
            usize::try_from(len).expect("`admit` has checked the length"),
        )?;
        // Suspend the watchdog's deadline while we execute the request. We are now waiting for the
        // cluster, not for the HTTP client, and calls to the cluster have their own timeouts.
        self.watch.enter(Phase::Idle);
        Ok(PreparedResponse {
            response: handler.respond(&route, head, &body),
            head_only,
            keep_alive,
        })
    }

    fn receive_body(&mut self, head: &RequestHead, len: usize) -> io::Result<Vec<u8>> {
        if head.waits_for_continue && self.received.len() < len {
            self.send(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }
        self.watch.enter(Phase::Frame);
        while self.received.len() < len {
            if self.receive(len - self.received.len())? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let rest = self.received.split_off(len);
        Ok(std::mem::replace(&mut self.received, rest))
    }

    /// Reads up to `max` bytes from the socket and appends them to `received`. Returns the number
    /// of bytes read, which is 0 at the end of the stream.
    fn receive(&mut self, max: usize) -> io::Result<usize> {
        let before = self.received.len();
        self.received.resize(before + max.min(RECEIVE_LEN), 0);
        let count = loop {
            match self.stream.read(&mut self.received[before..]) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result,
            }
        };
        self.received
            .truncate(before + *count.as_ref().unwrap_or(&0));
        count
    }

    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        // An unauthorized client must not escape eviction by leaving its responses unread.
        self.watch.enter(if self.has_access {
            Phase::Write
        } else {
            Phase::Handshake
        });
        self.stream.write_all(bytes)
    }
}
