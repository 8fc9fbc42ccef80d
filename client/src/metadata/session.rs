//! Sessions: commands that are executed once, and locks that end with the session.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use mcomp_net::{Cancellation, HelperThreads, boot_time};
use mcomp_process::process_number;
use mcomp_process::thread::{self, Thread};
use mcomp_wire::lineage::SnapshotEvent;
use mcomp_wire::members::{ServerLocation, VersionRange};
use mcomp_wire::meta::{
    Allocation, Command, CommandReply, CommandRequest, CommandResult, FIRST_WAIT, Fence, Lease,
    Query,
};
use mcomp_wire::{Kind, Status, control, limits};
use uuid::Uuid;

use super::{MetadataCallError, explain_timeout};
use crate::lock::{Condvar, Mutex};
use crate::{Cluster, Error, Outcome};

/// Time without a heartbeat after which the servers end a session, unless the program chooses
/// another.
pub(super) const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// Delay before a failed heartbeat is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time for which the caller waits for a [`Command::Discard`]. The heartbeat thread repeats it
/// afterwards.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the caller waits for the end of a reference, or of its session. The heartbeat
/// thread continues afterwards.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for which a command may wait for a lock or a barrier.
const MAX_WAIT: Duration = Duration::from_millis(limits::MAX_WAIT_MS);

/// Registration of a program with the cluster, for commands about allocations, leases and locks.
///
/// A background thread sends heartbeats. When the session ends, its locks are released. Its
/// allocations without a lease stay: they become orphans if the program died, and otherwise belong
/// to the cluster. Dropping a session ends it like [`Session::close`].
///
/// If a virtual machine is copied with a session in it, both copies lose the session with their
/// next heartbeats.
///
/// # Errors
///
/// - [`Error::Metadata`]: the servers rejected the command, and it had no effect.
/// - [`Error::Unknown`]: no reply arrived, and the command may have been executed. Calling the
///   method again is a new command.
#[derive(Debug)]
pub struct Session {
    inner: Arc<SessionInner>,
    /// Thread that sends heartbeats; `None` after the session has ended.
    heartbeat: Option<Heartbeat>,
}

/// Thread that sends heartbeats.
#[derive(Debug)]
struct Heartbeat {
    thread: Thread,
    /// Ends with the thread. The mutex only makes the session shareable.
    running: Mutex<Receiver<Infallible>>,
    helpers: HelperThreads,
}

#[derive(Debug)]
struct SessionInner {
    cluster: Cluster,
    id: Uuid,
    /// Process that began the session. After a fork, only this process may use it.
    process: u32,
    ttl: Duration,
    /// Guards the numbers of commands. A leaf lock, not held during IO.
    numbers: Mutex<CommandNumbers>,
    /// Signals that a command has a reply, so that another one may be sent.
    replied: Condvar,
    /// Whether the servers have ended the session. Relaxed: a thread that reads it too late gets an
    /// error from the servers.
    lost: AtomicBool,
    /// [`boot_time`] in milliseconds before which the session cannot expire. Relaxed: an older
    /// value is still true.
    alive_until_ms: AtomicU64,
    /// Whether this program ends the session. Never held together with `numbers`.
    ended: Mutex<bool>,
    /// Whether the heartbeat thread closes the session. Relaxed: it is set before `ended`, whose
    /// lock orders it.
    closes_in_background: AtomicBool,
    /// Wakes the heartbeat thread.
    wake: Condvar,
}

#[derive(Debug, Default)]
struct CommandNumbers {
    last: u64,
    /// Commands without a reply.
    open: BTreeSet<u64>,
    /// The same for commands that may wait, which have numbers from [`FIRST_WAIT`] on.
    last_wait: u64,
    waiting: usize,
    /// Commands that end locks, references and allocations which this program may hold without
    /// knowing it. The heartbeat thread sends them.
    cleanups: VecDeque<Command>,
}

impl CommandNumbers {
    /// Number up to which all replies have arrived.
    fn acked_up_to(&self) -> u64 {
        self.open.first().map_or(self.last, |first| first - 1)
    }

    /// Returns a new number. `None` if the servers would store no more replies.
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
    /// Begins a session that ends after ten seconds without a heartbeat.
    pub fn session(&self) -> Result<Session, Error> {
        self.session_with_ttl(DEFAULT_TTL)
    }

