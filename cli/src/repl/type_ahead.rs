//! Keys that arrive together with a line, as after a paste or while a command runs.
//!
//! rustyline reads all waiting keys into a buffer, and drops that buffer when it returns a line. So Enter does not end
//! the editing at once. It makes reads of the terminal return without a wait, and the further keys are recorded here. The
//! editor then meets the end of its input, and restores the mode of the terminal.
//!
//! Leaves out keys that need the editor, such as TAB and the arrows. They and all later keys are dropped, so a line never
//! runs in another form than it was typed.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::termios::{OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};
use rustyline::{
    Cmd, ConditionalEventHandler, Event, EventContext, KeyCode, KeyEvent, Modifiers, Movement, RepeatCount,
};

/// The handler of all keys, which also makes Ctrl-C clear the line. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct TypeAhead(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Whether the last key found the cursor at the end of the line. A terminal without editing reports no keys.
    is_at_end: bool,
    /// Present from Enter until the editor returns.
    typed: Option<Typed>,
}

/// Input of one call of the editor.
#[derive(Default)]
pub(super) struct Typed {
    /// Complete lines, the first of which is on the screen.
    pub(super) lines: Vec<String>,
    /// Beginning of the next line.
    pub(super) begun: String,
    /// Whether Ctrl-D follows the lines.
    pub(super) has_end: bool,
    is_cut_off: bool,
}

impl TypeAhead {
    /// Begins to record the keys after this line. Returns false if the editor must return the line itself.
    pub(super) fn record_after(&self, line: &str) -> bool {
        let mut state = self.state();
        let is_recording = state.is_at_end && stop_waiting().is_ok();
        state.typed = is_recording.then(|| Typed::of(line.to_owned()));
        is_recording
    }

    /// Ends the recording, if there is one.
    pub(super) fn take(&self) -> Option<Typed> {
        self.state().typed.take()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ConditionalEventHandler for TypeAhead {
    fn handle(&self, event: &Event, _: RepeatCount, _: bool, context: &EventContext<'_>) -> Option<Cmd> {
        let key = *event.get(0)?;
        let mut state = self.state();
        if let Some(typed) = &mut state.typed {
            typed.push(key);
            return Some(Cmd::Noop);
        }
        state.is_at_end = context.pos() == context.line().len();
        let clear = if context.line().is_empty() { Cmd::Repaint } else { Cmd::Kill(Movement::WholeBuffer) };
        (key == KeyEvent::ctrl('C')).then_some(clear)
    }
}

impl Typed {
    /// One line without further keys.
    pub(super) fn of(line: String) -> Typed {
        Typed { lines: vec![line], ..Typed::default() }
    }

    fn push(&mut self, key: KeyEvent) {
        match key {
            _ if self.is_cut_off || self.has_end => {}
            KeyEvent(KeyCode::Char(letter), Modifiers::NONE) => self.begun.push(letter),
            KeyEvent(KeyCode::Enter, _) | KeyEvent(KeyCode::Char('J'), Modifiers::CTRL) => {
                self.lines.push(std::mem::take(&mut self.begun));
            }
            KeyEvent(KeyCode::Backspace, _) => drop(self.begun.pop()),
            KeyEvent(KeyCode::Char('C'), Modifiers::CTRL) => self.begun.clear(),
            // The terminal turns a Ctrl-D during a command into a zero byte.
            KeyEvent(KeyCode::Char('D' | '@'), Modifiers::CTRL) => self.has_end = self.begun.is_empty(),
            _ => self.is_cut_off = true,
        }
    }
}

/// Makes a read of the terminal return no bytes if no key waits.
fn stop_waiting() -> io::Result<()> {
    let mut mode = tcgetattr(io::stdin())?;
    mode.special_codes[SpecialCodeIndex::VMIN] = 0;
    Ok(tcsetattr(io::stdin(), OptionalActions::Now, &mode)?)
}
