//! [`Dataset`]: an open snapshot, and the call that makes one.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mcomp_client::Outcome;
use mcomp_config::{Config, ConfigError, Search};
use mcomp_snapshot::file::{Chain, FileError, FileKeys, Unsigned};
use mcomp_snapshot::{PrefixRestore, SnapshotError, create_cancellable, file_keys};
use pyo3::prelude::*;

use crate::buffer::{Buffer, Offsets};
use crate::cluster::{Allocation, Cluster};
use crate::error::{call_with, cancellation, exception, report};

/// The names of a snapshot, and their bytes. Its files stay open.
#[pyclass(frozen, weakref, module = "mcomp._core")]
pub(crate) struct Dataset(mcomp_snapshot::Dataset);

/// A new snapshot.
#[pyclass(frozen, get_all, module = "mcomp._core")]
pub(crate) struct Created {
    /// Path of the file on the machine of `master`.
    path: PathBuf,
    /// Id and address of the snapshot process that has written the file.
    master: String,
    cut: String,
    /// The first names that changed during the cut; `None` if the file has no names at all.
    missing: Option<Vec<String>>,
    poisoned_blocks: u64,
}

/// Makes a full snapshot. `progress` gets the bytes saved so far, and in total.
#[pyfunction]
pub(crate) fn create_snapshot(
    py: Python<'_>,
    cluster: &Cluster,
    progress: Py<PyAny>,
) -> PyResult<Created> {
    let (master, created) = call(py, || {
        create_cancellable(&cluster.settings, false, &cancellation(), &mut |at| {
            report(&progress, at.done, at.total)
        })
    })?;
    Ok(Created {
        path: created.path.into(),
        master,
        cut: created.cut.to_string(),
        missing: created.allocations.map(|_| created.missing),
        poisoned_blocks: created.poisoned_blocks,
    })
}

#[pymethods]
impl Dataset {
    /// Opens a snapshot and its ancestors. Their signatures are not checked yet.
    #[new]
    fn new(py: Python<'_>, path: PathBuf) -> PyResult<Dataset> {
        call(py, || mcomp_snapshot::Dataset::of(Chain::open(path)?)).map(Dataset)
    }

    /// Checks the signatures with the secret of `cluster`, or else with that of the default
    /// mcomp.cfg, if there is one.
    fn authenticate(
        &self,
        py: Python<'_>,
        cluster: Option<&Cluster>,
        unsigned: bool,
    ) -> PyResult<()> {
        call(py, || {
            let keys = match cluster {
                Some(cluster) => file_keys(&cluster.settings),
                None => default_keys(),
            };
            let keys = match keys {
                Ok(keys) => keys,
                Err(_) if unsigned => None,
                Err(error) => return Err(unchecked(self.0.path(), &error).into()),
            };
            let unsigned = if unsigned {
                Unsigned::Accept
            } else {
                Unsigned::Reject
            };
            self.0.chain().authenticate(keys.as_ref(), unsigned)?;
            Ok(())
        })
    }

    #[getter]
    fn path(&self) -> &Path {
        self.0.path()
    }

    #[getter]
    fn cut(&self) -> String {
        self.0.chain().meta().cut.to_string()
    }

    /// Text that is the same only for the same files.
    #[getter]
    fn fingerprint(&self) -> String {
        self.0.chain().fingerprint()
    }

    fn names(&self, prefix: &str) -> Vec<String> {
        self.0.names(prefix).map(str::to_owned).collect()
    }

    /// The allocation that had the name. Its addresses are those of the snapshot.
    fn find(&self, py: Python<'_>, name: &str) -> PyResult<Allocation> {
        self.0
            .find(name)
            .map(|found| found.clone().into())
            .map_err(|error| exception_of(py, &error))
    }

    /// Reads as many bytes of a name as `into` has.
    fn read_into(
        &self,
        py: Python<'_>,
        name: &str,
        offset: u64,
        into: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let mut buffer = Buffer::writable(into)?;
        let bytes = buffer.bytes_mut();
        call(py, || self.0.read_at(name, offset, bytes))
    }

    /// Reads `length` bytes of a name from each offset into `into`, one run after the other.
    fn gather(
        &self,
        py: Python<'_>,
        name: &str,
        offsets: Offsets,
        length: usize,
        into: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let mut buffer = Buffer::writable(into)?;
        let bytes = buffer.bytes_mut();
        call(py, || {
            self.0
                .gather(name, &offsets.0, length, bytes, &cancellation())
        })
    }

    /// Restores the names with a prefix, and returns their new names. `progress` gets the bytes so
    /// far, and in total.
    fn restore(
        &self,
        py: Python<'_>,
        cluster: &Cluster,
        prefix: &str,
        to: &str,
        progress: Py<PyAny>,
    ) -> PyResult<Vec<String>> {
        call(py, || {
            let restore = PrefixRestore::prepare(&self.0, prefix, to)?;
            let mut progress = |done, total| report(&progress, done, total);
            restore.run(
                &cluster.client,
                &cluster.session,
                &cancellation(),
                &mut progress,
            )?;
            Ok(restore.names().map(str::to_owned).collect())
        })
    }
}

/// Keys of the default mcomp.cfg. An invalid file is an error, because it may name a secret.
fn default_keys() -> Result<Option<FileKeys>, SnapshotError> {
    match Config::load(&Search::of_process(None)) {
        Ok(config) => file_keys(&config),
        Err(ConfigError::NotFound { .. }) => Ok(None),
        Err(error) => Err(SnapshotError::Config(error.to_string())),
    }
}

fn unchecked(path: &Path, error: &SnapshotError) -> FileError {
    FileError::Unproved {
        path: path.to_owned(),
        why: format!("its signature cannot be checked: {error}"),
    }
}

fn call<T: Send>(
    py: Python<'_>,
    run: impl FnOnce() -> Result<T, SnapshotError> + Send,
) -> PyResult<T> {
    call_with(py, run, exception_of)
}

/// The exception for an error. Advice about flags of the command becomes advice for Python.
fn exception_of(py: Python<'_>, error: &SnapshotError) -> PyErr {
    let outcome = if error.outcome_unknown() {
        Outcome::Unknown
    } else {
        Outcome::Fail
    };
    let message = match error {
        SnapshotError::File(FileError::Unproved { path, why }) => format!(
            "{} is not accepted: {why}; use open_snapshot(path, unsigned=True) if you trust its \
             origin",
            path.display()
        ),
        SnapshotError::File(FileError::Poisoned { path, first, .. }) => format!(
            "the block at {first:#x} of {} was torn or lost at the cut: use another snapshot, or \
             accept its older bytes with `mcomp restore --prefix PREFIX --accept-loss`",
            path.display()
        ),
        error => error.to_string(),
    };
    let kind = match error {
        SnapshotError::File(FileError::Io { source, .. })
            if source.kind() == ErrorKind::NotFound =>
        {
            "not_found"
        }
        SnapshotError::File(FileError::Io { source, .. })
            if source.kind() == ErrorKind::PermissionDenied =>
        {
            "denied"
        }
        error => error.kind(),
    };
    exception(py, kind, outcome, &message)
}
