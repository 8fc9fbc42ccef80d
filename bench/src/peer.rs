//! Interface of all measured systems: a server process, and connections that repeat one kind of
//! work.
//!
//! A connection prepares its [`Work`] in advance. So a measured call is only the part between
//! having the data and having the reply.

use std::fmt;

use serde::Serialize;

/// Name of the rows of mcomp without a secret.
pub(crate) const NO_SECRET_NAME: &str = "mcomp, no secret,";

/// Name of the rows of mcomp with `security.encrypt = false`, where only the handshake uses TLS.
pub(crate) const PLAINTEXT_NAME: &str = "mcomp, plaintext,";

/// Name of the rows of Redis with TLS.
pub(crate) const REDIS_TLS_NAME: &str = "Redis, TLS,";

/// Transport between client and server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Transport {
    /// TCP over loopback.
    Tcp,
    /// A Unix socket.
    Unix,
    /// Shared memory of the server.
    Segment,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Transport::Tcp => "TCP",
            Transport::Unix => "Unix",
            Transport::Segment => "segment",
        })
    }
}

/// Operation of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    /// Reads.
    Get,
    /// Writes.
    Set,
    /// Adds to an 8-byte number and returns the previous one.
    Add,
    /// Compares and swaps an 8-byte number.
    Exchange,
    /// Opens a new connection, waits for the server's first reply, and closes the connection.
    Connect,
}

impl Op {
    /// Name in tables and in names of cases.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Op::Get => "get",
            Op::Set => "set",
            Op::Add => "add",
            Op::Exchange => "cas",
            Op::Connect => "connect",
        }
    }
}

/// Work of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work {
    /// The operation.
    pub(crate) op: Op,
    /// Length of each operation in bytes.
    pub(crate) size_bytes: usize,
    /// Number of operations in flight.
    pub(crate) depth: usize,
    /// Number of the connection. Each one has memory of its own.
    pub(crate) lane: usize,
}

impl Work {
    /// First address of this connection's memory.
    pub(crate) fn addr(&self) -> u64 {
        let room = (self.size_bytes * self.depth).next_multiple_of(4096);
        (self.lane * room) as u64
    }
}

/// A connection to a server.
pub(crate) trait Conn: Send {
    /// Does the work once, and waits for all replies.
    fn run(&mut self) -> anyhow::Result<()>;
}

impl<F: FnMut() -> anyhow::Result<()> + Send> Conn for F {
    fn run(&mut self) -> anyhow::Result<()> {
        self()
    }
}

/// A measured system: a server process with one transport and one way of using it.
pub(crate) trait Peer {
    /// Name of its column, such as `Redis`.
    fn name(&self) -> &str;

    /// The transport.
    fn transport(&self) -> Transport;

    /// Process id of the server.
    fn pid(&self) -> u32;

    /// Whether it supports an operation.
    fn does(&self, op: Op) -> bool;

    /// Connects and prepares the work.
    fn connect(&self, work: Work) -> anyhow::Result<Box<dyn Conn>>;

    /// Returns the name with the transport.
    fn label(&self) -> String {
        format!("{} {}", self.name(), self.transport())
    }
}
