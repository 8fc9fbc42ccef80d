//! Path of the executable for the children. It stays valid when a new version is installed.

use std::env;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use crate::arguments;

/// The path of this executable. Call this once at the start, because the kernel forgets the path of
/// a replaced file.
///
/// If the command by which this process was started leads to the executable, its path is used. So a
/// symbolic link that is switched to a new version is followed.
pub(super) fn path() -> io::Result<PathBuf> {
    let real = arguments::executable()?;
    let command = arguments::all()
        .next()
        .map(PathBuf::from)
        .and_then(|name| resolve(&name));
    let is_this = |path: &PathBuf| path.canonicalize().is_ok_and(|target| target == real);
    Ok(command.filter(is_this).unwrap_or(real))
}

/// Resolves a command like a shell.
fn resolve(name: &Path) -> Option<PathBuf> {
    if name.components().count() > 1 {
        return std::path::absolute(name).ok();
    }
    let folders = env::var_os("PATH")?;
    env::split_paths(&folders)
        .map(|folder| folder.join(name))
        .find(|path| path.is_file())
}

/// Fails if the file cannot be run.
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
