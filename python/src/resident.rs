//! Keeps the pages that we read from local servers within the memory limit of a Dask worker.
//!
//! A worker can start inside a process that has already connected, and its tasks can reach a
//! cluster in many ways. So instead of hooking into its start, we look for a worker before reads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use pyo3::exceptions::PyImportError;
use pyo3::prelude::*;

/// How often reads look for a worker, in milliseconds. Starting a worker takes longer than this.
const INTERVAL_MS: u64 = 10;

/// The number of the interval, counted from 1970, in which we last looked.
static LAST_INTERVAL: AtomicU64 = AtomicU64::new(0);

/// Asks `mcomp._resident` for the limit and applies it, unless we have done so very recently.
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
        // The import fails while the interpreter shuts down, when a destructor might still read.
        Err(error) if error.is_instance_of::<PyImportError>(py) => return Ok(()),
        imported => imported?,
    };
    if let Some(bytes) = module.call_method0("limit")?.extract()? {
        mcomp_client::set_resident_limit(bytes);
    }
    Ok(())
}
