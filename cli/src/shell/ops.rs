//! The table of all `mcomp shell` operations, with their request fields, reply fields and an
//! example.
//!
//! The parser validates requests against this table. The `help` operation, `mcomp shell --help` and
//! docs/reference/shell.md are generated from it too, so the documentation cannot drift from the
//! parser.

use serde::Serialize;

/// The description of one shell operation.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Operation {
    /// The operation's name, which a request gives in its `op` field.
    pub(super) op: &'static str,
    pub(super) effect: &'static str,
    pub(super) fields: &'static [Field],
    pub(super) reply: &'static [ReplyField],
    pub(super) example: &'static str,
}

/// The description of one request field.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Field {
    pub(super) name: &'static str,
    #[serde(rename = "type")]
    pub(super) kind: FieldType,
    /// A description of the default value for the documentation, or `None` if the field is
    /// required.
    pub(super) default: Option<&'static str>,
    pub(super) meaning: &'static str,
}

/// The description of one reply field.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct ReplyField {
    pub(super) name: &'static str,
    #[serde(rename = "type")]
    pub(super) kind: &'static str,
    pub(super) meaning: &'static str,
}

/// The type of a request field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "&'static str")]
pub(super) enum FieldType {
    Place,
    Number,
    Integer,
    Byte,
    Boolean,
    Name,
    Text,
    Base64,
    Lease,
    Fence,
}

impl From<FieldType> for &'static str {
    fn from(kind: FieldType) -> &'static str {
        match kind {
            FieldType::Place => "place",
            FieldType::Number => "number",
            FieldType::Integer => "integer",
            FieldType::Byte => "byte",
            FieldType::Boolean => "boolean",
            FieldType::Name => "name",
            FieldType::Text => "text",
            FieldType::Base64 => "base64",
            FieldType::Lease => "lease",
            FieldType::Fence => "fence",
        }
    }
}

impl FieldType {
    /// Describes the valid values, in words that can follow "must be" in an error message.
    pub(super) fn form(self) -> &'static str {
        match self {
            FieldType::Place => {
                "an integer from 0 to 18446744073709551615, or a named place: \"NAME\", \
                 \"NAME+64\", \"NAME[0:64]\""
            }
            FieldType::Number => "an integer from 0 to 18446744073709551615",
            FieldType::Integer => "an integer from -9223372036854775808 to 18446744073709551615",
            FieldType::Byte => "an integer from 0 to 255",
            FieldType::Boolean => "true or false",
            FieldType::Name | FieldType::Text => "a string",
            FieldType::Base64 => "a padded base64 string",
            FieldType::Lease => "a lease ID",
            FieldType::Fence => {
                "{\"id\": lease ID, lock ID or lock name, \"number\": fencing token}"
            }
        }
    }

    /// Whether an optional field of this type may be sent as `null` instead of being omitted.
    pub(super) fn accepts_null(self) -> bool {
        !matches!(
            self,
            FieldType::Boolean | FieldType::Text | FieldType::Base64
        )
    }
}

/// Finds an operation by its name.
pub(super) fn find(op: &str) -> Option<&'static Operation> {
    OPERATIONS.iter().find(|operation| operation.op == op)
}

const fn required(name: &'static str, kind: FieldType, meaning: &'static str) -> Field {
    Field {
        name,
        kind,
        default: None,
        meaning,
    }
}

const fn optional(
    name: &'static str,
    kind: FieldType,
    default: &'static str,
    meaning: &'static str,
) -> Field {
    Field {
        name,
        kind,
        default: Some(default),
        meaning,
    }
}

const fn reply(name: &'static str, kind: &'static str, meaning: &'static str) -> ReplyField {
    ReplyField {
        name,
        kind,
        meaning,
    }
}

const ADDR: Field = required("addr", FieldType::Place, "start address or name");
const ADDR_8: Field = required(
    "addr",
    FieldType::Place,
    "address of the 8-byte number, a multiple of 8",
);
const LEN: Field = required("len", FieldType::Number, "number of bytes");
const LEN_OF_PLACE: Field = optional(
    "len",
    FieldType::Number,
    "the whole named place",
    "number of bytes; required if addr is a number",
);
const FENCE: Field = optional(
    "fence",
    FieldType::Fence,
    "the value of --fence",
    "lease or lock that must be held for the change",
);
const ALLOCATION: Field = required(
    "addr",
    FieldType::Place,
    "start address or name of the allocation",
);
const LEASE: Field = required(
    "lease",
    FieldType::Lease,
    "lease ID from the reply to alloc",
);
const LOCK: Field = required("name", FieldType::Name, "name of the lock");

