//! The unchecked configuration: the effective value of each key, with its origin. Only names are
//! checked.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use crate::error::{ConfigProblem, SourceLocation};
use crate::keys::{self, CREDENTIAL_KEYS, ConfigKey, Fallback, KEYS};
use crate::origin::Origin;
use crate::scalar::Scalar;
use crate::search::Overrides;

/// Start of a bundle. `mcomp_net::bundle` has its format.
const BUNDLE_HEAD: &str = "# mcomp bundle 1:";

/// Unchecked values.
///
/// - `entries` has all keys with a value, by their names in [`KEYS`].
/// - `servers` has the order of the file.
/// - `problems` has all problems. With one of them, there is no configuration.
#[derive(Default)]
pub(crate) struct RawConfig {
    pub(crate) path: PathBuf,
    pub(crate) entries: BTreeMap<&'static str, RawEntry>,
    pub(crate) servers: Vec<RawServer>,
    pub(crate) problems: Vec<ConfigProblem>,
    /// Values of the file itself, also those that are overridden.
    pub(crate) typed: BTreeMap<&'static str, Scalar>,
    pub(crate) is_bundle: bool,
}

/// A value with its origin.
#[derive(Clone, Debug)]
pub(crate) struct RawEntry {
    pub(crate) value: Scalar,
    pub(crate) origin: Origin,
    /// Line in the file, counted from 1.
    pub(crate) line: Option<usize>,
}

/// An unchecked `[[server]]` entry.
#[derive(Default)]
pub(crate) struct RawServer {
    pub(crate) line: Option<usize>,
    pub(crate) address: Option<RawEntry>,
    pub(crate) snapshot: Option<RawEntry>,
    pub(crate) http: Option<RawEntry>,
    pub(crate) snapshot_http: Option<RawEntry>,
    pub(crate) zone: Option<RawEntry>,
}

impl RawConfig {
    /// Collects all values. Flags have precedence over variables, variables over the file, and the
    /// file over defaults. Fails if `text` is not TOML.
    pub(crate) fn new(
        text: &str,
        path: &Path,
        overrides: &Overrides,
    ) -> Result<Self, ConfigProblem> {
        let mut raw = Self {
            path: path.into(),
            is_bundle: text.starts_with(BUNDLE_HEAD),
            ..Self::default()
        };
        raw.apply_defaults();
        raw.apply_file(text)?;
        if raw.is_bundle {
            raw.apply_bundle();
        }
        raw.apply_environment(overrides);
        raw.apply_flags(overrides);
        Ok(raw)
    }

    /// Adds a problem of a value.
    pub(crate) fn reject(&mut self, key: &str, entry: &RawEntry, text: impl Into<String>) {
        let place = SourceLocation::new(self.path.clone(), entry.line, &entry.origin);
        self.reject_at(place, key, text);
    }

    /// Adds a problem of the file, with its line if there is one.
    pub(crate) fn reject_in_file(
        &mut self,
        line: Option<usize>,
        key: &str,
        text: impl Into<String>,
    ) {
        let path = self.path.clone();
        self.reject_at(SourceLocation::File { path, line }, key, text);
    }

    fn reject_at(&mut self, place: SourceLocation, key: &str, text: impl Into<String>) {
        self.problems.push(ConfigProblem {
            place,
            key: key.into(),
            text: text.into(),
        });
    }

    fn apply_defaults(&mut self) {
        for key in &KEYS {
            if let Fallback::Text(text) = key.default {
                self.set_untyped(key, text, Origin::Default);
            }
        }
    }

    /// Makes the file its own secret and its own TLS files, whatever its name is by now.
    fn apply_bundle(&mut self) {
        let name = self
            .path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        for key in KEYS
            .iter()
            .filter(|key| CREDENTIAL_KEYS.contains(&key.dotted))
        {
            self.set_untyped(key, &name, Origin::File);
        }
    }

    fn apply_environment(&mut self, overrides: &Overrides) {
        for (name, value) in &overrides.environment {
            if let Some(name) = name.to_str()
                && !value.is_empty()
            {
                self.apply_variable(name, value);
            }
        }
    }

    fn apply_variable(&mut self, name: &str, value: &OsStr) {
        let place = SourceLocation::Variable(name.into());
        match (keys::of_variable(name), value.to_str()) {
            (None, _) => {}
            (Some(Ok(key)), Some(text)) => {
                self.set_untyped(key, text, Origin::Variable(name.into()))
            }
            (Some(Ok(key)), None) => self.reject_at(place, key.dotted, "is not UTF-8 text"),
            (Some(Err(error)), _) => self.reject_at(place, "", error.to_string()),
        }
    }

