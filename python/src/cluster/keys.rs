//! The Python wrappers for an array's idempotency keys.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use mcomp_client::{ElementType, Error, array};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyString, PyTuple};

use super::{Allocation, Cluster, named};
use crate::buffer::Buffer;
use crate::error::call;
use crate::strided::{Data, Selection};

/// How deeply the tuples of a key can be nested. This bounds our recursion.
const MAX_DEPTH: u32 = 32;

/// An idempotency key.
#[pyclass(frozen, eq, hash, module = "mcomp._core")]
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Key(pub(crate) array::Key);

#[pymethods]
impl Key {
    /// Converts an integer, a string, bytes, a path, or a tuple of these.
    #[new]
    fn new(value: &Bound<'_, PyAny>) -> PyResult<Key> {
        key_of(value, MAX_DEPTH).map(Key)
    }

    #[staticmethod]
    fn of_slot(index: u64) -> Key {
        Key(array::Key::of_slot(index))
    }
}

fn key_of(value: &Bound<'_, PyAny>, max_depth: u32) -> PyResult<array::Key> {
    if value.is_instance_of::<PyString>() {
        // A file name that isn't valid UTF-8 gets its original bytes back.
        let encoded = value.call_method1("encode", ("utf-8", "surrogateescape"))?;
        let text = OsStr::from_bytes(encoded.cast::<PyBytes>()?.as_bytes());
        return Ok(Path::new(text).into());
    }
    if let Ok(bytes) = value.cast::<PyBytes>() {
        return Ok(array::Key::bytes(bytes.as_bytes()));
    }
    if let Ok(tuple) = value.cast::<PyTuple>()
        && max_depth > 0
    {
        let parts = tuple.iter().map(|part| key_of(&part, max_depth - 1));
        return Ok(array::Key::tuple(&parts.collect::<PyResult<Vec<_>>>()?));
    }
    if !value.is_instance_of::<PyBool>()
        && let Ok(number) = value.call_method0("__index__")
    {
        return Ok(array::Key::decimal(number.str()?.to_cow()?.as_ref()));
    }
    if max_depth > 0
        && let Ok(path) = value.call_method0("__fspath__")
    {
        return key_of(&path, max_depth - 1);
    }
    let hint = if value.is_none() {
        ". If Dask passed it, pass meta= to map_blocks, which otherwise makes a trial call"
    } else {
        ""
    };
    Err(PyTypeError::new_err(format!(
        "a value of type {} is not a key: use an integer, a string, bytes, a path, or a tuple of \
         these{hint}",
        value.get_type().name()?
    )))
}

/// The keys of one array, which remember its key tables.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct Keys {
    keys: array::Keys,
    handle: Cluster,
}

impl Keys {
    pub(crate) fn new(handle: &Cluster, layout: &array::Layout) -> Keys {
        Keys {
            keys: array::Keys::new(&handle.client, layout),
            handle: handle.clone(),
        }
    }

    /// Like [`Cluster::writer`], for a change to the keys or a keyed addition.
    pub(super) fn writer(&self) -> Result<Cow<'_, array::Keys>, Error> {
        Ok(match self.handle.thread_fence()? {
            Some(fence) => Cow::Owned(self.keys.fenced(fence)),
            None => Cow::Borrowed(&self.keys),
        })
    }
}

#[pymethods]
impl Keys {
    /// Adds `data` to the selection, unless an earlier call with the key has finished.
    fn add(
        &self,
        py: Python<'_>,
        key: &Key,
        dtype: &str,
        selection: Selection,
        data: Data,
    ) -> PyResult<()> {
        let element = named(ElementType::ALL, dtype)?;
        let Selection(starts, layout) = &selection;
        let starts = &starts[..];
        let operands = data.source()?;
        self.handle.access(py, |_| {
            let keys = self.writer()?;
            let addition = keys.addition(key.0, element, starts, &layout.0, operands);
            addition?.run().map(drop)
        })
    }

    /// Identifies the append of `count` rows with the bytes `rows`.
    fn append_key(
        &self,
        py: Python<'_>,
        key: &Key,
        count: u64,
        rows: &Bound<'_, PyAny>,
    ) -> PyResult<AppendKey> {
        let rows = Buffer::readable(rows)?;
        let rows = rows.bytes();
        Ok(AppendKey(
            py.detach(|| self.keys.append_key(key.0, count, rows)),
        ))
    }

    fn pending(&self, py: Python<'_>, keys: Vec<Bound<'_, PyAny>>) -> PyResult<Vec<bool>> {
        let keys = keys.iter().map(|key| key_of(key, MAX_DEPTH));
        let keys = keys.collect::<PyResult<Vec<_>>>()?;
        self.handle.access(py, |_| self.keys.pending(&keys))
    }

    fn forget(&self, py: Python<'_>) -> PyResult<()> {
        self.handle.access(py, |_| self.writer()?.forget())
    }

    fn begin_group(&self, py: Python<'_>, key: &Key, description: &[u8]) -> PyResult<Group> {
        let begin = |_: &_| self.writer()?.begin_group(key.0, description);
        self.handle.access(py, begin).map(Group)
    }

    fn ignoring_values(&self) -> Keys {
        Keys {
            keys: self.keys.check_values(false),
            handle: self.handle.clone(),
        }
    }

    fn in_round(&self, round: u64) -> Keys {
        Keys {
            keys: self.keys.in_round(round),
            handle: self.handle.clone(),
        }
    }

    fn create_private(&self, py: Python<'_>, count: u64) -> PyResult<Allocation> {
        let session = &self.handle.session;
        call(py, || {
            session.run(|session| self.keys.create_private(session, count))
        })
        .map(Allocation)
    }

    fn private(&self, py: Python<'_>, table: &Allocation) -> PyResult<Keys> {
        Ok(Keys {
            keys: call(py, || self.keys.private(&table.0))?,
            handle: self.handle.clone(),
        })
    }
}

/// The key and the digest of an append.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct AppendKey(pub(crate) array::AppendKey);

/// The key of a group of calls, which is pending until the caller finishes it.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct Group(array::Group);

#[pymethods]
impl Group {
    #[getter]
    fn round(&self) -> u64 {
        self.0.round()
    }

    #[getter]
    fn is_new(&self) -> bool {
        self.0.is_new()
    }

    #[getter]
    fn was_finished(&self) -> bool {
        self.0.was_finished()
    }

    fn finish(&self, py: Python<'_>) -> PyResult<()> {
        call(py, || self.0.finish())
    }
}
