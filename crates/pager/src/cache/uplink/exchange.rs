//! The connection of an uplink. No wait for the server lasts beyond the time for the stop.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_coherence::{LeaseOverrun, Violation};
use mcomp_net::{CallError, Connection};
use mcomp_wire::mapping::{self, Attached, Mode, ToHome, ToPager, Transfer};
use mcomp_wire::{Kind, Status, control, limits};

use super::{RETRY_MIN, Uplink};
use crate::cache::lease::Lease;
use crate::error::BoxError;
use crate::event;
use crate::message::PagerMessage;
use crate::program::{Program, STAY_MIN, lost_reason};

/// Time for a new connection while there is no lease.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Longest time for which a block stays after its arrival.
const STAY_MAX: Duration = Duration::from_millis(5);
/// Announcements in one exchange. The reply has room for one message about each.
const ANNOUNCEMENTS_MAX: usize = 100;

#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    /// No connection could be opened.
    #[error("{0}")]
    Connect(BoxError),
    /// A call to the server failed.
    #[error("{0}")]
    Call(CallError),
    #[error("the pager has overrun a lease")]
    LeaseOverrun,
    #[error("no reply has come in time")]
    TimedOut,
    #[error("the reply arrived too late to renew the lease")]
    LateReply,
    /// Like `Broken`, and the move of the server is decided soon.
    #[error("{0}")]
    Moved(String),
    /// The server does not know this pager any more.
    #[error("{0}")]
    Expelled(String),
    /// The cache is worthless.
    #[error(transparent)]
    Fatal(#[from] io::Error),
}

impl From<CallError> for ExchangeError {
    fn from(error: CallError) -> ExchangeError {
        match error {
            CallError::Rejected {
                status: Status::NotFound,
                message,
            } => ExchangeError::Expelled(message),
            CallError::Rejected {
                status: Status::Moved,
                message,
            } => ExchangeError::Moved(message),
            error => ExchangeError::Call(error),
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
        if self.connection.is_none() {
            let connected = self.connect();
            self.continue_with(connected)?;
            return Ok(self.connection.is_some());
        }
        if !self.shared.leases.overrun(LeaseOverrun::may_exchange) {
            return Ok(false);
        }
        let began = Instant::now();
        let mut has_write_back = false;
        match self.lease {
            Some(lease) => {
                has_write_back = self.gather()?;
                if lease.until_renewal().is_zero() {
                    self.add_heartbeat();
                }
            }
            None if self.announcements.len() > ANNOUNCEMENTS_MAX => {}
            None => self.cache.return_saved(if self.is_closed {
                ToHome::Detach
            } else {
                ToHome::Rejoin
            }),
        }
        if self.announcements.is_empty()
            && self.cache.exchange().0.is_empty()
            && !self.owes_exchange
        {
            return Ok(false);
        }
        // After the changed pages were copied: their stores are from a time at which all leases
        // were valid.
        let result = if let Some(mut connection) = self.connection.take()
            && self.shared.leases.overrun(LeaseOverrun::may_exchange)
        {
            self.exchange(&mut connection).map(|()| connection)
        } else {
            Err(ExchangeError::LeaseOverrun)
        };
        if has_write_back && result.is_ok() {
            // A longer time is a pause of the server, and not the speed of the link.
            self.write_back
                .pause(Instant::now(), began.elapsed().min(self.lease_time / 8));
        }
        self.continue_with(result)?;
        Ok(self.connection.is_some())
    }

    fn add_heartbeat(&mut self) {
        let age = self
            .write_back
            .oldest_store(&self.cache)
            .map(|time| time.elapsed().as_millis() as u64);
        self.announcements.push_front(ToHome::OldestStore(age));
    }

    pub(super) fn receive_push(&mut self) -> io::Result<()> {
        let Some(mut connection) = self.connection.take() else {
            return Ok(());
        };
        self.owes_exchange = true;
        let result = self.receive(&mut connection).map(|_| connection);
        self.continue_with(result)
    }

    /// Asks the server to give this pager up. If the message is lost, that happens after
    /// `mapping.give_up`.
    pub(super) fn abandon(&mut self) {
        self.lease = None;
        if let Ok(mut connection) = self.connect() {
            // Its reply changes nothing.
            let _ = connection.call::<_, Vec<ToPager>>(Kind::PagerExchange, &vec![ToHome::Abandon]);
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.connection = None;
        for spec in self.pages.specs.values_mut() {
            spec.is_allowed = false;
        }
        for fetch in self.cache.disconnect() {
            // After an error, the pages stay until they are fetched again.
            let _ = self.pages.unreserve(&fetch, None);
        }
    }

    fn continue_with(&mut self, result: Result<Connection, ExchangeError>) -> io::Result<()> {
        match result {
            Ok(connection) => self.connection = Some(connection),

            Err(ExchangeError::Expelled(reason)) => {
                self.shared.leases.note_pager_state(self.attach.token, None);
                // The reply to its own last message may have been lost.
                self.is_detached = self.is_closed && !self.cache.has_changes();
                return if self.is_detached {
                    Ok(())
                } else {
                    Err(io::Error::other(reason))
                };
            }
            Err(ExchangeError::Fatal(error)) => return Err(error),
            Err(error) => {
                tracing::debug!(
                    server = self.id.server,
                    error = error.to_string(),
                    "no connection"
                );
                self.disconnect();
            }
        }
        Ok(())
    }

    /// Time for the next step: until the stop, or `while_suspended` after it.
    fn timeout(&self, while_suspended: Duration) -> Duration {
        self.lease
            .map_or(while_suspended, |lease| lease.left())
            .max(Duration::from_millis(1))
    }

    /// Makes the first connection, which waits for a move of the server.
    pub(super) fn connect_first(&mut self) -> Result<Connection, ExchangeError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            match self.connect() {
                Err(ExchangeError::Moved(_)) if Instant::now() < deadline => {
                    std::thread::sleep(RETRY_MIN)
                }
                connected => return connected,
            }
        }
    }

