//! Status of a reply.

macro_rules! statuses {
    ($($(#[$meta:meta])* $variant:ident = $number:literal $text:literal,)*) => {
        /// Status of a reply. After any other status than `Ok`, the body is an error message, and
        /// the request had no effect. [`Status::ResultLost`], [`Status::Unknown`] and
        /// [`Status::RetryExpired`] are exceptions.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u16)]
        #[non_exhaustive]
        pub enum Status { $($(#[$meta])* $variant = $number,)* }

        impl Status {
            /// All statuses in the order of their numbers.
            pub const ALL: &'static [Status] = &[$(Status::$variant,)*];

            /// Returns the status with this number. An unknown number comes from a newer server and
            /// becomes `Internal`.
            pub fn from_wire(number: u16) -> Status {
                match number { $($number => Status::$variant,)* _ => Status::Internal }
            }

            /// Its name in logs, metrics and JSON.
            pub fn word(self) -> &'static str {
                match self { $(Status::$variant => $text,)* }
            }
        }
    };
}

statuses! {
    /// Success.
    Ok = 0 "ok",
    /// The body is malformed. Correct the client.
    Malformed = 1 "malformed",
    /// The range is outside the memory of the server. Correct the request.
    OutOfRange = 2 "out_of_range",
    /// The address of an atomic operation is not a multiple of its size. Correct the request.
    Unaligned = 3 "unaligned",
    /// The request exceeds a limit of the protocol. Split it.
    TooLarge = 4 "too_large",
    /// The request kind is unknown, or not supported here.
    UnknownKind = 5 "unknown_kind",
    /// A limit is reached, such as that of connections or buffers. Try again.
    Busy = 6 "busy",
    /// The memory was restored since the client connected. Connect again.
    StaleEpoch = 7 "stale_epoch",
    /// A restore is running or was interrupted. The memory is closed until a restore is complete.
    Restoring = 8 "restoring",
    /// A block was half written when its server was killed. Write it completely, or restore a
    /// snapshot.
    Torn = 9 "torn",
    /// The server belongs to another cluster, or has another mcomp.cfg.
    WrongCluster = 10 "wrong_cluster",
    /// The server does not support this protocol version, or a server cannot run a cluster version.
    Version = 11 "version",
    /// The role does not permit this request.
    Denied = 12 "denied",
    /// There is not enough memory.
    Full = 13 "full",
    /// The cut has ended, or its hold has taken too long.
    CutAborted = 14 "cut_aborted",
    /// A required server or snapshot process does not reply.
    Unavailable = 15 "unavailable",
    /// A checksum is wrong.
    Checksum = 16 "checksum",
    /// The request was executed before, and its reply is no longer stored.
    ResultLost = 17 "result_lost",
    /// A file cannot be read or written.
    LocalIo = 18 "local_io",
    /// The contents of a file are invalid.
    BadData = 19 "bad_data",
    /// A bug in the server.
    Internal = 20 "internal",
    /// Last message of a stopping server: it has not executed the requests without a reply.
    Stopping = 21 "stopping",
    /// The allocation, name or lock does not exist.
    NotFound = 22 "not_found",
    /// The lease does not exist, or has expired.
    NoLease = 23 "no_lease",
    /// The name is in use.
    Exists = 24 "exists",
    /// The session has ended. Open a new one.
    NoSession = 25 "no_session",
    /// Another session holds the lock, or sessions are missing at the barrier.
    Locked = 26 "locked",
    /// A value is invalid. Correct the request.
    Invalid = 27 "usage",
    /// The memory is leased and the fencing token is missing, or the token is stale.
    Fenced = 28 "fenced",
    /// Replicated memory: the request may have been executed, or may still be. Repeat it with the
    /// same retry id to find out.
    Unknown = 29 "unknown",
    /// Replicated memory: the request was not executed now. It may have been executed before. The
    /// clock of the block precedes the error message. A client that has sent the request only once
    /// can repeat it with a higher number.
    RetryExpired = 30 "retry_expired",
    /// The memory of this server was lost, and nothing has replaced it: restore a snapshot, or
    /// accept the loss.
    MemoryLost = 31 "memory_lost",
    /// The server runs at another address now, or was removed. Ask for the list of servers, and
    /// send the request there.
    Moved = 32 "moved",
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
