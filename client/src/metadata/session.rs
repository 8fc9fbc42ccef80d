//! Sessions, through which a program sends metadata commands and holds locks.
//!
//! A session numbers its commands, and the servers keep each reply until we acknowledge it. A
//! command that we resend is therefore executed only once, as with the client sessions in Raft. A
//! background thread sends heartbeats. If they stop, the session expires and the servers release
//! its locks.
//!
//! If we get no reply to a command that acquires something, such as a lock, we might be holding it
//! without knowing. We then queue a *cleanup* command that releases it, and the heartbeat thread
//! retries the cleanup until the servers reply.
//!
//! Cloning a virtual machine can leave two processes with the same session. Each request carries a
//! random nonce, and the servers return a stored reply only for a matching nonce. When one copy
//! notices the other, it reports this, and both lose the session.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use mcomp_net::{Cancellation, HelperThreads, boot_time};
use mcomp_process::process_identity;
use mcomp_process::thread::{self, Thread};
use mcomp_wire::meta::{
    Allocation, Command, CommandReply, CommandRequest, CommandResult, FIRST_WAIT, Fence, Lease,
    PastCommand, Query, QueryResult, is_ephemeral,
};
use mcomp_wire::timeouts::Timeout;
use mcomp_wire::{Kind, Status, control, limits};
use uuid::Uuid;

use super::{MetadataCallError, Purpose, explain_timeout};
use crate::lock::{Condvar, Mutex};
use crate::{Cluster, Error, Outcome};

/// How long a session survives without a heartbeat, unless the program chooses otherwise.
pub(super) const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// Delay before we retry a failed heartbeat.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a caller waits for the servers to free its unpublished allocations
/// ([`Command::Discard`]) before leaving the retries to the heartbeat thread.
const DISCARD_TIMEOUT: Timeout = Timeout::from_secs(2);
/// When a mapping is dropped, we tell the servers that they can reuse its memory. This is how long
/// the drop waits for their reply before the heartbeat thread takes over.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long [`Lock::revoke`] waits for the metadata log, and then for each server. That is enough
/// for a Raft election or a restart, but doesn't hold up a Ctrl-C for long.
const REVOKE_TIMEOUT: Timeout = Timeout::from_secs(5);
/// The longest that dropping a session waits for servers that are running, but have no majority.
const CLOSE_TIMEOUT: Timeout = Timeout::from_secs(5);
/// The longest that a command is allowed to wait for a lock or at a barrier.
const MAX_WAIT: Duration = Duration::from_millis(limits::MAX_WAIT_MS);

/// A program's registration with the cluster, through which it manages allocations, leases and
/// locks.
///
/// A background thread keeps the session alive with heartbeats. When the session is closed or
/// expires, its locks are released, and its allocations with the label
/// [`EPHEMERAL`](crate::EPHEMERAL) are freed. Its other unleased allocations remain. They
/// pass to the cluster if the session was closed, and become *orphans* if it expired. Dropping a
/// session closes it, like [`Session::close`].
///
/// If a virtual machine is cloned while it has a session, both copies lose the session at their
/// next heartbeats.
///
/// # Errors
///
/// - [`Error::Metadata`]: the servers rejected the command, and it had no effect.
/// - [`Error::Unknown`]: no reply arrived, and the command might have been executed. Calling the
///   method again sends a new command, which is not deduplicated against the first.
#[derive(Debug)]
pub struct Session {
    inner: Arc<SessionInner>,
    /// The heartbeat thread, or `None` once the session has been closed.
    heartbeat: Option<Heartbeat>,
}

/// The thread that sends a session's heartbeats.
#[derive(Debug)]
struct Heartbeat {
    thread: Thread,
    /// A channel that disconnects when the thread exits, which lets us wait for the thread with a
    /// timeout. The mutex exists only to make `Session` `Sync`.
    running: Mutex<Receiver<Infallible>>,
    helpers: HelperThreads,
}

#[derive(Debug)]
struct SessionInner {
    cluster: Cluster,
    id: Uuid,
    /// The process that opened the session. A forked child must not use it.
    process: u32,
    ttl: Duration,
    /// The sequence numbers of our commands, and the cleanup commands that the heartbeat thread
    /// still has to send. This is a leaf lock, never held during IO.
    numbers: Mutex<CommandNumbers>,
    /// Signalled when a command finishes, to wake threads that are waiting because too many
    /// commands were in flight.
    replied: Condvar,
    /// Whether the servers have terminated the session. Relaxed is enough: a thread that reads a
    /// stale `false` just gets the error from the servers instead.
    lost: AtomicBool,
    /// The [`boot_time`] in milliseconds until which the session can't have expired. Relaxed is
    /// enough, because a stale value is merely more conservative.
    alive_until_ms: AtomicU64,
    /// Set when this program closes the session, to stop the heartbeat thread. Never locked
    /// together with `numbers`.
    is_closing: Mutex<bool>,
    /// Whether the heartbeat thread should close the session on the servers before it exits.
    /// Relaxed is enough: we set this before `is_closing`, whose lock provides the ordering.
    closes_in_background: AtomicBool,
    /// Wakes the heartbeat thread.
    wake: Condvar,
}

