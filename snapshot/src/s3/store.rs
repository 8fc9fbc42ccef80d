//! The object store of this process: its address, its connections, and the repetition of requests.
//!
//! A process has one store, as it has one set of credentials. So a path `s3://…` can be opened
//! wherever a file can. mcomp.cfg names the store; otherwise `$AWS_ENDPOINT_URL` and `$AWS_REGION`
//! do, as for other tools.

use std::io::ErrorKind;
use std::ops::Range;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use mcomp_config::{SnapshotConfig, StoreEndpoint};
use md5::{Digest, Md5};
use parking_lot::{Condvar, Mutex};
use ureq::Agent;
use ureq::http::{Method, Request, Response};

use super::reply::{Cause, Reply, StoreError, reject_error};
use super::signature::{Credentials, RequestHead, variable};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a store that neither reads nor replies.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Time limit for a reply after [`Store::stop`]. A restore from a store that works can still end.
const STOPPED_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which any failure is only weather. A longer one is reported.
const TRANSIENT_FAILURE_TIME: Duration = Duration::from_secs(5);
/// Limit for a reply: a page of a listing, or a part of a snapshot.
const MAX_REPLY_BYTES: u64 = 16 << 20;

/// The store of this process. Taken alone, for a clone.
static CURRENT: LazyLock<Mutex<Arc<Store>>> = LazyLock::new(|| Mutex::new(Store::new(None, None)));

/// Whether each request of this process has the policy of a transfer.
static WAITS_OUT_OUTAGES: AtomicBool = AtomicBool::new(false);

/// The connections of this process.
static AGENT: LazyLock<Agent> = LazyLock::new(|| {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(IDLE_TIMEOUT))
        .timeout_per_write(Some(IDLE_TIMEOUT))
        .timeout_global(Some(REQUEST_TIMEOUT));
    #[cfg(feature = "tls")]
    let config = config.tls_config(tls_config());
    config.build().new_agent()
});

/// An object store.
#[derive(Debug)]
pub(crate) struct Store {
    /// The error is that of `$AWS_ENDPOINT_URL`.
    endpoint: Result<StoreEndpoint, <StoreEndpoint as FromStr>::Err>,
    region: String,
    /// Taken alone, for a string copy.
    retries: Mutex<RetryState>,
    stopped: Condvar,
}

#[derive(Debug, Default)]
struct RetryState {
    is_stopped: bool,
    /// The latest error of a request that has been failing for longer than
    /// [`TRANSIENT_FAILURE_TIME`] and is still being retried.
    ongoing_failure: Option<String>,
}

/// A request, before it is signed.
pub(super) struct Call<'a> {
    pub(super) method: Method,
    pub(super) bucket: &'a str,
    pub(super) key: &'a str,
    pub(super) query: &'a [(&'a str, &'a str)],
    pub(super) range: Option<Range<u64>>,
    pub(super) body: Arc<Vec<u8>>,
}

/// The work that is lost if a request fails. It decides for how long the request is repeated.
#[derive(Clone, Copy, Debug)]
pub(super) enum RetryPolicy {
    /// None. The caller reports the failure soon, and can begin again.
    FailFast,
    /// An upload or a restore that is half done.
    Transfer,
}

impl RetryPolicy {
    fn limit(self, cause: Cause) -> Duration {
        match (self, cause) {
            (RetryPolicy::Transfer, Cause::Throttled | Cause::Outage) => Duration::from_secs(180),
            (RetryPolicy::FailFast, Cause::Throttled) => Duration::from_secs(20),
            (_, Cause::Outage | Cause::Garbled) => TRANSIENT_FAILURE_TIME,
            (_, Cause::Missing | Cause::Denied | Cause::Rejected) => Duration::ZERO,
        }
    }
}

/// Makes this process wait for minutes if the store is throttled or down, also at its first
/// request.
pub fn wait_for_object_store() {
    WAITS_OUT_OUTAGES.store(true, Ordering::Relaxed);
}

impl Store {
    /// Makes the store of mcomp.cfg that of this process.
    pub(crate) fn install(config: &SnapshotConfig) -> Arc<Store> {
        let store = Store::new(config.s3_endpoint.clone(), config.s3_region.clone());
        *CURRENT.lock() = Arc::clone(&store);
        store
    }

    pub(super) fn current() -> Arc<Store> {
        Arc::clone(&CURRENT.lock())
    }