    fn connect(&mut self) -> Result<Connection, ExchangeError> {
        let server = self.id.server;
        let connected = (self.shared.settings.connect)(server, self.timeout(CONNECT_TIMEOUT) / 2);
        let mut connection = connected.map_err(ExchangeError::Connect)?;
        if *connection.handshake().welcome.segment.as_bytes() != self.id.segment_id {
            return Err(
                io::Error::other(format!("the memory of server {server} was replaced")).into(),
            );
        }
        connection.set_request_timeout(self.timeout(CONNECT_TIMEOUT))?;
        let Attached {
            lease_ms,
            expel_after_ms,
            pager_state,
        } = connection.call(Kind::PagerAttach, &self.attach)?;
        let duration = |ms: u64| Duration::from_millis(ms.clamp(1, u32::MAX.into()));
        self.lease_time = duration(lease_ms);
        self.expel_after = duration(expel_after_ms);
        self.shared
            .leases
            .note_pager_state(self.attach.token, Some(pager_state));
        // A short timeout of the socket lets `receive` watch the lease, without a further system
        // call for each fault.
        connection.set_request_timeout(self.lease_time / 10)?;
        let specs = self
            .pages
            .specs
            .iter()
            .map(|(spec_id, spec)| ToHome::Map(*spec_id, spec.info.clone()));
        self.announcements = specs.chain([ToHome::Announced]).collect();
        self.attach.resumes = true;
        Ok(connection)
    }

    fn exchange(&mut self, connection: &mut Connection) -> Result<(), ExchangeError> {
        let announcements: Vec<_> = self
            .announcements
            .drain(..self.announcements.len().min(ANNOUNCEMENTS_MAX))
            .collect();
        let (messages, bytes) = self.cache.exchange();
        let head = control::encode(&announcements.iter().chain(messages).collect::<Vec<_>>());
        let parts = [&head[..], bytes];
        let sent = mcomp_net::boot_time();
        let header = connection
            .header(Kind::PagerExchange, 0)
            .for_parts(&parts, connection.handshake().checksum);
        connection.send(header, &parts)?;
        for message in messages {
            match message {
                ToHome::Fetch(fetch) => self.pages.reserve(fetch),
                ToHome::Return(transfer) if transfer.has_bytes => self
                    .pages
                    .count(&transfer.blocks, |traffic| &mut traffic.sent_bytes),
                _ => {}
            }
        }
        let has_bytes = !bytes.is_empty();
        let detaches = messages.last() == Some(&ToHome::Detach);
        self.owes_exchange = false;
        // A push may have crossed the request.
        while self.receive(connection)? == Kind::PagerPush {}
        self.cache.confirm();
        self.replied_at = Instant::now();
        self.is_detached = detaches;
        self.round_trip = self.round_trip.min(mcomp_net::boot_time() - sent);
        let lease = Lease::new(sent, self.lease_time);
        if !self.cache.is_suspended()
            && !detaches
            && self.lease.is_none_or(|old| old.is_renewed_by(&lease))
        {
            self.renew(lease)?;
        }
        if has_bytes {
            self.report_progress();
        }
        Ok(())
    }

    fn renew(&mut self, lease: Lease) -> io::Result<()> {
        if self.lease.is_none() && lease.left().is_zero() {
            // The return took too long. No page was shown, so this is no reason for doubt.
            return self.suspend();
        }
        self.shared.leases.renew(self.attach.token, lease);
        self.lease = Some(lease);
        Ok(())
    }

