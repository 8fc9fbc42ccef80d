//! The C functions that allocate on chosen servers, and that report which server stores which bytes
//! of an allocation, or which patch of an array.

use std::ffi::c_int;
use std::ptr::NonNull;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Error, Status};

use crate::arguments::{Out, Text, required};
use crate::array::{check_ndim, layout_of, name_of, store};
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
extern "C" fn mcomp_shard_count(handle: Option<&Cluster>) -> usize {
    handle.map_or(0, |handle| handle.shards().len())
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_shard(
    handle: Option<&Cluster>,
    index: usize,
    server: Out<'_, u32>,
    offset: Out<'_, u64>,
    len: Out<'_, u64>,
) -> c_int {
    code_of(|| {
        let shards = required(handle, "handle")?.shards();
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

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_local_patch(
    array: Option<&Cluster>,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let array = required(array, "array")?;
        let is_local = |server| array.is_on_this_machine(server);
        // SAFETY: the caller provides room for `ndim` numbers at each pointer.
        Ok(unsafe { store_patch_of(array, is_local, ndim, start, count) }?)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_server_patch(
    array: Option<&Cluster>,
    server: u32,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let array = required(array, "array")?;
        if server >= array.space().n() {
            let n = array.present_space()?.n();
            if server >= n {
                let message = format!("there is no server {server}: use an ID below {n}");
                return Err(Error::Usage(message).into());
            }
        }
        // SAFETY: the caller provides room for `ndim` numbers at each pointer.
        Ok(unsafe { store_patch_of(array, |holder| Ok(holder == server), ndim, start, count) }?)
    })
}

/// Finds the patch that the chosen servers hold, and stores it in `start` and `count`. As in
/// Python's `_shards.py`, a row belongs to the server that holds its first byte.
///
/// # Safety
/// `start` and `count` must each be NULL or have room for `ndim` numbers.
unsafe fn store_patch_of(
    array: &Cluster,
    is_chosen: impl Fn(u32) -> Result<bool, Error>,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
) -> Result<(), Error> {
    let layout = layout_of(array)?;
    check_ndim(array, &layout, ndim)?;
    let axis = layout.split_axis()?;
    let mut lengths = layout.current_shape(array)?;
    let rows_starting_before = |offset: u64| match layout.strides[axis] {
        // The rows are empty, so they all start at offset 0.
        0 if offset == 0 => 0,
        0 => lengths[axis],
        stride => offset.div_ceil(stride).min(lengths[axis]),
    };

    let mut found = 0..0;
    for shard in array.shards() {
        let rows = rows_starting_before(shard.bytes.start)..rows_starting_before(shard.bytes.end);
        if rows.is_empty() || !is_chosen(shard.server)? {
            continue;
        }
        if found.is_empty() {
            found = rows;
        } else if found.end == rows.start {
            found.end = rows.end;
        } else {
            return Err(Error::Usage(format!(
                "the shards {found:?} and {rows:?} of {:?} are not adjacent, so they are not one \
                 patch: list them with mcomp_shard",
                name_of(array)
            )));
        }
    }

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
