//! Detects a TCP connection whose packets vanish, during a network outage or because a NAT or a
//! firewall has forgotten it. Its owner can then connect again. That also avoids TCP's exponential
//! backoff, which can keep a connection waiting for minutes after the network has returned.
//!
//! We go by the acknowledgements of the peer's kernel, which keep coming while the peer itself is
//! frozen or busy. `TCP_USER_TIMEOUT` would also end the connection to such a peer, as soon as its
//! receive window is full.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use mcomp_process::TcpSilence;
use socket2::TcpKeepalive;

use super::Stream;

/// The shortest silence after which we give a connection up.
pub const DEAD_PATH_SILENCE: Duration = Duration::from_secs(3);
/// The kernel must also have tried this often. It spaces retransmissions by the round-trip time, so
/// a congested link with long queues gets more time.
const DEAD_PATH_ATTEMPTS: u8 = 4;

const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(5);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_PROBES: u32 = 5;

impl Stream {
    /// Turns on TCP keepalive, which breaks the connection after ten seconds without an answer.
    /// Otherwise a side that only waits for data would send nothing, and so notice nothing.
    pub fn probe_when_idle(&self) -> io::Result<()> {
        if self.is_unix {
            return Ok(());
        }
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE_TIME)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(KEEPALIVE_PROBES);
        self.socket.set_tcp_keepalive(&keepalive)
    }

    /// Fails with `TimedOut` if the peer's machine has stopped acknowledging our packets. The
    /// caller has been blocked for `waited`, and a brief wait costs no system call.
    pub fn check_path(&self, waited: Duration) -> io::Result<()> {
        if self.is_unix || waited < KEEPALIVE_INTERVAL {
            return Ok(());
        }
        if let Some(TcpSilence { duration, attempts }) = TcpSilence::of(self.as_fd())
            && duration >= DEAD_PATH_SILENCE
            && attempts >= DEAD_PATH_ATTEMPTS
        {
            let message = format!("its machine has been silent for {} s", duration.as_secs());
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        Ok(())
    }
}
