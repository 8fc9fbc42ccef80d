//! Uploads objects, either in a single request or as a multipart upload. Every request carries
//! checksums for the store to verify.
//!
//! A successful upload is still only the store's claim, so the caller reads the object back.
//! Comparing ETags wouldn't do, because with server-side encryption they aren't hashes of the
//! contents.

use std::io;
use std::sync::Arc;

use ureq::http::Method;

use super::reply::{Cause, StoreError, etag, upload_id};
use super::store::{Call, RetryPolicy};
use super::{Location, xml};

/// The part size for multipart uploads. We use larger parts if there would otherwise be more than
/// `MAX_PARTS`.
const PART_BYTES: u64 = 8 << 20;
const MAX_PARTS: u64 = 10_000;

impl Location {
    /// Uploads an object of `size` bytes, fetching its contents from `read_at`. The object appears
    /// atomically.
    ///
    /// If a multipart upload is needed, `on_upload` receives its ID. After a failure, the uploaded
    /// parts take up space until the caller passes that ID to [`Location::abort`].
    pub(crate) fn put(
        &self,
        size: u64,
        read_at: impl Fn(&mut [u8], u64) -> io::Result<()>,
        on_upload: impl FnOnce(&str),
    ) -> io::Result<()> {
        let part_bytes = PART_BYTES.max(size.div_ceil(MAX_PARTS));
        let put_part = |offset: u64, query: &[(&str, &str)]| -> io::Result<String> {
            let mut part = vec![0; part_bytes.min(size - offset) as usize];
            read_at(&mut part, offset)?;
            let call = Call {
                query,
                body: Arc::new(part),
                ..self.call(Method::PUT)
            };
            Ok(self
                .store
                .send(&call, RetryPolicy::Transfer, |reply| etag(&reply))?)
        };
        if size <= part_bytes {
            return put_part(0, &[]).map(drop);
        }
        let id = self.begin_upload()?;
        on_upload(&id);
        let mut parts = String::new();
        for (number, offset) in (1u64..).zip((0..size).step_by(part_bytes as usize)) {
            let tag = put_part(
                offset,
                &[("partNumber", &number.to_string()), ("uploadId", &id)],
            )?;
            parts += &format!(
                "<Part><ETag>{}</ETag><PartNumber>{number}</PartNumber></Part>",
                xml::escape(&tag)
            );
        }
        Ok(self.complete_upload(&id, &parts)?)
    }

    /// Aborts an unfinished multipart upload, which deletes its parts.
    pub(crate) fn abort(&self, id: &str) -> io::Result<()> {
        let call = Call {
            query: &[("uploadId", id)],
            ..self.call(Method::DELETE)
        };
        Ok(self.store.send(&call, RetryPolicy::FailFast, |_| Ok(()))?)
    }

    fn begin_upload(&self) -> Result<String, StoreError> {
        let call = Call {
            query: &[("uploads", "")],
            ..self.call(Method::POST)
        };
        self.store
            .send(&call, RetryPolicy::Transfer, |reply| upload_id(&reply))
    }

    fn complete_upload(&self, id: &str, parts: &str) -> Result<(), StoreError> {
        let body = Arc::new(
            format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into_bytes(),
        );
        let call = Call {
            query: &[("uploadId", id)],
            body,
            ..self.call(Method::POST)
        };
        let completed = self.store.send(&call, RetryPolicy::Transfer, |reply| {
            match xml::visit(reply.body(), |_, _| ()) {
                Some("CompleteMultipartUploadResult") => Ok(()),
                _ => Err(StoreError::invalid_reply(
                    "the end of the upload has no result",
                )),
            }
        });
        match completed {
            // An earlier attempt may have completed the upload even though its reply was lost. The
            // caller will find out when it reads the object back.
            Err(error) if error.cause == Cause::Missing => Ok(()),
            completed => completed,
        }
    }
}
