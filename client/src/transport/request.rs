//! Requests before they get an id, and the destinations of their replies.

use std::borrow::Cow;

use mcomp_pager::mapped_address;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{HEADER_LEN, Kind, Request, limits};

use crate::Error;
use crate::transport::scattered::is_scattered;
use crate::transport::staging;

/// Larger bodies are sent from where they are. Copying a smaller one costs less than a second
/// buffer in the system call.
pub(crate) const MAX_COPIED: usize = 4 << 10;
/// Larger replies are received in two parts, the body straight into its buffer. Smaller ones are
/// copied there.
const MAX_COPIED_REPLY: usize = 8 << 10;

/// Whether bytes are copied before they are sent.
///
/// Mapped bytes always are. A system call may fail for their pages, and they may change after their
/// checksum.
pub(crate) fn is_copied(bytes: &[u8]) -> bool {
    bytes.len() <= MAX_COPIED || mapped_address(bytes.as_ptr()).is_some()
}

/// A request that can be sent repeatedly.
#[derive(Debug)]
pub(crate) struct OutgoingRequest<'a> {
    /// Number by which the caller recognises the reply.
    pub(crate) tag: u64,
    /// Kind on the wire.
    pub(crate) kind: Kind,
    /// Whether the request may change memory.
    pub(crate) modifies: bool,
    /// Id for replicas, set before the first attempt.
    pub(crate) retry_id: Option<RetryId>,
    /// Whether a replica may have executed the request under `retry_id`.
    pub(crate) is_repeated: bool,
    /// Whether a replica may let the request wait: see [`crate::transport::scattered`].
    pub(crate) is_scattered: bool,
    reply_len: usize,
    body: RequestBody<'a>,
}

#[derive(Debug)]
enum RequestBody<'a> {
    Request(Request<'a>),
    Bytes(Cow<'a, [u8]>),
    Parts(BodyParts<'a>),
}

/// A body of copied bytes, with borrowed slices between them.
#[derive(Debug)]
pub(crate) struct BodyParts<'a> {
    /// Copied bytes.
    pub(crate) copied: Vec<u8>,
    /// Borrowed slices, each with the number of copied bytes before it.
    pub(crate) borrowed: Vec<(usize, &'a [u8])>,
}

impl BodyParts<'_> {
    /// All parts in the order of the body.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let ends = self
            .borrowed
            .iter()
            .map(|(end, _)| *end)
            .chain([self.copied.len()]);
        let starts = [0]
            .into_iter()
            .chain(self.borrowed.iter().map(|(end, _)| *end));
        let borrowed = self
            .borrowed
            .iter()
            .map(|(_, bytes)| *bytes)
            .chain([&[][..]]);
        starts
            .zip(ends)
            .zip(borrowed)
            .flat_map(|((start, end), borrowed)| [&self.copied[start..end], borrowed])
    }
}

impl<'a> OutgoingRequest<'a> {
    /// A request of a fixed shape.
    pub(crate) fn new(tag: u64, request: Request<'a>) -> OutgoingRequest<'a> {
        let reply_len = request.reply_len() as usize;
        let kind = request.kind();
        let modifies = request.modifies();
        let body = RequestBody::Request(request);
        OutgoingRequest::with_body(tag, kind, body, reply_len, modifies)
    }

    /// A request with an encoded body. The reply to a batch may exceed `reply_len` if items are
    /// rejected.
    pub(crate) fn from_bytes(
        tag: u64,
        kind: Kind,
        body: impl Into<Cow<'a, [u8]>>,
        reply_len: usize,
        modifies: bool,
    ) -> OutgoingRequest<'a> {
        let body = body.into();
        debug_assert!(
            body.len() <= limits::MAX_BODY,
            "body of {} bytes",
            body.len()
        );
        OutgoingRequest::with_body(tag, kind, RequestBody::Bytes(body), reply_len, modifies)
    }

