//! Lets the thread that learns a request's result send the reply, instead of the connection's
//! thread.
//!
//! Some requests have to wait for other servers. Waking the connection's thread afterwards would
//! cost more than sending the few bytes of the reply. So that thread lends its frame encoder to a
//! [`DeferredReply`], and goes back to waiting for the next request. It takes the encoder back
//! before it sends anything else, which keeps the replies in request order.
//!
//! We never defer replies on TLS connections, or replies that a snapshot cut might have to
//! withhold. The latter doesn't affect replicated writes, because a cut of replicated memory
//! quiesces the servers instead of withholding replies.

use std::io::IoSlice;
use std::sync::Arc;
use std::time::Duration;

use mcomp_meta::CommandError;
use mcomp_net::{FrameEncoder, RejectionCause, Stream, begin_frame};
use mcomp_wire::{Header, Status, control, limits};
use parking_lot::{Condvar, Mutex};
use serde::Serialize;

use crate::counters::LiveCounters;
use crate::memory::RequestError;

/// How long a request waits for a result from the metadata log.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// The error reply that we send if a deferred request's result doesn't arrive in time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeoutReply {
    pub(crate) status: Status,
    pub(crate) message: &'static str,
    /// How long the connection's thread waits for the result, starting when it needs its frame
    /// encoder back.
    timeout: Duration,
}

/// The reply to a metadata command that timed out. The client can safely retry the command.
pub(crate) const METADATA_TIMEOUT: TimeoutReply = TimeoutReply {
    status: Status::Unavailable,
    message: "no reply yet: a majority of the servers must agree, and may be down",
    timeout: TIMEOUT,
};

/// The fallback reply to a replicated write. There is no timeout here, because the write has its
/// own deadline and therefore always produces a result. The connection must not start another
/// request while the write is still in progress.
pub(crate) const WRITE_UNKNOWN: TimeoutReply = TimeoutReply {
    status: Status::Unknown,
    message: "no reply yet: the write may or may not have happened",
    timeout: Duration::MAX,
};

/// A handle with which any thread can send the reply to one request, exactly once. Dropping it
/// without sending a result sends the [`TimeoutReply`].
#[derive(Debug)]
pub(crate) struct DeferredReply {
    lent: Arc<LentEncoder>,
    /// A second handle to the connection's socket.
    stream: Stream,
    /// The reply's header. Its status and length are filled in when it is sent.
    header: Header,
    counters: Arc<LiveCounters>,
}

/// The slot through which a connection lends its frame encoder to a [`DeferredReply`], and later
/// gets it back.
#[derive(Debug)]
pub(crate) struct LentEncoder {
    pub(crate) on_timeout: TimeoutReply,
    /// Who currently has the encoder. Nothing is sent, and no other lock is acquired, while this
    /// lock is held.
    state: Mutex<ReplyState>,
    returned: Condvar,
}

#[derive(Debug)]
enum ReplyState {
    /// The reply hasn't been sent yet.
    Lent(FrameEncoder),
    /// Either a thread is sending the reply right now, or the connection has taken its encoder
    /// back.
    Taken,
    /// The reply has been sent, and the connection can take its encoder back.
    Returned(FrameEncoder),
}

impl DeferredReply {
    /// Creates a reply that will be sent over `stream`. Also returns the handle through which the
    /// connection gets `encoder` back.
    pub(crate) fn new(
        stream: Stream,
        header: Header,
        encoder: FrameEncoder,
        on_timeout: TimeoutReply,
        counters: Arc<LiveCounters>,
    ) -> (DeferredReply, Arc<LentEncoder>) {
        let state = Mutex::new(ReplyState::Lent(encoder));
        let lent = Arc::new(LentEncoder {
            on_timeout,
            state,
            returned: Condvar::new(),
        });
        (
            DeferredReply {
                lent: Arc::clone(&lent),
                stream,
                header,
                counters,
            },
            lent,
        )
    }

    /// Sends the result of a metadata command.
    pub(crate) fn send_result<T: Serialize>(self, result: Result<T, CommandError>) {
        match result {
            Ok(result) => self.send(|encoder, out| {
                let at = begin_frame(out);
                out.extend_from_slice(&control::encode(&result));
                encoder.frame(out, at, self.header);
            }),
            Err(CommandError { status, message }) => self.reject(status, &message),
        }
    }

    /// Sends the reply to a data request. `write` must append the reply's body, or return the error
    /// to send instead.
    pub(crate) fn send_body(self, write: impl FnOnce(&mut Vec<u8>) -> Result<(), RequestError>) {
        self.send(|encoder, out| {
            let at = begin_frame(out);
            let body = out.len();
            let status = match write(out) {
                Ok(()) => Status::Ok,
                Err(error) => {
                    out.truncate(body);
                    error.reply(out, &self.counters)
                }
            };
            encoder.frame(
                out,
                at,
                Header {
                    status: status as u16,
                    ..self.header
                },
            );
        });
    }

    fn reject(&self, status: Status, message: &str) {
        self.send(|encoder, out| {
            self.counters.count_status(status);
            encoder.rejection(out, &self.header, status, message, limits::MAX_MESSAGE);
        });
    }