#[derive(Debug, Default)]
struct CommandNumbers {
    last: u64,
    /// The numbers of ordinary commands that are still waiting for a reply.
    open: BTreeSet<u64>,
    /// How many blocking commands, such as lock acquisitions, we have sent. They are numbered
    /// separately, starting at [`FIRST_WAIT`], so that a long wait doesn't hold up the
    /// acknowledgement of other replies.
    last_wait: u64,
    /// How many blocking commands are still waiting for a reply.
    waiting: usize,
    /// Commands that release locks, mapped memory or allocations which we might hold without
    /// knowing, because a reply was lost. The heartbeat thread retries them until the servers
    /// reply.
    cleanups: VecDeque<Command>,
}

impl CommandNumbers {
    /// Returns the highest command number up to which all commands have finished. The servers can
    /// discard their stored replies up to this number.
    fn acked_up_to(&self) -> u64 {
        self.open.first().map_or(self.last, |first| first - 1)
    }

    /// Assigns a number to a new command. Returns `None` if too many commands are in flight,
    /// because the servers store only a limited number of replies per session.
    fn next(&mut self, may_wait: bool) -> Option<u64> {
        if may_wait {
            if self.waiting == limits::MAX_WAITING {
                return None;
            }
            let number = FIRST_WAIT + self.last_wait;
            self.last_wait += 1;
            self.waiting += 1;
            return Some(number);
        }
        let number = self.last + 1;
        if number - self.acked_up_to() > limits::MAX_IN_FLIGHT as u64 {
            return None;
        }
        self.last = number;
        self.open.insert(number);
        Some(number)
    }

    fn close(&mut self, number: u64) {
        if number >= FIRST_WAIT {
            self.waiting -= 1;
        } else {
            self.open.remove(&number);
        }
    }
}

impl Cluster {
    /// Opens a session that expires after ten seconds without a heartbeat.
    pub fn session(&self) -> Result<Session, Error> {
        self.session_with_ttl(DEFAULT_TTL)
    }

    /// Opens a session that expires after `ttl` without a heartbeat. `ttl` must be between 0.5
    /// seconds and 1 hour.
    pub fn session_with_ttl(&self, ttl: Duration) -> Result<Session, Error> {
        self.open_session(ttl, || {})
    }

    /// Opens a session. If the servers terminate it, the heartbeat thread calls `on_lost`.
    pub(super) fn open_session(
        &self,
        ttl: Duration,
        on_lost: impl FnOnce() + Send + 'static,
    ) -> Result<Session, Error> {
        let command = Command::OpenSession {
            token: Uuid::new_v4(),
            ttl_ms: ttl.as_millis() as u64,
        };
        let request = CommandRequest::without_session(command);
        let sent = boot_time();
        let deadline = Instant::now() + self.pool(0).timeout();
        let reply = send_command(self, &request, deadline)?;
        let CommandResult::Session { id, .. } = reply.result else {
            return Err(self.unexpected_reply());
        };
        self.prefer_leader();
        let inner = Arc::new(SessionInner {
            cluster: self.whole(),
            id,
            process: process_identity(),
            ttl,
            numbers: Mutex::default(),
            replied: Condvar::new(),
            lost: AtomicBool::new(false),
            alive_until_ms: AtomicU64::new((sent + ttl).as_millis() as u64),
            is_closing: Mutex::new(false),
            closes_in_background: AtomicBool::new(false),
            wake: Condvar::new(),
        });
        let session = Arc::clone(&inner);
        let (end, running) = channel();
        let helpers = HelperThreads::new(self.cancellation());
        let thread_helpers = helpers.clone();
        let thread = thread::spawn(c"mcomp-session", move || {
            thread_helpers.register_current_thread();
            session.send_heartbeats();
            if session.lost.load(Ordering::Relaxed) {
                on_lost();
            } else if session.closes_in_background.load(Ordering::Relaxed) {
                session.close_until_expiry();
            }
            drop(end);
        });
        let thread = thread.map_err(|source| Error::Io {
            what: "starting the thread of the session",
            source: Arc::new(source),
        })?;
        Ok(Session {
            inner,
            heartbeat: Some(Heartbeat {
                thread,
                running: Mutex::new(running),
                helpers,
            }),
        })
    }

    /// Sends a command without opening a session. Waits for at most
    /// [`Options::timeout`](crate::Options::timeout).
    pub(crate) fn send_without_session(&self, request: &CommandRequest) -> Result<(), Error> {
        send_command(self, request, Instant::now() + self.pool(0).timeout()).map(drop)
    }

