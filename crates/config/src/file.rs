//! Parses the TOML file into raw values, and remembers each value's line number. It reports unknown
//! keys and sections, but doesn't validate the values.
//!
//! We walk the TOML document by hand because a derived deserializer would stop at the first unknown
//! key, and we want to report all of them at once.

use toml::Spanned;
use toml::de::{DeInteger, DeTable, DeValue};

use crate::error::{ConfigProblem, SourceLocation};
use crate::keys::{self, SERVER_KEYS};
use crate::origin::Origin;
use crate::raw::{RawConfig, RawEntry, RawServer};
use crate::scalar::Scalar;
use crate::suggest::nearest;

/// Maximum number of characters of the offending line that we quote in a syntax error.
const SHOWN_LEN_MAX: usize = 60;

impl RawConfig {
    /// Parses `text` and applies its values on top of the defaults. Fails only if it isn't valid
    /// TOML.
    pub(crate) fn apply_file(&mut self, text: &str) -> Result<(), ConfigProblem> {
        let lines = LineIndex::new(text);
        let table = DeTable::parse(text).map_err(|error| ConfigProblem {
            place: SourceLocation::File {
                path: self.path.clone(),
                line: error.span().map(|span| lines.line(span.start)),
            },
            key: String::new(),
            text: syntax(text, &error),
        })?;
        for (name, value) in table.get_ref() {
            let line = Some(lines.line(name.span().start));
            match (name.get_ref().as_ref(), value.get_ref()) {
                ("server", value) => self.apply_servers(value, line, &lines),
                (section, DeValue::Table(table)) if keys::sections().contains(&section) => {
                    self.apply_section(section, table, &lines);
                }
                (section, _) if keys::sections().contains(&section) => {
                    let text = format!("is a section: write [{section}] and its keys below it");
                    self.reject_in_file(line, section, text);
                }
                (name, _) => self.reject_in_file(line, name, keys::unknown_section(name)),
            }
        }
        Ok(())
    }

    fn apply_section(&mut self, section: &str, table: &DeTable<'_>, lines: &LineIndex) {
        for (name, value) in table {
            match keys::find(section, name.get_ref()) {
                Some(key) => {
                    let entry = RawEntry::from_file(value, lines);
                    self.file_values.insert(key.dotted, entry.value.clone());
                    self.entries.insert(key.dotted, entry);
                }
                None => self.reject_in_file(
                    Some(lines.line(name.span().start)),
                    &format!("{section}.{}", name.get_ref()),
                    keys::unknown_key(section, name.get_ref()),
                ),
            }
        }
    }

    fn apply_servers(&mut self, value: &DeValue<'_>, line: Option<usize>, lines: &LineIndex) {
        let not_a_list = "is a list: write [[server]] once for each server, and settings of all \
                          servers in [limits]";
        let DeValue::Array(servers) = value else {
            return self.reject_in_file(line, "server", not_a_list);
        };
        for (id, server) in servers.iter().enumerate() {
            match server.get_ref() {
                DeValue::Table(table) => self.apply_server(id, server, table, lines),
                _ => self.reject_in_file(line, "server", not_a_list),
            }
        }
    }

    fn apply_server(
        &mut self,
        id: usize,
        server: &Spanned<DeValue<'_>>,
        table: &DeTable<'_>,
        lines: &LineIndex,
    ) {
        let mut raw_server = RawServer {
            line: Some(lines.line(server.span().start)),
            ..RawServer::default()
        };
        for (name, value) in table {
            let entry = RawEntry::from_file(value, lines);
            match name.get_ref().as_ref() {
                "address" => raw_server.address = Some(entry),
                "snapshot" => raw_server.snapshot = Some(entry),
                "http" => raw_server.http = Some(entry),
                "snapshot_http" => raw_server.snapshot_http = Some(entry),
                "zone" => raw_server.zone = Some(entry),
                other => {
                    let line = Some(lines.line(name.span().start));
                    self.reject_in_file(
                        line,
                        &format!("server.{id}.{other}"),
                        unknown_of_server(other),
                    );
                }
            }
        }
        self.servers.push(raw_server);
    }
}

impl RawEntry {
    fn from_file(value: &Spanned<DeValue<'_>>, lines: &LineIndex) -> Self {
        Self {
            value: scalar(value.get_ref()),
            origin: Origin::File,
            line: Some(lines.line(value.span().start)),
        }
    }
}

/// Converts byte offsets to line numbers, using the offset at which each line starts.
struct LineIndex {
    starts: Vec<usize>,
}

impl LineIndex {
    fn new(text: &str) -> Self {
        let after_newlines = text.match_indices('\n').map(|(at, _)| at + 1);
        Self {
            starts: std::iter::once(0).chain(after_newlines).collect(),
        }
    }

    /// Returns the 1-based number of the line that contains the byte at `offset`.
    fn line(&self, offset: usize) -> usize {
        self.starts.partition_point(|start| *start <= offset)
    }
}

fn scalar(value: &DeValue<'_>) -> Scalar {
    match value {
        DeValue::String(text) => Scalar::Text(text.as_ref().into()),
        DeValue::Integer(integer) => Scalar::Integer(saturated(integer)),
        DeValue::Boolean(yes) => Scalar::Boolean(*yes),
        other => Scalar::Other(other.type_str()),
    }
}

