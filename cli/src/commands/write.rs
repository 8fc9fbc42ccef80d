//! `mcomp write`: copies bytes from the command line, a file or stdin into the cluster's memory.

use std::fs::File;
use std::io::{self, BufRead, Read, StdinLock};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context;
use mcomp_client::OpenPlace;
use rustix::fs::{FileType, fstat, tell};
use serde_json::json;

use super::interrupted::explain;
use crate::exit::{CliError, Exit};
use crate::flags::value::AddressArg;
use crate::flags::{InputSource, WriteArgs};
use crate::globals::Globals;
use crate::output::{self, progress};
use crate::position::Position;

/// How much we buffer from an input of unknown length, such as a pipe, before writing anything. If
/// the input overflows the target within this many bytes, we fail without having changed the
/// memory.
const LOOK_AHEAD: u64 = 4 << 20;

pub(crate) fn run(globals: &Globals, args: WriteArgs) -> anyhow::Result<Exit> {
    store(globals, &args.addr, args.source.into_source(), None)
}

/// Writes the bytes of `source` to the memory at `place`. If the source is a file, `part`
/// optionally limits the write to that many bytes from its start.
pub(crate) fn store(
    globals: &Globals,
    place: &AddressArg,
    source: InputSource,
    part: Option<u64>,
) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let known_len = match &source {
        InputSource::Bytes(bytes) => Some(bytes.len() as u64),
        InputSource::File(_) | InputSource::Stdin => None,
    };
    let target = place.open(&cluster, known_len)?;
    let len = match source {
        InputSource::Bytes(bytes) => {
            target.memory.write_at(target.offset, &bytes)?;
            target.len
        }
        InputSource::File(path) => from_file(globals, &target, &path, part)?,
        InputSource::Stdin => {
            let mut stdin = io::stdin().lock();
            if remaining_bytes(&mut stdin).is_some_and(|left| left > target.len) {
                return Err(CliError::too_long("stdin", &target).into());
            }
            from_stream(globals, &target, stdin, "stdin")?
        }
    };
    let first = Position::of(&target);
    if globals.json {
        output::json(&json!({"outcome": "ok", "addr": first.addr(), "len": len}))?;
    } else {
        globals.note_on_terminal(format_args!("wrote {len} bytes at {}", first.phrase()));
    }
    Ok(Exit::DONE)
}

fn from_file(
    globals: &Globals,
    target: &OpenPlace,
    path: &Path,
    part: Option<u64>,
) -> anyhow::Result<u64> {
    let name = path.display().to_string();
    let failed = |error| CliError::io(format!("open {name}"), &error);
    let file = File::open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    if let Some(part) = part.filter(|part| metadata.len() < *part) {
        let text = format!("{name} has only {} bytes, not {part}", metadata.len());
        return Err(CliError::usage(text).into());
    }
    let len = part.unwrap_or(metadata.len());
    // Files in /proc report a length of 0 although they have contents, so we stream apparently
    // empty files just like pipes.
    if part.is_none() && (!metadata.is_file() || len == 0) {
        return from_stream(globals, target, file, &name);
    }
    if len > target.len {
        return Err(CliError::too_long(&name, target).into());
    }
    let mut bar = progress::bar("writing", globals);
    let written =
        copy_guarded(globals, target, file, len, |done| bar(done, len)).context(name.clone())?;
    if written < len {
        let text = format!(
            "{name} became shorter during the write: only {written} of {len} bytes were written"
        );
        return Err(CliError::new(Exit::UNKNOWN, "io", text).into());
    }
    Ok(written)
}

/// Returns the number of unread bytes on stdin, or `None` if stdin isn't a regular file.
fn remaining_bytes(stdin: &mut StdinLock<'_>) -> Option<u64> {
    let file = fstat(&stdin)
        .ok()
        .filter(|stat| FileType::from_raw_mode(stat.st_mode).is_file())?;
    // Include the bytes in stdin's buffer, because the REPL may have read ahead past the command
    // line.
    let buffered = stdin.fill_buf().ok()?.len() as u64;
    Some(buffered + (file.st_size as u64).saturating_sub(tell(&stdin).ok()?))
}

