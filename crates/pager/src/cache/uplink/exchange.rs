//! The pager's side of the connection to a server.
//!
//! The pager sends its messages in batches called *exchanges*, and each reply renews its lease.
//! Every wait for the server is bounded by the remaining lease time, so that we can always suspend
//! access before the lease expires. Unlike other transfers, an exchange therefore can't take longer
//! on a slow link, so we make it smaller instead.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_coherence::{LeaseOverrun, Violation};
use mcomp_net::{CallError, Connection};
use mcomp_wire::mapping::{self, Attached, Mode, ToHome, ToPager, Transfer};
use mcomp_wire::{BLOCK_SIZE, Kind, Status, control, limits};

use super::{RETRY_MIN, Uplink};
use crate::cache::lease::Lease;
use crate::error::BoxError;
use crate::event;
use crate::message::PagerMessage;
use crate::program::{Program, STAY_MIN, lost_reason};

/// Timeout for connecting to the server while we hold no lease. With a lease, its remaining time is
/// the limit.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Upper limit for the grace period in which we keep a newly fetched block despite recalls.
const STAY_MAX: Duration = Duration::from_millis(5);
/// Maximum number of mapping announcements per request. The server answers each with one message,
/// and all those must fit into its reply.
const ANNOUNCEMENTS_MAX: usize = 100;

