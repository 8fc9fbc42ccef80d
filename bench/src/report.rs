//! Report of a run: tables on stdout, a Markdown file and a JSON file.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::Context;
use serde::Serialize;

use crate::case::Group;
use crate::machine::Machine;
use crate::result::CaseResult;
use crate::table;

/// Head of the Markdown file. Its links are those of bench/measurements.md.
const HEAD: &str = "\
# Measurements

Raw tables of one run. `scripts/bench/peers --markdown bench/measurements.md` replaces this file; \
                    do not edit it.
[Performance](../docs/explanation/performance.md) has the summary, \
                    [the notes](../docs/internals/performance-notes.md) explain the \
                    cases.
";

/// Results of a run.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) machine: Machine,
    pub(crate) rounds: usize,
    pub(crate) window_ms: u64,
    pub(crate) notes: Vec<String>,
    pub(crate) failures: Vec<String>,
    pub(crate) results: Vec<CaseResult>,
}

impl Report {
    /// Takes the results of a finished run.
    pub(crate) fn new(machine: Machine, bench: crate::bench::Bench) -> Report {
        let settings = &bench.settings;
        Report {
            machine,
            rounds: settings.rounds,
            window_ms: settings.window.as_millis() as u64,
            notes: bench.notes,
            failures: bench.failures,
            results: bench.results,
        }
    }

    /// Formats the report for a terminal.
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        for (group, results) in self.groups() {
            let _ = write!(
                text,
                "\n{}\n{}\n",
                group.title(),
                table::text(&table::long(&results))
            );
        }
        text.extend(self.notes.iter().map(|note| format!("note: {note}\n")));
        text
    }

    fn markdown(&self) -> String {
        let Machine {
            processor,
            cores,
            kernel,
            memory_bytes,
            date,
            commit,
            load,
            command,
            versions,
        } = &self.machine;
        let mut text = format!("{HEAD}\n| | |\n|---|---|\n");
        for (name, value) in [
            ("date", date.clone()),
            ("commit", commit.clone()),
            (
                "machine",
                format!(
                    "{processor}, {cores} cores, {} GiB, {kernel}",
                    memory_bytes >> 30
                ),
            ),
            ("load average at the start", load.clone()),
            ("command", format!("`{command}`")),
            (
                "rounds",
                format!(
                    "{} of {} ms for each system in each case",
                    self.rounds, self.window_ms
                ),
            ),
            ("systems", versions.join("; ")),
        ] {
            let _ = writeln!(text, "| {name} | {value} |");
        }
        text.extend(self.notes.iter().map(|note| format!("\nNote: {note}.\n")));
        text.extend(
            self.failures
                .iter()
                .map(|failure| format!("\nFailed: {failure}.\n")),
        );
        for (group, results) in self.groups() {
            let (wide, long) = (
                table::markdown(&table::wide(&results)),
                table::markdown(&table::long(&results)),
            );
            let _ = write!(text, "\n## {}\n\n{wide}", group.title());
            let _ = write!(
                text,
                "\n<details><summary>Spread, tails, server CPU</summary>\n\n{long}\n</details>\n"
            );
        }
        text
    }

    fn groups(&self) -> impl Iterator<Item = (Group, Vec<&CaseResult>)> {
        Group::ALL.into_iter().filter_map(|group| {
            let results: Vec<&CaseResult> = self
                .results
                .iter()
                .filter(|result| result.group == group)
                .collect();
            (!results.is_empty()).then_some((group, results))
        })
    }

    /// Writes the tables as Markdown.
    pub(crate) fn write_markdown(&self, path: &Path) -> anyhow::Result<()> {
        fs::write(path, self.markdown()).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Writes the report as JSON.
    pub(crate) fn write_json(&self, path: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(self).context("the report does not become JSON")?;
        fs::write(path, text + "\n").with_context(|| format!("cannot write {}", path.display()))
    }
}
