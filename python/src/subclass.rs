//! Creates a subclass of `numpy.ndarray` for mapped memory. Indexing it returns the same subclass
//! if the result is a view, but a plain `ndarray` if the result is a copy, since a copy isn't
//! mapped.
//!
//! Overriding `__getitem__` in Python would triple the time of every element access, so we
//! implement it natively, in the type's `mp_subscript` slot.
//
// UNSAFETY: PyO3 can't subclass a type that is only known at run time, so we use Python's C API. We
// get `ndarray` at run time because this extension must not import NumPy before it is needed.

use std::ffi::c_void;
use std::ptr;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyTuple, PyType};
use pyo3::{ffi, intern};

/// The class `numpy.ndarray`, and its original implementation of indexing.
static BASE: PyOnceLock<(Py<PyType>, ffi::binaryfunc)> = PyOnceLock::new();

/// Creates the subclass of `ndarray` for mapped memory. If indexing it produces a copy rather than
/// a view, as fancy indexing does, the result is a plain `ndarray`.
///
/// The caller passes in `numpy.ndarray`, so that this extension doesn't have to import NumPy.
#[pyfunction]
pub(crate) fn plain_copies<'py>(ndarray: &Bound<'py, PyType>) -> PyResult<Bound<'py, PyAny>> {
    let py = ndarray.py();
    // SAFETY: `ndarray` is a type object. Its `mp_subscript` slot is either NULL or a `binaryfunc`,
    // which is exactly the layout of `Option<binaryfunc>`.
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
    // SAFETY: the slot array is terminated by a zero entry, the name is static, and the interpreter
    // copies the rest of `spec`.
    unsafe {
        Bound::from_owned_ptr_or_err(
            py,
            ffi::PyType_FromSpecWithBases(&raw mut spec, bases.as_ptr()),
        )
    }
}

/// Implements `array[index]` for the subclass.
///
/// # Safety
/// The caller must hold the GIL, `array` must be an instance of the subclass, and `index` must be a
/// valid object. The interpreter guarantees all three.
unsafe extern "C" fn subscript(
    array: *mut ffi::PyObject,
    index: *mut ffi::PyObject,
) -> *mut ffi::PyObject {
    // SAFETY: the caller holds the GIL.
    let py = unsafe { Python::assume_attached() };
    let (ndarray, inherited) = BASE.get(py).expect("set before the class exists");
    // SAFETY: `array` is an instance of `ndarray`, so we can pass it to `ndarray`'s indexing
    // function. That function returns either NULL or a new reference, which we then own.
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

/// Returns `found` unchanged if it is a view of the indexed array, and as a plain `ndarray` if it
/// is a copy. We tell them apart by the `base` attribute: a view's base has the same class as the
/// view, whereas a copy's base is a plain array or `None`.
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
