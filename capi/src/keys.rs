//! The C functions that query and drop an array's idempotency keys. The calls that take a key are
//! in the module `patch`.

use std::ffi::{OsStr, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::NonNull;

use mcomp_client::Error;
use mcomp_client::array::Key;

use crate::arguments::{Text, buffer, required};
use crate::client::Client;
use crate::failure::code_of;

/// Converts a string to the key that Python makes of it. We treat it as a path, which is the same
/// key as its string, but needn't be UTF-8.
pub(crate) fn key_of(text: &Text) -> Result<Key, Error> {
    let bytes = required(text.bytes(), "key")?;
    Ok(Path::new(OsStr::from_bytes(bytes)).into())
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_pending(
    array: Option<&Client>,
    keys: Option<NonNull<Text>>,
    count: usize,
    is_pending: Option<NonNull<c_int>>,
) -> c_int {
    code_of(|| {
        let array = required(array, "array")?.array()?;
        // SAFETY: the caller guarantees that `keys` holds `count` strings during this call.
        let keys = unsafe { buffer(keys, count, "keys")?.as_ref() };
        let keys: Vec<Key> = keys.iter().map(key_of).collect::<Result<_, _>>()?;
        let answers = buffer(is_pending, count, "is_pending")?.cast::<c_int>();
        for (index, answer) in array.pending(&keys)?.into_iter().enumerate() {
            // SAFETY: the caller guarantees room for `count` answers, and we have one for each key.
            unsafe { answers.add(index).write(answer.into()) };
        }
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_forget(array: Option<&Client>) -> c_int {
    code_of(|| Ok(required(array, "array")?.array()?.forget()?))
}
