//! Converts a stream of bytes to text that is safe to print on a terminal.
//!
//! Valid UTF-8 passes through, including newlines and tabs. Other control characters, Unicode
//! direction overrides, and bytes that aren't valid UTF-8, are escaped as `\xNN`.

use std::io::{self, Write};

use mcomp_wire::printable;

/// A writer that converts the bytes written to it into terminal-safe text. Call [`Text::finish`] at
/// the end.
#[derive(Debug)]
pub(crate) struct Text<W> {
    out: W,
    /// The start of a UTF-8 character that was split across writes. At most 3 bytes.
    incomplete: Vec<u8>,
    ends_line: bool,
}

impl<W: Write> Text<W> {
    pub(crate) fn new(out: W) -> Text<W> {
        Text {
            out,
            incomplete: Vec::new(),
            ends_line: true,
        }
    }

    /// Prints any incomplete UTF-8 character as `\xNN`, and flushes. If `end_line` is set, also
    /// adds a final newline unless there already is one.
    pub(crate) fn finish(mut self, end_line: bool) -> io::Result<()> {
        let incomplete = std::mem::take(&mut self.incomplete);
        self.ends_line &= incomplete.is_empty();
        self.out.write_all(escaped(&incomplete).as_bytes())?;
        if end_line && !self.ends_line {
            self.out.write_all(b"\n")?;
        }
        self.out.flush()
    }
}

impl<W: Write> Write for Text<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(last) = bytes.last() else {
            return Ok(0);
        };
        self.ends_line = *last == b'\n';
        let mut all = std::mem::take(&mut self.incomplete);
        all.extend_from_slice(bytes);
        let mut text = String::with_capacity(all.len());
        let mut chunks = all.utf8_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            for c in chunk.valid().chars() {
                push(&mut text, c);
            }
            match chunks.peek() {
                None if is_incomplete(chunk.invalid()) => {
                    self.incomplete = chunk.invalid().to_vec()
                }
                _ => text.push_str(&escaped(chunk.invalid())),
            }
        }
        self.out.write_all(text.as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

fn push(text: &mut String, c: char) {
    match c {
        '\n' | '\t' => text.push(c),
        c if printable::is_unsafe(c) => {
            text.push_str(&escaped(c.encode_utf8(&mut [0; 4]).as_bytes()))
        }
        c => text.push(c),
    }
}

fn escaped(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

/// Whether these bytes are the valid beginning of a UTF-8 character whose remaining bytes are
/// missing.
fn is_incomplete(bytes: &[u8]) -> bool {
    matches!(std::str::from_utf8(bytes), Err(error) if error.error_len().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(parts: &[&[u8]], end_line: bool) -> String {
        let mut out = Vec::new();
        let mut text = Text::new(&mut out);
        for part in parts {
            text.write_all(part).unwrap();
        }
        text.finish(end_line).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(text(&["memória\n\t1".as_bytes()], false), "memória\n\t1");
        assert_eq!(
            text(&[b"a\0\x1b[2J\xff\x7f"], false),
            "a\\x00\\x1b[2J\\xff\\x7f"
        );
    }

    #[test]
    fn characters_may_be_split_between_writes() {
        let whole = "é€𝄞".as_bytes();
        for at in 0..=whole.len() {
            assert_eq!(
                text(&[&whole[..at], &whole[at..]], false),
                "é€𝄞",
                "cut at {at}"
            );
        }
        assert_eq!(text(&[b"a\xe2\x82"], false), "a\\xe2\\x82");
    }

    #[test]
    fn last_line_is_ended_once() {
        assert_eq!(text(&[b"a"], true), "a\n");
        assert_eq!(text(&[b"a\n"], true), "a\n");
        assert_eq!(text(&[b"a\n\xc3"], true), "a\n\\xc3\n");
        assert_eq!(text(&[], true), "");
    }
}
