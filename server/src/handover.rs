//! Handover of a segment from a running server to a new process.
//!
//! The new server asks the running one over its Unix socket. It asks only if it could serve the segment and listen on
//! the address itself, so no server stops for a successor that cannot replace it. Then it waits for the end of that
//! process, which the kernel reports. Every wait has a timeout. A process that does not reply is not treated as dead:
//! it may be frozen, and its segment is left as it is.
//!
//! The running server promises its segment to at most one successor.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mcomp_net::auth::Keyring;
use mcomp_net::{
    CallError, Cancellation, ConnectError, Connection, Credentials, Dialer, Endpoint, PeerAddress, PeerProcess,
    Sockets, Timeouts, is_local, own_user, resolve,
};
use mcomp_shm::{Opened, Segment, SegmentSpec, ShmError};
use mcomp_wire::control::Hello;
use mcomp_wire::{Kind, Role, Status};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::error::StartError;
use crate::memory::RequestError;
use crate::options::OnHandover;

/// Timeout of each reply of the running server.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the name service. It allows for a first name server that does not reply.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that the running server has to end. It is longer than the time that it gives its clients.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// State of the handover in the running server.
#[derive(Debug)]
pub(crate) struct Handover {
    on_handover: Option<OnHandover>,
    /// SeqCst for simplicity: it changes about once in the life of a server.
    is_promised: AtomicBool,
}

/// Promise of the segment to one successor. Dropping it withdraws the promise.
#[must_use]
pub(crate) struct HandoverGuard<'h> {
    handover: &'h Handover,
    on_handover: &'h OnHandover,
}

impl Handover {
    pub(crate) fn new(on_handover: Option<OnHandover>) -> Handover {
        Handover { on_handover, is_promised: AtomicBool::new(false) }
    }

    pub(crate) fn promise(&self) -> Result<HandoverGuard<'_>, RequestError> {
        let Some(on_handover) = &self.on_handover else {
            let message = "this server is a part of another program, which does not hand it over";
            return Err(RequestError::new(Status::Denied, message));
        };
        if self.is_promised.swap(true, Ordering::SeqCst) {
            return Err(RequestError::new(Status::Busy, "this server is being handed over to another process already"));
        }
        Ok(HandoverGuard { handover: self, on_handover })
    }
}

impl HandoverGuard<'_> {
    /// Stops the server for the successor, a process id.
    pub(crate) fn stop_for(self, successor: u32) {
        self.on_handover.call(successor);
        std::mem::forget(self);
    }
}

impl Drop for HandoverGuard<'_> {
    fn drop(&mut self) {
        self.handover.is_promised.store(false, Ordering::SeqCst);
    }
}

/// Takes the segment of `spec` over from the process that serves it on `address`. `k` is the size of each server's part
/// of the address space.
pub(crate) fn take_over(
    spec: &SegmentSpec,
    k: u64,
    address: &str,
    running: RunningServer,
    keyring: Option<&Keyring>,
) -> Result<(Segment, Opened), StartError> {
    let mut connection = running.connect(spec, k, address, keyring)?;
    let exit = running.watch_exit(&connection)?;
    // The server replies before it stops.
    connection.call::<_, ()>(Kind::Handover, &()).map_err(|error| running.held(running.rejection_reason(&error)))?;
    tracing::info!(pid = running.pid, "the running server hands over");
    let deadline = Instant::now() + STOP_TIMEOUT;
    if let Some(exit) = exit {
        wait_readable(&exit, deadline);
    }
    let opened = open_until(spec, deadline).map_err(|error| match error {
        ShmError::Busy { .. } => running.held(format!("it agreed to, and has not ended within {STOP_TIMEOUT:?}")),
        error => error.into(),
    });
    // The open connection tells the running server that its successor still waits.
    drop(connection);
    opened
}

/// The process that serves a segment.
pub(crate) struct RunningServer {
    /// File of the segment.
    pub(crate) path: PathBuf,
    pub(crate) pid: u32,
}

impl RunningServer {
    fn held(&self, why: String) -> StartError {
        StartError::Held { path: self.path.clone(), pid: self.pid, why }
    }

