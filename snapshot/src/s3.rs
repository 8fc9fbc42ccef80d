//! Objects in S3 and compatible stores, named `s3://BUCKET/KEY`.
//!
//! The store and the credentials come from the variables that other tools use too: `$AWS_ENDPOINT_URL`, `$AWS_REGION`,
//! `$AWS_ACCESS_KEY_ID`, `$AWS_SECRET_ACCESS_KEY` and `$AWS_SESSION_TOKEN`. Each request has a time limit and a limit on
//! the size of its reply, and is repeated after an error of the network or the store. Errors contain no signature.
//!
//! Leaves out: other sources of credentials, and creating buckets.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use ureq::Agent;
use ureq::http::{Request, Response, StatusCode};

const SCHEME: &str = "s3://";
/// Validity of a signature. It allows for a clock that is a little behind.
const SIGNED_FOR: Duration = Duration::from_secs(900);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a store that neither reads nor replies.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Delays before the repetitions of a request.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];
/// Limit for a reply: a page of a listing, or a chunk or table of a snapshot.
const MAX_REPLY_BYTES: u64 = 16 << 20;
/// Limit for the pages of a listing. Each has up to 1,000 names.
const MAX_PAGES: usize = 1000;
/// Smallest read. The rest serves the next reads, because a request takes as long as this many bytes.
const READ_AHEAD_BYTES: usize = 64 << 10;
/// Size of the parts of an upload, unless there would be too many.
const PART_BYTES: u64 = 8 << 20;
const MAX_PARTS: u64 = 10_000;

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

/// Trusts the authorities of this machine, or those of `$SSL_CERT_FILE`.
#[cfg(feature = "tls")]
fn tls_config() -> ureq::tls::TlsConfig {
    use ureq::tls::{Certificate, RootCerts, TlsConfig};
    let roots = rustls_native_certs::load_native_certs().certs;
    let roots: Vec<_> = roots.iter().map(|root| Certificate::from_der(root).to_owned()).collect();
    TlsConfig::builder()
        .root_certs(RootCerts::Specific(roots.into()))
        .unversioned_rustls_crypto_provider(mcomp_net::tls::crypto_provider())
        .build()
}

/// Whether a path names a place in an object store.
pub fn is_in_object_store(path: &Path) -> bool {
    path.to_str().is_some_and(|path| path.starts_with(SCHEME))
}

/// Place of an object, or the common prefix of several.
#[derive(Debug)]
pub(crate) struct Location {
    bucket: Bucket,
    credentials: Option<Credentials>,
    key: String,
}

impl Location {
    /// Parses `s3://BUCKET/KEY`. Sends no request.
    pub(crate) fn of(path: &Path) -> io::Result<Location> {
        let rest = path.to_str().and_then(|path| path.strip_prefix(SCHEME)).ok_or(ErrorKind::InvalidFilename)?;
        let (name, key) = rest.split_once('/').unwrap_or((rest, ""));
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let region = variable("AWS_REGION").unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint = variable("AWS_ENDPOINT_URL").unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let bucket =
            endpoint.parse().ok().and_then(|url| Bucket::new(url, UrlStyle::Path, name.to_owned(), region).ok());
        let bucket = bucket.ok_or_else(|| {
            io::Error::other(format!("{endpoint}/{name} is no URL of a bucket: set $AWS_ENDPOINT_URL to https://HOST"))
        })?;
        Ok(Location { bucket, credentials: Credentials::from_env(), key: key.trim_end_matches('/').to_owned() })
    }

