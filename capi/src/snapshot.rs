//! The C functions that take a snapshot.

use std::cell::RefCell;
use std::ffi::{CString, c_char, c_int};

use mcomp_client::snapshot::SnapshotOptions;

use crate::arguments::{Out, required};
use crate::client::Client;
use crate::failure::code_of;

thread_local! {
    /// The path of the calling thread's last snapshot.
    static PATH: RefCell<CString> = RefCell::default();
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_snapshot(cluster: Option<&Client>, path: Out<'_, *const c_char>) -> c_int {
    take(cluster, SnapshotOptions::default(), path)
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_temporary_snapshot(
    cluster: Option<&Client>,
    path: Out<'_, *const c_char>,
) -> c_int {
    let options = SnapshotOptions {
        temporary: true,
        ..SnapshotOptions::default()
    };
    take(cluster, options, path)
}

fn take(cluster: Option<&Client>, options: SnapshotOptions, path: Out<'_, *const c_char>) -> c_int {
    code_of(|| {
        let client = required(cluster, "cluster")?;
        let created = client.cluster.snapshot_with(options)?;
        // The thread-local might already be destroyed if we are called from an `atexit` handler.
        let stored = PATH.try_with(|last| {
            last.replace(
                CString::new(created.path.as_os_str().as_encoded_bytes()).unwrap_or_default(),
            );
            last.borrow().as_ptr()
        });
        path.set(stored.unwrap_or(c"".as_ptr()));
        Ok(())
    })
}
