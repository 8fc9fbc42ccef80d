//! The Python wrappers for `mcomp_client::array`: an array's layout, and an append in progress.
//!
//! Python selects and converts elements itself, because it follows NumPy's rules for both.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use mcomp_client::Error;
use mcomp_client::array::{self, ArraySpec, Dtype, Growth, Placement};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::cluster::{Allocation, AppendKey, Cluster, Keys};
use crate::error::{call, exception_of};

/// The contents of an array's label. Sizes, strides and offsets are in bytes.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct Layout(array::Layout);

/// The start and the end of a range of rows.
type Rows = (u64, u64);

/// Like [`call`], for a function that never waits, and so can keep the GIL.
fn compute<T>(py: Python<'_>, run: impl FnOnce() -> Result<T, Error>) -> PyResult<T> {
    run().map_err(|error| exception_of(py, &error))
}

#[pymethods]
impl Layout {
    /// Lays out a new array. `dtype` is the type's description in JSON.
    #[new]
    fn new(
        py: Python<'_>,
        dtype: &str,
        itemsize: u64,
        shape: Vec<u64>,
        maxshape: Option<Vec<u64>>,
        order: &str,
        align_rows: bool,
    ) -> PyResult<Layout> {
        compute(py, || {
            let spec = ArraySpec {
                maxshape,
                order: order.parse()?,
                align_rows,
                ..ArraySpec::new(&shape)
            };
            spec.layout(Dtype::from_json(dtype, itemsize)?).map(Layout)
        })
    }

    #[staticmethod]
    fn of(py: Python<'_>, allocation: &Allocation) -> PyResult<Layout> {
        compute(py, || array::Layout::of(&allocation.0).map(Layout))
    }

    #[staticmethod]
    fn parse(py: Python<'_>, label: &str) -> PyResult<Layout> {
        compute(py, || array::Layout::parse(label).map(Layout))
    }

    #[getter]
    fn label(&self) -> String {
        self.0.label()
    }

    #[getter]
    fn dtype(&self) -> String {
        self.0.dtype().to_json()
    }

    #[getter]
    fn itemsize(&self) -> u64 {
        self.0.dtype().itemsize()
    }

    #[getter]
    fn maxshape(&self) -> Vec<u64> {
        self.0.maxshape().to_vec()
    }

    #[getter]
    fn strides(&self) -> Vec<u64> {
        self.0.strides().to_vec()
    }

    #[getter]
    fn order(&self) -> String {
        format!("{:?}", self.0.order())
    }

    #[getter]
    fn split_axis(&self) -> usize {
        self.0.split_axis()
    }

    #[getter]
    fn allocation_size(&self) -> u64 {
        self.0.allocation_size()
    }

    #[getter]
    fn can_grow(&self) -> bool {
        self.0.can_grow()
    }

    fn with_shared_length(&self, py: Python<'_>) -> PyResult<Layout> {
        compute(py, || self.0.clone().with_shared_length().map(Layout))
    }

    #[getter]
    fn length_offset(&self) -> Option<u64> {
        self.0.length_offset()
    }

    fn length_from(&self, py: Python<'_>, word: [u8; 8], name: &str) -> PyResult<u64> {
        compute(py, || self.0.length_from(word, name))
    }

    fn set_initial_length(&self, py: Python<'_>, handle: &Cluster, length: u64) -> PyResult<()> {
        call(py, || self.0.set_initial_length(&handle.client, length))
    }

    /// Returns the labels for these dimension names, and for the bytes of this fill value.
    fn annotations(
        &self,
        py: Python<'_>,
        dims: Option<Vec<String>>,
        fill_value: &[u8],
    ) -> PyResult<Vec<(String, String)>> {
        let mut labels = Vec::new();
        if let Some(dims) = dims {
            labels.push(compute(py, || array::dims_label(&dims, &self.0))?);
        }
        labels.extend(array::fill_value_label(fill_value));
        Ok(labels)
    }

    fn dims(&self, py: Python<'_>, allocation: &Allocation) -> PyResult<Option<Vec<String>>> {
        compute(py, || array::dims_of(&allocation.0, &self.0))
    }

