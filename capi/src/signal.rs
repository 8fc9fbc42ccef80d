//! The C functions that wait for a word of memory to change, and those that wake the waiters.

use std::ffi::c_int;
use std::ptr::NonNull;
use std::time::Duration;

use mcomp_client::Signal;

use crate::arguments::{Out, buffer, required};
use crate::client::Client;
use crate::failure::{Failure, code_of, with};

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_write_signal(
    cluster: Option<&Client>,
    addr: u64,
    data: Option<NonNull<u8>>,
    len: usize,
    counters: Option<&Client>,
    counter: u64,
) -> c_int {
    with(cluster, |cluster| {
        let signal = Signal {
            counters: &required(counters, "counters")?.cluster,
            addr: counter,
        };
        // SAFETY: the caller guarantees `len` readable bytes at `data` during this call. If they
        // lie in mapped cluster memory, the client copies them before the write can modify them.
        cluster.write_and_signal(addr, unsafe { buffer(data, len, "data")?.as_ref() }, signal)
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_wait(
    cluster: Option<&Client>,
    addr: u64,
    seen: u64,
    timeout_ms: u64,
    value: Out<'_, u64>,
) -> c_int {
    code_of(|| {
        let changed = required(cluster, "cluster")?.cluster.wait(
            addr,
            seen,
            Duration::from_millis(timeout_ms),
        )?;
        let timeout = || {
            Failure::timeout(&format!(
                "the word at {addr} is still {seen} after {timeout_ms} ms"
            ))
        };
        value.set(changed.ok_or_else(timeout)?);
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_wait_at_least(
    cluster: Option<&Client>,
    addr: u64,
    minimum: u64,
    timeout_ms: u64,
    value: Out<'_, u64>,
) -> c_int {
    code_of(|| {
        let reached = required(cluster, "cluster")?.cluster.wait_at_least(
            addr,
            minimum,
            Duration::from_millis(timeout_ms),
        )?;
        let timeout = || {
            Failure::timeout(&format!(
                "the word at {addr} is below {minimum} after {timeout_ms} ms"
            ))
        };
        value.set(reached.ok_or_else(timeout)?);
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_notify(cluster: Option<&Client>, addr: u64) -> c_int {
    with(cluster, |cluster| cluster.notify(addr).map(drop))
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_barrier(
    cluster: Option<&Client>,
    addr: u64,
    parties: u32,
    timeout_ms: u64,
) -> c_int {
    with(cluster, |cluster| {
        cluster
            .barrier(addr, parties)?
            .wait(Duration::from_millis(timeout_ms))
            .map(drop)
    })
}
