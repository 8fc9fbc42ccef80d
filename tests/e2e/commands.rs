//! The command line: its contract, and the commands that keep running.

/// `mcomp bench`.
mod bench;

/// Exit codes, output and flags of all commands.
mod contract;

/// Ctrl-C and SIGTERM end every wait of every command.
mod interrupts;

/// `mcomp repl`, at a terminal and with a script.
mod repl;

/// `mcomp shell`: every operation, and every kind of invalid line.
pub(crate) mod shell;

/// `mcomp up` and `mcomp demo`: processes start and end together.
pub(crate) mod up;
