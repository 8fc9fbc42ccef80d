//! Short commands of the REPL that are not only another name of a long command.

use mcomp_client::{Cluster, ServerStatus};
use mcomp_monitor::{NoStatus, PresentServers, ProcessStatus, UNREACHABLE};
use serde_json::{Value, json};

use crate::commands::{read, write};
use crate::exit::{CliError, Exit};
use crate::flags::value::AddressArg;
use crate::flags::{Format, InputSource, ReadArgs};
use crate::globals::Globals;
use crate::output::{self, table};

use super::request::ReplCommand;

/// Length of the dump of `d` without an allocation.
const DUMP_LEN: u64 = 256;

/// Runs a short command.
pub(super) fn run(globals: &Globals, command: ReplCommand) -> anyhow::Result<Exit> {
    match command {
        ReplCommand::Write { place, data } => write::store(globals, &place, InputSource::Bytes(data), None),
        ReplCommand::WriteFile { place, path, len } => write::store(globals, &place, InputSource::File(path), len),
        ReplCommand::Read { place, len } => {
            let cluster = globals.cluster()?;
            let addr = place.locate(&cluster, len)?;
            read::show(globals, cluster, addr, len, Format::Text)
        }
        ReplCommand::ReadFile { place, path, len } => {
            let len = len.map_or_else(|| len_from(&globals.cluster()?, &place), Ok)?;
            let name = path.display().to_string();
            let exit = read::run(globals, &ReadArgs { addr: place, len: Some(len), output: Some(path), format: None })?;
            globals.note_on_terminal(format_args!("read {len} bytes to {name}"));
            Ok(exit)
        }
        ReplCommand::Dump { place } => {
            let cluster = globals.cluster()?;
            let (addr, len) = dump_range(&cluster, &place)?;
            read::show(globals, cluster, addr, len, Format::Hex)
        }
        ReplCommand::Net => net(globals),
        other => unreachable!("the main loop handles {other:?}"),
    }
}

/// Number of bytes from a place to its end, or to the end of the allocation.
fn len_from(cluster: &Cluster, place: &AddressArg) -> anyhow::Result<u64> {
    let (addr, room) = place.span(cluster)?;
    if let Some(room) = room {
        return Ok(room);
    }
    let allocation = cluster.allocation_at(addr)?;
    let text = || format!("nothing is allocated at address {addr}, so add the SIZE");
    Ok(allocation.map(|allocation| allocation.addr + allocation.size - addr).ok_or_else(|| CliError::usage(text()))?)
}

/// First address and length of a dump.
fn dump_range(cluster: &Cluster, place: &AddressArg) -> anyhow::Result<(u64, u64)> {
    let (addr, room) = place.span(cluster)?;
    if let Some(room) = room {
        return Ok((addr, room));
    }
    // For an address outside the memory, the read returns the error.
    let left = cluster.size().checked_sub(addr).filter(|left| *left > 0);
    Ok(match (left, left.map(|_| cluster.allocation_at(addr)).transpose()?.flatten()) {
        (_, Some(allocation)) => (allocation.addr, allocation.size),
        (left, None) => (addr, DUMP_LEN.min(left.unwrap_or(DUMP_LEN))),
    })
}

/// One line of `d net`.
struct ServerRow {
    address: String,
    /// Status of the server, and the leader that it knows.
    status: Result<(ServerStatus, Option<u32>), NoStatus>,
}

fn net(globals: &Globals) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let mut present = PresentServers::listed(&config, config.client().timeout)?;
    let statuses = present.request_statuses();
    let servers: Vec<ServerRow> = statuses.into_iter().map(|server| ServerRow::of(present.cluster(), server)).collect();
    let errors = servers.iter().filter_map(|server| server.status.as_ref().err());
    if globals.json {
        let servers: Vec<Value> = (0..).zip(&servers).map(|(id, server)| server.json(id)).collect();
        output::json(&json!({"outcome": "ok", "servers": servers}))?;
    } else {
        let rows = (0..).zip(&servers).map(|(id, server)| server.row(id));
        output::line(table(&["SERVER", "ADDRESS", "STATE", "LEADER"], rows))?;
        errors.clone().try_for_each(|no_status| output::line(&no_status.error))?;
    }
    Ok(if errors.count() == 0 { Exit::DONE } else { Exit::UNAVAILABLE })
}

impl ServerRow {
    fn of(cluster: &Cluster, server: ProcessStatus<ServerStatus>) -> ServerRow {
        let status = server.status.and_then(|status| Ok((status, cluster.consensus(server.id)?.leader)));
        ServerRow { address: server.address, status }
    }

    fn row(&self, id: u32) -> Vec<String> {
        let (state, leader) = match &self.status {
            Ok((status, Some(leader))) if *leader == id => (status.state.clone(), "itself".to_owned()),
            Ok((status, Some(leader))) => (status.state.clone(), format!("server {leader}")),
            Ok((status, None)) => (status.state.clone(), "none".to_owned()),
            Err(_) => (UNREACHABLE.to_owned(), "-".to_owned()),
        };
        vec![id.to_string(), self.address.clone(), state, leader]
    }

    fn json(&self, id: u32) -> Value {
        let address = &self.address;
        match &self.status {
            Ok((status, leader)) => json!({"id": id, "address": address, "state": status.state, "leader": leader}),
            Err(NoStatus { kind, error, .. }) => {
                json!({"id": id, "address": address, "state": UNREACHABLE, "kind": kind, "error": error})
            }
        }
    }
}
