//! The WAIT and NOTIFY requests, which work much like a futex.
//!
//! WAIT puts the connection's thread to sleep until a 64-bit word meets a condition. A request that
//! changes the word wakes the thread, and so does NOTIFY. A wake-up is only a hint: the value in
//! the reply always comes from an ordinary read, with all its checks.

use std::time::{Duration, Instant};

use mcomp_net::ReceivedFrame;
use mcomp_wire::control::{Notify, Wait, encode};
use mcomp_wire::{Header, Request, Status, limits};

use super::control::decode;
use super::{ConnectionEnd, ServedConnection, data};
use crate::context::ServerContext;
use crate::memory::{ConnectionMemory, RequestError};

impl ServedConnection {
    /// Handles NOTIFY: wakes the connections that are waiting on a word, and queues the reply.
    pub(super) fn notify(&mut self, frame: &ReceivedFrame) -> Result<(), RequestError> {
        let Notify { addr, generation } = decode(self.input.body(frame))?;
        if let Some(generation) = generation {
            data::wait_for_serial(
                &self.context,
                generation.get(),
                &mut self.gave_up_waiting_at,
            );
            self.context
                .metadata
                .fences
                .check_generation(generation, &self.guard)?;
        }
        self.reply_to_control(frame.header, &encode(&self.context.waiters.notify(addr)));
        Ok(())
    }

    /// Handles WAIT: sleeps until the word meets the condition or the timeout expires, then queues
    /// a reply with the word's value.
    pub(super) fn wait(&mut self, frame: &ReceivedFrame) -> Result<(), ConnectionEnd> {
        // Send the replies to earlier requests before we go to sleep.
        self.flush()?;
        match decode::<Wait>(self.input.body(frame)) {
            Err(error) => self.reject(frame.header, error.status, &error.message),
            Ok(Wait { addr, .. }) if !addr.is_multiple_of(8) => {
                self.reject(
                    frame.header,
                    Status::Unaligned,
                    &format!("address {addr} is not a multiple of 8"),
                );
            }
            Ok(wait) => match self.sleep_until(&frame.header, &wait) {
                Ok(value) => self.reply_to_control(frame.header, &encode(&value)),
                Err((status, message)) => self.reply_error(frame.header, status, &message),
            },
        }
        // The reply reveals memory contents, so a snapshot cut must withhold it.
        self.replies_to_data = true;
        // Keep the time spent sleeping out of the latency statistics.
        self.received_at = None;
        Ok(())
    }

    /// Reads the word after each wake-up until it meets the condition, the timeout expires or the
    /// server stops. Returns the last value read. If a read is rejected, returns that error, which
    /// has already been counted.
    fn sleep_until(&mut self, header: &Header, wait: &Wait) -> Result<u64, (Status, String)> {
        let serials = [
            wait.fence.map(|fence| fence.number),
            wait.generation.map(|generation| generation.get()),
        ];
        for serial in serials.into_iter().flatten() {
            data::wait_for_serial(&self.context, serial, &mut self.gave_up_waiting_at);
        }
        let deadline =
            Instant::now() + Duration::from_millis(wait.timeout_ms.min(limits::MAX_SLEEP_MS));
        let request = Request::Read {
            addr: wait.addr,
            len: 8,
        };
        loop {
            let waiter = self
                .context
                .waiters
                .register(wait.addr, wait.until, self.guard.id);
            let left = deadline.saturating_duration_since(Instant::now());
            let read = data::DataRequest {
                header,
                request: &request,
                rights: self.rights(wait.generation, wait.fence),
                retry_id: None,
                stream: None,
            };
            let mut body = Vec::new();
            let (status, _) = data::execute(
                &self.context,
                &self.guard,
                read,
                ConnectionMemory::default(),
                &mut self.counters,
                &mut body,
            );
            if status != Status::Ok {
                return Err((status, limits::decode_message(&body)));
            }
            let value = u64::from_le_bytes(body.try_into().expect("the bytes of the read"));
            if wait.until.is_met_by(value) || left.is_zero() || self.context.is_stopping() {
                return Ok(value);
            }
            waiter.sleep(left);
        }
    }
}

impl ServerContext {
    /// Wakes the connections that are waiting on words which this request has modified. This is
    /// only for unreplicated memory; a replica wakes its waiters when it stores a block's new
    /// value.
    #[inline(never)]
    pub(super) fn wake_waiters(&self, request: &Request<'_>) {
        for (addr, len) in request.access().writes.iter() {
            self.waiters.wake(addr..addr.saturating_add(len), |addr| {
                self.memory.peek(addr)
            });
        }
    }
}
