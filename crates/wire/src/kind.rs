//! The enums that are sent as one-byte codes: frame kinds, client roles, atomic and accumulate
//! operations, and element types.
//!
//! Once a code has been released, its meaning never changes.

use serde::{Deserialize, Serialize};

/// Defines an enum whose variants each have a one-byte code and a name.
#[macro_export]
macro_rules! numbered {
    (
        $(#[$meta:meta])*
        $name:ident { $($(#[$vmeta:meta])* $variant:ident = $number:literal $text:literal,)* }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum $name { $($(#[$vmeta])* $variant = $number,)* }

        impl $name {
            /// All variants, in ascending order of their wire codes.
            pub const ALL: &'static [$name] = &[$($name::$variant,)*];

            /// Returns the variant with this wire code, or `None` if the code is unknown.
            #[inline]
            pub fn from_wire(number: u8) -> Option<$name> {
                match number { $($number => Some($name::$variant),)* _ => None }
            }

            /// Returns the name used in logs, metrics and JSON.
            pub fn word(self) -> &'static str {
                match self { $($name::$variant => $text,)* }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.word())
            }
        }
    };
}

numbered! {
    /// The kind of a frame, which determines the format of its body. Comments and documents write
    /// kinds in capitals, such as HELLO or CUT_PREPARE.
    ///
    /// Unless noted otherwise, a request gets one reply of the same kind. Codes 0x10 to 0x1f are
    /// data requests, which clients send to servers; [`crate::Request`] describes their fields and
    /// replies.
    Kind {
        /// The last frame before a server or snapshot process closes the connection, for example
        /// because it received an invalid frame. The body is an error message.
        Error = 0x00 "error",
        /// The client's first frame on every connection, a [`crate::control::Hello`]. The reply is
        /// a [`crate::control::Welcome`].
        Hello = 0x01 "hello",
        /// The last frame from a client that is disconnecting for good, which lets the server
        /// discard the replies that it has cached for retries. There is no reply.
        Bye = 0x02 "bye",
        /// Tells a client that its oldest request is still waiting for a slow link between
        /// replicas, so that it doesn't fail over. It is never a request, and has no body.
        Keepalive = 0x03 "keepalive",
        /// Reads a range of memory.
        Read = 0x10 "read",
        /// Writes bytes to a range of memory.
        Write = 0x11 "write",
        /// Sets every byte of a memory range to the same value.
        Fill = 0x12 "fill",
        /// Copies a memory range to another address on the same server.
        Copy = 0x13 "copy",
        /// Compares a memory range with the bytes in the request, and returns the first difference.
        Compare = 0x14 "compare",
        /// Computes the CRC-32 of a memory range.
        Checksum = 0x15 "checksum",
        /// Applies an [`AtomicOp`] to an 8-byte word, and returns the previous value.
        Atomic = 0x16 "atomic",
        /// Performs a 16-byte compare-and-swap, and returns the previous value.
        Cas16 = 0x17 "cas16",
        /// Reads several memory ranges in one request.
        ReadV = 0x18 "readv",
        /// Writes several memory ranges in one request.
        WriteV = 0x19 "writev",
        /// Executes several data requests, and returns all their replies in one frame.
        Batch = 0x1a "batch",
        /// Reads a memory range from a single replica, along with the Paxos ballot of each block.
        /// The client compares the ballots from a majority of the replicas.
        ReadReplica = 0x1b "read_replica",
        /// Like WRITE, but the server takes the bytes from the shared memory buffer that a local
        /// client has set up with STAGE.
        WriteStaged = 0x1c "write_staged",
        /// Updates the numbers in several memory ranges elementwise, by sum, minimum or maximum
        /// with the operands in the request. See [`crate::Accumulation`].
        Accumulate = 0x1d "accumulate",
        /// Asks a server for its [`crate::control::ServerStatus`]. The request is empty.
        Status = 0x20 "status",
        /// Sent by a client on the server's machine to get a *staging buffer*: shared memory
        /// through which it can pass large writes. The reply carries the buffer's file descriptor.
        Stage = 0x22 "stage",
        /// Asks a server to wait until a word of memory meets a condition, like a futex wait. The
        /// body is a [`crate::control::Wait`], and the reply is the word's value.
        Wait = 0x24 "wait",
        /// Asks a server to wake the WAIT requests for an address, so that they check their word
        /// again. The body is a [`crate::control::Notify`].
        Notify = 0x25 "notify",
        /// Makes sure that requests on which the client has given up have either taken effect or
        /// never will. The body is a list of [`crate::control::Abandoned`].
        Settle = 0x26 "settle",
        /// Asks whether a connection that has got [`crate::Status::Paused`] can write again. Until
        /// this succeeds, the server rejects all its writes, so that they keep their order.
        ResumeWrites = 0x27 "resume_writes",
        /// Sent to each server before the snapshot that ends the cluster, and repeated until it is
        /// saved. The body is a [`crate::control::PauseWrites`], and the reply is a
        /// [`crate::control::WritesPaused`].
        PauseWrites = 0x28 "pause_writes",
        /// Sent by `mcomp top` and the web page to poll a server. The reply is a
        /// [`crate::control::Activity`]: the server's status, its request latencies, and which
        /// parts of its memory are being written.
        Activity = 0x2c "activity",
        /// Asks a snapshot process for the newest snapshots in its folder. The reply is a list of
        /// [`crate::control::ListedSnapshot`], newest first.
        SnapshotList = 0x2d "snapshot_list",
        /// Sent by the snapshot master before CUT_SWITCH, if the snapshot is a job's. The server
        /// fixes its memory budget, near which writes pause. See [`crate::control::CutProtect`].
        CutProtect = 0x2f "cut_protect",
        /// Sent by the snapshot master to each server, to prepare it for the cut (the instant that
        /// the snapshot captures). The reply is a [`crate::control::CutPrepared`].
        CutPrepare = 0x30 "cut_prepare",
        /// Sent by the snapshot master once all servers are prepared. The server switches to the
        /// new snapshot epoch, and withholds its replies to clients until CUT_RELEASE. With
        /// replicated memory, it pauses all operations instead, and switches epochs only on
        /// CUT_RELEASE.
        CutSwitch = 0x31 "cut_switch",
        /// Sent by the snapshot master once all servers have completed CUT_SWITCH, so that they
        /// resume replying to clients. The reply is a [`crate::control::CutReleased`].
        CutRelease = 0x32 "cut_release",
        /// Sent by the snapshot master when a snapshot has been copied or has failed. The server
        /// frees the old block contents that it was preserving for the snapshot. The reply is the
        /// number of microseconds for which it has paused writes.
        CutEnd = 0x33 "cut_end",
        /// Sent by the snapshot master between CUT_SWITCH and CUT_RELEASE. The server brings any
        /// replicas that will be copied from it up to date. The reply is a
        /// [`crate::control::CutSynced`].
        CutSync = 0x34 "cut_sync",
        /// Sent by the snapshot master before CUT_PREPARE. The server collects most dirty blocks
        /// from other machines' caches in advance, which shortens the time for which the snapshot
        /// pauses their programs.
        CutDrain = 0x35 "cut_drain",
        /// Sent by the snapshot master between CUT_PREPARE and CUT_SWITCH. The server defers
        /// commands that allocate memory until CUT_RELEASE, so that no memory is waiting to be
        /// zeroed at the cut. The reply is the index of its last applied metadata log entry.
        CutPause = 0x36 "cut_pause",
        /// Sent by the snapshot master while a snapshot makes progress, to restart the server's
        /// time limit for the cut.
        CutRenew = 0x37 "cut_renew",
        /// Starts a restore. The server then rejects data requests from all other connections,
        /// while the sender overwrites the memory with a snapshot.
        RestoreBegin = 0x38 "restore_begin",
        /// Completes a restore. The server serves clients again under a new restore epoch, which
        /// invalidates all older connections.
        RestoreEnd = 0x39 "restore_end",
        /// Cancels a restore that hasn't written anything yet, so that the server serves its
        /// unchanged memory again.
        RestoreAbort = 0x3a "restore_abort",
        /// Sent by an operator to a server that has lost its memory. It tells the server to resume
        /// serving with its new, empty memory. A restore also sends this, to stop replicas from
        /// waiting for a rebuild that has become impossible.
        AcceptLoss = 0x3b "accept_loss",
        /// Sent during a restore, before the first write. The server revokes all programs' mappings
        /// of its memory, but leaves the contents unchanged.
        RestoreRevoke = 0x3c "restore_revoke",
        /// Sent during a restore to poison the blocks that were unreadable when the snapshot was
        /// taken, so that they are unreadable again.
        RestorePoison = 0x3d "restore_poison",
        /// Lets this connection write too, until the restore that another connection runs is over.
        RestoreJoin = 0x3e "restore_join",
        /// Sent during a restore, before the first write, to a server that takes its memory on
        /// demand. The body is a [`crate::control::RestoreReserve`].
        RestoreReserve = 0x3f "restore_reserve",
        /// Asks the snapshot master to take a snapshot. It streams SNAPSHOT_PROGRESS frames, and
        /// finishes with a [`crate::control::SnapshotCreated`].
        SnapshotCreate = 0x40 "snapshot_create",
        /// Sent by the snapshot master to a snapshot process, which streams back its server's
        /// memory as it was at the snapshot's instant. The body is a
        /// [`crate::control::SnapshotCollect`].
        SnapshotCollect = 0x41 "snapshot_collect",
        /// Asks a snapshot process for its [`crate::control::SnapshotterStatus`].
        SnapshotStatus = 0x42 "snapshot_status",
        /// A progress report within the streamed reply to SNAPSHOT_CREATE or SNAPSHOT_COLLECT.
        SnapshotProgress = 0x43 "snapshot_progress",
        /// Chunks of a snapshot file within the streamed reply to SNAPSHOT_COLLECT.
        SnapshotChunks = 0x44 "snapshot_chunks",
        /// A list of poisoned (unreadable) blocks within the streamed reply to SNAPSHOT_COLLECT.
        SnapshotPoison = 0x45 "snapshot_poison",
        /// Asks a snapshot process for the names of all snapshot files in its folder.
        SnapshotNames = 0x46 "snapshot_names",
        /// Asks a snapshot process for a byte range of a snapshot file in its folder. The body is a
        /// [`crate::control::SnapshotRead`].
        SnapshotRead = 0x47 "snapshot_read",
        /// Within the streamed reply to SNAPSHOT_COLLECT, asks where in the file to write a stripe.
        /// The master answers with a request of this kind, whose body is the offset.
        SnapshotStripe = 0x48 "snapshot_stripe",
        /// Asks a snapshot process to read parts of a file back. The body is a
        /// [`crate::control::SnapshotCheck`].
        SnapshotCheck = 0x49 "snapshot_check",
        /// Asks a snapshot process to write its server's part of a restore. The body is a
        /// [`crate::control::SnapshotLoad`].
        SnapshotLoad = 0x4a "snapshot_load",
        /// Asks the snapshot master to abort a job's periodic snapshot, if there is an earlier file
        /// on which the next snapshot can build.
        SnapshotCancel = 0x4b "snapshot_cancel",
        /// Asks a snapshot process whether it has begun its last snapshot, after which its server
        /// will stop too. The request is empty, and the reply is a `bool`.
        SnapshotLeaving = 0x4c "snapshot_leaving",
        /// Asks a snapshot process whether only an earlier cluster with the same name has saved
        /// memory in its folder. The body is the current cluster's ID, and the reply is an optional
        /// [`crate::control::SnapshotOrigin`].
        SnapshotPredecessor = 0x4f "snapshot_predecessor",
        /// Asks any server to change the metadata through the Raft log. The body is a
        /// [`crate::meta::CommandRequest`], and the reply is a [`crate::meta::CommandReply`].
        Command = 0x50 "command",
        /// Asks any server to read the metadata. The body is a [`crate::meta::Query`], and the
        /// reply is a [`crate::meta::QueryResult`].
        Query = 0x51 "query",
        /// Asks a server to reply once a Raft log entry has taken effect in its memory, for example
        /// once a new allocation has been zeroed. The body is a [`crate::control::AwaitApplied`].
        Await = 0x52 "await",
        /// Asks a server how many milliseconds it might need to revoke a mapping, which can involve
        /// waiting for a dead pager's lease to expire. Clients add this to their timeouts for AWAIT
        /// and RESTORE_REVOKE.
        RevocationTime = 0x53 "revocation_time",
        /// Asks an on-demand server which addresses have memory, so that a restore can skip all
        /// others. The body is an address, and the reply lists the next few ranges from there on.
        ReservedRanges = 0x54 "reserved_ranges",
        /// Sent between servers before the cluster's first allocation, to find data that it could
        /// erase. The request is empty, and the reply is a [`crate::control::PlainData`].
        PlainData = 0x5e "plain_data",
        /// Sent by `mcomp member recover` to replace a lost metadata log. The body is a
        /// [`crate::recover::RecoverStep`], and the reply is a [`crate::recover::LogReport`].
        Recover = 0x5f "recover",
        /// Carries metadata traffic between servers, mainly Raft messages. The body is a
        /// [`crate::meta::PeerFragment`]. There is no reply.
        Peer = 0x60 "peer",
        /// Carries Paxos messages about replicated blocks between servers; see [`crate::replica`].
        /// The frame itself gets no reply.
        Replicas = 0x61 "replicas",
        /// Sent by a server that has connected to another server, to say who it is before it sends
        /// PEER or REPLICAS frames. The body is a [`crate::control::Identify`].
        Identify = 0x62 "identify",
        /// Verifies an IDENTIFY. The server that received the IDENTIFY connects to the claimed
        /// sender's address, and uses this request to ask whether the token really came from there.
        /// The reply is empty, or DENIED.
        ConfirmIdentity = 0x63 "confirm_identity",
        /// Sent by a server's new process to its old process, to copy the memory while the server
        /// moves to another address. The body is a [`crate::moves::CopyRequest`].
        MoveCopy = 0x68 "move_copy",
        /// Sent by a cluster's only server to the process that is going to replace it, which would
        /// otherwise start a cluster of its own. The body contains the cluster ID and the server
        /// list, and the reply is empty.
        MoveInvite = 0x69 "move_invite",
        /// Sent by a pager to register with a server and dedicate this connection to mapped memory.
        /// The body is a [`crate::mapping::Attach`].
        PagerAttach = 0x70 "pager_attach",
        /// Carries a batch of messages from a pager to a server. The reply confirms the batch,
        /// renews the pager's lease, and carries the server's messages for the pager.
        PagerExchange = 0x71 "pager_exchange",
        /// An unsolicited batch of messages from a server to a pager, sent while no PAGER_EXCHANGE
        /// is in flight. The pager responds by starting a new exchange.
        PagerPush = 0x72 "pager_push",
        /// Asks a server which programs map its memory. The reply is a
        /// [`crate::mapping::MappingsReport`].
        Mappings = 0x73 "mappings",
        /// An operator's request to accept the loss of stores that were never written back. The
        /// server expels the pagers whose lease expired while they held writable blocks, and makes
        /// those blocks, and any lost earlier, readable again with their older contents.
        AcceptLostBlocks = 0x74 "accept_lost_blocks",
        /// Asks a server whether a mapping with a given [`crate::mapping::MappingSpec::tag`] might
        /// still exist. The reply is a `bool`, and only `false` is certain.
        IsMapped = 0x75 "is_mapped",
    }
}

impl Kind {
    /// Whether this kind is a data request, meaning one that reads or writes memory.
    pub fn is_data(self) -> bool {
        matches!(self as u8, 0x10..=0x1f)
    }
}

numbered! {
    /// The role that a client declares in its HELLO, which determines the requests it may send.
    ///
    /// If the cluster has a secret, each role has its own key. Otherwise, the node and admin roles
    /// are limited to local processes that run as root or as the server's user.
    Role {
        /// An application that uses the memory.
        Client = 1 "client",
        /// Another process of the cluster: a server or a snapshot process.
        Node = 2 "node",
        /// An administrative command run by an operator.
        Admin = 3 "admin",
    }
}

numbered! {
    /// An atomic operation on an 8-byte word. Addition wraps around, and `Min` and `Max` compare
    /// the values as unsigned.
    AtomicOp {
        /// Compare-and-swap: stores the operand only if the word equals the expected value.
        CompareExchange = 1 "cas",
        /// Adds the operand to the word.
        Add = 2 "add",
        /// Replaces the word with the operand.
        Swap = 3 "swap",
        /// Bitwise AND with the operand.
        And = 4 "and",
        /// Bitwise OR with the operand.
        Or = 5 "or",
        /// Bitwise XOR with the operand.
        Xor = 6 "xor",
        /// Keeps the smaller of the word and the operand.
        Min = 7 "min",
        /// Keeps the larger of the word and the operand.
        Max = 8 "max",
    }
}

numbered! {
    /// How an ACCUMULATE request combines each element in memory with its operand. Integers wrap
    /// around, and NaN propagates.
    AccumulateOp {
        /// Adds the operand to the element.
        Add = 1 "add",
        /// Keeps the smaller of the element and the operand.
        Min = 2 "min",
        /// Keeps the larger of the element and the operand.
        Max = 3 "max",
    }
}

numbered! {
    /// The type of the little-endian numbers that an ACCUMULATE request operates on. The string
    /// names follow NumPy, which counts bytes instead of bits, so `"i8"` is a 64-bit integer.
    ElementType {
        /// An 8-bit signed integer.
        I8 = 1 "i1",
        /// A 16-bit signed integer.
        I16 = 2 "i2",
        /// A 32-bit signed integer.
        I32 = 3 "i4",
        /// A 64-bit signed integer.
        I64 = 4 "i8",
        /// An 8-bit unsigned integer.
        U8 = 5 "u1",
        /// A 16-bit unsigned integer.
        U16 = 6 "u2",
        /// A 32-bit unsigned integer.
        U32 = 7 "u4",
        /// A 64-bit unsigned integer.
        U64 = 8 "u8",
        /// A 32-bit IEEE 754 float.
        F32 = 9 "f4",
        /// A 64-bit IEEE 754 float.
        F64 = 10 "f8",
        /// A 16-bit IEEE 754 float.
        F16 = 11 "f2",
        /// The upper 16 bits of a 32-bit IEEE 754 float, as used in machine learning.
        Bf16 = 12 "bfloat16",
    }
}

impl ElementType {
    /// Returns the size of an element in bytes, which is also its required alignment.
    pub fn size(self) -> u64 {
        match self {
            ElementType::I8 | ElementType::U8 => 1,
            ElementType::I16 | ElementType::U16 | ElementType::F16 | ElementType::Bf16 => 2,
            ElementType::I32 | ElementType::U32 | ElementType::F32 => 4,
            ElementType::I64 | ElementType::U64 | ElementType::F64 => 8,
        }
    }
}

impl AtomicOp {
    /// Computes the word's new value. Returns `None` for a compare-and-swap that fails because
    /// `current` differs from `expected`.
    pub fn apply(self, current: u64, operand: u64, expected: u64) -> Option<u64> {
        Some(match self {
            AtomicOp::CompareExchange if current != expected => return None,
            AtomicOp::CompareExchange | AtomicOp::Swap => operand,
            AtomicOp::Add => current.wrapping_add(operand),
            AtomicOp::And => current & operand,
            AtomicOp::Or => current | operand,
            AtomicOp::Xor => current ^ operand,
            AtomicOp::Min => current.min(operand),
            AtomicOp::Max => current.max(operand),
        })
    }
}

impl Serialize for Role {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8(*self as u8)
    }
}

impl<'de> Deserialize<'de> for Role {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Role, D::Error> {
        let number = u8::deserialize(deserializer)?;
        Role::from_wire(number).ok_or_else(|| serde::de::Error::custom("unknown role"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_round_trip() {
        for &kind in Kind::ALL {
            assert_eq!(Kind::from_wire(kind as u8), Some(kind));
        }
        assert_eq!(Kind::from_wire(0xff), None);
    }

    #[test]
    fn atomics_compute_the_new_value() {
        assert_eq!(AtomicOp::CompareExchange.apply(5, 9, 5), Some(9));
        assert_eq!(AtomicOp::CompareExchange.apply(5, 9, 6), None);
        assert_eq!(AtomicOp::Add.apply(u64::MAX, 2, 0), Some(1));
        assert_eq!(AtomicOp::Swap.apply(1, 2, 0), Some(2));
        assert_eq!(AtomicOp::And.apply(6, 3, 0), Some(2));
        assert_eq!(AtomicOp::Or.apply(6, 3, 0), Some(7));
        assert_eq!(AtomicOp::Xor.apply(6, 3, 0), Some(5));
        assert_eq!(AtomicOp::Min.apply(6, 3, 0), Some(3));
        assert_eq!(AtomicOp::Max.apply(6, 3, 0), Some(6));
    }
}
