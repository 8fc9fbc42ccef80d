//! The connection of an uplink. No wait for the server lasts beyond the lease.

use std::io;
use std::time::{Duration, Instant};

use mcomp_coherence::Violation;
use mcomp_net::{CallError, Connection};
use mcomp_wire::mapping::{self, Mode, ToHome, ToPager};
use mcomp_wire::{BLOCK_SIZE, Kind, Status, control, limits};

use super::{Uplink, WriteBack};
use crate::lease::Lease;
use crate::message::Notice;
use crate::program::{STAY_MIN, lost_reason};

/// Time for a reply while there is no lease.
const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
/// Longest time for which a block stays after its arrival.
const STAY_MAX: Duration = Duration::from_millis(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    /// A new connection may continue.
    #[error("{0}")]
    Broken(String),
    /// The cache is worthless.
    #[error(transparent)]
    Fatal(#[from] io::Error),
}

impl From<CallError> for ExchangeError {
    fn from(error: CallError) -> ExchangeError {
        match error {
            CallError::Rejected { status: Status::NotFound, message } => io::Error::other(message).into(),
            error => ExchangeError::Broken(error.to_string()),
        }
    }
}

impl From<Violation> for ExchangeError {
    fn from(violation: Violation) -> ExchangeError {
        io::Error::other(violation).into()
    }
}

impl Uplink {
    /// Connects if necessary, or makes an exchange if one is due. Returns whether it did either.
    pub(super) fn communicate(&mut self) -> io::Result<bool> {
        // After the changed pages were copied: their stores are from a time at which all leases were valid.
        if self.shared.leases.is_overrun() {
            return Err(io::Error::other("the pager of this machine did not run until its lease had ended"));
        }
        let has_messages = !self.announcements.is_empty() || !self.cache.exchange().0.is_empty();
        let is_heartbeat = self.lease.as_ref().is_some_and(|lease| lease.until_renewal().is_zero());
        if is_heartbeat {
            self.pages.users.values().for_each(|user| user.program.close_if_ended());
        }
        if self.connection.is_some() && !(has_messages || is_heartbeat || self.owes_exchange) {
            return Ok(false);
        }
        let result = match self.connection.take() {
            Some(mut connection) => self.exchange(&mut connection).map(|()| connection),
            None => self.connect(),
        };
        self.continue_with(result)?;
        Ok(self.connection.is_some())
    }

    pub(super) fn receive_push(&mut self) -> io::Result<()> {
        let Some(mut connection) = self.connection.take() else { return Ok(()) };
        self.owes_exchange = true;
        let result = self.receive(&mut connection).map(|_| connection);
        self.continue_with(result)
    }

    /// Leaves the server. If the message is lost, the server waits for the end of the lease.
    pub(super) fn detach(&mut self) -> io::Result<()> {
        self.cache.discard_copies(&mut self.pages)?;
        if let Some(mut connection) = self.connection.take() {
            let body = control::encode(&vec![ToHome::Detach]);
            let _ = connection.set_request_timeout(REPLY_TIMEOUT);
            let _ = connection.start(Kind::PagerExchange, &body);
            while connection.next_reply().is_ok_and(|(header, _)| header.kind == Kind::PagerPush as u8) {}
            connection.close();
        }
        Ok(())
    }

    pub(super) fn disconnect(&mut self) {
        self.connection = None;
        for fetch in self.cache.disconnect() {
            // After an error, the pages stay until they are fetched again.
            let _ = self.pages.unreserve(&fetch, fetch.blocks.start);
        }
    }

    fn continue_with(&mut self, result: Result<Connection, ExchangeError>) -> io::Result<()> {
        match result {
            Ok(connection) => self.connection = Some(connection),
            Err(ExchangeError::Broken(error)) => {
                tracing::debug!(server = self.id.server, error, "no connection");
                self.disconnect();
            }
            Err(ExchangeError::Fatal(error)) => return Err(error),
        }
        Ok(())
    }

    fn timeout(&self) -> Duration {
        self.lease.as_ref().map_or(REPLY_TIMEOUT, Lease::left).max(Duration::from_millis(1))
    }

    pub(super) fn connect(&mut self) -> Result<Connection, ExchangeError> {
        let server = self.id.server;
        let mut connection =
            (self.shared.settings.connect)(server, self.timeout() / 2).map_err(ExchangeError::Broken)?;
        if *connection.handshake().welcome.segment.as_bytes() != self.id.segment_id {
            return Err(io::Error::other(format!("the memory of server {server} was replaced")).into());
        }
        connection.set_request_timeout(self.timeout())?;
        let lease_ms: u32 = connection.call(Kind::PagerAttach, &self.attach)?;
        self.lease_time = Duration::from_millis(lease_ms.into());
        // A short timeout of the socket lets `receive` watch the lease, without a further system call for each fault.
        connection.set_request_timeout(self.lease_time / 10)?;
        (self.attach.resumes, self.owes_exchange) = (true, true);
        self.announcements.clear();
        for (number, user) in &mut self.pages.users {
            user.is_allowed = false;
            self.announcements.push(ToHome::Map(*number, user.program.registration.info.clone()));
        }
        Ok(connection)
    }

    fn exchange(&mut self, connection: &mut Connection) -> Result<(), ExchangeError> {
        let (messages, bytes) = self.cache.exchange();
        let head = control::encode(&self.announcements.iter().chain(messages).collect::<Vec<_>>());
        let (parts, sent) = ([&head[..], bytes], mcomp_net::boot_time());
        let header = connection.header(Kind::PagerExchange, 0).for_parts(&parts, connection.handshake().checksum);
        connection.send(header, &parts)?;
        for message in messages {
            if let ToHome::Fetch(fetch) = message {
                self.pages.reserve(fetch);
            }
        }
        self.announcements.clear();
        self.owes_exchange = false;
        // A push may have crossed the request.
        while self.receive(connection)? == Kind::PagerPush {}
        self.cache.confirm();
        self.round_trip = self.round_trip.min(mcomp_net::boot_time() - sent);
        if let Some(lease) = &mut self.lease {
            lease.renew(sent, self.lease_time)?;
        }
        Ok(())
    }

    /// Takes the messages of one frame, and returns its kind.
    fn receive(&mut self, connection: &mut Connection) -> Result<Kind, ExchangeError> {
        let deadline = Instant::now() + self.timeout();
        let frame = loop {
            match connection.receive(deadline) {
                Err(CallError::TimedOut(_)) if Instant::now() < deadline => {}
                frame => break frame?,
            }
        };
        if self.lease.as_ref().is_some_and(|lease| lease.left().is_zero()) {
            return Err(ExchangeError::Broken("the reply came after the lease".to_owned()));
        }
        let kind = frame.kind().filter(|kind| matches!(kind, Kind::PagerExchange | Kind::PagerPush));
        let kind = kind.ok_or(Violation("a frame of another kind"))?;
        for (message, bytes) in mapping::parse(connection.body(&frame)).map_err(CallError::from)? {
            self.take(message, bytes)?;
        }
        self.show_pages();
        Ok(kind)
    }

    fn take(&mut self, message: ToPager, bytes: &[u8]) -> Result<(), ExchangeError> {
        match message {
            ToPager::Grant(grant) => {
                let first = grant.blocks.start;
                self.pages.unreserve(&self.cache.granted(&grant)?, grant.blocks.end)?;
                self.pages.write(first, bytes)?;
                // Long enough to fetch a second block, because one instruction may need two.
                let stay = self.round_trip.saturating_mul(3).clamp(STAY_MIN, STAY_MAX);
                self.fresh.push((first, Instant::now() + stay));
                let covers = |mapped: &std::ops::Range<u64>| mapped.start <= first && grant.blocks.end <= mapped.end;
                if grant.mode == Mode::Write && !self.pages.users.values().any(|user| covers(&user.program.blocks)) {
                    // The program has left while it waited.
                    self.write_backs.push_back(WriteBack { blocks: grant.blocks, sync_of: None });
                }
            }
            ToPager::Lost(block) => {
                self.pages.unreserve(&self.cache.end_fetch(block)?, block)?;
                let addr = u64::from(self.id.server) * self.shared.settings.k_bytes + block * BLOCK_SIZE;
                let users = self.pages.users.iter();
                let waiting = users.filter(|(_, user)| user.faults.iter().any(|(wanted, _)| *wanted == block));
                for number in waiting.map(|(number, _)| *number).collect::<Vec<_>>() {
                    self.end_mapping(number, &lost_reason(addr));
                }
            }
            ToPager::Recall(recall) => self.cache.recall(recall)?,
            ToPager::Mapped(number) => {
                self.pages.users.entry(number).and_modify(|user| user.is_allowed = true);
                self.notify(number, &Notice::Registered);
            }
            ToPager::Revoke(number, reason) => self.end_mapping(number, &limits::sentence(reason.as_bytes())),
        }
        Ok(())
    }
}
