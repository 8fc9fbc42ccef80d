//! Serves one incoming connection to a snapshot process. Peers can request a copy of the local
//! segment (the master), a new snapshot or the contents of snapshot files (admins), or the status
//! and the snapshot list (anyone).
//!
//! Requests on a connection are handled one at a time. Long-running requests stream their reply in
//! several frames.

use std::convert::Infallible;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_client::snapshot::RequestError;
use mcomp_config::Config;
use mcomp_net::tls::Tls;
use mcomp_net::{
    AcceptError, HandshakeLimiter, PeerOrigin, Phase, ReceiveBuffer, ReceivedFrame, Rejection,
    RejectionCause, RejectionCounters, Stream, Watch, begin_frame, finish_frame,
};
use mcomp_shm::STEP_BYTES;
use mcomp_wire::control::{self, SnapshotCreate, SnapshotProgress, SnapshotterStatus};
use mcomp_wire::{FrameError, Header, Kind, Role, Status, flags, limits};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::SnapshotError;
use crate::backup::{Backups, OUTAGE_TIMEOUT};
use crate::file::Chain;
use crate::master::{Master, SnapshotRequest, SnapshotUpdate};
use crate::parallel::with_reports;
use crate::peer_folder::{names_reply, read_reply};
use crate::recovery::RecoveryReport;
use crate::schedule::Schedule;
use crate::stats::{CopyLimiter, SnapshotStats};

/// Maximum number of concurrent copies from the local segment. The master may need one for each
/// replica that the segment holds, and we allow one more for an aborted copy that hasn't exited
/// yet. The limit exists because each copy has its own threads and buffers.
pub(crate) fn max_copies(replicas: u32) -> usize {
    replicas as usize + 1
}

/// State that all connections of a snapshot process share.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) config: Config,
    pub(crate) id: u32,
    /// The keys that peers must authenticate with, or `None` if the cluster has no secret.
    pub(crate) tls: Option<Tls>,
    pub(crate) handshakes: HandshakeLimiter,
    pub(crate) stats: SnapshotStats,
    pub(crate) schedule: Schedule,
    pub(crate) rejections: RejectionCounters,
    /// Limits concurrent copies from the local segment; see [`max_copies`].
    pub(crate) copies: CopyLimiter,
    /// Limits the threads that open the master's file, which would pile up on a hung mount.
    pub(crate) openers: CopyLimiter,
    /// Every snapshot process can act as the master. It does so when a client asks it for a
    /// snapshot, or when it is responsible for the schedule.
    pub(crate) master: Master,
    pub(crate) recent_requests: repeats::RecentRequests,
    pub(crate) backups: Arc<Backups>,
    pub(crate) recovery: RecoveryReport,
    /// Set before the last snapshot. It ends the schedule, whose newer files would delay that
    /// snapshot's backup copy, and tells other hosts that they can't count on our server.
    pub(crate) is_leaving: AtomicBool,
}

impl Service {
    /// Counts a connection that exceeds a limit, and returns the message to send to the peer.
    pub(crate) fn reject_connection(&self, why: &AcceptError) -> String {
        self.rejections.count_cause(why.cause());
        // Log at debug level only, because unauthenticated peers could otherwise flood the log.
        tracing::debug!(%why, "connection rejected");
        why.to_string()
    }
}

/// The state of one incoming connection, owned by the thread that serves it.
pub(crate) struct PeerConnection {
    stream: Stream,
    origin: PeerOrigin,
    input: ReceiveBuffer,
    watch: Watch,
    role: Role,
    /// The number of servers according to the peer. We use this rather than our own mcomp.cfg,
    /// which may be out of date.
    n: u32,
    /// Whether the handshake is complete.
    has_handshake: bool,
    /// Whether the peer has agreed to checksum its requests. Our replies always have a checksum.
    requires_checksums: bool,
    /// The files of the last SNAPSHOT_LOAD. A snapshot with many allocations takes many requests.
    loaded_chain: Option<Chain>,
    service: Arc<Service>,
}

/// Why a request failed: either we rejected it, or the connection broke.
enum RequestFailure {
    Rejected(Rejection),
    Socket(io::Error),
}

impl From<Rejection> for RequestFailure {
    fn from(error: Rejection) -> RequestFailure {
        RequestFailure::Rejected(error)
    }
}

impl From<io::Error> for RequestFailure {
    fn from(error: io::Error) -> RequestFailure {
        RequestFailure::Socket(error)
    }
}

