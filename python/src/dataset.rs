//! Snapshots for Python: creating one, and reading or restoring the named allocations in its files
//! through a [`Dataset`].

use std::io::ErrorKind;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use mcomp_client::snapshot::requests::check_complete;
use mcomp_client::snapshot::{RequestError, SnapshotOptions};
use mcomp_client::{Outcome, Status};
use mcomp_config::{Config, ConfigError, Search};
use mcomp_snapshot::file::{Chain, FileError, Unsigned};
use mcomp_snapshot::{
    PrefixRestore, SnapshotError, check_origin, keys_for_file, snapshotter_status,
};
use pyo3::prelude::*;

use crate::buffer::Buffer;
use crate::cluster::{Allocation, Cluster};
use crate::error::{call_with, cancellation, duration, exception, kind_of, report};
use crate::strided::Selection;

/// An open snapshot, from which we can read named allocations without a running cluster. Its files
/// stay open for as long as this object exists.
#[pyclass(frozen, weakref, module = "mcomp._core")]
pub(crate) struct Dataset(mcomp_snapshot::Dataset);

/// Describes a snapshot that was just created.
#[pyclass(frozen, get_all, module = "mcomp._core")]
pub(crate) struct Created {
    /// The path of the snapshot file, on the machine where `master` runs.
    path: PathBuf,
    /// The ID and address of the snapshot process that wrote the file.
    master: String,
    /// The ID of the snapshot's cut, the instant that it captures.
    cut: String,
    /// What has slowed the snapshot down or is wrong with its folder, if anything.
    flaw: Option<String>,
}

/// Creates a snapshot. `progress` is called with the number of bytes saved so far and the total.
#[pyfunction]
pub(crate) fn create_snapshot(
    py: Python<'_>,
    cluster: &Cluster,
    keep: Option<NonZeroU32>,
    incremental: bool,
    temporary: bool,
    progress: Py<PyAny>,
) -> PyResult<Created> {
    let (master, created) = call(py, || {
        let options = SnapshotOptions {
            incremental,
            keep,
            temporary,
        };
        let (master, created) = cluster
            .client
            .request_snapshot(options, &mut |at| report(&progress, at.done, at.total))?;
        check_complete(&created)?;
        Ok((master, created))
    })?;
    Ok(Created {
        flaw: created.warning,
        path: created.path.into(),
        master,
        cut: created.cut.to_string(),
    })
}

/// Returns the age in milliseconds of the newest snapshot in the master's folder, if there is one.
/// Waits for at most `timeout` seconds.
#[pyfunction]
pub(crate) fn snapshot_age(
    py: Python<'_>,
    cluster: &Cluster,
    timeout: f64,
) -> PyResult<Option<u64>> {
    let config = cluster.settings.with_timeout(duration(timeout)?);
    let status = call(py, || snapshotter_status(&config, config.snapshot().master))?;
    Ok(status.age_ms)
}

#[pymethods]
impl Dataset {
    /// Opens a snapshot file and, if it is incremental, the earlier files that it builds on. This
    /// doesn't check their signatures; call `authenticate` for that.
    #[new]
    fn new(py: Python<'_>, path: PathBuf) -> PyResult<Dataset> {
        call(py, || mcomp_snapshot::Dataset::of(Chain::open(path)?)).map(Dataset)
    }

