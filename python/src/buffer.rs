//! Both sides of Python's buffer protocol: we access the memory of objects such as `bytes` and
//! NumPy arrays, and we expose mapped cluster memory as a buffer.
//!
//! We release the GIL during a call, so other threads can modify a buffer while we are using it.
//! Like NumPy, we leave it to the program to prevent that. We only copy the bytes, so such a race
//! can produce wrong data but does no other harm.

use std::ffi::c_int;
use std::ops::{Deref, Range};
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use mcomp_client::{Error, PinnedPages};
use pyo3::exceptions::{PyBufferError, PyTypeError};
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyInt, PyList, PyTuple};

use crate::error::call;

/// A view of a Python object's memory, which stays valid until this value is dropped.
pub(crate) struct Buffer(Box<ffi::Py_buffer>);

impl Buffer {
    /// Borrows the contiguous memory of `object` for reading.
    pub(crate) fn readable(object: &Bound<'_, PyAny>) -> PyResult<Buffer> {
        Buffer::request(object, ffi::PyBUF_SIMPLE)
    }

    /// Borrows the contiguous memory of `object` for writing.
    pub(crate) fn writable(object: &Bound<'_, PyAny>) -> PyResult<Buffer> {
        Buffer::request(object, ffi::PyBUF_WRITABLE)
    }

    /// Returns the range of virtual addresses that `object`'s data occupies. The data must be
    /// contiguous, in either C or Fortran order.
    fn addresses(object: &Bound<'_, PyAny>) -> PyResult<Range<usize>> {
        let (pointer, length) = Buffer::request(object, ffi::PyBUF_ANY_CONTIGUOUS)?.parts();
        Ok(pointer.addr()..pointer.addr() + length)
    }

    fn request(object: &Bound<'_, PyAny>, flags: c_int) -> PyResult<Buffer> {
        let mut view = Box::new(ffi::Py_buffer::new());
        // SAFETY: `object` is alive and we hold the GIL. `view` is boxed, so it stays at the same
        // address until it is released.
        match unsafe { ffi::PyObject_GetBuffer(object.as_ptr(), &raw mut *view, flags) } {
            0 => Ok(Buffer(view)),
            _ => Err(PyErr::take(object.py())
                .unwrap_or_else(|| PyBufferError::new_err("the object has no buffer"))),
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        let (pointer, length) = self.parts();
        // SAFETY: the view guarantees `length` contiguous bytes at `pointer` until it is released,
        // which only happens when `self` is dropped.
        unsafe { std::slice::from_raw_parts(pointer, length) }
    }

    /// Returns the bytes for writing. Panics if the buffer is read-only.
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        assert_eq!(self.0.readonly, 0, "a writable buffer");
        let (pointer, length) = self.parts();
        // SAFETY: the view guarantees `length` contiguous bytes at `pointer` until `self` is
        // dropped, and we have just checked that they are writable.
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
            // SAFETY: the view was filled in by `PyObject_GetBuffer`, and we hold the GIL.
            unsafe { ffi::PyBuffer_Release(&raw mut *self.0) }
        });
    }
}

/// A function argument that holds byte offsets, from an int, a list of ints or a contiguous buffer
/// of uint64.
pub(crate) enum Offsets {
    Copied(Vec<u64>),
    /// The buffer is aligned, and private to the `mcomp` package.
    Borrowed(Buffer),
}

impl FromPyObject<'_, '_> for Offsets {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Offsets> {
        if let Ok(offset) = object.cast::<PyInt>() {
            return Ok(Offsets::Copied(vec![offset.extract()?]));
        }
        if object.is_exact_instance_of::<PyList>() {
            return object.extract().map(Offsets::Copied);
        }
        let buffer = Buffer::readable(&object)?;
        let size = buffer.0.itemsize;
        if size != 8 || words_in(buffer.bytes()).len() * 8 != buffer.bytes().len() {
            return Err(PyTypeError::new_err(format!(
                "each offset has {size} bytes: use an aligned array of uint64"
            )));
        }
        Ok(Offsets::Borrowed(buffer))
    }
}

impl Deref for Offsets {
    type Target = [u64];

    fn deref(&self) -> &[u64] {
        match self {
            Offsets::Copied(offsets) => offsets,
            Offsets::Borrowed(buffer) => words_in(buffer.bytes()),
        }
    }
}

