//! A line reader with a length limit, used by `mcomp shell` and by the REPL when it runs a script.

use std::io::{self, BufRead, Read};

/// Maximum line length in bytes, which leaves room for a 16 MiB write encoded as base64.
pub(crate) const LINE_LEN_MAX: usize = 32 << 20;

/// One line, without its newline.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Line<'a> {
    /// A line within the length limit.
    Complete(&'a [u8]),
    /// A line that exceeded the length limit, and whose contents were discarded.
    TooLong,
}

/// Splits a reader's bytes into lines. The last line does not need a trailing newline.
#[derive(Debug)]
pub(crate) struct LineReader<R> {
    reader: R,
    len_max: usize,
    line: Vec<u8>,
}

impl<R: BufRead> LineReader<R> {
    pub(crate) fn new(reader: R) -> LineReader<R> {
        LineReader {
            reader,
            len_max: LINE_LEN_MAX,
            line: Vec::new(),
        }
    }

    /// Reads the next line. Returns `None` at the end of the input.
    pub(crate) fn next(&mut self) -> io::Result<Option<Line<'_>>> {
        self.line.clear();
        let max = self.len_max as u64 + 1;
        let mut limited = self.reader.by_ref().take(max);
        if limited.read_until(b'\n', &mut self.line)? == 0 {
            return Ok(None);
        }
        if self.line.last() == Some(&b'\n') {
            self.line.pop();
        } else if self.line.len() > self.len_max {
            self.reader.skip_until(b'\n')?;
            return Ok(Some(Line::TooLong));
        }
        Ok(Some(Line::Complete(&self.line)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_are_skipped() {
        let mut lines = LineReader {
            len_max: 4,
            ..LineReader::new(&b"abcd\n\nabcde\nabcdefghij\nx"[..])
        };
        for expected in [
            Line::Complete(b"abcd"),
            Line::Complete(b""),
            Line::TooLong,
            Line::TooLong,
            Line::Complete(b"x"),
        ] {
            assert_eq!(lines.next().unwrap(), Some(expected));
        }
        assert_eq!(lines.next().unwrap(), None);
    }
}