    /// Closes a session on behalf of a process that has exited.
    pub(crate) fn close_exited_session(&self, session: Uuid) {
        if let Err(error) = self.send_without_session(&CommandRequest::closing(session)) {
            tracing::debug!(
                %session,
                %error,
                "cannot close the session of an exited program: it is closed already or will expire"
            );
        }
    }
}

/// Sends a command, retrying until a server replies or `deadline` passes.
pub(super) fn send_command(
    cluster: &Cluster,
    request: &CommandRequest,
    deadline: Instant,
) -> Result<CommandReply, Error> {
    send_encoded(
        cluster,
        request,
        || control::encode(request),
        deadline,
        Purpose::Call,
    )
}

/// Like [`send_command`], but calls `encode` to build the request anew for each attempt.
fn send_encoded(
    cluster: &Cluster,
    request: &CommandRequest,
    encode: impl Fn() -> Vec<u8>,
    deadline: Instant,
    purpose: Purpose,
) -> Result<CommandReply, Error> {
    let unknown = |message: String| cluster.pool(0).label().unknown(message);
    let error = match cluster.call_metadata(Kind::Command, encode, deadline, purpose) {
        Ok(reply) => return Ok(reply),
        Err(error) => error,
    };
    match error {
        // The servers might discard the reply to a blocking command before we have received it.
        // We then can't tell whether the command succeeded.
        MetadataCallError::Rejected(Status::ResultLost, message)
        | MetadataCallError::RejectedLate(Status::ResultLost, message)
            if request.command.may_wait() =>
        {
            Err(unknown(message))
        }
        // The session is gone, but an earlier attempt might have been executed while it still
        // existed, typically just before a network outage.
        MetadataCallError::RejectedLate(status @ Status::NoSession, message)
            if outlasts_session(&request.command) =>
        {
            let query = Query::Outcome {
                session: request.session,
                number: request.number,
                nonce: request.nonce,
            };
            let left = deadline.saturating_duration_since(Instant::now());
            match cluster.query_within(&query, left) {
                Ok(QueryResult::Outcome(PastCommand::Done(reply))) => Ok(*reply),
                Ok(QueryResult::Outcome(PastCommand::NoEffect)) => {
                    Err(Error::Metadata { status, message })
                }
                Err(Error::Cancelled(_)) => Err(Error::Cancelled(Outcome::Unknown)),
                _ => Err(unknown(message)),
            }
        }
        MetadataCallError::Rejected(status, message)
        | MetadataCallError::RejectedLate(status, message) => {
            Err(Error::Metadata { status, message })
        }
        MetadataCallError::Unreachable(error) => Err(error),
        MetadataCallError::NoReply(error) => match explain_timeout(error) {
            Error::Unavailable(error) => Err(Error::Unknown(error)),
            error => Err(unknown(error.to_string())),
        },
        MetadataCallError::Cancelled(outcome) => Err(Error::Cancelled(outcome)),
    }
}

/// Whether a command's effect still matters after its session has ended.
fn outlasts_session(command: &Command) -> bool {
    match command {
        Command::Allocate(spec) => spec.lease_ms.is_some() || !is_ephemeral(&spec.labels),
        Command::CloseSession
        | Command::KeepAlive
        | Command::Acquire { .. }
        | Command::Discard { .. }
        | Command::Retain { .. }
        | Command::RetainSoftly { .. }
        | Command::Unretain { .. } => false,
        _ => true,
    }
}

impl Session {
    /// Returns the session's ID. Other sessions need it to transfer a lease to this session.
    pub fn id(&self) -> Uuid {
        self.inner.id
    }

    /// Returns the cluster that the session belongs to.
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// Whether the servers have terminated the session, for example because it expired. Its locks
    /// have then been released, and it no longer owns any allocations.
    ///
    /// This is also true in a forked child, because the session belongs to the parent.
    pub fn is_lost(&self) -> bool {
        self.inner.lost.load(Ordering::Relaxed) || self.inner.check_process().is_err()
    }

    /// Whether the servers have heard from this session so recently that it can't have expired.
    #[doc(hidden)]
    pub fn is_confirmed(&self) -> bool {
        !self.is_lost() && self.inner.time_since_contact() < self.inner.ttl
    }

    /// Renews a lease so that it expires `lease_ms` milliseconds from now. Any session that knows
    /// the lease's ID can do this.
    pub fn renew(&self, lease: Uuid, lease_ms: u64) -> Result<Lease, Error> {
        self.lease_command(Command::Renew { lease, lease_ms })
    }

