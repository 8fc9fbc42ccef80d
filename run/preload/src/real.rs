//! The definitions that this library hides: those of the C library, or of the next preloaded
//! library.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::ptr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicPtr};

/// Defines functions of the C library, one for each name in the brackets. The expression gets a
/// closure, which calls the hidden definition with the arguments of the caller.
///
/// A variadic function is declared with the most arguments that it can have. The 64-bit ABIs of
/// Linux pass both kinds of integers in the same way. The functions may unwind, because
/// pthread_cancel(3) does that.
macro_rules! replace {
    ($(fn [$($name:ident),+] $arguments:tt -> $result:ty = |$real:pat_param| $body:expr;)+) => {
        $($(replace!(@one $name $arguments $result, $real, $body);)+)+
    };
    (@one $name:ident ($($argument:ident: $type:ty),*) $result:ty, $real:pat, $body:expr) => {
        const _: () = {
            static NEXT: $crate::real::Next =
                $crate::real::Next::new(concat!(stringify!($name), "\0"));

            // A later lookup could wait for the lock of the dynamic linker, or run in a signal
            // handler.
            #[used]
            // SAFETY: the section is a list of pointers to functions of this type. The number puts
            // this one before `START`.
            #[unsafe(link_section = ".init_array.1000")]
            static LOOK_UP: extern "C" fn() = {
                extern "C" fn look_up() {
                    NEXT.get();
                }
                look_up
            };

            // SAFETY: the function has the name and the contract of the one that it hides.
            #[unsafe(no_mangle)]
            unsafe extern "C-unwind" fn $name($($argument: $type),*) -> $result {
                let $real = || {
                    type Function = unsafe extern "C-unwind" fn($($type),*) -> $result;
                    // SAFETY: the address is null, or that of a function of this type.
                    let next = unsafe {
                        std::mem::transmute::<*mut std::ffi::c_void, Option<Function>>(NEXT.get())
                    };
                    match next {
                        // SAFETY: the caller keeps its contract.
                        Some(next) => unsafe { next($($argument),*) },
                        None => $crate::failure::fail(rustix::io::Errno::NOSYS),
                    }
                };
                $body
            }
        };
    };
}

/// Versions for which dlsym(3) is not enough. Before glibc 2.36, it finds the condition variables
/// of 2002.
const CONDITION_VERSION: &CStr = c"GLIBC_2.3.2";
/// Since glibc 2.33, it does not find `__fxstat` and its relatives, which older programs call.
const STAT_VERSIONS: [&CStr; 3] = [c"GLIBC_2.2.5", c"GLIBC_2.4", c"GLIBC_2.17"];

/// This library hides dlsym itself, which is in the first version of each processor.
const FIRST_VERSION: &CStr = if cfg!(target_arch = "x86_64") {
    c"GLIBC_2.2.5"
} else {
    c"GLIBC_2.17"
};

/// Before glibc 2.34, shm_open(3) is in librt, which a program may load late. Another function of
/// it makes this library load it.
#[used]
static OF_LIBRT: unsafe extern "C" fn(*const c_char) -> c_int = libc::mq_unlink;

/// Definitions that are found together with `malloc`. After a failure, dlsym and dlerror call that
/// first, and then these. A lookup from there would free the message that they work on.
static EARLY: [(&CStr, AtomicPtr<c_void>); 3] = [
    (c"calloc", AtomicPtr::new(ptr::null_mut())),
    (c"realloc", AtomicPtr::new(ptr::null_mut())),
    (c"free", AtomicPtr::new(ptr::null_mut())),
];

/// A path or a name of the program: null, or a C string that stays during the call.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct Text(pub(crate) *const c_char);

impl Text {
    pub(crate) fn get(&self) -> Option<&CStr> {
        // SAFETY: see the type.
        (!self.0.is_null()).then(|| unsafe { CStr::from_ptr(self.0) })
    }
}

