//! Faults that wait long, as the agent sees them.
//!
//! The kernel tells only whether some thread waits. The agent then asks the pager for the oldest
//! fault. If the pager does not reply, the fault is as old as the question. So the user also learns
//! of a pager that is stopped, or of a server that is gone.

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use mcomp_process::copy_stderr;
use mcomp_wire::printable;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::message::Wait;

/// Time after which a line on stderr explains a wait.
const WARNING_TIME: Duration = Duration::from_secs(5);
/// Bounds of the interval between two looks.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Delay of a look which shows that the process was stopped. That time is no wait.
const STOP_TIME: Duration = Duration::from_secs(1);

/// The oldest fault of one link.
pub(super) struct Waits {
    interval: Duration,
    due: Instant,
    /// Time of the question without a reply.
    asked_at: Option<Instant>,
    /// The last reply, and its time.
    reply: Option<(Wait, Instant)>,
    /// Time since which the fault has waited.
    since: Option<Instant>,
    has_warned: bool,
}

impl Waits {
    pub(super) fn new() -> Waits {
        let due = Instant::now() + INTERVAL_MAX;
        Waits {
            interval: INTERVAL_MAX,
            due,
            asked_at: None,
            reply: None,
            since: None,
            has_warned: false,
        }
    }

    /// Looks often enough for a mapping with this limit.
    pub(super) fn observe_within(&mut self, wait_max: Option<Duration>) {
        self.interval = wait_max.map_or(self.interval, |max| {
            (max / 4).clamp(INTERVAL_MIN, self.interval)
        });
        self.due = self.due.min(Instant::now() + self.interval);
    }

    /// Time of the next look.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Notes whether a thread waits. Returns whether to ask the pager.
    pub(super) fn look(&mut self, has_faults: bool) -> bool {
        let now = Instant::now();
        if !has_faults || now > self.due + STOP_TIME {
            self.asked_at = None;
            self.take_reply(None);
        }
        self.due = now + self.interval;
        let asks = has_faults && self.asked_at.is_none();
        if asks {
            self.asked_at = Some(now);
        }
        asks
    }

    /// Asks again at the next look, because there is a new connection.
    pub(super) fn forget_question(&mut self) {
        self.asked_at = None;
    }

    pub(super) fn take_reply(&mut self, wait: Option<Wait>) {
        let now = Instant::now();
        let asked_at = self.asked_at.take();
        let read_at = wait.as_ref().and_then(|wait| now.checked_sub(wait.time));
        let is_same = self
            .reply
            .as_ref()
            .zip(read_at)
            .is_some_and(|((_, replied_at), read_at)| read_at <= *replied_at);
        if !is_same {
            // A pager that waits for its server reads the fault late.
            self.since =
                read_at.map(|read_at| asked_at.map_or(read_at, |asked_at| asked_at.min(read_at)));
            self.has_warned &= self.reply.is_none() && wait.is_some();
        }
        self.reply = wait.map(|wait| (wait, now));
    }

    /// Returns the base of the fault's mapping if the pager has named it, its time and its cause.
    /// Warns once of a long wait. `silence` is the cause if the pager has not replied.
    pub(super) fn longest(&mut self, silence: String) -> Option<(Option<u64>, Duration, String)> {
        let asked_at = self.asked_at?;
        // The fault of the last reply may have ended since, so an expired pager is the cause for
        // all mappings.
        let known = self
            .reply
            .as_ref()
            .filter(|_| asked_at.elapsed() < self.interval);
        let until = known.map_or_else(Instant::now, |(_, replied_at)| *replied_at);
        let time = until.saturating_duration_since(self.since.unwrap_or(asked_at));
        let (base, cause) = known.map_or((None, silence), |(wait, _)| {
            (Some(wait.base), wait.cause.clone())
        });
        if time >= WARNING_TIME && !std::mem::replace(&mut self.has_warned, true) {
            say(&format!(
                "this program waits for mapped memory, because {cause}. It continues when that is \
                 over, and `mcomp health` tells more. If Ctrl-C does not end it, use Ctrl-\\ or \
                 `kill -9 {}`.",
                std::process::id()
            ));
        }
        Some((base, time, cause))
    }
}

/// Writes a line to stderr if it has room. It takes no lock, because a thread that waits for a page
/// may hold it.
pub fn say(text: &str) {
    let own = io::stderr();
    let copy = rustix::io::fcntl_getfd(&own)
        .err()
        .and_then(|_| copy_stderr().ok());
    let stderr = copy.as_ref().map_or(own.as_fd(), AsFd::as_fd);
    if poll(
        &mut [PollFd::new(&stderr, PollFlags::OUT)],
        Some(&Timespec::default()),
    ) == Ok(1)
    {
        let _ = rustix::io::write(
            stderr,
            format!("mcomp: {}\n", printable::line(text)).as_bytes(),
        );
    }
}
