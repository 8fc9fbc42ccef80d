//! Describes where to look for the configuration file, and which values override it.
//!
//! We use the first file in the search path that exists and that no other user controls. If the
//! user names a file explicitly, it must exist.

use std::ffi::OsString;
use std::path::PathBuf;

/// The environment variable that holds the configuration file's path.
const CONFIG_VARIABLE: &str = "MCOMP_CONFIG";

/// The path of the system-wide configuration file.
pub const SYSTEM_FILE: &str = "/etc/mcomp/mcomp.cfg";

/// The environment variables and command-line flags that take precedence over the configuration
/// file.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// The environment, as returned by `std::env::vars_os`. Empty variables count as unset, and
    /// unrelated ones are ignored.
    pub environment: Vec<(OsString, OsString)>,
    /// Key-value pairs from the command line, such as `("client.timeout", "3s")`. If a key is
    /// repeated, the last value wins.
    pub flags: Vec<(String, String)>,
    /// The `--base-dir` flag. If set, relative data paths are resolved against this folder instead
    /// of the one that contains the file.
    pub base_dir: Option<PathBuf>,
}

impl Overrides {
    /// Captures this process's environment variables, with no flags set.
    pub fn of_process() -> Self {
        Self {
            environment: std::env::vars_os().collect(),
            ..Self::default()
        }
    }
}

/// Where to look for the configuration file.
#[derive(Clone, Debug)]
pub struct Search {
    /// The path given with `--config`. If it is set, no other path is tried.
    pub explicit: Option<PathBuf>,
    /// The paths to try, in order, if neither `--config` nor `$MCOMP_CONFIG` is set.
    pub places: Vec<PathBuf>,
    /// Values that override the file.
    pub overrides: Overrides,
}

impl Search {
    /// Returns the standard search order: `explicit`, `$MCOMP_CONFIG`, `./mcomp.cfg`,
    /// [`Search::user_file`], and finally [`SYSTEM_FILE`].
    pub fn of_process(explicit: Option<PathBuf>) -> Self {
        // Include the per-user file only if it exists. Most users don't have one, and it would just
        // clutter their "not found" error.
        let of_user = Self::user_file().filter(|file| file.symlink_metadata().is_ok());
        let places = [Some("mcomp.cfg".into()), of_user, Some(SYSTEM_FILE.into())];
        Self {
            explicit,
            places: places.into_iter().flatten().collect(),
            overrides: Overrides::of_process(),
        }
    }

    /// Returns the path of the per-user file, which `mcomp join` writes when it isn't run as root.
    /// It is `mcomp/mcomp.cfg` in `$XDG_CONFIG_HOME`, or else in `~/.config`.
    pub fn user_file() -> Option<PathBuf> {
        let folder = |variable| {
            std::env::var_os(variable)
                .map(PathBuf::from)
                .filter(|path| path.is_absolute())
        };
        let configs =
            folder("XDG_CONFIG_HOME").or_else(|| Some(folder("HOME")?.join(".config")))?;
        Some(configs.join("mcomp/mcomp.cfg"))
    }

    /// Returns the file that the user named with `--config` or `$MCOMP_CONFIG`, if any.
    pub(crate) fn named(&self) -> Option<PathBuf> {
        let by_variable = self.variable(CONFIG_VARIABLE).map(PathBuf::from);
        self.explicit.clone().or(by_variable)
    }

    /// Returns the value of an environment variable, unless it is unset or empty.
    pub(crate) fn variable(&self, wanted: &str) -> Option<&OsString> {
        let mut environment = self.overrides.environment.iter();
        let (_, value) = environment.find(|(name, value)| name == wanted && !value.is_empty())?;
        Some(value)
    }
}
