//! A connection outside the pool, for callers that need their requests executed in a fixed order.
//! Restoring a snapshot is the main user.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_net::{CallError, TransferDeadline};
use mcomp_process::process_identity;
use mcomp_wire::control::{self, Welcome};
use mcomp_wire::{AddressRange, Kind, Request, ServerRange, Status};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Admin;
use crate::cluster::MAX_PART;
use crate::error::ServerLabel;
use crate::transport::connection::SessionConnection;
use crate::transport::outage::OutagePolicy;
use crate::transport::pipeline::{SMALL_WINDOW, SendWindow};
use crate::transport::request::OutgoingRequest;
use crate::{Error, Space};

/// The size of the pieces in which we repeat a write. The replicas have a fixed time limit for each
/// request, which a whole write might miss again and again on a slow network.
const REPEATED_BYTES: u64 = 64 << 10;
/// How many requests to replicated memory can be in flight. After one of them has missed that time
/// limit, we wait for the others, which might all miss it too.
const REPLICATED_DEPTH: usize = 8;

/// A connection to one server that belongs to a single caller. Created by [`Admin::dedicated`].
///
/// Writes are pipelined: they return without waiting for a reply. A control request is executed
/// after all earlier writes. After an error, you must discard the connection and open a new one.
///
/// If a write to replicated memory gets no majority in time, we repeat it until the client's
/// timeout passes without progress. That can reorder writes, so those between two calls of
/// [`DedicatedConnection::finish`] must not overlap.
#[derive(Debug)]
pub struct DedicatedConnection {
    label: ServerLabel,
    space: Space,
    timeout: Duration,
    /// The process that opened the connection. A forked child must not use it.
    process: u32,
    /// `None` only after `drop` has taken it.
    connection: Option<SessionConnection>,
    /// The requests that are still waiting for a reply, oldest first. The flow control in `window`
    /// counts exactly these requests.
    in_flight: VecDeque<InFlight>,
    window: SendWindow,
    is_replicated: bool,
    max_fill_len: u64,
    outages: Arc<OutagePolicy>,
}

/// A copy of a write to replicated memory, which we might have to repeat.
#[derive(Debug)]
struct KeptWrite {
    addr: u64,
    contents: Contents,
}

#[derive(Debug)]
enum Contents {
    Data(Vec<u8>),
    Fill { len: u64, byte: u8 },
}

impl KeptWrite {
    fn len(&self) -> u64 {
        match &self.contents {
            Contents::Data(data) => data.len() as u64,
            Contents::Fill { len, .. } => *len,
        }
    }

    /// Returns the request for up to [`REPEATED_BYTES`] of this write, starting at `offset`.
    fn piece(&self, offset: u64) -> Request<'_> {
        let addr = self.addr + offset;
        let len = REPEATED_BYTES.min(self.len() - offset);
        match self.contents {
            Contents::Data(ref data) => Request::Write {
                addr,
                data: &data[offset as usize..][..len as usize],
            },
            Contents::Fill { byte, .. } => Request::Fill { addr, len, byte },
        }
    }
}

#[derive(Debug)]
struct InFlight {
    id: u64,
    kind: Kind,
    frame_lens: (usize, usize),
    write: Option<KeptWrite>,
}

impl Admin<'_> {
    /// Opens a connection to `server` for the caller's exclusive use. It doesn't count towards
    /// [`Options::max_connections`](crate::Options::max_connections).
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if called on a [handle](crate::Cluster::open) for one allocation, because a
    /// dedicated connection works with cluster addresses.
    pub fn dedicated(&self, server: u32) -> Result<DedicatedConnection, Error> {
        if self.cluster.handle().is_some() {
            return Err(Error::Usage(
                "a handle has no dedicated connections: use the whole cluster".to_owned(),
            ));
        }
        let pool = self.cluster.listed_pool(server)?;
        Ok(DedicatedConnection {
            label: pool.label().clone(),
            space: self.cluster.space(),
            timeout: pool.timeout(),
            process: process_identity(),
            connection: Some(pool.dedicated()?),
            in_flight: VecDeque::new(),
            window: SendWindow::default(),
            is_replicated: pool.is_replicated(),
            max_fill_len: self.cluster.max_change_len(),
            outages: Arc::clone(&self.cluster.list().connector().outages),
        })
    }
}

