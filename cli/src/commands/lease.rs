//! `mcomp lease`: manages leased allocations, which are freed automatically unless they are renewed
//! in time. The subcommands refer to an allocation by its lease ID.

use std::io::{Read, Write};
use std::time::Duration;

use mcomp_client::meta::{Allocation, AllocationSpec, Fence};
use mcomp_client::{Cluster, Error, Status};
use serde_json::json;
use uuid::Uuid;

use super::allocations::print_allocations;
use crate::exit::{CliError, Exit};
use crate::flags::{InputSource, LeaseArgs, LeaseCommand};
use crate::globals::Globals;
use crate::operations::{self, AllocationReply, KeyCounts};
use crate::output::{self, Stdout, Text};

pub(crate) fn run(globals: &Globals, args: LeaseArgs) -> anyhow::Result<Exit> {
    let LeaseArgs { command, size, ttl } = args;
    match command {
        None => grant(
            globals,
            size.expect("required without a command"),
            ttl.expect("required without a command"),
        ),
        Some(LeaseCommand::Get { id }) => get(globals, id),
        Some(LeaseCommand::Set { id, source }) => set(globals, id, source.into_source()),
        Some(LeaseCommand::Renew { id, ttl }) => renew(globals, id, ttl),
        Some(LeaseCommand::Release { id }) => release(globals, id),
        Some(LeaseCommand::Ls) => {
            let allocations = globals.cluster()?.allocations()?;
            let leased: Vec<Allocation> = allocations
                .into_iter()
                .filter(|allocation| allocation.lease.is_some())
                .collect();
            print_allocations(globals, &leased, &KeyCounts::new(), "there are no leases")?;
            Ok(Exit::DONE)
        }
    }
}

fn grant(globals: &Globals, size: u64, ttl: Duration) -> anyhow::Result<Exit> {
    let session = globals.session(&globals.cluster()?)?;
    let spec = AllocationSpec {
        size,
        lease_ms: Some(ttl.as_millis() as u64),
        ..AllocationSpec::default()
    };
    let allocation = operations::alloc(&session, spec)?;
    globals.close(session)?;
    let lease = allocation.details.lease.expect("the request has a lease");
    output::reply(globals.json, allocation, lease)?;
    Ok(Exit::DONE)
}

fn get(globals: &Globals, id: Uuid) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let allocation = leased(&cluster, id)?;
    let memory = cluster.open_allocation(&allocation)?;
    let failed = |error| explain_lost_lease(&cluster, id, error);
    if globals.json {
        use base64::Engine;
        let data = memory.read_vec(0, allocation.size).map_err(failed)?;
        let data = base64::engine::general_purpose::STANDARD.encode(data);
        let mut fields = json!(AllocationReply::of(&allocation, cluster.space().k()));
        fields["data"] = data.into();
        output::ok(fields)?;
    } else if Stdout::lock().is_terminal() {
        let mut text = Text::new(Stdout::lock());
        memory
            .copy_to(0, allocation.size, &mut text, |_| ())
            .map_err(failed)?;
        text.finish(true)?;
    } else {
        let mut stdout = Stdout::lock();
        memory
            .copy_to(0, allocation.size, &mut stdout, |_| ())
            .map_err(failed)?;
        stdout.flush()?;
    }
    Ok(Exit::DONE)
}

fn set(globals: &Globals, id: Uuid, source: InputSource) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let allocation = leased(&cluster, id)?;
    let bytes = bytes_of(source, allocation.size)?;
    if bytes.len() as u64 > allocation.size {
        let text = format!(
            "{} bytes do not fit: the lease has {}",
            bytes.len(),
            allocation.size
        );
        return Err(CliError::new(Exit::USAGE, "too_large", text).into());
    }
    let number = allocation
        .lease
        .as_ref()
        .expect("the allocation was found by its lease")
        .fence;
    let memory = cluster
        .open_allocation(&allocation)?
        .fenced(Fence { id, number });
    memory
        .write_at(0, &bytes)
        .map_err(|error| explain_lost_lease(&cluster, id, error))?;
    if globals.json {
        output::json(&json!({"outcome": "ok", "addr": allocation.addr, "len": bytes.len()}))?;
    }
    Ok(Exit::DONE)
}

/// Reads at most `max + 1` bytes from a file or stdin. The extra byte lets the caller detect input
/// that is too long.
fn bytes_of(source: InputSource, max: u64) -> anyhow::Result<Vec<u8>> {
    let read = |reader: &mut dyn Read, what: &str| {
        let mut bytes = Vec::new();
        reader
            .take(max + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| CliError::io(format!("read {what}"), &error))?;
        Ok(bytes)
    };
    match source {
        InputSource::Bytes(bytes) => Ok(bytes),
        InputSource::Stdin => read(&mut std::io::stdin().lock(), "stdin"),
        InputSource::File(path) => {
            let what = path.display().to_string();
            let mut file = std::fs::File::open(&path)
                .map_err(|error| CliError::io(format!("open {what}"), &error))?;
            read(&mut file, &what)
        }
    }
}

fn renew(globals: &Globals, id: Uuid, ttl: Duration) -> anyhow::Result<Exit> {
    let session = globals.session(&globals.cluster()?)?;
    let renewed = operations::renew(&session, id, ttl.as_millis() as u64)?;
    globals.close(session)?;
    if globals.json {
        output::ok(renewed)?;
    }
    Ok(Exit::DONE)
}

fn release(globals: &Globals, id: Uuid) -> anyhow::Result<Exit> {
    let session = globals.session(&globals.cluster()?)?;
    let released = operations::release(&session, id)?;
    globals.close(session)?;
    if globals.json {
        output::ok(released)?;
    }
    Ok(Exit::DONE)
}

/// Turns an "allocation not found" error into a more helpful "lease expired or released" error. We
/// look the lease up again first, because the same error occurs when a reallocation has moved the
/// allocation, and the lease survives that.
fn explain_lost_lease(cluster: &Cluster, id: Uuid, error: Error) -> Error {
    if error.is_metadata(Status::NotFound) {
        leased(cluster, id).err().unwrap_or(error)
    } else {
        error
    }
}

fn leased(cluster: &Cluster, id: Uuid) -> Result<Allocation, Error> {
    let message = || format!("there is no lease {id}: it was released or has expired");
    cluster
        .allocation_leased(id)?
        .ok_or_else(|| Error::Metadata {
            status: Status::NoLease,
            message: message(),
        })
}
