//! `mcomp compare`: compares a file with the cluster's memory. We send the file in chunks, and the
//! servers report the first byte that differs.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use mcomp_client::OpenPlace;
use serde_json::json;

use super::write::FusedReader;
use crate::exit::{CliError, Exit};
use crate::flags::CompareArgs;
use crate::globals::Globals;
use crate::output::{self, progress};
use crate::position::Position;

/// How many bytes of the file are read and compared at a time.
const PART_LEN: u64 = 8 << 20;

pub(crate) fn run(globals: &Globals, args: &CompareArgs) -> anyhow::Result<Exit> {
    let place = args.addr.open(&globals.cluster()?, None)?;
    let difference = if args.file.as_os_str() == "-" {
        compare(&place, io::stdin().lock(), "stdin", |_| ())?
    } else {
        compare_file(globals, &place, &args.file)?
    };
    if globals.json {
        let equal = difference.is_none();
        output::json(&json!({"outcome": "ok", "equal": equal, "first_difference": difference}))?;
    } else if let Some(position) = &difference {
        output::line(position)?;
    }
    Ok(if difference.is_none() {
        Exit::DONE
    } else {
        Exit::NEGATIVE
    })
}

fn compare_file(
    globals: &Globals,
    place: &OpenPlace,
    path: &Path,
) -> anyhow::Result<Option<Position>> {
    let name = path.display().to_string();
    let failed = |error| CliError::io(format!("open {name}"), &error);
    let file = File::open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    let len = if metadata.is_file() {
        metadata.len()
    } else {
        0
    };
    if len > place.len {
        return Err(CliError::too_long(&name, place).into());
    }
    let mut bar = progress::bar("comparing", globals);
    compare(place, file, &name, |done| bar(done, len.max(done)))
}

/// Compares the bytes from `reader` with the memory at `place`. Returns the position of the first
/// difference, or `None` if they match.
fn compare(
    place: &OpenPlace,
    reader: impl Read,
    name: &str,
    mut progress: impl FnMut(u64),
) -> anyhow::Result<Option<Position>> {
    let mut reader = FusedReader::new(reader);
    let mut part = Vec::new();
    let mut done = 0;
    loop {
        part.clear();
        let read = reader.by_ref().take(PART_LEN).read_to_end(&mut part);
        read.map_err(|error| CliError::io(format!("read {name}"), &error))?;
        if part.is_empty() {
            return Ok(None);
        }
        if part.len() as u64 > place.len - done {
            return Err(CliError::too_long(name, place).into());
        }
        if let Some(difference) = place.memory.compare(place.offset + done, &part)? {
            return Ok(Some(Position::of(place).after(difference - place.offset)));
        }
        done += part.len() as u64;
        progress(done);
    }
}
