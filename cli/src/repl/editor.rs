//! The REPL's line editor and its history, built on rustyline.
//!
//! - Ctrl-C clears the line, and Ctrl-Y brings it back. Ctrl-D on an empty line quits.
//! - If several lines are pasted at once, they run one after another.
//! - Each line is appended to the history file before it runs, unless it starts with a space.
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

/// What the user entered at the prompt.
pub(super) enum EditorInput {
    Line(String),
    /// The user pressed Ctrl-D on an empty line.
    End,
}

/// The line editor, together with its history.
pub(super) struct Editor {
    editor: rustyline::Editor<Assistant, FileHistory>,
    /// The path of the history file, or `None` if we cannot use the file.
    history: Option<PathBuf>,
    /// The remaining lines of a multi-line paste. rustyline returns a bracketed paste as a single
    /// string, so we split it and hand out one line at a time.
    pasted: VecDeque<String>,
}

impl Editor {
    /// Creates an editor that completes allocation names from `cluster`.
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
        // If the user types Ctrl-D while a command is running, the terminal delivers it later as a
        // zero byte, which is Ctrl-@. Treat that as end of input too.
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

    /// Discards any input that was typed ahead or pasted along with an earlier line. rustyline's
    /// key buffer cannot be cleared, so we replace the editor and carry over its history.
    pub(super) fn discard_pending_input(&mut self, cluster: &Cluster) -> Result<(), CliError> {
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
        // Ignore errors, because the REPL works fine without a history.
        let is_new = self.editor.history_mut().add(line).unwrap_or(false);
        if is_new && let Some(path) = &self.history {
            let _ = self.editor.append_history(path);
        }
    }
}

/// Returns whether we can use the history file, given the result of loading it. A missing file is
/// fine, because it will be created.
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

/// Prints a pasted line after the prompt, as if the user had just typed it.
fn echo(line: String) -> EditorInput {
    // If stdout is closed, the command on this line will notice when it prints its own output.
    let _ = output::line(format_args!("{PROMPT}{line}"));
    EditorInput::Line(line)
}

/// The key handler for Ctrl-C, which clears the line.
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
