//! Finds the path from which we start child processes. We choose one that stays valid when a new
//! version of mcomp is installed, so that a restart picks up that version.

use std::env;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use crate::arguments;

/// Returns the path of our own executable. Call this once at startup, because the kernel no longer
/// reports a usable path after the file has been replaced.
///
/// We prefer the path that we were invoked with, as long as it resolves to our executable. If that
/// path is a symlink that is later switched to a new version, restarted children then run the new
/// version.
pub(super) fn path() -> io::Result<PathBuf> {
    let real = arguments::executable()?;
    let command = arguments::all()
        .next()
        .map(PathBuf::from)
        .and_then(|name| resolve(&name));
    let is_this = |path: &PathBuf| path.canonicalize().is_ok_and(|target| target == real);
    Ok(command.filter(is_this).unwrap_or(real))
}

/// Resolves a command name to a path, searching `$PATH` as a shell would.
fn resolve(name: &Path) -> Option<PathBuf> {
    if name.components().count() > 1 {
        return std::path::absolute(name).ok();
    }
    let folders = env::var_os("PATH")?;
    env::split_paths(&folders)
        .map(|folder| folder.join(name))
        .find(|path| path.is_file())
}

/// Fails unless `path` is an executable file.
pub(super) fn check(path: &Path) -> io::Result<()> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a file"));
    }
    Ok(access(path, Access::EXEC_OK)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_paths_are_resolved() {
        assert!(
            resolve(Path::new("sh")).is_some_and(|path| path.is_absolute() && path.ends_with("sh"))
        );
        assert!(resolve(Path::new("./sh")).is_some_and(|path| path.is_absolute()));
        assert_eq!(resolve(Path::new("no-such-program-anywhere")), None);
        check(&path().unwrap()).unwrap();
    }

    #[test]
    fn files_that_cannot_be_run_are_rejected() {
        for path in ["/", "/etc/passwd", "/no/such/file"] {
            assert!(check(Path::new(path)).is_err(), "{path}");
        }
    }
}
