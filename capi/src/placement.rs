//! The C functions that allocate on chosen servers, and that report which server stores which bytes
//! of an allocation, or which patch of an array.

use std::ffi::c_int;
use std::ptr::NonNull;

use mcomp_client::array::UntypedArray;
use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Error, Status};

use crate::arguments::{Out, Text, buffer, required};
use crate::array::store;
use crate::client::Client;
use crate::failure::{code_of, with};

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_alloc_on(
    cluster: Option<&Client>,
    name: Text,
    rows: u64,
    row_bytes: u64,
    servers: Option<NonNull<u32>>,
    count: usize,
) -> c_int {
    with(cluster, |cluster| {
        let space = if count > cluster.space().n() as usize {
            cluster.present_space()?
        } else {
            cluster.space()
        };
        let n = space.n();
        if count > n as usize {
            return Err(Error::Usage(format!(
                "{count} servers are listed, but this cluster has only {n}"
            )));
        }
        // SAFETY: the caller guarantees that `servers` holds `count` IDs during this call.
        let servers = unsafe { buffer(servers, count, "servers")?.as_ref() };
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
extern "C" fn mcomp_shard_count(handle: Option<&Client>) -> usize {
    handle.map_or(0, |handle| handle.cluster.shards().len())
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_shard(
    handle: Option<&Client>,
    index: usize,
    server: Out<'_, u32>,
    offset: Out<'_, u64>,
    len: Out<'_, u64>,
) -> c_int {
    code_of(|| {
        let shards = required(handle, "handle")?.cluster.shards();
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
extern "C" fn mcomp_local_server(cluster: Option<&Client>, server: Out<'_, u32>) -> c_int {
    with(cluster, |cluster| {
        let none = || Error::Metadata {
            status: Status::NotFound,
            message: "no server is on this machine".to_owned(),
        };
        server.set(cluster.local_server()?.ok_or_else(none)?);
        Ok(())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_local_patch(
    array: Option<&Client>,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let array = required(array, "array")?.array()?;
        let is_local = |server| array.handle().is_on_this_machine(server);
        // SAFETY: the caller provides room for `ndim` numbers at each pointer.
        Ok(unsafe { store_patch_of(array, is_local, ndim, start, count) }?)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_server_patch(
    array: Option<&Client>,
    server: u32,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let array = required(array, "array")?.array()?;
        if server >= array.handle().space().n() {
            let n = array.handle().present_space()?.n();
            if server >= n {
                let message = format!("there is no server {server}: use an ID below {n}");
                return Err(Error::Usage(message).into());
            }
        }
        // SAFETY: the caller provides room for `ndim` numbers at each pointer.
        Ok(unsafe { store_patch_of(array, |holder| Ok(holder == server), ndim, start, count) }?)
    })
}

/// Finds the patch that the chosen servers hold, and stores it in `start` and `count`.
///
/// # Safety
/// `start` and `count` must each be NULL or have room for `ndim` numbers.
unsafe fn store_patch_of(
    array: &UntypedArray,
    is_chosen: impl Fn(u32) -> Result<bool, Error>,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
) -> Result<(), Error> {
    array.check_ndim(ndim)?;
    let layout = array.layout();
    let axis = layout.split_axis();
    let mut lengths = array.shape()?;
    let Some(&rows) = lengths.get(axis) else {
        return Err(Error::Usage(
            "an array without dimensions is not divided into patches: use mcomp_shard".to_owned(),
        ));
    };
    let found = layout.joined_shards(array.handle(), 0..rows, is_chosen)?;
    let mut corner = vec![0; ndim];
    corner[axis] = found.start;
    lengths[axis] = found.end - found.start;
    // SAFETY: the caller provides room for `ndim` numbers, and the array has `ndim` dimensions.
    unsafe {
        store(&corner, start);
        store(&lengths, count);
    }
    Ok(())
}
