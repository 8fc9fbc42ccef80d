//! Writes mcomp.cfg files, for the commands that generate a configuration for another machine.
//!
//! A draft contains the values as they were written in a file, without overrides from environment
//! variables or flags. The file's comments are not preserved. A draft isn't validated; pass its
//! text to [`Config::parse`] for that.

use std::collections::BTreeMap;
use std::fmt::{self, Write};

use crate::config::{Config, ServerEntry};
use crate::keys::{self, KEYS, ON_DEMAND};
use crate::scalar::Scalar;

const N: &str = "cluster.n";

/// The editable contents of an mcomp.cfg. `Display` formats them as TOML.
#[derive(Clone, Debug, Default)]
pub struct Draft {
    /// The servers, indexed by ID. `cluster.n` is derived from the length of this list.
    pub servers: Vec<ServerEntry>,
    values: BTreeMap<&'static str, Scalar>,
}

impl Config {
    /// Returns an editable draft with the values from the file and this configuration's current
    /// server list.
    pub fn draft(&self) -> Draft {
        Draft {
            servers: self.servers.clone(),
            values: self.file_values.clone(),
        }
    }
}

impl Draft {
    /// Returns the value of a key such as `snapshot.dir`, if it is set to a string.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.values.get(key)?.text().ok()
    }

    /// Sets a key to a string.
    pub fn set_text(&mut self, key: &'static str, text: impl Into<String>) {
        self.set(key, Scalar::Text(text.into()));
    }

    /// Sets a key to a number.
    pub fn set_number(&mut self, key: &'static str, number: u32) {
        self.set(key, Scalar::Integer(number.into()));
    }

    /// Sets a key to `true` or `false`.
    pub fn set_bool(&mut self, key: &'static str, value: bool) {
        self.set(key, Scalar::Boolean(value));
    }

    fn set(&mut self, dotted: &'static str, value: Scalar) {
        assert!(
            KEYS.iter().any(|key| key.dotted == dotted),
            "{dotted} is not a key"
        );
        self.values.insert(dotted, value);
    }

    fn write_section(&self, f: &mut fmt::Formatter<'_>, section: &str) -> fmt::Result {
        let mut lines = String::new();
        let keys = KEYS.iter().chain([&ON_DEMAND]);
        for key in keys.filter(|key| key.section() == section) {
            let value = match self.values.get(key.dotted) {
                _ if key.dotted == N => self.servers.len().to_string(),
                Some(Scalar::Text(text)) => quoted(text),
                Some(other) => other.to_string(),
                None => continue,
            };
            writeln!(lines, "{} = {value}", key.name())?;
        }
        if lines.is_empty() {
            Ok(())
        } else {
            write!(f, "\n[{section}]\n{lines}")
        }
    }
}

impl fmt::Display for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# Configuration of an mcomp cluster. `mcomp config show` lists all keys."
        )?;
        for section in keys::sections() {
            self.write_section(f, section)?;
        }
        for server in &self.servers {
            write_server(f, server)?;
        }
        Ok(())
    }
}

fn write_server(f: &mut fmt::Formatter<'_>, server: &ServerEntry) -> fmt::Result {
    let ServerEntry {
        address,
        snapshot,
        http,
        snapshot_http,
        zone,
    } = server;
    writeln!(f, "\n[[server]]\naddress = {}", quoted(address.as_str()))?;
    for (key, endpoint) in [
        ("snapshot", snapshot),
        ("http", http),
        ("snapshot_http", snapshot_http),
    ] {
        if let Some(endpoint) = endpoint {
            writeln!(f, "{key} = {}", quoted(endpoint.as_str()))?;
        }
    }
    if *zone == address.default_zone() {
        Ok(())
    } else {
        writeln!(f, "zone = {}", quoted(zone))
    }
}

/// Quotes and escapes `text` as a TOML basic string.
fn quoted(text: &str) -> String {
    let escaped = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_control() => format!("\\u{:04X}", u32::from(c)),
        _ => c.to_string(),
    };
    format!("\"{}\"", text.chars().map(escaped).collect::<String>())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::search::Overrides;

    const SAMPLE: &str = include_str!("../../../docs/reference/all-keys.cfg");

    fn parse(text: &str, overrides: &Overrides) -> Config {
        Config::parse(text, Path::new("/a/mcomp.cfg"), overrides).unwrap()
    }

    #[test]
    fn a_draft_has_the_values_of_the_file_and_no_others() {
        let flags = Overrides {
            flags: vec![("snapshot.keep".into(), "3".into())],
            ..Overrides::default()
        };
        let written = parse(SAMPLE, &flags).draft().to_string();
        assert_eq!(
            parse(&written, &Overrides::default()).shown(),
            parse(SAMPLE, &Overrides::default()).shown()
        );
    }

    #[test]
    fn no_value_can_add_a_key() {
        let mut draft = parse(SAMPLE, &Overrides::default()).draft();
        let odd = "/x\"\n[trace]\\\u{7f}\u{e9}";
        draft.set_text("snapshot.dir", odd);
        draft.servers.truncate(2);
        draft.servers[1].zone = "rack 1".to_owned();
        let config = parse(&draft.to_string(), &Overrides::default());
        assert_eq!(
            (config.snapshot().dir.as_path(), config.servers()),
            (Path::new(odd), &draft.servers[..])
        );
    }
}
