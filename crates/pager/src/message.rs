//! The protocol between a program and its pager, and the names of the sockets that carry it.
//!
//! A process opens one connection for each server whose memory it maps, and uses it for all
//! mappings of that server. Messages identify a mapping by its *base*, the address of its first
//! page in the program.
//!
//! | the program sends | the pager replies | then the program |
//! |---|---|---|
//! | `Hello`, once | `Welcome` | |
//! | `Open` | `File` | maps the file, without allowing access yet |
//! | `Register` | `Registered` | allows access |
//! | `Unmap`, after it has removed the pages | `Unmapped` | can reuse the addresses |
//!
//! The pager can send `Revoked` at any time, and the program must then unmap the memory. When a
//! local server restarts, the program reconnects, sends `Hello`, and registers its mappings again.

use std::io;
use std::ops::Range;
use std::time::Duration;

use mcomp_shm::FileId;
use mcomp_wire::mapping::{MappingSpec, UserfaultLevel};
use serde::{Deserialize, Serialize};

/// The protocol version. It is part of the socket names, so incompatible programs and pagers never
/// connect to each other.
const VERSION: u32 = 10;

/// Identifies the server memory that a program wants to map, whether directly or through a pager's
/// cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CacheId {
    /// The ID of the server that stores the memory.
    pub server: u32,
    /// The ID of the server's segment, which lets us detect that its memory was replaced.
    pub segment_id: [u8; 16],
}

/// The server whose memory a program wants to map through one connection to its pager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WantedServer {
    pub(crate) id: CacheId,
    /// The `host:port` at which the program has reached the server. It is `None` if the program
    /// maps the server's segment directly.
    pub(crate) address: Option<String>,
}

/// The description of a mapping that a program sends when it asks the pager to serve its page
/// faults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registration {
    pub(crate) base: u64,
    /// The ID that the server assigned to a direct mapping of its segment (see
    /// [`mcomp_shm::DataFile`]). It is 0 for mappings of a cache.
    pub(crate) mapping_id: u32,
    pub(crate) spec: MappingSpec,
    pub(crate) is_read_only: bool,
    /// A metadata session that the pager should close when the process exits.
    pub(crate) session: Option<u128>,
    /// Whether writes to the mapping are currently blocked (see [`ProgramMessage::PauseStores`]).
    /// When the program reconnects to a restarted server on this machine, this tells the new
    /// process to keep blocking them.
    pub(crate) are_stores_paused: bool,
}

/// How much block data a pager has exchanged with the servers, not counting protocol overhead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes that the pager has received.
    pub fetched_bytes: u64,
    /// Bytes that the pager has sent.
    pub sent_bytes: u64,
}

/// A message from a program to its pager. The `base` fields identify a mapping by its start address
/// in the program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProgramMessage {
    /// The first message on a connection. It carries up to two file descriptors: the program's
    /// userfaultfd and then its pidfd, each only if available.
    Hello {
        pid: u32,
        userfault_level: UserfaultLevel,
        server: WantedServer,
    },
    /// Asks for the file through which the program can map these blocks.
    Open { base: u64, blocks: Range<u64> },
    /// Asks the pager to start serving a mapping's page faults.
    Register(Registration),
    /// Asks the pager to flush all earlier stores to a mapping to the server.
    Sync { base: u64 },
    /// Asks the pager to drop blocks from its cache without writing them back. `call` identifies
    /// the request within this mapping, and is echoed in the reply.
    Discard {
        base: u64,
        call: u64,
        blocks: Range<u64>,
    },
    /// Asks for a mapping's traffic counters. `call` is echoed in the reply.
    AskTraffic { base: u64, call: u64 },
    /// Tells the pager that a program is allocating more local memory, including `untouched_bytes`
    /// that the kernel doesn't count as used yet. The pager replies once its caches have shrunk to
    /// make room.
    MakeRoom {
        base: u64,
        call: u64,
        untouched_bytes: u64,
    },
    /// Asks the pager to make no page of this mapping writable until `ResumeStores`. `call` is
    /// echoed in the reply.
    PauseStores { base: u64, call: u64 },
    /// Ends the pause that `PauseStores` began.
    ResumeStores { base: u64 },
    /// Asks the pager to keep these blocks writable for a short time. `pin` is an ID that is unique
    /// within the process.
    Pin {
        base: u64,
        pin: u64,
        blocks: Range<u64>,
    },
    /// Releases the pin with this ID.
    Unpin(u64),
    /// Reports that the program has unmapped a mapping's pages.
    Unmap { base: u64 },
    /// Announces that the process is exiting. `mcomp pager` closes the connection once all the
    /// process's stores have reached the server.
    Leave,
    /// Reports that the process has forked. If it exits soon afterwards, the pager leaves its
    /// sessions open for the child.
    Forked,
    /// Sent only to a local server. Carries the lease timer of an `mcomp pager` that the process
    /// also uses, so that the server can stop the process's stores if that lease is overrun. The
    /// process chooses the timer's ID.
    Watch(u64),
    /// Tells the server to stop watching the lease timer with this ID.
    Unwatch(u64),
    /// Asks for the process's oldest blocked page fault, so that the delay can be explained to the
    /// user.
    AskWait,
    /// Acknowledges [`PagerMessage::Hide`], after the program has dropped its page table entries.
    Hidden,
    /// Replies to [`PagerMessage::Ping`].
    Pong,
}

