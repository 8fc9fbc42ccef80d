//! The buffer protocol of Python: memory of objects such as `bytes` and NumPy arrays, and mapped
//! memory as such an object.
//!
//! Other threads of the program can change such memory during a call. Like NumPy, this package
//! leaves it to the program to prevent that. A call only copies bytes, so a change leads to wrong
//! bytes and to nothing else.

use std::ffi::c_int;
use std::ops::{Deref, Range};
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use mcomp_client::{Error, PinnedPages};
use pyo3::exceptions::{PyBufferError, PyTypeError};
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::error::call;

/// A contiguous buffer. The interpreter keeps its memory until it is dropped.
pub(crate) struct Buffer(Box<ffi::Py_buffer>);

impl Buffer {
    /// The memory of `object` for reading.
    pub(crate) fn readable(object: &Bound<'_, PyAny>) -> PyResult<Buffer> {
        Buffer::request(object, ffi::PyBUF_SIMPLE)
    }

    /// The memory of `object` for writing.
    pub(crate) fn writable(object: &Bound<'_, PyAny>) -> PyResult<Buffer> {
        Buffer::request(object, ffi::PyBUF_WRITABLE)
    }

    /// Addresses of the memory of `object`, which is contiguous in any order.
    fn addresses(object: &Bound<'_, PyAny>) -> PyResult<Range<usize>> {
        let (pointer, length) = Buffer::request(object, ffi::PyBUF_ANY_CONTIGUOUS)?.parts();
        Ok(pointer.addr()..pointer.addr() + length)
    }

    fn request(object: &Bound<'_, PyAny>, flags: c_int) -> PyResult<Buffer> {
        let mut view = Box::new(ffi::Py_buffer::new());
        // SAFETY: `object` is alive, the interpreter lock is held, and `view` stays at its address
        // until it is released.
        match unsafe { ffi::PyObject_GetBuffer(object.as_ptr(), &raw mut *view, flags) } {
            0 => Ok(Buffer(view)),
            _ => Err(PyErr::take(object.py())
                .unwrap_or_else(|| PyBufferError::new_err("the object has no buffer"))),
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        let (pointer, length) = self.parts();
        // SAFETY: the view has `length` contiguous bytes at `pointer` until it is released.
        unsafe { std::slice::from_raw_parts(pointer, length) }
    }

    /// Only for a writable buffer.
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        assert_eq!(self.0.readonly, 0, "a writable buffer");
        let (pointer, length) = self.parts();
        // SAFETY: as in `bytes`, and the view is writable.
        unsafe { std::slice::from_raw_parts_mut(pointer, length) }
    }

    fn parts(&self) -> (*mut u8, usize) {
        let pointer = if self.0.buf.is_null() {
            ptr::dangling_mut()
        } else {
            self.0.buf.cast()
        };
        (
            pointer,
            usize::try_from(self.0.len).expect("a buffer has a length"),
        )
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        Python::attach(|_| {
            // SAFETY: the view came from `PyObject_GetBuffer`, and the interpreter lock is held.
            unsafe { ffi::PyBuffer_Release(&raw mut *self.0) }
        });
    }
}

/// A copy of a contiguous buffer of uint64, as the argument of a call.
pub(crate) struct Offsets(pub(crate) Vec<u64>);

impl FromPyObject<'_, '_> for Offsets {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Offsets> {
        let buffer = Buffer::readable(&object)?;
        let size = buffer.0.itemsize;
        if size != 8 {
            return Err(PyTypeError::new_err(format!(
                "each offset has {size} bytes: use an array of uint64"
            )));
        }
        let (words, _) = buffer.bytes().as_chunks();
        Ok(Offsets(
            words.iter().copied().map(u64::from_le_bytes).collect(),
        ))
    }
}

/// Address of the first element of a buffer with any strides; `None` without elements.
#[pyfunction]
pub(crate) fn address_of(buffer: &Bound<'_, PyAny>) -> PyResult<Option<usize>> {
    let (pointer, length) = Buffer::request(buffer, ffi::PyBUF_STRIDES)?.parts();
    Ok((length > 0).then(|| pointer.addr()))
}

/// A value whose drop waits for servers. Other threads of the interpreter run meanwhile.
pub(crate) struct Detached<T: Send>(Option<T>);

impl<T: Send> Detached<T> {
    pub(crate) fn new(value: T) -> Detached<T> {
        Detached(Some(value))
    }
}

impl<T: Send> Deref for Detached<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("absent only during the drop")
    }
}

impl<T: Send> Drop for Detached<T> {
    fn drop(&mut self) {
        let value = self.0.take();
        // While the interpreter ends, the value is dropped with the closure.
        Python::try_attach(|py| py.detach(|| drop(value)));
    }
}

/// Shared memory of the cluster, mapped into this process. `memoryview` and NumPy use it without a
/// copy, and keep this object.
#[pyclass(frozen, weakref, module = "mcomp._core")]
pub(crate) struct Mapping {
    mapping: Detached<mcomp_client::Mapping>,
    /// The same memory at the same address, in a child of a fork. A later fork adds to it.
    renewed: Mutex<Vec<Arc<Detached<mcomp_client::Mapping>>>>,
    /// Number of buffers that are in use. Relaxed: it guards nothing.
    views: AtomicUsize,
}

impl Mapping {
    pub(crate) fn new(mapping: mcomp_client::Mapping) -> Mapping {
        Mapping {
            mapping: Detached::new(mapping),
            renewed: Mutex::default(),
            views: AtomicUsize::new(0),
        }
    }

