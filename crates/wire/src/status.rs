//! The status codes of replies.

macro_rules! statuses {
    ($($(#[$meta:meta])* $variant:ident = $number:literal $text:literal,)*) => {
        /// The status code of a reply. With any status other than `Ok`, the body is an error
        /// message. Only a HELLO's [`Status::WrongCluster`] puts the mismatch before that message.
        ///
        /// An error normally means that the request had no effect. The exceptions are
        /// [`Status::ResultLost`], [`Status::Unknown`] and [`Status::RetryExpired`], and also
        /// [`Status::Unavailable`] in reply to a metadata command.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u16)]
        #[non_exhaustive]
        pub enum Status { $($(#[$meta])* $variant = $number,)* }

        impl Status {
            /// All statuses, in ascending order of their wire codes.
            pub const ALL: &'static [Status] = &[$(Status::$variant,)*];

            /// Returns the status with this wire code. An unknown code, as a newer server might
            /// send, is treated as `Internal`.
            pub fn from_wire(number: u16) -> Status {
                match number { $($number => Status::$variant,)* _ => Status::Internal }
            }

            /// Returns the name used in logs, metrics and JSON.
            pub fn word(self) -> &'static str {
                match self { $(Status::$variant => $text,)* }
            }
        }
    };
}

statuses! {
    /// The request succeeded.
    Ok = 0 "ok",
    /// The request's body can't be parsed, which indicates a bug in the client.
    Malformed = 1 "malformed",
    /// The requested range lies outside this server's memory.
    OutOfRange = 2 "out_of_range",
    /// The address of an atomic operation, or of an element to accumulate, is not a multiple of its
    /// size.
    Unaligned = 3 "unaligned",
    /// The request exceeds one of the protocol's limits, so the client must split it.
    TooLarge = 4 "too_large",
    /// The kind of request is unknown, or this process doesn't handle it.
    UnknownKind = 5 "unknown_kind",
    /// The server can't handle the request right now, for example because it has run out of
    /// connections or buffers. The client should retry shortly.
    Busy = 6 "busy",
    /// A snapshot has been restored since the client connected. The client must discard what it has
    /// read from the old memory, and reconnect.
    StaleEpoch = 7 "stale_epoch",
    /// A restore is running or was interrupted. The memory is unavailable until a restore
    /// completes.
    Restoring = 8 "restoring",
    /// A block is unreadable, because a crash left it half-written or its latest contents were lost
    /// with a pager. Overwriting the whole block or restoring a snapshot repairs it.
    Torn = 9 "torn",
    /// The server belongs to a different cluster, or its `mcomp.cfg` disagrees with the client's.
    /// In reply to HELLO, the body starts with a [`Mismatch`](crate::Mismatch).
    WrongCluster = 10 "wrong_cluster",
    /// The two sides speak different protocol versions, or a server can't run the required cluster
    /// version.
    Version = 11 "version",
    /// Authentication failed, or the client's role doesn't permit this request.
    Denied = 12 "denied",
    /// There is not enough memory for the request, or a limit on the metadata's size has been
    /// reached.
    Full = 13 "full",
    /// The server has abandoned the snapshot that the request refers to, for example because the
    /// snapshot paused its replies to clients for too long.
    CutAborted = 14 "cut_aborted",
    /// A server or snapshot process that the request depends on isn't responding. A metadata
    /// command might still be executed later.
    Unavailable = 15 "unavailable",
    /// A frame's checksum doesn't match. The connection is closed after this reply.
    Checksum = 16 "checksum",
    /// The request is a retry of one that was already executed, but the original reply is no longer
    /// cached.
    ResultLost = 17 "result_lost",
    /// The replying process couldn't read or write a file.
    LocalIo = 18 "local_io",
    /// A file's contents are invalid.
    BadData = 19 "bad_data",
    /// The request hit a bug in the server.
    Internal = 20 "internal",
    /// The last frame from a server that is shutting down. It guarantees that the server hasn't
    /// executed any request on this connection that is still unanswered.
    Stopping = 21 "stopping",
    /// The allocation or name doesn't exist, or the session doesn't hold the lock.
    NotFound = 22 "not_found",
    /// The lease doesn't exist, for example because it has expired or was released.
    NoLease = 23 "no_lease",
    /// The name is already in use.
    Exists = 24 "exists",
    /// The metadata session has expired or was closed, and its locks are lost. The client must open
    /// a new one.
    NoSession = 25 "no_session",
    /// The wait for a lock or barrier timed out, or the command conflicts with something in
    /// progress, such as a mapping or a server move.
    Locked = 26 "locked",
    /// An argument of the request is invalid.
    Invalid = 27 "usage",
    /// The request's fencing token is stale, or it tried to write leased memory without the lease's
    /// token. For a metadata command, the allocation is leased or isn't the expected one.
    Fenced = 28 "fenced",
    /// The outcome of a request is unknown: it may have been executed, perhaps in part, or may
    /// still be. With replicated memory, the client finds out by resending it with the same retry
    /// ID.
    Unknown = 29 "unknown",
    /// The retry ID of a request to replicated memory is too old for the server to tell whether it
    /// is a duplicate. The request was not executed this time, but an earlier attempt may have
    /// been.
    ///
    /// The body starts with the block's 8-byte logical clock, followed by the error message. A
    /// client that has sent the request only once can resend it with an operation number above that
    /// clock.
    RetryExpired = 30 "retry_expired",
    /// This server has lost its memory, and refuses to serve zeros in its place. An operator must
    /// restore a snapshot or accept the loss.
    MemoryLost = 31 "memory_lost",
    /// The server has moved to another address or was removed. The client should fetch the current
    /// server list, and resend the request accordingly.
    Moved = 32 "moved",
    /// This replica started with empty memory, and either hasn't joined the other replicas yet or
    /// can't be rebuilt from them. The client should try another replica.
    NewMemory = 33 "new_memory",
    /// The allocation is larger than the whole cluster. Unlike with [`Status::Full`], freeing
    /// memory can't help.
    ExceedsCluster = 34 "exceeds_cluster",
    /// Like [`Status::Busy`], for a write that a job's running snapshot has no memory for. The
    /// client should poll with RESUME_WRITES, and then resend it.
    Paused = 35 "paused",
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.word())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_round_trip() {
        for &status in Status::ALL {
            assert_eq!(Status::from_wire(status as u16), status);
        }
        assert_eq!(Status::from_wire(60_000), Status::Internal);
    }
}
