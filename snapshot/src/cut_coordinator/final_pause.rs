//! The owner's side of a *final pause*, which keeps clients from changing anything while a cluster
//! saves the snapshot that ends it. Without it, the servers would go on acknowledging writes after
//! the cut, and take them along when they stop.
//!
//! Unlike a cut, the pause belongs to whoever ends the cluster, so it can span several snapshots.
//! One thread for each server holds a connection, and repeats PAUSE_WRITES on it, or on a new one
//! if the server has restarted. The reply has a number that changes if the pause was interrupted.
//!
//! If the pause fails, we still save: a snapshot without the last writes is better than none.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use mcomp_client::snapshot::RequestError;
use mcomp_client::snapshot::connect::{connect_with, timeouts};
use mcomp_config::Config;
use mcomp_net::{CallError, Cancellation, ConnectError, Connection, Timeouts};
use mcomp_process::spawn_thread;
use mcomp_wire::control::{PauseWrites, ServerState, ServerStatus, WritesPaused};
use mcomp_wire::timeouts::Timeout;
use mcomp_wire::{Kind, Role, Status};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::SnapshotError;

/// How long we wait for a server to pause. We ignore `client.timeout`, because a long one could use
/// up the time that a job has left for its snapshot.
const REPLY_TIMEOUT: Timeout = Timeout::from_secs(5);
/// The delay before we ask a busy server again.
const BUSY_DELAY: Duration = Duration::from_millis(20);
/// How often we check that a server still has our pause.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Pauses a cluster's writes until it is dropped, or this process dies.
#[derive(Debug)]
pub struct FinalPause {
    servers: Vec<PausedServer>,
    start: PauseStart,
}

/// The start of a [`FinalPause`], which the snapshot must wait for.
#[derive(Clone, Debug)]
pub struct PauseStart(Arc<Mutex<Receiver<Infallible>>>);

/// The writes that a snapshot might miss in spite of its [`FinalPause`].
#[derive(Debug, Default)]
pub struct PauseGaps {
    /// Why some server might have accepted writes after the cut.
    failure: Option<SnapshotError>,
    /// Whether a program can store through a mapping without userfaultfd.
    has_unseen_stores: bool,
}

/// The channels to and from one server's thread.
#[derive(Debug)]
struct PausedServer {
    name: String,
    keep: Sender<PauseWrites>,
    /// Gets the first failure, or else [`WritesPaused::has_unseen_stores`] in answer to `keep`.
    verdict: Receiver<Result<bool, SnapshotError>>,
    latest: LatestReply,
}

/// A server's reply to the latest PAUSE_WRITES, or `None` if that has failed.
type LatestReply = Arc<Mutex<Option<WritesPaused>>>;

/// The state of that thread.
struct Holder {
    config: Config,
    id: u32,
    name: String,
    connection: Option<Connection>,
    latest: LatestReply,
}

/// A server's answer to PAUSE_WRITES.
#[derive(Clone, Copy)]
enum Answer {
    /// The pause of the segment with this ID.
    Paused(Uuid, WritesPaused),
    /// The server's machine refuses connections, so no client can write there either.
    Down,
}

impl FinalPause {
    /// Begins to pause the writes on all servers, without waiting for them.
    pub fn begin(config: &Config) -> FinalPause {
        let (starting, started) = channel();
        let mut servers = Vec::new();
        for (id, entry) in (0..).zip(config.servers()) {
            let name = format!("server {id} ({})", entry.address);
            let latest = LatestReply::default();
            let holder = Holder {
                config: config.clone(),
                id,
                name: name.clone(),
                connection: None,
                latest: Arc::clone(&latest),
            };
            let (keep, requests) = channel();
            let (report, verdict) = channel();
            let starting = starting.clone();
            let thread_report = report.clone();
            let hold = move || holder.run(starting, &requests, &thread_report);
            if let Err(error) = spawn_thread("pause", hold) {
                let _ = report.send(Err(SnapshotError::Thread(error)));
            }
            servers.push(PausedServer {
                name,
                keep,
                verdict,
                latest,
            });
        }
        FinalPause {
            servers,
            start: PauseStart(Arc::new(Mutex::new(started))),
        }
    }

    /// Returns a handle with which any thread can wait for the servers.
    pub fn start(&self) -> PauseStart {
        self.start.clone()
    }