    /// Runs a call on the mapping of this process.
    fn call<T: Send, E: Into<Error>>(
        &self,
        py: Python<'_>,
        run: impl FnOnce(&mcomp_client::Mapping) -> Result<T, E> + Send,
    ) -> PyResult<T> {
        let renewed = self
            .renewed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .last()
            .cloned();
        call(py, || {
            run(renewed.as_deref().unwrap_or(&self.mapping)).map_err(Into::into)
        })
    }
}

#[pymethods]
impl Mapping {
    /// Makes the memory accessible in the child of a fork. Call this in the child.
    fn after_fork(&self, py: Python<'_>) -> PyResult<()> {
        let mapping = self.call(py, mcomp_client::Mapping::renew_after_fork)?;
        self.renewed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(Arc::new(Detached::new(mapping)));
        Ok(())
    }

    #[getter]
    fn views(&self) -> usize {
        self.views.load(Relaxed)
    }

    /// Waits until the servers have all stores of this process.
    fn sync(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, mcomp_client::Mapping::sync)
    }

    /// Whether each store is a SIGSEGV.
    #[getter]
    fn is_read_only(&self) -> bool {
        self.mapping.is_read_only()
    }

    /// Bytes of the pager's cache, if the mapping is larger.
    #[getter]
    fn exceeded_cache(&self) -> Option<u64> {
        self.mapping.exceeded_cache()
    }

    /// Whether the memory has this address of the process.
    fn contains(&self, address: usize) -> bool {
        address.wrapping_sub(self.mapping.as_ptr().addr()) < self.mapping.len()
    }

    fn allow_stores(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |mapping| mapping.allow_stores())
    }

    /// Fetches the pages of the bytes from `start` to `end`.
    fn prefetch(&self, py: Python<'_>, start: usize, end: usize) -> PyResult<()> {
        self.call(py, |mapping| mapping.prefetch(start..end))
    }

    /// Pins the pages of a contiguous part of the memory.
    fn pin(&self, py: Python<'_>, part: &Bound<'_, PyAny>) -> PyResult<Pinned> {
        let addresses = Buffer::addresses(part)?;
        let first = self.mapping.as_ptr().addr();
        let bytes = addresses.start.wrapping_sub(first)..addresses.end.wrapping_sub(first);
        self.call(py, |mapping| mapping.pin(bytes))
            .map(|pages| Pinned(Some(pages)))
    }

    /// # Safety
    /// The interpreter calls this once for each view of `__getbuffer__`.
    unsafe fn __releasebuffer__(&self, _view: *mut ffi::Py_buffer) {
        self.views.fetch_sub(1, Relaxed);
    }

    /// The buffer protocol.
    ///
    /// # Safety
    /// The interpreter gives a valid `view`.
    unsafe fn __getbuffer__(
        slf: &Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let Mapping { mapping, views, .. } = slf.get();
        let length = isize::try_from(mapping.len()).expect("mapped memory is in the address space");
        let pointer = mapping.as_ptr().cast();
        let is_read_only = mapping.is_read_only().into();
        // SAFETY: the view gets a reference to this object, which keeps the memory.
        match unsafe {
            ffi::PyBuffer_FillInfo(view, slf.as_ptr(), pointer, length, is_read_only, flags)
        } {
            0 => {
                views.fetch_add(1, Relaxed);
                Ok(())
            }
            _ => Err(PyErr::fetch(slf.py())),
        }
    }
}

/// Pinned pages of a [`Mapping`].
#[pyclass(module = "mcomp._core")]
pub(crate) struct Pinned(Option<PinnedPages>);

#[pymethods]
impl Pinned {
    /// Raises if the pin has ended before. Later calls have no effect.
    fn unpin(&mut self, py: Python<'_>) -> PyResult<()> {
        match self.0.take() {
            Some(pages) => call(py, || Ok(pages.unpin()?)),
            None => Ok(()),
        }
    }
}

/// A private copy of memory of the cluster, in release mode. `memoryview` and NumPy use it like a
/// [`Mapping`].
#[pyclass(module = "mcomp._core")]
pub(crate) struct ReleaseMapping(pub(crate) mcomp_client::ReleaseMapping);

#[pymethods]
impl ReleaseMapping {
    /// Sends the bytes that have changed.
    fn release(&mut self, py: Python<'_>) -> PyResult<()> {
        call(py, || self.0.release()).map(drop)
    }

    /// # Safety
    /// The interpreter gives a valid `view`.
    unsafe fn __getbuffer__(
        mut slf: PyRefMut<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let length = slf.0.len().cast_signed();
        let pointer = slf.0.as_mut_ptr().cast();
        // SAFETY: the view gets a reference to this object, whose bytes never move.
        match unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), pointer, length, 0, flags) } {
            0 => Ok(()),
            _ => Err(PyErr::fetch(slf.py())),
        }
    }
}

/// Base class of arrays. It rejects the buffer protocol, because `bytes` and `bytearray` would
/// otherwise iterate over an array and take each element as one byte.
#[pyclass(frozen, subclass, module = "mcomp._core")]
pub(crate) struct Unbuffered;

#[pymethods]
impl Unbuffered {
    /// The arguments are those of the subclass.
    #[new]
    #[pyo3(signature = (*_arguments))]
    fn new(_arguments: &Bound<'_, PyTuple>) -> Unbuffered {
        Unbuffered
    }

    /// # Safety
    /// The interpreter gives a valid `view`.
    unsafe fn __getbuffer__(
        _slf: &Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        _flags: c_int,
    ) -> PyResult<()> {
        // SAFETY: `view` is valid. The protocol demands a null object after a failure.
        unsafe { (*view).obj = ptr::null_mut() };
        Err(PyTypeError::new_err(
            "a shared array has no buffer: use the result of read() or map()",
        ))
    }
}
