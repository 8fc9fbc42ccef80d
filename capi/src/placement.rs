//! The C functions that allocate on chosen servers, and that report which server stores which bytes
//! of an allocation.

use std::ffi::c_int;
use std::ptr::NonNull;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Error, Status};

use crate::arguments::{Out, Text, required};
use crate::failure::code_of;

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_alloc_on(
    cluster: Option<&Cluster>,
    name: Text,
    rows: u64,
    row_bytes: u64,
    servers: Option<NonNull<u32>>,
    count: usize,
) -> c_int {
    code_of(|| {
        let cluster = required(cluster, "cluster")?;
        let space = if count > cluster.space().n() as usize {
            cluster.present_space()?
        } else {
            cluster.space()
        };
        let n = space.n();
        if count > n as usize {
            return Err(Error::Usage(format!(
                "{count} servers are listed, but this cluster has only {n}"
            ))
            .into());
        }
        let first = if count == 0 {
            NonNull::dangling()
        } else {
            required(servers, "servers")?
        };
        // SAFETY: the caller guarantees that `servers` holds `count` IDs during this call.
        let servers = unsafe { NonNull::slice_from_raw_parts(first, count).as_ref() };
        let parts = cluster.split_rows(rows, row_bytes, servers)?;
        let name = Some(name.required("name")?.to_owned());
        let spec = AllocationSpec {
            size: rows * row_bytes,
            name,
            parts,
            flexible: servers.is_empty(),
            ..AllocationSpec::default()
        };
        cluster.session()?.allocate(spec)?;
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_shard_count(cluster: Option<&Cluster>) -> usize {
    cluster.map_or(0, |cluster| cluster.shards().len())
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_shard(
    cluster: Option<&Cluster>,
    index: usize,
    server: Out<'_, u32>,
    offset: Out<'_, u64>,
    len: Out<'_, u64>,
) -> c_int {
    code_of(|| {
        let cluster = required(cluster, "cluster")?;
        let shards = cluster.shards();
        let missing = || {
            Error::Usage(format!(
                "there is no shard {index}: use an index below {}",
                shards.len()
            ))
        };
        let shard = shards.get(index).ok_or_else(missing)?;
        server.set(shard.server);
        offset.set(shard.bytes.start);
        len.set(shard.bytes.end - shard.bytes.start);
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_local_server(cluster: Option<&Cluster>, server: Out<'_, u32>) -> c_int {
    code_of(|| {
        let cluster = required(cluster, "cluster")?;
        let none = || Error::Metadata {
            status: Status::NotFound,
            message: "no server is on this machine".to_owned(),
        };
        server.set(cluster.local_server()?.ok_or_else(none)?);
        Ok(())
    })
}
