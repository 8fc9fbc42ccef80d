//! Known bugs for this crate and `mcomp-consensus`, which tests inject to prove that they would
//! detect them. Without the `mutants` feature, [`active`] is the constant [`Mutant::None`].

/// A bug that tests can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No bug.
    None,
    /// A server that has lost its log rejoins under its old Raft ID.
    SameId,
    /// The replacement for a lost voter is added before the lost voter is removed.
    AddBeforeRemove,
    /// A live voter is removed before its replacement is added.
    RemoveHealthyFirst,
    /// A server without a log ignores vote requests.
    EmptyDiskDoesNotVote,
    /// The cluster reports ready as soon as every server has the log, before the set of voters is
    /// final.
    ReadyWithLog,
    /// The cluster reports ready as soon as the leader has applied the final set of voters, before
    /// the other servers have persisted it.
    ReadyAtLeader,
    /// A follower reports a change of voters as persisted, although the commit index only reaches
    /// its disk with a later write.
    CommitNotStored,
    /// A replaced process exits as soon as it has lost its vote, before all servers know the new
    /// voters.
    LeaveAtOwnRemoval,
    /// One of two voters continues alone after the other has lost its log, instead of waiting for
    /// an operator's recovery.
    OneOfTwoGoesOn,
    /// Server 0 bootstraps a new log once a majority of the servers, rather than all, report that
    /// they never had one.
    MajorityIsNew,
    /// A server without a log accepts delayed messages that server 0 sent before losing its disk.
    OldBootstrapperHeard,
    /// A learner can receive a newly bootstrapped log before a majority of the voters has it.
    LearnerFirst,
    /// A recovery continues from any server's log, rather than the most up-to-date one.
    RecoverFromAnyLog,
    /// In a recovery, servers delete their old logs before the new log is persisted.
    RecoverDeletesLogsFirst,
    /// Sessions don't cache replies, so a retried command is executed again.
    NoMemory,
    /// A cached reply is returned even if the nonce differs, so a clone of the client gets the
    /// reply to the original's command.
    AnyNonce,
    /// Queries read the local state without ReadIndex (Raft dissertation, section 6.4).
    StaleRead,
    /// A deposed leader keeps advancing the cluster time by its own clock, and uses that time when
    /// it leads again.
    EndlessClock,
    /// A leader that is being replaced stays leader, instead of transferring its leadership.
    LeadsOn,
    /// A replaced process can join again.
    AnyMember,
    /// A newly added server votes on replicated blocks before it has rebuilt them.
    EmptyVoter,
    /// An allocation keeps its generation when it shrinks, so old handles can still reach the freed
    /// part.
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
