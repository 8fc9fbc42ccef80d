//! Validates replies from an object store, and classifies errors by whether a retry can help.

use std::io::{self, ErrorKind};
use std::ops::Range;

use ureq::http::{Response, StatusCode};

use super::variables::advice_on_denial;
use super::xml;

/// An HTTP response whose body has been read completely.
pub(super) type Reply = Response<Vec<u8>>;

/// Maximum length of a continuation token, upload ID or ETag that we accept from the store and send
/// back to it.
pub(super) const MAX_TOKEN_BYTES: usize = 4096;

/// A failed request to the object store.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct StoreError {
    pub(super) cause: Cause,
    pub(super) text: String,
}

/// The category of a [`StoreError`], which determines how long we retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The store asked us to slow down.
    Throttled,
    /// The store is unreachable or reported an internal error.
    Outage,
    /// The request or the reply was corrupted in transit.
    Garbled,
    /// The store has no such object or upload.
    Missing,
    /// The credentials do not permit the request.
    Denied,
    /// Any other permanent failure, which a retry wouldn't fix.
    Rejected,
}

/// Whether an error means that the object store is throttling us or is down, so that it will
/// probably recover without intervention.
pub(crate) fn is_outage(error: &io::Error) -> bool {
    let error = error
        .get_ref()
        .and_then(|error| error.downcast_ref::<StoreError>());
    error.is_some_and(|error| matches!(error.cause, Cause::Throttled | Cause::Outage))
}

