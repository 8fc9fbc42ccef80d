//! Rejects programs whose calls the preloaded library can't intercept, such as statically linked
//! ones. For a script, we check its `#!` interpreter, as described in execve(2).

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mcomp_keeper::{Blocker, is_native};
use rustix::fs::{Access, access};
use rustix::path::Arg;

use super::setup_error;
use crate::exit::CliError;

/// The maximum number of files that we follow along a chain of `#!` interpreters.
const SCRIPTS_MAX: usize = 5;
/// How much of a script we read to find its `#!` line.
const HEAD_BYTES: usize = 256;

/// Fails if our library can't be preloaded into `program`. A program that can't be found or read
/// passes this check, because trying to start it will report that error.
pub(super) fn check(program: &OsStr) -> Result<(), CliError> {
    let chain = std::iter::successors(search(program), |script| interpreter_of(script));
    let Some(path) = chain.take(SCRIPTS_MAX).last() else {
        return Ok(());
    };
    match path.as_cow_c_str().ok().and_then(|path| Blocker::of(&path)) {
        Some(Blocker { kind, remedy }) => Err(setup_error(format!(
            "{} is {kind}, so mcomp cannot intercept its calls: {remedy}",
            path.display()
        ))),
        None => Ok(()),
    }
}

pub(super) fn check_library(path: &Path) -> Result<(), CliError> {
    if path.as_cow_c_str().is_ok_and(|path| is_native(&path)) {
        Ok(())
    } else {
        Err(setup_error(format!(
            "{} is not a readable library for this machine: install it again",
            path.display()
        )))
    }
}

/// Returns the file that execvp(3) would run for `program`.
fn search(program: &OsStr) -> Option<PathBuf> {
    if program.as_bytes().contains(&b'/') {
        return Some(program.into());
    }
    let folders = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    let mut paths = std::env::split_paths(&folders).map(|folder| folder.join(program));
    paths.find(|path| path.is_file() && access(path, Access::EXEC_OK).is_ok())
}

fn interpreter_of(script: &Path) -> Option<PathBuf> {
    if !script.is_file() {
        return None;
    }
    let mut head = [0; HEAD_BYTES];
    let len = File::open(script).ok()?.read_at(&mut head, 0).ok()?;
    let line = head[..len].strip_prefix(b"#!")?.trim_ascii_start();
    Some(OsStr::from_bytes(line.split(u8::is_ascii_whitespace).next()?).into())
}
