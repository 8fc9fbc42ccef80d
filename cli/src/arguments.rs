//! Arguments of this command, and its executable.
//!
//! They are those of the process, unless a Python interpreter runs the command. Then the first
//! argument is the script that the interpreter runs.

use std::env;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;

static ARGUMENTS: OnceLock<Vec<OsString>> = OnceLock::new();

/// Sets the arguments, once at the start.
pub(crate) fn set(arguments: Vec<OsString>) {
    let _ = ARGUMENTS.set(arguments);
}

/// All arguments, beginning with the program.
pub(crate) fn all() -> impl Iterator<Item = OsString> {
    ARGUMENTS
        .get()
        .cloned()
        .unwrap_or_else(|| env::args_os().collect())
        .into_iter()
}

/// The arguments without the program.
pub(crate) fn flags() -> impl Iterator<Item = OsString> {
    all().skip(1)
}

/// The file that runs this command.
pub(crate) fn executable() -> io::Result<PathBuf> {
    let is_inside_interpreter = ARGUMENTS
        .get()
        .is_some_and(|arguments| !env::args_os().eq(arguments.iter().cloned()));
    match all().next() {
        Some(script) if is_inside_interpreter => std::path::absolute(script)?.canonicalize(),
        _ => env::current_exe(),
    }
}
