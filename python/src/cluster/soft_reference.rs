//! The Python wrapper for a soft reference, which keeps a replaced value readable.

use pyo3::prelude::*;

use super::{Allocation, Cluster};
use crate::buffer::Detached;
use crate::error::call;

/// Keeps an allocation readable after it has been replaced or removed, until this object is
/// destroyed or a writer needs the memory.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct SoftReference {
    reference: Detached<mcomp_client::SoftReference>,
    cluster: Cluster,
}

impl SoftReference {
    pub(crate) fn new(reference: mcomp_client::SoftReference, cluster: Cluster) -> SoftReference {
        SoftReference {
            reference: Detached::new(reference),
            cluster,
        }
    }
}

#[pymethods]
impl SoftReference {
    /// The metadata of the referenced allocation, as recorded when this reference was created.
    #[getter]
    fn allocation(&self) -> Allocation {
        Allocation(self.reference.allocation().clone())
    }

    /// Returns a handle for reading the allocation. Reads succeed even after the allocation is
    /// freed, but fail once this object is destroyed or the cluster revokes the reference.
    fn open(&self, py: Python<'_>) -> PyResult<Cluster> {
        let client = call(py, || self.reference.open(&self.cluster.client))?;
        Ok(Cluster {
            client,
            ..self.cluster.clone()
        })
    }

    /// Whether this process's session with the cluster has expired, which also invalidates the
    /// reference.
    fn has_expired(&self, py: Python<'_>) -> PyResult<bool> {
        call(py, || self.reference.has_expired())
    }
}