    /// Sends the frame that `write` produces. Does nothing if a reply was already sent, or if the
    /// connection's thread has timed out and taken its encoder back.
    fn send(&self, write: impl FnOnce(&mut FrameEncoder, &mut Vec<u8>)) {
        let Some(mut encoder) = self.lent.take() else {
            return;
        };
        let mut out = Vec::with_capacity(256);
        write(&mut encoder, &mut out);
        // This thread must never block on the peer. The write should succeed, because the socket
        // had room when the encoder was lent and nothing was sent since. If it is cut short anyway,
        // we close the connection. Socket errors are left to the connection's thread, which sees
        // them too.
        if let Ok(sent) = self.stream.write_now(&[IoSlice::new(&out)])
            && sent < out.len()
        {
            self.counters.count_cause(RejectionCause::WriteTimeout);
            self.stream.shutdown();
        }
        self.lent.release(encoder);
    }
}

impl Drop for DeferredReply {
    fn drop(&mut self) {
        let TimeoutReply {
            status, message, ..
        } = self.lent.on_timeout;
        self.reject(status, message);
    }
}

impl LentEncoder {
    /// Waits until the reply has been sent or the timeout expires. Returns the encoder, and whether
    /// the reply was sent. If it wasn't, it never will be, so the caller must send one itself.
    pub(crate) fn wait(&self) -> (FrameEncoder, bool) {
        let mut state = self.state.lock();
        self.returned.wait_while_for(
            &mut state,
            |state| matches!(state, ReplyState::Lent(_)),
            self.on_timeout.timeout,
        );
        // If another thread is sending the reply right now, wait for it without a timeout. It only
        // makes one non-blocking system call.
        self.returned
            .wait_while(&mut state, |state| matches!(state, ReplyState::Taken));
        match std::mem::replace(&mut *state, ReplyState::Taken) {
            ReplyState::Lent(encoder) => (encoder, false),
            ReplyState::Returned(encoder) => (encoder, true),
            ReplyState::Taken => unreachable!("the loop above waits while a thread sends"),
        }
    }

    fn take(&self) -> Option<FrameEncoder> {
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, ReplyState::Taken) {
            ReplyState::Lent(encoder) => Some(encoder),
            other => {
                *state = other;
                None
            }
        }
    }

    fn release(&self, encoder: FrameEncoder) {
        *self.state.lock() = ReplyState::Returned(encoder);
        self.returned.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    use mcomp_net::ReceiveBuffer;
    use mcomp_wire::Kind;

    use super::*;

    fn lend() -> (DeferredReply, Arc<LentEncoder>, Stream, Arc<LiveCounters>) {
        lend_with(METADATA_TIMEOUT)
    }

    fn lend_with(
        on_timeout: TimeoutReply,
    ) -> (DeferredReply, Arc<LentEncoder>, Stream, Arc<LiveCounters>) {
        let (near, far) = UnixStream::pair().unwrap();
        let header = Header {
            kind: Kind::Command as u8,
            request_id: 7,
            ..Header::default()
        };
        let counters = Arc::default();
        let encoder = FrameEncoder {
            checksum: true,
            signer: None,
        };
        let (reply, lent) = DeferredReply::new(
            Stream::from(near),
            header,
            encoder,
            on_timeout,
            Arc::clone(&counters),
        );
        (reply, lent, Stream::from(far), counters)
    }

    /// Status, request id and body of the only reply.
    fn received(far: &mut Stream) -> (Status, u64, Vec<u8>) {
        let mut buffer = ReceiveBuffer::new(limits::MAX_BODY);
        buffer.fill(far).unwrap();
        let frame = buffer.take().unwrap().expect("a whole frame");
        assert!(buffer.take().unwrap().is_none(), "one reply");
        (
            Status::from_wire(frame.header.status),
            frame.header.request_id,
            buffer.body(&frame).to_vec(),
        )
    }

    #[test]
    fn a_reply_is_sent_at_once_and_returns_the_encoder() {
        let (reply, lent, mut far, _) = lend();
        reply.send_result(Ok(5u64));
        assert_eq!(received(&mut far), (Status::Ok, 7, control::encode(&5u64)));
        let (encoder, was_sent) = lent.wait();
        assert!(was_sent && encoder.checksum);
    }

    #[test]
    fn a_dropped_reply_sends_the_timeout_reply() {
        let (reply, lent, mut far, counters) = lend();
        drop(reply);
        assert_eq!(
            received(&mut far),
            (
                METADATA_TIMEOUT.status,
                7,
                METADATA_TIMEOUT.message.as_bytes().to_vec()
            )
        );
        assert!(lent.wait().1);
        assert_eq!(counters.report().rejected.values().sum::<u64>(), 1);
    }

    #[test]
    fn a_late_reply_is_not_sent() {
        let (reply, lent, mut far, _) = lend_with(TimeoutReply {
            timeout: Duration::ZERO,
            ..METADATA_TIMEOUT
        });
        assert!(
            !lent.wait().1,
            "the connection's thread sends the reply itself"
        );
        reply.send_result(Ok(5u64));
        drop(lent);
        assert_eq!(far.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn a_peer_that_reads_nothing_is_disconnected() {
        let (reply, lent, mut far, counters) = lend();
        while reply.stream.write_now(&[IoSlice::new(&[0; 4096])]).unwrap() > 0 {}
        while reply.stream.write_now(&[IoSlice::new(&[0])]).unwrap() > 0 {}
        reply.send_result(Ok(5u64));
        assert!(lent.wait().1);
        assert_eq!(counters.report().rejected.values().sum::<u64>(), 1);
        std::io::copy(&mut far, &mut std::io::sink()).expect("the connection has ended");
    }
}
