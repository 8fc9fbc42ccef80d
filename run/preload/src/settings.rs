//! The settings that `mcomp run` passed in the environment. We read them once at startup, because
//! the program might change its environment later.

use std::ffi::{CStr, CString, c_int};
use std::sync::OnceLock;

use mcomp_keeper::Settings;

/// The fnmatch(3) flag that enables extended patterns such as `@(a|b)`.
const FNM_EXTMATCH: c_int = 1 << 5;

static SETTINGS: OnceLock<(Settings, Vec<CString>)> = OnceLock::new();

/// Reads the settings from the environment at startup. If there are none, the library stays
/// inactive and passes all calls through.
pub(crate) fn load() -> Option<&'static Settings> {
    let settings = Settings::parse(&std::env::var(Settings::VARIABLE).ok()?)?;
    let patterns = settings
        .patterns
        .iter()
        .flat_map(|pattern| CString::new(pattern.as_str()))
        .collect();
    Some(&SETTINGS.get_or_init(|| (settings, patterns)).0)
}

pub(crate) fn get() -> Option<&'static Settings> {
    SETTINGS.get().map(|(settings, _)| settings)
}

/// Whether `mcomp run` was given at least one `--share` pattern.
pub(crate) fn shares() -> bool {
    get().is_some_and(|settings| !settings.patterns.is_empty())
}

/// A conservative pre-check for [`is_shared`]: whether the name starts with the literal prefix of
/// some `--share` pattern. Unlike that function, it is async-signal-safe.
pub(crate) fn may_be_shared(name: &CStr) -> bool {
    let fits = |pattern: &String| {
        let plain = pattern
            .bytes()
            .take_while(|byte| !b"*?[\\!@+".contains(byte))
            .count();
        name.to_bytes().starts_with(&pattern.as_bytes()[..plain])
    };
    get().is_some_and(|settings| settings.patterns.iter().any(fits))
}

/// Whether an object name, without its leading slash, matches a `--share` pattern.
pub(crate) fn is_shared(name: &CStr) -> bool {
    let matches = |pattern: &CString| {
        // SAFETY: both arguments are valid C strings.
        unsafe { libc::fnmatch(pattern.as_ptr(), name.as_ptr(), FNM_EXTMATCH) == 0 }
    };
    SETTINGS
        .get()
        .is_some_and(|(_, patterns)| patterns.iter().any(matches))
}
