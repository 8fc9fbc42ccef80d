//! Uploads of objects, in one request or in parts. Each request has checksums that the store
//! checks.
//!
//! A success is only the word of the store, so the caller reads the object back. ETags cannot
//! replace that: with encryption by the store they are no hashes of the contents.

use std::io;
use std::sync::Arc;

use ureq::http::Method;

use super::reply::{Cause, MAX_TOKEN_BYTES, Reply, StoreError, header};
use super::store::{Call, RetryPolicy};
use super::{Location, xml};

/// Size of the parts of an upload, unless there would be too many.
const PART_BYTES: u64 = 8 << 20;
const MAX_PARTS: u64 = 10_000;

impl Location {
    /// Stores `size` bytes, which `read_at` provides. The object appears as a whole or not at all.
    ///
    /// `on_upload` gets the id of an upload in parts. After a failure, the parts use space until
    /// [`Location::abort`].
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

    /// Removes the parts of an unfinished upload.
    pub(crate) fn abort(&self, id: &str) -> io::Result<()> {
        let call = Call {
            query: &[("uploadId", id)],
            ..self.call(Method::DELETE)
        };
        Ok(self.store.send(&call, RetryPolicy::FailFast, |_| Ok(()))?)
    }

    fn begin_upload(&self) -> Result<String, StoreError> {
        let is_id = |id: &String| {
            (1..=MAX_TOKEN_BYTES).contains(&id.len()) && !id.contains(char::is_control)
        };
        let call = Call {
            query: &[("uploads", "")],
            ..self.call(Method::POST)
        };
        self.store.send(&call, RetryPolicy::Transfer, |reply| {
            let id =
                xml::field(reply.body(), "InitiateMultipartUploadResult", "UploadId").filter(is_id);
            id.ok_or_else(|| StoreError::invalid_reply("it has no id for the upload"))
        })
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
            // An earlier attempt may have completed the upload, and lost its reply. The caller's
            // read decides.
            Err(error) if error.cause == Cause::Missing => Ok(()),
            completed => completed,
        }
    }
}

fn etag(reply: &Reply) -> Result<String, StoreError> {
    let tag = header(reply, "etag").filter(|tag| tag.len() <= MAX_TOKEN_BYTES);
    tag.map(str::to_owned)
        .ok_or_else(|| StoreError::invalid_reply("it does not confirm the upload with an ETag"))
}
