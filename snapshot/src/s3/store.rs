//! A client for one object store: its endpoint, region and credentials, and request retries.
//!
//! The endpoint and region come from mcomp.cfg, or else from `$AWS_ENDPOINT_URL` and `$AWS_REGION`,
//! as with other tools. They never change afterwards. A configuration reload creates a new client.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use mcomp_config::StoreEndpoint;
use mcomp_net::{Backoff, slowest_transfer};
use md5::{Digest, Md5};
use parking_lot::{Condvar, Mutex};
use rustls_native_certs::{load_certs_from_paths, load_native_certs};
use ureq::http::{Method, Request, Response};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, AsSendBody, Body, Proxy};

use super::reply::{Cause, Reply, StoreError, reject_error};
use super::signature::{Credentials, RequestHead};
use super::variables::{unreadable_credentials, variable};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delays between attempts of a failed request or backup. Only failures that probably need an
/// operator reach the maximum.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(200), Duration::from_secs(30)).with_jitter(0.5);
/// The maximum delay between attempts while the object store is down.
pub(crate) const MAX_OUTAGE_DELAY: Duration = Duration::from_secs(8);
/// How long a single socket read or write may block.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a whole request may take, in addition to the time for its bytes on the slowest link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// How long we still wait for a reply after [`Store::stop`]. This lets a running restore finish as
/// long as the store is responsive.
const STOPPED_TIMEOUT: Duration = Duration::from_secs(1);
/// How long we retry a request after a failure that may be transient. This limit doesn't apply to
/// requests whose retry policy is to wait until an outage is over.
const TRANSIENT_FAILURE_TIME: Duration = Duration::from_secs(5);
/// We retry failures quietly for this long before we report that we are waiting.
const QUIET_RETRY_TIME: Duration = Duration::from_secs(1);
/// We also report that we are waiting if a small request has had no reply for this long.
const SLOW_REPLY_TIME: Duration = Duration::from_secs(3);
/// Maximum size of a reply body, which is a page of a listing or a part of a snapshot.
const MAX_REPLY_BYTES: u64 = 16 << 20;

/// Whether all requests use [`RetryPolicy::Transfer`], even those that would normally fail fast.
static WAITS_OUT_OUTAGES: AtomicBool = AtomicBool::new(false);

/// The HTTP client and its connection pool, shared by the whole process.
static AGENT: LazyLock<Agent> = LazyLock::new(|| {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(proxy())
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(IDLE_TIMEOUT))
        .timeout_per_write(Some(IDLE_TIMEOUT))
        .tls_config(tls_config());
    config.build().new_agent()
});

/// A client for one object store endpoint.
#[derive(Debug)]
pub(crate) struct Store {
    /// The endpoint, or the reason why `$AWS_ENDPOINT_URL` is invalid. We report that error only
    /// when the store is actually used.
    endpoint: Result<StoreEndpoint, <StoreEndpoint as FromStr>::Err>,
    region: String,
    /// `None` if we send anonymous requests.
    credentials: Option<Credentials>,
    /// Held only briefly, and never together with another lock.
    retries: Mutex<RetryState>,
    stopped: Condvar,
}

#[derive(Debug, Default)]
struct RetryState {
    is_stopped: bool,
    /// Why we are still waiting for the current request, if it is overdue.
    ongoing_failure: Option<String>,
    /// Whether we have logged a wait since the last successful request.
    has_warned: bool,
}

/// A request to the object store, before it is signed.
pub(super) struct Call<'a> {
    pub(super) method: Method,
    pub(super) bucket: &'a str,
    pub(super) key: &'a str,
    pub(super) query: &'a [(&'a str, &'a str)],
    pub(super) range: Option<Range<u64>>,
    pub(super) body: Arc<Vec<u8>>,
}

/// How long to retry a request, depending on how much work would be lost if it failed.
#[derive(Clone, Copy, Debug)]
pub(super) enum RetryPolicy {
    /// No work would be lost, so give up within seconds. The caller can report the failure and
    /// start over.
    FailFast,
    /// An upload or a restore is partly done, so wait out throttling and outages for minutes.
    Transfer,
}

impl RetryPolicy {
    /// Returns the total time for which we retry a request that fails with this cause.
    fn limit(self, cause: Cause) -> Duration {
        match (self, cause) {
            (RetryPolicy::Transfer, Cause::Throttled | Cause::Outage) => Duration::from_secs(180),
            (RetryPolicy::FailFast, Cause::Throttled) => Duration::from_secs(20),
            (_, Cause::Outage | Cause::Garbled) => TRANSIENT_FAILURE_TIME,
            (_, Cause::Missing | Cause::Denied | Cause::Rejected) => Duration::ZERO,
        }
    }
}

/// Makes this process retry for minutes when the object store is throttling or down, even for
/// requests that would normally fail fast.
pub fn wait_for_object_store() {
    WAITS_OUT_OUTAGES.store(true, Ordering::Relaxed);
}

