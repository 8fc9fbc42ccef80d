//! Starts, supervises and stops the processes of a cluster.
//!
//! - [`up`] runs the servers and snapshot processes that mcomp.cfg assigns to this machine.
//! - [`scratch`] runs a *scratch cluster*, a temporary cluster that lives only as long as the
//!   process that started it (its *controller*).
//! - [`interrupt`] receives this process's signals, and [`forward`] passes them on to a child.
//!
//! The rules:
//!
//! - Servers, snapshot processes and node daemons are new instances of the `mcomp` executable
//!   ([`arguments::executable`]), and they exit when their supervisor does, even if it is killed.
//! - We signal a child only before it has been reaped, so that we never hit a reused PID.
//! - Only [`interrupt`] listens for signals, and a signal ends every long wait.
//! - This crate parses no flags, and leaves printing to the caller's [`Console`]. The exception is
//!   the last message of a process that is stuck after a signal.

pub mod arguments;
mod console;
mod error;
pub mod forward;
pub mod interrupt;
pub mod scratch;
mod scratch_folder;
pub mod up;

pub use console::Console;
pub use error::Error;
pub use scratch_folder::{ScratchFolder, TemporaryFolder, UnattendedDaemon};
