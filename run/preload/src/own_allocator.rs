//! The global allocator for this library's own Rust code. It calls glibc's allocator directly, even
//! if the program uses a different one.
//!
//! This keeps our own data out of the cluster heap. It also means that we never re-enter the
//! program's allocator while handling one of its mmap(2) calls.

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{CStr, c_void};
use std::mem::transmute;
use std::sync::OnceLock;

#[global_allocator]
static ALLOCATOR: OwnAllocator = OwnAllocator;
static GLIBC: OnceLock<Glibc> = OnceLock::new();

struct OwnAllocator;

struct Glibc {
    malloc: usize,
    memalign: unsafe extern "C" fn(usize, usize) -> *mut u8,
    free: unsafe extern "C" fn(*mut u8),
}

/// Returns glibc's allocation functions, looking them up on first use. Another library's
/// constructor can call into us before our own constructor has run.
fn glibc() -> &'static Glibc {
    // SAFETY: glibc is already loaded, and we cast each symbol to the signature in its man page.
    GLIBC.get_or_init(|| unsafe {
        let library = libc::dlopen(c"libc.so.6".as_ptr(), libc::RTLD_NOW | libc::RTLD_NOLOAD);
        let find = |name: &CStr| {
            let address = libc::dlsym(library, name.as_ptr());
            if address.is_null() {
                libc::abort();
            }
            address
        };
        Glibc {
            malloc: find(c"malloc").addr(),
            memalign: transmute::<*mut c_void, unsafe extern "C" fn(usize, usize) -> *mut u8>(
                find(c"memalign"),
            ),
            free: transmute::<*mut c_void, unsafe extern "C" fn(*mut u8)>(find(c"free")),
        }
    })
}

/// Whether `address` is the address of glibc's malloc(3).
pub(crate) fn is_glibc_malloc(address: *mut c_void) -> bool {
    glibc().malloc == address.addr()
}

// SAFETY: memalign(3) and free(3) satisfy the `GlobalAlloc` contract.
unsafe impl GlobalAlloc for OwnAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a `Layout`'s alignment is a power of two, as `memalign` requires.
        unsafe { (glibc().memalign)(layout.align(), layout.size()) }
    }

    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: `block` was returned by `alloc`, and therefore by glibc's `memalign`.
        unsafe { (glibc().free)(block) };
    }
}