    /// Lets the programs wait on that drop a mapping or exit.
    fn report_progress(&self) {
        let waiting = self
            .flushes
            .iter()
            .filter_map(|flush| flush.program.as_ref())
            .chain(&self.last_programs);
        let mut waiting: Vec<&Arc<Program>> = waiting.collect();
        waiting.sort_unstable_by_key(|program| Arc::as_ptr(program));
        waiting.dedup_by_key(|program| Arc::as_ptr(program));
        // A program that is stopped gets no more of them than its socket holds.
        for program in waiting {
            if program.channel.flush() {
                program.notify(&PagerMessage::Progress);
            }
        }
    }

    /// Takes the messages of one frame, and returns its kind.
    fn receive(&mut self, connection: &mut Connection) -> Result<Kind, ExchangeError> {
        let deadline = Instant::now() + self.timeout(self.lease_time);
        let frame = loop {
            // The timeout of the socket would last beyond the deadline.
            let left = deadline.saturating_duration_since(Instant::now());
            let is_near = left < self.lease_time / 10 && !connection.has_buffered();
            if is_near {
                let socket = connection.stream().as_fd();
                let is_readable = event::wait([event::readable(&socket)], Some(left))?[0];
                if !is_readable {
                    return Err(ExchangeError::TimedOut);
                }
            }
            match connection.receive(deadline) {
                Err(CallError::TimedOut(_))
                    if Instant::now() < deadline && !self.must_suspend() => {}
                frame => break frame?,
            }
        };
        if self.lease.is_some_and(|lease| lease.left().is_zero()) {
            return Err(ExchangeError::LateReply);
        }
        let Some(kind @ (Kind::PagerExchange | Kind::PagerPush)) = frame.kind() else {
            return Err(Violation("a frame of another kind").into());
        };
        for (message, bytes) in mapping::parse(connection.body(&frame)).map_err(CallError::from)? {
            self.handle_message(message, bytes)?;
        }
        self.show_pages();
        Ok(kind)
    }

    fn handle_message(&mut self, message: ToPager, bytes: &[u8]) -> Result<(), ExchangeError> {
        match message {
            ToPager::Grant(grant) => self.take_grant(&grant, bytes)?,
            ToPager::Zeros(blocks, mode) => self.take_grant(
                &Transfer {
                    blocks,
                    mode,
                    has_bytes: true,
                },
                &[],
            )?,
            ToPager::Skipped(block) => self.pages.unreserve(&self.cache.end_fetch(block)?, None)?,
            ToPager::Lost(block) => {
                self.pages.unreserve(&self.cache.end_fetch(block)?, None)?;
                let reason = lost_reason(self.addr_of(block));
                let waiting = self.faults.iter().filter(|waiting| waiting.block == block);
                let mappings: Vec<_> = waiting
                    .map(|waiting| Arc::clone(&waiting.mapping))
                    .collect();
                for mapping in &mappings {
                    self.revoke(mapping, &reason);
                }
            }
            ToPager::Recall(recall) => self.cache.recall(recall)?,
            ToPager::Mapped(spec_id) => {
                if let Some(spec) = self.pages.specs.get_mut(&spec_id) {
                    spec.is_allowed = true;
                    for mapping in &spec.mappings {
                        mapping.admit();
                    }
                }
            }
            ToPager::Revoke(spec_id, reason) => {
                let reason = limits::sentence(reason.as_bytes());
                if let Some(spec) = self.pages.specs.get(&spec_id) {
                    let mappings = spec.mappings.clone();
                    for mapping in &mappings {
                        self.revoke(mapping, &reason);
                    }
                }
            }
        }
        Ok(())
    }

    /// Empty `bytes` stand for zeros if the grant has bytes.
    fn take_grant(&mut self, grant: &Transfer, bytes: &[u8]) -> Result<(), ExchangeError> {
        let fetch = self.cache.granted(grant)?;
        let now = Instant::now();
        self.pages.unreserve(&fetch, Some(&grant.blocks))?;
        if grant.has_bytes {
            self.pages.fill(&grant.blocks, bytes)?;
        }
        self.eviction.note_grant(&grant.blocks);
        self.report_size();
        if grant.mode == Mode::Write {
            self.write_back.note_stores(&grant.blocks, now);
        }
        // Long enough to fetch a second block, because one instruction may need two.
        let end = Instant::now() + self.round_trip.saturating_mul(3).clamp(STAY_MIN, STAY_MAX);
        for waiting in self
            .faults
            .iter()
            .filter(|waiting| Some(waiting.block) == fetch.needed)
        {
            self.fresh.push((waiting.block, end));
            self.fresh
                .extend(waiting.block_below().map(|(block, _)| (block, end)));
        }
        Ok(())
    }
}
