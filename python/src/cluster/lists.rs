//! Reads ranges of many allocations at once, for `mcomp.ragged`.

use mcomp_client::{Error, RangeList, Status, gather_lists};
use pyo3::prelude::*;

use super::Cluster;
use crate::buffer::{Buffer, Offsets};
use crate::error::call;
use crate::resident::refresh_limit;

/// The fields of a [`RangeList`], in their order.
type Arguments<'py> = (
    Vec<Py<Cluster>>,
    Offsets,
    Offsets,
    Offsets,
    Bound<'py, PyAny>,
);

/// Fills the buffer of each `(handles, sources, starts, lengths, into)`, in one round trip.
#[pyfunction]
pub(crate) fn read_lists(py: Python<'_>, arguments: Vec<Arguments<'_>>) -> PyResult<()> {
    let mut buffers = Vec::new();
    let mut clusters = Vec::new();
    for (handles, .., into) in &arguments {
        buffers.push(Buffer::writable(into)?);
        clusters.extend(handles.iter().map(Py::get));
    }
    let mut lists = Vec::new();
    for ((handles, sources, starts, lengths, _), buffer) in arguments.iter().zip(&mut buffers) {
        lists.push(RangeList {
            handles: handles.iter().map(|handle| &handle.get().client).collect(),
            sources,
            offsets: starts,
            lengths,
            into: buffer.bytes_mut(),
        });
    }
    refresh_limit(py)?;
    call(py, || {
        gather_lists(lists).map_err(|error| with_name(error, &clusters))
    })
}

/// A "not found" error doesn't say which allocation is gone, so we read a byte of each to name it.
fn with_name(error: Error, clusters: &[&Cluster]) -> Error {
    if !error.is_metadata(Status::NotFound) {
        return error;
    }
    for cluster in clusters {
        if let Err(ended) = cluster.client.read_vec(0, 1)
            && ended.is_metadata(Status::NotFound)
        {
            return cluster.with_name(ended);
        }
    }
    error
}
