//! Checks large copies against the free memory, and collects garbage before anything is refused.

use mcomp_client::LARGE_COPY_BYTES;
use pyo3::exceptions::PyMemoryError;
use pyo3::prelude::*;

use crate::error::call;

/// Raises `MemoryError`, with `remedy` as its advice, if this process has no room for `nbytes` more
/// bytes.
#[pyfunction]
pub(crate) fn check_copy(py: Python<'_>, nbytes: u64, remedy: &str) -> PyResult<()> {
    // A small read must not pay for releasing the GIL.
    if nbytes < LARGE_COPY_BYTES {
        return Ok(());
    }
    retry_without_garbage(py, || call(py, || mcomp_client::check_copy(nbytes, remedy)))
}

/// Calls `attempt` again after a `MemoryError`, if the garbage collector finds anything. That
/// collector counts objects rather than bytes, so a reference cycle can keep a huge copy for long.
pub(crate) fn retry_without_garbage<T>(
    py: Python<'_>,
    attempt: impl Fn() -> PyResult<T>,
) -> PyResult<T> {
    match attempt() {
        Err(error) if error.is_instance_of::<PyMemoryError>(py) => {
            let collected: usize = py.import("gc")?.call_method0("collect")?.extract()?;
            if collected > 0 { attempt() } else { Err(error) }
        }
        result => result,
    }
}
