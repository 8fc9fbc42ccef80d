//! Requests that are ready to be sent but have no request ID yet, and the sinks that receive their
//! replies.

use std::borrow::Cow;

use mcomp_pager::mapped_address;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{HEADER_LEN, Kind, Request, limits};

use crate::Error;
use crate::transport::scattered::is_scattered;
use crate::transport::staging;

/// Request data up to this many bytes is copied into the send buffer, which is cheaper than an
/// extra entry in a vectored write. Larger data is sent directly from the caller's memory.
pub(crate) const MAX_COPIED: usize = 4 << 10;
/// Replies up to this many bytes are copied from the connection's receive buffer to their
/// destination. For a larger reply, we read the header first, and then receive the body directly
/// into the destination.
pub(crate) const MAX_COPIED_REPLY: usize = 8 << 10;

/// Whether we copy these bytes before sending them, instead of passing them directly to the kernel.
///
/// Besides short data, we always copy bytes that lie in an mcomp mapping. A system call can fail on
/// such pages, and other processes could change them after we have computed the checksum.
pub(crate) fn is_copied(bytes: &[u8]) -> bool {
    bytes.len() <= MAX_COPIED || mapped_address(bytes.as_ptr()).is_some()
}

/// A request in a form that can be sent more than once, in case we have to retry.
#[derive(Debug)]
pub(crate) struct OutgoingRequest<'a> {
    /// A number chosen by the caller and passed back with the reply, so that the caller can match
    /// the two. It isn't sent to the server.
    pub(crate) tag: u64,
    /// The request's message type on the wire.
    pub(crate) kind: Kind,
    /// Whether the request can modify memory.
    pub(crate) modifies: bool,
    /// With replication, the ID by which any replica recognizes a retry of this request. It is
    /// assigned just before the first attempt.
    pub(crate) retry_id: Option<RetryId>,
    /// Whether some replica might already have executed this request under its `retry_id`.
    pub(crate) is_repeated: bool,
    /// Whether the request has so many ranges that a replica might queue it, in which case we allow
    /// more time. See [`crate::transport::scattered`].
    pub(crate) is_scattered: bool,
    /// For a modifying request, the ID of an earlier one that was still unanswered when we sent it.
    pub(crate) follows: Option<u64>,
    reply_len: usize,
    body: RequestBody<'a>,
}

#[derive(Debug)]
enum RequestBody<'a> {
    Request(Request<'a>),
    Bytes(Cow<'a, [u8]>),
    Parts(BodyParts<'a>),
}

/// A request body that consists of copied bytes interleaved with borrowed slices, so that large
/// data needn't be copied.
#[derive(Debug)]
pub(crate) struct BodyParts<'a> {
    /// All bytes of the body except the borrowed slices.
    pub(crate) copied: Vec<u8>,
    /// The borrowed slices, each with the offset in `copied` at which it is inserted.
    pub(crate) borrowed: Vec<(usize, &'a [u8])>,
}

impl BodyParts<'_> {
    /// Iterates over the copied and borrowed slices in the order in which they are sent.
    pub(crate) fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        // An empty borrowed slice at the very end makes us yield the last copied bytes too.
        let last = (self.copied.len(), &[][..]);
        self.borrowed
            .iter()
            .copied()
            .chain([last])
            .flat_map(move |(end, borrowed)| {
                let copied = &self.copied[start..end];
                start = end;
                [copied, borrowed]
            })
    }
}

