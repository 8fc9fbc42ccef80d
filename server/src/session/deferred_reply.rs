//! Lets the thread that learns a request's result send the reply, instead of the connection's
//! thread.
//!
//! Some requests have to wait for other servers. Waking the connection's thread afterwards would
//! cost more than sending the few bytes of the reply. So that thread creates a
//! [`DeferredReply`], and goes back to waiting for the next request. Before it sends anything else,
//! it waits on the [`PendingReply`], which keeps the replies in request order.
//!
//! We never defer replies that a snapshot cut might have to withhold. This doesn't affect
//! replicated writes, because a cut of replicated memory quiesces the servers instead of
//! withholding replies.

use std::io::IoSlice;
use std::sync::Arc;

use mcomp_meta::CommandError;
use mcomp_net::{FrameEncoder, RejectionCause, Stream, WriteProgress, begin_frame, error_frame};
use mcomp_wire::timeouts::{LOG_TIMEOUT, Timeout};
use mcomp_wire::{Header, Status, control};
use parking_lot::{Condvar, Mutex};
use serde::Serialize;

use crate::counters::LiveCounters;
use crate::memory::RequestError;

/// The error reply that we send if a deferred request's result doesn't arrive in time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeoutReply {
    pub(crate) status: Status,
    pub(crate) message: &'static str,
    /// How long the connection's thread waits for the result, starting when it has something else
    /// to send.
    timeout: Timeout,
}

/// The reply to a metadata command that timed out. The client can safely retry the command.
pub(crate) const METADATA_TIMEOUT: TimeoutReply = TimeoutReply {
    status: Status::Unavailable,
    message: "no reply yet: a majority of the servers must agree, and may be down",
    timeout: LOG_TIMEOUT,
};

/// The fallback reply to a replicated write. There is no timeout here, because the write has its
/// own deadline and therefore always produces a result. The connection must not start another
/// request while the write is still in progress.
pub(crate) const WRITE_UNKNOWN: TimeoutReply = TimeoutReply {
    status: Status::Unknown,
    message: "no reply yet: the write may or may not have happened",
    timeout: Timeout::from_secs(u64::MAX),
};

/// A handle with which any thread can send the reply to one request, exactly once. Dropping it
/// without sending a result sends the [`TimeoutReply`].
#[derive(Debug)]
pub(crate) struct DeferredReply {
    pending: Arc<PendingReply>,
    /// A second handle to the connection, from [`Stream::sender`].
    stream: Stream,
    /// The reply's header. Its status and length are filled in when it is sent.
    header: Header,
    encoder: FrameEncoder,
    counters: Arc<LiveCounters>,
}

/// The connection's view of a [`DeferredReply`]. It decides which thread answers the request.
#[derive(Debug)]
pub(crate) struct PendingReply {
    pub(crate) on_timeout: TimeoutReply,
    /// Nothing is sent, and no other lock is acquired, while this lock is held.
    state: Mutex<ReplyState>,
    sent: Condvar,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplyState {
    /// No result has arrived yet.
    Waiting,
    /// A thread is sending the reply right now.
    Sending,
    Sent,
    /// The connection's thread has stopped waiting, and answers the request itself.
    TimedOut,
}

impl DeferredReply {
    /// Creates a reply that will be sent over `stream`, and the handle through which the connection
    /// waits for it.
    pub(crate) fn new(
        stream: Stream,
        header: Header,
        encoder: FrameEncoder,
        on_timeout: TimeoutReply,
        counters: Arc<LiveCounters>,
    ) -> (DeferredReply, Arc<PendingReply>) {
        let pending = Arc::new(PendingReply {
            on_timeout,
            state: Mutex::new(ReplyState::Waiting),
            sent: Condvar::new(),
        });
        let reply = DeferredReply {
            pending: Arc::clone(&pending),
            stream,
            header,
            encoder,
            counters,
        };
        (reply, pending)
    }

    /// Sends the result of a metadata command.
    pub(crate) fn send_result<T: Serialize>(self, result: Result<T, CommandError>) {
        match result {
            Ok(result) => self.send(|out| {
                let at = begin_frame(out);
                out.extend_from_slice(&control::encode(&result));
                self.encoder.frame(out, at, self.header);
            }),
            Err(CommandError { status, message }) => self.reject(status, &message),
        }
    }

