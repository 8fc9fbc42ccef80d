//! Queues of byte strings.

use pyo3::prelude::*;

use crate::buffer::Buffer;
use crate::error::{call, time_limit};

/// A queue that this process has opened. Timeouts are in seconds.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct Queue(pub(crate) mcomp_client::Queue);

#[pymethods]
impl Queue {
    #[getter]
    fn capacity(&self) -> u32 {
        self.0.capacity()
    }

    #[getter]
    fn max_item_len(&self) -> u32 {
        self.0.max_item_len()
    }

    fn count(&self, py: Python<'_>) -> PyResult<u64> {
        call(py, || self.0.count())
    }

    fn put(&self, py: Python<'_>, data: &Bound<'_, PyAny>, timeout: Option<f64>) -> PyResult<bool> {
        let (buffer, timeout) = (Buffer::readable(data)?, time_limit(timeout)?);
        let bytes = buffer.bytes();
        call(py, || self.0.put(bytes, timeout))
    }

    fn get(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Option<Vec<u8>>> {
        let timeout = time_limit(timeout)?;
        call(py, || self.0.get(timeout))
    }
}