    /// Transfers a lease to the session `to`, with a new fencing token. Once this returns, the
    /// servers reject writes that carry the old token.
    pub fn transfer(&self, lease: Uuid, to: Uuid) -> Result<Lease, Error> {
        let transferred = self.lease_command(Command::Transfer { lease, to })?;
        let partly_done = |error| self.cluster().pool(0).label().partly_done(error);
        let found = self
            .cluster()
            .query_allocation(&Query::Leased { lease })
            .map_err(partly_done)?;
        if let Some(allocation) = found {
            self.cluster().await_ready(allocation)?;
        }
        Ok(transferred)
    }

    fn lease_command(&self, command: Command) -> Result<Lease, Error> {
        match self.command(command)?.result {
            CommandResult::Lease(lease) => Ok(lease),
            _ => Err(self.cluster().unexpected_reply()),
        }
    }

    /// Releases a lease and frees its memory. Returns the allocation's size in bytes, without any
    /// padding.
    pub fn release(&self, lease: Uuid) -> Result<u64, Error> {
        self.free_command(Command::Release { lease })
            .map(|(_, bytes)| bytes)
    }

    /// Frees all orphans, which are the allocations of expired sessions. Returns how many
    /// allocations and how many bytes were freed.
    pub fn free_orphans(&self) -> Result<(u64, u64), Error> {
        self.free_command(Command::FreeOrphans)
    }

    /// Frees this session's unnamed, unleased allocations that carry `label`. See
    /// [`RenewedSession::discard`](super::RenewedSession::discard).
    pub(super) fn discard(&self, label: (String, String)) {
        Cancellation::reset_thread();
        let inner = &self.inner;
        let command = Command::Discard { label };
        inner.numbers.lock().cleanups.push_back(command.clone());
        let is_pending = || inner.numbers.lock().cleanups.contains(&command);
        let deadline = Instant::now() + DISCARD_TIMEOUT.get();
        while is_pending() {
            if Instant::now() >= deadline || inner.send_heartbeat(deadline).is_err() {
                inner.wake.notify_all();
                return;
            }
        }
    }

    /// Releases a mapping's reference to its allocation, so that the servers can reuse the memory.
    /// `taken_by` is the number of the command that acquired the reference.
    pub(super) fn unretain(&self, taken_by: u64) {
        if !self.is_lost() {
            self.inner.release_quickly(Command::Unretain { taken_by });
        }
    }

    /// Tells the heartbeat thread to close the session. We wait for that for at most
    /// [`LEAVE_TIMEOUT`], or not at all if the servers already appear to be down.
    pub(super) fn leave(&mut self) {
        if self.inner.check_process().is_err() {
            return;
        }
        let timeout = if self.inner.is_stalled() {
            Duration::ZERO
        } else {
            LEAVE_TIMEOUT
        };
        self.inner
            .closes_in_background
            .store(true, Ordering::Relaxed);
        let Some(Heartbeat {
            thread,
            mut running,
            ..
        }) = self.stop_heartbeats()
        else {
            return;
        };
        if running.get_mut().recv_timeout(timeout) == Err(RecvTimeoutError::Disconnected) {
            thread.join();
        }
    }

    /// Executes a command that frees memory, and returns how many allocations and bytes it freed.
    pub(super) fn free_command(&self, command: Command) -> Result<(u64, u64), Error> {
        match self.command(command)?.result {
            CommandResult::Freed { allocations, bytes } => Ok((allocations, bytes)),
            _ => Err(self.cluster().unexpected_reply()),
        }
    }

    /// Acquires the lock `name`, waiting for at most `wait`. The lock is held until the returned
    /// value is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::Metadata`] with [`Status::Locked`] if the lock didn't become free in time. Locks
    /// are not reentrant, so another thread of the same session can be the holder.
    pub fn lock(&self, name: &str, wait: Duration) -> Result<Lock, Error> {
        self.acquire(name, 1, wait)
    }

    /// Acquires one permit from the semaphore `name`, which has `permits` permits in total.
    /// Otherwise this works like [`Session::lock`].
    pub fn acquire(&self, name: &str, permits: u32, wait: Duration) -> Result<Lock, Error> {
        let wait = wait.min(MAX_WAIT);
        let wait_ms = wait.as_millis() as u64;
        let command = Command::Acquire {
            name: name.to_owned(),
            permits,
            wait_ms,
        };
        let (number, reply) = self.inner.command(command, wait)?;
        match reply.result {
            CommandResult::Locked { id, fence } => {
                let fence = Fence { id, number: fence };
                Ok(Lock {
                    session: Arc::clone(&self.inner),
                    name: name.to_owned(),
                    number,
                    fence,
                    is_held: true,
                })
            }
            _ => Err(self.cluster().unexpected_reply()),
        }
    }

