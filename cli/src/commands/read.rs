//! `mcomp read`: streams bytes from the cluster's memory to stdout or a file, using a bounded
//! amount of local memory.

use std::io::{BufWriter, Write};
use std::path::Path;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mcomp_client::OpenPlace;
use serde_json::json;

use crate::exit::{CliError, Exit};
use crate::flags::value::AddressArg;
use crate::flags::{Format, ReadArgs};
use crate::globals::Globals;
use crate::output::{self, Hexdump, Replacement, Stdout, Text, progress};
use crate::position::Position;

/// The most bytes that we print with `--json`, which has to hold them all in one object.
const JSON_LEN_MAX: u64 = 1 << 20;

pub(crate) fn run(globals: &Globals, args: &ReadArgs) -> anyhow::Result<Exit> {
    if let (AddressArg::Addr(_), None) = (&args.addr, args.len) {
        let text = "the number of bytes is missing: write `mcomp read ADDR LEN`";
        return Err(CliError::usage(text).into());
    }
    let place = args.addr.open(&globals.cluster()?, args.len)?;
    save(globals, place, args.output.as_deref(), args.format)
}

/// Copies the memory at `place` to the file `path`, or to stdout if there is no path.
pub(crate) fn save(
    globals: &Globals,
    place: OpenPlace,
    path: Option<&Path>,
    format: Option<Format>,
) -> anyhow::Result<Exit> {
    match path {
        Some(path) if !output::is_stdout(path) => to_file(globals, &place, format, path)?,
        _ if globals.json => to_json(&place, format)?,
        _ => to_stdout(globals, &place, format)?,
    }
    Ok(Exit::DONE)
}

/// Prints the memory at `place` for the REPL. Text output always ends with a newline, even if
/// stdout isn't a terminal.
pub(crate) fn show(globals: &Globals, place: OpenPlace, format: Format) -> anyhow::Result<Exit> {
    if globals.json {
        to_json(&place, None)?;
    } else {
        stream(&place, format, true, &mut Stdout::lock(), |_| ())?;
    }
    Ok(Exit::DONE)
}

fn to_file(
    globals: &Globals,
    place: &OpenPlace,
    format: Option<Format>,
    path: &Path,
) -> anyhow::Result<()> {
    let failed = |verb: &str, error: std::io::Error| {
        CliError::io(format!("{verb} {}", path.display()), &error)
    };
    let file = Replacement::create(path).map_err(|error| failed("create", error))?;
    let format = format.unwrap_or(Format::Raw);
    let mut bar = progress::bar("reading", globals);
    let copied = stream(place, format, false, &mut file.file(), |done| {
        bar(done, place.len)
    });
    copied.with_context(|| format!("reading to {}", path.display()))?;
    file.finish().map_err(|error| failed("write", error))?;
    if globals.json {
        let path = path.display().to_string();
        let addr = Position::of(place).addr();
        output::json(&json!({"outcome": "ok", "addr": addr, "len": place.len, "path": path}))?;
    }
    Ok(())
}

fn to_json(place: &OpenPlace, format: Option<Format>) -> anyhow::Result<()> {
    if format.is_some() {
        let text = "--json prints bytes as base64: remove --format, or write to a file with -o";
        return Err(CliError::usage(text).into());
    }
    let len = place.len;
    if len > JSON_LEN_MAX {
        let text = format!(
            "{len} bytes do not fit into one JSON object (at most {JSON_LEN_MAX}): use a file \
             with -o"
        );
        return Err(CliError::new(Exit::USAGE, "too_large", text).into());
    }
    let bytes = place.memory.read_vec(place.offset, place.len)?;
    let data = STANDARD.encode(bytes);
    Ok(output::json(
        &json!({"outcome": "ok", "addr": Position::of(place).addr(), "len": len, "data": data}),
    )?)
}

fn to_stdout(globals: &Globals, place: &OpenPlace, format: Option<Format>) -> anyhow::Result<()> {
    let mut stdout = Stdout::lock();
    let is_terminal = stdout.is_terminal();
    let format = format.unwrap_or(if is_terminal {
        Format::Hex
    } else {
        Format::Raw
    });
    if is_terminal {
        return stream(place, format, true, &mut stdout, |_| ());
    }
    let mut bar = progress::bar("reading", globals);
    stream(place, format, false, &mut stdout, |done| {
        bar(done, place.len)
    })
}

/// Streams the memory to `out` in the given format. If `is_terminal` is set, text output gets a
/// final newline when it lacks one.
fn stream(
    place: &OpenPlace,
    format: Format,
    is_terminal: bool,
    out: &mut impl Write,
    progress: impl FnMut(u64),
) -> anyhow::Result<()> {
    let OpenPlace {
        ref memory,
        offset,
        len,
    } = *place;
    match format {
        Format::Raw => {
            memory.copy_to(offset, len, &mut *out, progress)?;
            out.flush()?;
        }
        Format::Hex => {
            let mut hexdump = Hexdump::new(BufWriter::new(out), Position::of(place).number());
            memory.copy_to(offset, len, &mut hexdump, progress)?;
            hexdump.finish()?;
        }
        Format::Text => {
            let mut text = Text::new(BufWriter::new(out));
            memory.copy_to(offset, len, &mut text, progress)?;
            text.finish(is_terminal)?;
        }
    }
    Ok(())
}