/// Converts a TOML integer, saturating on overflow. The TOML parser has already checked the syntax,
/// so overflow is the only possible error.
fn saturated(integer: &DeInteger<'_>) -> i128 {
    let max = if integer.as_str().starts_with('-') {
        i128::MIN
    } else {
        i128::MAX
    };
    i128::from_str_radix(integer.as_str(), integer.radix()).unwrap_or(max)
}

/// Formats a TOML syntax error and quotes the offending line. Adds a hint if that line is
/// `[server]`, which TOML doesn't allow together with `[[server]]`.
fn syntax(text: &str, error: &toml::de::Error) -> String {
    let message = error.message().lines().next().unwrap_or_default();
    let before = error.span().and_then(|span| text.get(..span.start));
    let line_start = before.map_or(0, |before| before.rfind('\n').map_or(0, |at| at + 1));
    let line = text[line_start..].lines().next().unwrap_or_default();
    let shown: String = line.trim().chars().take(SHOWN_LEN_MAX).collect();
    let hint = if shown.starts_with("[server]") {
        "; settings of all servers belong in [limits]"
    } else {
        ""
    };
    format!("is not TOML: {message} in {shown:?}{hint}")
}

fn unknown_of_server(name: &str) -> String {
    match nearest(name, SERVER_KEYS) {
        Some(known) => format!("unknown key; did you mean {known:?}?"),
        None => format!("unknown key; [[server]] accepts {}", SERVER_KEYS.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::search::Overrides;
    use std::path::Path;

    fn raw(text: &str) -> RawConfig {
        RawConfig::new(text, Path::new("mcomp.cfg"), &Overrides::default()).unwrap()
    }

    fn problems(text: &str) -> Vec<String> {
        let raw = raw(text);
        raw.problems.iter().map(ConfigProblem::to_string).collect()
    }

    #[test]
    fn values_keep_type_line_and_origin() {
        let text =
            "[cluster]\nname = \"demo\"\nk = 0x1_000\n\n[client]\nunix = false\ntimeout = 2.5";
        let raw = raw(text);
        for (dotted, value, line) in [
            ("cluster.name", Scalar::Text("demo".into()), 2),
            ("cluster.k", Scalar::Integer(4096), 3),
            ("client.unix", Scalar::Boolean(false), 6),
            ("client.timeout", Scalar::Other("float"), 7),
        ] {
            let entry = &raw.entries[dotted];
            assert_eq!((&entry.value, entry.line), (&value, Some(line)), "{dotted}");
            assert_eq!(entry.origin, Origin::File);
        }
        assert_eq!(raw.entries["snapshot.keep"].origin, Origin::Default);
        assert!(raw.problems.is_empty());
    }

    #[test]
    fn integers_keep_their_sign_and_saturate() {
        for (text, number) in [
            ("-5", -5),
            ("+5", 5),
            ("0o17", 15),
            ("0b11", 3),
            ("99999999999999999999999999999999999999999", i128::MAX),
            ("-99999999999999999999999999999999999999999", i128::MIN),
        ] {
            let raw = raw(&format!("[cluster]\nk = {text}"));
            assert_eq!(raw.entries["cluster.k"].value, Scalar::Integer(number));
        }
    }

    #[test]
    fn every_unknown_name_is_reported() {
        let text =
            "colour = 1\n[cluster]\nnmae = \"demo\"\n[[server]]\nadress = \"a:1\"\n[snapshots]\n";
        assert_eq!(
            problems(text),
            [
                "mcomp.cfg:3: cluster.nmae: unknown key; did you mean \"name\"?",
                "mcomp.cfg:1: colour: unknown section; the sections are [cluster], [snapshot], \
                 [metadata], [limits], [client], [mapping], [spin], [security], [trace] and \
                 [[server]]",
                "mcomp.cfg:5: server.0.adress: unknown key; did you mean \"address\"?",
                "mcomp.cfg:6: snapshots: unknown section; did you mean [snapshot]?",
            ]
        );
    }

    #[test]
    fn sections_and_lists_must_have_their_shape() {
        assert!(problems("cluster = 5")[0].contains("write [cluster] and its keys"));
        for text in [
            "[server]\nmax_connections = 5",
            "server = 5",
            "server = [5]",
        ] {
            assert!(
                problems(text)[0].contains("write [[server]] once for each"),
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_toml_is_reported_with_its_line() {
        for (text, start, part) in [
            (
                "[cluster]
name = demo
",
                "mcomp.cfg:2: is not TOML: ",
                "in \"name = demo\"",
            ),
            (
                "[client]
unix = true
unix = true",
                "mcomp.cfg:3: ",
                "duplicate key in \"unix",
            ),
            (
                "[[server]]
[server]
",
                "mcomp.cfg:2: ",
                "settings of all servers belong in [limits]",
            ),
        ] {
            let problem = RawConfig::new(text, Path::new("mcomp.cfg"), &Overrides::default());
            let message = problem.err().unwrap().to_string();
            assert!(
                message.starts_with(start) && message.contains(part),
                "{message}"
            );
        }
    }

    #[test]
    fn control_characters_in_keys_are_escaped() {
        let message = &problems("\"\\u001b[2J\\n\" = 1")[0];
        assert!(message.contains("\\u{1b}[2J\\n"), "{message}");
        assert!(!message.contains('\u{1b}'), "{message}");
    }
}
