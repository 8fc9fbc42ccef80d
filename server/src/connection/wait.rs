//! WAIT: the connection's thread sleeps while a word has the value that the client has seen. NOTIFY wakes it.

use std::time::Duration;

use mcomp_net::ReceivedFrame;
use mcomp_wire::control::{Notify, Wait, encode};
use mcomp_wire::{Header, Request, Status, limits};

use super::control::decode;
use super::{ConnectionEnd, ServedConnection, data};
use crate::memory::{ConnectionMemory, RequestError};

impl ServedConnection {
    /// Wakes the connections that wait for a word, and appends the reply.
    pub(super) fn notify(&mut self, frame: &ReceivedFrame) -> Result<(), RequestError> {
        let Notify { addr, generation } = decode(self.input.body(frame))?;
        if let Some(generation) = generation {
            data::wait_for_serial(&self.context, generation.get(), &mut self.late_at);
            self.context.metadata.fences.check_generation(generation, &self.guard)?;
        }
        self.reply_to_control(frame.header, &encode(&self.context.waiters.notify(addr)));
        Ok(())
    }

    /// Sleeps, and then appends the reply.
    pub(super) fn wait(&mut self, frame: &ReceivedFrame) -> Result<(), ConnectionEnd> {
        // Replies to earlier requests leave first.
        self.flush()?;
        match decode::<Wait>(self.input.body(frame)) {
            Err(error) => self.reject(frame.header, error.status, &error.message),
            Ok(Wait { addr, .. }) if !addr.is_multiple_of(8) => {
                self.reject(frame.header, Status::Unaligned, &format!("address {addr} is not a multiple of 8"));
            }
            Ok(wait) => match self.sleep_while_equal(wait) {
                Ok(()) => self.reply_to_control(frame.header, &[]),
                Err((status, message)) => self.reply_error(frame.header, status, &message),
            },
        }
        // The time of the reply tells something about the memory, so a cut withholds it.
        self.replies_to_data = true;
        // The sleep is no part of the durations of requests.
        self.received_at = None;
        Ok(())
    }

    /// Returns the rejection of the read, which is counted already.
    fn sleep_while_equal(&mut self, Wait { addr, seen, timeout_ms, generation }: Wait) -> Result<(), (Status, String)> {
        // The registration precedes the read. So either the read sees a change, or its notification finds the waiter.
        let waiter = self.context.waiters.register(addr, self.guard.id);
        // The reply has no bytes of the memory, so it is valid in every restore epoch.
        let header = Header { restore_epoch: self.context.segment.restore_epoch(), ..Header::default() };
        let read = (&header, &Request::Read { addr, len: 8 }, self.rights(generation, None), None);
        let mut body = Vec::new();
        let (status, _) =
            data::execute(&self.context, &self.guard, read, ConnectionMemory::default(), &mut self.counters, &mut body);
        if status != Status::Ok {
            return Err((status, limits::sentence(&body)));
        }
        if body == seen.to_le_bytes() && !self.context.is_stopping() {
            waiter.sleep(Duration::from_millis(timeout_ms.min(limits::MAX_SLEEP_MS)));
        }
        Ok(())
    }
}
