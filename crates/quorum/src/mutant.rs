//! Known bugs, so that tests can prove that they detect them. Without the feature `mutants`,
//! [`active`] is the constant [`Mutant::None`].

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No bug.
    None,
    /// A read returns the newest value of a majority, even if their ballots differ.
    OneRoundRead,
    /// A majority of the replicas that are not suspected is enough.
    ShrunkQuorum,
    /// A replica that has lost its memory votes at once.
    AmnesiacVoter,
    /// A write changes the newest value of a majority without a prepare phase.
    PatchByAbd,
    /// Stored results are ignored, so repeated operations are executed again.
    NoOpId,
    /// Operations without a stored result are executed, even if the result may have been dropped.
    ShortMemory,
    /// A rejected proposal is reported as failed.
    NackIsFail,
    /// Repeated replies are counted several times.
    CountTwice,
    /// Promises remain valid after a replica has lost its memory.
    OldVotes,
    /// A replica is rebuilt from one other replica.
    FillFromOne,
    /// A coordinator's own replica accepts a value last.
    OthersFirst,
    /// A client accepts replies of different membership epochs.
    ReadOverEpochs,
    /// The history returns the result of a proposal that is no ancestor of the value.
    AnyBranch,
    /// A search continues with an earlier step if the history lacks one.
    SkipGap,
    /// An operation that the history shows as new is executed, although a later one has expired it.
    PastExpiry,
    /// An operation is executed on contents that do not admit it.
    AdmitAll,
    /// Messages of other membership epochs are accepted.
    AnyEpoch,
}

mcomp_mutant::per_thread_switch!();

/// Whether a bug is active. The assertions that it breaks pass then, because the models must detect
/// it by themselves.
pub(crate) fn is_any_active() -> bool {
    active() != Mutant::None
}
