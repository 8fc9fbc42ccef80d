//! Models and scripts of the replicated block, in one test binary.

/// A block is linearizable under every order of messages.
mod register;

/// A cut of replicated blocks is consistent under every order of messages.
mod cut;

/// A former owner never changes memory that has a new owner.
mod owners;

/// Lost memory, reused ballots and cancelled operations.
mod lives;

/// Writes that replace the contents do not read them.
mod outline;

/// Sequences of operations and messages, with their expected traces.
mod scripts;
