//! Limits of the protocol.
//!
//! A server checks them before it allocates memory, loops or copies. A client splits its requests
//! accordingly. `docs/protocol.md` lists them.

/// Size of a staging buffer in bytes. The longest write fits at any offset within a page.
pub const STAGING_BYTES: usize = MAX_PAYLOAD + crate::BLOCK_SIZE as usize;

/// Maximum payload of a data request or reply in bytes.
pub const MAX_PAYLOAD: usize = 1 << 20;

/// Maximum length of a range that a client reads from several replicas at once. It reads longer
/// ranges through one of them.
pub const MAX_REPLICA_READ: usize = 64 << 10;

/// Maximum size of a body in addition to its payload: addresses, counts and item headers.
pub const MAX_OVERHEAD: usize = 128 << 10;

/// Maximum size of a frame's body in bytes.
pub const MAX_BODY: usize = MAX_PAYLOAD + MAX_OVERHEAD;

/// Maximum size of a body before the end of the handshake.
pub const MAX_HELLO: usize = 512;

/// Maximum size of a control body after the handshake.
pub const MAX_CONTROL: usize = 64 << 10;

/// Maximum number of ranges in a vectored request.
pub const MAX_RANGES: usize = 4096;

/// Maximum number of ranges in an ACCUMULATE. It exceeds [`MAX_RANGES`], because each such request
/// costs a round trip. The whole body must still fit into [`MAX_BODY`].
pub const MAX_ACCUMULATE_RANGES: usize = 16_384;

/// Maximum number of items in a batch.
pub const MAX_BATCH: usize = 4096;

/// Maximum number of bytes that a fill, copy or checksum processes, and all those of a batch
/// together. This bounds the time that a server needs for one frame.
pub const MAX_SPAN: u64 = 64 << 20;

/// Maximum size of all error messages in the reply to a batch. Further items have no message.
pub const MAX_BATCH_ERROR_TEXTS: usize = 32 << 10;

/// Maximum length of an error message in bytes.
pub const MAX_MESSAGE: usize = 512;

/// Maximum number of modifying requests in flight on a connection. The server stores the replies of
/// this many, so a repeated request gets its first reply.
pub const MAX_IN_FLIGHT: usize = 128;

/// Maximum time of one WAIT in milliseconds. A waiting client reads its word at least this often.
pub const MAX_SLEEP_MS: u64 = 1000;

/// Maximum number of commands of a session that wait for locks and barriers. The results of as many
/// are stored.
pub const MAX_WAITING: usize = 1024;

/// Maximum size of the stored replies above 24 bytes of a session. The oldest ones are dropped
/// first. A repeated request then gets `ResultLost`.
pub const MAX_REMEMBERED_BYTES: usize = 64 << 10;

/// Maximum length of a cluster name in bytes.
pub const MAX_CLUSTER_NAME: usize = 40;

/// Maximum number of servers.
pub const MAX_SERVERS: u32 = 256;
/// Maximum number of replicas.
pub const MAX_REPLICAS: u32 = 5;

/// Maximum length of the name of an allocation, lock or barrier in bytes.
pub const MAX_NAME: usize = 512;

/// Maximum length of a server's address: a host name and a port.
pub const MAX_ADDRESS: usize = 253 + 6;

/// Maximum number of labels of an allocation.
pub const MAX_LABELS: usize = 16;

/// Maximum length of a label, key and value together.
pub const MAX_LABEL: usize = 4096;

/// Maximum length of all labels of an allocation together.
pub const MAX_LABEL_BYTES: usize = 8192;

/// Whether the labels of an allocation are within the limits. Each one needs a key.
pub fn are_labels(labels: &[(String, String)]) -> bool {
    let length = |(key, value): &(String, String)| key.len() + value.len();
    labels.len() <= MAX_LABELS
        && labels
            .iter()
            .all(|label| !label.0.is_empty() && length(label) <= MAX_LABEL)
        && labels.iter().map(length).sum::<usize>() <= MAX_LABEL_BYTES
}

