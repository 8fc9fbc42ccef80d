//! Locks of the cluster.

use std::sync::{Mutex, PoisonError};

use pyo3::prelude::*;

use super::Cluster;
use crate::error::call;

/// A lock that this process holds.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct Lock {
    /// `None` after its release.
    lock: Mutex<Option<mcomp_client::Lock>>,
    cluster: Py<Cluster>,
}

impl Lock {
    pub(crate) fn new(lock: mcomp_client::Lock, cluster: Py<Cluster>) -> Lock {
        Lock {
            lock: Mutex::new(Some(lock)),
            cluster,
        }
    }
}

#[pymethods]
impl Lock {
    /// The cluster with the fencing token of the lock. The servers reject its writes after the lock
    /// was lost.
    #[getter]
    fn cluster(&self) -> Option<Cluster> {
        let lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        lock.as_ref()
            .map(|lock| self.cluster.get().fenced(lock.fence()))
    }

    /// Releases the lock. Later calls have no effect.
    fn release(&self, py: Python<'_>) -> PyResult<()> {
        let lock = self
            .lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        match lock {
            Some(lock) => call(py, || lock.unlock()),
            None => Ok(()),
        }
    }
}