/// Returns the aligned 64-bit words that `bytes` contains.
fn words_in(bytes: &[u8]) -> &[u64] {
    // SAFETY: any eight bytes are a valid `u64`.
    unsafe { bytes.align_to().1 }
}

/// Returns the virtual address of a buffer's first element, or `None` if the buffer is empty. The
/// buffer can have any strides.
#[pyfunction]
pub(crate) fn address_of(buffer: &Bound<'_, PyAny>) -> PyResult<Option<usize>> {
    let (pointer, length) = Buffer::request(buffer, ffi::PyBUF_STRIDES)?.parts();
    Ok((length > 0).then(|| pointer.addr()))
}

/// Wraps a value whose drop can block on the servers. We release the GIL while dropping it, so that
/// other Python threads keep running.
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
        // If the interpreter is shutting down, the closure never runs, and dropping the closure
        // drops the value.
        Python::try_attach(|py| py.detach(|| drop(value)));
    }
}

/// Cluster memory that is mapped into this process. It supports the buffer protocol, so
/// `memoryview` and NumPy can use it without a copy. Each such view keeps this object alive.
#[pyclass(frozen, weakref, module = "mcomp._core")]
pub(crate) struct Mapping {
    mapping: Detached<mcomp_client::Mapping>,
    /// A forked child has to map the memory again, at the same address. This holds one such mapping
    /// for each fork since `mapping` was created, and the last one belongs to this process.
    renewed: Mutex<Vec<Arc<Detached<mcomp_client::Mapping>>>>,
    /// The number of exported buffers, such as memoryviews, that are still in use. Relaxed, because
    /// it guards no other data.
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

    /// Calls `run` without the GIL, and passes it this process's mapping. In a forked child, that
    /// is the mapping that `after_fork` created.
    fn call<T: Send, E: Into<Error>>(
        &self,
        py: Python<'_>,
        run: impl FnOnce(&mcomp_client::Mapping) -> Result<T, E> + Send,
    ) -> PyResult<T> {
        let renewed = self.last_renewed();
        call(py, || {
            run(renewed.as_deref().unwrap_or(&self.mapping)).map_err(Into::into)
        })
    }

    fn last_renewed(&self) -> Option<Arc<Detached<mcomp_client::Mapping>>> {
        let renewed = self.renewed.lock().unwrap_or_else(PoisonError::into_inner);
        renewed.last().cloned()
    }
}

#[pymethods]
impl Mapping {
    /// Maps the memory again at the same address. A forked child must call this before it accesses
    /// the memory.
    fn after_fork(&self, py: Python<'_>) -> PyResult<()> {
        // The child has inherited private pages like any others.
        if self.is_private() {
            return Ok(());
        }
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

    /// Waits until earlier stores to the mapping have reached the servers.
    fn sync(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, mcomp_client::Mapping::sync)
    }

    /// Whether all pages have outlived their cluster as private memory.
    #[getter]
    fn is_private(&self) -> bool {
        let renewed = self.last_renewed();
        renewed.as_deref().unwrap_or(&self.mapping).is_private()
    }

    /// Whether the mapping is read-only, so that a store raises SIGSEGV.
    #[getter]
    fn is_read_only(&self) -> bool {
        self.mapping.is_read_only()
    }

    /// If the mapped memory of other machines doesn't fit into this machine's cache, the capacity
    /// of that cache in bytes. Otherwise `None`.
    #[getter]
    fn exceeded_cache(&self) -> Option<u64> {
        self.mapping.exceeded_cache()
    }

    /// Whether the virtual address `address` lies within the mapping.
    fn contains(&self, address: usize) -> bool {
        address.wrapping_sub(self.mapping.as_ptr().addr()) < self.mapping.len()
    }