impl<'a> OutgoingRequest<'a> {
    /// Wraps a typed [`Request`], from which we can derive the reply length and whether it modifies
    /// memory.
    pub(crate) fn new(tag: u64, request: Request<'a>) -> OutgoingRequest<'a> {
        let reply_len = request.reply_len() as usize;
        let kind = request.kind();
        let modifies = request.modifies();
        let body = RequestBody::Request(request);
        OutgoingRequest::with_body(tag, kind, body, reply_len, modifies)
    }

    /// Creates a request from an already encoded body. `reply_len` is the expected length of the
    /// reply's body. A batch's reply can be longer, because rejected items carry error messages.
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

    /// Like [`OutgoingRequest::from_bytes`], but for a body that borrows some of its data.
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
            follows: None,
            reply_len,
            body,
        }
    }

    /// Records how many ranges or batch items the request contains. With replication, a request
    /// with many of them gets a longer timeout.
    pub(crate) fn with_ranges(self, ranges: usize) -> OutgoingRequest<'a> {
        OutgoingRequest {
            is_scattered: is_scattered(ranges),
            ..self
        }
    }

    /// Returns the sizes in bytes of the request frame and of the expected reply frame, including
    /// their headers.
    pub(crate) fn frame_lens(&self) -> (usize, usize) {
        let body = match &self.body {
            RequestBody::Bytes(bytes) => bytes.len(),
            RequestBody::Parts(parts) => parts.slices().map(<[u8]>::len).sum(),
            RequestBody::Request(request) => request.body_len(),
        };
        (HEADER_LEN + body, HEADER_LEN + self.reply_len)
    }

    /// Returns the expected length of the reply's body in bytes. For a batch, this assumes that no
    /// item is rejected.
    pub(crate) fn reply_len(&self) -> usize {
        self.reply_len
    }

    /// Whether `len` is a valid length for the body of this request's reply.
    pub(crate) fn accepts_reply_len(&self, len: usize) -> bool {
        self.kind == Kind::Batch || len == self.reply_len
    }

    /// If the body contains one large slice that can be sent without copying, returns the bytes
    /// that precede the slice, and the slice itself.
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

    /// If this is a write that is large enough to pass through a local server's shared memory
    /// staging buffer, returns its address and data.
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

    /// Returns the pieces of the body, if it consists of both copied and borrowed bytes.
    pub(crate) fn body_parts(&self) -> Option<&BodyParts<'a>> {
        if let RequestBody::Parts(parts) = &self.body {
            Some(parts)
        } else {
            None
        }
    }

    /// Appends the encoded body to `out`.
    pub(crate) fn emit(&self, out: &mut Vec<u8>) {
        match &self.body {
            RequestBody::Request(request) => request.emit(out),
            RequestBody::Bytes(bytes) => out.extend_from_slice(bytes),
            RequestBody::Parts(parts) => {
                for part in parts.slices() {
                    out.extend_from_slice(part);
                }
            }
        }
    }
}

/// The encoded address that precedes the data of a large write or compare request. It is empty for
/// other kinds of request.
pub(crate) struct AddressPrefix(Option<[u8; 8]>);

impl AddressPrefix {
    pub(crate) fn bytes(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |addr| addr)
    }
}

/// Receives the bodies of successful replies.
///
/// This is implemented for closures whose arguments are the index of the pipeline (a call has one
/// per server), the request's tag, and the reply's body.
pub(crate) trait ReplySink {
    /// Optionally returns a buffer into which the reply to the request with this tag can be
    /// received directly, saving a copy. If the buffer is used, `deliver` isn't called for that
    /// reply.
    fn buffer_for(&mut self, _tag: u64, _len: usize) -> Option<&mut [u8]> {
        None
    }

    /// Handles the body of one reply. Returning an error fails the pipeline.
    fn deliver(&mut self, pipeline: usize, tag: u64, body: &[u8]) -> Result<(), Error>;

    /// Handles a request that the server has rejected for good. Returning an error, as we do by
    /// default, fails the pipeline.
    fn reject(&mut self, _pipeline: usize, _tag: u64, error: Error) -> Result<(), Error> {
        Err(error)
    }

    /// Notes that all requests of the call have been sent, so that the caller can do other work
    /// while the servers execute them. That work must be brief, and must not use a connection.
    fn note_all_sent(&mut self) {}

    /// Notes that the pipeline had to repeat requests after later ones might have modified memory.
    /// This only matters to a call that both reads and writes.
    fn note_repetition(&mut self, _pipeline: usize) {}
}

impl<F: FnMut(usize, u64, &[u8]) -> Result<(), Error>> ReplySink for F {
    fn deliver(&mut self, pipeline: usize, tag: u64, body: &[u8]) -> Result<(), Error> {
        self(pipeline, tag, body)
    }
}

/// A reply sink that stores the replies to read requests in the caller's buffer. Each request's tag
/// is the offset of its bytes in that buffer.
pub(crate) struct ReadTarget<'b>(pub(crate) &'b mut [u8]);

impl ReplySink for ReadTarget<'_> {
    fn buffer_for(&mut self, tag: u64, len: usize) -> Option<&mut [u8]> {
        if len <= MAX_COPIED_REPLY {
            return None;
        }
        self.0.get_mut(tag as usize..)?.get_mut(..len)
    }

    fn deliver(&mut self, _: usize, tag: u64, body: &[u8]) -> Result<(), Error> {
        // The caller has checked that the body has the requested length, so it fits into the
        // buffer.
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
