//! The line editor of the REPL, with history.
//!
//! Promises
//! - Ctrl-C clears the line; Ctrl-Y brings it back. On an empty line, Ctrl-D ends the REPL.
//! - Lines that arrive together run one after the other.
//! - A line is saved in the history file before it runs. A line that starts with a space is not
//!   saved.
//! - On a terminal that cannot move the cursor, lines are read without editing.

use std::collections::VecDeque;
use std::path::PathBuf;

use mcomp_client::Cluster;
use rustyline::error::ReadlineError;
use rustyline::history::{FileHistory, History};
use rustyline::{
    Cmd, CompletionType, ConditionalEventHandler, Config, Event, EventContext, EventHandler,
    KeyEvent, Movement, RepeatCount,
};

use super::assistant::Assistant;
use super::history;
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
    /// Further lines of a bracketed paste, which the editor takes for one line.
    pasted: VecDeque<String>,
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
        let mut editor =
            rustyline::Editor::with_history(config, history).map_err(|error| failure(&error))?;
        editor.set_helper(Some(Assistant::new(cluster)));
        editor.bind_sequence(
            KeyEvent::ctrl('C'),
            EventHandler::Conditional(Box::new(Clear)),
        );
        // The terminal turns a Ctrl-D during a command into a zero byte.
        editor.bind_sequence(KeyEvent::ctrl('@'), Cmd::EndOfFile);
        let history = if let Some(path) = history::file()
            && is_usable(editor.load_history(&path))
        {
            Some(path)
        } else {
            None
        };
        Ok(Editor {
            editor,
            history,
            pasted: VecDeque::new(),
        })
    }

    /// Reads the next line.
    pub(super) fn line(&mut self) -> Result<EditorInput, CliError> {
        let input = match self.pasted.pop_front() {
            Some(line) => echo(line),
            None => self.edit()?,
        };
        if let EditorInput::Line(line) = &input {
            self.remember(line);
        }
        Ok(input)
    }

    /// Drops the input that has arrived with an earlier line. Only a new editor has an empty buffer
    /// of keys.
    pub(super) fn drop_waiting(&mut self, cluster: &Cluster) -> Result<(), CliError> {
        let mut old = std::mem::replace(self, Editor::new(cluster)?);
        std::mem::swap(self.editor.history_mut(), old.editor.history_mut());
        Ok(())
    }

    fn edit(&mut self) -> Result<EditorInput, CliError> {
        let text = match self.editor.readline(PROMPT) {
            Ok(text) => text,
            Err(ReadlineError::Interrupted) => String::new(),
            Err(ReadlineError::Eof) => return Ok(EditorInput::End),
            Err(error) => return Err(failure(&error)),
        };
        self.pasted.extend(text.lines().map(str::to_owned));
        Ok(EditorInput::Line(
            self.pasted.pop_front().unwrap_or_default(),
        ))
    }

    fn remember(&mut self, line: &str) {
        // Errors are ignored: the REPL works also without a history.
        let is_new = self.editor.history_mut().add(line).unwrap_or(false);
        if is_new && let Some(path) = &self.history {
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
    CliError::io(
        "read a line from the terminal",
        &std::io::Error::other(error.to_string()),
    )
}

/// Shows a pasted line as if it were typed now.
fn echo(line: String) -> EditorInput {
    // The command of the line reports a closed stdout.
    let _ = output::line(format_args!("{PROMPT}{line}"));
    EditorInput::Line(line)
}

/// Ctrl-C: clears the line.
struct Clear;

impl ConditionalEventHandler for Clear {
    fn handle(
        &self,
        _: &Event,
        _: RepeatCount,
        _: bool,
        context: &EventContext<'_>,
    ) -> Option<Cmd> {
        Some(if context.line().is_empty() {
            Cmd::Repaint
        } else {
            Cmd::Kill(Movement::WholeBuffer)
        })
    }
}