    /// Waits at the barrier `name` until `parties` threads have arrived, for at most `wait`. The
    /// threads can use the same session or different ones.
    ///
    /// Returns the ID of the round, which increases each time the barrier opens.
    pub fn barrier(&self, name: &str, parties: u32, wait: Duration) -> Result<u64, Error> {
        let wait = wait.min(MAX_WAIT);
        let wait_ms = wait.as_millis() as u64;
        let command = Command::Arrive {
            name: name.to_owned(),
            parties,
            wait_ms,
        };
        match self.inner.command(command, wait)?.1.result {
            CommandResult::Passed { round } => Ok(round),
            _ => Err(self.cluster().unexpected_reply()),
        }
    }

    /// Closes the session even though another thread is still using it to wait for a lock or at a
    /// barrier. That thread gets an error.
    #[doc(hidden)]
    pub fn abandon(&self) -> Result<(), Error> {
        self.command(Command::CloseSession).map(drop)
    }

    /// Closes the session and releases its locks. Its allocations without a lease then belong to
    /// the cluster, except that [ephemeral](crate::EPHEMERAL) ones are freed.
    pub fn close(mut self) -> Result<(), Error> {
        self.shut_down(Purpose::Call)
    }

    /// Like [`Session::close`], but doesn't wait for a cluster that is down. That would only delay
    /// the program's exit, because the session expires anyway.
    pub(super) fn close_quickly(mut self) -> Result<(), Error> {
        self.shut_down(Purpose::Upkeep)
    }