/// Writes everything from `reader`, whose length isn't known in advance, to `target`. Returns the
/// number of bytes written.
fn from_stream(
    globals: &Globals,
    target: &OpenPlace,
    reader: impl Read,
    name: &str,
) -> anyhow::Result<u64> {
    let mut reader = FusedReader::new(reader);
    let first = Position::of(target).phrase();
    let room = target.len;
    let mut ahead = Vec::new();
    let look_ahead = reader
        .by_ref()
        .take(LOOK_AHEAD.min(room + 1))
        .read_to_end(&mut ahead);
    look_ahead.map_err(|error| CliError::io(format!("read {name}"), &error))?;
    let first_len = ahead.len() as u64;
    if first_len > room {
        return Err(CliError::too_long(name, target).into());
    }
    let mut whole = ahead.as_slice().chain(reader);
    let written =
        copy_guarded(globals, target, &mut whole, room, |_| ()).context(name.to_owned())?;
    if written == room && !is_at_end(&mut whole) {
        let text = format!(
            "{name} is longer than the {room} bytes from {first}: only its first {written} were \
             written"
        );
        return Err(CliError::new(Exit::UNKNOWN, "out_of_range", text).into());
    }
    Ok(written)
}

/// Copies up to `len` bytes from `reader` to `target`. If a signal interrupts the copy, the process
/// exits with a message that says how many bytes were written.
fn copy_guarded(
    globals: &Globals,
    target: &OpenPlace,
    reader: impl Read,
    len: u64,
    mut progress: impl FnMut(u64),
) -> anyhow::Result<u64> {
    let first = Position::of(target);
    // Relaxed ordering is enough, because the counter doesn't guard any other data.
    let written = Arc::new(AtomicU64::new(0));
    let interrupted_at = Arc::clone(&written);
    let _guard = explain(globals, move |_| {
        interrupted(&first, interrupted_at.load(Ordering::Relaxed))
    })?;
    Ok(target
        .memory
        .copy_from(reader, target.offset, len, |done| {
            written.store(done, Ordering::Relaxed);
            progress(done);
        })?)
}

fn interrupted(first: &Position, written: u64) -> String {
    if written == 0 {
        return "the write was interrupted: the memory may contain part of the bytes".to_owned();
    }
    format!(
        "the write was interrupted: the first {written} bytes are at {}, and the memory after \
         them may contain part of the rest",
        first.phrase()
    )
}

/// Returns whether `reader` is exhausted. We treat a read error as the end, because the caller
/// already has all the bytes that it needs.
fn is_at_end(reader: &mut impl Read) -> bool {
    reader.take(1).read_to_end(&mut Vec::new()).unwrap_or(0) == 0
}

/// Wraps a reader so that it keeps returning EOF after the first time.
///
/// On a terminal, Ctrl-D ends only one read, and the next read waits for more input. Without this
/// wrapper, our final check for trailing bytes would make the user press Ctrl-D a second time.
#[derive(Debug)]
pub(super) struct FusedReader<R> {
    reader: R,
    is_at_eof: bool,
}

impl<R: Read> FusedReader<R> {
    pub(super) fn new(reader: R) -> FusedReader<R> {
        FusedReader {
            reader,
            is_at_eof: false,
        }
    }
}

impl<R: Read> Read for FusedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.is_at_eof || buffer.is_empty() {
            return Ok(0);
        }
        let read = self.reader.read(buffer)?;
        self.is_at_eof = read == 0;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A terminal: each line is followed by an end.
    struct Lines(Vec<&'static str>);

    impl Read for Lines {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let line = self.0.remove(0);
            buffer[..line.len()].copy_from_slice(line.as_bytes());
            Ok(line.len())
        }
    }

    #[test]
    fn nothing_is_read_after_the_first_end() {
        let mut reader = FusedReader::new(Lines(vec!["one", "two", "", "three"]));
        let mut first = Vec::new();
        let mut rest = String::new();
        reader.by_ref().take(3).read_to_end(&mut first).unwrap();
        reader.read_to_string(&mut rest).unwrap();
        assert_eq!((first.as_slice(), rest.as_str()), (&b"one"[..], "two"));
        assert_eq!(reader.read(&mut [0; 8]).unwrap(), 0);
        assert_eq!(reader.reader.0, ["three"]);
    }
}