    /// Sorted names of the objects directly below this prefix.
    pub(crate) fn list(&self) -> io::Result<Vec<String>> {
        let prefix = if self.key.is_empty() { String::new() } else { format!("{}/", self.key) };
        let mut action = self.bucket.list_objects_v2(self.credentials.as_ref());
        action.with_prefix(&prefix);
        action.with_delimiter("/");
        // Stores disagree about encoded names, and those of snapshots need no encoding.
        action.query_mut().remove("encoding-type");
        let mut names = Vec::new();
        for _ in 0..MAX_PAGES {
            let page = ListObjectsV2::parse_response(&text(&send(&action, None, &[])?)).map_err(io::Error::other)?;
            let below = page.contents.iter().filter_map(|object| object.key.strip_prefix(&prefix));
            names.extend(below.filter(|name| !name.contains('/')).map(str::to_owned));
            let Some(token) = page.next_continuation_token else {
                names.sort_unstable();
                return Ok(names);
            };
            action.query_mut().remove("continuation-token");
            action.with_continuation_token(token);
        }
        Err(io::Error::other(format!("the listing has more than {MAX_PAGES} pages: use a prefix for snapshots only")))
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        send(&self.bucket.delete_object(self.credentials.as_ref(), &self.key), None, &[]).map(drop)
    }

    /// Opens the object for reading, and returns its size too.
    pub(crate) fn open(self) -> io::Result<(Object, u64)> {
        let reply = self.get(0, READ_AHEAD_BYTES)?;
        let size = match reply.status() {
            StatusCode::RANGE_NOT_SATISFIABLE => return Ok((Object { location: self, ahead: Mutex::default() }, 0)),
            StatusCode::PARTIAL_CONTENT => {
                let size = header(&reply, "content-range")?.rsplit('/').next().unwrap_or_default();
                size.parse().map_err(io::Error::other)?
            }
            _ => reply.body().len() as u64,
        };
        Ok((Object { location: self, ahead: Mutex::new((0, reply.into_body())) }, size))
    }

    fn get(&self, offset: u64, len: usize) -> io::Result<Response<Vec<u8>>> {
        let range = format!("bytes={offset}-{}", offset.saturating_add(len as u64 - 1));
        send(&self.bucket.get_object(self.credentials.as_ref(), &self.key), Some(&range), &[])
    }

    /// Stores `size` bytes, which `read_at` provides. The object appears as a whole or not at all.
    pub(crate) fn put(&self, size: u64, mut read_at: impl FnMut(&mut [u8], u64) -> io::Result<()>) -> io::Result<()> {
        let (bucket, credentials, key) = (&self.bucket, self.credentials.as_ref(), &self.key);
        let part_bytes = PART_BYTES.max(size.div_ceil(MAX_PARTS));
        let mut part = vec![0; size.min(part_bytes) as usize];
        if size <= part_bytes {
            read_at(&mut part, 0)?;
            return send(&bucket.put_object(credentials, key), None, &part).map(drop);
        }
        let upload = send(&bucket.create_multipart_upload(credentials, key), None, &[])?;
        let upload = CreateMultipartUpload::parse_response(&text(&upload)).map_err(io::Error::other)?;
        let id = upload.upload_id();
        let put_part = |(number, offset): (u16, u64)| {
            part.truncate((size - offset) as usize);
            read_at(&mut part, offset)?;
            let reply = send(&bucket.upload_part(credentials, key, number, id), None, &part)?;
            header(&reply, "etag").map(str::to_owned)
        };
        let tags: io::Result<Vec<String>> = (1..).zip((0..size).step_by(part_bytes as usize)).map(put_part).collect();
        let completed = tags.and_then(|tags| {
            let action = bucket.complete_multipart_upload(credentials, key, id, tags.iter().map(String::as_str));
            let reply = send(&action, None, action.clone().body().as_bytes())?;
            // The store sends the status of this request before it knows the result.
            if error_code(&reply).is_some() { Err(rejection(&reply)) } else { Ok(()) }
        });
        completed.inspect_err(|_| drop(send(&bucket.abort_multipart_upload(credentials, key, id), None, &[])))
    }
}

/// An object that is open for reading.
#[derive(Debug)]
pub(crate) struct Object {
    location: Location,
    /// Offset and bytes of the last small read. Taken alone, for a copy.
    ahead: Mutex<(u64, Vec<u8>)>,
}