impl PeerConnection {
    pub(crate) fn new(
        stream: Stream,
        origin: PeerOrigin,
        watch: Watch,
        service: Arc<Service>,
    ) -> PeerConnection {
        let input = ReceiveBuffer::new(limits::MAX_HELLO);
        let n = service.config.n();
        PeerConnection {
            stream,
            origin,
            input,
            watch,
            role: Role::Client,
            n,
            has_handshake: false,
            requires_checksums: false,
            loaded_chain: None,
            service,
        }
    }

    /// Serves requests until the peer disconnects, violates the protocol or times out.
    pub(crate) fn run(mut self) {
        let Err(error) = self.serve();
        tracing::debug!(peer = self.stream.peer(), %error, "connection closed");
        let overdue = match self.watch.overdue() {
            // We reuse the handshake timeout while waiting for a request (see `next_request`), so
            // count this as a request timeout.
            Some(Phase::Handshake) if self.has_handshake => Some(RejectionCause::RequestTimeout),
            phase => phase.and_then(RejectionCause::of_overdue),
        };
        if let Some(cause) = overdue.or(RejectionCause::of_tls_error(&error)) {
            self.service.rejections.count_cause(cause);
        }
        self.stream.shutdown();
    }

    fn serve(&mut self) -> io::Result<Infallible> {
        self.shake_hands()?;
        self.has_handshake = true;
        self.input.set_max_body(limits::MAX_CONTROL);
        loop {
            let frame = self.next_request()?;
            match self.handle(&frame) {
                Ok(()) => {}
                Err(RequestFailure::Rejected(error)) => self.reject(frame.header, &error)?,
                Err(RequestFailure::Socket(error)) => return Err(error),
            }
        }
    }

    /// Waits for the next request.
    ///
    /// The master gets a long timeout, because it connects before the snapshot's cut and sends its
    /// request only afterwards. Other peers get the short handshake timeout, so that idle
    /// connections can't exhaust our connection limit.
    fn next_request(&mut self) -> io::Result<ReceivedFrame> {
        self.watch.enter(if self.role == Role::Node {
            Phase::Request
        } else {
            Phase::Handshake
        });
        self.next_frame(true)
    }

