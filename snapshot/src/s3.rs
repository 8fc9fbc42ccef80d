//! A minimal client for S3 and compatible object stores. Objects are named `s3://BUCKET/KEY`.
//!
//! - [`ErrorKind::NotFound`] means that the store explicitly said the object doesn't exist, and
//!   [`ErrorKind::UnexpectedEof`] means that a read went past the object's end. Any other error
//!   says nothing about the object.
//! - A listing is either complete or an error. It is limited in bytes, pages and time.
//! - Every reply is validated before use, because status 200 alone doesn't imply success.
//! - Credentials and signatures are sent only in headers, and we don't follow redirects. Error
//!   messages quote nothing from a reply but its status and error code.
//!
//! `store.rs` sends and retries requests, `signature.rs` signs them, `reply.rs` validates the
//! replies, and `upload.rs` uploads objects.
//!
//! Credentials can only come from environment variables (`variables.rs`), and we never create
//! buckets.

mod reply;
mod signature;
mod store;
mod upload;
mod variables;
mod xml;

use std::io::{self, ErrorKind};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_config::STORE_SCHEME;
pub use mcomp_config::is_in_object_store;
use parking_lot::Mutex;
use ureq::http::Method;

pub(crate) use reply::is_outage;
use reply::{ListPage, ObjectPart, StoreError};
pub use signature::has_store_credentials;
pub use store::wait_for_object_store;
pub(crate) use store::{BACKOFF, MAX_OUTAGE_DELAY, Store};
use store::{Call, RetryPolicy};
pub use variables::{unreadable_credentials, use_variables_of_units};

/// Limits for a whole listing, across all its pages. A page holds up to 1,000 names, and each name
/// takes about 400 bytes of XML.
const MAX_LISTING_BYTES: usize = 32 << 20;
const MAX_PAGES: usize = 1000;
const LISTING_TIMEOUT: Duration = Duration::from_secs(300);
/// The minimum size of a read request; we keep the surplus for subsequent reads. Transferring this
/// much takes about as long as the request's latency.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// The path of a snapshot file or folder. An `s3://` path names only a bucket and a key, so it also
/// carries its object store: the endpoint, the region and the credentials.
///
/// Everything that is opened through this path keeps using that store. Work that outlives a
/// configuration reload therefore can't send its requests to the store of the new configuration.
#[derive(Clone, Debug)]
pub struct SnapshotPath {
    path: PathBuf,
    /// `None` for a path in the file system.
    store: Option<Arc<Store>>,
}

impl SnapshotPath {
    /// Creates a snapshot path. An `s3://` path uses the object store endpoint and region in
    /// `config`.
    pub fn new(config: &Config, path: impl Into<PathBuf>) -> SnapshotPath {
        let path = path.into();
        let snapshot = config.snapshot();
        let store = is_in_object_store(&path)
            .then(|| Store::new(snapshot.s3_endpoint.clone(), snapshot.s3_region.clone()));
        SnapshotPath { path, store }
    }

    /// Returns the location of `snapshot.backup`, if one is configured.
    pub fn of_backup(config: &Config) -> Option<SnapshotPath> {
        let backup = config.snapshot().backup.as_ref()?;
        Some(SnapshotPath::new(config, backup))
    }

    /// Returns the path of the file `name` in this folder.
    #[must_use]
    pub fn join(&self, name: &str) -> SnapshotPath {
        self.in_same_store(self.path.join(name))
    }

    /// Returns another path in the same object store or file system.
    pub(crate) fn in_same_store(&self, path: PathBuf) -> SnapshotPath {
        SnapshotPath {
            path,
            store: self.store.clone(),
        }
    }

    pub(crate) fn store(&self) -> Option<&Arc<Store>> {
        self.store.as_ref()
    }
}

/// Converts a plain path, for callers that have no mcomp.cfg. An `s3://` path then refers to the
/// object store that the `AWS_*` environment variables describe. Beware that converting a
/// `SnapshotPath` to a `Path` and back loses its configured store. Pass the `SnapshotPath` itself
/// instead, or use [`SnapshotPath::join`].
impl<P: AsRef<Path>> From<P> for SnapshotPath {
    fn from(path: P) -> SnapshotPath {
        let path = path.as_ref().to_owned();
        let store = is_in_object_store(&path).then(|| Store::new(None, None));
        SnapshotPath { path, store }
    }
}

impl Deref for SnapshotPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

/// The bucket and key of an object, or of a key prefix that we treat as a folder.
#[derive(Debug)]
pub(crate) struct Location {
    store: Arc<Store>,
    bucket: String,
    key: String,
}

impl Location {
    /// Parses `s3://BUCKET/KEY`, without contacting the store.
    pub(crate) fn of(path: &SnapshotPath) -> io::Result<Location> {
        let store = path.store().ok_or(ErrorKind::InvalidFilename)?;
        let rest = path
            .to_str()
            .and_then(|path| path.strip_prefix(STORE_SCHEME))
            .ok_or(ErrorKind::InvalidFilename)?;
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        if !mcomp_config::is_bucket_name(bucket) {
            return Err(io::Error::other(
                "the name of a bucket has only letters, digits, dots, dashes and underscores",
            ));
        }
        Ok(Location {
            store: Arc::clone(store),
            bucket: bucket.to_owned(),
            key: key.trim_end_matches('/').to_owned(),
        })
    }