    /// Begins a session that ends after `ttl` without a heartbeat; 0.5 s to 1 h.
    pub fn session_with_ttl(&self, ttl: Duration) -> Result<Session, Error> {
        self.open_session(ttl, || {})
    }

    /// Begins a session. Its thread calls `on_lost` if the servers end it.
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
            process: process_number(),
            ttl,
            numbers: Mutex::default(),
            replied: Condvar::new(),
            lost: AtomicBool::new(false),
            alive_until_ms: AtomicU64::new((sent + ttl).as_millis() as u64),
            ended: Mutex::new(false),
            closes_in_background: AtomicBool::new(false),
            wake: Condvar::new(),
        });
        let session = Arc::clone(&inner);
        let (end, running) = channel();
        let helpers = HelperThreads::new(self.cancellation());
        let thread_helpers = helpers.clone();
        let thread = thread::spawn(c"mcomp-session", move || {
            thread_helpers.join();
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
}

impl Cluster {
    /// Ends the session of any client, as if it had expired: its locks are released, and its
    /// allocations become orphans. Needs [`Role::Admin`](crate::Role::Admin).
    pub fn end_session(&self, id: Uuid) -> Result<(), Error> {
        let command = Command::EndSession { session: id };
        let request = CommandRequest::without_session(command);
        send_command(self, &request, Instant::now() + self.pool(0).timeout()).map(drop)
    }

    /// Cancels an attempt to move a server, unless it is decided. Needs
    /// [`Role::Admin`](crate::Role::Admin).
    ///
    /// [`Cluster::members`] has the number of the attempt, and shows the result.
    pub fn cancel_move(&self, server: u32, attempt: u64) -> Result<(), Error> {
        self.decide_move(server, attempt, false)
    }

    /// Makes the target of an attempt the server, without a copy of the memory. Without replicas,
    /// **that memory is lost**. Needs [`Role::Admin`](crate::Role::Admin).
    pub fn discard_source(&self, server: u32, attempt: u64) -> Result<(), Error> {
        self.decide_move(server, attempt, true)
    }

    fn decide_move(&self, server: u32, attempt: u64, switches: bool) -> Result<(), Error> {
        let request = CommandRequest::without_session(Command::DecideMove {
            server,
            attempt,
            switches,
        });
        send_command(self, &request, Instant::now() + self.pool(0).timeout()).map(drop)
    }

    /// Records a snapshot or a restore in the metadata. Needs [`Role::Node`](crate::Role::Node) or
    /// [`Role::Admin`](crate::Role::Admin).
    pub fn record(&self, event: SnapshotEvent) -> Result<(), Error> {
        // The id leads the reply to this caller.
        let request = CommandRequest {
            session: Uuid::new_v4(),
            ..CommandRequest::without_session(Command::Record(event))
        };
        send_command(self, &request, Instant::now() + self.pool(0).timeout()).map(drop)
    }

    /// Closes the session of a process that has ended. Waits for at most
    /// [`Options::timeout`](crate::Options::timeout).
    pub(crate) fn close_session_of_ended(&self, session: Uuid) {
        let deadline = Instant::now() + self.pool(0).timeout();
        if let Err(error) = send_command(self, &CommandRequest::closing(session), deadline) {
            tracing::debug!(
                %session,
                %error,
                "cannot close the session of an exited program: it is closed already or will expire"
            );
        }
    }
}

/// Sends a command until a server replies, at most until `deadline`.
fn send_command(
    cluster: &Cluster,
    request: &CommandRequest,
    deadline: Instant,
) -> Result<CommandReply, Error> {
    send_encoded(
        cluster,
        &request.command,
        || control::encode(request),
        deadline,
    )
}

/// Like [`send_command`]; `encode` makes the request of each attempt.
fn send_encoded(
    cluster: &Cluster,
    command: &Command,
    encode: impl Fn() -> Vec<u8>,
    deadline: Instant,
) -> Result<CommandReply, Error> {
    let unknown = |message: String| cluster.pool(0).label().unknown(message);
    cluster
        .call_metadata(Kind::Command, encode, deadline)
        .map_err(|error| match error {
            // The reply to a command that has waited may be dropped before the client has it.
            MetadataCallError::Rejected(Status::ResultLost, message)
            | MetadataCallError::RejectedLate(Status::ResultLost, message)
                if command.may_wait() =>
            {
                unknown(message)
            }
            // An earlier attempt may have been executed before the session ended. For heartbeats
            // and the end of the session that makes no difference.
            MetadataCallError::RejectedLate(Status::NoSession, message)
                if !matches!(command, Command::CloseSession | Command::KeepAlive) =>
            {
                unknown(message)
            }
            MetadataCallError::Rejected(status, message)
            | MetadataCallError::RejectedLate(status, message) => {
                Error::Metadata { status, message }
            }
            MetadataCallError::Unreachable(error) => error,
            MetadataCallError::NoReply(error) => match explain_timeout(error) {
                Error::Unavailable(error) => Error::Unknown(error),
                error => unknown(error.to_string()),
            },
            MetadataCallError::Cancelled(outcome) => Error::Cancelled(outcome),
        })
}

impl Session {
    /// Id of the session, to which other sessions can transfer leases.
    pub fn id(&self) -> Uuid {
        self.inner.id
    }

    /// Cluster to which the session belongs.
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// Whether the servers have ended the session. Its locks are released then, and its allocations
    /// are orphans.
    ///
    /// Also true in a forked process, because the session belongs to the parent.
    pub fn is_lost(&self) -> bool {
        self.inner.lost.load(Ordering::Relaxed) || self.inner.check_process().is_err()
    }

    /// Whether the servers have heard of the session so recently that it cannot have expired.
    pub(super) fn is_confirmed(&self) -> bool {
        !self.is_lost() && self.inner.time_since_contact() < self.inner.ttl
    }

    /// Extends a lease to `lease_ms` milliseconds from now. Any session that knows the id may do
    /// so.
    pub fn renew(&self, lease: Uuid, lease_ms: u64) -> Result<Lease, Error> {
        self.lease_command(Command::Renew { lease, lease_ms })
    }

    /// Transfers a lease to the session `to`. The lease gets a new fencing token. Once this
    /// returns, writes with the old one are rejected.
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

    /// Ends a lease and frees its memory. Returns the requested size of the allocation in bytes.
    pub fn release(&self, lease: Uuid) -> Result<u64, Error> {
        self.free_command(Command::Release { lease })
            .map(|(_, bytes)| bytes)
    }

    /// Frees the allocations of sessions that died. Returns the number of allocations and of bytes.
    pub fn free_orphans(&self) -> Result<(u64, u64), Error> {
        self.free_command(Command::FreeOrphans)
    }

    /// Moves a server to another address. `None` or the present address cancels a move.
    ///
    /// The server at the new address takes over when it starts; see docs/operations.md. Needs
    /// [`Role::Admin`].
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn move_server(&self, server: u32, address: Option<&str>) -> Result<(), Error> {
        self.command(Command::Move {
            server,
            location: address.map(ServerLocation::at),
        })
        .map(drop)
    }

    /// Adds a server to the end of the address space. Needs [`Role::Admin`].
    ///
    /// - `server`: id of the new server, which is the present number of servers.
    /// - `address`: where the new server already runs.
    /// - `versions`: cluster versions in its status. They must contain the active one.
    /// - `replicas`: number of replicas of each block.
    /// - `epoch`: membership epoch in which all servers were seen to have their memory.
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn add_server(
        &self,
        server: u32,
        address: &str,
        versions: VersionRange,
        replicas: u32,
        epoch: u64,
    ) -> Result<(), Error> {
        let location = ServerLocation::at(address);
        self.command(Command::AddServer {
            server,
            location,
            versions,
            replicas,
            epoch,
        })
        .map(drop)
    }

    /// Raises the cluster version to `version`, which follows the active one. It cannot be lowered
    /// again. Needs [`Role::Admin`].
    ///
    /// Fails with [`Status::Version`] unless all servers have reported that they can run it.
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn upgrade(&self, version: u16) -> Result<(), Error> {
        self.command(Command::Upgrade { version }).map(drop)
    }

    /// Begins the removal of the last server; docs/replication.md has the steps. Needs
    /// [`Role::Admin`].
    ///
    /// With `discard`, written blocks are lost. `replicas` and `epoch` are as for
    /// [`Session::add_server`].
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn remove_server(
        &self,
        server: u32,
        replicas: u32,
        discard: bool,
        epoch: u64,
    ) -> Result<(), Error> {
        self.command(Command::RemoveServer {
            server,
            replicas,
            discard,
            epoch,
        })
        .map(drop)
    }

    /// See [`RenewedSession::discard`](super::RenewedSession::discard).
    pub(super) fn discard(&self, label: (String, String)) {
        Cancellation::begin_anew();
        let inner = &self.inner;
        let command = Command::Discard { label };
        inner.numbers.lock().cleanups.push_back(command.clone());
        let is_pending = || inner.numbers.lock().cleanups.contains(&command);
        let deadline = Instant::now() + DISCARD_TIMEOUT;
        while is_pending() {
            if Instant::now() >= deadline || inner.send_heartbeat(deadline).is_err() {
                inner.wake.notify_all();
                return;
            }
        }
    }

    /// Ends the reference that the command `taken_by` has taken. Waits for at most
    /// [`LEAVE_TIMEOUT`], and not at all in a known outage.
    pub(super) fn unretain(&self, taken_by: u64) {
        if self.is_lost() {
            return;
        }
        let inner = &self.inner;
        let command = Command::Unretain { taken_by };
        if inner.is_stalled() {
            return inner.send_later(command);
        }
        match inner.command_until(command.clone(), Instant::now() + LEAVE_TIMEOUT) {
            Ok(_) | Err(Error::Metadata { .. }) => {}
            // The session repeats it already.
            Err(error) if error.outcome() == Outcome::Unknown => {}
            Err(_) => inner.send_later(command),
        }
    }

    /// Lets the heartbeat thread close the session. Waits like [`Session::unretain`].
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
        }) = self.end_heartbeats()
        else {
            return;
        };
        if running.get_mut().recv_timeout(timeout) == Err(RecvTimeoutError::Disconnected) {
            thread.join();
        }
    }

    /// Executes a command that frees memory. Returns the number of allocations and of bytes.
    pub(super) fn free_command(&self, command: Command) -> Result<(u64, u64), Error> {
        match self.command(command)?.result {
            CommandResult::Freed { allocations, bytes } => Ok((allocations, bytes)),
            _ => Err(self.cluster().unexpected_reply()),
        }
    }

    /// Takes the lock `name`, and waits for it at most for the time `wait`. It is held until the
    /// returned value is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::Metadata`] with [`Status::Locked`]: the lock was not free in time. Another thread
    /// may hold it, also one that uses the same session.
    pub fn lock(&self, name: &str, wait: Duration) -> Result<Lock, Error> {
        self.acquire(name, 1, wait)
    }

    /// Takes one of the `permits` of the semaphore `name`. Otherwise like [`Session::lock`].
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

    /// Waits until `parties` threads have called this for the barrier `name`, at most for the time
    /// `wait`. They may use one session or several.
    ///
    /// Returns the id of the round, which grows each time that the barrier opens.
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

    /// Ends the session while another thread waits for a lock or at a barrier. That thread gets an
    /// error.
    pub fn abandon(&self) -> Result<(), Error> {
        self.command(Command::CloseSession).map(drop)
    }

    /// Ends the session and releases its locks. Its allocations without a lease then belong to the
    /// cluster.
    pub fn close(mut self) -> Result<(), Error> {
        self.end()
    }

    fn end(&mut self) -> Result<(), Error> {
        if let Err(error) = self.inner.check_process() {
            // This process does not have the thread.
            std::mem::forget(self.heartbeat.take());
            return Err(error);
        }
        let Some(Heartbeat {
            thread,
            mut running,
            helpers,
        }) = self.end_heartbeats()
        else {
            return Ok(());
        };
        // Waits for a heartbeat that is in progress.
        helpers.receive(running.get_mut());
        thread.join();
        match self.command(Command::CloseSession) {
            Err(Error::Metadata {
                status: Status::NoSession,
                ..
            }) => Ok(()),
            closed => closed.map(drop),
        }
    }

    /// Returns the thread, unless an earlier call has.
    fn end_heartbeats(&mut self) -> Option<Heartbeat> {
        *self.inner.ended.lock() = true;
        self.inner.wake.notify_all();
        self.heartbeat.take()
    }

    /// Executes a command. If it ends allocations, their servers then reject old handles, unless
    /// they are silent.
    pub(super) fn command(&self, command: Command) -> Result<CommandReply, Error> {
        let (_, reply) = self.inner.command(command, Duration::ZERO)?;
        self.cluster().await_end(&reply.ended_on, reply.index);
        Ok(reply)
    }

    /// Executes a command, and returns its number. Waits for no server of the memory.
    pub(super) fn numbered_command(&self, command: Command) -> Result<u64, Error> {
        self.inner
            .command(command, Duration::ZERO)
            .map(|(number, _)| number)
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
        // If this fails, the session ends without heartbeats.
        let _ = self.end();
    }
}

