//! Search for the file, and the values that override it. The first file that exists, and that no
//! other user controls, is used. If a given file is missing, this is an error.

use std::ffi::OsString;
use std::path::PathBuf;

/// Variable with the path of the file.
const CONFIG_VARIABLE: &str = "MCOMP_CONFIG";

/// The file of an installation.
pub const SYSTEM_FILE: &str = "/etc/mcomp/mcomp.cfg";

/// Values that override the file, and the folder of its relative paths.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// Environment variables, from `std::env::vars_os`. An empty one counts as unset. Variables of
    /// other programs are ignored.
    pub environment: Vec<(OsString, OsString)>,
    /// Keys and values, such as `("client.timeout", "3s")`. The last value of a key is used.
    pub flags: Vec<(String, String)>,
    /// The folder of `--base-dir`, instead of that of the file.
    pub base_dir: Option<PathBuf>,
}

impl Overrides {
    /// The environment of this process, without flags.
    pub fn of_process() -> Self {
        Self {
            environment: std::env::vars_os().collect(),
            ..Self::default()
        }
    }
}

/// Paths to search for the file.
#[derive(Clone, Debug)]
pub struct Search {
    /// The file of `--config`. If it is given, no other path is tried.
    pub explicit: Option<PathBuf>,
    /// Paths that are tried in order, if neither `--config` nor `$MCOMP_CONFIG` is given.
    pub places: Vec<PathBuf>,
    /// Values that override the file.
    pub overrides: Overrides,
}

impl Search {
    /// The normal search: `explicit`, `$MCOMP_CONFIG`, `./mcomp.cfg`, [`Search::user_file`],
    /// [`SYSTEM_FILE`].
    pub fn of_process(explicit: Option<PathBuf>) -> Self {
        // Most users have no such file, and errors should not list it for them.
        let of_user = Self::user_file().filter(|file| file.symlink_metadata().is_ok());
        let places = [Some("mcomp.cfg".into()), of_user, Some(SYSTEM_FILE.into())];
        Self {
            explicit,
            places: places.into_iter().flatten().collect(),
            overrides: Overrides::of_process(),
        }
    }

    /// The file that `mcomp join` writes without root: `mcomp/mcomp.cfg` in `$XDG_CONFIG_HOME`, or
    /// else in `~/.config`.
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

    /// The file that the user has named, if any.
    pub(crate) fn named(&self) -> Option<PathBuf> {
        self.explicit.clone().or_else(|| self.named_by_variable())
    }

    fn named_by_variable(&self) -> Option<PathBuf> {
        let mut environment = self.overrides.environment.iter();
        let (_, path) =
            environment.find(|(name, path)| name == CONFIG_VARIABLE && !path.is_empty())?;
        Some(PathBuf::from(path))
    }
}
