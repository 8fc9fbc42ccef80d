//! The client library for C, and for any language that can call C. The functions are documented in
//! `include/mcomp.h`.
//!
//! This crate only converts arguments and errors, and leaves the work to `mcomp_client`. It needs
//! `unsafe` code to export symbols and to access the caller's strings and buffers. The opaque C
//! pointers are declared as `Option<&T>` or `Option<Box<T>>`, which have the same layout as a
//! nullable pointer. Panics are caught and returned as `MCOMP_BUG`, so that they don't unwind into
//! C.
#![expect(unsafe_code, reason = "exported names, and memory of the caller")]

use mcomp_features as _;

mod arguments;
mod array;
mod client;
mod failure;
mod keys;
mod patch;
mod placement;
mod signal;
mod snapshot;

use std::ffi::{OsStr, c_int};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::ptr::NonNull;

use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::{
    AccumulateOp, Cluster, ElementType, Error, Mapping, Options, Pattern, PinnedPages, Place,
    ask_seeds,
};
use mcomp_config::{Config, HostPort, Search, parse_seeds};

use crate::arguments::{Out, Text, buffer, constant, required};
use crate::client::Client;
use crate::failure::{cancellation, code_of, with};

fn find(cluster: &Cluster, name: &Text) -> Result<Allocation, Error> {
    Place::Named {
        name: name.required("name")?.to_owned(),
        from: 0,
        to: None,
    }
    .allocation(cluster)
}

/// Looks up the allocation with this name. `name` can be NULL if `cluster` is a handle for a single
/// allocation (from `mcomp_open`), in which case we return that allocation.
fn find_or_own(cluster: &Cluster, name: &Text) -> Result<Allocation, Error> {
    match cluster.allocation() {
        Some(own) if name.bytes().is_none() => Ok(own.clone()),
        _ => find(cluster, name),
    }
}

/// Returns the range of `len` bytes starting at `offset`. On overflow the end saturates, so the
/// mapping's bounds check rejects the range.
fn bytes(offset: usize, len: usize) -> Range<usize> {
    offset..offset.saturating_add(len)
}

