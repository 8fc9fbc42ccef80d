//! `mcomp watch`: monitors a range of memory, and prints each 8-byte word that changes. If the
//! range was given by an allocation's name, the command fails when that allocation is freed.

use std::time::Duration;

use mcomp_client::{Cluster, Error};
use serde_json::json;

use crate::exit::{CliError, Exit};
use crate::flags::WatchArgs;
use crate::flags::value::AddressArg;
use crate::globals::Globals;
use crate::output;
use crate::position::Position;

/// The largest range that can be watched. We limit it because every poll rereads the whole range.
const MAX_LEN: u64 = 16 << 20;

pub(crate) fn run(globals: &Globals, args: &WatchArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let one_word = matches!(args.addr, AddressArg::Addr(_)).then_some(8);
    let place = args.addr.open(&cluster, args.len.or(one_word))?;
    let memory = place.padded_memory()?;
    let offset = place.offset;
    let len = place.len;
    if !(1..=MAX_LEN).contains(&len) {
        let text = format!("cannot watch {len} bytes: LEN must be from 1 to {MAX_LEN}");
        return Err(CliError::usage(text).into());
    }
    // This wait returns immediately. We only call it to reject an unaligned address before we print
    // "watching".
    memory.wait(offset, 0, Duration::ZERO)?;
    let mut before = read_words(&memory, offset, len)?;
    let first = Position::of(&place);
    globals.note(format_args!(
        "watching {} bytes at {first}",
        8 * before.len()
    ));
    let mut printed = 0;
    loop {
        memory.wait(offset, before[0], args.interval)?;
        let now = read_words(&memory, offset, len)?;
        let words = (0..).step_by(8).zip(before.iter().zip(&now));
        for (at, (previous, value)) in words.filter(|(_, (previous, value))| previous != value) {
            let addr = first.after(at);
            let change =
                json!({"outcome": "ok", "addr": addr, "previous": previous, "value": value});
            let text = format!("{addr}: {previous} -> {value}");
            output::either(globals.json, &change, text)?;
            printed += 1;
            if args.count == Some(printed) {
                return Ok(Exit::DONE);
            }
        }
        before = now;
    }
}

fn read_words(cluster: &Cluster, addr: u64, len: u64) -> Result<Vec<u64>, Error> {
    let bytes = cluster.read_vec(addr, len.next_multiple_of(8))?;
    Ok(bytes
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u64::from_le_bytes)
        .collect())
}
