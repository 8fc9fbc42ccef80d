//! The interface through which this crate prints.

use std::io;

use serde_json::Value;

/// Prints lines on behalf of this crate. A text can quote other machines, so an implementation must
/// escape control characters.
pub trait Console: Sync {
    /// Shows a message, unless the user has asked for errors only.
    fn note(&self, text: &str);
    /// Shows a message in any case.
    fn warn(&self, text: &str);
    /// Writes a line to stdout, for the process that has started us.
    fn line(&self, text: &str) -> io::Result<()>;
    /// Like [`Console::line`], for a line of JSON.
    fn json(&self, value: &Value) -> io::Result<()>;
}
