//! The memory of this library itself. It comes from the allocator of glibc, also if the program has
//! another one.
//!
//! So it never lies in the heap, and an allocator of the program is not called from inside its own
//! mmap(2).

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

/// Finds the functions. The constructor of another library may need them before the start of this
/// one.
fn glibc() -> &'static Glibc {
    // SAFETY: the library is loaded already, and each function has the type of its manual page.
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

/// Whether this is the address of glibc's malloc(3).
pub(crate) fn is_malloc_of_glibc(address: *mut c_void) -> bool {
    glibc().malloc == address.addr()
}

// SAFETY: memalign(3) and free(3) keep the contract.
unsafe impl GlobalAlloc for OwnAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the alignment is a power of two.
        unsafe { (glibc().memalign)(layout.align(), layout.size()) }
    }

    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the block is from `alloc`.
        unsafe { (glibc().free)(block) };
    }
}
