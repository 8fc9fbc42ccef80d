//! The REPL's short commands `w`, `r` and `d`. The main loop handles `h` and `exit`, and the
//! remaining short commands are plain aliases for `mcomp` subcommands.

use mcomp_client::admin::ServerStatus;
use mcomp_client::{Cluster, Error, OpenPlace};
use mcomp_monitor::{CurrentMembers, NoStatus, ProcessStatus, UNREACHABLE};
use serde_json::{Value, json};

use crate::commands::{read, write};
use crate::exit::{CliError, Exit};
use crate::flags::value::AddressArg;
use crate::flags::{Format, InputSource};
use crate::globals::Globals;
use crate::output::{self, table};
use crate::position::offset_in;

use super::request::ReplCommand;

/// How many bytes `d ADDR` dumps if nothing is allocated at the address.
const DUMP_LEN: u64 = 256;

/// Runs one of the short commands `w`, `r` and `d`.
pub(super) fn run(globals: &Globals, command: ReplCommand) -> anyhow::Result<Exit> {
    match command {
        ReplCommand::Write { place, data } => {
            write::store(globals, &place, InputSource::Bytes(data), None)
        }
        ReplCommand::WriteFile { place, path, len } => {
            write::store(globals, &place, InputSource::File(path), len)
        }
        ReplCommand::Read { place, len } => read::show(
            globals,
            place.open(&globals.cluster()?, Some(len))?,
            Format::Text,
        ),
        ReplCommand::ReadFile { place, path, len } => {
            let place = open_for_file(&globals.cluster()?, &place, len)?;
            let len = place.len;
            let exit = read::save(globals, place, Some(&path), None)?;
            globals.note_on_terminal(format_args!("read {len} bytes to {}", path.display()));
            Ok(exit)
        }
        ReplCommand::Dump { place } => read::show(
            globals,
            open_for_dump(&globals.cluster()?, &place)?,
            Format::Hex,
        ),
        ReplCommand::Net => net(globals),
        other => unreachable!("the main loop handles {other:?}"),
    }
}

/// Opens the memory range for `r ADDR FILE [SIZE]`. If `len` is not given, the range extends to the
/// end of the allocation that contains the address.
fn open_for_file(
    cluster: &Cluster,
    place: &AddressArg,
    len: Option<u64>,
) -> anyhow::Result<OpenPlace> {
    let addr = match *place {
        AddressArg::Addr(addr) if len.is_none() => addr,
        _ => return Ok(place.open(cluster, len)?),
    };
    let found = cluster
        .allocation_at(addr)?
        .and_then(|allocation| Some((offset_in(&allocation, addr)?, allocation)));
    let Some((offset, allocation)) = found else {
        return Err(CliError::usage(format!(
            "nothing is allocated at address {addr}: give a SIZE"
        ))
        .into());
    };
    // The address may lie in the padding after the allocation's last byte, in which case there is
    // nothing to read.
    let len = allocation.size.saturating_sub(offset);
    Ok(OpenPlace {
        memory: cluster.open_allocation(&allocation)?,
        offset,
        len,
    })
}

/// Opens the memory range that `d ADDR` dumps. For an address inside an allocation, that is the
/// whole allocation.
fn open_for_dump(cluster: &Cluster, place: &AddressArg) -> Result<OpenPlace, Error> {
    let AddressArg::Addr(addr) = *place else {
        return place.open(cluster, None);
    };
    if addr >= cluster.size() && addr >= cluster.present_size()? {
        // The address is out of range. Let the read fail with the usual error message.
        return place.open(cluster, Some(DUMP_LEN));
    }
    match cluster.allocation_at(addr)? {
        Some(allocation) => Ok(OpenPlace {
            memory: cluster.open_allocation(&allocation)?,
            offset: 0,
            len: allocation.size,
        }),
        None => place.open(cluster, Some(DUMP_LEN.min(cluster.size() - addr))),
    }
}

/// One row of the server table that `d net` prints.
struct ServerRow {
    address: String,
    /// The server's status, and the ID of the server that it believes to be the Raft leader.
    status: Result<(ServerStatus, Option<u32>), NoStatus>,
}

fn net(globals: &Globals) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let mut present = CurrentMembers::listed(&config, config.client().command_timeout)?;
    let statuses = present.request_statuses();
    let servers: Vec<ServerRow> = statuses
        .into_iter()
        .map(|server| ServerRow::of(present.cluster(), server))
        .collect();
    let errors = servers
        .iter()
        .filter_map(|server| server.status.as_ref().err());
    if globals.json {
        let servers: Vec<Value> = (0..)
            .zip(&servers)
            .map(|(id, server)| server.json(id))
            .collect();
        output::json(&json!({"outcome": "ok", "servers": servers}))?;
    } else {
        let rows = (0..).zip(&servers).map(|(id, server)| server.row(id));
        output::line(table(&["SERVER", "ADDRESS", "STATE", "LEADER"], rows))?;
        for no_status in errors.clone() {
            output::line(&no_status.error)?;
        }
    }
    Ok(if errors.count() == 0 {
        Exit::DONE
    } else {
        Exit::UNAVAILABLE
    })
}

impl ServerRow {
    fn of(cluster: &Cluster, server: ProcessStatus<ServerStatus>) -> ServerRow {
        let status = server
            .status
            .and_then(|status| Ok((status, cluster.admin().consensus(server.id)?.leader)));
        ServerRow {
            address: server.address,
            status,
        }
    }

    fn row(&self, id: u32) -> Vec<String> {
        let (state, leader) = match &self.status {
            Ok((status, Some(leader))) if *leader == id => {
                (status.state.to_string(), "itself".to_owned())
            }
            Ok((status, Some(leader))) => (status.state.to_string(), format!("server {leader}")),
            Ok((status, None)) => (status.state.to_string(), "none".to_owned()),
            Err(_) => (UNREACHABLE.to_owned(), "-".to_owned()),
        };
        vec![id.to_string(), self.address.clone(), state, leader]
    }

    fn json(&self, id: u32) -> Value {
        let address = &self.address;
        match &self.status {
            Ok((status, leader)) => {
                json!({"id": id, "address": address, "state": status.state, "leader": leader})
            }
            Err(NoStatus { kind, error, .. }) => {
                json!({
                    "id": id, "address": address, "state": UNREACHABLE,
                    "kind": kind, "error": error,
                })
            }
        }
    }
}
