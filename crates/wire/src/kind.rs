//! Kinds of frames, roles of clients, and operations on numbers.
//!
//! A number never changes its meaning after a release.

use serde::{Deserialize, Serialize};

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
            /// All values in the order of their numbers.
            pub const ALL: &'static [$name] = &[$($name::$variant,)*];

            /// Returns the value with this number.
            #[inline]
            pub fn from_wire(number: u8) -> Option<$name> {
                match number { $($number => Some($name::$variant),)* _ => None }
            }

            /// Its name in logs, metrics and JSON.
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
    /// The kind of a frame.
    Kind {
        /// Reply to an invalid frame. The connection is closed after it.
        Error = 0x00 "error",
        /// First frame on a connection: cluster, role and features.
        Hello = 0x01 "hello",
        /// Last frame of a client that closes its session. Has no reply.
        Bye = 0x02 "bye",
        /// Reply to HELLO of a server that has a secret.
        Challenge = 0x03 "challenge",
        /// Proof of a key. The reply is a WELCOME.
        Prove = 0x04 "prove",
        /// Reads a range.
        Read = 0x10 "read",
        /// Writes bytes.
        Write = 0x11 "write",
        /// Sets all bytes of a range to one value.
        Fill = 0x12 "fill",
        /// Copies a range within one server.
        Copy = 0x13 "copy",
        /// Finds the first byte that differs from the given ones.
        Compare = 0x14 "compare",
        /// Computes the CRC-32 of a range.
        Checksum = 0x15 "checksum",
        /// Atomic operation on 8 bytes; see [`AtomicOp`].
        Atomic = 0x16 "atomic",
        /// Compare-and-swap of 16 bytes.
        Cas16 = 0x17 "cas16",
        /// Reads several ranges.
        ReadV = 0x18 "readv",
        /// Writes several ranges.
        WriteV = 0x19 "writev",
        /// Executes several requests.
        Batch = 0x1a "batch",
        /// Reads a range of one replica with the ballots of its blocks.
        ReadReplica = 0x1b "read_replica",
        /// Writes bytes of the connection's staging buffer.
        WriteStaged = 0x1c "write_staged",
        /// Combines the elements of several ranges with operands; see [`crate::Accumulation`].
        Accumulate = 0x1d "accumulate",
        /// Returns the status of a server.
        Status = 0x20 "status",
        // 0x21 is retired and must not be reused.
        /// Creates a staging buffer for the connection.
        Stage = 0x22 "stage",
        /// Sleeps until a word meets a condition, and returns it: a [`crate::control::Wait`].
        Wait = 0x24 "wait",
        /// Lets each WAIT for an address read its word again.
        Notify = 0x25 "notify",
        /// Returns the status of a server, and the places and durations of its requests.
        Activity = 0x2c "activity",
        /// To a snapshot process: lists the newest snapshots in its folder.
        SnapshotList = 0x2d "snapshot_list",
        /// Snapshot: joins a cut.
        CutPrepare = 0x30 "cut_prepare",
        /// Snapshot: switches to the new epoch and withholds replies.
        CutSwitch = 0x31 "cut_switch",
        /// Snapshot: all servers have switched, so replies are sent again.
        CutRelease = 0x32 "cut_release",
        /// Snapshot: ends the cut and frees the shadow pages.
        CutEnd = 0x33 "cut_end",
        /// Snapshot: all servers have switched, so replicated blocks are updated.
        CutSync = 0x34 "cut_sync",
        /// Snapshot: fetches most stores of pagers before CUT_PREPARE.
        CutDrain = 0x35 "cut_drain",
        /// Restore: closes the memory to all other connections.
        RestoreBegin = 0x38 "restore_begin",
        /// Restore: opens the memory under a new restore epoch.
        RestoreEnd = 0x39 "restore_end",
        /// Restore: opens the unchanged memory.
        RestoreAbort = 0x3a "restore_abort",
        /// Serves the present memory of this server in place of lost memory.
        AcceptLoss = 0x3b "accept_loss",
        /// Restore: ends all mappings, and leaves the memory unchanged.
        RestoreRevoke = 0x3c "restore_revoke",
        /// Restore: makes written blocks lost.
        RestorePoison = 0x3d "restore_mark",
        /// To the master: creates a snapshot.
        SnapshotCreate = 0x40 "snapshot_create",
        /// To a snapshot process: copies its server's segment as of a cut.
        SnapshotCollect = 0x41 "snapshot_collect",
        /// To a snapshot process: returns its status.
        SnapshotStatus = 0x42 "snapshot_status",
        /// Progress, in the reply to SNAPSHOT_CREATE or SNAPSHOT_COLLECT.
        SnapshotProgress = 0x43 "snapshot_progress",
        /// A chunk, in the reply to SNAPSHOT_COLLECT.
        SnapshotChunk = 0x44 "snapshot_chunk",
        /// Poisoned blocks, in the reply to SNAPSHOT_COLLECT.
        SnapshotPoison = 0x45 "snapshot_marks",
        /// To a snapshot process: returns the names of all snapshot files in its folder.
        SnapshotNames = 0x46 "snapshot_names",
        /// To a snapshot process: reads bytes of a snapshot file in its folder.
        SnapshotRead = 0x47 "snapshot_read",
        /// Changes the metadata: a [`crate::meta::CommandRequest`]. The reply is a
        /// [`crate::meta::CommandReply`].
        Command = 0x50 "command",
        /// Reads the metadata: a [`crate::meta::Query`]. The reply is a
        /// [`crate::meta::QueryResult`].
        Query = 0x51 "query",
        /// Waits until the server has applied a log entry to its memory.
        Await = 0x52 "await",
        /// Returns the milliseconds for which the server may wait for a dead pager.
        RevocationTime = 0x53 "revocation_time",
        /// A [`crate::recover::RecoverStep`]. The reply is a [`crate::recover::LogReport`].
        Recover = 0x5f "recover",
        /// Between servers: part of a message about the metadata. Has no reply.
        Peer = 0x60 "peer",
        /// Between servers: messages about replicated blocks. Has no reply.
        Replicas = 0x61 "replicas",
        /// From server to server, before the first message: which server has opened this
        /// connection.
        Identify = 0x62 "identify",
        /// Asks the server at an address whether it has opened the connection with this token.
        ConfirmIdentity = 0x63 "confirm_identity",
        /// From the target of a move to its source: a [`crate::moves::CopyRequest`].
        MoveCopy = 0x68 "move_copy",
        /// From a cluster's only server to the target of its move: the id of the cluster, and its
        /// list of servers.
        MoveInvite = 0x69 "move_invite",
        /// Makes the connection the link of a pager: a [`crate::mapping::Attach`].
        PagerAttach = 0x70 "pager_attach",
        /// Messages of a pager. The reply confirms them, renews the lease, and has messages of the
        /// server.
        PagerExchange = 0x71 "pager_exchange",
        /// Messages to a pager between two exchanges, without a request. The pager begins an
        /// exchange after it.
        PagerPush = 0x72 "pager_push",
        /// Returns a [`crate::mapping::MappingsReport`].
        Mappings = 0x73 "mappings",
        /// Gives up the expired pagers with writable blocks, and serves the older bytes of these
        /// and of lost blocks.
        AcceptLostBlocks = 0x74 "accept_lost_blocks",
        /// Returns whether a mapping with a tag may exist.
        IsMapped = 0x75 "is_mapped",
    }
}

