//! Known bugs in the coherence protocol, which tests inject to prove that they detect them. Without
//! the `mutants` feature, [`active`] is the constant [`Mutant::None`].

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No bug.
    None,
    /// A pager acknowledges a recall while its programs can still read the block.
    ReplyFirst,
    /// A pager copies a dirty block without write-protecting it first.
    CopyUnprotected,
    /// The server writes a block without invalidating the pagers' read-only copies.
    WriteKeepsCopies,
    /// The home grants a block to a pager while the server has it pinned for its own use.
    GrantPinned,
    /// A pager doesn't resend the blocks that it was returning when its connection broke.
    ForgetReturned,
    /// A pager fetches a block again before the home has confirmed the block's return.
    AskEarly,
    /// The home accepts a block's bytes from any pager, not just from the current writer.
    BelieveAll,
    /// The home omits the bytes from a grant whenever it lists the pager as a holder.
    TrustHolders,
    /// The home omits the bytes from a grant whenever the pager had a copy when it sent the fetch.
    TrustCopy,
    /// The home grants a block to a pager that hasn't yet acknowledged a recall of that block.
    GrantRecalled,
    /// A pager evicts a read-only copy while its request to upgrade that copy is in flight.
    EvictFetched,
    /// The home doesn't poison an expired pager's writable blocks, so they revert to older bytes.
    Revert,
    /// The home grants write access during a snapshot cut.
    GrantInCut,
    /// A pager that suspends access leaves the clean pages mapped in its programs.
    SuspendKeepsCopies,
    /// A pager that suspends access doesn't save its dirty blocks.
    SuspendDropsChanges,
    /// After suspending access, a pager resends an unconfirmed write-back that retains write
    /// access.
    SuspendKeepsRight,
    /// After suspending access, a pager returns a block twice: first with the bytes of an
    /// unconfirmed write-back, then with the newer bytes, which the home ignores.
    SuspendReturnsOlderFirst,
    /// A pager queues recalls while access is suspended, and acknowledges them after it has
    /// rejoined.
    SuspendedReplies,
    /// A pager sends `Rejoin` before it has returned its dirty blocks.
    RejoinFirst,
    /// A pager carries on although its lease expired before it had suspended access.
    IgnoreOverrun,
    /// After a lease overrun, the pager resumes as soon as a single home has replied.
    AskOneHome,
    /// After a lease overrun, the pager trusts a reply that it received before suspending access.
    AskBeforeSuspend,
    /// Every lease overrun terminates the programs, even if no home broke the lease.
    AlwaysStale,
    /// The home accepts a block's bytes from any expired pager, not just from the current writer.
    BelieveExpired,
    /// An expired pager is allowed to write back a block and retain write access to it.
    ExpiredKeepsRight,
    /// The home grants its own stale copy of a block that an expired pager may have modified.
    GrantPoisoned,
    /// An expired pager remains the writer of a block that a request has overwritten.
    OverwriteKeepsHolder,
    /// The home doesn't record a broken lease when it overwrites an expired pager's writable block.
    OverwriteUnnoted,
    /// The server takes an expired pager's writable block as soon as it pins the block, although
    /// the write might never happen.
    TakeBeforeWrite,
    /// An expired pager is allowed to return a block while the server is overwriting it.
    ReturnDuringOverwrite,
    /// The home records a pager as expired before it has poisoned the pager's writable blocks.
    ExpiredBeforePoison,
    /// A pin that is waiting for an expired pager also delays the fetches of other pagers.
    BlockedPinDelays,
    /// When a pager rejoins, the blocks that it didn't modify stay poisoned.
    RejoinKeepsPoison,
    /// When a pager rejoins, the home also clears the poison from other pagers' blocks.
    RejoinClearsAllPoison,
    /// A snapshot cut waits for expired pagers to return their blocks.
    CutWaitsForExpired,
}

mcomp_mutant::per_thread_switch!();

/// Whether any bug is injected. We skip internal assertions in that case, because the model checker
/// must be able to detect the bug on its own.
pub(crate) fn is_any_active() -> bool {
    active() != Mutant::None
}