    /// Checks the files' origin, using the secret of `cluster`. Without a cluster, we use the
    /// secret of the default mcomp.cfg, if there is one. With `unsigned`, we also accept files that
    /// have no signature, or whose signature we have no key to check.
    fn authenticate(
        &self,
        py: Python<'_>,
        cluster: Option<&Cluster>,
        unsigned: bool,
    ) -> PyResult<()> {
        call(py, || {
            let chain = self.0.chain();
            let config = match cluster {
                Some(cluster) => Ok(Some(Config::clone(&cluster.settings))),
                None => default_config(),
            };
            let loaded = config.and_then(|config| {
                let keys = keys_for_file(config.as_ref(), chain.newest())?;
                Ok((config, keys))
            });
            let (config, keys) = match loaded {
                Ok(loaded) => loaded,
                Err(_) if unsigned => (None, keys_for_file(None, chain.newest())?),
                Err(error) => return Err(unchecked(self.0.path(), &error).into()),
            };
            let unsigned = if unsigned {
                Unsigned::Accept
            } else {
                Unsigned::Reject
            };
            check_origin(config.as_ref(), chain, keys.as_ref(), unsigned)?;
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

    #[getter]
    fn kind(&self) -> &'static str {
        self.0.chain().meta().kind.word()
    }

    /// A hash that identifies the snapshot's files, so that another process can check that it has
    /// opened the same ones.
    #[getter]
    fn fingerprint(&self) -> String {
        self.0.chain().fingerprint()
    }

    fn names(&self, prefix: &str) -> Vec<String> {
        self.0.names(prefix).map(str::to_owned).collect()
    }

    /// Returns the allocation that had this name when the snapshot was taken. Its address refers to
    /// the snapshot, not to the live cluster.
    fn find(&self, py: Python<'_>, name: &str) -> PyResult<Allocation> {
        self.0
            .find(name)
            .map(|found| Allocation(found.clone()))
            .map_err(|error| exception_of(py, &error))
    }

    /// Returns the dataset of `mcomp.xarray` that a variable belongs to.
    fn dataset_of(&self, py: Python<'_>, variable: &Allocation) -> PyResult<Allocation> {
        let find = |name: &str| Ok(self.0.find(name).ok().cloned());
        let dataset = mcomp_client::array::dataset_of(&variable.0, find);
        dataset
            .map(Allocation)
            .map_err(|error| crate::error::exception_of(py, &error))
    }

    /// Fills the buffer `into` with the bytes of the allocation `name`, starting at `offset`.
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

    /// Reads the selected bytes of the allocation `name`, and stores them back to back in `into`.
    fn read_strided(
        &self,
        py: Python<'_>,
        name: &str,
        selection: Selection,
        into: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let Selection(starts, layout) = &selection;
        let starts = &starts[..];
        let mut buffer = Buffer::writable(into)?;
        let bytes = buffer.bytes_mut();
        call(py, || {
            self.0
                .read_strided(name, starts, &layout.0, bytes, &cancellation())
        })
    }

    /// Restores the name `prefix` and the names below it into `cluster`, replacing that
    /// prefix with `to`. Returns their new names. `progress` is called with the number of bytes
    /// restored so far and the total.
    fn restore(
        &self,
        py: Python<'_>,
        cluster: &Cluster,
        prefix: &str,
        to: &str,
        progress: Py<PyAny>,
    ) -> PyResult<Vec<String>> {
        let client = cluster.access(py, |_| cluster.writer())?;
        call(py, || {
            let restore = PrefixRestore::prepare(&self.0, prefix, to)?;
            let mut progress = |done, total| report(&progress, done, total);
            restore.run(&client, &cluster.session, &cancellation(), &mut progress)?;
            Ok(restore.names().map(str::to_owned).collect())
        })
    }
}

/// Loads the default mcomp.cfg, if there is one. An invalid file is an error, because it might name
/// a secret, and ignoring it would skip the check of signatures.
fn default_config() -> Result<Option<Config>, SnapshotError> {
    match Config::load(&Search::of_process(None)) {
        Ok(config) => Ok(Some(config)),
        Err(ConfigError::NotFound { .. }) => Ok(None),
        Err(error) => Err(SnapshotError::config(error.to_string())),
    }
}

fn unchecked(path: &Path, error: &SnapshotError) -> FileError {
    FileError::Unauthenticated {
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

/// Converts a snapshot error to a Python exception. Where the message recommends a flag of the
/// `mcomp` command, we substitute advice that suits a Python program.
fn exception_of(py: Python<'_>, error: &SnapshotError) -> PyErr {
    let outcome = if error.outcome_unknown() {
        Outcome::Unknown
    } else {
        Outcome::Fail
    };
    let message = match error {
        SnapshotError::File(FileError::Unauthenticated { path, why }) => format!(
            "{} is not accepted: {why}; it might be forged, so use open_snapshot(path, \
             unsigned=True) only if you trust everyone who can have written or replaced it",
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
        SnapshotError::Request(RequestError::Rejected {
            status: Status::Full,
            ..
        }) => "snapshot_full",
        SnapshotError::Cluster(error) => kind_of(error),
        error => error.kind(),
    };
    exception(py, kind, outcome, &message)
}