    /// Whether no other owner is ahead of us, as when several hosts shut down together. The first
    /// server that replies decides, so that all owners agree.
    pub(crate) fn is_first(&self) -> bool {
        self.replies().next().is_none_or(|reply| reply.is_first)
    }

    /// Whether another owner has saved a snapshot, and no server has accepted a write since.
    pub(crate) fn is_saved(&self) -> bool {
        if !self.replies().any(|reply| reply.is_saved) {
            return false;
        }
        // Some replies could be from just before that owner told its servers.
        std::thread::sleep(2 * CHECK_INTERVAL);
        self.replies().all(|reply| reply.is_saved)
    }

    fn replies(&self) -> impl Iterator<Item = WritesPaused> {
        self.servers
            .iter()
            .filter_map(|server| *server.latest.lock())
    }

    /// Ends a pause that waits for a host, if the `statuses` of all servers show that no restore is
    /// coming: the host is back with its memory, or an operator has accepted the loss.
    pub(crate) fn end_after_reboot(config: &Config, statuses: &[ServerStatus]) {
        use ServerState::{PausedForReboot, Serving};
        let states = || statuses.iter().map(|status| &status.state);
        if !states().all(|state| matches!(state, Serving | PausedForReboot))
            || !states().any(|state| *state == PausedForReboot)
        {
            return;
        }
        // Another host might have begun to shut down, which only an owner can rule out.
        let pause = FinalPause::begin(config);
        pause.start().wait();
        if pause.replies().filter(|reply| !reply.expects_stop).count() == statuses.len() {
            pause.keep_for_reboot(Duration::ZERO, |_| false);
        }
    }

    /// Tells the servers that the snapshot is saved. They then stay paused until they stop or are
    /// restored, even if this process exits, but for at most `time`.
    pub fn keep_for(self, time: Duration) -> PauseGaps {
        self.keep_for_reboot(time, |_| true)
    }

    /// Like [`FinalPause::keep_for`], if only some servers are about to stop. The others stay
    /// paused even if they restart, until a restore or [`FinalPause::end_after_reboot`].
    pub(crate) fn keep_for_reboot(self, time: Duration, stops: impl Fn(u32) -> bool) -> PauseGaps {
        let keep_secs = u16::try_from(time.as_secs()).unwrap_or(u16::MAX);
        for (id, server) in (0..).zip(&self.servers) {
            // If there is no thread, its verdict says why.
            let _ = server.keep.send(PauseWrites {
                keep_secs,
                is_for_other_host: !stops(id),
            });
        }
        let deadline = Instant::now() + REPLY_TIMEOUT.get();
        let mut gaps = PauseGaps::default();
        for PausedServer { name, verdict, .. } in self.servers {
            let left = deadline.saturating_duration_since(Instant::now());
            let silence = CallError::TimedOut(REPLY_TIMEOUT.get());
            let timed_out = |_| Err(SnapshotError::call(name, silence));
            match verdict.recv_timeout(left).unwrap_or_else(timed_out) {
                Ok(has_unseen_stores) => gaps.has_unseen_stores |= has_unseen_stores,
                Err(error) => gaps.failure = gaps.failure.or(Some(error)),
            }
        }
        gaps
    }
}

impl PauseStart {
    /// Waits until each server has paused, or has failed to.
    pub fn wait(self) {
        // The channel disconnects when the last thread is done with its first attempt.
        let _ = self.0.lock().recv();
    }
}

impl PauseGaps {
    /// Returns a warning if the pause has failed on some server.
    pub fn about_servers(&self) -> Option<String> {
        let failure = self.failure.as_ref()?;
        Some(format!(
            "could not pause all writes for the last snapshot ({failure}), so any that programs \
             made while it was being saved might not be saved"
        ))
    }

    /// Returns a warning if there is a writable mapping that no server can pause.
    pub fn about_mappings(&self) -> Option<&'static str> {
        self.has_unseen_stores.then_some(
            "a program was mapping the memory without userfaultfd, so its stores after the last \
             snapshot are not saved: end such programs before you stop the cluster",
        )
    }

    /// Logs both warnings, for a process that has no user to tell.
    pub fn log(&self) {
        let about_servers = self.about_servers();
        for warning in about_servers
            .as_deref()
            .into_iter()
            .chain(self.about_mappings())
        {
            tracing::warn!("{warning}");
        }
    }
}

