//! Known bugs, so that tests can prove that they detect them. Without the feature `mutants`,
//! [`active`] is the constant [`Mutant::None`].

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No bug.
    None,
    /// A pager answers a recall while its programs can still load the block.
    ReplyFirst,
    /// A pager copies a block while its programs can still store to it.
    CopyUnprotected,
    /// A write of the server recalls no copies.
    WriteKeepsCopies,
    /// A block is granted while the server uses it.
    GrantPinned,
    /// A pager forgets what it gave when the connection breaks.
    ForgetReturned,
    /// A pager asks for a block before its return is confirmed.
    AskEarly,
    /// A home takes bytes from any pager.
    BelieveAll,
    /// A home sends no bytes to a pager that it lists as a holder.
    TrustHolders,
    /// A home sends no bytes to a pager that had a copy when it asked.
    TrustCopy,
    /// A home grants a block that it has just recalled.
    GrantRecalled,
    /// A pager evicts a copy while it asks for the right to store to it.
    EvictFetched,
    /// The writable blocks of an expired pager get no mark.
    Revert,
    /// A home grants stores during a cut.
    GrantInCut,
    /// Programs keep their copies through a stop.
    SuspendKeepsCopies,
    /// A stop saves no changed blocks.
    SuspendDropsChanges,
    /// A stopped pager repeats an unconfirmed give that keeps the right to store.
    SuspendKeepsRight,
    /// A stopped pager returns the bytes of an unconfirmed give, and then the newer ones.
    SuspendReturnsOlderFirst,
    /// A stopped pager takes recalls, and replies to them after its return.
    SuspendedReplies,
    /// A pager says that it has returned before it gives its changed blocks.
    RejoinFirst,
    /// A pager continues after a lease has ended before its stop.
    IgnoreOverrun,
    /// The reply of one home ends the doubt.
    AskOneHome,
    /// A reply from before the stop ends the doubt.
    AskBeforeSuspend,
    /// Each doubt ends the programs.
    AlwaysStale,
    /// A home takes bytes from any expired pager.
    BelieveExpired,
    /// An expired pager may give bytes, and keep the right to store.
    ExpiredKeepsRight,
    /// A home grants its own bytes of a block that an expired pager may have changed.
    GrantPoisoned,
    /// An expired pager stays the writer of a block that is overwritten.
    OverwriteKeepsHolder,
    /// An expired pager is not overtaken when its writable block is overwritten.
    OverwriteUnnoted,
    /// A pin takes the writable block of an expired pager before the write, which may never happen.
    TakeBeforeWrite,
    /// An expired pager may return a block while the server overwrites it.
    ReturnDuringOverwrite,
    /// A pager is expired before its blocks have their marks.
    ExpiredBeforePoison,
    /// A pin that waits for an expired pager delays fetches.
    BlockedPinDelays,
    /// The unchanged blocks of a pager that has returned keep their marks.
    RejoinKeepsPoison,
    /// The return of a pager also clears the marks of other pagers' blocks.
    RejoinClearsAllPoison,
    /// A cut waits for expired pagers.
    CutWaitsForExpired,
}

mcomp_mutant::per_thread_switch!();

/// Whether a bug is active. The assertions that it breaks pass then, because the models must detect
/// it by themselves.
pub(crate) fn is_any_active() -> bool {
    active() != Mutant::None
}
