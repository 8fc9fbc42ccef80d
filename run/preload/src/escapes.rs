//! Intercepts dlopen(3) and dlsym(3), through which a program could bypass this library and
//! silently use local objects instead of shared ones.
//!
//! - A library loaded with `RTLD_DEEPBIND` would bind directly to the C library, so we reject that
//!   flag.
//! - A program can look up a function in the C library's handle, as Python's `ctypes` does. We
//!   return our replacement instead.

use std::arch::naked_asm;
use std::ffi::{CStr, c_int, c_void};
use std::ptr;
use std::sync::atomic::AtomicPtr;
use std::sync::atomic::Ordering::Relaxed;

use crate::failure::warn_parts;
use crate::real::{self, CStrPtr, RealFn};

/// This library's own `dlopen` handle, or null until it has been initialized under `mcomp run`.
/// Relaxed ordering suffices, because the dynamic linker's lock protects the data behind the
/// handle.
static THIS_LIBRARY: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
static REAL_DLOPEN: RealFn = RealFn::new("dlopen\0");
static REAL_DLSYM: RealFn = RealFn::new("dlsym\0");

/// The two arguments of a `dlopen` or `dlsym` call, saved on the stack so that the check function
/// can modify them.
#[repr(C)]
struct Arguments<A, B>(A, B);

/// Defines replacements for `dlopen` and `dlsym`. The dynamic linker uses the return address to
/// decide where to search, so an ordinary wrapper would change the result. Instead, each assembly
/// stub calls `$check`, which returns the real function's address, and then jumps there with the
/// original return address.
macro_rules! after_check {
    ($($name:ident => $check:path),+) => {$(
        // SAFETY: the stub has the same name and contract as the C function that it replaces, and
        // it restores the stack before it jumps.
        #[unsafe(no_mangle)]
        #[unsafe(naked)]
        unsafe extern "C" fn $name(first: usize, second: usize) -> *mut c_void {
            #[cfg(target_arch = "x86_64")]
            naked_asm!(
                "push rax", "push rsi", "push rdi", "mov rdi, rsp",
                "call {}",
                "pop rdi", "pop rsi", "pop rcx", "jmp rax",
                sym $check
            );
            #[cfg(target_arch = "aarch64")]
            naked_asm!(
                "stp x0, x1, [sp, #-32]!", "str x30, [sp, #16]", "mov x0, sp",
                "bl {}",
                "mov x16, x0", "ldr x30, [sp, #16]", "ldp x0, x1, [sp], #32", "br x16",
                sym $check
            );
        }
    )+};
}

after_check!(dlopen => check_loading, dlsym => check_lookup);

pub(crate) fn start(library: &CStr) {
    // SAFETY: `library` is a valid C string, and with `RTLD_NOLOAD` nothing new is loaded.
    THIS_LIBRARY.store(
        unsafe { libc::dlopen(library.as_ptr(), libc::RTLD_NOW | libc::RTLD_NOLOAD) },
        Relaxed,
    );
}

extern "C" fn check_loading(
    Arguments(_path, flags): &mut Arguments<CStrPtr, c_int>,
) -> *mut c_void {
    if *flags & libc::RTLD_DEEPBIND != 0 && !THIS_LIBRARY.load(Relaxed).is_null() {
        warn_parts([
            "a library with RTLD_DEEPBIND would not see the memory of the cluster: load it \
             without that flag",
        ]);
        // Zero flags are invalid, so the real `dlopen` fails and sets a message for dlerror(3).
        *flags = 0;
    }
    REAL_DLOPEN.get()
}

extern "C" fn check_lookup(
    Arguments(library, name): &mut Arguments<*mut c_void, CStrPtr>,
) -> *mut c_void {
    let this_library = THIS_LIBRARY.load(Relaxed);
    let is_specific = ![libc::RTLD_DEFAULT, libc::RTLD_NEXT].contains(library);
    if !this_library.is_null() && is_specific && bypasses_us(this_library, *library, *name) {
        *library = this_library;
    }
    REAL_DLSYM.get()
}

/// Whether we replace the function `name`, and looking it up in `library` would find the very
/// function that our replacement forwards to.
///
/// We must not redirect any other lookup. The caller might be another preloaded library that sits
/// between us and the C library, and our replacement would call back into it.
fn bypasses_us(this_library: *mut c_void, library: *mut c_void, name: CStrPtr) -> bool {
    type Dlsym = unsafe extern "C" fn(*mut c_void, CStrPtr) -> *mut c_void;
    // SAFETY: `REAL_DLSYM` is the address of dlsym(3). We pass it valid handles and the symbol name
    // that the program supplied.
    let find = |handle| unsafe {
        std::mem::transmute::<*mut c_void, Dlsym>(REAL_DLSYM.get())(handle, name)
    };
    if !real::is_in_this_library(find(this_library)) {
        return false;
    }
    let found = find(library);
    !found.is_null() && found == find(libc::RTLD_NEXT)
}