/// Maximum number of sessions of the metadata.
pub const MAX_SESSIONS: usize = 1 << 16;

/// An origin may have at most this part of the free sessions: 1 / `SESSION_SHARES`.
pub const SESSION_SHARES: usize = 8;

/// Maximum size of the metadata in the memory of a server, estimated in bytes.
pub const MAX_METADATA_BYTES: usize = 64 << 20;

/// Allowed time to live of a session without heartbeats, in milliseconds.
pub const SESSION_TTL_MS: std::ops::RangeInclusive<u64> = 500..=3_600_000;

/// Allowed duration of a lease in milliseconds.
pub const LEASE_MS: std::ops::RangeInclusive<u64> = 1..=30 * 86_400_000;

/// Maximum number of leases.
pub const MAX_LEASES: usize = 1 << 20;

/// Maximum number of allocations.
pub const MAX_ALLOCATIONS: usize = 1 << 24;

/// Maximum number of extents of a split allocation.
pub const MAX_EXTENTS: usize = MAX_SERVERS as usize;

/// Maximum number of locks, semaphores and barriers.
pub const MAX_LOCKS: usize = 1 << 16;

/// Maximum of [`Command::ReplaceAllocations`](crate::meta::Command)'s `above`. Replicated blocks
/// store 48 bits of such numbers.
pub const MAX_SERIAL_GIVEN: u64 = 1 << 47;

/// Maximum number of sessions that hold a semaphore, wait for a lock, or meet at a barrier.
pub const MAX_PARTIES: u32 = 4096;

/// Maximum time that a command waits for a lock or a barrier, in milliseconds.
pub const MAX_WAIT_MS: u64 = 86_400_000;

/// Maximum size of a part of a message between servers.
pub const MAX_PEER_PART: usize = MAX_PAYLOAD;

/// Maximum size of a message between servers, which may have the whole metadata.
pub const MAX_PEER_MESSAGE: usize = 1 << 30;

/// Blocks of one message between a pager and a server, and blocks that one frame carries.
pub const MAX_PAGER_BLOCKS: u64 = MAX_PAYLOAD as u64 / crate::BLOCK_SIZE;

/// Messages in a frame between a pager and a server.
pub const MAX_PAGER_MESSAGES: usize = 2048;

/// Unanswered fetches of a pager at one server.
pub const MAX_PAGER_FETCHES: usize = 64;

/// Distinct claims of a pager at one server, and of the programs that map its segment in place.
pub const MAX_MAPPING_SPECS: usize = 4096;

/// Bytes of the name of a pager's machine.
pub const MAX_MACHINE_NAME: usize = 64;

/// Mappings in the reply to MAPPINGS.
pub const MAX_REPORTED_MAPPINGS: usize = 512;

/// Shortens an error message to [`MAX_MESSAGE`].
pub fn cut_message(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_MESSAGE)]
}

/// Returns the error message in the body of a reply, shortened to [`MAX_MESSAGE`]. Invalid and
/// unsafe characters become U+FFFD, because programs print the errors of the library as they are.
pub fn sentence(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(&body[..body.len().min(MAX_MESSAGE)]);
    text.replace(crate::printable::is_unsafe, "\u{fffd}")
}

const _: () = assert!(MAX_RANGES * 16 + 8 <= MAX_OVERHEAD);
const _: () = assert!(MAX_BATCH * 32 <= MAX_OVERHEAD);
// In the reply to a batch, the item headers of eight bytes do not count as payload; see
// `BatchItems::parse`.
const _: () = assert!(MAX_BATCH * 8 + MAX_BATCH_ERROR_TEXTS + MAX_MESSAGE <= MAX_OVERHEAD);
const _: () = assert!(MAX_BODY <= u32::MAX as usize);
