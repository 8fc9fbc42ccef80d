//! Ways by which code of the run could reach the C library directly, and use local objects in
//! silence.
//!
//! - A library that is loaded with `RTLD_DEEPBIND` would call it directly. So that flag is refused.
//! - A program can look up a function in the C library itself, as with Python's `ctypes`. It gets
//!   the replacement.

use std::arch::naked_asm;
use std::ffi::{CStr, c_int, c_void};
use std::ptr;
use std::sync::atomic::AtomicPtr;
use std::sync::atomic::Ordering::Relaxed;

use crate::failure::say_parts;
use crate::real::{self, Next, Text};

/// The handle of this library, once it has started in a run. Relaxed: the dynamic linker has a lock
/// for all that it leads to.
static OWN: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());

/// The two arguments of a call, which its check may change.
#[repr(C)]
struct Arguments<A, B>(A, B);

/// Defines functions of the dynamic linker. That finds the search path by the return address. So
/// each function calls its check, and then jumps to the hidden definition, which the check returns.
macro_rules! after_check {
    ($($name:ident => $check:path),+) => {$(
        // SAFETY: the function has the name and the contract of the one that it hides. It restores
        // the stack.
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
    // SAFETY: the path is a C string, and the library is loaded already.
    OWN.store(
        unsafe { libc::dlopen(library.as_ptr(), libc::RTLD_NOW | libc::RTLD_NOLOAD) },
        Relaxed,
    );
}

extern "C" fn check_loading(Arguments(_path, flags): &mut Arguments<Text, c_int>) -> *mut c_void {
    static NEXT: Next = Next::new("dlopen\0");
    if *flags & libc::RTLD_DEEPBIND != 0 && !OWN.load(Relaxed).is_null() {
        say_parts([
            "a library with RTLD_DEEPBIND would not see the memory of the cluster: load it \
             without that flag",
        ]);
        // Without any flag, the call fails with a message for dlerror(3).
        *flags = 0;
    }
    NEXT.get()
}

extern "C" fn check_lookup(
    Arguments(library, name): &mut Arguments<*mut c_void, Text>,
) -> *mut c_void {
    static NEXT: Next = Next::new("dlsym\0");
    type Lookup = unsafe extern "C" fn(*mut c_void, Text) -> *mut c_void;
    let own = OWN.load(Relaxed);
    // SAFETY: the address is that of dlsym(3). It gets the name of the caller, and valid handles.
    let find =
        |library| unsafe { std::mem::transmute::<*mut c_void, Lookup>(NEXT.get())(library, *name) };
    // A further preloaded library may lie between this one and the C library. The replacement would
    // lead back to it.
    if !own.is_null()
        && ![libc::RTLD_DEFAULT, libc::RTLD_NEXT].contains(library)
        && real::is_own(find(own))
        && let found = find(*library)
        && !found.is_null()
        && found == find(libc::RTLD_NEXT)
    {
        *library = own;
    }
    NEXT.get()
}
