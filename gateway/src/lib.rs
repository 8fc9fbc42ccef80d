//! An HTTP/1.1 gateway that lets HTTP clients read and write a cluster's memory. It also serves a
//! web page that shows the live state of the cluster.
//!
//! docs/reference/http.md describes the interface, and docs/reference/openapi.json lists all
//! routes.
//!
//! The gateway runs as a separate process and talks to the servers like any other client. This
//! keeps the code that parses untrusted HTTP out of the processes that store the memory.
//!
//! # Guarantees
//!
//! - A gateway is stateless, so any number of them can serve one cluster. A crash loses only the
//!   history shown in the web page's charts.
//! - Each connection gets its own thread. Connections beyond the configured limit receive
//!   status 503.
//! - Every HTTP client acts with the gateway's own cluster credentials. We therefore listen only on
//!   loopback addresses, unless the cluster has a secret and the gateway requires a bearer token.
//!   Without a token, we serve only our own user and root.
//! - Shutdown is graceful: we finish the requests in progress and accept no new ones.
//!
//! The gateway doesn't support TLS. Put a reverse proxy in front of it for that.
//!
//! The modules `layout`, `range`, `request_head` and `route` parse untrusted input. They are public
//! so that `tests/fuzz` can fuzz them.

mod connection;
mod error;
mod handler;
pub mod layout;
mod memory;
mod page;
mod problem;
pub mod range;
mod register;
pub mod request_head;
mod response;
pub mod route;

use std::collections::VecDeque;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use mcomp_client::Cluster;
use mcomp_config::Config;
use mcomp_net::private::{self, UnsafeFile};
use mcomp_net::{
    ConnectionLimiter, KeptListeners, ListenError, ListenScope, Listener, Phase, Stream, Watchdog,
    WatchdogLimits,
};
use mcomp_process::spawn_thread;

use connection::GatewayContext;
pub use error::GatewayError;
use error::TOKEN_LEN_MIN;
use handler::RequestHandler;
pub use page::{Action, ActionError, Dashboard};
use problem::Problem;

/// How long we pause after `accept` fails, for example because we ran out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// How long shutdown waits for the requests in progress. If some are still running then, we close
/// their sockets and wait this long again for their threads to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of rejected connections that we keep open. Closing one right away could reset it
/// before the client has read our 503 response.
const REJECTED_MAX: usize = 64;

/// Settings for starting a gateway.
#[derive(Clone, Debug)]
pub struct GatewayOptions {
    /// Address to listen on, as `host:port`. Port 0 selects a free port.
    pub listen: String,
    /// Listening sockets to take over from the previous gateway in this process, when it is
    /// restarted for a reload. If there are none, the gateway opens its own.
    pub listeners: KeptListeners,
    /// Maximum size of a request or response body, in bytes.
    pub max_body: u64,
    /// Maximum number of concurrent connections.
    pub max_connections: usize,
    /// How long a connection can be idle between requests before we close it.
    pub idle_timeout: Duration,
    /// A file containing the bearer token that clients must send. If `None`, the gateway listens
    /// only on loopback, serves only its own user and root, and requires a token only for the web
    /// page's buttons.
    pub token_file: Option<PathBuf>,
    /// The bearer token that authorizes the web page's buttons. If `token_file` is set, the buttons
    /// use that token instead.
    pub button_token: String,
    /// Supplies the data for the web page. `None` disables the page.
    pub dashboard: Option<Arc<dyn Dashboard>>,
}

/// A running gateway.
#[derive(Debug)]
pub struct Gateway {
    listener: Arc<Listener>,
    context: Arc<GatewayContext>,
    acceptor: JoinHandle<()>,
    token_file: Option<PathBuf>,
}

impl Gateway {
    /// Starts a gateway on background threads. The cluster's servers don't have to be running yet.
    pub fn start(
        config: Config,
        cluster: Cluster,
        options: GatewayOptions,
    ) -> Result<Gateway, GatewayError> {
        let token = options.token_file.as_deref().map(read_token).transpose()?;
        let listener = Arc::new(listen(
            options.listen,
            &options.listeners,
            config.secret_file().is_some(),
            token.is_some(),
        )?);
        let limits = config.limits();
        let timeout = config.client().command_timeout;
        let watchdog = Watchdog::start(WatchdogLimits {
            handshake: limits.handshake_timeout,
            frame: limits.frame_timeout,
            write: limits.write_timeout,
            request: options.idle_timeout,
        });
        let context = Arc::new(GatewayContext {
            watchdog: watchdog.map_err(GatewayError::Thread)?,
            limiter: ConnectionLimiter::new(options.max_connections, options.max_connections),
            is_stopping: AtomicBool::new(false),
            handler: RequestHandler {
                config,
                cluster,
                max_body: options.max_body,
                timeout,
                token,
                button_token: blake3::hash(options.button_token.as_bytes()),
                dashboard: options.dashboard,
            },
        });
        let accept = {
            let listener = Arc::clone(&listener);
            let context = Arc::clone(&context);
            move || accept(&listener, &context)
        };
        let acceptor = spawn_thread("accept-http", accept).map_err(GatewayError::Thread)?;
        Ok(Gateway {
            listener,
            context,
            acceptor,
            token_file: options.token_file,
        })
    }

