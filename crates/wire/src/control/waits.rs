//! The requests with which a client waits for something at a server: for a word to change
//! ([`Wait`]), for its abandoned requests to be settled ([`Abandoned`]), or for a log entry to take
//! effect in the memory ([`AwaitApplied`]). Locks and barriers are commands of [`crate::meta`].

use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The body of WAIT, with which a client sleeps on a `u64` word in a server's memory, much like a
/// futex wait. The server replies with the word's value once it meets the condition, or when the
/// timeout expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The word's address, which must be a multiple of 8.
    pub addr: u64,
    /// The condition to wait for.
    pub until: Until,
    /// The timeout in milliseconds, which the server caps at [`crate::limits::MAX_SLEEP_MS`].
    pub timeout_ms: u64,
    /// The generation (unique ID) of the word's allocation, if the server should check that it
    /// still exists.
    pub generation: Option<crate::Generation>,
    /// The client's fencing token, if the server should check that its lease or lock is still held.
    pub fence: Option<crate::meta::Fence>,
}

/// The condition on a word's value that completes a [`Wait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Until {
    /// The word differs from this value.
    Differs(u64),
    /// The word is greater than or equal to this value.
    AtLeast(u64),
}

impl Until {
    /// Whether `value` satisfies the condition.
    pub fn is_met_by(self, value: u64) -> bool {
        match self {
            Until::Differs(seen) => value != seen,
            Until::AtLeast(minimum) => value >= minimum,
        }
    }
}

/// The body of NOTIFY, which wakes the WAIT requests for a word so that they check it again. Write
/// requests do this automatically, but the server can't see a store through a mapping. The reply is
/// a `bool` that says whether anyone was waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notify {
    /// The address of the word that has changed.
    pub addr: u64,
    /// The generation (unique ID) of the word's allocation, if the server should check that it
    /// still exists.
    pub generation: Option<crate::Generation>,
}

/// Something on which a client has given up without learning its outcome. A frozen server or a
/// proxy might still hold it. A SETTLE request lists at most [`crate::limits::MAX_SETTLED`] of
/// these, and its empty reply promises that each has either taken effect or never will.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Abandoned {
    /// Without replicas: all unanswered requests of the session with this
    /// [ID](super::Hello::session).
    Session(Uuid),
    /// With replicas: the change of one block by a request or a batch item.
    Change {
        /// The retry ID of the request or item.
        retry_id: crate::replica::RetryId,
        /// The block, counted over all servers.
        block: u64,
    },
}

/// The body of AWAIT, which asks a server to reply once a metadata log entry has taken effect in
/// its memory. Clients send it before they use a new allocation, to be sure that it has been
/// zeroed. The reply is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitApplied {
    /// The index of the log entry to wait for, typically from a [`crate::meta::CommandReply`].
    pub index: u64,
    /// For replicated memory, the ID of a home server that isn't responding. The receiver stores a
    /// replica of that server's blocks, and applies the entry to them on its behalf.
    pub home: Option<u32>,
    /// The addresses that the sender wants to use, or `None` for all. A server with replicated
    /// memory then doesn't wait for other memory to be zeroed. A server that takes its memory on
    /// demand also reserves the allocated parts of the listed ranges, or replies FULL.
    pub within: Option<Vec<Range<u64>>>,
}

impl AwaitApplied {
    /// The maximum number of ranges in `within`.
    pub const MAX_RANGES: usize = 1024;

    /// Asks to wait until the entries up to `index` have been applied to these address ranges. If
    /// there are too many, the request waits for all memory instead.
    pub fn within(index: u64, ranges: Vec<Range<u64>>) -> AwaitApplied {
        AwaitApplied {
            index,
            home: None,
            within: (ranges.len() <= Self::MAX_RANGES).then_some(ranges),
        }
    }
}
