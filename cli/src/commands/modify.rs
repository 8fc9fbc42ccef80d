//! `mcomp cas`, `add`, `swap`, `fill` and `copy`: commands that compute the new contents from a
//! value or from other memory, rather than from an input stream.

use serde_json::json;

use crate::exit::Exit;
use crate::flags::{AddArgs, CasArgs, CopyArgs, FillArgs, SwapArgs};
use crate::globals::Globals;
use crate::operations;
use crate::output;
use crate::position::Position;

pub(crate) fn cas(globals: &Globals, args: &CasArgs) -> anyhow::Result<Exit> {
    let exchanged = operations::cas(&globals.cluster()?, &args.addr, args.old, args.new)?;
    output::reply(globals.json, &exchanged, exchanged.value)?;
    Ok(if exchanged.swapped {
        Exit::DONE
    } else {
        Exit::NEGATIVE
    })
}

pub(crate) fn add(globals: &Globals, args: &AddArgs) -> anyhow::Result<Exit> {
    let previous = operations::add(&globals.cluster()?, &args.addr, args.delta)?;
    output::reply(globals.json, &previous, previous.value)?;
    Ok(Exit::DONE)
}

pub(crate) fn swap(globals: &Globals, args: &SwapArgs) -> anyhow::Result<Exit> {
    let previous = operations::swap(&globals.cluster()?, &args.addr, args.new)?;
    output::reply(globals.json, &previous, previous.value)?;
    Ok(Exit::DONE)
}

pub(crate) fn fill(globals: &Globals, args: &FillArgs) -> anyhow::Result<Exit> {
    let FillArgs {
        ref addr,
        len,
        byte,
    } = *args;
    let cluster = globals.cluster()?;
    let place = addr.open(&cluster, Some(len))?;
    place.memory.fill(place.offset, len, byte)?;
    if globals.json {
        output::json(&json!({"outcome": "ok", "addr": Position::of(&place).addr(), "len": len}))?;
    }
    Ok(Exit::DONE)
}

pub(crate) fn copy(globals: &Globals, args: &CopyArgs) -> anyhow::Result<Exit> {
    let CopyArgs {
        ref from,
        ref to,
        len,
    } = *args;
    let cluster = globals.cluster()?;
    let (from, to) = from.open_with(to, &cluster, len)?;
    from.memory
        .copy_into(from.offset, &to.memory, to.offset, len)?;
    if globals.json {
        let from = Position::of(&from).addr();
        let to = Position::of(&to).addr();
        output::json(&json!({"outcome": "ok", "from": from, "to": to, "len": len}))?;
    }
    Ok(Exit::DONE)
}
