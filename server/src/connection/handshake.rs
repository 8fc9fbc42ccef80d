//! The connection handshake: authenticates the peer, then establishes its role, session and
//! features.
//!
//! The server changes no state until authentication has succeeded, so only an authenticated client
//! can create or resume a session. The watchdog's handshake deadline covers both TLS and HELLO.

use mcomp_net::{HandshakeSlot, ReceivedFrame, admit};
use mcomp_wire::control::{Hello, Welcome, encode, features};
use mcomp_wire::{BLOCK_SIZE, Header, Role, Status, limits};
use uuid::Uuid;

use super::{ConnectionEnd, ServedConnection};
use crate::memory::RequestError;
use crate::session::progress_records::InUse;

impl ServedConnection {
    /// Performs the handshake, and releases `slot` once the peer has authenticated.
    pub(super) fn shake_hands(
        &mut self,
        slot: &mut Option<HandshakeSlot>,
    ) -> Result<(), ConnectionEnd> {
        if let Some(tls) = &self.context.tls {
            self.context.handshakes.accept_tls(
                &mut self.stream,
                tls,
                self.guard.origin,
                |error| self.context.reject_connection(error),
            )?;
        }
        let frame = self.handshake_frame()?;
        let request = frame.header;
        let hello = admit(&self.stream, &self.input, &frame)
            .map_err(|rejection| self.close_with(request, &rejection))?;
        // The remaining steps can wait for other servers, which may need a slot to connect to us.
        *slot = None;
        self.register_role(request, &hello)?;
        self.context
            .check_hello(&hello)
            .map_err(|rejection| self.close_with(request, &rejection))?;
        let welcome = self
            .accept_hello(&hello)
            .map_err(|error| self.reject_and_close(request, error.status, &error.message))?;
        self.input.set_max_body(limits::MAX_BODY);
        self.reply_to_control(request, &encode(&welcome));
        self.encoder.checksum = welcome.features & features::CHECKSUM != 0;
        self.accepts_corrections = welcome.features & features::CORRECTIONS != 0;
        self.may_stage = welcome.features & features::STAGING != 0;
        self.flush()?;
        if welcome.features & features::PLAINTEXT != 0 {
            self.stream.stop_encrypting()?;
        }
        Ok(())
    }

    /// Counts the connection under its role, and rejects a client or an admin if their connection
    /// limit is reached. Other servers and snapshot processes are exempt from that limit.
    fn register_role(&mut self, request: Header, hello: &Hello) -> Result<(), ConnectionEnd> {
        if hello.role == Role::Node {
            self.guard.register_node();
            return Ok(());
        }
        if let Err(limit) = self.guard.register_client() {
            let message = self.context.reject_connection(&limit);
            self.reply_error(request, Status::Busy, &message);
            return Err(ConnectionEnd::Rejected);
        }
        Ok(())
    }

    fn handshake_frame(&mut self) -> Result<ReceivedFrame, ConnectionEnd> {
        loop {
            match self.next_frame()? {
                Some(frame) => return Ok(frame),
                None => self.receive()?,
            }
        }
    }

    /// Creates or resumes the session of an authenticated peer, and returns our reply to its HELLO.
    fn accept_hello(&mut self, hello: &Hello) -> Result<Welcome, RequestError> {
        if hello.role != Role::Node && self.context.replicas.is_none() {
            self.context.metadata.status.await_seeds();
        }
        if hello.features & features::PROGRESS != 0 {
            self.context.moves.check_session()?;
        }
        let mut resumed = false;
        if !hello.session.is_nil() {
            let taken = self.context.reply_caches.take(
                hello.session,
                self.guard.origin,
                self.stream.handle(),
            );
            let busy = || {
                RequestError::new(
                    Status::Busy,
                    "this session is still in use by another connection",
                )
            };
            (self.replies, resumed) = taken.ok_or_else(busy)?;
            self.session_id = Some(hello.session);
            if hello.features & features::PROGRESS != 0 {
                let is_new = hello.features & features::NEW_PROGRESS != 0;
                if !is_new && !resumed {
                    self.replies.note_loss();
                }
                let taken =
                    self.context
                        .progress_records
                        .take(hello.session, self.guard.origin, is_new);
                self.progress_record = taken.map_err(|InUse| busy())?;
            }
        }
        self.role = hello.role;
        self.expected_servers = hello.n;
        let segment = &self.context.segment;
        let features = self.agree_on(hello);
        let has_id = features & features::CLUSTER_ID != 0;
        let introduction = if features & features::SEED != 0 {
            encode(&self.context.introduction())
        } else {
            Vec::new()
        };
        let cluster = [
            &segment.log_id().to_le_bytes()[..],
            &self.context.connector.book.checksum().to_le_bytes(),
            &introduction,
        ];
        Ok(Welcome {
            server: self.context.id,
            block_size: BLOCK_SIZE as u32,
            restore_epoch: if self.context.knows_restore_epoch() {
                segment.restore_epoch()
            } else {
                0
            },
            incarnation: segment.incarnation(),
            segment: Uuid::from_bytes(segment.segment_id()),
            features,
            resumed,
            cluster: if has_id { cluster.concat() } else { Vec::new() },
        })
    }
}