    /// Makes a read-only mapping writable, without changing its address.
    fn allow_stores(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |mapping| mapping.allow_stores())
    }

    /// Fetches the pages that hold the bytes `start..end` of the mapping, before they are accessed.
    fn prefetch(&self, py: Python<'_>, start: usize, end: usize) -> PyResult<()> {
        self.call(py, |mapping| mapping.prefetch(start..end))
    }

    /// Pins the pages of `part`, a contiguous buffer within the mapping, so that system calls can
    /// use them for IO.
    fn pin(&self, py: Python<'_>, part: &Bound<'_, PyAny>) -> PyResult<Pinned> {
        let addresses = Buffer::addresses(part)?;
        let first = self.mapping.as_ptr().addr();
        let bytes = addresses.start.wrapping_sub(first)..addresses.end.wrapping_sub(first);
        self.call(py, |mapping| mapping.pin(bytes))
            .map(|pages| Pinned(Some(pages)))
    }

    /// Counts an exported buffer as released.
    ///
    /// # Safety
    /// Only the interpreter calls this, once for each view that `__getbuffer__` has filled in.
    unsafe fn __releasebuffer__(&self, _view: *mut ffi::Py_buffer) {
        self.views.fetch_sub(1, Relaxed);
    }

    /// Exports the mapped memory as a buffer of bytes.
    ///
    /// # Safety
    /// `view` must be a valid pointer, which the interpreter guarantees.
    unsafe fn __getbuffer__(
        slf: &Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let Mapping { mapping, views, .. } = slf.get();
        let length = isize::try_from(mapping.len()).expect("mapped memory is in the address space");
        let pointer = mapping.as_ptr().cast();
        let is_read_only = mapping.is_read_only().into();
        // SAFETY: the view holds a reference to this object, so the memory stays mapped for as long
        // as the view exists.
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

/// Pages of a [`Mapping`] that are temporarily kept in this process, so that system calls can use
/// them for IO.
#[pyclass(module = "mcomp._core")]
pub(crate) struct Pinned(Option<PinnedPages>);

#[pymethods]
impl Pinned {
    /// Unpins the pages. Raises an exception if the pin had already expired, in which case the
    /// caller must repeat its IO. Further calls do nothing.
    fn unpin(&mut self, py: Python<'_>) -> PyResult<()> {
        match self.0.take() {
            Some(pages) => call(py, || Ok(pages.unpin()?)),
            None => Ok(()),
        }
    }
}

/// A private copy of cluster memory, whose changes reach the servers only when `release` is called.
/// Like a [`Mapping`], it supports the buffer protocol.
#[pyclass(module = "mcomp._core")]
pub(crate) struct MappedCopy(pub(crate) mcomp_client::MappedCopy);

#[pymethods]
impl MappedCopy {
    /// Divides each record at these byte offsets, so that `release` sends single fields.
    fn set_field_offsets(&mut self, offsets: Vec<u64>) {
        self.0.set_field_offsets(offsets);
    }

    /// Sends the elements that the program has modified to the servers.
    fn release(&mut self, py: Python<'_>) -> PyResult<()> {
        call(py, || self.0.release()).map(drop)
    }

    /// Exports the private copy as a writable buffer of bytes.
    ///
    /// # Safety
    /// `view` must be a valid pointer, which the interpreter guarantees.
    unsafe fn __getbuffer__(
        mut slf: PyRefMut<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let length = slf.0.len().cast_signed();
        let pointer = slf.0.as_mut_ptr().cast();
        // SAFETY: the view holds a reference to this object, which keeps the bytes alive and never
        // reallocates them.
        match unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), pointer, length, 0, flags) } {
            0 => Ok(()),
            _ => Err(PyErr::fetch(slf.py())),
        }
    }
}

/// The base class of mcomp's shared arrays, which explicitly rejects the buffer protocol.
/// Otherwise, `bytes(array)` and `bytearray(array)` would fall back to iterating over the array,
/// and silently convert each element to one byte.
#[pyclass(frozen, subclass, module = "mcomp._core")]
pub(crate) struct Unbuffered;

#[pymethods]
impl Unbuffered {
    /// Ignores the arguments, which are meant for the subclass's `__init__`.
    #[new]
    #[pyo3(signature = (*_arguments))]
    fn new(_arguments: &Bound<'_, PyTuple>) -> Unbuffered {
        Unbuffered
    }

    /// Always raises `TypeError`.
    ///
    /// # Safety
    /// `view` must be a valid pointer, which the interpreter guarantees.
    unsafe fn __getbuffer__(
        _slf: &Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        _flags: c_int,
    ) -> PyResult<()> {
        // SAFETY: the caller guarantees that `view` is valid. The buffer protocol requires us to
        // set `obj` to NULL when we fail.
        unsafe { (*view).obj = ptr::null_mut() };
        Err(PyTypeError::new_err(
            "a shared array has no buffer: use the result of read() or map()",
        ))
    }
}
