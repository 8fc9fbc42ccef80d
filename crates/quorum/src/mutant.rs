//! Known bugs that tests inject to prove that they would detect them. Without the `mutants`
//! feature, [`active`] is the constant [`Mutant::None`].

/// A bug that tests can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No bug.
    None,
    /// A read returns the newest value among a majority without writing it back, even if the
    /// ballots differ.
    OneRoundRead,
    /// The quorum shrinks to a majority of the replicas that seem to be up.
    ShrunkQuorum,
    /// A replica that has lost its memory votes without being rebuilt.
    AmnesiacVoter,
    /// A write modifies the newest value among a majority without obtaining promises, as if this
    /// were an ABD register.
    PatchByAbd,
    /// Stored results are ignored, so a retried operation is executed again.
    NoOpId,
    /// An operation without a stored result is executed, even if its result might have been
    /// dropped.
    ShortMemory,
    /// The writes of a rejected proposal are reported as failed.
    NackIsFail,
    /// Duplicate replies count as separate votes.
    CountTwice,
    /// A coordinator keeps counting promises from a replica that has since lost its memory.
    OldVotes,
    /// A replica is rebuilt from just one other replica.
    FillFromOne,
    /// The coordinator's own replica accepts a value after the others, rather than first.
    OthersFirst,
    /// A client's direct read combines replies from before and after a change of replicas.
    ReadOverEpochs,
    /// A history search returns a result from a proposal that is not an ancestor of the current
    /// value.
    AnyBranch,
    /// A history search skips over a missing ancestor.
    SkipGap,
    /// An operation that was never executed is executed late, although a later operation has
    /// forbidden it.
    PastExpiry,
    /// An operation is executed although [`crate::Object::admits`] refuses it.
    AdmitAll,
    /// A server accepts messages that were sent under a different set of replicas.
    AnyEpoch,
    /// A replica applies a change to the value that it has, even if that is not the change's
    /// parent.
    AnyParent,
    /// A replica applies a change to the contents, but does not store the new results.
    ChangeWithoutResults,
    /// A replica that lacks the parent of a change counts as having accepted it.
    MissingIsVote,
    /// A coordinator answers `MissingParent` with a value of another coordinator, and counts the
    /// reply as a vote for its own.
    ForeignCatchUp,
    /// A promise omits a newer value if its ballot has the same number as the coordinator's value.
    OmitNewerValue,
}

mcomp_mutant::per_thread_switch!();

/// Whether any bug is injected. We disable the assertions that would catch it, because the tests
/// must detect the bug by its effects.
pub(crate) fn is_any_active() -> bool {
    active() != Mutant::None
}