    /// Like [`OutgoingRequest::from_bytes`], with a body of which some parts are borrowed.
    pub(crate) fn from_parts(
        tag: u64,
        kind: Kind,
        parts: BodyParts<'a>,
        reply_len: usize,
        modifies: bool,
    ) -> OutgoingRequest<'a> {
        if parts.borrowed.is_empty() {
            return OutgoingRequest::from_bytes(tag, kind, parts.copied, reply_len, modifies);
        }
        OutgoingRequest::with_body(tag, kind, RequestBody::Parts(parts), reply_len, modifies)
    }

    fn with_body(
        tag: u64,
        kind: Kind,
        body: RequestBody<'a>,
        reply_len: usize,
        modifies: bool,
    ) -> OutgoingRequest<'a> {
        OutgoingRequest {
            tag,
            kind,
            modifies,
            retry_id: None,
            is_repeated: false,
            is_scattered: false,
            reply_len,
            body,
        }
    }

    /// Notes the number of ranges or items in the body.
    pub(crate) fn with_ranges(self, ranges: usize) -> OutgoingRequest<'a> {
        OutgoingRequest {
            is_scattered: is_scattered(ranges),
            ..self
        }
    }

    /// Bytes of the request frame and of the reply frame.
    pub(crate) fn frame_lens(&self) -> (usize, usize) {
        let body = match &self.body {
            RequestBody::Bytes(bytes) => bytes.len(),
            RequestBody::Parts(parts) => parts.iter().map(<[u8]>::len).sum(),
            RequestBody::Request(request) => request.body_len(),
        };
        (HEADER_LEN + body, HEADER_LEN + self.reply_len)
    }

    /// Whether the session's progress record lets a later server continue the request.
    pub(crate) fn is_resumable(&self) -> bool {
        self.kind == Kind::Accumulate
    }

    /// Bytes of the reply's body; of a batch, if no item is rejected.
    pub(crate) fn reply_len(&self) -> usize {
        self.reply_len
    }

    /// Whether the reply's body may have this length.
    pub(crate) fn accepts_reply_len(&self, len: usize) -> bool {
        self.kind == Kind::Batch || len == self.reply_len
    }

    /// The body as a prefix and a large slice that need not be copied; `None` for other bodies.
    pub(crate) fn large_body(&self) -> Option<(AddressPrefix, &[u8])> {
        let (prefix, bytes) = match &self.body {
            RequestBody::Request(
                Request::Write { addr, data } | Request::Compare { addr, data },
            ) => (AddressPrefix(Some(addr.to_le_bytes())), *data),
            RequestBody::Bytes(bytes) => (AddressPrefix(None), &**bytes),
            RequestBody::Request(_) | RequestBody::Parts(_) => return None,
        };
        (!is_copied(bytes)).then_some((prefix, bytes))
    }

    /// Address and data of a write that is large enough for the staging buffer.
    pub(crate) fn large_write(&self) -> Option<(u64, &'a [u8])> {
        match self.body {
            RequestBody::Request(Request::Write { addr, data })
                if data.len() >= staging::MIN_WRITE =>
            {
                Some((addr, data))
            }
            _ => None,
        }
    }

    /// The parts of a body that has borrowed ones.
    pub(crate) fn body_parts(&self) -> Option<&BodyParts<'a>> {
        if let RequestBody::Parts(parts) = &self.body {
            Some(parts)
        } else {
            None
        }
    }

    /// Appends the body to `out`.
    pub(crate) fn emit(&self, out: &mut Vec<u8>) {
        match &self.body {
            RequestBody::Request(request) => request.emit(out),
            RequestBody::Bytes(bytes) => out.extend_from_slice(bytes),
            RequestBody::Parts(parts) => {
                for part in parts.iter() {
                    out.extend_from_slice(part);
                }
            }
        }
    }
}

/// Encoded address before a large body, for kinds that have one there.
pub(crate) struct AddressPrefix(Option<[u8; 8]>);

impl AddressPrefix {
    pub(crate) fn bytes(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |addr| addr)
    }
}

/// Destination of the bodies of replies.
///
/// Implemented for closures that take the index of the pipeline, the request's tag, and the body.
pub(crate) trait ReplySink {
    /// Buffer for the body of the reply to request `tag`, if it can be received in place. Such a
    /// body is not delivered.
    fn buffer_for(&mut self, _tag: u64, _len: usize) -> Option<&mut [u8]> {
        None
    }

    /// Takes a body. An error ends the pipeline.
    fn deliver(&mut self, pipeline: usize, tag: u64, body: &[u8]) -> Result<(), Error>;
}

impl<F: FnMut(usize, u64, &[u8]) -> Result<(), Error>> ReplySink for F {
    fn deliver(&mut self, pipeline: usize, tag: u64, body: &[u8]) -> Result<(), Error> {
        self(pipeline, tag, body)
    }
}

/// Buffer of a read. A request's tag is the position of its bytes in the buffer.
pub(crate) struct ReadTarget<'b>(pub(crate) &'b mut [u8]);

impl ReplySink for ReadTarget<'_> {
    fn buffer_for(&mut self, tag: u64, len: usize) -> Option<&mut [u8]> {
        if len <= MAX_COPIED_REPLY {
            return None;
        }
        self.0.get_mut(tag as usize..)?.get_mut(..len)
    }

    fn deliver(&mut self, _: usize, tag: u64, body: &[u8]) -> Result<(), Error> {
        // The length was checked against the request.
        let at = tag as usize;
        self.0[at..at + body.len()].copy_from_slice(body);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_body_has_the_same_bytes_in_parts() {
        let data = vec![7; MAX_COPIED + 1];
        let request = OutgoingRequest::new(
            0,
            Request::Write {
                addr: 0x1234,
                data: &data,
            },
        );
        let mut whole = Vec::new();
        request.emit(&mut whole);
        let (prefix, bytes) = request.large_body().unwrap();
        assert_eq!([prefix.bytes(), bytes].concat(), whole);
        assert_eq!(request.frame_lens(), (HEADER_LEN + whole.len(), HEADER_LEN));
        assert!(
            OutgoingRequest::new(
                0,
                Request::Write {
                    addr: 0,
                    data: &data[..MAX_COPIED]
                }
            )
            .large_body()
            .is_none()
        );
    }
}