const OLD_VALUE: ReplyField = reply("value", "number", "value before the change");
const DEADLINE: &str = "lease expiry, in milliseconds on the cluster's clock";
const LOCK_TOKEN: ReplyField = reply("fence", "number", "fencing token of the lock");
const START: ReplyField = reply(
    "addr",
    "number or null",
    "start address; null if the allocation is split",
);
const CAPACITY: ReplyField = reply(
    "capacity",
    "number",
    "number of reserved bytes, at least size",
);
const OWNER: ReplyField = reply(
    "owner",
    "string or null",
    "session that owns the allocation, or \"orphaned\"",
);
const LEASE_LEFT: ReplyField = reply(
    "remaining_ms",
    "number or null",
    "time until the lease expires",
);
const SHARED: ReplyField = reply(
    "shared",
    "boolean or null",
    "whether writes without the lease are allowed",
);
const CREATED: ReplyField = reply(
    "created_ms",
    "number",
    "creation time, in milliseconds on the cluster's clock",
);
const EXTENTS: ReplyField = reply(
    "extents",
    "list",
    "server, addr and size of each extent, in the order of the contents; empty unless the \
     allocation is split",
);
const ALLOCATED: &[ReplyField] = &[
    START,
    reply("size", "number", "number of bytes"),
    CAPACITY,
    reply("generation", "number", "unique number of this allocation"),
    reply("name", "string or null", "name of the allocation"),
    OWNER,
    reply("lease", "string or null", "lease ID"),
    reply("fence", "number or null", "fencing token of the lease"),
    LEASE_LEFT,
    SHARED,
    CREATED,
    reply("labels", "object", "labels with their values"),
    reply("servers", "list", "home servers of the memory"),
    EXTENTS,
];

