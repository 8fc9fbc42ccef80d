//! Typed wrappers for the raw pointers that C callers pass in. Rust code never constructs them, and
//! mcomp.h requires callers to pass either valid memory or NULL.

use std::ffi::{CStr, c_char, c_int};
use std::mem::MaybeUninit;
use std::ptr::NonNull;

use mcomp_client::Error;

/// Unwraps a pointer argument, or returns a usage error that names the argument if it is NULL.
pub(crate) fn required<T>(pointer: Option<T>, name: &str) -> Result<T, Error> {
    pointer.ok_or_else(|| {
        Error::Usage(format!(
            "the argument `{name}` is NULL: pass a valid pointer"
        ))
    })
}

/// Converts an enum constant from mcomp.h to its Rust value. The constants use the same numbers as
/// the wire protocol.
pub(crate) fn constant<T>(
    number: c_int,
    from_wire: fn(u8) -> Option<T>,
    name: &str,
) -> Result<T, Error> {
    let value = u8::try_from(number).ok().and_then(from_wire);
    value.ok_or_else(|| {
        Error::Usage(format!(
            "the argument `{name}` is {number}: pass one of its constants in mcomp.h"
        ))
    })
}

/// A NUL-terminated C string, or NULL.
#[repr(transparent)]
pub(crate) struct Text(Option<NonNull<c_char>>);

impl Text {
    pub(crate) fn bytes(&self) -> Option<&[u8]> {
        // SAFETY: the C caller keeps the string alive during the call, and this value doesn't
        // outlive the call.
        self.0
            .map(|text| unsafe { CStr::from_ptr(text.as_ptr()) }.to_bytes())
    }

    pub(crate) fn required(&self, name: &str) -> Result<&str, Error> {
        str::from_utf8(required(self.bytes(), name)?)
            .map_err(|error| Error::Usage(format!("the argument `{name}` is not UTF-8: {error}")))
    }
}

/// An output parameter. It is NULL if the caller doesn't want the result.
#[repr(transparent)]
pub(crate) struct Out<'a, T>(pub(crate) Option<&'a mut MaybeUninit<T>>);

impl<T> Out<'_, T> {
    pub(crate) fn set(self, value: T) {
        if let Some(place) = self.0 {
            place.write(value);
        }
    }
}

/// Builds a slice pointer for the `len` elements at `first`. `first` is allowed to be NULL only if
/// `len` is zero.
pub(crate) fn buffer<T>(
    first: Option<NonNull<T>>,
    len: usize,
    name: &str,
) -> Result<NonNull<[T]>, Error> {
    let bytes = len.saturating_mul(size_of::<T>());
    if isize::try_from(bytes).is_err() {
        return Err(Error::TooLarge {
            len: bytes as u64,
            max: isize::MAX as u64,
        });
    }
    let first = if len == 0 {
        NonNull::dangling()
    } else {
        required(first, name)?
    };
    Ok(NonNull::slice_from_raw_parts(first, len))
}
