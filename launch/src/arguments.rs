//! The command's arguments and the path of its executable.
//!
//! Normally these come straight from the process. The Python package, however, runs the command
//! inside the interpreter, where the process's executable is `python` and the first argument that
//! we are given is the launcher script. Use this module instead of `std::env`, so that child
//! processes are started with the right program in both cases.

use std::env;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

static ARGUMENTS: OnceLock<Vec<OsString>> = OnceLock::new();

/// Records the arguments. Called once at startup; later calls are ignored.
pub fn set(arguments: Vec<OsString>) {
    let _ = ARGUMENTS.set(arguments);
}

/// All arguments, starting with the program name.
pub fn all() -> impl Iterator<Item = OsString> {
    ARGUMENTS
        .get()
        .cloned()
        .unwrap_or_else(|| env::args_os().collect())
        .into_iter()
}

/// The arguments after the program name.
pub fn flags() -> impl Iterator<Item = OsString> {
    all().skip(1)
}

/// The file to execute in order to start another `mcomp` process: the current executable, or the
/// launcher script if we are running inside a Python interpreter.
pub fn executable() -> io::Result<PathBuf> {
    let is_inside_interpreter = ARGUMENTS
        .get()
        .is_some_and(|arguments| !env::args_os().eq(arguments.iter().cloned()));
    match all().next() {
        Some(script) if is_inside_interpreter => std::path::absolute(script)?.canonicalize(),
        _ => env::current_exe(),
    }
}

/// Keeps `command` from inheriting the environment variables whose names start with `prefix`.
pub fn hide_variables(command: &mut Command, prefix: &str) {
    for (name, _) in env::vars_os() {
        if name.as_encoded_bytes().starts_with(prefix.as_bytes()) {
            command.env_remove(name);
        }
    }
}