/// Every operation that the shell supports, in the order of the documentation.
pub(super) const OPERATIONS: &[Operation] = &[
    Operation {
        op: "read",
        effect: "Reads at most 16 MiB.",
        fields: &[ADDR, LEN_OF_PLACE],
        reply: &[reply("data", "base64", "the bytes")],
        example: r#"{"op":"read","addr":4096,"len":5}"#,
    },
    Operation {
        op: "write",
        effect: "Writes bytes, given as either data or text.",
        fields: &[
            ADDR,
            optional(
                "data",
                FieldType::Base64,
                "none",
                "the bytes, instead of text",
            ),
            optional(
                "text",
                FieldType::Text,
                "none",
                "the bytes as UTF-8, instead of data",
            ),
            FENCE,
        ],
        reply: &[],
        example: r#"{"op":"write","addr":4096,"text":"hello"}"#,
    },
    Operation {
        op: "fill",
        effect: "Sets all bytes of a range to one value.",
        fields: &[
            ADDR,
            LEN,
            required("byte", FieldType::Byte, "the value"),
            FENCE,
        ],
        reply: &[],
        example: r#"{"op":"fill","addr":0,"len":1024,"byte":255}"#,
    },
    Operation {
        op: "copy",
        effect: "Copies bytes from one place to another.",
        fields: &[
            required("from", FieldType::Place, "start of the source"),
            required("to", FieldType::Place, "start of the destination"),
            LEN,
            FENCE,
        ],
        reply: &[],
        example: r#"{"op":"copy","from":4096,"to":8192,"len":5}"#,
    },
    Operation {
        op: "checksum",
        effect: "Computes the CRC-32 of a range.",
        fields: &[ADDR, LEN_OF_PLACE],
        reply: &[reply("crc32", "number", "the checksum")],
        example: r#"{"op":"checksum","addr":4096,"len":5}"#,
    },
    Operation {
        op: "cas",
        effect: "Replaces an 8-byte number if it equals old (compare-and-swap).",
        fields: &[
            ADDR_8,
            required("old", FieldType::Number, "expected value"),
            required("new", FieldType::Number, "new value"),
            FENCE,
        ],
        reply: &[
            reply("swapped", "boolean", "whether the number was replaced"),
            OLD_VALUE,
        ],
        example: r#"{"op":"cas","addr":64,"old":0,"new":7}"#,
    },
    Operation {
        op: "add",
        effect: "Adds to an 8-byte number, modulo 2^64.",
        fields: &[
            ADDR_8,
            required("delta", FieldType::Integer, "number to add"),
            FENCE,
        ],
        reply: &[OLD_VALUE],
        example: r#"{"op":"add","addr":64,"delta":-1}"#,
    },
    Operation {
        op: "swap",
        effect: "Replaces an 8-byte number.",
        fields: &[
            ADDR_8,
            required("new", FieldType::Number, "new value"),
            FENCE,
        ],
        reply: &[OLD_VALUE],
        example: r#"{"op":"swap","addr":64,"new":0}"#,
    },
    Operation {
        op: "alloc",
        effect: "Allocates memory and fills it with zeros.",
        fields: &[
            required("size", FieldType::Number, "number of bytes"),
            optional("name", FieldType::Name, "no name", "name of the allocation"),
            optional(
                "lease_ms",
                FieldType::Number,
                "no lease",
                "free the memory after this time unless the lease is renewed",
            ),
        ],
        reply: ALLOCATED,
        example: r#"{"op":"alloc","size":1000,"name":"results"}"#,
    },
    Operation {
        op: "realloc",
        effect: "Changes the size of an allocation, and moves it if necessary.",
        fields: &[
            ALLOCATION,
            required("size", FieldType::Number, "new number of bytes"),
        ],
        reply: ALLOCATED,
        example: r#"{"op":"realloc","addr":"results","size":2000}"#,
    },
    Operation {
        op: "ls",
        effect: "Lists all allocations, like `mcomp ls --json`.",
        fields: &[],
        reply: &[reply(
            "allocations",
            "list",
            "objects with the fields of the reply to stat with addr",
        )],
        example: r#"{"op":"ls"}"#,
    },
    Operation {
        op: "stat",
        effect: "Describes an allocation, or overall memory usage, like `mcomp stat --json`.",
        fields: &[optional(
            "addr",
            FieldType::Place,
            "the whole memory",
            "address in the allocation, or its name",
        )],
        reply: &[
            START,
            reply(
                "size",
                "number",
                "number of bytes; without addr, the size of the whole memory",
            ),
            CAPACITY,
            reply("generation", "number", "unique number of this allocation"),
            reply("name", "string or null", "name of the allocation"),
            OWNER,
            reply("lease", "string or null", "lease ID"),
            reply("fence", "number or null", "fencing token of the lease"),
            LEASE_LEFT,
            SHARED,
            CREATED,
            reply("labels", "object", "labels with their values"),
            EXTENTS,
            reply("requested", "number", "without addr: sum of all sizes"),
            reply("allocated", "number", "without addr: sum of all capacities"),
            reply("free", "number", "without addr: free bytes"),
            reply(
                "retained",
                "number",
                "without addr: freed bytes that are still mapped",
            ),
            reply(
                "largest_free",
                "number",
                "without addr: size of the largest free range",
            ),
            reply(
                "internal_fragmentation",
                "number",
                "without addr: unused fraction of the allocated bytes, from 0 to 1",
            ),
            reply(
                "external_fragmentation",
                "number",
                "without addr: fraction of the free bytes outside the largest range, from 0 to 1",
            ),
            reply(
                "allocations",
                "number",
                "without addr: number of allocations",
            ),
            reply("leases", "number", "without addr: number of leases"),
            reply("sessions", "number", "without addr: number of sessions"),
            reply(
                "servers",
                "list",
                "home servers of the memory; without addr: free and largest_free of each server",
            ),
        ],
        example: r#"{"op":"stat","addr":"results"}"#,
    },
    Operation {
        op: "free",
        effect: "Frees an allocation, and returns its description.",
        fields: &[ALLOCATION],
        reply: ALLOCATED,
        example: r#"{"op":"free","addr":"results"}"#,
    },
    Operation {
        op: "renew",
        effect: "Extends a lease.",
        fields: &[
            LEASE,
            required(
                "lease_ms",
                FieldType::Number,
                "new time until the lease expires",
            ),
        ],
        reply: &[
            reply("deadline_ms", "number", DEADLINE),
            reply("remaining_ms", "number", "time until the lease expires"),
        ],
        example: concat!(
            r#"{"op":"renew","lease":"6c1de4d5-0c58-4d0b-9a3e-4a8f6f0a2b11","#,
            r#""lease_ms":60000}"#
        ),
    },
    Operation {
        op: "release",
        effect: "Releases a lease and frees its memory.",
        fields: &[LEASE],
        reply: &[
            reply("deadline_ms", "number", "always 0"),
            reply("size", "number", "number of freed bytes"),
        ],
        example: r#"{"op":"release","lease":"6c1de4d5-0c58-4d0b-9a3e-4a8f6f0a2b11"}"#,
    },
    Operation {
        op: "lock",
        effect: "Acquires a lock. The shell holds it until unlock, or until the shell exits.",
        fields: &[
            LOCK,
            optional(
                "wait_ms",
                FieldType::Number,
                "0",
                "time to wait for the lock",
            ),
        ],
        reply: &[LOCK_TOKEN],
        example: r#"{"op":"lock","name":"leader","wait_ms":1000}"#,
    },
    Operation {
        op: "unlock",
        effect: "Releases a lock that this shell holds.",
        fields: &[LOCK],
        reply: &[LOCK_TOKEN],
        example: r#"{"op":"unlock","name":"leader"}"#,
    },
    Operation {
        op: "snapshot",
        effect: "Saves the whole memory to a file.",
        fields: &[
            optional(
                "incremental",
                FieldType::Boolean,
                "false",
                "save only changes since the last snapshot",
            ),
            optional(
                "temporary",
                FieldType::Boolean,
                "false",
                "let a scratch cluster without a folder delete the file",
            ),
        ],
        reply: &[
            reply(
                "path",
                "string",
                "path of the file on the machine that wrote it",
            ),
            reply("name", "string", "name of the file"),
            reply("cut", "string", "snapshot ID"),
            reply("full", "boolean", "whether the snapshot is full"),
            reply("bytes", "number", "bytes of memory in the file"),
            reply("file_bytes", "number", "size of the file"),
            reply(
                "hold_us",
                "number",
                "longest time that any server held back replies, in microseconds",
            ),
            reply(
                "took_us",
                "number",
                "time from the request to the finished file, in microseconds",
            ),
            reply("allocations", "number", "saved allocations"),
            reply(
                "poisoned_blocks",
                "number",
                "always 0, because torn or lost blocks are the error bad_data",
            ),
        ],
        example: r#"{"op":"snapshot"}"#,
    },
    Operation {
        op: "status",
        effect: "Describes all processes of the cluster, like `mcomp status --json`.",
        fields: &[],
        reply: &[
            reply("cluster", "string", "name of the cluster"),
            reply("k", "number", "bytes per server"),
            reply("n", "number", "number of servers"),
            reply("replicas", "number", "number of copies of each block"),
            reply("servers", "list", "state and counters of each server"),
            reply(
                "snapshotters",
                "list",
                "state and counters of each snapshot process",
            ),
            reply(
                "health",
                "string",
                "`OK`, `DEGRADED` or `DOWN`, as in `mcomp health`",
            ),
            reply("problems", "list", "current problems, each with its remedy"),
            reply(
                "pagers",
                "object",
                "`expired_machines`, and `oldest_store_ms`: age of the oldest store not yet \
                 written back",
            ),
            reply(
                "voters",
                "list or null",
                "IDs of the servers that vote on the metadata, if known",
            ),
            reply("learners", "list or null", "IDs of all other servers"),
            reply("zones", "object", "IDs of the servers in each zone"),
            reply(
                "cluster_version",
                "number or null",
                "the active cluster version, if it is known",
            ),
            reply(
                "changes",
                "list",
                "moves, additions and removals in progress",
            ),
            reply(
                "snapshot_age_ms",
                "number or null",
                "age of the newest snapshot in milliseconds, if one is known",
            ),
        ],
        example: r#"{"op":"status"}"#,
    },
    Operation {
        op: "help",
        effect: "Lists all operations with their fields, replies and examples.",
        fields: &[],
        reply: &[reply(
            "ops",
            "list",
            "objects with op, effect, fields, reply and example; a field whose default is null is \
             required",
        )],
        example: r#"{"op":"help"}"#,
    },
];