    /// Sends the reply to a data request. `write` must append the reply's body, or return the error
    /// to send instead.
    pub(crate) fn send_body(self, write: impl FnOnce(&mut Vec<u8>) -> Result<(), RequestError>) {
        self.send(|out| {
            let at = begin_frame(out);
            let body = out.len();
            let status = match write(out) {
                Ok(()) => Status::Ok,
                Err(error) => {
                    out.truncate(body);
                    error.reply(out, &self.counters)
                }
            };
            self.encoder.frame(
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
        self.send(|out| {
            self.counters.count_status(status);
            error_frame(
                out,
                self.header.kind,
                self.header.request_id,
                status,
                message,
            );
        });
    }

    /// Sends the frame that `write` produces. Does nothing if a reply was already sent, or if the
    /// connection's thread has timed out.
    fn send(&self, write: impl FnOnce(&mut Vec<u8>)) {
        if !self.pending.begin_sending() {
            return;
        }
        let mut out = Vec::with_capacity(256);
        write(&mut out);
        // This thread must never block on the peer. The write should succeed, because the socket
        // had room when the reply was deferred and nothing was sent since. If it is cut short
        // anyway, we close the connection. Socket errors are left to the connection's thread, which
        // sees them too.
        if let Ok(WriteProgress::Blocked { .. }) = self.stream.write_now(&mut [IoSlice::new(&out)])
        {
            self.counters.count_cause(RejectionCause::WriteTimeout);
            self.stream.shutdown();
        }
        self.pending.finish_sending();
    }
}

impl Drop for DeferredReply {
    fn drop(&mut self) {
        let TimeoutReply {
            status, message, ..
        } = self.pending.on_timeout;
        self.reject(status, message);
    }
}

impl PendingReply {
    /// Waits until the reply has been sent or the timeout expires, and returns whether it was sent.
    /// If it wasn't, it never will be, so the caller must send one itself.
    pub(crate) fn wait(&self) -> bool {
        let mut state = self.state.lock();
        self.sent.wait_while_for(
            &mut state,
            |state| *state == ReplyState::Waiting,
            self.on_timeout.timeout.get(),
        );
        // If another thread is sending the reply right now, wait for it without a timeout. It only
        // makes a non-blocking system call.
        self.sent
            .wait_while(&mut state, |state| *state == ReplyState::Sending);
        if *state == ReplyState::Waiting {
            *state = ReplyState::TimedOut;
        }
        *state == ReplyState::Sent
    }

    /// Claims the right to send the reply. Returns false if it is too late for that.
    fn begin_sending(&self) -> bool {
        let mut state = self.state.lock();
        if *state != ReplyState::Waiting {
            return false;
        }
        *state = ReplyState::Sending;
        true
    }

    fn finish_sending(&self) {
        *self.state.lock() = ReplyState::Sent;
        self.sent.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    use mcomp_net::ReceiveBuffer;
    use mcomp_wire::{Kind, limits};

    use super::*;

    fn defer() -> (DeferredReply, Arc<PendingReply>, Stream, Arc<LiveCounters>) {
        defer_with(METADATA_TIMEOUT)
    }

    fn defer_with(
        on_timeout: TimeoutReply,
    ) -> (DeferredReply, Arc<PendingReply>, Stream, Arc<LiveCounters>) {
        let (near, far) = UnixStream::pair().unwrap();
        let header = Header {
            kind: Kind::Command as u8,
            request_id: 7,
            ..Header::default()
        };
        let counters = Arc::default();
        let encoder = FrameEncoder { checksum: true };
        let (reply, pending) = DeferredReply::new(
            Stream::from(near),
            header,
            encoder,
            on_timeout,
            Arc::clone(&counters),
        );
        (reply, pending, Stream::from(far), counters)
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
    fn a_reply_is_sent_at_once() {
        let (reply, pending, mut far, _) = defer();
        reply.send_result(Ok(5u64));
        assert_eq!(received(&mut far), (Status::Ok, 7, control::encode(&5u64)));
        assert!(pending.wait());
    }

    #[test]
    fn a_dropped_reply_sends_the_timeout_reply() {
        let (reply, pending, mut far, counters) = defer();
        drop(reply);
        assert_eq!(
            received(&mut far),
            (
                METADATA_TIMEOUT.status,
                7,
                METADATA_TIMEOUT.message.as_bytes().to_vec()
            )
        );
        assert!(pending.wait());
        assert_eq!(counters.report().rejected.values().sum::<u64>(), 1);
    }

    #[test]
    fn a_late_reply_is_not_sent() {
        let (reply, pending, mut far, _) = defer_with(TimeoutReply {
            timeout: Timeout::from_secs(0),
            ..METADATA_TIMEOUT
        });
        assert!(
            !pending.wait(),
            "the connection's thread sends the reply itself"
        );
        reply.send_result(Ok(5u64));
        drop(pending);
        assert_eq!(far.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn a_peer_that_reads_nothing_is_disconnected() {
        let (reply, pending, mut far, counters) = defer();
        for filler in [&[0; 4096][..], &[0]] {
            while reply.stream.write_now(&mut [IoSlice::new(filler)]).unwrap()
                == WriteProgress::Done
            {}
        }
        reply.send_result(Ok(5u64));
        assert!(pending.wait());
        assert_eq!(counters.report().rejected.values().sum::<u64>(), 1);
        std::io::copy(&mut far, &mut std::io::sink()).expect("the connection has ended");
    }
}
