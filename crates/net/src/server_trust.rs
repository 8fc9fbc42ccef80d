//! Closes a client's connection once the client no longer accepts the server's key.
//!
//! A handshake checks the server's key only once. A real server closes its connections when it
//! retires a key, but an impostor who has stolen that key would keep them open forever.

use std::fmt::Debug;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::auth::PublicKey;

/// How long a connection keeps sending requests before it checks the server's key again.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A set of accepted server keys that can change while connections are open.
pub trait ServerTrust: Debug + Send + Sync {
    /// Whether a peer that has authenticated with `key` still counts as a server of the cluster.
    fn accepts(&self, key: PublicKey) -> bool;
}

/// The key with which a connection's server has authenticated, and when to check it again.
#[derive(Debug)]
pub(crate) struct ServerKeyCheck {
    key: PublicKey,
    trust: Arc<dyn ServerTrust>,
    due: Instant,
}

impl ServerKeyCheck {
    pub(crate) fn new(key: PublicKey, trust: Arc<dyn ServerTrust>) -> ServerKeyCheck {
        ServerKeyCheck {
            key,
            trust,
            due: Instant::now() + CHECK_INTERVAL,
        }
    }

    /// Fails if a check is due and the key is no longer accepted.
    #[inline(never)]
    pub(crate) fn run_if_due(&mut self) -> io::Result<()> {
        let now = Instant::now();
        if now < self.due {
            return Ok(());
        }
        if !self.trust.accepts(self.key) {
            return Err(io::Error::new(
                ErrorKind::ConnectionAborted,
                "the server's key is no longer in this side's secret",
            ));
        }
        self.due = now + CHECK_INTERVAL;
        Ok(())
    }
}
