//! A subclass of `numpy.ndarray` whose indexing gives views of the same class, and copies of the
//! plain class.
//!
//! A method `__getitem__` in Python would triple the time of each access to an element. So this
//! class has a slot in C.
//
// UNSAFETY: PyO3 cannot extend a class that is known only at run time. This extension must not
// import NumPy before its use.

use std::ffi::c_void;
use std::ptr;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyTuple, PyType};
use pyo3::{ffi, intern};

/// `numpy.ndarray`, and its own slot for indexing.
static BASE: PyOnceLock<(Py<PyType>, ffi::binaryfunc)> = PyOnceLock::new();

/// Makes the subclass of `ndarray`. Call this once.
#[pyfunction]
pub(crate) fn plain_copies<'py>(ndarray: &Bound<'py, PyType>) -> PyResult<Bound<'py, PyAny>> {
    let py = ndarray.py();
    // SAFETY: `ndarray` is a class. This slot is NULL or a binary function, and `Option` has the
    // same layout.
    let inherited = unsafe {
        let slot = ffi::PyType_GetSlot(ndarray.as_type_ptr(), ffi::Py_mp_subscript);
        std::mem::transmute::<*mut c_void, Option<ffi::binaryfunc>>(slot)
    };
    let inherited = inherited.ok_or_else(|| PyTypeError::new_err("the class has no indexing"))?;
    let (base, _) = BASE.get_or_init(py, || (ndarray.clone().unbind(), inherited));
    if !base.is(ndarray) {
        return Err(PyTypeError::new_err(
            "NumPy was imported twice: restart the interpreter",
        ));
    }
    let own = ffi::PyType_Slot {
        slot: ffi::Py_mp_subscript,
        pfunc: subscript as *mut c_void,
    };
    let mut slots = [
        own,
        ffi::PyType_Slot {
            slot: 0,
            pfunc: ptr::null_mut(),
        },
    ];
    let mut spec = ffi::PyType_Spec {
        name: c"mcomp._core.PlainCopies".as_ptr(),
        basicsize: 0,
        itemsize: 0,
        flags: ffi::Py_TPFLAGS_BASETYPE as _,
        slots: slots.as_mut_ptr(),
    };
    let bases = PyTuple::new(py, [ndarray])?;
    // SAFETY: the slots end with a zero, the name is static, and the interpreter copies the rest of
    // `spec`.
    unsafe {
        Bound::from_owned_ptr_or_err(
            py,
            ffi::PyType_FromSpecWithBases(&raw mut spec, bases.as_ptr()),
        )
    }
}

/// The slot for `array[index]`.
///
/// # Safety
/// The interpreter calls this with its lock, an instance of the subclass and a valid index.
unsafe extern "C" fn subscript(
    array: *mut ffi::PyObject,
    index: *mut ffi::PyObject,
) -> *mut ffi::PyObject {
    // SAFETY: the caller has the lock.
    let py = unsafe { Python::assume_attached() };
    let (ndarray, inherited) = BASE.get(py).expect("set before the class exists");
    // SAFETY: `array` is an instance of `ndarray`. The result is NULL or a new reference.
    let found = unsafe {
        let found = inherited(array, index);
        if found.is_null() || ffi::Py_TYPE(found) != ffi::Py_TYPE(array) {
            return found;
        }
        Bound::from_owned_ptr(py, found)
    };
    match plain_unless_view(found, ndarray) {
        Ok(result) => result.into_ptr(),
        Err(error) => {
            error.restore(py);
            ptr::null_mut()
        }
    }
}

/// The base of a view has the class of the view. A copy has a plain base, or none.
fn plain_unless_view<'py>(
    found: Bound<'py, PyAny>,
    ndarray: &Py<PyType>,
) -> PyResult<Bound<'py, PyAny>> {
    let py = found.py();
    if found.getattr(intern!(py, "base"))?.get_type_ptr() == found.get_type_ptr() {
        return Ok(found);
    }
    found.call_method1(intern!(py, "view"), (ndarray,))
}