/// Drops an object that the C caller owned, catching any panic.
fn release<T>(handle: T) {
    code_of(|| {
        drop(handle);
        Ok(())
    });
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_abi_version() -> u32 {
    1
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_connect(config: Text, cluster: Out<'_, Option<Box<Client>>>) -> c_int {
    code_of(|| {
        let handle = required(cluster.0, "cluster")?.write(None);
        let search = Search::of_process(config.bytes().map(|path| OsStr::from_bytes(path).into()));
        *handle = Some(connect(Vec::new(), &search)?);
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_connect_seeds(seeds: Text, cluster: Out<'_, Option<Box<Client>>>) -> c_int {
    code_of(|| {
        let handle = required(cluster.0, "cluster")?.write(None);
        let seeds = parse_seeds(seeds.required("seeds")?)
            .map_err(|error| Error::Usage(error.to_string()))?;
        *handle = Some(connect(seeds, &Search::of_process(None))?);
        Ok(())
    })
}

fn connect(seeds: Vec<HostPort>, search: &Search) -> Result<Box<Client>, Error> {
    let config =
        Config::of_client(seeds, search).map_err(|error| Error::Options(error.to_string()))?;
    let config = ask_seeds(config, &cancellation())?;
    let cluster = Cluster::with_options(Options {
        cancellation: cancellation(),
        ..Options::from_config(&config)
    })?;
    Ok(Client::new(cluster))
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_open(
    cluster: Option<&Client>,
    name: Text,
    handle: Out<'_, Option<Box<Client>>>,
) -> c_int {
    code_of(|| {
        let handle = required(handle.0, "handle")?.write(None);
        let client = required(cluster, "cluster")?;
        *handle = Some(Client::new(client.cluster.open(name.required("name")?)?));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_size(cluster: Option<&Client>) -> u64 {
    cluster.map_or(0, |Client { cluster, .. }| {
        cluster.present_size().unwrap_or_else(|_| cluster.size())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_close(cluster: Option<Box<Client>>) {
    release(cluster);
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_reconnect(cluster: Option<&Client>) -> c_int {
    with(cluster, |cluster| {
        cluster.reconnect();
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_alloc(
    cluster: Option<&Client>,
    name: Text,
    size: u64,
    addr: Out<'_, u64>,
) -> c_int {
    with(cluster, |cluster| {
        let spec = AllocationSpec {
            size,
            name: Some(name.required("name")?.to_owned()),
            // Only a caller that asks for the address needs one contiguous range.
            flexible: addr.0.is_none(),
            ..AllocationSpec::default()
        };
        // The session exists only for this command. When it closes, the allocation stays, and its
        // ownership passes to the cluster.
        let allocation = cluster.session()?.allocate(spec)?;
        addr.set(allocation.addr);
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_find(
    cluster: Option<&Client>,
    name: Text,
    addr: Out<'_, u64>,
    size: Out<'_, u64>,
) -> c_int {
    with(cluster, |cluster| {
        let allocation = find(cluster, &name)?;
        if allocation.is_split() && addr.0.is_some() {
            return Err(Error::Usage(
                "a split allocation has no address: use mcomp_open".to_owned(),
            ));
        }
        addr.set(allocation.addr);
        size.set(allocation.size);
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_free(cluster: Option<&Client>, name: Text) -> c_int {
    with(cluster, |cluster| {
        let allocation = find_or_own(cluster, &name)?;
        cluster
            .session()?
            .free(allocation.addr, Some(allocation.generation))
            .map(drop)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_read(
    cluster: Option<&Client>,
    addr: u64,
    into: Option<NonNull<u8>>,
    len: usize,
) -> c_int {
    with(cluster, |cluster| {
        // SAFETY: the caller provides `len` writable bytes at `into`, for this call's exclusive
        // use.
        cluster.read_at(addr, unsafe { buffer(into, len, "into")?.as_mut() })
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_write(
    cluster: Option<&Client>,
    addr: u64,
    data: Option<NonNull<u8>>,
    len: usize,
) -> c_int {
    with(cluster, |cluster| {
        // SAFETY: the caller guarantees `len` readable bytes at `data` during this call. If they
        // lie in mapped cluster memory, the client copies them before the write can modify them.
        cluster.write_at(addr, unsafe { buffer(data, len, "data")?.as_ref() })
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_gather(
    cluster: Option<&Client>,
    offsets: Option<NonNull<u64>>,
    count: usize,
    len: usize,
    into: Option<NonNull<u8>>,
) -> c_int {
    with(cluster, |cluster| {
        // SAFETY: the caller guarantees `count` readable offsets during this call. We copy them,
        // because they might overlap `into`.
        let offsets = unsafe { buffer(offsets, count, "offsets")?.as_ref() }.to_vec();
        // SAFETY: the caller provides `count * len` writable bytes at `into`, for this call's
        // exclusive use.
        cluster.gather(&offsets, len, unsafe {
            buffer(into, count.saturating_mul(len), "into")?.as_mut()
        })
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_scatter(
    cluster: Option<&Client>,
    offsets: Option<NonNull<u64>>,
    count: usize,
    len: usize,
    data: Option<NonNull<u8>>,
) -> c_int {
    with(cluster, |cluster| {
        let offsets = buffer(offsets, count, "offsets")?;
        let data = buffer(data, count.saturating_mul(len), "data")?;
        // SAFETY: the caller guarantees that both buffers are readable during this call. If they
        // lie in mapped cluster memory, the client reads them before the write can modify them.
        unsafe { cluster.scatter(offsets.as_ref(), len, data.as_ref()) }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_accumulate(
    cluster: Option<&Client>,
    op: c_int,
    element: c_int,
    offsets: Option<NonNull<u64>>,
    count: usize,
    len: usize,
    data: Option<NonNull<u8>>,
) -> c_int {
    with(cluster, |cluster| {
        let op = constant(op, AccumulateOp::from_wire, "op")?;
        let element = constant(element, ElementType::from_wire, "element")?;
        let offsets = buffer(offsets, count, "offsets")?;
        let data = buffer(data, count.saturating_mul(len), "data")?;
        if len == 0 {
            return Ok(());
        }
        let run = Pattern::new(len as u64, &[])?;
        // SAFETY: the caller guarantees that both buffers are readable during this call. If they
        // lie in mapped cluster memory, the client reads them before the servers can modify them.
        let (offsets, data) = unsafe { (offsets.as_ref(), data.as_ref()) };
        cluster.accumulate_strided(op, element, offsets, &run, data.into())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_fill(cluster: Option<&Client>, addr: u64, len: u64, byte: u8) -> c_int {
    with(cluster, |cluster| cluster.fill(addr, len, byte))
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_fetch_add(
    cluster: Option<&Client>,
    addr: u64,
    delta: u64,
    previous: Out<'_, u64>,
) -> c_int {
    with(cluster, |cluster| {
        previous.set(cluster.fetch_add(addr, delta)?);
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_compare_exchange(
    cluster: Option<&Client>,
    addr: u64,
    expected: u64,
    desired: u64,
    previous: Out<'_, u64>,
) -> c_int {
    with(cluster, |cluster| {
        let exchanged = cluster.compare_exchange(addr, expected, desired)?;
        previous.set(exchanged.previous);
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_map(
    cluster: Option<&Client>,
    place: Text,
    mapping: Out<'_, Option<Box<Mapping>>>,
    data: Out<'_, *mut u8>,
    len: Out<'_, usize>,
) -> c_int {
    map_with(
        cluster,
        place,
        mapping,
        data,
        len,
        Cluster::map_range,
        Cluster::map,
    )
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_map_read_only(
    cluster: Option<&Client>,
    place: Text,
    mapping: Out<'_, Option<Box<Mapping>>>,
    data: Out<'_, *mut u8>,
    len: Out<'_, usize>,
) -> c_int {
    map_with(
        cluster,
        place,
        mapping,
        data,
        len,
        Cluster::map_range_read_only,
        Cluster::map_read_only,
    )
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_map_at(
    cluster: Option<&Client>,
    place: Text,
    start: *mut u8,
    mapping: Out<'_, Option<Box<Mapping>>>,
    data: Out<'_, *mut u8>,
    len: Out<'_, usize>,
) -> c_int {
    let start = || {
        NonZeroUsize::new(start.addr())
            .ok_or_else(|| Error::Usage("start is NULL: pass an address".to_owned()))
    };
    let map_range = |cluster: &Cluster, addr, len| cluster.map_range_at(addr, len, start()?);
    map_with(
        cluster,
        place,
        mapping,
        data,
        len,
        map_range,
        |cluster, place| cluster.map_at(place, start()?),
    )
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_renew_after_fork(mapping: Option<&mut Mapping>) -> c_int {
    code_of(|| {
        let mapping = required(mapping, "mapping")?;
        if mapping.is_inherited() {
            *mapping = mapping.renew_after_fork()?;
        }
        Ok(())
    })
}

fn map_with(
    cluster: Option<&Client>,
    place: Text,
    mapping: Out<'_, Option<Box<Mapping>>>,
    data: Out<'_, *mut u8>,
    len: Out<'_, usize>,
    map_range: impl FnOnce(&Cluster, u64, u64) -> Result<Mapping, Error>,
    map_place: impl FnOnce(&Cluster, &str) -> Result<Mapping, Error>,
) -> c_int {
    with(cluster, |cluster| {
        let handle = required(mapping.0, "mapping")?.write(None);
        let mapping = match cluster.allocation() {
            Some(_) if place.bytes().is_none() => map_range(cluster, 0, cluster.present_size()?)?,
            _ => map_place(cluster, place.required("place")?)?,
        };
        let mapping = handle.insert(Box::new(mapping));
        data.set(mapping.as_ptr());
        len.set(mapping.len());
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_sync(mapping: Option<&Mapping>) -> c_int {
    code_of(|| Ok(required(mapping, "mapping")?.sync().map_err(Error::from)?))
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_prefetch(mapping: Option<&Mapping>, offset: usize, len: usize) -> c_int {
    code_of(|| {
        Ok(required(mapping, "mapping")?
            .prefetch(bytes(offset, len))
            .map_err(Error::from)?)
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_pin(
    mapping: Option<&Mapping>,
    offset: usize,
    len: usize,
    pinned: Out<'_, Option<Box<PinnedPages>>>,
) -> c_int {
    code_of(|| {
        let handle = required(pinned.0, "pinned")?.write(None);
        let pages = required(mapping, "mapping")?
            .pin(bytes(offset, len))
            .map_err(Error::from)?;
        *handle = Some(Box::new(pages));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_unpin(pinned: Option<Box<PinnedPages>>) -> c_int {
    code_of(|| Ok(required(pinned, "pinned")?.unpin().map_err(Error::from)?))
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_unmap(mapping: Option<Box<Mapping>>) {
    release(mapping);
}