/// Why talking to the server failed. Except after `Expelled` and `Fatal`, we can reconnect and
/// continue.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error("{0}")]
    Connect(BoxError),
    #[error("{0}")]
    Call(CallError),
    #[error("the pager has overrun a lease")]
    LeaseOverrun,
    #[error("no reply has come in time")]
    TimedOut,
    #[error("the reply arrived too late to renew the lease")]
    LateReply,
    /// The server is being moved to another machine. The move will soon complete or be cancelled,
    /// so it is worth retrying.
    #[error("{0}")]
    Moved(String),
    /// The server has expelled this pager and no longer knows it.
    #[error("{0}")]
    Expelled(String),
    /// An error after which we can't use the cache any more.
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
    /// Connects to the server if necessary, or else sends a batch of messages if there is anything
    /// to send. Returns whether it did either successfully.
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
        // Check for a lease overrun again, now that we have copied the dirty pages. If there is
        // none, all stores in the batch were made while every lease was valid, so they can't be
        // derived from stale data.
        let result = if let Some(mut connection) = self.connection.take()
            && self.shared.leases.overrun(LeaseOverrun::may_exchange)
        {
            self.exchange(&mut connection).map(|()| connection)
        } else {
            Err(ExchangeError::LeaseOverrun)
        };
        self.resize_exchanges(began.elapsed());
        if has_write_back && result.is_ok() {
            // Throttle background write-back in proportion to how long this one took. We cap that
            // time, because a very slow reply indicates a stalled server rather than a slow
            // network.
            self.write_back
                .pause(Instant::now(), began.elapsed().min(self.lease_time / 8));
        }
        self.continue_with(result)?;
        Ok(self.connection.is_some())
    }

    /// Adapts the size of exchanges to the link, after one that `took` this long. The lease from
    /// one exchange must last until the reply to the next, and a recall waits behind both.
    fn resize_exchanges(&mut self, took: Duration) {
        let carried_blocks = std::mem::take(&mut self.carried_bytes) / BLOCK_SIZE;
        let was_large = carried_blocks >= self.cache.exchange_blocks() / 2;
        if took > self.lease_time / 5 {
            self.cache.shrink_exchanges();
        } else if was_large && took < self.lease_time / 10 {
            self.cache.grow_exchanges();
        }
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

    /// Asks the server to expel this pager right away. If the request is lost, the server does so
    /// anyway after `mapping.give_up`.
    pub(super) fn abandon(&mut self) {
        self.lease = None;
        if let Ok(mut connection) = self.connect() {
            // This is best effort, so we ignore the result.
            let _ = connection.call::<_, Vec<ToPager>>(Kind::PagerExchange, &vec![ToHome::Abandon]);
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.connection = None;
        for spec in self.pages.specs.values_mut() {
            spec.is_allowed = false;
        }
        for fetch in self.cache.disconnect() {
            // If freeing the preallocated pages fails, they merely stay allocated until the blocks
            // are fetched again.
            let _ = self.pages.unreserve(&fetch, None);
        }
    }

    fn continue_with(&mut self, result: Result<Connection, ExchangeError>) -> io::Result<()> {
        match result {
            Ok(connection) => self.connection = Some(connection),

            Err(ExchangeError::Expelled(reason)) => {
                self.shared.leases.note_pager_state(self.attach.token, None);
                // If we were shutting down and have no dirty blocks, this isn't an error. The
                // server may have forgotten us because it processed our `Detach`, and only its
                // reply was lost.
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

    /// Returns the timeout for the next network operation: the time until we must suspend access,
    /// or `while_suspended` if we hold no lease.
    fn timeout(&self, while_suspended: Duration) -> Duration {
        self.lease
            .map_or(while_suspended, |lease| lease.left())
            .max(Duration::from_millis(1))
    }

    /// Opens the initial connection, retrying for a few seconds if the server is being moved to
    /// another machine.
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
        // With a short socket timeout, `receive` wakes up often enough to watch the lease, and we
        // avoid an extra poll(2) call for every page fault.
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
        self.carried_bytes += bytes.len() as u64;
        let detaches = messages.last() == Some(&ToHome::Detach);
        self.owes_exchange = false;
        // The server may have pushed a message just as we sent our request, so keep reading until
        // we get the reply.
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
            // Rejoining took so long that the new lease is already running out, so stay suspended.
            // Programs never got access under this lease, so it isn't an overrun.
            return self.suspend();
        }
        self.shared.leases.renew(self.attach.token, lease);
        self.lease = Some(lease);
        Ok(())
    }

    /// Tells the programs that are waiting for a flush, an unmap or their exit that we are making
    /// progress, so that they don't time out.
    fn report_progress(&self) {
        let waiting = self
            .flushes
            .iter()
            .filter_map(|flush| flush.program.as_ref())
            .chain(&self.last_programs);
        let mut waiting: Vec<&Arc<Program>> = waiting.collect();
        waiting.sort_unstable_by_key(|program| Arc::as_ptr(program));
        waiting.dedup_by_key(|program| Arc::as_ptr(program));
        // Skip programs whose socket is full. Otherwise we would queue an unbounded number of
        // messages for a stopped program.
        for program in waiting {
            if program.channel.flush() {
                program.notify(&PagerMessage::Progress);
            }
        }
    }

    /// Receives one frame from the server and handles its messages. Returns whether it was a reply
    /// (`PagerExchange`) or a push (`PagerPush`).
    fn receive(&mut self, connection: &mut Connection) -> Result<Kind, ExchangeError> {
        let deadline = Instant::now() + self.timeout(self.lease_time);
        let frame = loop {
            // Close to the deadline, the socket's own timeout would overshoot it, so we first poll
            // for exactly the remaining time.
            let left = deadline.saturating_duration_since(Instant::now());
            let is_near = left < self.lease_time / 10 && !connection.has_buffered();
            if is_near {
                let socket = connection.stream().as_fd();
                let is_readable = event::wait([event::readable(&socket)], Some(left))?[0];
                if !is_readable {
                    return Err(ExchangeError::TimedOut);
                }
                if connection.stream_mut().is_spurious_wakeup() {
                    continue;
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
                let reason = limits::decode_message(reason.as_bytes());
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

    /// Stores blocks that the server has granted us. If the grant is flagged as having contents but
    /// `bytes` is empty, the blocks are all zeros.
    fn take_grant(&mut self, grant: &Transfer, bytes: &[u8]) -> Result<(), ExchangeError> {
        let fetch = self.cache.granted(grant)?;
        self.carried_bytes += bytes.len() as u64;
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
        // Hold on to the faulting block for a few round trips. An instruction that crosses a page
        // boundary needs two blocks at once, so we must have time to fetch the second one.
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
