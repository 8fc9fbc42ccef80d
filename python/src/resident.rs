//! Keeps the pages that we read from local servers within the memory limit of a Dask worker.
//!
//! A Dask worker can start inside a process that is already connected to a cluster, and its tasks
//! can obtain a connection in many ways. So instead of hooking into the worker's startup, we check
//! before reads whether this process contains a worker.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use pyo3::exceptions::PyImportError;
use pyo3::prelude::*;

/// The interval, in milliseconds, at which reads check whether this process contains a Dask worker.
/// A worker takes longer than this to start, so we notice it before its first task reads anything.
const INTERVAL_MS: u64 = 10;

/// When we last checked for a Dask worker, as Unix time in units of [`INTERVAL_MS`].
static LAST_INTERVAL: AtomicU64 = AtomicU64::new(0);

/// Updates the limit on how much server memory stays resident in this process, using the value from
/// `mcomp._resident.limit()`. Does so at most once per [`INTERVAL_MS`].
pub(crate) fn refresh_limit(py: Python<'_>) -> PyResult<()> {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let interval = now.as_millis() as u64 / INTERVAL_MS;
    if LAST_INTERVAL.load(Ordering::Relaxed) == interval {
        return Ok(());
    }
    LAST_INTERVAL.store(interval, Ordering::Relaxed);
    let module = match py.import("mcomp._resident") {
        // Imports fail while the interpreter shuts down, but a destructor might still read from the
        // cluster then. We keep the previous limit, so that the read doesn't fail.
        Err(error) if error.is_instance_of::<PyImportError>(py) => return Ok(()),
        imported => imported?,
    };
    if let Some(bytes) = module.call_method0("limit")?.extract()? {
        mcomp_client::set_resident_limit(bytes);
    }
    Ok(())
}
