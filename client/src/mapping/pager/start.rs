//! Starts a job's pager process on demand, from the first program that needs it.
//!
//! Only one pager can run per job, because only one can bind the socket name. We still make the
//! programs take turns, since a job's workers often start at the same instant and would otherwise
//! each spawn a process for nothing.

use std::io::{self, ErrorKind, Read};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use mcomp_net::{own_user, socket_name};
use mcomp_pager::MapError;
use mcomp_process::spawn_detached;
use rustix::net::{SendFlags, send};

use super::request::{CONFIRMATION, PagerRequest};
use crate::{Cluster, Options};

/// Polling interval while another program is starting the pager.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// How long a program waits before it spawns another pager. A pager that is exiting keeps its
/// socket name until it has written back its dirty pages, so a new pager can't bind it right away.
const RESTART_DELAY: Duration = Duration::from_millis(200);
/// The longest that a program waits for its turn to spawn a pager.
const TURN_TIMEOUT: Duration = Duration::from_millis(2500);
/// Lower bound for a read timeout, because sockets don't accept a timeout of zero.
const MIN_TIMEOUT: Duration = Duration::from_millis(1);
/// How many bytes of a failed pager's output we keep for the error message.
const MAX_REASON_BYTES: usize = 2048;

/// Tracks one mapping call's attempts to start a pager.
pub(crate) struct PagerStart<'a> {
    cluster: &'a Cluster,
    options: &'a Options,
    name: &'a str,
    deadline: Instant,
    /// A socket that acts as a lock: while we are bound to its name, the job's other programs don't
    /// spawn a pager. The kernel releases the name if this process dies.
    turn: Option<UnixListener>,
    /// The earliest time at which we spawn a pager again.
    next_start: Instant,
}

impl<'a> PagerStart<'a> {
    /// Prepares to start the pager with this name. The attempts end after [`Options::timeout`].
    pub(crate) fn new(cluster: &'a Cluster, name: &'a str) -> PagerStart<'a> {
        let now = Instant::now();
        let options = cluster.list().options();
        PagerStart {
            cluster,
            options,
            name,
            deadline: now + options.timeout,
            turn: None,
            next_start: now,
        }
    }

    pub(crate) fn has_time(&self) -> bool {
        Instant::now() < self.deadline
    }

    /// Takes the next step after the caller has found no running pager. Programs take turns to
    /// spawn one, so we either acquire our turn, spawn the pager, or sleep briefly. The caller then
    /// looks for a pager again.
    pub(crate) fn step(&mut self) -> Result<(), MapError> {
        let now = Instant::now();
        let is_due = now >= self.next_start;
        // The program whose turn it is to spawn the pager might be paused. So after a while,
        // we spawn one without waiting for our turn.
        let turn_timeout = TURN_TIMEOUT.min(self.options.timeout / 2);
        let is_late = now + self.options.timeout >= self.deadline + turn_timeout;
        if is_due && (self.turn.is_some() || is_late) {
            self.start()?;
            self.turn = None;
            self.next_start = Instant::now() + RESTART_DELAY;
        } else if is_due && let Ok(turn) = self.take_turn() {
            // Don't spawn yet. The program that had the previous turn might have just started the
            // pager, so the caller should look again first.
            self.turn = Some(turn);
        } else {
            self.options.cancellation.sleep(RETRY_DELAY)?;
        }
        Ok(())
    }

    fn take_turn(&self) -> io::Result<UnixListener> {
        socket_name::listen(&format!("mcomp.start.{}.{}", own_user(), self.name))
    }

    /// Spawns a pager and waits until it accepts connections.
    fn start(&self) -> Result<(), MapError> {
        let socket = self.spawn().map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::PermissionDenied => {
                self.failure("it is missing, or not executable")
            }
            _ => self.failure(&error.to_string()),
        })?;
        let request = PagerRequest {
            options: self.cluster.current_options(),
            name: self.name.to_owned(),
        };
        // Ignore errors here. If the request doesn't arrive in full, the pager exits with a more
        // useful message.
        let _ = send(
            &socket,
            &request.encode(),
            SendFlags::NOSIGNAL | SendFlags::DONTWAIT,
        );
        let _ = socket.shutdown(Shutdown::Write);
        let mut output = Vec::new();
        let is_ready = self
            .options
            .cancellation
            .wait(self.deadline, |time| receive(&socket, time, &mut output))?;
        let output = String::from_utf8_lossy(&output);
        match (is_ready, output.trim()) {
            (Some(true), _) => Ok(()),
            (Some(false), "") => Err(self.failure("it has ended without a message")),
            (None, "") => {
                Err(self.failure(&format!("it is not ready after {:?}", self.options.timeout)))
            }
            (_, reason) => Err(self.failure(&reason.replace('\n', "; "))),
        }
    }

    /// Spawns the pager process, and returns a socket that is connected to its standard streams.
    fn spawn(&self) -> io::Result<UnixStream> {
        let (near, far) = UnixStream::pair()?;
        spawn_detached(
            self.options.pager_program.as_os_str(),
            &[c"pager", c"--on-demand"],
            far.as_fd(),
        )?;
        Ok(near)
    }

    fn failure(&self, reason: &str) -> MapError {
        MapError::PagerStart(format!(
            "{}: {reason}",
            self.options.pager_program.display()
        ))
    }
}

/// Reads from the pager's socket once, keeping only the most recent output. Returns `Some(true)` if
/// the pager is ready, `Some(false)` if it has exited, and `None` if it is still starting.
fn receive(mut socket: &UnixStream, time: Duration, output: &mut Vec<u8>) -> Option<bool> {
    let mut part = [0; MAX_REASON_BYTES];
    match socket
        .set_read_timeout(Some(time.max(MIN_TIMEOUT)))
        .and_then(|()| socket.read(&mut part))
    {
        Ok(len @ 1..) => {
            output.extend_from_slice(&part[..len]);
            output.drain(..output.len().saturating_sub(MAX_REASON_BYTES));
            output.contains(&CONFIRMATION).then_some(true)
        }
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
            None
        }
        Ok(0) | Err(_) => Some(false),
    }
}
