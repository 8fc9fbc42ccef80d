//! The results of socket operations that don't block.

/// What a read from a socket would currently find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketState {
    /// No data is available, so a read would block.
    Empty,
    /// Data is available to read.
    Readable,
    /// The connection has been closed or has failed.
    Closed,
}

/// How far a non-blocking write got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum WriteProgress {
    /// The socket has accepted everything.
    Done,
    /// The socket is full. The caller must write the rest and then flush the stream, even if
    /// `taken` covers all bytes, because the TLS layer may still have some of them queued.
    Blocked {
        /// The number of bytes that the caller must not write again.
        taken: usize,
    },
}