    fn fill_value<'py>(
        &self,
        py: Python<'py>,
        allocation: &Allocation,
    ) -> PyResult<Bound<'py, PyBytes>> {
        let element = compute(py, || array::fill_value_of(&allocation.0, &self.0))?;
        Ok(PyBytes::new(py, &element))
    }

    /// Returns the server and size of each part of a new array. Unless `is_split`, `servers` is
    /// either empty or names the one server that holds the array.
    fn parts(
        &self,
        py: Python<'_>,
        cluster: &Cluster,
        servers: Vec<u32>,
        is_split: bool,
    ) -> PyResult<Vec<(u32, u64)>> {
        let placement = match servers[..] {
            [] if !is_split => Placement::Anywhere,
            [server] if !is_split => Placement::On(server),
            _ => Placement::Split(servers),
        };
        call(py, || self.0.parts(&cluster.client, &placement))
    }

    /// Divides `rows` by the server that holds them.
    fn shards(&self, handle: &Cluster, rows: Rows) -> Vec<(u32, Rows)> {
        let shards = self.0.shards(&handle.client, rows.0..rows.1).into_iter();
        shards.map(|(server, own)| (server, pair(own))).collect()
    }

    /// Returns those of `rows` that servers on this machine hold.
    fn local_rows(&self, py: Python<'_>, handle: &Cluster, rows: Rows) -> PyResult<Rows> {
        let handle = &handle.client;
        let is_local = |server| handle.is_on_this_machine(server);
        call(py, || {
            self.0.joined_shards(handle, rows.0..rows.1, is_local)
        })
        .map(pair)
    }

    fn keys(&self, handle: &Cluster) -> Keys {
        Keys::new(handle, &self.0)
    }

    /// Starts to grow the array by `rows` rows or, with `is_total`, to that many. A `key` must have
    /// been made for `rows` rows.
    fn begin_append(
        &self,
        py: Python<'_>,
        handle: &Cluster,
        rows: u64,
        is_total: bool,
        key: Option<&AppendKey>,
    ) -> PyResult<Append> {
        let growth = if is_total {
            Growth::To(rows)
        } else {
            Growth::By(rows)
        };
        let append = handle.modify(py, |client| {
            let session = &handle.session;
            session.run(|session| match key {
                Some(key) => array::Append::begin_once(client, &self.0, session, &key.0),
                None => array::Append::begin(client, &self.0, session, growth),
            })
        })?;
        Ok(Append {
            rows: pair(append.rows()),
            is_repeated: append.is_repeated(),
            handle: handle.fenced(append.fence()),
            append: Mutex::new(Some(append)),
        })
    }
}

fn pair(rows: Range<u64>) -> Rows {
    (rows.start, rows.end)
}

/// An append in progress, which holds the array's lock.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct Append {
    /// `None` once the append is over.
    append: Mutex<Option<array::Append>>,
    /// The positions of the new rows.
    #[pyo3(get)]
    rows: Rows,
    /// Whether an earlier call with the same key has added the rows, so they must not be written.
    #[pyo3(get)]
    is_repeated: bool,
    /// The handle through which the rows must be written, because it carries the fencing token.
    #[pyo3(get)]
    handle: Cluster,
}

impl Append {
    fn take(&self) -> Option<array::Append> {
        let mut append = self.append.lock().unwrap_or_else(PoisonError::into_inner);
        append.take()
    }
}

#[pymethods]
impl Append {
    /// Makes the rows visible, and releases the lock.
    fn commit(&self, py: Python<'_>) -> PyResult<()> {
        let append = self.take().expect("the caller commits only once");
        self.handle.access(py, |_| append.commit().map(drop))
    }

    /// Like `discard`, but returns whether we had already lost the lock.
    fn abort(&self, py: Python<'_>) -> PyResult<bool> {
        let append = self.take();
        call(py, || Ok(append.is_some_and(array::Append::abort)))
    }

    /// Releases the lock without adding the rows. After a commit, this does nothing.
    fn discard(&self, py: Python<'_>) -> PyResult<()> {
        let append = self.take();
        call(py, || {
            drop(append);
            Ok(())
        })
    }
}
