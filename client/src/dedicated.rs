//! A connection outside the pool, for callers that need a fixed order of requests: a restore.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mcomp_net::CallError;
use mcomp_process::process_number;
use mcomp_wire::control::{self, Welcome};
use mcomp_wire::{AddressRange, Kind, Request, ServerRange, limits};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::MAX_PART;
use crate::error::ServerLabel;
use crate::transport::connection::SessionConnection;
use crate::transport::pipeline::SendWindow;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error, Space};

/// A connection to one server for one caller; made by [`Cluster::dedicated`].
///
/// Writes are sent without waiting for replies. Control calls are executed after all earlier
/// writes. Nothing is retried: after an error, discard the connection and open another one.
#[derive(Debug)]
pub struct DedicatedConnection {
    label: ServerLabel,
    space: Space,
    timeout: Duration,
    /// Process that opened the connection. After a fork, only this process may use it.
    process: u32,
    /// `None` only after `drop` has taken it.
    connection: Option<SessionConnection>,
    /// Requests without a reply, oldest first. `window` counts exactly these.
    in_flight: VecDeque<InFlight>,
    window: SendWindow,
}

#[derive(Debug)]
struct InFlight {
    id: u64,
    kind: Kind,
    frame_lens: (usize, usize),
}

impl Cluster {
    /// Opens a connection to `server` that only the caller uses. It does not count towards
    /// [`Options::max_connections`](crate::Options::max_connections).
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] on a [handle](Cluster::open), because the connection uses the addresses of
    /// the whole cluster.
    pub fn dedicated(&self, server: u32) -> Result<DedicatedConnection, Error> {
        if self.handle().is_some() {
            return Err(Error::Usage(
                "a handle has no dedicated connections: use the whole cluster".to_owned(),
            ));
        }
        let pool = self.listed_pool(server)?;
        Ok(DedicatedConnection {
            label: pool.label().clone(),
            space: self.space(),
            timeout: pool.timeout(),
            process: process_number(),
            connection: Some(pool.dedicated()?),
            in_flight: VecDeque::new(),
            window: SendWindow::default(),
        })
    }
}

impl DedicatedConnection {
    /// The server's part of the handshake, with its restore epoch, incarnation and segment id.
    pub fn welcome(&self) -> &Welcome {
        self.connection
            .as_ref()
            .expect("present until drop")
            .welcome()
    }

    /// Waits until all writes are executed, then sends a control request and returns its reply.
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

    /// Sends a control request with an empty reply. Returns after sending, and a later call may
    /// report the failure.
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

    /// Waits longer for each reply from now on.
    pub fn extend_timeout(&mut self, more: Duration) {
        self.timeout += more;
    }

    /// Writes `data` to `addr`, which must all be on this server.
    ///
    /// Returns after sending. A later call may report the failure.
    pub fn write(&mut self, addr: u64, data: &[u8]) -> Result<(), Error> {
        for ServerRange { addr: at, len, .. } in
            self.check_range(addr, data.len() as u64)?.pieces(MAX_PART)
        {
            let from = (at - addr) as usize;
            let data = &data[from..from + len as usize];
            self.send(&OutgoingRequest::new(0, Request::Write { addr: at, data }))?;
        }
        Ok(())
    }

    /// Writes `byte` to each of the `len` bytes from `addr` on, which must all be on this server.
    /// Returns after sending.
    pub fn fill(&mut self, addr: u64, len: u64, byte: u8) -> Result<(), Error> {
        for ServerRange { addr, len, .. } in self.check_range(addr, len)?.pieces(limits::MAX_SPAN) {
            self.send(&OutgoingRequest::new(0, Request::Fill { addr, len, byte }))?;
        }
        Ok(())
    }

    /// Sends a change of zero bytes, which tells the server that changes follow. Returns after
    /// sending.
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

    /// Waits until everything sent so far is executed.
    pub fn finish(&mut self) -> Result<(), Error> {
        self.flush()?;
        while !self.in_flight.is_empty() {
            self.receive()?;
        }
        Ok(())
    }

    /// Checks that a range is in the memory of this server.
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
        while !self.window.admits(request_len, reply_len) {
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
        });
        sent.map_err(|error| self.label.no_reply(error, true, self.timeout))
    }

    fn flush(&mut self) -> Result<(), Error> {
        let flushed = self.connection()?.flush();
        flushed.map_err(|error| self.label.no_reply(error, true, self.timeout))
    }

    fn receive(&mut self) -> Result<(), Error> {
        let Some(InFlight {
            id,
            kind,
            frame_lens,
        }) = self.in_flight.pop_front()
        else {
            return Ok(());
        };
        self.window.remove(frame_lens.0, frame_lens.1);
        let deadline = Instant::now() + self.timeout;
        let received = self.connection()?.receive(id, kind, deadline).map(drop);
        received.map_err(|error| self.error_after_change(error))
    }

    /// Error for a request that may have changed memory. A rejected request certainly did not.
    fn error_after_change(&self, error: CallError) -> Error {
        match error {
            CallError::Rejected { status, message } => self.label.rejected(status, message),
            error => self.label.no_reply(error, true, self.timeout),
        }
    }

    fn connection(&mut self) -> Result<&mut SessionConnection, Error> {
        if self.process != process_number() {
            let message =
                "the connection belongs to the parent of this forked process: open a new one";
            return Err(Error::Usage(message.to_owned()));
        }
        Ok(self.connection.as_mut().expect("present until drop"))
    }
}

impl Drop for DedicatedConnection {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.close();
        }
    }
}