impl SessionInner {
    /// Fails in a forked process. The session, its locks and the numbers of its commands belong to
    /// the parent.
    fn check_process(&self) -> Result<(), Error> {
        if self.process == process_number() {
            return Ok(());
        }
        let message = "the session and its locks belong to the parent of this forked process: \
                       begin a new session";
        Err(Error::Usage(message.to_owned()))
    }

    /// Executes a command that may wait for the time `wait`. Returns its number and the reply.
    fn command(&self, command: Command, wait: Duration) -> Result<(u64, CommandReply), Error> {
        self.check_process()?;
        self.command_until(
            command,
            Instant::now() + self.cluster.pool(0).timeout() + wait,
        )
    }

    /// Executes a command in the process that began the session. Returns its number and the reply.
    fn command_until(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<(u64, CommandReply), Error> {
        // Gives back what a cancelled call has taken, if the servers reply at once.
        Cancellation::begin_anew();
        let number = self.next_number(command.may_wait(), deadline)?;
        let request = self.request(number, command);
        let result = self.send(&request, deadline);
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
                Command::Retain { .. } => Some(Command::Unretain { taken_by: number }),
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

    /// Gives a command to the heartbeat thread, which repeats it until the servers reply.
    fn send_later(&self, command: Command) {
        self.numbers.lock().cleanups.push_back(command);
        self.wake.notify_all();
    }

    /// Time since the last command that has got a reply was sent.
    fn time_since_contact(&self) -> Duration {
        let alive_until = Duration::from_millis(self.alive_until_ms.load(Ordering::Relaxed));
        (boot_time() + self.ttl).saturating_sub(alive_until)
    }

    /// Whether an earlier command or a heartbeat has waited in vain, so that the next one probably
    /// would too.
    fn is_stalled(&self) -> bool {
        !self.numbers.lock().cleanups.is_empty()
            || self.time_since_contact() > self.ttl / 3 + LEAVE_TIMEOUT
    }

    /// Repeats [`Command::CloseSession`] until the servers reply, or until the session expires by
    /// itself.
    fn close_until_expiry(&self) {
        let deadline = Instant::now() + self.ttl;
        while Instant::now() < deadline {
            match self.command_until(Command::CloseSession, deadline) {
                Ok(_) | Err(Error::Metadata { .. }) => return,
                Err(_) => std::thread::sleep(RETRY_DELAY),
            }
        }
    }

    /// Adds a nonce from the operating system, which differs in the copies of a virtual machine.
    fn request(&self, number: u64, command: Command) -> CommandRequest {
        CommandRequest {
            session: self.id,
            number,
            acked_up_to: 0,
            command,
            nonce: Uuid::new_v4().as_u64_pair().1,
        }
    }

    /// Sends a command, which also counts as a heartbeat.
    fn send(&self, request: &CommandRequest, deadline: Instant) -> Result<CommandReply, Error> {
        // The session may live on with a copy of this process, if the report of that copy has
        // failed.
        if self.lost.load(Ordering::Relaxed) {
            let message = format!("session {} has ended or expired: open a new one", self.id);
            return Err(Error::Metadata {
                status: Status::NoSession,
                message,
            });
        }
        let sent = boot_time();
        // Replies may arrive between two attempts. Without their acknowledgement, the servers may
        // stay busy.
        let encode = || {
            control::encode(&CommandRequest {
                acked_up_to: self.numbers.lock().acked_up_to(),
                ..request.clone()
            })
        };
        let result = send_encoded(&self.cluster, &request.command, encode, deadline);
        match result {
            Ok(_) => {
                let expiry_ms = (sent + self.ttl).as_millis() as u64;
                self.alive_until_ms.fetch_max(expiry_ms, Ordering::Relaxed);
            }
            // This may be about the other session. If not, the next heartbeat gets the same reply.
            Err(Error::Metadata {
                status: Status::NoSession,
                ..
            }) if matches!(request.command, Command::Transfer { .. }) => {}
            Err(Error::Metadata {
                status: Status::NoSession,
                ..
            }) => self.set_lost(),
            // This process has not acknowledged the number, so a copy of it has.
            Err(Error::Metadata {
                status: Status::ResultLost,
                ..
            }) => return Err(self.report_copy(deadline)),
            Err(_) => {}
        }
        result
    }

    fn set_lost(&self) {
        self.lost.store(true, Ordering::Relaxed);
        self.wake.notify_all();
    }

    /// Makes the other copy of this process lose the session too. Returns the error of the command
    /// that has revealed the copy. Its outcome is unknown, because the other copy may have sent the
    /// same command.
    fn report_copy(&self, deadline: Instant) -> Error {
        self.set_lost();
        // The servers reply that the session is lost.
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

    /// Returns a new number. Waits while too many commands have no reply.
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

    /// Sends heartbeats until the session ends. Releases doubtful locks first, which counts as a
    /// heartbeat.
    fn send_heartbeats(&self) {
        // Short, because the end of the session waits for a heartbeat that is in progress.
        let timeout = (self.ttl / 3)
            .min(self.cluster.pool(0).timeout())
            .max(Duration::from_millis(100));
        let mut pause = self.ttl / 3;
        while !self.has_ended_after(pause) && !self.lost.load(Ordering::Relaxed) {
            let result = self.send_heartbeat(Instant::now() + timeout);
            let has_more = !self.numbers.lock().cleanups.is_empty();
            pause = match result {
                Ok(()) if has_more => Duration::ZERO,
                Ok(()) => self.ttl / 3,
                Err(_) => RETRY_DELAY.min(self.ttl / 3),
            };
        }
    }

    /// Waits for `pause`, a doubtful lock, or the loss of the session. Returns whether this program
    /// ends the session.
    fn has_ended_after(&self, pause: Duration) -> bool {
        let mut ended = self.ended.lock();
        // The session may have ended before the thread started.
        if !*ended && !self.lost.load(Ordering::Relaxed) {
            self.wake.wait_for(&mut ended, pause);
        }
        *ended
    }

    /// A heartbeat has a number if one is free, so that it reveals a copy of this process as every
    /// other command does.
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
                .send(&self.request(0, Command::KeepAlive), deadline)
                .map(drop);
        };
        let request = self.request(number, command);
        let result = self.send(&request, deadline);
        let mut numbers = self.numbers.lock();
        numbers.close(number);
        // The servers reject this if the program did not hold the lock.
        let has_reply = matches!(result, Ok(_) | Err(Error::Metadata { .. }));
        if has_reply && numbers.cleanups.front() == Some(&request.command) {
            numbers.cleanups.pop_front();
        }
        drop(numbers);
        self.replied.notify_all();
        match result {
            Err(Error::Metadata {
                status: Status::NotFound,
                ..
            }) => Ok(()),
            result => result.map(drop),
        }
    }
}

/// A held lock, or a permit of a semaphore. Dropping it releases it.
///
/// A program that is paused for longer than the time to live of its session loses the lock without
/// noticing. Writes that must not come too late should use [`Cluster::fenced`] with the
/// [`fence`](Lock::fence) of the lock.
#[derive(Debug)]
pub struct Lock {
    session: Arc<SessionInner>,
    name: String,
    /// Number of the command that took the lock.
    number: u64,
    fence: Fence,
    is_held: bool,
}

impl Lock {
    /// Fencing token. Its number grows with each holder.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// Releases the lock. Fails if the session had already lost it.
    pub fn unlock(mut self) -> Result<(), Error> {
        self.release()
    }

    fn release(&mut self) -> Result<(), Error> {
        if !self.is_held {
            return Ok(());
        }
        self.is_held = false;
        let unlock = Command::Unlock {
            name: self.name.clone(),
            taken_by: self.number,
        };
        self.session.command(unlock, Duration::ZERO).map(drop)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // If this fails, the lock ends with the session at the latest.
        let _ = self.release();
    }
}