impl Kind {
    /// Whether this is a data request: its number is between 0x10 and 0x1f.
    pub fn is_data(self) -> bool {
        matches!(self as u8, 0x10..=0x1f)
    }
}

numbered! {
    /// Role of a client. With a secret, each role has its own key. Without one, the role is not
    /// verified.
    Role {
        /// Program that uses the memory.
        Client = 1 "client",
        /// Snapshot process, or another server.
        Node = 2 "node",
        /// Command of an operator.
        Admin = 3 "admin",
    }
}

numbered! {
    /// Atomic operation on 8 bytes. Arithmetic wraps around; `min` and `max` compare unsigned
    /// numbers.
    AtomicOp {
        /// Sets `operand` if the value is `expected`.
        CompareExchange = 1 "cas",
        /// Adds `operand`.
        Add = 2 "add",
        /// Sets `operand`.
        Swap = 3 "swap",
        /// Bitwise and.
        And = 4 "and",
        /// Bitwise or.
        Or = 5 "or",
        /// Bitwise exclusive or.
        Xor = 6 "xor",
        /// Minimum.
        Min = 7 "min",
        /// Maximum.
        Max = 8 "max",
    }
}

numbered! {
    /// Operation that combines an element of the memory with an operand. Integers wrap around, and
    /// NaN propagates.
    AccumulateOp {
        /// Sum.
        Add = 1 "add",
        /// Minimum.
        Min = 2 "min",
        /// Maximum.
        Max = 3 "max",
    }
}

numbered! {
    /// Type of a little-endian number in the memory. Its name is that of NumPy, which counts bytes.
    ElementType {
        /// `i8`.
        I8 = 1 "i1",
        /// `i16`.
        I16 = 2 "i2",
        /// `i32`.
        I32 = 3 "i4",
        /// `i64`.
        I64 = 4 "i8",
        /// `u8`.
        U8 = 5 "u1",
        /// `u16`.
        U16 = 6 "u2",
        /// `u32`.
        U32 = 7 "u4",
        /// `u64`.
        U64 = 8 "u8",
        /// `f32`.
        F32 = 9 "f4",
        /// `f64`.
        F64 = 10 "f8",
    }
}

impl ElementType {
    /// Size of an element in bytes. Its address must be a multiple of it.
    pub fn size(self) -> u64 {
        match self {
            ElementType::I8 | ElementType::U8 => 1,
            ElementType::I16 | ElementType::U16 => 2,
            ElementType::I32 | ElementType::U32 | ElementType::F32 => 4,
            ElementType::I64 | ElementType::U64 | ElementType::F64 => 8,
        }
    }
}

impl AtomicOp {
    /// Returns the new value, or `None` if a compare-and-swap found another value.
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
