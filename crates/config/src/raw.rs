//! Merges defaults, the file, environment variables and flags into one raw value per key. Unknown
//! keys are reported here, but the values aren't validated yet.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use crate::error::{ConfigProblem, SourceLocation};
use crate::keys::{self, Fallback, KEYS, SECRET_FILE_KEY};
use crate::origin::Origin;
use crate::scalar::Scalar;
use crate::search::Overrides;

/// How a bundle starts. A bundle is a configuration file with an embedded secret;
/// `mcomp_net::bundle` defines the format.
const BUNDLE_HEAD: &str = "# mcomp bundle 2:";

/// The merged configuration values, before validation.
///
/// - `entries` holds every key that has a value, under its name in [`KEYS`].
/// - `servers` holds the `[[server]]` entries in file order.
/// - `problems` collects all errors found so far. Loading fails unless it stays empty.
#[derive(Default)]
pub(crate) struct RawConfig {
    pub(crate) path: PathBuf,
    pub(crate) entries: BTreeMap<&'static str, RawEntry>,
    pub(crate) servers: Vec<RawServer>,
    pub(crate) problems: Vec<ConfigProblem>,
    /// The values as written in the file, even those that a variable or flag overrides.
    pub(crate) file_values: BTreeMap<&'static str, Scalar>,
    pub(crate) is_bundle: bool,
}

/// An unvalidated value, and where it came from.
#[derive(Clone, Debug)]
pub(crate) struct RawEntry {
    pub(crate) value: Scalar,
    pub(crate) origin: Origin,
    /// The 1-based line number, if the value came from the file.
    pub(crate) line: Option<usize>,
}

/// An unvalidated `[[server]]` entry.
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
    /// Merges all sources of values. Flags override environment variables, which override the file,
    /// which overrides the defaults. Fails if `text` isn't valid TOML.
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

    /// Records a problem with a value, located wherever that value was set.
    pub(crate) fn reject(&mut self, key: &str, entry: &RawEntry, text: impl Into<String>) {
        let place = SourceLocation::new(self.path.clone(), entry.line, &entry.origin);
        self.reject_at(place, key, text);
    }

    /// Records a problem located in the file, at `line` if that is known.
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
                self.set_untyped(key.dotted, text, Origin::Default);
            }
        }
    }

    /// Points `security.secret_file` at the configuration file itself, since a bundle embeds the
    /// secret. We use the file's current name, so a renamed bundle still works.
    fn apply_bundle(&mut self) {
        let name = self
            .path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        self.set_untyped(SECRET_FILE_KEY, &name, Origin::File);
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
                self.set_untyped(key.dotted, text, Origin::Variable(name.into()))
            }
            (Some(Ok(key)), None) => self.reject_at(place, key.dotted, "is not UTF-8 text"),
            (Some(Err(error)), _) => self.reject_at(place, "", error.to_string()),
        }
    }

    fn apply_flags(&mut self, overrides: &Overrides) {
        for (dotted, text) in &overrides.flags {
            let (section, name) = dotted.split_once('.').unwrap_or((dotted, ""));
            match keys::find(section, name) {
                Some(key) => self.set_untyped(key.dotted, text, Origin::Flag),
                None => self.reject_at(SourceLocation::Flag, dotted, unknown_flag(section, name)),
            }
        }
    }

    pub(crate) fn set_untyped(&mut self, dotted: &'static str, text: &str, origin: Origin) {
        let entry = RawEntry {
            value: Scalar::Untyped(text.into()),
            origin,
            line: None,
        };
        self.entries.insert(dotted, entry);
    }
}

/// Returns a problem for each environment variable that looks like a misspelling of one of ours.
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
