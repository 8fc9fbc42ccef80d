//! Models and scripts of the replicated block, in one test binary.

/// A block is linearizable under every order of messages.
mod register;

/// A cut of replicated blocks is consistent under every order of messages.
mod cut;

/// A former owner never changes memory that has a new owner.
mod owners;

/// A repeated operation gets its first result from the history, under every order of proposals.
mod history;

/// Lost memory, reused ballots and cancelled operations.
mod lives;

/// Writes that replace the contents do not read them.
mod outline;

/// Sequences of operations and messages, with their expected traces.
mod scripts;

/// Number of steps up to which a model is checked. A scale of 4,096 covers all states of a block,
/// which take 40 steps.
fn depth() -> usize {
    17 + 2 * mcomp_test_support::scale::doublings() as usize
}