    fn shut_down(&mut self, purpose: Purpose) -> Result<(), Error> {
        if let Err(error) = self.inner.check_process() {
            // The heartbeat thread doesn't exist in a forked child, so we must not touch its
            // handle.
            std::mem::forget(self.heartbeat.take());
            return Err(error);
        }
        let Some(Heartbeat {
            thread,
            mut running,
            helpers,
        }) = self.stop_heartbeats()
        else {
            return Ok(());
        };
        // Wait for the heartbeat thread to exit. It might be in the middle of a heartbeat.
        helpers.receive(running.get_mut());
        thread.join();
        let mut timeout = self.cluster().pool(0).timeout();
        if purpose == Purpose::Upkeep {
            timeout = timeout.min(CLOSE_TIMEOUT.get());
        }
        let deadline = Instant::now() + timeout;
        match self
            .inner
            .command_until(Command::CloseSession, deadline, purpose)
        {
            Ok((_, reply)) => {
                self.cluster().await_freed(&reply.ended_on, reply.index);
                Ok(())
            }
            Err(error) if error.is_metadata(Status::NoSession) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Tells the heartbeat thread to stop and returns it. Returns `None` if it was already stopped.
    fn stop_heartbeats(&mut self) -> Option<Heartbeat> {
        *self.inner.is_closing.lock() = true;
        self.inner.wake.notify_all();
        self.heartbeat.take()
    }

    /// Executes a command. If the command frees allocations, we also wait briefly until their
    /// servers have applied it, so that programs which still have them open can't access them once
    /// we return. An unresponsive server might lag behind.
    pub(crate) fn command(&self, command: Command) -> Result<CommandReply, Error> {
        let (_, reply) = self.inner.command(command, Duration::ZERO)?;
        self.cluster().await_freed(&reply.ended_on, reply.index);
        Ok(reply)
    }

    /// Executes a command and returns its command number. Unlike [`Session::command`], this doesn't
    /// wait for the servers that store the affected memory.
    pub(super) fn numbered_command(&self, command: Command) -> Result<u64, Error> {
        self.inner
            .command(command, Duration::ZERO)
            .map(|(number, _)| number)
    }

    /// Like [`Session::numbered_command`], but also returns the command's result.
    pub(super) fn numbered_result(&self, command: Command) -> Result<(u64, CommandResult), Error> {
        let (number, reply) = self.inner.command(command, Duration::ZERO)?;
        Ok((number, reply.result))
    }

    /// Executes a command that returns an allocation.
    pub(super) fn allocation_command(&self, command: Command) -> Result<Allocation, Error> {
        match self.command(command)?.result {
            CommandResult::Allocation(allocation) => Ok(*allocation),
            _ => Err(self.cluster().unexpected_reply()),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // If closing fails, the session simply expires, because the heartbeats have stopped.
        let _ = self.shut_down(Purpose::Upkeep);
    }
}

impl SessionInner {
    /// Fails in a forked child, because the session, its locks and its command numbers belong to
    /// the parent.
    fn check_process(&self) -> Result<(), Error> {
        if self.process == process_identity() {
            return Ok(());
        }
        let message = "the session and its locks belong to the parent of this forked process: \
                       begin a new session";
        Err(Error::Usage(message.to_owned()))
    }

    /// Executes a command that is allowed to block on the servers for up to `wait`. Returns the
    /// command's number and the reply.
    fn command(&self, command: Command, wait: Duration) -> Result<(u64, CommandReply), Error> {
        self.check_process()?;
        let deadline = Instant::now() + self.cluster.pool(0).timeout() + wait;
        let purpose = if command.may_wait() {
            Purpose::Wait
        } else {
            Purpose::Call
        };
        self.command_until(command, deadline, purpose)
    }

    /// Executes a command, and returns its number and the reply. If the outcome is unknown, this
    /// queues a cleanup command that releases whatever the command might have acquired. The caller
    /// must have checked that we aren't in a forked child.
    fn command_until(
        &self,
        command: Command,
        deadline: Instant,
        purpose: Purpose,
    ) -> Result<(u64, CommandReply), Error> {
        // Give the command a brief chance even if the program has cancelled its calls. This lets a
        // cancelled call release what it has acquired, as long as the servers reply promptly.
        Cancellation::reset_thread();
        let number = self.next_number(command.may_wait(), deadline)?;
        let request = self.request(number, command);
        let result = self.send(&request, deadline, purpose);
        let mut numbers = self.numbers.lock();
        numbers.close(number);
        if result
            .as_ref()
            .is_err_and(|error| error.outcome() == Outcome::Unknown)
        {
            let cleanup = match request.command {
                Command::Acquire { name, .. } | Command::Arrive { name, .. } => {
                    Some(Command::Unlock {
                        name,
                        taken_by: number,
                    })
                }
                Command::Retain { .. } | Command::RetainSoftly { .. } => {
                    Some(Command::Unretain { taken_by: number })
                }
                release @ (Command::Unlock { .. } | Command::Unretain { .. }) => Some(release),
                _ => None,
            };
            if let Some(cleanup) = cleanup {
                numbers.cleanups.push_back(cleanup);
            }
        }
        let needs_cleanup = !numbers.cleanups.is_empty();
        drop(numbers);
        self.replied.notify_all();
        if needs_cleanup {
            self.wake.notify_all();
        }
        result.map(|reply| (number, reply))
    }

    /// Queues a command for the heartbeat thread, which retries it until the servers reply.
    fn send_later(&self, command: Command) {
        self.numbers.lock().cleanups.push_back(command);
        self.wake.notify_all();
    }

    /// Returns the time since we sent the most recent command that succeeded. The session expires
    /// no earlier than `ttl` after that moment.
    fn time_since_contact(&self) -> Duration {
        let alive_until = Duration::from_millis(self.alive_until_ms.load(Ordering::Relaxed));
        (boot_time() + self.ttl).saturating_sub(alive_until)
    }

    /// Whether the servers appear to be down, because a heartbeat is overdue or the heartbeat
    /// thread is still retrying a command. Waiting for another command would then probably be
    /// futile.
    fn is_stalled(&self) -> bool {
        !self.numbers.lock().cleanups.is_empty()
            || self.time_since_contact() > self.ttl / 3 + LEAVE_TIMEOUT
    }

    /// Sends a command that releases something, on behalf of a destructor. We wait for at most
    /// [`LEAVE_TIMEOUT`], or not at all if the servers already appear to be down, and then leave
    /// the retries to the heartbeat thread.
    fn release_quickly(&self, command: Command) {
        if self.is_stalled() {
            return self.send_later(command);
        }
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        match self.command_until(command.clone(), deadline, Purpose::Upkeep) {
            Ok(_) | Err(Error::Metadata { .. }) => {}
            // `command_until` has already queued the command for the heartbeat thread.
            Err(error) if error.outcome() == Outcome::Unknown => {}
            Err(_) => self.send_later(command),
        }
    }

    /// Retries [`Command::CloseSession`] until the servers reply, or until the session would have
    /// expired anyway.
    fn close_until_expiry(&self) {
        let deadline = Instant::now() + self.ttl;
        while Instant::now() < deadline {
            match self.command_until(Command::CloseSession, deadline, Purpose::Upkeep) {
                Ok(_) | Err(Error::Metadata { .. }) => return,
                Err(_) => std::thread::sleep(RETRY_DELAY),
            }
        }
    }

    /// Builds the request for a command. Cloning a virtual machine can leave two processes with the
    /// same session, so the request includes a nonce from the operating system's random source, by
    /// which the servers tell the two apart.
    fn request(&self, number: u64, command: Command) -> CommandRequest {
        CommandRequest {
            session: self.id,
            number,
            acked_up_to: 0,
            command,
            nonce: Uuid::new_v4().as_u64_pair().1,
        }
    }

    /// Sends a command and updates the session's state from the reply. Every command also counts as
    /// a heartbeat.
    fn send(
        &self,
        request: &CommandRequest,
        deadline: Instant,
        purpose: Purpose,
    ) -> Result<CommandReply, Error> {
        // Don't rely on the servers to reject a lost session. We might have given it up because a
        // copy of this process in a cloned virtual machine uses it too. If our report of that
        // didn't arrive, the copy might be keeping the session alive.
        if self.lost.load(Ordering::Relaxed) {
            let message = format!("session {} has ended or expired: open a new one", self.id);
            return Err(Error::Metadata {
                status: Status::NoSession,
                message,
            });
        }
        let sent = boot_time();
        // Each request acknowledges the replies that we have received so far. Recompute that for
        // every attempt, because more replies can arrive in between, and the servers might keep
        // answering "busy" until we acknowledge them.
        let encode = || {
            control::encode(&CommandRequest {
                acked_up_to: self.numbers.lock().acked_up_to(),
                ..request.clone()
            })
        };
        let result = send_encoded(&self.cluster, request, encode, deadline, purpose);
        match &result {
            Ok(_) => {
                let expiry_ms = (sent + self.ttl).as_millis() as u64;
                self.alive_until_ms.fetch_max(expiry_ms, Ordering::Relaxed);
            }
            // For a lease transfer, the missing session might be the recipient. If it is ours, the
            // next heartbeat will find out.
            Err(error)
                if error.is_metadata(Status::NoSession)
                    && matches!(request.command, Command::Transfer { .. }) => {}
            Err(error) if error.is_metadata(Status::NoSession) => self.set_lost(),
            // The servers have discarded the reply to this command number although we never
            // acknowledged it. So another process must be using the same session, which happens
            // when our virtual machine is cloned.
            Err(error) if error.is_metadata(Status::ResultLost) => {
                return Err(self.report_copy(deadline));
            }
            Err(_) => {}
        }
        result
    }

    fn set_lost(&self) {
        self.lost.store(true, Ordering::Relaxed);
        self.wake.notify_all();
    }

    /// Tells the servers that two copies of this process use the session because our virtual
    /// machine was cloned. Both copies then lose the session.
    ///
    /// Returns the error for the command that revealed the other copy. That command's outcome is
    /// unknown, because the other copy might have sent it too.
    fn report_copy(&self, deadline: Instant) -> Error {
        self.set_lost();
        // Ignore the reply. On success, it only says that the session is lost.
        let _ = send_command(
            &self.cluster,
            &self.request(0, Command::ReportCopy),
            deadline,
        );
        let message = format!(
            "session {} is lost, because two copies of a process use it: open a new one",
            self.id
        );
        self.cluster.pool(0).label().unknown(message)
    }

    /// Assigns a number to a new command, blocking while too many commands are in flight.
    fn next_number(&self, may_wait: bool, deadline: Instant) -> Result<u64, Error> {
        let mut numbers = self.numbers.lock();
        let next = self.cluster.cancellation().wait(deadline, |time| {
            let next = numbers.next(may_wait);
            if next.is_none() {
                self.replied.wait_for(&mut numbers, time);
            }
            next
        })?;
        next.ok_or_else(|| {
            let message = "too many commands of this session have no reply yet";
            self.cluster.pool(0).label().timeout(message)
        })
    }

    /// The heartbeat thread's main loop, which runs until the session is closed or lost. Any
    /// commands that were queued for this thread are sent first, and double as heartbeats.
    fn send_heartbeats(&self) {
        // Keep the timeout short, because closing the session waits for a heartbeat in progress.
        let timeout = (self.ttl / 3)
            .min(self.cluster.pool(0).timeout())
            .max(Duration::from_millis(100));
        let mut pause = self.ttl / 3;
        while !self.sleep_unless_closed(pause) && !self.lost.load(Ordering::Relaxed) {
            let result = self.send_heartbeat(Instant::now() + timeout);
            let has_more = !self.numbers.lock().cleanups.is_empty();
            pause = match result {
                Ok(()) if has_more => Duration::ZERO,
                Ok(()) => self.ttl / 3,
                Err(_) => RETRY_DELAY.min(self.ttl / 3),
            };
        }
    }

    /// Sleeps for `pause`, waking early if a command is queued for the heartbeat thread or the
    /// session is closed or lost. Returns whether this program has closed the session.
    fn sleep_unless_closed(&self, pause: Duration) -> bool {
        let mut is_closing = self.is_closing.lock();
        // Check before sleeping, because we might have missed the notification, for example if the
        // session was closed before this thread started.
        if !*is_closing && !self.lost.load(Ordering::Relaxed) {
            self.wake.wait_for(&mut is_closing, pause);
        }
        *is_closing
    }

    /// Sends the oldest command that was queued for the heartbeat thread, or otherwise a
    /// keep-alive. We give it a sequence number if one is available, because conflicting numbers
    /// reveal that a copy of this process in a cloned virtual machine uses the same session.
    fn send_heartbeat(&self, deadline: Instant) -> Result<(), Error> {
        let mut numbers = self.numbers.lock();
        let command = numbers
            .cleanups
            .front()
            .cloned()
            .unwrap_or(Command::KeepAlive);
        let next = numbers.next(false);
        drop(numbers);
        let Some(number) = next else {
            return self
                .send(
                    &self.request(0, Command::KeepAlive),
                    deadline,
                    Purpose::Upkeep,
                )
                .map(drop);
        };
        let request = self.request(number, command);
        let result = self.send(&request, deadline, Purpose::Upkeep);
        let mut numbers = self.numbers.lock();
        numbers.close(number);
        // A queued cleanup command is also finished if the servers reject it. That just means that
        // we didn't hold what it was meant to release.
        let has_reply = matches!(result, Ok(_) | Err(Error::Metadata { .. }));
        if has_reply && numbers.cleanups.front() == Some(&request.command) {
            numbers.cleanups.pop_front();
        }
        drop(numbers);
        self.replied.notify_all();
        match result {
            Err(error) if error.is_metadata(Status::NotFound) => Ok(()),
            result => result.map(drop),
        }
    }
}

/// A held lock, or one permit of a semaphore. Dropping it releases the lock.
///
/// If a program is paused for longer than its session's time to live, it loses the lock without
/// noticing. To make sure that its delayed writes are rejected, pass the lock's
/// [`fence`](Lock::fence) to [`Cluster::fenced`] and write through the result.
#[derive(Debug)]
pub struct Lock {
    session: Arc<SessionInner>,
    name: String,
    /// The number of the command that acquired the lock. It identifies this acquisition when we
    /// unlock.
    number: u64,
    fence: Fence,
    is_held: bool,
}

impl Lock {
    /// Returns the lock's fencing token, whose number increases with each new holder.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// Releases the lock. Fails if the session had already lost it. If the servers don't reply, the
    /// call fails too, but the session keeps retrying in the background.
    pub fn unlock(self) -> Result<(), Error> {
        let timeout = self.session.cluster.pool(0).timeout();
        self.unlock_within(timeout).map(drop)
    }

    /// Like [`Lock::unlock`], but returns only when the servers of these
    /// [handles](Cluster::open) have finished all requests with the lock's fencing token, and
    /// reject further ones. Use it after you have passed the token on to other processes.
    ///
    /// This waits for a few seconds at most. After an error, a server that lags behind the metadata
    /// log might still accept the token.
    #[doc(hidden)]
    pub fn revoke(self, handles: &[&Cluster]) -> Result<(), Error> {
        let cluster = self.session.cluster.clone();
        let timeout = REVOKE_TIMEOUT.get().min(cluster.pool(0).timeout());
        let index = self.unlock_within(timeout)?;
        let mut servers = BTreeSet::new();
        for shard in handles.iter().flat_map(|handle| handle.shards()) {
            servers.extend(cluster.replicas_of(shard.server)?);
        }
        let request = control::AwaitApplied::within(index, Vec::new());
        if let Ok(epoch) = cluster.reconnect_epoch() {
            let all: Vec<u32> = servers.iter().copied().collect();
            for server in cluster.await_at_once(epoch, &request, &all) {
                servers.remove(&server);
            }
        }
        let mut result = Ok(());
        for server in servers {
            // A cluster with replicas keeps working without a server, so we must not wait long.
            let timeout = if cluster.replicas() > 1 {
                cluster.short_timeout(server)
            } else {
                timeout
            };
            // The servers after an unresponsive one still matter, because clients fail over.
            match cluster.await_applied(server, request.clone(), timeout) {
                Err(error) if cluster.replicas() > 1 => result = Err(error),
                applied => applied?,
            }
        }
        result
    }

    /// Returns the index of the log entry that has released the lock.
    fn unlock_within(mut self, timeout: Duration) -> Result<u64, Error> {
        self.is_held = false;
        self.session.check_process()?;
        let unlock = self.unlock_command();
        let deadline = Instant::now() + timeout;
        let result = self
            .session
            .command_until(unlock.clone(), deadline, Purpose::Call);
        // If we couldn't reach any server, we still hold the lock, and the session can outlive the
        // outage. Nobody else would ever release it, so we leave that to the heartbeat thread. An
        // unlock with an unknown outcome has been queued for that thread already.
        if let Err(error) = &result
            && error.outcome() == Outcome::Fail
            && !matches!(error, Error::Metadata { .. })
        {
            self.session.send_later(unlock);
        }
        result.map(|(_, reply)| reply.index)
    }

    /// Keeps the lock until its session is closed or expires.
    pub(crate) fn keep_for_session(mut self) {
        self.is_held = false;
    }

    fn unlock_command(&self) -> Command {
        Command::Unlock {
            name: self.name.clone(),
            taken_by: self.number,
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // If unlocking fails, the lock is released at the latest when the session is closed or
        // expires.
        if self.is_held && self.session.check_process().is_ok() {
            self.session.release_quickly(self.unlock_command());
        }
    }
}