impl DedicatedConnection {
    /// Returns the message that the server sent in the handshake. It identifies the server's
    /// memory, and shows whether the server has restarted or been restored.
    pub fn welcome(&self) -> &Welcome {
        self.connection
            .as_ref()
            .expect("present until drop")
            .welcome()
    }

    /// Waits until all earlier writes have been executed, then sends a control request and returns
    /// its reply.
    pub fn call<Q: Serialize, A: DeserializeOwned>(
        &mut self,
        kind: Kind,
        request: &Q,
    ) -> Result<A, Error> {
        self.finish()?;
        let deadline = Instant::now() + self.timeout;
        let result = self
            .connection()?
            .control(kind, control::encode(request), deadline);
        result.map_err(|error| self.error_after_change(error))
    }

    /// Sends a control request whose reply is empty, without waiting for that reply. If the request
    /// fails, a later call reports the error.
    pub fn start<Q: Serialize>(&mut self, kind: Kind, request: &Q) -> Result<(), Error> {
        self.send(&OutgoingRequest::from_bytes(
            0,
            kind,
            control::encode(request),
            0,
            true,
        ))?;
        self.flush()
    }

    /// Adds `more` to the timeout for all later replies.
    pub fn extend_timeout(&mut self, more: Duration) {
        self.timeout += more;
    }

    /// Writes `data` to `addr`. The whole range must be on this connection's server.
    ///
    /// This doesn't wait for the reply. If the write fails, a later call reports the error.
    pub fn write(&mut self, addr: u64, data: &[u8]) -> Result<(), Error> {
        for ServerRange { addr: at, len, .. } in
            self.check_range(addr, data.len() as u64)?.pieces(MAX_PART)
        {
            let from = (at - addr) as usize;
            let data = &data[from..from + len as usize];
            self.send(&OutgoingRequest::new(0, Request::Write { addr: at, data }))?;
            self.keep_last_write(at, || Contents::Data(data.to_vec()));
        }
        Ok(())
    }

    /// Sets the `len` bytes starting at `addr` to `byte`, without waiting for the reply. The whole
    /// range must be on this connection's server.
    pub fn fill(&mut self, addr: u64, len: u64, byte: u8) -> Result<(), Error> {
        for ServerRange { addr, len, .. } in self.check_range(addr, len)?.pieces(self.max_fill_len)
        {
            self.send(&OutgoingRequest::new(0, Request::Fill { addr, len, byte }))?;
            self.keep_last_write(addr, || Contents::Fill { len, byte });
        }
        Ok(())
    }

    /// Sends a zero-length fill, without waiting for the reply. It modifies nothing, but the server
    /// counts it as a write. A restore uses it to tell each server that its memory is about to be
    /// overwritten.
    pub fn change_nothing(&mut self) -> Result<(), Error> {
        let addr = u64::from(self.label.server) * self.space.k();
        self.send(&OutgoingRequest::new(
            0,
            Request::Fill {
                addr,
                len: 0,
                byte: 0,
            },
        ))
    }

    /// Waits until the server has executed every request sent so far.
    pub fn finish(&mut self) -> Result<(), Error> {
        self.flush()?;
        while !self.in_flight.is_empty() {
            self.receive()?;
        }
        Ok(())
    }

    /// Checks that a range lies entirely on this connection's server.
    fn check_range(&self, addr: u64, len: u64) -> Result<AddressRange, Error> {
        let range = self.space.check(addr, len)?;
        let start = u64::from(self.label.server) * self.space.k();
        if len > 0 && (addr < start || range.end() > start + self.space.k()) {
            let server = self.label.server;
            return Err(Error::Usage(format!(
                "address {addr} + {len} bytes is not all on server {server}"
            )));
        }
        Ok(range)
    }

