//! Known bugs, so that tests can prove that they detect them. Without the feature `mutants`,
//! [`active`] is the constant [`Mutant::None`].

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No bug.
    None,
    /// A closed source opens without a decision.
    OpenAfterTimeout,
    /// The cancellation of an earlier attempt opens the source.
    AnyCancelOpens,
    /// A target opens when it proposes the switch.
    OpenBeforeCommit,
    /// A target opens after the switch, although it has lost its copy.
    OpenWithoutCopy,
    /// A target applies entries before it opens.
    TargetAppliesEarly,
    /// A closed source applies entries.
    ClosedSourceApplies,
}

mcomp_mutant::per_thread_switch!();
