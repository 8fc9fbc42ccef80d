//! Operation IDs, which let any coordinator deduplicate a retried operation.

/// Uniquely identifies an operation across all its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId {
    /// The client's random ID.
    pub session: u64,
    /// A Lamport timestamp: higher than any number that the client has used or seen in a reply.
    pub number: u64,
}
