//! Splits a connection's waits into short steps, between which we can check for cancellation and
//! report that the peer is silent.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};
use std::{fmt, io};

use mcomp_process::TcpTraffic;
use rustix::io::Errno;

use crate::call_error::CallError;
use crate::cancel::is_timeout;
use crate::{Cancellation, Stream, TransferDeadline};

/// The length of a step if we report long waits, but the call can't be cancelled.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

type Report = Box<dyn Fn(Duration) -> io::Result<()> + Send + Sync>;

/// What a connection does while its socket is blocked.
pub(crate) struct Waits {
    pub(crate) cancellation: Cancellation,
    report: Option<Report>,
    /// When the first step of the latest wait ended, and the start of its deadline, by which we
    /// recognize its later steps.
    latest: Option<(Instant, Instant)>,
}

impl Waits {
    pub(crate) fn new(cancellation: Cancellation) -> Waits {
        Waits {
            cancellation,
            report: None,
            latest: None,
        }
    }

    pub(crate) fn set_report(&mut self, report: Report) {
        self.report = Some(report);
    }

    /// Returns how long one system call is allowed to block during a wait of up to `timeout`.
    #[inline]
    pub(crate) fn max_wait(&self, timeout: Duration) -> Duration {
        let max_wait = self.cancellation.max_wait(timeout);
        match self.report {
            Some(_) => max_wait.min(REPORT_INTERVAL),
            None => max_wait,
        }
    }

    /// Handles a socket error, and returns `Ok` if the caller should keep waiting. That is the case
    /// only if the socket timed out, the call hasn't been cancelled, and either this was just one
    /// step before `deadline`, or the traffic on `stream` postpones that.
    pub(crate) fn resume_after(
        &mut self,
        error: io::Error,
        timeout: Duration,
        deadline: &mut TransferDeadline,
        stream: &Stream,
    ) -> Result<(), CallError> {
        // `ETIMEDOUT` is no socket timeout: it means that the kernel has given the connection up.
        if !is_timeout(&error) || Errno::from_io_error(&error) == Some(Errno::TIMEDOUT) {
            return Err(CallError::Lost(error));
        }
        self.cancellation.check()?;
        let now = Instant::now();
        let is_due = self.max_wait(timeout) >= timeout || deadline.left().is_zero();
        if is_due && !deadline.extend(stream) {
            return Err(CallError::TimedOut(timeout));
        }
        let began = match self.latest {
            Some((began, latest)) if latest == deadline.began() => began,
            _ => now,
        };
        self.latest = Some((began, deadline.began()));
        if let Some(report) = &self.report {
            let idle = TcpTraffic::of(stream.as_fd()).map_or(Duration::MAX, |traffic| traffic.idle);
            report(idle.min(now - began)).map_err(CallError::Lost)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Waits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Waits")
            .field("cancellation", &self.cancellation)
            .finish_non_exhaustive()
    }
}