    /// Waits for the next frame, under whichever watchdog timeout is currently running.
    ///
    /// If `times_frame` is set, we switch to the frame timeout once part of the frame has arrived,
    /// and stop the timeout when it is complete. Otherwise the current timeout keeps running, as it
    /// must during the handshake.
    fn next_frame(&mut self, times_frame: bool) -> io::Result<ReceivedFrame> {
        let mut is_timed = !times_frame;
        loop {
            match self.take_request() {
                Ok(Some(frame)) => {
                    if times_frame {
                        self.watch.enter(Phase::Idle);
                    }
                    return Ok(frame);
                }
                Ok(None) => {}
                Err(error) => {
                    self.reject(Header::default(), &Rejection::of_frame(&error))?;
                    self.stream.linger();
                    return Err(io::Error::new(io::ErrorKind::InvalidData, error));
                }
            }
            if self.input.is_mid_frame() && !is_timed {
                is_timed = true;
                self.watch.enter(Phase::Frame);
            }
            if self.input.fill(&mut self.stream)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Returns the next request from the receive buffer, if it has arrived completely.
    fn take_request(&mut self) -> Result<Option<ReceivedFrame>, FrameError> {
        let Some(frame) = self.input.take()? else {
            return Ok(None);
        };
        frame.header.check_request(self.requires_checksums)?;
        Ok(Some(frame))
    }

    fn handle(&mut self, frame: &ReceivedFrame) -> Result<(), RequestFailure> {
        match frame.kind() {
            Some(Kind::SnapshotStatus) => {
                let status = self.service.status();
                Ok(self.reply(frame.header, Kind::SnapshotStatus, 0, &status)?)
            }
            Some(Kind::SnapshotList) => {
                let () = self.decode(frame)?;
                let listed = self
                    .service
                    .schedule
                    .snapshots()
                    .map_err(|error| error_for_peer(&error))?;
                Ok(self.reply(frame.header, Kind::SnapshotList, 0, &&*listed)?)
            }
            Some(kind @ Kind::SnapshotPredecessor) => {
                let found = self.service.schedule.predecessor(self.decode(frame)?);
                let origin = found.map_err(|error| error_for_peer(&error))?;
                Ok(self.reply(frame.header, kind, 0, &origin)?)
            }
            Some(kind @ Kind::SnapshotLeaving) => {
                let () = self.decode_for(frame, Role::Node)?;
                let is_leaving = self.service.is_leaving.load(Ordering::SeqCst);
                Ok(self.reply(frame.header, kind, 0, &is_leaving)?)
            }
            Some(kind @ Kind::SnapshotNames) => {
                let () = self.decode_for(frame, Role::Admin)?;
                let body = names_reply(&self.service.config)?;
                Ok(self.send(frame.header, kind, 0, |out| out.extend_from_slice(&body))?)
            }
            Some(kind @ Kind::SnapshotRead) => {
                let body = read_reply(&self.service.config, &self.decode_for(frame, Role::Admin)?)?;
                Ok(self.send(frame.header, kind, 0, |out| out.extend_from_slice(&body))?)
            }
            Some(Kind::SnapshotCollect) => {
                let request = self.decode_for(frame, Role::Node)?;
                self.collect(frame.header, request)
            }
            Some(Kind::SnapshotCreate) => {
                let request = self.decode_for(frame, Role::Admin)?;
                self.create(frame.header, &request)
            }
            Some(Kind::SnapshotCheck) => {
                let request = self.decode_for(frame, Role::Node)?;
                self.check_file(frame.header, &request)
            }
            Some(Kind::SnapshotLoad) => {
                let request = self.decode_for(frame, Role::Admin)?;
                self.load(frame.header, &request)
            }
            Some(kind @ Kind::SnapshotCancel) => {
                let () = self.decode_for(frame, Role::Admin)?;
                self.service.master.control().cancel();
                Ok(self.reply(frame.header, kind, 0, &())?)
            }
            Some(Kind::Bye) => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            known => {
                let message = format!(
                    "a snapshot process does not serve requests of kind {:#04x}",
                    frame.header.kind
                );
                let error = Rejection::new(Status::UnknownKind, message);
                if known.is_some() {
                    return Err(error.into());
                }
                self.reject(frame.header, &error)?;
                self.stream.linger();
                Err(io::Error::new(io::ErrorKind::InvalidData, error.message).into())
            }
        }
    }

    /// Handles SNAPSHOT_CREATE by creating a snapshot, and replies once its backup copy (if
    /// configured) is verified.
    fn create(&mut self, header: Header, request: &SnapshotCreate) -> Result<(), RequestFailure> {
        let service = Arc::clone(&self.service);
        let wanted = match *request {
            SnapshotCreate::Full => SnapshotRequest::Full,
            SnapshotCreate::Scheduled => SnapshotRequest::Scheduled,
            SnapshotCreate::Incremental => SnapshotRequest::Incremental,
            SnapshotCreate::Rotating(keep) => SnapshotRequest::Rotating(keep),
            SnapshotCreate::RotatingIncremental(keep) => SnapshotRequest::RotatingIncremental(keep),
            SnapshotCreate::Job(occasion, baseline) => SnapshotRequest::Job(occasion, baseline),
        };
        let total = if service.config.is_on_demand() {
            0
        } else {
            service.config.k().saturating_mul(self.n.into())
        };
        let progress = Mutex::new((0, total));
        let published = Mutex::new(None);
        let mut observe = |update| match update {
            SnapshotUpdate::Progress(now) => *progress.lock() = (now.done, now.total),
            SnapshotUpdate::Published(file) => *published.lock() = Some(file),
        };
        let mut reported = None;
        // We ignore errors, so that the snapshot continues even if the peer has disconnected.
        let report = || {
            // The peer times out unless the master advances, with this snapshot or an earlier one.
            let advanced_at = service.master.control().advanced_at();
            if advanced_at != reported {
                reported = advanced_at;
                let progress = *progress.lock();
                let _ = self.send_progress(header, progress);
            }
            let published = published.lock().take();
            if let Some(file) = published {
                let _ = self.reply(header, Kind::SnapshotCreate, flags::MORE, &file);
            }
        };
        let create = || service.master.create(wanted, &service.stats, &mut observe);
        let create_once = || {
            service
                .recent_requests
                .create_once(header.request_id, create)
        };
        let created = with_reports(create_once, report);
        let created = created.map_err(|error| error_for_peer(&error))?;
        let progress = progress.into_inner();
        let _ = self.send_progress(header, progress);
        if wanted == SnapshotRequest::Scheduled {
            // A host that is shutting down only waits for the file.
            let _ = self.reply(header, Kind::SnapshotCreate, flags::MORE, &Some(&created));
        }
        let mut is_peer_waiting = || self.send_progress(header, progress).is_ok();
        service
            .backups
            .copy(&created, OUTAGE_TIMEOUT, &mut is_peer_waiting)
            .map_err(|error| error_for_peer(&error))?;
        Ok(self.reply(header, Kind::SnapshotCreate, 0, &created)?)
    }

    fn send_progress(&mut self, header: Header, (done, total): (u64, u64)) -> io::Result<()> {
        self.reply(
            header,
            Kind::SnapshotProgress,
            flags::MORE,
            &SnapshotProgress { done, total },
        )
    }

    fn reply<T: Serialize>(
        &mut self,
        request: Header,
        kind: Kind,
        more: u16,
        message: &T,
    ) -> io::Result<()> {
        self.send(request, kind, more, |out| {
            out.extend_from_slice(&control::encode(message))
        })
    }

    fn send(
        &mut self,
        request: Header,
        kind: Kind,
        more: u16,
        body: impl FnOnce(&mut Vec<u8>),
    ) -> io::Result<()> {
        let mut out = Vec::new();
        let at = begin_frame(&mut out);
        body(&mut out);
        let header = Header {
            kind: kind as u8,
            flags: flags::REPLY | more,
            request_id: request.request_id,
            ..Header::default()
        };
        finish_frame(&mut out, at, header, true);
        self.write(&out)
    }

    fn reject(&mut self, request: Header, error: &Rejection) -> io::Result<()> {
        self.service.rejections.count(error);
        let mut out = Vec::new();
        error.emit(&mut out, request);
        self.write(&out)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.watch.enter(Phase::Write);
        for step in bytes.chunks(STEP_BYTES) {
            self.stream.write_all(step)?;
        }
        self.watch.enter(Phase::Idle);
        Ok(())
    }

    /// Decodes a request that only peers with the given role are allowed to send.
    fn decode_for<T: DeserializeOwned>(
        &self,
        frame: &ReceivedFrame,
        role: Role,
    ) -> Result<T, Rejection> {
        if self.role != role {
            let message = format!(
                "this request needs the role {role}, but the connection has the role {}",
                self.role
            );
            return Err(Rejection::new(Status::Denied, message));
        }
        self.decode(frame)
    }

    fn decode<T: DeserializeOwned>(&self, frame: &ReceivedFrame) -> Result<T, Rejection> {
        let decoded = control::decode(self.input.body(frame));
        decoded.map_err(|error| Rejection::new(Status::Malformed, error.to_string()))
    }
}

impl Service {
    fn status(&self) -> SnapshotterStatus {
        let counts = self.stats.counts();
        let freshness = self.schedule.freshness();
        let is_advancing = self.master.is_advancing();
        let is_overdue = self.schedule.is_overdue(&freshness, &counts, is_advancing);
        let unreadable = self.unreadable().unwrap_or_default();
        SnapshotterStatus {
            id: self.id,
            master: self.config.snapshot().master == self.id,
            pid: std::process::id(),
            ok: counts.ok,
            aborted: counts.aborted,
            last_error: counts.last_error,
            last: counts.last.map(|created| created.name).unwrap_or_default(),
            rejected: self.rejections.report(),
            poisoned_blocks: freshness.newest.map_or(0, |newest| newest.poisoned_blocks),
            age_ms: freshness.age.map(|age| age.as_millis() as u64),
            unsaved_ms: freshness.unsaved.as_millis() as u64,
            is_overdue,
            is_advancing,
            backup: self.backups.status(),
            recovery: self.recovery.status(),
            unreadable: mcomp_wire::limits::truncate_message(&unreadable).to_owned(),
            settings: control::RunningSettings {
                values: self.config.snapshotter_settings(),
                overridden: self.config.overridden_keys(),
            },
        }
    }

    /// Returns the error from an unreadable file in the local folder or the backup, if one is
    /// preventing pruning.
    pub(crate) fn unreadable(&self) -> Option<String> {
        self.schedule
            .unreadable()
            .or_else(|| self.backups.unreadable())
    }
}

/// Converts an error into the rejection that we send to the requesting peer.
fn error_for_peer(error: &SnapshotError) -> Rejection {
    match error {
        SnapshotError::Request(RequestError::Rejected {
            name,
            status,
            message,
            ..
        }) => Rejection::new(*status, format!("{name} refused: {message}")),
        error => Rejection::new(error.status(), error.to_string()),
    }
}

mod bulk;
mod collect;
mod handshake;
pub(crate) mod repeats;

#[cfg(test)]
mod tests;