    fn apply_flags(&mut self, overrides: &Overrides) {
        for (dotted, text) in &overrides.flags {
            let (section, name) = dotted.split_once('.').unwrap_or((dotted, ""));
            match keys::find(section, name) {
                Some(key) => self.set_untyped(key, text, Origin::Flag),
                None => self.reject_at(SourceLocation::Flag, dotted, unknown_flag(section, name)),
            }
        }
    }

    fn set_untyped(&mut self, key: &ConfigKey, text: &str, origin: Origin) {
        let entry = RawEntry {
            value: Scalar::Untyped(text.into()),
            origin,
            line: None,
        };
        self.entries.insert(key.dotted, entry);
    }
}

/// Returns the problems of misspelled variables.
pub(crate) fn misspelled_variables(overrides: &Overrides) -> Vec<ConfigProblem> {
    let mut problems = Vec::new();
    for (name, value) in &overrides.environment {
        if let Some(name) = name.to_str()
            && !value.is_empty()
            && let Some(Err(error)) = keys::of_variable(name)
        {
            problems.push(ConfigProblem {
                place: SourceLocation::Variable(name.into()),
                key: String::new(),
                text: error.to_string(),
            });
        }
    }
    problems
}

fn unknown_flag(section: &str, name: &str) -> String {
    match section {
        "server" => "[[server]] can be set only in the file".into(),
        _ if keys::sections().contains(&section) => keys::unknown_key(section, name),
        _ => keys::unknown_section(section),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(text: &str, overrides: &Overrides) -> RawConfig {
        RawConfig::new(text, Path::new("mcomp.cfg"), overrides).unwrap()
    }

    #[test]
    fn the_later_layer_wins() {
        let file = "[client]\ntimeout = \"1s\"\nconnect_timeout = \"1s\"\nunix = true";
        let overrides = Overrides {
            environment: [
                ("MCOMP_CLIENT_TIMEOUT", "2s"),
                ("MCOMP_CLIENT_CONNECT_TIMEOUT", "2s"),
                ("MCOMP_CLIENT_UNIX", ""),
                ("HOME", "/root"),
            ]
            .map(|(name, value)| (name.into(), value.into()))
            .to_vec(),
            flags: [("client.timeout", "3s"), ("client.timeout", "4s")]
                .map(|(key, value)| (key.into(), value.into()))
                .to_vec(),
            base_dir: None,
        };
        let raw = raw(file, &overrides);
        let variable = |name: &str| Origin::Variable(name.into());
        for (dotted, text, origin) in [
            ("client.timeout", "\"4s\"", Origin::Flag),
            (
                "client.connect_timeout",
                "\"2s\"",
                variable("MCOMP_CLIENT_CONNECT_TIMEOUT"),
            ),
            ("client.unix", "true", Origin::File),
            ("client.checksum", "\"auto\"", Origin::Default),
        ] {
            let entry = &raw.entries[dotted];
            assert_eq!(
                (entry.value.to_string().as_str(), &entry.origin),
                (text, &origin)
            );
        }
    }

    #[test]
    fn names_of_variables_and_flags_are_checked() {
        let overrides = Overrides {
            environment: vec![("MCOMP_SNAPSHOT_EVRY".into(), "1s".into())],
            flags: vec![
                ("client.tmieout".into(), "3s".into()),
                ("server.0.address".into(), "a:1".into()),
                ("keep".into(), "3".into()),
            ],
            base_dir: None,
        };
        let raw = raw("", &overrides);
        let messages: Vec<String> = raw.problems.iter().map(ConfigProblem::to_string).collect();
        assert_eq!(
            messages,
            [
                "$MCOMP_SNAPSHOT_EVRY: sets no key; did you mean MCOMP_SNAPSHOT_EVERY?",
                "flag: client.tmieout: unknown key; did you mean \"timeout\"?",
                "flag: server.0.address: [[server]] can be set only in the file",
                "flag: keep: is outside of any section; it belongs in [snapshot]",
            ]
        );
    }

    #[cfg(unix)]
    #[test]
    fn a_variable_must_be_text() {
        use std::os::unix::ffi::OsStringExt;
        let value = std::ffi::OsString::from_vec(vec![0xff]);
        let overrides = Overrides {
            environment: vec![("MCOMP_CLUSTER_NAME".into(), value)],
            ..Overrides::default()
        };
        let message = raw("", &overrides).problems[0].to_string();
        assert_eq!(
            message,
            "$MCOMP_CLUSTER_NAME: cluster.name: is not UTF-8 text"
        );
    }
}