    /// Returns the sorted names of all objects directly below this prefix.
    pub(crate) fn list(&self) -> io::Result<Vec<String>> {
        let prefix = if self.key.is_empty() {
            String::new()
        } else {
            format!("{}/", self.key)
        };
        let mut names = Vec::new();
        let mut token = None;
        let mut bytes = 0;
        let began = Instant::now();
        for _ in 0..MAX_PAGES {
            let page = self.list_page(&prefix, token.as_deref())?;
            bytes += page.bytes;
            if bytes > MAX_LISTING_BYTES || began.elapsed() > LISTING_TIMEOUT {
                break;
            }
            let below = page.keys.iter().filter_map(|key| key.strip_prefix(&prefix));
            names.extend(below.filter(|name| !name.contains('/')).map(str::to_owned));
            token = page.next_token;
            if token.is_none() {
                names.sort_unstable();
                names.dedup();
                return Ok(names);
            }
        }
        Err(io::Error::other(format!(
            "the listing exceeds {} MiB, {MAX_PAGES} pages or {LISTING_TIMEOUT:?}: use a prefix \
             for snapshots only",
            MAX_LISTING_BYTES >> 20
        )))
    }

    fn list_page(&self, prefix: &str, token: Option<&str>) -> io::Result<ListPage> {
        let mut query = vec![("list-type", "2"), ("delimiter", "/"), ("prefix", prefix)];
        query.extend(token.map(|token| ("continuation-token", token)));
        let call = Call {
            key: "",
            query: &query,
            ..self.call(Method::GET)
        };
        Ok(self.store.send(&call, RetryPolicy::FailFast, |reply| {
            ListPage::parse(&reply, token)
        })?)
    }

    /// Deletes the object. In a versioned bucket, such as one with Object Lock, this only hides it.
    pub(crate) fn remove(&self) -> io::Result<()> {
        Ok(self.store.send(
            &self.call(Method::DELETE),
            RetryPolicy::FailFast,
            |_| Ok(()),
        )?)
    }

    /// Opens the object for reading, and returns it along with its size.
    pub(crate) fn open(self) -> io::Result<(Object, u64)> {
        let first = self.get(0, READ_AHEAD_BYTES, None)?;
        let size = first.object_bytes;
        Ok((
            Object {
                location: self,
                size,
                ahead: Mutex::new((0, first.bytes)),
            },
            size,
        ))
    }

    /// Reads `len` bytes at `offset`, or fewer at the end of the object. If the object is already
    /// open, `size` is its known size, and we retry for longer because a transfer is under way.
    fn get(&self, offset: u64, len: usize, size: Option<u64>) -> Result<ObjectPart, StoreError> {
        let range = offset..offset.saturating_add(len as u64);
        let call = Call {
            range: Some(range.clone()),
            ..self.call(Method::GET)
        };
        let policy = if size.is_some() {
            RetryPolicy::Transfer
        } else {
            RetryPolicy::FailFast
        };
        self.store.send(&call, policy, |reply| {
            ObjectPart::parse(reply, &range, size)
        })
    }

    /// Builds a request for this object with no query parameters, range or body.
    fn call(&self, method: Method) -> Call<'_> {
        Call {
            method,
            bucket: &self.bucket,
            key: &self.key,
            query: &[],
            range: None,
            body: Arc::default(),
        }
    }
}

/// An object that is open for reading.
#[derive(Debug)]
pub(crate) struct Object {
    location: Location,
    size: u64,
    /// The read-ahead buffer: the offset and bytes fetched by the last small read. The lock is
    /// never held during a request.
    ahead: Mutex<(u64, Vec<u8>)>,
}

impl Object {
    /// Fills the whole buffer with the object's bytes starting at `offset`.
    pub(crate) fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let len = buffer.len();
        if offset.saturating_add(len as u64) > self.size {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if len == 0 || self.read_buffered(buffer, offset) {
            return Ok(());
        }
        let part = self
            .location
            .get(offset, len.max(READ_AHEAD_BYTES), Some(self.size))?;
        buffer.copy_from_slice(&part.bytes[..len]);
        if len < READ_AHEAD_BYTES {
            *self.ahead.lock() = (offset, part.bytes);
        }
        Ok(())
    }

    /// Fills `buffer` from the read-ahead bytes. Returns false if they do not cover the range.
    fn read_buffered(&self, buffer: &mut [u8], offset: u64) -> bool {
        let (start, bytes) = &*self.ahead.lock();
        let Some(skip) = offset.checked_sub(*start) else {
            return false;
        };
        let rest = bytes.get(skip as usize..).unwrap_or_default();
        let Some(wanted) = rest.get(..buffer.len()) else {
            return false;
        };
        buffer.copy_from_slice(wanted);
        true
    }
}