    /// Connects as an admin, the role with most rights.
    fn connect(
        &self,
        spec: &SegmentSpec,
        k: u64,
        address: &str,
        keyring: Option<&Keyring>,
    ) -> Result<Connection, StartError> {
        // The HELLO matches any number of servers: the running server may know of more than mcomp.cfg.
        let hello = Hello::new(&spec.cluster, Role::Admin, spec.id, k);
        let credentials = Credentials { keyring, ..Credentials::default() };
        let timeouts = Timeouts { connect: REPLY_TIMEOUT, request: REPLY_TIMEOUT };
        let dialer = Dialer { sockets: Sockets::Unix, ..Dialer::new(hello, credentials, timeouts) };
        dialer.open(&PeerAddress::new(address)).map_err(|error| self.held(self.connect_reason(&error)))
    }

    /// Returns a descriptor that becomes readable when the process ends, if the kernel has such descriptors. Fails if
    /// the peer belongs to another user, because then it is not the server.
    fn watch_exit(&self, connection: &Connection) -> Result<Option<OwnedFd>, StartError> {
        let peer = PeerProcess::of(connection.stream()).map_err(|error| self.held(error.to_string()))?;
        if !peer.is_own_user() {
            let (path, pid, theirs, ours) = (self.path.clone(), self.pid, peer.user, own_user());
            return Err(StartError::Impostor { path, pid, theirs, ours });
        }
        let is_other = peer.pid != std::process::id();
        let pid = Pid::from_raw(peer.pid.cast_signed()).filter(|_| is_other);
        Ok(pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok()))
    }

    fn connect_reason(&self, error: &ConnectError) -> String {
        let pid = self.pid;
        let timeouts = [io::ErrorKind::TimedOut, io::ErrorKind::WouldBlock];
        match error {
            ConnectError::Unreachable { source, .. } if timeouts.contains(&source.kind()) => self.timeout_reason(),
            ConnectError::Unreachable { .. } => {
                format!("{error}, so it may have another address; its memory stays if you {}", self.stop_advice())
            }
            ConnectError::Protocol { .. } | ConnectError::Rejected { status: Status::Version, .. } => {
                format!("it is of another version ({error}); {}", self.stop_advice())
            }
            error => format!("{error}; wait until it can, or stop it with `kill {pid}`"),
        }
    }

    fn rejection_reason(&self, error: &CallError) -> String {
        match error {
            CallError::TimedOut(_) => self.timeout_reason(),
            CallError::Rejected { status: Status::UnknownKind, .. } => {
                format!("it is of a version that cannot; {}", self.stop_advice())
            }
            CallError::Rejected { status: Status::Busy, .. } => {
                format!("{error}; try again when that is done, or stop it with `kill {}`", self.pid)
            }
            error => format!("{error}; {}", self.stop_advice()),
        }
    }

    fn timeout_reason(&self) -> String {
        let pid = self.pid;
        format!(
            "it does not answer within {REPLY_TIMEOUT:?}; if it is frozen, resume it with `kill -CONT {pid}`, and then \
             stop it with `kill {pid}`"
        )
    }

    fn stop_advice(&self) -> String {
        format!("stop it with `kill {}`, then start this one again", self.pid)
    }
}

/// Fails if this machine cannot listen on `address`. This is checked before the running server is asked to stop.
pub(crate) fn check_address(id: u32, address: &str) -> Result<(), StartError> {
    let listen = |source| StartError::Listen { id, endpoint: Endpoint::Tcp(address.to_owned()), source };
    let found = resolve(address, Instant::now() + LOOKUP_TIMEOUT, &Cancellation::default()).map_err(listen)?;
    match found.into_iter().any(|one| one.ip().is_unspecified() || is_local(one)) {
        true => Ok(()),
        false => Err(listen(Errno::ADDRNOTAVAIL.into())),
    }
}

/// Waits until the descriptor is readable, or for the deadline.
fn wait_readable(descriptor: &OwnedFd, deadline: Instant) {
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let left = Timespec::try_from(left).expect("the timeout is a few seconds");
        match poll(&mut [PollFd::new(descriptor, PollFlags::IN)], Some(&left)) {
            Err(Errno::INTR) => {}
            // After any other result, the segment's lock shows whether the process has ended.
            _ => return,
        }
    }
}

