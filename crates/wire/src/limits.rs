//! The protocol's limits on sizes, counts and durations.
//!
//! A server checks a request against these limits before it allocates, loops or copies on its
//! behalf, and clients split large operations to stay within them. `docs/internals/protocol.md`
//! lists the same values.

/// The size in bytes of a staging buffer, the shared memory through which a local client passes
/// large writes. The extra page lets the largest write start at the same page offset as its
/// destination, which makes copying faster.
pub const STAGING_BYTES: usize = MAX_PAYLOAD + crate::BLOCK_SIZE as usize;

/// The maximum number of bytes of memory contents in one data request or reply.
pub const MAX_PAYLOAD: usize = 1 << 20;

/// The maximum number of bytes that a client reads by querying a majority of the replicas itself.
/// It sends a longer read to a single replica, which coordinates with the others.
pub const MAX_REPLICA_READ: usize = 64 << 10;

/// The maximum number of bytes that a frame body needs on top of its payload, for addresses, counts
/// and batch item headers.
pub const MAX_OVERHEAD: usize = 128 << 10;

/// The maximum size of a frame body in bytes.
pub const MAX_BODY: usize = MAX_PAYLOAD + MAX_OVERHEAD;

/// The maximum size of a frame body in bytes until the handshake is complete.
pub const MAX_HELLO: usize = 512;

/// The maximum body size in bytes of a control request (one that doesn't read or write memory)
/// after the handshake.
pub const MAX_CONTROL: usize = 64 << 10;

/// A list of this many address ranges always fits into a control message.
pub const MAX_CONTROL_RANGES: usize = 2048;

/// The maximum number of ranges in a vectored request (READV, WRITEV or ACCUMULATE), unless they
/// form a sorted list.
pub const MAX_RANGES: usize = 4096;

/// The maximum number of ranges in a [sorted list](crate::ListedBlock). With more, the server
/// would idle for longer while the client encodes the first request and decodes the last reply.
pub const MAX_LISTED: usize = 16_384;

/// The blocks of a sorted list are less than this many bytes away from its first block.
pub const MAX_LIST_SPAN: u64 = crate::BLOCK_SIZE << 32;

/// The maximum number of axes in the [`Pattern`](crate::Pattern) of a strided request.
pub const MAX_AXES: usize = 8;

/// The maximum number of [blocks](crate::StridedRange::blocks) that a strided request or a
/// sorted list can touch.
pub const MAX_STRIDED_BLOCKS: u64 = MAX_SPAN / crate::BLOCK_SIZE;

/// The maximum number of requests in a batch.
pub const MAX_BATCH: usize = 4096;

/// The maximum number of bytes that one FILL, COPY or CHECKSUM request can cover, or a request that
/// is strided or broadcasts its data. In a batch, the limit applies to their sum. This bounds the
/// time that a server spends on one frame.
pub const MAX_SPAN: u64 = 64 << 20;

/// The budget in bytes for all error messages in the reply to a batch. Once it is used up, further
/// failed items report only their status.
pub const MAX_BATCH_ERROR_TEXTS: usize = 32 << 10;

/// The maximum length of an error message in bytes.
pub const MAX_MESSAGE: usize = 512;

/// The maximum number of modifying requests that a client can have in flight on one connection. The
/// server caches this many replies per session, so that it can answer a resent request without
/// executing it again.
pub const MAX_IN_FLIGHT: usize = 128;

/// The highest ID of a modifying request in a session that has a progress record
/// ([`crate::control::features::PROGRESS`]).
pub const MAX_RESUMABLE_ID: u64 = (1 << 36) - 1;

/// The maximum number of entries in one SETTLE request.
pub const MAX_SETTLED: usize = 256;

/// The longest time in milliseconds that a server lets one WAIT request sleep. A client that waits
/// longer sends a new request, so its word is checked at least this often.
pub const MAX_SLEEP_MS: u64 = 1000;

/// The maximum number of commands per session that can be waiting for locks or barriers. The
/// metadata also stores up to this many of their replies, to answer retries.
pub const MAX_WAITING: usize = 1024;

/// The budget in bytes for the large replies (over 24 bytes) that a server caches per session to
/// answer retries. The oldest are evicted first, and a retry whose reply was evicted gets
/// [`crate::Status::ResultLost`].
pub const MAX_REMEMBERED_BYTES: usize = 64 << 10;

/// The maximum length of a cluster name in bytes.
pub const MAX_CLUSTER_NAME: usize = 40;

/// The maximum number of servers in a cluster.
pub const MAX_SERVERS: u32 = 256;
/// The maximum number of replicas per block.
pub const MAX_REPLICAS: u32 = 5;

/// The maximum length in bytes of an allocation, lock or barrier name.
pub const MAX_NAME: usize = 512;

/// The maximum length of a server's address in bytes: a host name, a colon and a port.
pub const MAX_ADDRESS: usize = 253 + 6;

/// The maximum number of labels (key-value pairs) on an allocation.
pub const MAX_LABELS: usize = 16;

/// The maximum length of one label in bytes, counting both key and value.
pub const MAX_LABEL: usize = 4096;

