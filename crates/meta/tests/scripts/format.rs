//! Tests as text files: commands, and under each command the trace that it must leave.
//!
//! ```text
//! # A lock is granted to one session at a time.
//! a lock door
//!   a: locked, fence 3
//! ```
//!
//! - A line that starts in the first column is a command. The indented lines below it are its
//!   trace.
//! - Lines that start with `#` are comments. Empty lines separate steps.
//! - `mutant NAME` runs the script a second time with that rule broken. A reply must then differ;
//!   messages between servers (`0 -> 1`) do not count.
//! - `UPDATE_SCRIPTS=1 cargo test -p CRATE --all-features` writes the traces anew. Read the diff
//!   before you commit it.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

/// Executes one command and returns its trace.
pub(crate) type Run = Box<dyn FnMut(&str) -> Vec<String>>;

/// Checks all scripts in `folder`. `start` begins a run, with a broken rule if one is named.
pub(crate) fn check(folder: &str, start: impl Fn(Option<&str>) -> Run) {
    let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{folder}: {error}"));
    let mut paths: Vec<_> = entries
        .map(|entry| entry.expect("a folder that can be read").path())
        .collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    assert!(!paths.is_empty(), "{folder} has no scripts");
    paths.sort();
    let different: Vec<String> = paths
        .iter()
        .filter_map(|path| check_script(path, &start))
        .collect();
    assert!(
        different.is_empty(),
        "{}\n\nUPDATE_SCRIPTS=1 accepts the new traces, if they are right",
        different.join("\n")
    );
}

/// The first difference between the traces in a script and those of a run.
fn check_script(path: &Path, start: impl Fn(Option<&str>) -> Run) -> Option<String> {
    let script = fs::read_to_string(path).expect("a script");
    println!("{}", path.display());
    let traced = trace(&script, start(None));
    for name in script
        .lines()
        .filter_map(|line| line.strip_prefix("mutant "))
    {
        let run = start(Some(name));
        let wrong = catch_unwind(AssertUnwindSafe(|| trace(&script, run)));
        let is_same = wrong.is_ok_and(|wrong| replies(&wrong) == replies(&traced));
        assert!(
            !is_same,
            "{}: the script does not detect the mutant {name}",
            path.display()
        );
    }
    if traced == script {
        return None;
    }
    if std::env::var_os("UPDATE_SCRIPTS").is_some() {
        fs::write(path, traced).expect("a script that can be written");
        return None;
    }
    let same = script
        .lines()
        .zip(traced.lines())
        .take_while(|(old, new)| old == new)
        .count();
    let line = |text: &str| text.lines().nth(same).unwrap_or("the end").to_owned();
    let place = format!("{}:{}", path.display(), same + 1);
    Some(format!(
        "{place}:\n  expected: {}\n  but got:  {}",
        line(&script).trim(),
        line(&traced).trim()
    ))
}

/// The script with the traces of a run.
fn trace(script: &str, mut run: Run) -> String {
    let mut traced = String::new();
    for line in script.lines().filter(|line| !line.starts_with(' ')) {
        traced += &format!("{line}\n");
        if !line.is_empty() && !line.starts_with('#') && !line.starts_with("mutant ") {
            println!("{line}");
            for event in run(line) {
                traced += &format!("  {event}\n");
            }
        }
    }
    traced
}

fn replies(traced: &str) -> Vec<&str> {
    traced
        .lines()
        .filter(|line| line.starts_with(' ') && !line.contains(" -> "))
        .collect()
}

/// The words of a command: positions, `KEY=VALUE` options, and flags.
pub(crate) struct Words<'a>(pub(crate) Vec<&'a str>);

impl<'a> Words<'a> {
    pub(crate) fn of(command: &'a str) -> Words<'a> {
        Words(command.split_whitespace().collect())
    }

    /// The word at a position.
    pub(crate) fn at(&self, position: usize) -> &'a str {
        self.0
            .get(position)
            .unwrap_or_else(|| panic!("{:?} lacks word {position}", self.0))
    }

    /// The value of an option.
    pub(crate) fn option(&self, key: &str) -> Option<&'a str> {
        self.0
            .iter()
            .find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
    }

    /// Whether the command has a flag.
    pub(crate) fn has(&self, flag: &str) -> bool {
        self.0.contains(&flag)
    }
}
