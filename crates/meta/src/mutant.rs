//! Wrong versions of rules of this crate and of `consensus`. Tests run them to prove that they
//! detect such mistakes. Without the feature `mutants`, [`active`] is always [`Mutant::None`].

/// A rule that is broken on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No rule is broken.
    None,
    /// Breaks "each log has a disk id of its own": a server that lost its log returns under its old
    /// Raft id.
    SameId,
    /// Breaks "a lost voter is removed before its successor is added".
    AddBeforeRemove,
    /// Breaks "a living voter is removed after its successor is added".
    RemoveHealthyFirst,
    /// Breaks "a disk without a log votes when it is asked".
    EmptyDiskDoesNotVote,
    /// Breaks "ready needs the final voters": it is enough that every server has the log.
    ReadyWithLog,
    /// Breaks "ready needs every server": it is enough that the leader has applied the final
    /// voters.
    ReadyAtLeader,
    /// Breaks "a server stores each change of the voters at once": it stores the commit index with
    /// a later batch.
    CommitNotStored,
    /// Breaks "a leaving process ends when the cluster is ready": it ends when it knows that it has
    /// no vote.
    LeaveAtOwnRemoval,
    /// Breaks "one of two voters needs a recovery": it continues alone when the other one has lost
    /// its disk.
    OneOfTwoGoesOn,
    /// Breaks "a cluster is new if all servers say so": a majority is enough.
    MajorityIsNew,
    /// Breaks "a server that replies to the founder no longer hears its earlier disk".
    OldBootstrapperHeard,
    /// A learner may get a new log before a majority of the voters has it.
    LearnerFirst,
    /// Breaks "a recovery continues the best log": any log will do.
    RecoverFromAnyLog,
    /// Breaks "a server keeps its old log until it has stored the new one".
    RecoverDeletesLogsFirst,
    /// Breaks "a session stores the replies to its commands": a repeated command is executed again.
    NoMemory,
    /// Breaks "only a request with the same nonce gets a stored reply": a copy of the client gets
    /// it too.
    AnyNonce,
    /// Breaks ReadIndex (Raft dissertation, section 6.4): a query reads the local state without
    /// asking the leader.
    StaleRead,
    /// Breaks "only the leader's clock advances the cluster's time": the clock keeps running after
    /// the leader has lost its role, and counts when it leads again.
    EndlessClock,
    /// Breaks "a leader that is being moved transfers its leadership": it stays leader.
    LeadsOn,
    /// Breaks "a replaced server cannot join again".
    AnyMember,
    /// Breaks "an added server is rebuilt before it votes": it votes with the memory that it
    /// brings.
    EmptyVoter,
    /// Breaks "the memory of a generation never shrinks": an allocation keeps its generation when
    /// it shrinks.
    ShrinkingKeepsGeneration,
}

mcomp_mutant::per_thread_switch!();

/// Calls `run` with a bug active on the calling thread.
#[cfg(feature = "mutants")]
pub fn with<T>(mutant: Mutant, run: impl FnOnce() -> T) -> T {
    set(mutant);
    let result = run();
    set(Mutant::None);
    result
}
