//! The settings of the run. They are read once, because a program may change its environment.

use std::ffi::{CStr, CString, c_int};
use std::sync::OnceLock;

use mcomp_keeper::Settings;

/// Flag of fnmatch(3) for patterns such as `@(a|b)`.
const FNM_EXTMATCH: c_int = 1 << 5;

static SETTINGS: OnceLock<(Settings, Vec<CString>)> = OnceLock::new();

/// Reads the settings at the start. Without them, the library catches nothing.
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

/// Whether the run has a pattern.
pub(crate) fn shares() -> bool {
    get().is_some_and(|settings| !settings.patterns.is_empty())
}

/// Whether a name begins with the plain start of a pattern. Unlike [`is_shared`], it is safe in a
/// signal handler.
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

/// Whether a pattern matches this name, which has no slash.
pub(crate) fn is_shared(name: &CStr) -> bool {
    let matches = |pattern: &CString| {
        // SAFETY: both are C strings.
        unsafe { libc::fnmatch(pattern.as_ptr(), name.as_ptr(), FNM_EXTMATCH) == 0 }
    };
    SETTINGS
        .get()
        .is_some_and(|(_, patterns)| patterns.iter().any(matches))
}