impl Store {
    pub(super) fn new(endpoint: Option<StoreEndpoint>, region: Option<String>) -> Arc<Store> {
        let region = region
            .or_else(|| variable("AWS_REGION"))
            .unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint = match endpoint {
            Some(endpoint) => Ok(endpoint),
            None => variable("AWS_ENDPOINT_URL")
                .unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"))
                .parse(),
        };
        Arc::new(Store {
            endpoint,
            region,
            credentials: Credentials::of_process(),
            retries: Mutex::default(),
            stopped: Condvar::new(),
        })
    }

    /// Returns the store's URL, or an empty string if the endpoint is invalid.
    pub(crate) fn url(&self) -> String {
        self.endpoint
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default()
    }

    /// Cancels all pending retries and disables future ones, for shutdown.
    pub(crate) fn stop(&self) {
        self.retries.lock().is_stopped = true;
        self.stopped.notify_all();
    }

    /// Returns why we are still waiting for the current request, if it is overdue.
    pub(crate) fn ongoing_failure(&self) -> Option<String> {
        self.retries.lock().ongoing_failure.clone()
    }

    /// Records why a request is overdue, and logs that once per outage.
    fn report_wait(&self, error: &str) {
        let mut retries = self.retries.lock();
        retries.ongoing_failure = Some(error.to_owned());
        let has_warned = std::mem::replace(&mut retries.has_warned, true);
        drop(retries);
        if !has_warned {
            tracing::warn!(%error, "waiting for the object store");
        }
    }

    /// Sends a request and parses the reply with `parse`. Failures, including replies that `parse`
    /// rejects, are retried with backoff for as long as `policy` allows.
    pub(super) fn send<T>(
        &self,
        call: &Call<'_>,
        policy: RetryPolicy,
        parse: impl Fn(Reply) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if let Some(text) = unreadable_credentials() {
            let cause = Cause::Denied;
            return Err(StoreError { cause, text });
        }
        let endpoint = self.endpoint.as_ref().map_err(|error| StoreError {
            cause: Cause::Rejected,
            text: format!("$AWS_ENDPOINT_URL {error}"),
        })?;
        // We report a slow reply only for small requests. Uploads and downloads, which use the
        // `Transfer` policy, can take long even if the store is healthy.
        let is_small = matches!(policy, RetryPolicy::FailFast);
        let policy = if WAITS_OUT_OUTAGES.load(Ordering::Relaxed) {
            RetryPolicy::Transfer
        } else {
            policy
        };
        let head = head_of(call, endpoint);
        let attempt = || {
            let reply = self.exchange(endpoint, head.clone(), &call.body, is_small)?;
            reject_error(&reply, call.range.is_some())?;
            parse(reply)
        };
        let began = Instant::now();
        let mut backoff = BACKOFF;
        loop {
            let result = attempt();
            if let Err(error) = &result
                && (QUIET_RETRY_TIME..policy.limit(error.cause)).contains(&began.elapsed())
            {
                self.report_wait(&error.text);
            }
            let mut retries = self.retries.lock();
            match result {
                Err(error)
                    if began.elapsed() < policy.limit(error.cause) && !retries.is_stopped =>
                {
                    let delay = backoff.next_delay_up_to(MAX_OUTAGE_DELAY);
                    self.stopped
                        .wait_while_for(&mut retries, |retries| !retries.is_stopped, delay);
                }
                result => {
                    retries.ongoing_failure = None;
                    if result.is_ok() {
                        retries.has_warned = false;
                    }
                    return result;
                }
            }
        }
    }

    /// Signs and sends a request once. The blocking socket I/O can't be interrupted, so it runs on
    /// a separate thread that we can abandon at shutdown.
    fn exchange(
        &self,
        endpoint: &StoreEndpoint,
        mut head: RequestHead,
        body: &Arc<Vec<u8>>,
        is_small: bool,
    ) -> Result<Reply, StoreError> {
        if let Some(credentials) = &self.credentials {
            credentials.sign(&mut head, &self.region, Timestamp::now());
        }
        let no_reply = |cause, why: String| StoreError {
            cause,
            text: format!("no reply from {}: {why}", route_to(endpoint)),
        };
        let origin = endpoint.origin();
        let body = Arc::clone(body);
        let (sender, receiver) = channel();
        let work = move || drop(sender.send(run(&origin, &head, &body)));
        let spawned = mcomp_process::spawn_thread("s3", work);
        spawned.map_err(|error| no_reply(Cause::Outage, error.to_string()))?;
        let began = Instant::now();
        loop {
            match receiver.recv_timeout(STOPPED_TIMEOUT) {
                Ok(reply) => {
                    return reply.map_err(|error| no_reply(cause_of(&error), error.to_string()));
                }
                Err(RecvTimeoutError::Timeout) if !self.retries.lock().is_stopped => {
                    if is_small && began.elapsed() >= SLOW_REPLY_TIME {
                        self.report_wait(&format!("no reply from {}", route_to(endpoint)));
                    }
                }
                Err(_) => {
                    return Err(no_reply(
                        Cause::Rejected,
                        "the request was abandoned".to_owned(),
                    ));
                }
            }
        }
    }
}

