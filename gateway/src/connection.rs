//! One HTTP connection: requests and responses one after the other, with a deadline for every step
//! of the client.
//!
//! Promises
//! - Five steps have deadlines: the first request, a request head, a body, taking a response, and
//!   the idle time between requests. A client that misses a deadline is disconnected.
//! - A client without access gets no idle time. It stays in the handshake, where it may lose its
//!   place to another origin.
//! - Memory is bounded by one head and one body of maximum size. A `Content-Length` alone allocates
//!   nothing.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_net::http::{HttpResponse, MAX_HEAD_BYTES};
use mcomp_net::{ConnectionLimiter, Phase, Stream, Watch, Watchdog};

use crate::handler::RequestHandler;
use crate::problem::Problem;
use crate::request_head::{BadRequest, RequestHead};

/// Maximum number of bytes for one receive call.
const RECEIVE_LEN: usize = 64 << 10;

/// State that all connections of a gateway share.
#[derive(Debug)]
pub(crate) struct GatewayContext {
    pub(crate) handler: RequestHandler,
    pub(crate) watchdog: Watchdog,
    pub(crate) limiter: Arc<ConnectionLimiter>,
    /// Set before the connections are shut down, so that a connection that registers with the
    /// watchdog later sees it.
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
    /// Received bytes that belong to the next request.
    received: Vec<u8>,
    /// Whether the last request had access.
    has_access: bool,
}

struct PreparedResponse {
    response: HttpResponse,
    /// Whether the request was HEAD.
    head_only: bool,
    keep_alive: bool,
}

/// Serves requests until the client leaves, a response ends the connection, or the gateway stops.
pub(crate) fn run(stream: Stream, watch: Watch, context: &GatewayContext) -> io::Result<()> {
    let mut connection = HttpConnection {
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
    /// The response to a request without a known end. It closes the connection.
    fn last(problem: &Problem, head_only: bool) -> PreparedResponse {
        PreparedResponse {
            response: problem.response(),
            head_only,
            keep_alive: false,
        }
    }
}

impl HttpConnection<'_> {
    /// Receives the next head. Returns `None` if the client leaves before its end.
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

    /// Receives the body of a request, and executes the request.
    fn respond(&mut self, head: &RequestHead) -> io::Result<PreparedResponse> {
        let handler = &self.context.handler;
        let head_only = head.method == "HEAD";
        let keep_alive = head.keep_alive;
        let len = head.body_len.unwrap_or(0);
        self.has_access = handler.check_access(head).is_ok();
        let route = match handler.admit(head) {
            Ok(route) => route,
            Err(problem) if len == 0 => {
                return Ok(PreparedResponse {
                    response: problem.response(),
                    head_only,
                    keep_alive,
                });
            }
            // The body follows and stays unread, so the connection cannot continue.
            Err(problem) => return Ok(PreparedResponse::last(&problem, head_only)),
        };
        let body = self.receive_body(
            head,
            usize::try_from(len).expect("`admit` has checked the length"),
        )?;
        // The cluster client has its own timeouts.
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

    /// Appends at most `max` bytes to `received`. Returns their number, or 0 at the end of the
    /// stream.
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
        self.watch.enter(Phase::Write);
        self.stream.write_all(bytes)
    }
}
