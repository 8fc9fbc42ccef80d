//! The output of all commands. Results go to stdout, as text or JSON. Notes, log events and
//! progress bars go to stderr.
//!
//! Text, JSON and log events are all escaped with [`mcomp_wire::printable`], so that untrusted
//! strings can't inject terminal control sequences. The underlying writers, [`Stdout`] and
//! [`LossyStderr`], don't escape anything themselves.
//!
//! Unlike `println!`, nothing here panics when a stream is closed. Writing to a closed stdout
//! returns an error that wraps [`ReaderGone`].

mod hexdump;
mod log_file;
pub(crate) mod logging;
pub(crate) mod progress;
mod replacement;
mod stderr;
mod stdout;
mod table;
mod text;

pub(crate) use hexdump::Hexdump;
pub(crate) use log_file::LogFile;
pub(crate) use mcomp_monitor::phrases::{
    count, count_of, id_list, memory_of_servers, shell_quoted,
};
pub(crate) use replacement::Replacement;
pub(crate) use stderr::LossyStderr;
pub(crate) use stdout::{ReaderGone, Stdout, either, is_stdout, json, line, ok, reply, suppress};
pub(crate) use table::table;
pub(crate) use text::Text;
