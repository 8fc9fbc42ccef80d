//! The SETTLE request, with which a client makes sure that a failed call stays failed.
//!
//! When a client gives up on a request, the request might still sit in a socket buffer, in a proxy
//! or in a frozen server. If we executed it later, it could overwrite what the client has written
//! since. So before its next call, the client tells us what it has abandoned. After our reply, each
//! of those requests has either taken effect or never will.

use mcomp_net::ReceivedFrame;
use mcomp_shm::mutant;
use mcomp_wire::control::Abandoned;
use mcomp_wire::{Request, Status, limits};

use super::ServedConnection;
use super::control::decode;
use super::data::{execute_admitted, requester};
use crate::memory::{DataError, RequestError};
use crate::replica::Requester;
use crate::session::waiting_client::WaitingClient;

impl ServedConnection {
    /// Handles SETTLE, and queues the reply.
    pub(super) fn settle(&mut self, frame: &ReceivedFrame) {
        mutant!(
            IgnoredSettle,
            return self.reply_to_control(frame.header, &[])
        );
        let abandoned = decode::<Vec<Abandoned>>(self.input.body(frame)).and_then(|abandoned| {
            self.disconnect_sessions(&abandoned)?;
            Ok(abandoned)
        });
        let abandoned = match abandoned {
            Ok(abandoned) => abandoned,
            Err(error) => return self.reject(frame.header, error.status, &error.message),
        };
        let mut changes = Vec::new();
        for entry in abandoned {
            if let Abandoned::Change { retry_id, block } = entry {
                changes.push((retry_id, block));
            }
        }
        if self.context.segment.is_closed() {
            self.context.wait_for_memory_report();
        }
        // The request is admitted like a read. That also proves that this process still serves the
        // memory, so no other one can execute the requests of the abandoned sessions.
        let read = Request::Read { addr: 0, len: 0 };
        let rights = self.rights(None, None);
        let client = Some(WaitingClient {
            stream: &self.stream,
            busy: &self.guard.busy,
            is_admissible: &|| {
                self.context
                    .can_readmit(&self.guard, &frame.header, &read, rights)
            },
        });
        let mut message = Vec::new();
        let (status, _) = execute_admitted(
            &self.context,
            &self.guard,
            &frame.header,
            &read,
            rights,
            &mut message,
            |rights, _| match &self.context.replicas {
                Some(replicas) => requester(rights, None, &read, replicas)
                    .and_then(|requester| {
                        replicas.settle(
                            &changes,
                            Requester {
                                client,
                                ..requester
                            },
                        )
                    })
                    .map_err(DataError::NotExecuted),
                None => Ok(()),
            },
        );
        match status {
            Status::Ok => self.reply_to_control(frame.header, &[]),
            _ => self.reply_error(frame.header, status, &limits::decode_message(&message)),
        }
    }

    /// Checks the list, and ends the connections of the sessions in it.
    fn disconnect_sessions(&self, abandoned: &[Abandoned]) -> Result<(), RequestError> {
        if abandoned.len() > limits::MAX_SETTLED {
            let message = format!(
                "{} entries to settle: send at most {} in each request",
                abandoned.len(),
                limits::MAX_SETTLED
            );
            return Err(RequestError::new(Status::TooLarge, message));
        }
        let mut sessions = Vec::new();
        for entry in abandoned {
            if let Abandoned::Session(id) = entry {
                sessions.push(*id);
            }
        }
        if self.session_id.is_some_and(|own| sessions.contains(&own)) {
            let message = "a session cannot settle itself: use a new one";
            return Err(RequestError::new(Status::Invalid, message));
        }
        if !self.context.reply_caches.disconnect(&sessions) {
            let message = "an abandoned request of this client is still being executed: try again";
            return Err(RequestError::new(Status::Busy, message));
        }
        Ok(())
    }
}