impl StoreError {
    pub(super) fn invalid_reply(why: &str) -> StoreError {
        StoreError {
            cause: Cause::Garbled,
            text: format!("the object store sent an invalid reply: {why}"),
        }
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> io::Error {
        let kind = match error.cause {
            Cause::Missing => ErrorKind::NotFound,
            Cause::Denied => ErrorKind::PermissionDenied,
            _ => ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

/// Fails if the reply reports an error. We check the body as well as the status, because S3 can
/// send status 200 before it knows the result.
pub(super) fn reject_error(reply: &Reply, has_range: bool) -> Result<(), StoreError> {
    let status = reply.status().as_u16();
    if has_range && matches!(status, 206 | 416) {
        return Ok(());
    }
    let code = xml::field(reply.body(), "Error", "Code");
    if code.is_none() && matches!(status, 200 | 204) {
        return Ok(());
    }
    // Quote only the error code, because the rest of the reply might echo our request's signature.
    let code: String = code
        .unwrap_or_default()
        .chars()
        .take_while(char::is_ascii_alphanumeric)
        .take(64)
        .collect();
    let (cause, advice) = classify(status, &code);
    let advice = match cause {
        Cause::Denied => format!(": {}", advice_on_denial()),
        _ => advice.to_owned(),
    };
    let what = format!("{status} {code}");
    Err(StoreError {
        cause,
        text: format!("the object store replied {}{advice}", what.trim_end()),
    })
}

fn classify(status: u16, code: &str) -> (Cause, &'static str) {
    match (status, code) {
        (404, "NoSuchKey" | "NoSuchUpload") => (Cause::Missing, ""),
        (_, "NoSuchBucket") => (Cause::Rejected, ": create the bucket"),
        (429, _) | (_, "SlowDown" | "Throttling" | "RequestLimitExceeded") => {
            (Cause::Throttled, "")
        }
        (501 | 507, _) => (Cause::Rejected, ""),
        (408 | 500.., _)
        | (_, "RequestTimeout" | "InternalError" | "ServiceUnavailable" | "OperationAborted") => {
            (Cause::Outage, "")
        }
        (200..300, _)
        | (_, "BadDigest" | "InvalidDigest" | "XAmzContentSHA256Mismatch" | "IncompleteBody") => {
            (Cause::Garbled, "")
        }
        (_, "RequestTimeTooSkewed") => (Cause::Rejected, ": set the clock of this machine"),
        (401 | 403, _) | (_, "ExpiredToken" | "InvalidToken") => (Cause::Denied, ""),
        _ => (
            Cause::Rejected,
            ": check snapshot.s3_endpoint and snapshot.s3_region",
        ),
    }
}

/// One page of a listing.
#[derive(Debug)]
pub(super) struct ListPage {
    pub(super) keys: Vec<String>,
    /// The token for requesting the next page, or `None` on the last page.
    pub(super) next_token: Option<String>,
    /// The size of the reply body in bytes.
    pub(super) bytes: usize,
}

impl ListPage {
    /// Parses one page of a listing. `token` is the continuation token that we sent, so that we can
    /// detect a store that makes no progress.
    pub(super) fn parse(reply: &Reply, token: Option<&str>) -> Result<ListPage, StoreError> {
        let mut keys = Vec::new();
        let mut objects = 0;
        let mut next_token = None;
        let mut is_truncated = false;
        let root = xml::visit(reply.body(), |path, text| match path[1..] {
            ["Contents", "Key"] if !text.is_empty() => keys.push(text),
            ["Contents"] => objects += 1,
            ["IsTruncated"] => is_truncated = text.trim() != "false",
            ["NextContinuationToken"] if !text.is_empty() => next_token = Some(text),
            _ => {}
        });
        if root != Some("ListBucketResult") || keys.len() != objects {
            return Err(StoreError::invalid_reply("it is not a complete listing"));
        }
        let can_continue = match next_token.as_deref() {
            Some(next) => next.len() <= MAX_TOKEN_BYTES && Some(next) != token,
            None => !is_truncated,
        };
        if !can_continue {
            return Err(StoreError::invalid_reply(
                "the listing is truncated, and has no new token for the rest",
            ));
        }
        Ok(ListPage {
            keys,
            next_token,
            bytes: reply.body().len(),
        })
    }
}

/// The result of a range request. It holds fewer bytes than requested only if the range extends
/// past the end of the object.
#[derive(Debug)]
pub(super) struct ObjectPart {
    pub(super) bytes: Vec<u8>,
    pub(super) object_bytes: u64,
}

impl ObjectPart {
    /// Parses the reply to a request for `range`. If an earlier reply told us the object's `size`,
    /// this reply must agree with it.
    pub(super) fn parse(
        reply: Reply,
        range: &Range<u64>,
        size: Option<u64>,
    ) -> Result<ObjectPart, StoreError> {
        let invalid = || StoreError::invalid_reply("it does not have the requested bytes");
        let (start, object_bytes) = match reply.status() {
            // Only an empty object has no byte at offset 0.
            StatusCode::RANGE_NOT_SATISFIABLE if range.start == 0 && size.is_none() => {
                return Ok(ObjectPart {
                    bytes: Vec::new(),
                    object_bytes: 0,
                });
            }
            StatusCode::PARTIAL_CONTENT => content_range(&reply).ok_or_else(invalid)?,
            StatusCode::OK if is_whole_object(&reply) => (0, reply.body().len() as u64),
            _ => return Err(invalid()),
        };
        let mut bytes = reply.into_body();
        let end = range.end.min(object_bytes);
        let is_covered =
            start <= range.start && range.start <= end && end - start <= bytes.len() as u64;
        if !is_covered || size.is_some_and(|size| size != object_bytes) {
            return Err(invalid());
        }
        bytes.truncate((end - start) as usize);
        bytes.drain(..(range.start - start) as usize);
        Ok(ObjectPart {
            bytes,
            object_bytes,
        })
    }
}

/// Parses the reply that begins a multipart upload.
pub(super) fn upload_id(reply: &Reply) -> Result<String, StoreError> {
    let is_id =
        |id: &String| (1..=MAX_TOKEN_BYTES).contains(&id.len()) && !id.contains(char::is_control);
    let id = xml::field(reply.body(), "InitiateMultipartUploadResult", "UploadId").filter(is_id);
    id.ok_or_else(|| StoreError::invalid_reply("it has no id for the upload"))
}

/// Parses the reply to the upload of an object or a part.
pub(super) fn etag(reply: &Reply) -> Result<String, StoreError> {
    let tag = header(reply, "etag").filter(|tag| tag.len() <= MAX_TOKEN_BYTES);
    tag.map(str::to_owned)
        .ok_or_else(|| StoreError::invalid_reply("it does not confirm the upload with an ETag"))
}

fn header<'a>(reply: &'a Reply, name: &str) -> Option<&'a str> {
    reply.headers().get(name)?.to_str().ok()
}

/// Parses the `Content-Range` header into the body's offset within the object and the object's
/// total size.
fn content_range(reply: &Reply) -> Option<(u64, u64)> {
    let (range, size) = header(reply, "content-range")?
        .strip_prefix("bytes ")?
        .split_once('/')?;
    Some((range.split_once('-')?.0.parse().ok()?, size.parse().ok()?))
}

/// Whether a reply that ignored our `Range` header plausibly contains the whole object. We must not
/// mistake a proxy's HTML page or a truncated body for the object, or we would conclude that the
/// snapshot is damaged.
fn is_whole_object(reply: &Reply) -> bool {
    let is_text = matches!(reply.body().trim_ascii_start().first(), None | Some(b'<'));
    header(reply, "content-length").is_some() && (!is_text || header(reply, "etag").is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(status: u16, headers: &[(&str, &str)], body: &str) -> Reply {
        let head = Response::builder().status(status);
        headers
            .iter()
            .fold(head, |head, (name, value)| head.header(*name, *value))
            .body(body.into())
            .unwrap()
    }

    #[test]
    fn only_no_such_key_is_a_missing_object() {
        let cause = |status, code: &str| {
            let body = format!(
                "<Error><Code>{code}</Code><SignatureProvided>secret</SignatureProvided></Error>"
            );
            let error = reject_error(
                &reply(status, &[], if code.is_empty() { "" } else { &body }),
                true,
            )
            .unwrap_err();
            assert!(!error.text.contains("secret"), "{error}");
            error.cause
        };
        assert_eq!(cause(404, "NoSuchKey"), Cause::Missing);
        assert_eq!(
            [cause(404, "NoSuchBucket"), cause(404, ""), cause(307, "")],
            [Cause::Rejected; 3]
        );
        assert_eq!(
            [
                cause(200, "InternalError"),
                cause(502, ""),
                cause(400, "RequestTimeout")
            ],
            [Cause::Outage; 3]
        );
        assert_eq!(
            [
                cause(200, "NoSuchKey"),
                cause(400, "BadDigest"),
                cause(202, "")
            ],
            [Cause::Garbled; 3]
        );
        assert_eq!(
            [cause(503, "SlowDown"), cause(429, "")],
            [Cause::Throttled; 2]
        );
    }

    #[test]
    fn an_incomplete_listing_is_an_error() {
        let parse = |body: &str| ListPage::parse(&reply(200, &[], body), Some("old"));
        let page = |inner: &str| {
            format!("<ListBucketResult><Contents><Key>a</Key></Contents>{inner}</ListBucketResult>")
        };
        let token = |token: &str| {
            format!(
                "<IsTruncated>true</IsTruncated><NextContinuationToken>{token}</\
                 NextContinuationToken>"
            )
        };
        let first = parse(&page(&token("new"))).unwrap();
        assert_eq!(
            (first.keys, first.next_token),
            (vec!["a".to_owned()], Some("new".to_owned()))
        );
        let whole = page("");
        assert_eq!(parse(&whole).unwrap().next_token, None);
        for cut in 0..whole.len() {
            assert!(parse(&whole[..cut]).is_err(), "{cut}");
        }
        for bad in [
            page(&token("")),
            page(&token("old")),
            page("<Contents/>"),
            "<html></html>".to_owned(),
        ] {
            assert!(parse(&bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_read_has_the_requested_bytes_or_fails() {
        let read = |reply| {
            ObjectPart::parse(reply, &(2..5), Some(6))
                .map(|part| part.bytes)
                .ok()
        };
        let partial = |range, body| reply(206, &[("content-range", range)], body);
        assert_eq!(read(partial("bytes 2-4/6", "cde")), Some(b"cde".to_vec()));
        assert_eq!(
            read(reply(200, &[("content-length", "6")], "abcdef")),
            Some(b"cde".to_vec())
        );
        for bad in [
            partial("bytes 2-4/6", "cd"),
            partial("bytes 3-5/6", "def"),
            partial("bytes 2-4/7", "cde"),
            reply(206, &[], "cde"),
            reply(416, &[], ""),
            reply(200, &[], "abcdef"),
            reply(200, &[("content-length", "6")], "<html>"),
        ] {
            assert_eq!(read(bad), None);
        }
    }
}
