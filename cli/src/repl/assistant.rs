//! Tab completion, inline hints and colours for the REPL's line editor.
//!
//! TAB completes commands, subcommands, flags, allocation names, server IDs and file names. It is
//! the only key that can send a request to the servers, so ordinary typing never waits for the
//! network.
//!
//! An inline hint shows either the arguments of the command being typed, or the rest of a matching
//! history line, which the right arrow key accepts. `$NO_COLOR` disables colours, and also history
//! hints, because without colour they would look like typed text.

use std::borrow::Cow;

use clap::{Arg, CommandFactory};
use mcomp_client::Cluster;
use mcomp_wire::{meta, printable};
use rustyline::Context;
use rustyline::completion::{Completer, FilenameCompleter, Pair};
use rustyline::highlight::{CmdKind, Highlighter};
use rustyline::hint::{Hint, Hinter, HistoryHinter};
use rustyline::validate::Validator;

use crate::flags::Cli;

/// The REPL's short commands, each with the argument summary to show as a hint.
const SHORT: [(&str, &str); 9] = [
    ("h", "[COMMAND]"),
    ("t", ""),
    ("m", "SIZE [--name NAME] [--lease DURATION]"),
    ("f", "ADDR"),
    ("w", "ADDR SIZE DATA, or ADDR FILE [SIZE]"),
    ("r", "ADDR SIZE, or ADDR FILE [SIZE]"),
    ("d", "ADDR, or net"),
    ("revive", "ID"),
    ("exit", ""),
];

pub(super) struct Assistant {
    cluster: Cluster,
    /// The clap definition of `mcomp`, in which we look up subcommands and flags.
    parser: clap::Command,
    history: HistoryHinter,
    is_coloured: bool,
}

impl Assistant {
    pub(super) fn new(cluster: &Cluster) -> Assistant {
        let mut parser = Cli::command();
        parser.build();
        let is_coloured = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Assistant {
            cluster: cluster.clone(),
            parser,
            history: HistoryHinter::new(),
            is_coloured,
        }
    }

    /// Lists the words that could follow the words in `before`. `begun` is the partly typed word.
    /// We only use it to tell whether a flag is wanted, so the caller must still filter by prefix.
    fn candidates(&self, before: &[&str], begun: &str) -> Vec<String> {
        let Some(first) = before.first() else {
            return self.commands();
        };
        let (command, depth) = self.command_of(before);
        if begun.starts_with('-') {
            let flags = command
                .into_iter()
                .flat_map(clap::Command::get_arguments)
                .filter(|flag| !flag.is_hide_set());
            return flags
                .filter_map(Arg::get_long)
                .map(|long| format!("--{long}"))
                .collect();
        }
        if let Some(command) = command
            && command.has_subcommands()
            && depth == before.len()
        {
            return command
                .get_subcommands()
                .map(|sub| sub.get_name().to_owned())
                .collect();
        }
        match *first {
            "kill" | "freeze" | "thaw" | "start" | "revive" => (0..self.cluster.space().n())
                .map(|id| id.to_string())
                .collect(),
            "d" => [vec!["net".to_owned()], self.names()].concat(),
            "f" | "w" | "r" if before.len() == 1 => self.names(),
            _ if command.is_some_and(has_address) => self.names(),
            _ => Vec::new(),
        }
    }

    fn commands(&self) -> Vec<String> {
        let long = self
            .parser
            .get_subcommands()
            .map(|command| command.get_name().to_owned());
        let long = long.filter(|name| super::help::is_allowed(name));
        SHORT
            .iter()
            .map(|(name, _)| (*name).to_owned())
            .chain(long)
            .collect()
    }

    /// Finds the most deeply nested subcommand that the leading `words` name, and returns it along
    /// with the number of words used.
    fn command_of(&self, words: &[&str]) -> (Option<&clap::Command>, usize) {
        let mut command = &self.parser;
        let mut depth = 0;
        while let Some(next) = words
            .get(depth)
            .and_then(|word| command.find_subcommand(word))
        {
            command = next;
            depth += 1;
        }
        ((depth > 0).then_some(command), depth)
    }

    /// Fetches the allocation names to offer as completions, or nothing if the request fails. We
    /// skip names that need quoting, because any client can choose a name, and inserting such a
    /// name could inject extra arguments into the line.
    fn names(&self) -> Vec<String> {
        let allocations = self.cluster.allocations().unwrap_or_default();
        allocations
            .into_iter()
            .filter_map(|allocation| allocation.name)
            .filter(|name| meta::is_plain_name(name))
            .collect()
    }

    /// Returns the argument summary to show as a hint after the command `name`.
    fn arguments(&self, name: &str) -> Option<String> {
        if let Some((_, arguments)) = SHORT.iter().find(|(short, _)| *short == name) {
            return Some((*arguments).to_owned());
        }
        let command = self.parser.find_subcommand(name)?;
        if command.has_subcommands() {
            return Some("COMMAND".to_owned());
        }
        Some(
            command
                .get_positionals()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" "),
        )
    }
}

/// Returns whether any of the command's positional arguments is a memory address.
fn has_address(command: &clap::Command) -> bool {
    let mut names = command
        .get_positionals()
        .flat_map(|word| word.get_value_names().unwrap_or_default());
    names.any(|name| ["ADDR", "ADDR|NAME", "FROM", "TO"].contains(&name.as_str()))
}