fn head_of(call: &Call<'_>, endpoint: &StoreEndpoint) -> RequestHead {
    let path = format!("{}/{}/{}", endpoint.path(), call.bucket, call.key);
    let mut head = RequestHead::new(
        call.method.as_str(),
        endpoint.host(),
        &path,
        call.query,
        &call.body,
    );
    if let Some(range) = &call.range {
        head.headers
            .insert("range", format!("bytes={}-{}", range.start, range.end - 1));
    }
    // S3 Object Lock requires a checksum on uploads. We use `Content-MD5` because, unlike
    // `x-amz-checksum-*`, it works in all stores, including for multipart uploads.
    if call.method == Method::PUT {
        head.headers
            .insert("content-md5", STANDARD.encode(Md5::digest(&**call.body)));
    }
    head
}

fn run(origin: &str, head: &RequestHead, body: &[u8]) -> Result<Reply, ureq::Error> {
    let RequestHead {
        method,
        path,
        query,
        headers,
    } = head;
    let separator = if query.is_empty() { "" } else { "?" };
    let request = Request::builder()
        .method(method.as_str())
        .uri(format!("{origin}{path}{separator}{query}"));
    let request = headers.iter().fold(request, |request, (name, value)| {
        request.header(*name, value)
    });
    let reply = match method.as_str() {
        "PUT" | "POST" => run_request(request.body(body)?, body.len() as u64),
        "GET" => run_request(request.body(())?, MAX_REPLY_BYTES),
        _ => run_request(request.body(())?, 0),
    };
    let (head, mut body) = reply?.into_parts();
    Ok(Response::from_parts(
        head,
        body.with_config().limit(MAX_REPLY_BYTES).read_to_vec()?,
    ))
}

/// Sends a request that transfers at most about this many `bytes`.
fn run_request(
    request: Request<impl AsSendBody>,
    bytes: u64,
) -> Result<Response<Body>, ureq::Error> {
    let timeout = REQUEST_TIMEOUT + slowest_transfer(bytes);
    let config = AGENT.configure_request(request);
    AGENT.run(config.timeout_global(Some(timeout)).build())
}

fn cause_of(error: &ureq::Error) -> Cause {
    use ureq::Error::{
        BodyStalled, ConnectProxyFailed, ConnectionFailed, HostNotFound, Io, Protocol, Timeout,
    };
    match error {
        // This is how the TLS layer reports an untrusted certificate.
        Io(error) if error.kind() == ErrorKind::InvalidData => Cause::Garbled,
        Protocol(_) => Cause::Garbled,
        Io(_)
        | Timeout(_)
        | HostNotFound
        | ConnectionFailed
        | ConnectProxyFailed(_)
        | BodyStalled => Cause::Outage,
        _ => Cause::Rejected,
    }
}

/// Returns the HTTP proxy that the usual environment variables specify. ureq can read those itself,
/// but only from this process's environment. We also consult the environment file of our systemd
/// units, so that a command run from a shell reaches the store through the same proxy as they do.
fn proxy() -> Option<Proxy> {
    let in_either_case = |name: &str| variable(name).or_else(|| variable(&name.to_lowercase()));
    let url = ["ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY"]
        .into_iter()
        .find_map(|name| Proxy::new(&in_either_case(name)?).ok())?;
    // Rebuild the proxy from its parts, because ureq accepts a `NO_PROXY` list only through its
    // builder.
    let mut builder = Proxy::builder(url.protocol())
        .host(url.host())
        .port(url.port());
    if let Some(username) = url.username() {
        builder = builder.username(username);
    }
    if let Some(password) = url.password() {
        builder = builder.password(password);
    }
    for host in in_either_case("NO_PROXY").unwrap_or_default().split(',') {
        builder = builder.no_proxy(host.trim());
    }
    builder.build().ok()
}

/// Names `endpoint` for an error message, along with the proxy if requests go through one.
fn route_to(endpoint: &StoreEndpoint) -> String {
    let uri = endpoint.origin().parse().unwrap_or_default();
    match AGENT.config().proxy() {
        Some(proxy) if !proxy.is_no_proxy(&uri) => {
            let host = proxy.host();
            let port = proxy.port();
            format!("{endpoint} through the proxy {host}:{port}")
        }
        _ => endpoint.to_string(),
    }
}

/// Builds a TLS configuration that trusts the system's root certificates, or those in
/// `$SSL_CERT_FILE` if it is set.
fn tls_config() -> TlsConfig {
    let file = variable("SSL_CERT_FILE");
    let folder = variable("SSL_CERT_DIR");
    let loaded = match &file {
        Some(file) => {
            load_certs_from_paths(Some(Path::new(file)), folder.as_deref().map(Path::new))
        }
        None => load_native_certs(),
    };
    let roots: Vec<_> = loaded
        .certs
        .iter()
        .map(|root| Certificate::from_der(root).to_owned())
        .collect();
    TlsConfig::builder()
        .root_certs(RootCerts::Specific(roots.into()))
        .unversioned_rustls_crypto_provider(mcomp_net::tls::crypto_provider().into())
        .build()
}
