//! The Python wrapper for a held cluster-wide lock.

use std::sync::{Arc, Mutex, PoisonError};

use pyo3::prelude::*;

use super::{Cluster, HeldLock};
use crate::error::call;

/// A cluster-wide lock that this process holds.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct Lock {
    /// The lock, and its registration if it fences a thread. `None` once it has been released.
    lock: Mutex<Option<(mcomp_client::Lock, Option<Arc<HeldLock>>)>>,
    cluster: Py<Cluster>,
    /// The encoded fencing token, for `Cluster.with_token` in another process.
    #[pyo3(get)]
    token: Vec<u8>,
}

impl Lock {
    pub(super) fn new(
        lock: mcomp_client::Lock,
        held: Option<Arc<HeldLock>>,
        cluster: Py<Cluster>,
    ) -> Lock {
        Lock {
            token: lock.fence().emit().to_vec(),
            lock: Mutex::new(Some((lock, held))),
            cluster,
        }
    }

    fn take(&self) -> Option<mcomp_client::Lock> {
        let mut lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        lock.take().map(|(lock, _)| lock)
    }
}

#[pymethods]
impl Lock {
    /// A client whose requests carry the lock's fencing token, so that the servers can reject its
    /// writes if we lose the lock. `None` once the lock has been released.
    #[getter]
    fn cluster(&self) -> Option<Cluster> {
        let lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        lock.as_ref()
            .map(|(lock, _)| self.cluster.get().fenced(lock.fence()))
    }

    /// Releases the lock. Further calls do nothing.
    fn release(&self, py: Python<'_>) -> PyResult<()> {
        match self.take() {
            Some(lock) => call(py, || lock.unlock()),
            None => Ok(()),
        }
    }

    /// Releases the lock, and waits until the servers of these handles reject its fencing token.
    fn revoke(&self, py: Python<'_>, handles: Vec<Bound<'_, Cluster>>) -> PyResult<()> {
        let clients: Vec<_> = handles.iter().map(|handle| &handle.get().client).collect();
        match self.take() {
            Some(lock) => call(py, || lock.revoke(&clients)),
            None => Ok(()),
        }
    }

    /// Releases the lock while an exception propagates. This neither waits for an outage to end nor
    /// reports a failure, because the session keeps trying in the background.
    fn discard(&self, py: Python<'_>) -> PyResult<()> {
        let lock = self.take();
        call(py, || {
            drop(lock);
            Ok(())
        })
    }
}
