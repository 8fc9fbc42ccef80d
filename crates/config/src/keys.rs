//! The table of all configuration keys and their defaults, and the error messages for unknown keys
//! and environment variables.
//!
//! The `[[server]]` keys are not in the table. They must be the same on all machines, so
//! environment variables and flags can't set them.

use crate::suggest::nearest;

/// A key in `mcomp.cfg`, with its default.
pub(crate) struct ConfigKey {
    /// The full name, in the form `section.name`.
    pub(crate) dotted: &'static str,
    pub(crate) default: Fallback,
}

/// What happens if a key isn't set.
pub(crate) enum Fallback {
    /// Omitting the key is an error.
    Required,
    /// The key is optional and has no default.
    Absent,
    /// The key defaults to this text, which is validated like any other value.
    Text(&'static str),
}

use Fallback::{Absent, Required, Text};

/// All keys, in the order that `mcomp config show` prints them.
pub(crate) const KEYS: [ConfigKey; 46] = [
    key("cluster.name", Required),
    key("cluster.k", Required),
    key("cluster.n", Required),
    key("cluster.replicas", Text("1")),
    key("snapshot.master", Text("0")),
    key("snapshot.every", Text("off")),
    key("snapshot.dir", Text("snapshots")),
    key("snapshot.keep", Text("10")),
    key("snapshot.full_every", Text("24")),
    key("snapshot.level", Text("1")),
    key("snapshot.hold_max", Text("100ms")),
    key("snapshot.time_limit", Text("10min")),
    key("snapshot.backup", Absent),
    key("snapshot.s3_endpoint", Absent),
    key("snapshot.s3_region", Absent),
    key("snapshot.restore_on_loss", Text("false")),
    key("snapshot.key_file", Absent),
    key("metadata.dir", Text("metadata")),
    key("metadata.placement", Text("pack")),
    key("limits.max_connections", Text("auto")),
    key("limits.max_connections_per_address", Text("off")),
    key("limits.handshake_timeout", Text("5s")),
    key("limits.frame_timeout", Text("10s")),
    key("limits.write_timeout", Text("10s")),
    key("limits.retry_window", Text("60s")),
    key("limits.buffer_budget", Text("256MiB")),
    key("client.timeout", Text("30s")),
    key("client.connect_timeout", Text("2s")),
    key("client.max_connections", Text("64")),
    key("client.unix", Text("true")),
    key("client.segment", Text("true")),
    key("client.checksum", Text("auto")),
    key("mapping.lease", Text("5s")),
    key("mapping.give_up", Text("10min")),
    key("mapping.on_loss", Text("error")),
    key("mapping.wait_max", Text("off")),
    key("mapping.cache", Text("auto")),
    key("mapping.users", Text("")),
    key("spin.server", Text("off")),
    key("spin.client", Text("off")),
    key(SECRET_FILE_KEY, Absent),
    key("security.encrypt", Text("true")),
    key("security.server_user", Absent),
    key("trace.log_level", Text("warn")),
    key("trace.op_log", Absent),
    key("trace.slow_request", Text("off")),
];

/// The key with which `mcomp scratch` marks a cluster that takes its memory on demand. It isn't a
/// setting, so we never list or suggest it, and it has no environment variable.
pub(crate) const ON_DEMAND: ConfigKey = key("cluster.on_demand", Absent);

const fn key(dotted: &'static str, default: Fallback) -> ConfigKey {
    ConfigKey { dotted, default }
}

impl ConfigKey {
    pub(crate) fn section(&self) -> &'static str {
        self.split().0
    }

    pub(crate) fn name(&self) -> &'static str {
        self.split().1
    }

    /// Returns the environment variable that overrides this key, such as `MCOMP_SNAPSHOT_EVERY`.
    pub(crate) fn variable(&self) -> String {
        format!("MCOMP_{}", self.dotted.replace('.', "_").to_uppercase())
    }

    fn split(&self) -> (&'static str, &'static str) {
        self.dotted
            .split_once('.')
            .expect("the dotted key of the table has a section")
    }
}

/// The key that names the secret file. A bundle embeds that file in the configuration itself.
pub const SECRET_FILE_KEY: &str = "security.secret_file";