/// Returns whether the word that follows `before` is a file name.
fn is_file_next(before: &[&str]) -> bool {
    match before {
        ["w" | "r" | "compare", _] => true,
        [_, .., last] => ["--file", "-o", "--output", "--config"].contains(last),
        _ => false,
    }
}

impl Completer for Assistant {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        pos: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let typed = &line[..pos];
        let start = typed
            .rfind(char::is_whitespace)
            .map_or(0, |blank| blank + 1);
        let begun = &typed[start..];
        let mut before: Vec<&str> = typed[..start].split_whitespace().collect();
        if before.first() == Some(&"mcomp") {
            before.remove(0);
        }
        if is_file_next(&before) {
            let (start, mut files) = FilenameCompleter::new().complete_path(line, pos)?;
            files.retain(|file| !file.replacement.contains(printable::is_unsafe));
            return Ok((start, files));
        }
        let pair = |word: String| Pair {
            replacement: format!("{word} "),
            display: word,
        };
        let fitting = self
            .candidates(&before, begun)
            .into_iter()
            .filter(|word| word.starts_with(begun));
        Ok((start, fitting.map(pair).collect()))
    }
}

/// An inline hint, and whether the right arrow key inserts it into the line.
pub(super) struct LineHint {
    text: String,
    is_completion: bool,
}

impl Hint for LineHint {
    fn display(&self) -> &str {
        &self.text
    }

    fn completion(&self) -> Option<&str> {
        self.is_completion.then_some(&self.text)
    }
}

impl Hinter for Assistant {
    type Hint = LineHint;

    fn hint(&self, line: &str, pos: usize, ctx: &Context<'_>) -> Option<LineHint> {
        if pos < line.len() {
            return None;
        }
        if let Some(arguments) = self.arguments(line.trim_end())
            && !arguments.is_empty()
            && !line.ends_with("  ")
        {
            let blank = if line.ends_with(' ') { "" } else { " " };
            return Some(LineHint {
                text: format!("{blank}{arguments}"),
                is_completion: false,
            });
        }
        if !self.is_coloured {
            return None;
        }
        let text = self.history.hint(line, pos, ctx)?;
        Some(LineHint {
            text,
            is_completion: true,
        })
    }
}

/// rustyline does not call these methods if `$NO_COLOR` is set, so they needn't check it.
impl Highlighter for Assistant {
    fn highlight_prompt<'b, 's: 'b, 'p: 'b>(&'s self, prompt: &'p str, _: bool) -> Cow<'b, str> {
        Cow::Owned(format!("\x1b[1m{prompt}\x1b[0m"))
    }

    fn highlight_hint<'h>(&self, hint: &'h str) -> Cow<'h, str> {
        Cow::Owned(format!("\x1b[2m{hint}\x1b[0m"))
    }

    fn highlight_char(&self, _: &str, _: usize, _: CmdKind) -> bool {
        false
    }
}

impl Validator for Assistant {}

impl rustyline::Helper for Assistant {}

#[cfg(test)]
mod tests {
    use rustyline::history::MemHistory;

    use super::*;

    fn assistant() -> Assistant {
        let config = "[cluster]\nname = \"repl\"\nk = \"4KiB\"\nn = 3\n".to_owned()
            + &["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]
                .map(|at| format!("[[server]]\naddress = \"{at}\"\n"))
                .concat();
        let config =
            mcomp_config::Config::parse(&config, "mcomp.cfg".as_ref(), &Default::default())
                .unwrap();
        Assistant {
            is_coloured: false,
            ..Assistant::new(&Cluster::for_command(&config).unwrap())
        }
    }

    fn completed(line: &str) -> Vec<String> {
        let history = MemHistory::new();
        let (start, pairs) = assistant()
            .complete(line, line.len(), &Context::new(&history))
            .unwrap();
        pairs
            .into_iter()
            .map(|pair| format!("{}{}", &line[..start], pair.replacement))
            .collect()
    }

    #[test]
    fn commands_flags_and_ids_are_completed() {
        assert_eq!(completed("rea"), ["read ", "realloc "]);
        assert_eq!(completed("mcomp snapsh"), ["mcomp snapshot "]);
        assert_eq!(completed("lease re"), ["lease renew ", "lease release "]);
        assert_eq!(completed("alloc 5 --n"), ["alloc 5 --name "]);
        assert_eq!(completed("start "), ["start 0 ", "start 1 ", "start 2 "]);
        assert_eq!(completed("frobnicate x"), [""; 0]);
        let all = completed("");
        assert!(
            ["w ", "exit ", "status "]
                .iter()
                .all(|word| all.iter().any(|found| found == word)),
            "{all:?}"
        );
        assert!(
            !all.iter().any(|found| found == "server "),
            "excluded commands are not completed: {all:?}"
        );
    }

    #[test]
    fn hint_shows_the_arguments() {
        let history = MemHistory::new();
        let assistant = assistant();
        let hint = |line: &str| {
            Some(
                assistant
                    .hint(line, line.len(), &Context::new(&history))?
                    .text,
            )
        };
        assert_eq!(hint("f").as_deref(), Some(" ADDR"));
        assert_eq!(
            hint("w ").as_deref(),
            Some("ADDR SIZE DATA, or ADDR FILE [SIZE]")
        );
        assert_eq!(hint("realloc").as_deref(), Some(" <ADDR|NAME> <SIZE>"));
        for line in ["", "t", "f 0", "frob"] {
            assert_eq!(hint(line), None, "{line}");
        }
    }
}