    fn send(&mut self, request: &OutgoingRequest<'_>) -> Result<(), Error> {
        let (request_len, reply_len) = request.frame_lens();
        while !self.window.admits(request_len, reply_len, SMALL_WINDOW)
            || (self.is_replicated && self.in_flight.len() >= REPLICATED_DEPTH)
            || self.window.could_deadlock(request_len, reply_len)
        {
            self.flush()?;
            self.receive()?;
        }
        let id = self.connection()?.next_id();
        let sent = self.connection()?.send(id, request);
        self.window.add(request_len, reply_len);
        self.in_flight.push_back(InFlight {
            id,
            kind: request.kind,
            frame_lens: (request_len, reply_len),
            write: None,
        });
        sent.map_err(|error| self.label.no_reply(error, true, self.timeout))
    }

    fn flush(&mut self) -> Result<(), Error> {
        let flushed = self.connection()?.flush();
        flushed.map_err(|error| self.label.no_reply(error, true, self.timeout))
    }

    fn keep_last_write(&mut self, addr: u64, contents: impl FnOnce() -> Contents) {
        if self.is_replicated
            && let Some(last) = self.in_flight.back_mut()
        {
            let contents = contents();
            last.write = Some(KeptWrite { addr, contents });
        }
    }

    /// Waits until the oldest request in flight has been executed. If we have to repeat it, we
    /// first receive all other replies, because they precede the reply to the repetition.
    fn receive(&mut self) -> Result<(), Error> {
        let mut failed = Vec::new();
        while let Some(request) = self.in_flight.pop_front() {
            let (request_len, reply_len) = request.frame_lens;
            self.window.remove(request_len, reply_len);
            let deadline = TransferDeadline::after(self.timeout);
            let received = self
                .connection()?
                .receive(request.id, request.kind, deadline);
            match (received, request.write) {
                (Ok(_), _) if failed.is_empty() => break,
                (Ok(_), _) => {}
                (Err(error), Some(write)) if lacked_majority(&error) => failed.push(write),
                (Err(error), _) => return Err(self.error_after_change(error)),
            }
        }
        for write in failed {
            for offset in (0..write.len()).step_by(REPEATED_BYTES as usize) {
                self.repeat(&OutgoingRequest::new(0, write.piece(offset)))?;
            }
        }
        Ok(())
    }

    fn repeat(&mut self, request: &OutgoingRequest<'_>) -> Result<(), Error> {
        let began = Instant::now();
        loop {
            let deadline = TransferDeadline::after(self.timeout);
            let Err(error) = self.connection()?.call(request, deadline) else {
                return Ok(());
            };
            if !lacked_majority(&error) || !self.outages.pause(began, &error)? {
                return Err(self.error_after_change(error));
            }
        }
    }

    /// Converts the failure of a request that modifies memory. If the server rejected the request,
    /// it had no effect. Otherwise its outcome is unknown.
    fn error_after_change(&self, error: CallError) -> Error {
        match error {
            CallError::Rejected { status, message } => self.label.rejected(status, message),
            error => self.label.no_reply(error, true, self.timeout),
        }
    }

    fn connection(&mut self) -> Result<&mut SessionConnection, Error> {
        if self.process != process_identity() {
            let message =
                "the connection belongs to the parent of this forked process: open a new one";
            return Err(Error::Usage(message.to_owned()));
        }
        Ok(self.connection.as_mut().expect("present until drop"))
    }
}

/// Whether a replica has rejected a write because it or the other replicas were too slow.
fn lacked_majority(error: &CallError) -> bool {
    error.is_rejected(Status::Unknown)
        || error.is_rejected(Status::Unavailable)
        || error.is_rejected(Status::Busy)
}

impl Drop for DedicatedConnection {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.close();
        }
    }
}