/// The maximum total length of an allocation's labels in bytes.
pub const MAX_LABEL_BYTES: usize = 8192;

/// Whether an allocation's labels are valid: they are within the limits, and no key is empty.
pub fn are_labels(labels: &[(String, String)]) -> bool {
    let length = |(key, value): &(String, String)| key.len() + value.len();
    labels.len() <= MAX_LABELS
        && labels
            .iter()
            .all(|label| !label.0.is_empty() && length(label) <= MAX_LABEL)
        && labels.iter().map(length).sum::<usize>() <= MAX_LABEL_BYTES
}

/// The maximum number of client sessions in the metadata.
pub const MAX_SESSIONS: usize = 1 << 16;

/// Keeps one origin (an IP address or a local user) from using up all sessions. It can't open
/// another once its session count reaches the number of free sessions divided by this value.
pub const SESSION_SHARES: usize = 8;

/// The limit on the estimated size of the metadata in a server's RAM, in bytes.
pub const MAX_METADATA_BYTES: usize = 64 << 20;

/// The allowed range for a session's time to live, in milliseconds. A session expires if it sends
/// no heartbeat for that long.
pub const SESSION_TTL_MS: std::ops::RangeInclusive<u64> = 500..=3_600_000;

/// The allowed range for the duration of an allocation's lease, in milliseconds.
pub const LEASE_MS: std::ops::RangeInclusive<u64> = 1..=30 * 86_400_000;

/// The maximum number of leased allocations in a cluster.
pub const MAX_LEASES: usize = 1 << 20;

/// The maximum number of allocations in a cluster.
pub const MAX_ALLOCATIONS: usize = 1 << 24;

/// The maximum number of children of one allocation ([`crate::meta::Command::AddChild`]).
pub const MAX_CHILDREN: u32 = 4096;

/// The maximum number of extents (contiguous parts) in an allocation that is split across servers.
pub const MAX_EXTENTS: usize = MAX_SERVERS as usize;

/// The maximum total number of locks, semaphores and barriers in a cluster.
pub const MAX_LOCKS: usize = 1 << 16;

/// The highest value to which a restore can advance the counter that issues fencing tokens and
/// generations; see `above` in [`crate::meta::Command::ReplaceAllocations`]. Replicated blocks
/// store only 48 bits of a token, so this leaves the counter room to grow.
pub const MAX_SERIAL_GIVEN: u64 = 1 << 47;

/// The maximum number of permits of a semaphore, of waiters for one lock, and of parties at a
/// barrier.
pub const MAX_PARTIES: u32 = 4096;

/// The longest time that a command can wait for a lock or a barrier, in milliseconds.
pub const MAX_WAIT_MS: u64 = 86_400_000;

/// The maximum size in bytes of one fragment of a metadata message between servers.
pub const MAX_PEER_PART: usize = MAX_PAYLOAD;

/// The maximum size in bytes of a reassembled metadata message between servers. It is large because
/// a Raft snapshot contains the entire metadata.
pub const MAX_PEER_MESSAGE: usize = 1 << 30;

/// The maximum number of blocks that one message between a pager and a server can refer to. It also
/// limits the number of blocks whose contents travel in one frame.
pub const MAX_PAGER_BLOCKS: u64 = MAX_PAYLOAD as u64 / crate::BLOCK_SIZE;

/// The maximum number of messages in one frame between a pager and a server.
pub const MAX_PAGER_MESSAGES: usize = 2048;

/// The maximum number of fetches that a pager can have outstanding at one server.
pub const MAX_PAGER_FETCHES: usize = 64;

/// The maximum number of distinct mappings ([`crate::mapping::MappingSpec`]) that one pager can
/// register at a server. The same limit applies to the local programs that map the server's segment
/// directly.
pub const MAX_MAPPING_SPECS: usize = 4096;

/// The maximum length in bytes of the machine name that a pager reports.
pub const MAX_MACHINE_NAME: usize = 64;

/// The maximum number of mappings listed in the reply to a MAPPINGS request.
pub const MAX_REPORTED_MAPPINGS: usize = 512;

/// Truncates an error message to at most [`MAX_MESSAGE`] bytes, at a character boundary.
pub fn truncate_message(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_MESSAGE)]
}

/// Decodes the error message in a reply's body, truncated to [`MAX_MESSAGE`] bytes. Invalid UTF-8
/// and characters that are unsafe to print become U+FFFD, because applications print the client
/// library's errors without escaping them.
pub fn decode_message(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(&body[..body.len().min(MAX_MESSAGE)]);
    text.replace(crate::printable::is_unsafe, "\u{fffd}")
}

const _: () = assert!(MAX_BATCH * 32 <= MAX_OVERHEAD);
// The reply to a batch must fit in a frame. Its 8-byte item headers and its error messages don't
// count as payload (see `BatchItems::parse`), so they have to fit in the overhead.
const _: () = assert!(MAX_BATCH * 8 + MAX_BATCH_ERROR_TEXTS + MAX_MESSAGE <= MAX_OVERHEAD);
const _: () = assert!(MAX_BODY <= u32::MAX as usize);
