//! Ids by which every coordinator recognizes a repeated operation.

/// Id of an operation: the client's random id, and a number above all that the client has used or
/// seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId {
    /// Random id of the client.
    pub session: u64,
    /// Number of the operation.
    pub number: u64,
}