impl Object {
    /// Fills the whole buffer with the bytes from `offset` on.
    pub(crate) fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let len = buffer.len();
        let mut copy_from = |(start, bytes): &(u64, Vec<u8>)| {
            buffer.copy_from_slice(bytes.get(offset.checked_sub(*start)? as usize..)?.get(..len)?);
            Some(())
        };
        if len == 0 || copy_from(&self.ahead.lock()).is_some() {
            return Ok(());
        }
        let reply = self.location.get(offset, len.max(READ_AHEAD_BYTES))?;
        let read = match reply.status() {
            StatusCode::RANGE_NOT_SATISFIABLE => (offset, Vec::new()),
            StatusCode::PARTIAL_CONTENT => (offset, reply.into_body()),
            _ => (0, reply.into_body()),
        };
        copy_from(&read).ok_or(ErrorKind::UnexpectedEof)?;
        if len < READ_AHEAD_BYTES {
            *self.ahead.lock() = read;
        }
        Ok(())
    }
}

/// Sends a request. A range behind the end of an object is no error.
fn send<'a, A: S3Action<'a>>(action: &A, range: Option<&str>, body: &[u8]) -> io::Result<Response<Vec<u8>>> {
    let url = action.sign(SIGNED_FOR);
    let attempt = || -> Result<Response<Vec<u8>>, ureq::Error> {
        let request = Request::builder().method(A::METHOD.to_str()).uri(url.as_str());
        let request = range.into_iter().fold(request, |request, range| request.header("range", range));
        let reply = match A::METHOD.to_str() {
            "PUT" | "POST" => AGENT.run(request.body(body)?),
            _ => AGENT.run(request.body(())?),
        };
        let (head, mut body) = reply?.into_parts();
        Ok(Response::from_parts(head, body.with_config().limit(MAX_REPLY_BYTES).read_to_vec()?))
    };
    let mut delays = RETRY_DELAYS.into_iter();
    loop {
        let error = match attempt() {
            Ok(reply) => match reply.status().as_u16() {
                200..300 | 416 => return Ok(reply),
                408 | 429 | 500.. => rejection(&reply),
                _ => return Err(rejection(&reply)),
            },
            Err(error) => io::Error::other(format!("no reply from {}: {error}", url.origin().ascii_serialization())),
        };
        std::thread::sleep(delays.next().ok_or(error)?);
    }
}

fn rejection(reply: &Response<Vec<u8>>) -> io::Error {
    let (status, code) = (reply.status().as_u16(), error_code(reply).unwrap_or_default());
    let (kind, advice) = match (status, code.as_str()) {
        (_, "NoSuchKey") => (ErrorKind::NotFound, ""),
        (_, "NoSuchBucket") => (ErrorKind::Other, ": create the bucket"),
        (401 | 403, _) => (ErrorKind::PermissionDenied, ": check $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY"),
        (300..500, _) => (ErrorKind::Other, ": check $AWS_REGION and $AWS_ENDPOINT_URL"),
        _ => (ErrorKind::Other, ""),
    };
    io::Error::new(kind, format!("the object store replied {status} {code}{advice}"))
}

/// The word for the error in a reply. The rest of the reply may repeat the signature.
fn error_code(reply: &Response<Vec<u8>>) -> Option<String> {
    Some(text(reply).split_once("<Code>")?.1.chars().take_while(char::is_ascii_alphanumeric).take(64).collect())
}

fn text(reply: &Response<Vec<u8>>) -> String {
    String::from_utf8_lossy(reply.body()).into_owned()
}

fn header<'a>(reply: &'a Response<Vec<u8>>, name: &str) -> io::Result<&'a str> {
    let value = reply.headers().get(name).and_then(|value| value.to_str().ok());
    value.ok_or_else(|| io::Error::other(format!("the reply of the object store lacks the header {name}")))
}