/// The keys that a `[[server]]` entry accepts.
pub(crate) const SERVER_KEYS: [&str; 5] = ["address", "snapshot", "http", "snapshot_http", "zone"];

/// Returns the names of all sections except `[[server]]`, in table order.
pub(crate) fn sections() -> Vec<&'static str> {
    let mut sections: Vec<&str> = KEYS.iter().map(ConfigKey::section).collect();
    sections.dedup();
    sections
}

pub(crate) fn find(section: &str, name: &str) -> Option<&'static ConfigKey> {
    let is_it = |key: &&ConfigKey| key.section() == section && key.name() == name;
    KEYS.iter().chain([&ON_DEMAND]).find(is_it)
}

/// Returns the error message for an unknown key. It suggests a similarly spelled key in this
/// section, or another section that has the key.
pub(crate) fn unknown_key(section: &str, name: &str) -> String {
    let siblings = || KEYS.iter().filter(|key| key.section() == section);
    let elsewhere = || KEYS.iter().find(|key| key.name() == name);
    if let Some(sibling) = nearest(name, siblings().map(ConfigKey::name)) {
        format!("unknown key; did you mean {sibling:?}?")
    } else if let Some(key) = elsewhere() {
        format!("unknown key; {name:?} belongs in [{}]", key.section())
    } else {
        let names: Vec<&str> = siblings().map(ConfigKey::name).collect();
        format!("unknown key; [{section}] accepts {}", names.join(", "))
    }
}

/// Returns the error message for an unknown section, with a suggestion if possible.
pub(crate) fn unknown_section(name: &str) -> String {
    let known = sections();
    if let Some(section) = nearest(name, known.iter().copied()) {
        return format!("unknown section; did you mean [{section}]?");
    }
    if nearest(name, ["server"]).is_some() {
        return "unknown section; did you mean [[server]]?".into();
    }
    if let Some(key) = KEYS.iter().find(|key| key.name() == name) {
        return format!(
            "is outside of any section; it belongs in [{}]",
            key.section()
        );
    }
    format!(
        "unknown section; the sections are [{}] and [[server]]",
        known.join("], [")
    )
}

/// Environment variables that mcomp uses for purposes other than overriding a key.
const OTHER_VARIABLES: [&str; 7] = [
    "MCOMP_CONFIG",
    "MCOMP_FENCE",
    "MCOMP_LOG",
    "MCOMP_PAGER",
    "MCOMP_PRELOAD",
    "MCOMP_PROGRAM",
    "MCOMP_SEEDS",
];
/// Prefixes of the environment variables that `mcomp run` and the tests use internally.
const INTERNAL_PREFIXES: [&str; 4] = [
    "MCOMP_RUN_",
    "MCOMP_TEST_",
    "MCOMP_MUTANT",
    "MCOMP_STRETCH_",
];

/// Why an environment variable that looks like one of ours sets no key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VariableError {
    /// The name doesn't start with a known section, but is similar to the variable given here.
    #[error("sets nothing; did you mean {0}?")]
    Misspelled(String),
    /// The name starts with a known section, and is similar to the variable given here.
    #[error("sets no key; did you mean {0}?")]
    MisspelledKey(String),
    #[error("sets no key; [[server]] can be set only in the file: unset it")]
    ServerKey,
    #[error("sets no key: unset it, or see `mcomp config show` for the keys")]
    UnknownKey,
}

/// Returns the key that an environment variable overrides, or an error if the name looks like a
/// misspelling of one of our variables.
///
/// Returns `None` for all other variables, since they might belong to other programs.
pub(crate) fn of_variable(name: &str) -> Option<Result<&'static ConfigKey, VariableError>> {
    let rest = name.strip_prefix("MCOMP_")?;
    if OTHER_VARIABLES.contains(&name)
        || INTERNAL_PREFIXES
            .iter()
            .any(|beginning| name.starts_with(beginning))
    {
        return None;
    }
    if let Some(key) = KEYS.iter().find(|key| key.variable() == name) {
        return Some(Ok(key));
    }
    let in_section = |section: &&str| {
        let after = rest.strip_prefix(section.to_uppercase().as_str());
        after.is_some_and(|after| after.starts_with('_'))
    };
    // A bare key or section name, such as `MCOMP_DIR`, probably belongs to another program.
    let is_word = |word: &str| word.eq_ignore_ascii_case(rest);
    let mut sections = sections();
    sections.push("server");
    if KEYS.iter().any(|key| is_word(key.name())) || sections.iter().any(|word| is_word(word)) {
        return None;
    }
    if sections.iter().any(in_section) {
        return Some(Err(unknown_variable(name, rest)));
    }
    let meant = misspelled(rest)?;
    Some(Err(VariableError::Misspelled(meant)))
}