impl Holder {
    /// Holds the pause until `keep` delivers the last request, or disconnects.
    fn run(
        mut self,
        starting: Sender<Infallible>,
        keep: &Receiver<PauseWrites>,
        report: &Sender<Result<bool, SnapshotError>>,
    ) {
        let hold = PauseWrites::default();
        let fail = |error| drop(report.send(Err(error)));
        // After a failure we go on trying, to lose as few writes as possible.
        let first = self.ask(hold).map_err(fail).unwrap_or(Answer::Down);
        drop(starting);
        loop {
            let request = match keep.recv_timeout(CHECK_INTERVAL) {
                Ok(request) => request,
                Err(RecvTimeoutError::Timeout) => hold,
                Err(RecvTimeoutError::Disconnected) => break,
            };
            let is_last = request != hold;
            match self.ask(request) {
                Ok(answer) if !answer.continues(first) => {
                    let reason = "it has served clients in the meantime";
                    fail(SnapshotError::unavailable(&self.name, reason));
                }
                Ok(answer) if is_last => drop(report.send(Ok(answer.has_unseen_stores()))),
                Err(error) if is_last => fail(error),
                // The next answer tells us whether the pause has lasted.
                Ok(_) | Err(_) => {}
            }
            if is_last {
                break;
            }
        }
        if let Some(connection) = self.connection {
            connection.close();
        }
    }

    /// Sends PAUSE_WRITES. We try again if the server is waiting for earlier requests, or is
    /// stopping, or has closed our connection.
    fn ask(&mut self, request: PauseWrites) -> Result<Answer, SnapshotError> {
        let deadline = Instant::now() + REPLY_TIMEOUT.get();
        loop {
            let was_connected = self.connection.is_some();
            let answer = self.ask_once(request);
            *self.latest.lock() = match answer {
                Ok(Answer::Paused(_, reply)) => Some(reply),
                Ok(Answer::Down) | Err(_) => None,
            };
            let error = match answer {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let is_transient = matches!(error.status(), Status::Busy | Status::Stopping);
            let has_lost_connection = was_connected && self.connection.is_none();
            if !(is_transient || has_lost_connection) || Instant::now() >= deadline {
                return Err(error);
            }
            if is_transient {
                std::thread::sleep(BUSY_DELAY);
            }
        }
    }

    fn ask_once(&mut self, request: PauseWrites) -> Result<Answer, SnapshotError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => match self.connect()? {
                Some(connection) => self.connection.insert(connection),
                None => return Ok(Answer::Down),
            },
        };
        let segment = connection.handshake().welcome.segment;
        match connection.call(Kind::PauseWrites, &request) {
            Ok(paused) => Ok(Answer::Paused(segment, paused)),
            Err(error) => {
                let error = SnapshotError::call(&self.name, error);
                // Closing the connection after BUSY would end the pause.
                if !error.is_rejected(Status::Busy) {
                    self.connection = None;
                }
                Err(error)
            }
        }
    }

    /// Returns `None` if the server is down.
    fn connect(&self) -> Result<Option<Connection>, SnapshotError> {
        let mut is_down = false;
        let to_error = |error: ConnectError| {
            is_down = error.has_no_listener();
            RequestError::connect(&self.name, error)
        };
        let connected = connect_with(
            &self.config,
            self.config.servers()[self.id as usize].address.to_string(),
            (self.id, 0),
            Role::Node,
            Timeouts {
                request: REPLY_TIMEOUT.get(),
                ..timeouts(&self.config)
            },
            &Cancellation::default(),
            to_error,
        );
        match connected {
            Ok(connection) => Ok(Some(connection)),
            Err(_) if is_down => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl Answer {
    /// Whether the server can't have accepted a write since its `first` answer. One that is down
    /// now has left the pause in its segment.
    fn continues(self, first: Answer) -> bool {
        match (first, self) {
            (_, Answer::Down) => true,
            (Answer::Down, Answer::Paused(..)) => false,
            (Answer::Paused(first_segment, first), Answer::Paused(segment, now)) => {
                (first_segment, first.number) == (segment, now.number)
            }
        }
    }

    fn has_unseen_stores(self) -> bool {
        matches!(self, Answer::Paused(_, paused) if paused.has_unseen_stores)
    }
}
