//! The timeouts whose order matters across crates. An assertion states each order and its reason.
//!
//! The usual rule is that a server gives up before its client does. The client then receives an
//! error that says what happened, instead of timing out with an unknown outcome.
//!
//! A loaded test machine can stall a process for longer than these limits, so tests multiply every
//! [`Timeout`] by one factor, which keeps their order. A limit in another crate that has to keep up
//! with them is a `Timeout` too. Intervals, leases and the limits of an outage never change.

use std::time::Duration;

#[cfg(feature = "mutants")]
pub mod test_factor;

/// A time limit that grows in a patient test. It is a constant in every build without
/// the feature `mutants`, which no release enables.
#[derive(Clone, Copy, Debug)]
pub struct Timeout(Duration);

impl Timeout {
    /// A limit of this many seconds.
    pub const fn from_secs(secs: u64) -> Timeout {
        Timeout(Duration::from_secs(secs))
    }

    /// A limit of this many milliseconds.
    pub const fn from_millis(millis: u64) -> Timeout {
        Timeout(Duration::from_millis(millis))
    }

    /// The limit that applies in this process.
    #[inline]
    pub fn get(self) -> Duration {
        #[cfg(feature = "mutants")]
        return self.0.saturating_mul(test_factor::get());
        #[cfg(not(feature = "mutants"))]
        self.0
    }
}

/// How long the `mcomp` command waits for a reply, unless `client.timeout` is set. Programs wait
/// longer by default.
pub const COMMAND_TIMEOUT: Timeout = Timeout::from_secs(5);

/// How long a scratch cluster waits for a machine that has gone silent, before it concludes that
/// the machine won't return.
pub const OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long it then gives a last snapshot to start copying, before it declares the memory lost.
pub const RESCUE_TIMEOUT: Duration = Duration::from_secs(25);
/// For how long writes stay paused after the snapshot that ends a scratch cluster, while its node
/// daemons stop the servers.
pub const DISMISSAL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a job's call waits for a server, unless `client.timeout` is set.
pub const JOB_CALL_TIMEOUT: Duration = Duration::from_secs(360);
// The call must learn from the controller that the server is lost, instead of timing out.
const _: () = assert!(is_shorter(
    OUTAGE_TIMEOUT.saturating_add(RESCUE_TIMEOUT),
    JOB_CALL_TIMEOUT
));

/// How long a server lets a request wait for a result from the metadata log.
pub const LOG_TIMEOUT: Timeout = Timeout::from_secs(2);
/// How long a client waits for one server's reply to a metadata request, before it tries the next.
pub const METADATA_REPLY_TIMEOUT: Timeout = Timeout::from_millis(2500);
// A server that can't reach the leader must have time to say so.
const _: () = assert!(is_shorter(LOG_TIMEOUT.0, METADATA_REPLY_TIMEOUT.0));

/// How long a request waits for its server to apply the log entry that issued the request's
/// allocation generation or fencing token.
pub const FENCE_TIMEOUT: Timeout = Timeout::from_secs(1);
/// How much longer that request waits while the server catches up with the Raft leader. This
/// applies only to unreplicated memory, where no other server could answer.
pub const LATE_FENCE_TIMEOUT: Timeout = Timeout::from_secs(3);
// The client must learn that its request had no effect.
const _: () = assert!(is_shorter(
    FENCE_TIMEOUT.0.saturating_add(LATE_FENCE_TIMEOUT.0),
    COMMAND_TIMEOUT.0
));

/// The longest that a program can keep pages pinned.
pub const PIN_TIME_MAX: Timeout = Timeout::from_millis(1500);
/// How long a server waits for recalled blocks if no pager makes any progress.
pub const RECALL_TIMEOUT: Timeout = Timeout::from_secs(2);
// A recall has to wait for pins, and a pin alone must not make it fail.
const _: () = assert!(is_shorter(PIN_TIME_MAX.0, RECALL_TIMEOUT.0));
// The client must receive the error that names the pager.
const _: () = assert!(is_shorter(RECALL_TIMEOUT.0, COMMAND_TIMEOUT.0));