/// The next definition of a name. The atomics are relaxed, because each lookup has the same result.
pub(crate) struct Next {
    name: &'static CStr,
    address: AtomicPtr<c_void>,
    has_begun: AtomicBool,
}

impl Next {
    pub(crate) const fn new(name: &'static str) -> Next {
        let Ok(name) = CStr::from_bytes_with_nul(name.as_bytes()) else {
            panic!("a name ends with a zero")
        };
        Next {
            name,
            address: AtomicPtr::new(ptr::null_mut()),
            has_begun: AtomicBool::new(false),
        }
    }

    /// Null if there is none.
    #[inline]
    pub(crate) fn get(&self) -> *mut c_void {
        let address = self.address.load(Relaxed);
        if address.is_null() {
            self.look_up()
        } else {
            address
        }
    }

    #[cold]
    fn look_up(&self) -> *mut c_void {
        // Before glibc 2.34, dlsym calls calloc, and continues if that fails.
        if self.has_begun.swap(true, Relaxed) && self.name == c"calloc" {
            return ptr::null_mut();
        }
        let early = EARLY
            .iter()
            .find(|(name, _)| *name == self.name)
            .map(|(_, address)| address.load(Relaxed));
        let address = early
            .filter(|address| !address.is_null())
            .unwrap_or_else(|| find(self.name));
        self.address.store(address, Relaxed);
        if self.name == c"malloc" {
            for (name, address) in &EARLY {
                address.store(find(name), Relaxed);
            }
        }
        address
    }
}

fn find(name: &CStr) -> *mut c_void {
    let versions = match name.to_bytes() {
        name if name.starts_with(b"pthread_cond_") => &[CONDITION_VERSION][..],
        name if name.starts_with(b"__fxstat") => &STAT_VERSIONS,
        b"dlsym" => &[FIRST_VERSION],
        _ => &[],
    };
    // SAFETY: the arguments are C strings. The last call takes the message of a failure, which the
    // program must not see.
    unsafe {
        let mut found = versions
            .iter()
            .map(|version| libc::dlvsym(libc::RTLD_NEXT, name.as_ptr(), version.as_ptr()));
        let address = found.find(|address| !address.is_null());
        let address = address.unwrap_or_else(|| libc::dlsym(libc::RTLD_NEXT, name.as_ptr()));
        if address.is_null() {
            libc::dlerror();
        }
        address
    }
}

/// Path of this library.
pub(crate) fn own_library() -> Option<&'static CStr> {
    describe((&raw const EARLY).cast()).map(|(library, _)| library)
}

/// Whether the program calls this library's definition of a name.
pub(crate) fn is_first(name: &CStr) -> bool {
    // SAFETY: the name is a C string.
    let found = describe(unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) });
    // A program at a fixed address has a stub for each function whose address it takes. The stub's
    // symbol has no section.
    found.is_some_and(|(library, symbol)| {
        Some(library) == own_library() || symbol.is_some_and(|symbol| symbol.st_shndx == 0)
    })
}

/// Whether an address belongs to this library.
pub(crate) fn is_own(address: *const c_void) -> bool {
    describe(address).is_some_and(|(library, _)| Some(library) == own_library())
}

/// The library and the symbol that contain an address.
fn describe(address: *const c_void) -> Option<(&'static CStr, Option<&'static libc::Elf64_Sym>)> {
    const RTLD_DL_SYMENT: c_int = 1;
    let mut found = MaybeUninit::uninit();
    let mut symbol = ptr::null_mut();
    // SAFETY: the call fills both results if it succeeds. The libraries of the start are never
    // unloaded.
    unsafe {
        let is_found =
            libc::dladdr1(address, found.as_mut_ptr(), &raw mut symbol, RTLD_DL_SYMENT) != 0;
        is_found.then(|| {
            (
                CStr::from_ptr(found.assume_init().dli_fname),
                symbol.cast::<libc::Elf64_Sym>().as_ref(),
            )
        })
    }
}
