//! Wrong versions of rules of this crate and of `consensus`. Tests run them to prove that they detect such mistakes.
//! Without the feature `mutants`, [`active`] is always [`Mutant::None`].

/// A rule that is broken on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No rule is broken.
    None,
    /// Breaks "a server that lost its log does not vote": it votes at once.
    AmnesiacVoter,
    /// Breaks "a server that lost its log follows only a leader that the others have confirmed": it follows any.
    ForgottenTerm,
    /// Breaks "a session stores the replies to its commands": a repeated command is executed again.
    NoMemory,
    /// Breaks "only a request with the same nonce gets a stored reply": a copy of the client gets it too.
    AnyNonce,
    /// Breaks ReadIndex (Raft dissertation, section 6.4): a query reads the local state without asking the leader.
    StaleRead,
    /// Breaks "only the leader's clock advances the cluster's time": the clock keeps running after the leader has lost
    /// its role, and counts when it leads again.
    EndlessClock,
    /// Breaks "each address version is a voter of its own": a moved server is the same Raft peer as before.
    OneSeat,
    /// Breaks "a leader that is being moved transfers its leadership": it stays leader.
    LeadsOn,
    /// Breaks "a replaced server cannot join again".
    AnySeat,
    /// Breaks "a server without a log starts from a Raft snapshot": it receives the log from the first entry, and
    /// believes that the log began with the servers of its own mcomp.cfg.
    LongMemory,
    /// Breaks "an added server is rebuilt before it votes": it votes with the memory that it brings.
    EmptyVoter,
    /// Breaks "the memory of a generation never shrinks": an allocation keeps its generation when it shrinks.
    ShrinkingKeepsGeneration,
}

#[cfg(feature = "mutants")]
thread_local! {
    static ACTIVE: std::cell::Cell<Mutant> = const { std::cell::Cell::new(Mutant::None) };
}

/// Calls `run` while this thread breaks a rule.
#[cfg(feature = "mutants")]
pub fn with<T>(mutant: Mutant, run: impl FnOnce() -> T) -> T {
    ACTIVE.set(mutant);
    let result = run();
    ACTIVE.set(Mutant::None);
    result
}

/// The rule that this thread breaks.
#[cfg(feature = "mutants")]
pub fn active() -> Mutant {
    ACTIVE.get()
}

/// The rule that this thread breaks: always none, because this build has no feature `mutants`.
#[cfg(not(feature = "mutants"))]
pub const fn active() -> Mutant {
    Mutant::None
}