/// Returns the known variable whose name is most similar to `MCOMP_` followed by `rest`, if any is
/// close.
fn misspelled(rest: &str) -> Option<String> {
    let variables: Vec<String> = KEYS
        .iter()
        .map(ConfigKey::variable)
        .chain(OTHER_VARIABLES.map(String::from))
        .collect();
    let rests = variables
        .iter()
        .filter_map(|variable| variable.strip_prefix("MCOMP_"));
    nearest(rest, rests).map(|rest| format!("MCOMP_{rest}"))
}

fn unknown_variable(name: &str, rest: &str) -> VariableError {
    let variables: Vec<String> = KEYS.iter().map(ConfigKey::variable).collect();
    let key_name = rest
        .split_once('_')
        .map_or("", |(_, name)| name)
        .to_lowercase();
    let same_name = KEYS
        .iter()
        .find(|key| key.name() == key_name)
        .map(ConfigKey::variable);
    let meant = nearest(name, variables.iter().map(String::as_str)).map(String::from);
    match same_name.or(meant) {
        Some(meant) => VariableError::MisspelledKey(meant),
        None if rest.starts_with("SERVER_") => VariableError::ServerKey,
        None => VariableError::UnknownKey,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_found_by_its_name_and_by_its_variable() {
        for key in &KEYS {
            assert_eq!(find(key.section(), key.name()).unwrap().dotted, key.dotted);
            let by_variable = of_variable(&key.variable()).unwrap().unwrap();
            assert_eq!(by_variable.dotted, key.dotted);
        }
    }

    #[test]
    fn foreign_variables_are_left_alone() {
        for name in [
            "PATH",
            "MCOMP_CONFIG",
            "MCOMP_LOG",
            "MCOMP_MUTANT",
            "MCOMP_STRETCH_SWITCH_US",
            "MCOMP_TEST_SEED",
            "MCOMP_HOME",
            "MCOMP_TIMEOUT",
            "MCOMP_SERVER",
            "MCOMP_CLUSTER",
            "MCOMP_",
        ] {
            assert!(of_variable(name).is_none(), "{name}");
        }
    }

    #[test]
    fn wrong_names_are_explained() {
        for (section, name, part) in [
            ("snapshot", "evry", "did you mean \"every\"?"),
            ("cluster", "every", "belongs in [snapshot]"),
            (
                "cluster",
                "password",
                "[cluster] accepts name, k, n, replicas",
            ),
        ] {
            let message = unknown_key(section, name);
            assert!(message.contains(part), "{message}");
        }
        for (name, part) in [
            ("snapshots", "did you mean [snapshot]?"),
            ("servers", "did you mean [[server]]?"),
            ("every", "belongs in [snapshot]"),
            ("colour", "the sections are [cluster], [snapshot]"),
        ] {
            let message = unknown_section(name);
            assert!(message.contains(part), "{message}");
        }
        for (name, part) in [
            ("MCOMP_SNAPSHOT_EVRY", "did you mean MCOMP_SNAPSHOT_EVERY?"),
            (
                "MCOMP_SERVER_FRAME_TIMEOUT",
                "did you mean MCOMP_LIMITS_FRAME_TIMEOUT?",
            ),
            ("MCOMP_SERVER_0_ADDRESS", "can be set only in the file"),
            ("MCOMP_CLIENT_PASSWORD", "sets no key"),
            ("MCOMP_CONFG", "did you mean MCOMP_CONFIG?"),
            ("MCOMP_CLIENTTIMEOUT", "did you mean MCOMP_CLIENT_TIMEOUT?"),
        ] {
            let message = of_variable(name).unwrap().err().unwrap().to_string();
            assert!(message.contains(part), "{message}");
        }
    }
}
