//! The line editor of the REPL, with history.
//!
//! Promises
//! - Ctrl-C clears the line; Ctrl-Y brings it back. On an empty line, Ctrl-D ends the REPL.
//! - Lines that arrive together run one after the other.
//! - A line is saved in the history file before it runs. A line that starts with a space is not saved.
//! - On a terminal that cannot move the cursor, lines are read without editing.

use std::collections::VecDeque;
use std::path::PathBuf;

use mcomp_client::Cluster;
use rustyline::error::ReadlineError;
use rustyline::history::{FileHistory, History};
use rustyline::{CompletionType, Config, Event, EventHandler};

use super::assistant::Assistant;
use super::history;
use super::type_ahead::{TypeAhead, Typed};
use crate::exit::CliError;
use crate::output;

const PROMPT: &str = "mcomp> ";

/// Result of the editor.
pub(super) enum EditorInput {
    /// A line.
    Line(String),
    /// Ctrl-D on an empty line.
    End,
}

/// The editor and its history.
pub(super) struct Editor {
    editor: rustyline::Editor<Assistant, FileHistory>,
    /// Path of the history file, if it can be used.
    history: Option<PathBuf>,
    type_ahead: TypeAhead,
    /// Input that has arrived with an earlier line.
    waiting: VecDeque<EditorInput>,
    /// Beginning of the line after that input.
    begun: String,
}

impl Editor {
    /// An editor that completes the names of a cluster's allocations.
    pub(super) fn new(cluster: &Cluster) -> Result<Editor, CliError> {
        let config = Config::builder()
            .max_history_size(history::LINES_MAX)
            .and_then(|config| config.history_ignore_dups(true))
            .map_err(|error| failure(&error))?
            .history_ignore_space(true)
            .completion_type(CompletionType::List)
            .completion_show_all_if_ambiguous(true)
            .build();
        let history = FileHistory::with_config(&config);
        let mut editor = rustyline::Editor::with_history(config, history).map_err(|error| failure(&error))?;
        let type_ahead = TypeAhead::default();
        editor.set_helper(Some(Assistant::new(cluster, type_ahead.clone())));
        editor.bind_sequence(Event::Any, EventHandler::Conditional(Box::new(type_ahead.clone())));
        let history = history::file().filter(|path| is_usable(editor.load_history(path)));
        Ok(Editor { editor, history, type_ahead, waiting: VecDeque::new(), begun: String::new() })
    }

    /// Reads the next line.
    pub(super) fn line(&mut self) -> Result<EditorInput, CliError> {
        let input = match self.waiting.pop_front() {
            Some(input) => echo(input),
            None => self.edit()?,
        };
        if let EditorInput::Line(line) = &input {
            self.remember(line);
        }
        Ok(input)
    }

    /// Drops the input that has arrived with an earlier line.
    pub(super) fn drop_waiting(&mut self) {
        self.waiting.clear();
        self.begun.clear();
    }

    fn edit(&mut self) -> Result<EditorInput, CliError> {
        let result = self.editor.readline_with_initial(PROMPT, (&std::mem::take(&mut self.begun), ""));
        let typed = match (self.type_ahead.take(), result) {
            (Some(typed), Err(ReadlineError::Eof)) => typed,
            (_, Ok(line)) => Typed::of(line),
            (_, Err(ReadlineError::Interrupted)) => Typed::of(String::new()),
            (_, Err(ReadlineError::Eof)) => return Ok(EditorInput::End),
            (_, Err(error)) => return Err(failure(&error)),
        };
        // The editor takes a bracketed paste for one line.
        let lines = typed.lines.iter().flat_map(|text| text.trim_end_matches('\n').split('\n'));
        self.waiting.extend(lines.map(|line| EditorInput::Line(line.to_owned())));
        self.waiting.extend(typed.has_end.then_some(EditorInput::End));
        self.begun = typed.begun;
        Ok(self.waiting.pop_front().expect("the input has a line"))
    }

    fn remember(&mut self, line: &str) {
        // Errors are ignored: the REPL works also without a history.
        let is_new = self.editor.history_mut().add(line).unwrap_or(false);
        if let Some(path) = self.history.as_ref().filter(|_| is_new) {
            let _ = self.editor.append_history(path);
        }
    }
}

/// Returns whether the history file was read or can be created.
fn is_usable(loaded: rustyline::Result<()>) -> bool {
    match loaded {
        Ok(()) => true,
        Err(ReadlineError::Io(error)) => error.kind() == std::io::ErrorKind::NotFound,
        Err(_) => false,
    }
}

fn failure(error: &ReadlineError) -> CliError {
    CliError::io("read a line from the terminal", &std::io::Error::other(error.to_string()))
}

/// Shows a line that has waited, as if it were typed now.
fn echo(input: EditorInput) -> EditorInput {
    if let EditorInput::Line(line) = &input {
        // The command of the line reports a closed stdout.
        let _ = output::line(format_args!("{PROMPT}{line}"));
    }
    input
}
