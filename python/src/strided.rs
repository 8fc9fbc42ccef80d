//! The arguments with which Python describes strided memory and broadcast data.

use mcomp_client::{Pattern, Source};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::buffer::{Buffer, Offsets};

/// A [`Pattern`], which Python passes as `(run_length, [(count, stride), ...])` with the outermost
/// axis first.
pub(crate) struct Layout(pub(crate) Pattern);

impl FromPyObject<'_, '_> for Layout {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Layout> {
        let (run, axes): (u64, Vec<(u64, u64)>) = object.extract()?;
        let pattern = Pattern::new(run, &axes);
        pattern
            .map(Layout)
            .map_err(|error| PyValueError::new_err(error.to_string()))
    }
}

/// The memory that a call accesses: the bytes that a pattern selects at each of several offsets.
#[derive(FromPyObject)]
pub(crate) struct Selection(pub(crate) Offsets, pub(crate) Layout);

/// The bytes for a write or an accumulation. Python passes a pair: a contiguous buffer, and a
/// layout that says how to broadcast it (or `None`).
pub(crate) struct Data {
    buffer: Buffer,
    layout: Option<Layout>,
}

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Data> {
        let (buffer, layout): (Bound<'_, PyAny>, _) = object.extract()?;
        let buffer = Buffer::readable(&buffer)?;
        Ok(Data { buffer, layout })
    }
}

impl Data {
    pub(crate) fn source(&self) -> PyResult<Source<'_>> {
        let bytes = self.buffer.bytes();
        let Some(Layout(layout)) = &self.layout else {
            return Ok(bytes.into());
        };
        Source::broadcast(bytes, layout).ok_or_else(|| {
            PyValueError::new_err(format!("{} bytes do not fit {layout:?}", bytes.len()))
        })
    }
}