/// Opens the segment, and tries again until the deadline while another process has it.
fn open_until(spec: &SegmentSpec, deadline: Instant) -> Result<(Segment, Opened), ShmError> {
    loop {
        match Segment::open(spec) {
            Err(ShmError::Busy { .. }) if Instant::now() < deadline => {}
            opened => return opened,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use mcomp_wire::control::{CutPrepare, CutPrepared, CutSwitch, RestoreBegin};
    use uuid::Uuid;

    use super::*;
    use crate::test_support::{DEADLOCK, Running, one_server};
    use crate::{Server, ServerOptions};

    /// Options of a server that reports the successor instead of stopping.
    fn reporting() -> (ServerOptions, Receiver<u32>) {
        let (sender, successors) = channel();
        let on_handover = OnHandover::new(move |pid| sender.send(pid).expect("the test listens"));
        (ServerOptions { on_handover: Some(on_handover), ..ServerOptions::default() }, successors)
    }

    fn start_reporting() -> (Running, Receiver<u32>) {
        let (options, successors) = reporting();
        (Running::start_with(&options), successors)
    }

    fn rejection(connection: &mut Connection) -> Status {
        match connection.call::<_, ()>(Kind::Handover, &()) {
            Err(CallError::Rejected { status, .. }) => status,
            other => panic!("the handover was not rejected: {other:?}"),
        }
    }

    #[test]
    fn only_a_local_admin_of_the_same_user_may_take_over() {
        let (running, successors) = start_reporting();
        for role in [Role::Client, Role::Node] {
            assert_eq!(rejection(&mut running.connect_here(role)), Status::Denied);
        }
        let mut remote = running.connect_as(Role::Admin, Uuid::nil()).unwrap();
        assert_eq!(rejection(&mut remote), Status::Denied, "TCP does not identify the process");
        let mut first = running.connect_here(Role::Admin);
        first.call::<_, ()>(Kind::Handover, &()).expect("it is allowed");
        assert_eq!(successors.recv_timeout(DEADLOCK), Ok(std::process::id()), "rejected requests have no effect");
        assert_eq!(rejection(&mut running.connect_here(Role::Admin)), Status::Busy, "there is one successor");
        assert!(successors.try_recv().is_err());
    }

    /// A restart must not abort a restore. A snapshot begins again.
    #[test]
    fn only_a_restore_prevents_a_handover() {
        let (running, successors) = start_reporting();
        let restore = Uuid::from_u128(1);
        let mut admin = running.connect_here(Role::Admin);
        let epoch = admin.handshake().welcome.restore_epoch;
        running.server.context.restores.begin(u64::MAX, epoch, &RestoreBegin { restore }).expect("no other restore");
        assert_eq!(rejection(&mut admin), Status::Busy, "a restore");
        running.server.context.restores.connection_closed(u64::MAX);
        assert!(successors.try_recv().is_err());
        let mut master = running.connect_as(Role::Node, Uuid::nil()).unwrap();
        let cut = Uuid::from_u128(2);
        let prepared: CutPrepared = master.call(Kind::CutPrepare, &CutPrepare { cut }).expect("no restore is running");
        let switch = CutSwitch { cut, epoch: prepared.epoch + 1 };
        master.call::<_, ()>(Kind::CutSwitch, &switch).expect("it was prepared");
        admin.call::<_, ()>(Kind::Handover, &()).expect("a cut does not prevent it");
        successors.recv_timeout(DEADLOCK).expect("the callback is called");
    }

    #[test]
    fn a_server_without_a_callback_rejects_a_handover() {
        let running = Running::start();
        assert_eq!(rejection(&mut running.connect_here(Role::Admin)), Status::Denied);
    }

    #[test]
    fn a_dropped_promise_is_withdrawn() {
        let (running, successors) = start_reporting();
        let handover = &running.server.context.handover;
        drop(handover.promise().expect("the first promise"));
        handover.promise().expect("the first one was withdrawn").stop_for(7);
        assert_eq!(successors.try_recv(), Ok(7));
        assert!(handover.promise().is_err());
    }

    #[test]
    fn a_server_takes_over_from_a_running_one() {
        let cluster = one_server();
        let config = cluster.config();
        let (giving, successors) = reporting();
        let taking = ServerOptions { takes_over: true, ..ServerOptions::default() };
        let mut first = Server::start(&config, &giving).expect("a server");
        let held = Server::start(&config, &ServerOptions::default()).unwrap_err();
        assert!(matches!(held, StartError::Segment(ShmError::Busy { .. })), "{held}");
        let second = std::thread::spawn(move || Server::start(&config, &taking));
        successors.recv_timeout(DEADLOCK).expect("the callback is called");
        assert!(first.stop());
        drop(first);
        let second = second.join().unwrap().expect("the segment is free");
        std::fs::remove_file(second.context.segment.path()).expect("the file is still there");
        assert!(matches!(second.opened(), Opened::TakenOver { clean: true, .. }), "{:?}", second.opened());
    }
}
