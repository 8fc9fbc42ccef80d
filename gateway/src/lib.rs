//! HTTP/1.1 gateway: HTTP clients read and write the memory of a cluster through it.
//!
//! docs/gateway.md describes the interface, and docs/openapi.json lists all routes.
//!
//! Promises
//! - A gateway is stateless. Any number of gateways serve one cluster, and a crash of one loses
//!   only the charts of its web page.
//! - Each connection has a thread of its own, and the number of connections is limited. Further
//!   ones get status 503.
//! - A gateway listens on loopback addresses. Any other address requires a secret of the cluster
//!   and a token, because every HTTP client acts with the gateway's key.
//! - A gateway that stops answers the requests in progress and starts no others.
//!
//! Leaves out TLS: a proxy in front of the gateway provides it.
//!
//! `layout`, `range`, `request_head` and `route` parse untrusted bytes. They are public for the
//! tests in `tests/fuzz`.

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

use connection::GatewayContext;
pub use error::GatewayError;
use error::TOKEN_LEN_MIN;
use handler::RequestHandler;
pub use page::{Action, ActionError, Dashboard};
use problem::Problem;

/// Delay after a failed accept, for example without free file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Time that a stopping gateway gives the requests in progress, and after that the threads of its
/// connections.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of rejected connections that stay open, so that the clients can read the response.
const REJECTED_MAX: usize = 64;

/// Settings of a gateway.
#[derive(Clone, Debug)]
pub struct GatewayOptions {
    /// Address to listen on, as `host:port`. Port 0 selects a free port.
    pub listen: String,
    /// Sockets of the gateway before this one in the same process. Without them, the gateway opens
    /// its own.
    pub listeners: KeptListeners,
    /// Maximum length of a body in bytes, for requests and responses.
    pub max_body: u64,
    /// Maximum number of connections.
    pub max_connections: usize,
    /// Time after which a connection without requests is closed.
    pub idle_timeout: Duration,
    /// File with the token that every request must send.
    pub token_file: Option<PathBuf>,
    /// Token that only the buttons of the page need. `token_file` has precedence.
    pub button_token: String,
    /// Source of the data of the web page. Without it, there is no page.
    pub dashboard: Option<Arc<dyn Dashboard>>,
}

/// A running gateway.
#[derive(Debug)]
pub struct Gateway {
    listener: Arc<Listener>,
    context: Arc<GatewayContext>,
    acceptor: Option<JoinHandle<()>>,
    token_file: Option<PathBuf>,
}

impl Gateway {
    /// Starts a gateway in threads of its own. The servers of the cluster may start later.
    pub fn start(
        config: Config,
        cluster: Cluster,
        options: GatewayOptions,
    ) -> Result<Gateway, GatewayError> {
        let token = options.token_file.as_deref().map(read_token).transpose()?;
        if let Some(path) = &options.token_file {
            warn_if_exposed(path);
        }
        let listener = Arc::new(listen(
            options.listen,
            &options.listeners,
            config.secret_file().is_some(),
            token.is_some(),
        )?);
        let limits = config.limits();
        let timeout = config.client().timeout;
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
        let acceptor = thread::Builder::new()
            .name("accept-http".into())
            .spawn(accept)
            .map_err(GatewayError::Thread)?;
        Ok(Gateway {
            listener,
            context,
            acceptor: Some(acceptor),
            token_file: options.token_file,
        })
    }

    /// Address of the gateway, with its actual port.
    pub fn address(&self) -> String {
        self.listener
            .tcp_address()
            .map(|address| address.to_string())
            .unwrap_or_default()
    }

    /// The sockets, for [`GatewayOptions::listeners`] of the next gateway. They stay open after
    /// [`Gateway::stop`].
    pub fn keep_listeners(&self) -> KeptListeners {
        KeptListeners::of([&*self.listener])
    }

    /// Reads the file of the token again, and returns whether it has another one by now.
    pub fn has_old_token(&self) -> Result<bool, GatewayError> {
        Ok(self.token_file.as_deref().map(read_token).transpose()? != self.context.handler.token)
    }

    /// Answers the requests in progress and stops. Returns whether all connections ended in time.
    pub fn stop(mut self) -> bool {
        self.context.is_stopping.store(true, Ordering::SeqCst);
        self.listener.close();
        if let Some(acceptor) = self.acceptor.take() {
            // A panic of this thread is on stderr already.
            let _ = acceptor.join();
        }
        self.context.watchdog.finish_reading_all();
        if self.context.limiter.wait_until_none(STOP_TIMEOUT) {
            return true;
        }
        self.context.watchdog.shutdown_all();
        self.context.limiter.wait_until_none(STOP_TIMEOUT)
    }
}

/// Listens on the address if that is safe.
fn listen(
    address: String,
    kept: &KeptListeners,
    has_secret: bool,
    has_token: bool,
) -> Result<Listener, GatewayError> {
    match kept.open_tcp(&address, None, ListenScope::new(has_secret && has_token)) {
        Ok(listener) => Ok(listener),
        Err(ListenError::Exposed) if has_secret => Err(GatewayError::NoToken { address }),
        Err(ListenError::Exposed) => Err(GatewayError::NoSecret { address }),
        Err(ListenError::Io(source)) => Err(GatewayError::Listen { address, source }),
    }
}

/// Returns the hash of the token in a file.
fn read_token(path: &Path) -> Result<blake3::Hash, GatewayError> {
    let text = std::fs::read_to_string(path).map_err(|source| GatewayError::ReadToken {
        path: path.to_owned(),
        source,
    })?;
    let token = text.trim();
    if token.len() < TOKEN_LEN_MIN || token.contains(char::is_whitespace) {
        return Err(GatewayError::InvalidToken {
            path: path.to_owned(),
        });
    }
    Ok(blake3::hash(token.as_bytes()))
}

/// Warns if other users can read or replace the token. It is no error, because containers get their
/// secrets with such modes.
fn warn_if_exposed(path: &Path) {
    if let Err(why @ (UnsafeFile::Exposed { .. } | UnsafeFile::Foreign { .. })) =
        private::read(path, 0)
    {
        tracing::warn!("the token file {} is not private: {why}", path.display());
    }
}

fn accept(listener: &Listener, context: &Arc<GatewayContext>) {
    let mut rejected = VecDeque::new();
    while !context.is_stopping() {
        match listener.accept() {
            Ok(stream) => serve_or_reject(stream, context, &mut rejected),
            Err(_) if context.is_stopping() => return,
            Err(error) => {
                tracing::debug!(%error, "accept failed");
                // Frees the descriptors of the rejected connections.
                rejected.clear();
                thread::sleep(ACCEPT_RETRY_DELAY);
            }
        }
    }
}

/// Serves a connection in a thread of its own. Without a permit or a thread, the client gets
/// status 503.
fn serve_or_reject(stream: Stream, context: &Arc<GatewayContext>, rejected: &mut VecDeque<Stream>) {
    // The origin is missing if the client has left already.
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
    if let Err(error) = thread::Builder::new().name("http".into()).spawn(serve) {
        let detail = format!("this gateway cannot start a thread: {error}: try again");
        reject(socket, detail, rejected);
    }
}

/// Sends status 503 before any request has been read.
fn reject(mut socket: Stream, detail: String, rejected: &mut VecDeque<Stream>) {
    let response = Problem::new(503, "busy", detail).response();
    // The response fits into every socket buffer. An error means that the client has left.
    let _ = socket.write_all(&response.bytes(false, false));
    socket.finish_writing();
    rejected.push_back(socket);
    if rejected.len() > REJECTED_MAX {
        rejected.pop_front();
    }
}