/// How long a server tries to catch up with the metadata log before it rejects a write to leased
/// memory.
pub const CATCH_UP_TIMEOUT: Timeout = Timeout::from_millis(300);
/// How long a client waits for one replica before it fails over to the next.
pub const REPLICA_TIMEOUT: Timeout = Timeout::from_millis(500);
// The client must receive the rejection.
const _: () = assert!(is_shorter(CATCH_UP_TIMEOUT.0, REPLICA_TIMEOUT.0));

/// How long a server works on an operation on replicated memory before giving up, unless its
/// messages are queued on a slow link. The client can then retry at another replica.
pub const OP_TIMEOUT: Timeout = Timeout::from_millis(1500);
/// How often a server sends KEEPALIVE to a client whose request waits for such a link.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(150);
// The server notices the queue after two intervals, and the client must not have left by then.
const _: () = assert!(is_shorter(
    KEEPALIVE_INTERVAL.saturating_mul(3),
    REPLICA_TIMEOUT.0
));
/// How long a client waits for a replica that was too slow on the previous attempt, and for
/// requests that are expected to be slow.
///
/// Replicas that haven't been slow keep a short timeout, even after many failures. One that has
/// just restarted might lose every Paxos round against the block's busy home server, so waiting
/// longer for it wouldn't help.
pub const SLOW_REPLICA_TIMEOUT: Timeout = Timeout::from_secs(2);
/// How long a stopping server waits for running requests on replicated memory to finish.
pub const DRAIN_TIMEOUT: Timeout = Timeout::from_secs(2);
// Otherwise the clients of an overloaded block would abandon each replica just before it replies,
// and their retries would keep the block overloaded.
const _: () = assert!(is_shorter(OP_TIMEOUT.0, SLOW_REPLICA_TIMEOUT.0));
// A clean stop must not cut an operation short.
const _: () = assert!(is_shorter(OP_TIMEOUT.0, DRAIN_TIMEOUT.0));

/// How often the snapshot master renews its drain request while servers are fetching dirty blocks
/// from their pagers.
pub const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
/// How long a server waits for the master's next message after the drain or prepare step, if
/// programs that map the memory are blocked in the meantime.
pub const SWITCH_TIMEOUT: Timeout = Timeout::from_secs(10);

/// How long a server keeps writes paused for a snapshot that makes no progress, unless that might
/// be a job's last.
pub const STALLED_PAUSE_TIMEOUT: Timeout = Timeout::from_secs(60);

/// How often the master tells the servers that a job's snapshot has made progress.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(2);
// A server that has drained must not let its pagers resume while the others are still draining.
const _: () = assert!(is_shorter(DRAIN_INTERVAL, SWITCH_TIMEOUT.0));

/// A server's timeout for one step of `mcomp member recover`, which might have to apply a whole log
/// and persist the resulting state.
pub const RECOVER_TIMEOUT: Timeout = Timeout::from_secs(30);
/// How long that command waits for a step that writes to disk, and for a leader of the new log.
pub const RECOVER_REPLY_TIMEOUT: Timeout = Timeout::from_secs(35);
// The operator must see the server's own error.
const _: () = assert!(is_shorter(RECOVER_TIMEOUT.0, RECOVER_REPLY_TIMEOUT.0));

/// Returns how much time we allow a server with `k` bytes for visiting all of its blocks, as it
/// does while a snapshot pauses the clients. The defaults of `snapshot.hold_max` and
/// `client.timeout` grow by this much.
///
/// Without replicas, the server only looks for blocks that mappings can store to. With replicas, it
/// hashes the ballots of every replica that it stores, and has half of the pause for that.
pub fn scan_allowance(k: u64, replicas: u32) -> Duration {
    let millis_per_gib = if replicas == 1 {
        8
    } else {
        64 * u64::from(replicas)
    };
    let allowance = Duration::from_millis(k.saturating_mul(millis_per_gib) >> 30);
    // No real machine reaches this limit, which keeps the defaults within their settings' ranges.
    allowance.min(Duration::from_secs(12 * 3600))
}

/// `Duration`'s own comparison isn't available in constants.
const fn is_shorter(first: Duration, second: Duration) -> bool {
    first.as_nanos() < second.as_nanos()
}
