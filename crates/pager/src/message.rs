//! Messages between a program and a pager, and the names of their sockets.
//!
//! A process has one connection for each server, which serves all its mappings of that server.
//! Messages name a mapping by its *base*, the address of its first page in the program.
//!
//! | the program sends | the pager replies | then the program |
//! |---|---|---|
//! | `Hello`, once | `Welcome` | |
//! | `Open` | `File` | maps the file without access |
//! | `Register` | `Registered` | allows access |
//! | `Unmap`, after it has removed the pages | `Unmapped` | may use the addresses for other memory |
//!
//! The pager may send `Revoked` at any time, and the program then unmaps. After a restart of its
//! server, the program sends `Hello`, and registers its mappings again.

use std::io;
use std::ops::Range;
use std::time::Duration;

use mcomp_shm::FileId;
use mcomp_wire::mapping::{MappingSpec, UserfaultLevel};
use serde::{Deserialize, Serialize};

/// Version of the messages. It is a part of each socket's name.
const VERSION: u32 = 8;

/// The memory that a program maps, in place or from the cache of a pager.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CacheId {
    /// Id of the home server.
    pub server: u32,
    /// Id of its segment.
    pub segment_id: [u8; 16],
}

/// A mapping as its program registers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registration {
    pub(crate) base: u64,
    /// Number of a mapping of the segment itself, see [`mcomp_shm::DataFile`].
    pub(crate) mapping_id: u32,
    pub(crate) spec: MappingSpec,
    /// Session to close when the process ends.
    pub(crate) session: Option<u128>,
}

/// Bytes of the contents of blocks that have passed between a pager and their home servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes that the pager has received.
    pub fetched_bytes: u64,
    /// Bytes that the pager has sent.
    pub sent_bytes: u64,
}

/// A message of a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProgramMessage {
    /// Carries the userfault descriptor, except in the plain userfault level, and then that of the
    /// process if the system has one.
    Hello {
        pid: u32,
        userfault_level: UserfaultLevel,
        cache: Option<CacheId>,
    },
    /// Asks for the file in which to map these blocks.
    Open { base: u64, blocks: Range<u64> },
    /// Asks to serve the faults of a mapping.
    Register(Registration),
    /// Asks to give all earlier stores of a mapping to the server.
    Sync { base: u64 },
    /// Asks to free blocks with their changes. No other call of the part has the same number.
    Discard {
        base: u64,
        call: u64,
        blocks: Range<u64>,
    },
    /// Asks for the traffic of a mapping.
    AskTraffic { base: u64, call: u64 },
    /// Asks to leave blocks writable. No other pin of the process has the same number.
    Pin {
        base: u64,
        pin: u64,
        blocks: Range<u64>,
    },
    /// Ends the pin with this number.
    Unpin(u64),
    /// Says that the pages of a mapping are gone.
    Unmap { base: u64 },
    /// Says that the process exits. `mcomp pager` closes the connection when the server has all
    /// stores.
    Leave,
    /// Says that the process has forked.
    Forked,
    /// Carries the timer of a pager that the process uses too, under a number of its choice. Only a
    /// server gets this.
    Watch(u64),
    /// Ends the watch with this number.
    Unwatch(u64),
    /// Asks for the oldest fault that waits.
    AskWait,
    /// Replies to [`PagerMessage::Hide`].
    Hidden,
    /// Replies to [`PagerMessage::Ping`].
    Pong,
}

/// A message of the pager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PagerMessage {
    /// That of `mcomp pager` carries a timer, which has expired while programs must not use the
    /// cache. `flush_timeout` is the time for which the end of a mapping waits without progress.
    Welcome { flush_timeout: Duration },
    /// Carries the file. `offset` is the position of block 0, and `number` is for the registration.
    File {
        base: u64,
        offset: u64,
        mapping_id: u32,
        cache_bytes: Option<u64>,
    },
    /// The pager serves the faults of the mapping.
    Registered { base: u64 },
    /// The oldest sync of the mapping is complete.
    Synced { base: u64 },
    /// Replies to [`ProgramMessage::Discard`] and [`ProgramMessage::AskTraffic`], with the traffic
    /// of the mapping.
    Done {
        base: u64,
        call: u64,
        traffic: Traffic,
    },
    /// Replies to a pin.
    Pinned {
        base: u64,
        pin: u64,
        reply: PinReply,
    },
    /// The mapping must not be used.
    Revoked { base: u64, reason: String },
    /// The server has all stores of the mapping, and the pager no longer touches its addresses.
    Unmapped { base: u64 },
    /// Stores have reached the server, and more are left.
    Progress,
    /// Replies to [`ProgramMessage::AskWait`].
    Waits(Option<Wait>),
    /// Asks to take all pages of the cache out of the page table.
    Hide,
    /// Asks whether the program runs.
    Ping,
    /// No mapping of this connection may be used, for this reason.
    Ended(String),
    /// No mapping of the process may be used, because it may have loaded stale bytes.
    Stale,
}

/// Reply to [`ProgramMessage::Pin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PinReply {
    /// The pin lasts this long.
    Granted(Duration),
    /// A block is not writable any more, or others need it.
    Rejected,
    /// The server takes no pins until the cut of a snapshot has ended.
    AfterCut,
}

/// A fault that waits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wait {
    pub(crate) base: u64,
    /// Time since the pager has read the fault.
    pub(crate) time: Duration,
    /// A sentence.
    pub(crate) cause: String,
}

impl ProgramMessage {
    /// The error for a message that is not possible now.
    pub(crate) fn out_of_order(&self) -> io::Error {
        io::Error::other(format!("a program has sent {self:?} at the wrong time"))
    }
}

/// Name of a server's socket. The id of a segment is random, so no other segment has the same.
///
/// The id of the segment would not do, because both processes of a move have it, and they may share
/// a network namespace.
pub(crate) fn server_socket(FileId { device, inode }: FileId) -> String {
    format!("mcomp.map{VERSION}.{device:x}.{inode:x}")
}

/// Name of the socket of this user's pager with this name.
pub(crate) fn pager_socket(name: &str) -> String {
    format!("mcomp.pager{VERSION}.{}.{name}", mcomp_net::own_user())
}