/// A message from a pager to a program. The `base` fields identify a mapping by its start address
/// in the program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PagerMessage {
    /// Replies to `Hello`. If the sender is `mcomp pager`, the message carries a timerfd that is
    /// expired whenever the program must not access the cache. `flush_timeout` says how long an
    /// unmap or an exit should wait if the pager reports no progress.
    Welcome { flush_timeout: Duration },
    /// Replies to `Open`, and carries the file to map. `offset` is the position of block 0 in that
    /// file. The program must include `mapping_id` when it registers the mapping.
    File {
        base: u64,
        offset: u64,
        mapping_id: u32,
        cache_bytes: Option<u64>,
    },
    /// Confirms that the pager now serves the mapping's page faults, so the program can allow
    /// access.
    Registered { base: u64 },
    /// Reports that the mapping's oldest outstanding `Sync` request is complete.
    Synced { base: u64 },
    /// Replies to a request that has a `call` field, with the mapping's traffic counters.
    Done {
        base: u64,
        call: u64,
        traffic: Traffic,
    },
    /// Replies to [`ProgramMessage::Pin`].
    Pinned {
        base: u64,
        pin: u64,
        reply: PinReply,
    },
    /// Rejects or revokes a mapping. The program must make its pages inaccessible.
    Revoked { base: u64, reason: String },
    /// Replies to `Unmap`. All stores to the mapping have reached the server, and the pager won't
    /// touch its addresses again.
    Unmapped { base: u64 },
    /// Reports that a flush is making progress, so that a program that is waiting for it restarts
    /// its timeout.
    Progress,
    /// Replies to [`ProgramMessage::AskWait`] with the oldest blocked page fault, if there is one.
    Waits(Option<Wait>),
    /// Asks the program to drop all its page table entries for the cache, because the pager's lease
    /// is about to expire or a lease was overrun.
    Hide,
    /// Checks whether the program is responsive. It must reply with `Pong`.
    Ping,
    /// Revokes all mappings on this connection, for the given reason.
    Ended(String),
    /// Revokes all mappings of the process, even those on other connections, because it may have
    /// read stale data after a lease overrun.
    Stale,
}

/// Reply to [`ProgramMessage::Pin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PinReply {
    /// The pages are pinned for this duration.
    Granted(Duration),
    /// The pages can't be pinned now, for example because one of them is no longer writable or is
    /// being recalled.
    Rejected,
    /// The server is taking a snapshot cut, and accepts no pins until that is over.
    AfterCut,
}

/// Describes a blocked page fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wait {
    pub(crate) base: u64,
    /// How long ago the pager learned of the fault.
    pub(crate) time: Duration,
    /// Why the fault is blocked, in words that can be shown to the user.
    pub(crate) cause: String,
}

impl ProgramMessage {
    /// Returns the error for receiving this message when the protocol doesn't allow it.
    pub(crate) fn out_of_order(&self) -> io::Error {
        io::Error::other(format!("a program has sent {self:?} at the wrong time"))
    }
}

/// Returns the name of the socket on which a server accepts local programs. It is derived from the
/// device and inode of the server's segment file.
///
/// We can't use the segment's ID instead. While a server is being moved, its old and new process
/// have the same segment ID, and they might share a network namespace.
pub(crate) fn server_socket(FileId { device, inode }: FileId) -> String {
    format!("mcomp.map{VERSION}.{device:x}.{inode:x}")
}

/// Returns the socket name of the current user's `mcomp pager` process with the given name.
pub(crate) fn pager_socket(name: &str) -> String {
    format!("mcomp.pager{VERSION}.{}.{name}", mcomp_net::own_user())
}