    fn new(endpoint: Option<StoreEndpoint>, region: Option<String>) -> Arc<Store> {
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
            retries: Mutex::default(),
            stopped: Condvar::new(),
        })
    }

    /// URL of the store; empty if it is invalid.
    pub(crate) fn url(&self) -> String {
        self.endpoint
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default()
    }

    /// Ends all repetitions of requests, now and later.
    pub(crate) fn stop(&self) {
        self.retries.lock().is_stopped = true;
        self.stopped.notify_all();
    }

    /// Error of a request that has been failing for some seconds, and is still repeated.
    pub(crate) fn ongoing_failure(&self) -> Option<String> {
        self.retries.lock().ongoing_failure.clone()
    }

    /// Sends a request until `parse` accepts its reply, or a repetition is useless.
    pub(super) fn send<T>(
        &self,
        call: &Call<'_>,
        policy: RetryPolicy,
        parse: impl Fn(Reply) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let endpoint = self.endpoint.as_ref().map_err(|error| StoreError {
            cause: Cause::Rejected,
            text: format!("$AWS_ENDPOINT_URL {error}"),
        })?;
        let policy = if WAITS_OUT_OUTAGES.load(Ordering::Relaxed) {
            RetryPolicy::Transfer
        } else {
            policy
        };
        let head = head_of(call, endpoint);
        let attempt = || {
            let reply = self.exchange(endpoint, head.clone(), &call.body)?;
            reject_error(&reply, call.range.is_some())?;
            parse(reply)
        };
        let began = Instant::now();
        let mut backoff = Backoff::default();
        let mut has_warned = false;
        loop {
            let result = attempt();
            if let Err(error) = &result
                && (TRANSIENT_FAILURE_TIME..policy.limit(error.cause)).contains(&began.elapsed())
                && !has_warned
            {
                has_warned = true;
                tracing::warn!(%error, "waiting for the object store");
            }
            let mut retries = self.retries.lock();
            match result {
                Err(error)
                    if began.elapsed() < policy.limit(error.cause) && !retries.is_stopped =>
                {
                    retries.ongoing_failure =
                        (began.elapsed() >= TRANSIENT_FAILURE_TIME).then_some(error.text);
                    let delay = backoff.next_delay(Backoff::OUTAGE);
                    self.stopped
                        .wait_while_for(&mut retries, |retries| !retries.is_stopped, delay);
                }
                result => {
                    retries.ongoing_failure = None;
                    return result;
                }
            }
        }
    }

    /// Sends a request once. Another thread waits for the socket, because a stop cannot interrupt
    /// that wait.
    fn exchange(
        &self,
        endpoint: &StoreEndpoint,
        mut head: RequestHead,
        body: &Arc<Vec<u8>>,
    ) -> Result<Reply, StoreError> {
        if let Some(credentials) = Credentials::of_process() {
            credentials.sign(&mut head, &self.region, Timestamp::now());
        }
        let no_reply = |cause, why: String| StoreError {
            cause,
            text: format!("no reply from {endpoint}: {why}"),
        };
        let origin = endpoint.origin();
        let body = Arc::clone(body);
        let (sender, receiver) = channel();
        let work = move || drop(sender.send(run(&origin, &head, &body)));
        let spawned = std::thread::Builder::new()
            .name("s3".to_owned())
            .spawn(work);
        spawned.map_err(|error| no_reply(Cause::Outage, error.to_string()))?;
        loop {
            match receiver.recv_timeout(STOPPED_TIMEOUT) {
                Ok(reply) => {
                    return reply.map_err(|error| no_reply(cause_of(&error), error.to_string()));
                }
                Err(RecvTimeoutError::Timeout) if !self.retries.lock().is_stopped => {}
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

/// Delays that double, with a random part, so that several clients do not return together.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    last: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(200);
    /// Longest delay during an outage.
    pub(crate) const OUTAGE: Duration = Duration::from_secs(8);

    pub(crate) fn next_delay(&mut self, max: Duration) -> Duration {
        self.last = (2 * self.last).clamp(Backoff::FIRST, max);
        self.last.mul_f64(0.5 + fastrand::f64() / 2.0)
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
    // Object Lock demands a checksum. Unlike `x-amz-checksum-*`, this one works in all stores, also
    // for parts.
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
        "PUT" | "POST" => AGENT.run(request.body(body)?),
        _ => AGENT.run(request.body(())?),
    };
    let (head, mut body) = reply?.into_parts();
    Ok(Response::from_parts(
        head,
        body.with_config().limit(MAX_REPLY_BYTES).read_to_vec()?,
    ))
}

fn cause_of(error: &ureq::Error) -> Cause {
    use ureq::Error::{
        BodyStalled, ConnectProxyFailed, ConnectionFailed, HostNotFound, Io, Protocol, Timeout,
    };
    match error {
        // TLS reports a certificate that is not trusted in this way.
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

/// Trusts the authorities of this machine, or those of `$SSL_CERT_FILE`.
#[cfg(feature = "tls")]
fn tls_config() -> ureq::tls::TlsConfig {
    use ureq::tls::{Certificate, RootCerts, TlsConfig};
    let roots = rustls_native_certs::load_native_certs().certs;
    let roots: Vec<_> = roots
        .iter()
        .map(|root| Certificate::from_der(root).to_owned())
        .collect();
    TlsConfig::builder()
        .root_certs(RootCerts::Specific(roots.into()))
        .unversioned_rustls_crypto_provider(mcomp_net::tls::crypto_provider())
        .build()
}