    /// Returns the address that the gateway listens on. If port 0 was requested, this contains the
    /// port that the operating system chose.
    pub fn address(&self) -> String {
        self.listener
            .tcp_address()
            .map(|address| address.to_string())
            .unwrap_or_default()
    }

    /// Returns handles to the listening sockets, which keep them open after [`Gateway::stop`]. Pass
    /// them to the next gateway in [`GatewayOptions::listeners`].
    pub fn keep_listeners(&self) -> KeptListeners {
        KeptListeners::of([&*self.listener])
    }

    /// Rereads the token file, and returns whether its token now differs from the one that this
    /// gateway is using.
    pub fn has_old_token(&self) -> Result<bool, GatewayError> {
        Ok(self.token_file.as_deref().map(read_token).transpose()? != self.context.handler.token)
    }

    /// Shuts down gracefully, after finishing the requests in progress. Returns whether all
    /// connections closed before the shutdown timed out.
    pub fn stop(self) -> bool {
        self.context.is_stopping.store(true, Ordering::SeqCst);
        self.listener.close();
        // If the thread panicked, the panic message has already been printed to stderr.
        let _ = self.acceptor.join();
        self.context.watchdog.finish_reading_all();
        if self.context.limiter.wait_until_none(STOP_TIMEOUT) {
            return true;
        }
        self.context.watchdog.shutdown_all();
        self.context.limiter.wait_until_none(STOP_TIMEOUT)
    }
}

/// Opens the listening socket. We allow a non-loopback address only if the cluster has a secret and
/// the gateway has a token.
fn listen(
    address: String,
    kept: &KeptListeners,
    has_secret: bool,
    has_token: bool,
) -> Result<Listener, GatewayError> {
    match kept.open_tcp(&address, ListenScope::new(has_secret && has_token)) {
        Ok(listener) => Ok(listener),
        Err(ListenError::Exposed) if has_secret => Err(GatewayError::NoToken { address }),
        Err(ListenError::Exposed) => Err(GatewayError::NoSecret { address }),
        Err(ListenError::Io(source)) => Err(GatewayError::Listen { address, source }),
    }
}

/// Reads and validates the bearer token in a token file, and returns its hash. The token opens all
/// memory, so its file must be as private as the cluster's secret.
fn read_token(path: &Path) -> Result<blake3::Hash, GatewayError> {
    let bytes = private::read(path, TOKEN_FILE_BYTES_MAX).map_err(|error| {
        let path = path.to_owned();
        match error {
            UnsafeFile::Io(source) => GatewayError::ReadToken { path, source },
            why => GatewayError::UnsafeToken { path, why },
        }
    })?;
    let text = str::from_utf8(&bytes).unwrap_or_default();
    let token = text.trim();
    if token.len() < TOKEN_LEN_MIN || token.contains(char::is_whitespace) {
        return Err(GatewayError::InvalidToken {
            path: path.to_owned(),
        });
    }
    Ok(blake3::hash(token.as_bytes()))
}

fn accept(listener: &Listener, context: &Arc<GatewayContext>) {
    let mut rejected = VecDeque::new();
    while !context.is_stopping() {
        match listener.accept() {
            Ok(stream) => serve_or_reject(stream, context, &mut rejected),
            Err(_) if context.is_stopping() => return,
            Err(error) => {
                tracing::debug!(%error, "accept failed");
                // We may have run out of file descriptors, so close the rejected connections.
                rejected.clear();
                thread::sleep(ACCEPT_RETRY_DELAY);
            }
        }
    }
}

/// Spawns a thread to serve a new connection. If the connection limit is reached or the thread
/// can't be spawned, we respond with status 503 instead.
fn serve_or_reject(stream: Stream, context: &Arc<GatewayContext>, rejected: &mut VecDeque<Stream>) {
    // Looking up the peer's address fails if the client has already disconnected.
    let Ok(origin) = stream.origin() else { return };
    let socket = stream.handle();
    let Ok(permit) = context.limiter.take_or_evict(origin, &context.watchdog) else {
        let max = context.limiter.max();
        let detail = format!("all {max} connections of this gateway are in use: try again");
        reject(socket, detail, rejected);
        return;
    };
    let watch = context.watchdog.watch(&stream, origin, Phase::Handshake);
    let context = Arc::clone(context);
    let serve = move || {
        let result = connection::run(stream, watch, &context);
        tracing::debug!(?result, "a connection has ended");
        drop(permit);
    };
    if let Err(error) = spawn_thread("http", serve) {
        let detail = format!("this gateway cannot start a thread: {error}: try again");
        reject(socket, detail, rejected);
    }
}

/// Responds with status 503 without reading a request. The socket is parked in `rejected`, which
/// keeps it open for a while so that the client can read the response.
fn reject(mut socket: Stream, detail: String, rejected: &mut VecDeque<Stream>) {
    let response = Problem::new(503, "busy", detail).response();
    // This write can't block the accept loop, because the response fits into any socket buffer. An
    // error only means that the client has disconnected.
    let _ = socket.write_all(&response.bytes(false, false));
    socket.finish_writing();
    rejected.push_back(socket);
    if rejected.len() > REJECTED_MAX {
        rejected.pop_front();
    }
}
