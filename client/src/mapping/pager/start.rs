//! The start of a job's pager by the first program that needs it.
//!
//! The name of its socket lets only one pager run. Programs still take turns, because the workers
//! of a job often begin at the same instant, and each of them would start a process in vain.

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
use crate::Options;

/// Delay between attempts to reach a pager that another program starts.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Delay before a program starts a further pager. An ending pager keeps the name until it has
/// delivered its stores.
const RESTART_DELAY: Duration = Duration::from_millis(200);
/// Minimum timeout of a read, because a socket accepts no timeout of zero.
const MIN_TIMEOUT: Duration = Duration::from_millis(1);
/// Maximum length of the reason of a failed start.
const MAX_REASON_BYTES: usize = 2048;

/// The attempts of one call to get a pager.
pub(crate) struct PagerStart<'a> {
    options: &'a Options,
    name: &'a str,
    deadline: Instant,
    /// Socket whose name makes the other programs of the job wait. The kernel frees the name if
    /// this process dies.
    turn: Option<UnixListener>,
    /// Earliest time of the next start.
    next_start: Instant,
}

impl<'a> PagerStart<'a> {
    /// Begins the time of [`Options::timeout`] for the pager with this name.
    pub(crate) fn new(options: &'a Options, name: &'a str) -> PagerStart<'a> {
        let now = Instant::now();
        PagerStart {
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

    /// Takes the next step after no pager has replied. The caller then looks for a pager again.
    pub(crate) fn step(&mut self) -> Result<(), MapError> {
        let now = Instant::now();
        let is_due = now >= self.next_start;
        // The program that has the turn may be stopped.
        let is_late = now + self.options.timeout / 2 >= self.deadline;
        if is_due && (self.turn.is_some() || is_late) {
            self.start()?;
            self.turn = None;
            self.next_start = Instant::now() + RESTART_DELAY;
        } else if is_due && let Ok(turn) = self.take_turn() {
            // The program before this one may just have started the pager.
            self.turn = Some(turn);
        } else {
            self.options.cancellation.sleep(RETRY_DELAY)?;
        }
        Ok(())
    }

    fn take_turn(&self) -> io::Result<UnixListener> {
        socket_name::listen(&format!("mcomp.start.{}.{}", own_user(), self.name))
    }

    /// Starts a pager, and waits until programs can connect.
    fn start(&self) -> Result<(), MapError> {
        let socket = self.spawn().map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::PermissionDenied => {
                self.failure("it is missing, or not executable")
            }
            _ => self.failure(&error.to_string()),
        })?;
        let request = PagerRequest {
            options: self.options.clone(),
            name: self.name.to_owned(),
        };
        // A pager without its whole request ends with an error, which says more than these.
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

    /// Returns a socket that leads to the standard streams of the new process.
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

/// Reads once, and keeps the end of the output. Returns whether the pager is ready, or `None` while
/// it starts.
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
