//! Locates the REPL's history file, in a folder that only the user can read.

use std::ffi::OsString;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

/// Maximum number of lines in the history.
pub(super) const LINES_MAX: usize = 1000;

/// Returns the path of the history file, creating its folder if necessary. Returns `None` if there
/// is no home folder or the folder cannot be created.
pub(super) fn file() -> Option<PathBuf> {
    let path = path_of(std::env::var_os("XDG_STATE_HOME"), std::env::var_os("HOME"))?;
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path.parent()?)
        .ok()?;
    Some(path)
}

/// Derives the history file's path from `$XDG_STATE_HOME` and `$HOME`. Relative paths are ignored,
/// as the XDG Base Directory Specification requires.
fn path_of(state: Option<OsString>, home: Option<OsString>) -> Option<PathBuf> {
    let absolute = |path: OsString| Some(PathBuf::from(path)).filter(|path| path.is_absolute());
    let state = state
        .and_then(absolute)
        .or_else(|| Some(home.and_then(absolute)?.join(".local/state")))?;
    Some(state.join("mcomp/history"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_in_the_state_folder() {
        for (state, home, path) in [
            (Some("/s"), Some("/h"), Some("/s/mcomp/history")),
            (None, Some("/h"), Some("/h/.local/state/mcomp/history")),
            (Some(""), Some("/h"), Some("/h/.local/state/mcomp/history")),
            (
                Some("here"),
                Some("/h"),
                Some("/h/.local/state/mcomp/history"),
            ),
            (Some("/s"), None, Some("/s/mcomp/history")),
            (None, None, None),
            (None, Some("here"), None),
        ] {
            assert_eq!(
                path_of(state.map(Into::into), home.map(Into::into)),
                path.map(Into::into),
                "{state:?} {home:?}"
            );
        }
    }
}
