//! The `replace!` macro for overriding C functions, and the lookup of the real functions behind our
//! replacements. The real function is the next definition in symbol lookup order, either in the C
//! library or in another preloaded library.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicPtr};
use std::{ptr, slice};

use libc::dl_phdr_info;

/// Overrides C library functions, defining one for each name in the brackets. The body receives a
/// closure, usually named `real`, that calls the original function with the caller's arguments.
///
/// Declare a variadic function with the maximum number of arguments that it can take. That works
/// because Linux's 64-bit ABIs pass variadic and fixed integer arguments in the same way. The
/// functions are `C-unwind`, because pthread_cancel(3) unwinds through them.
macro_rules! replace {
    ($(fn [$($name:ident),+] $arguments:tt -> $result:ty = |$real:pat_param| $body:expr;)+) => {
        $($(replace!(@one $name $arguments $result, $real, $body);)+)+
    };
    (@one $name:ident ($($argument:ident: $type:ty),*) $result:ty, $real:pat, $body:expr) => {
        const _: () = {
            static REAL: $crate::real::RealFn =
                $crate::real::RealFn::new(concat!(stringify!($name), "\0"));

            // Look up the real function at load time. A lookup on first use could block on the
            // dynamic linker's lock, or happen inside a signal handler.
            #[used]
            // SAFETY: `.init_array` holds pointers to functions of this type. The priority 1000
            // makes this one run before the library's main constructor, `START`.
            #[unsafe(link_section = ".init_array.1000")]
            static LOOK_UP: extern "C" fn() = {
                extern "C" fn look_up() {
                    REAL.get();
                }
                look_up
            };

            // SAFETY: this function has the same name and contract as the one that it overrides.
            #[unsafe(no_mangle)]
            unsafe extern "C-unwind" fn $name($($argument: $type),*) -> $result {
                let $real = || {
                    type Function = unsafe extern "C-unwind" fn($($type),*) -> $result;
                    // SAFETY: the address is either null or that of the real function, which has
                    // this signature.
                    let next = unsafe {
                        std::mem::transmute::<*mut std::ffi::c_void, Option<Function>>(REAL.get())
                    };
                    match next {
                        // SAFETY: we forward the arguments, and the program upholds the function's
                        // contract.
                        Some(next) => unsafe { next($($argument),*) },
                        None => $crate::failure::fail(rustix::io::Errno::NOSYS),
                    }
                };
                $body
            }
        };
    };
}

/// The symbol version of the current condition variable functions. Before glibc 2.36, a plain
/// dlsym(3) returns the obsolete implementation from 2002 instead.
const CONDITION_VERSION: &CStr = c"GLIBC_2.3.2";
/// The symbol versions of `__fxstat` and its relatives, which older programs still call. Since
/// glibc 2.33, a plain dlsym(3) no longer finds them.
const STAT_VERSIONS: [&CStr; 3] = [c"GLIBC_2.2.5", c"GLIBC_2.4", c"GLIBC_2.17"];

/// The symbol version of `dlsym`, which is glibc's oldest version on this architecture. We override
/// `dlsym` itself, so we have to find the real one with dlvsym(3).
const FIRST_VERSION: &CStr = if cfg!(target_arch = "x86_64") {
    c"GLIBC_2.2.5"
} else {
    c"GLIBC_2.17"
};

/// Forces a dependency on librt by referencing one of its functions. Before glibc 2.34, shm_open(3)
/// is in librt, which the program might not load until after we have looked up the real function.
#[used]
static OF_LIBRT: unsafe extern "C" fn(*const c_char) -> c_int = libc::mq_unlink;

/// The real functions that we look up together with `malloc`, ahead of their first use. After a
/// failed lookup, `dlsym` and `dlerror` call `malloc` and then these functions. If we called
/// `dlsym` at that point, it would free the error message that they are still working on.
static EARLY: [(&CStr, AtomicPtr<c_void>); 3] = [
    (c"calloc", AtomicPtr::new(ptr::null_mut())),
    (c"realloc", AtomicPtr::new(ptr::null_mut())),
    (c"free", AtomicPtr::new(ptr::null_mut())),
];

/// A string argument from the program: either null, or a C string that is valid during the call.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct CStrPtr(pub(crate) *const c_char);

impl CStrPtr {
    pub(crate) fn get(&self) -> Option<&CStr> {
        // SAFETY: a non-null `CStrPtr` points to a C string that is valid during the program's
        // call.
        (!self.0.is_null()).then(|| unsafe { CStr::from_ptr(self.0) })
    }
}

/// The cached address of a real function that we override. Relaxed ordering suffices, because
/// concurrent lookups all find the same address.
pub(crate) struct RealFn {
    name: &'static CStr,
    address: AtomicPtr<c_void>,
    has_begun: AtomicBool,
}

impl RealFn {
    pub(crate) const fn new(name: &'static str) -> RealFn {
        let Ok(name) = CStr::from_bytes_with_nul(name.as_bytes()) else {
            panic!("a name ends with a zero")
        };
        RealFn {
            name,
            address: AtomicPtr::new(ptr::null_mut()),
            has_begun: AtomicBool::new(false),
        }
    }

    /// Returns the real function's address, or null if no other library defines it.
    #[inline]
    pub(crate) fn get(&self) -> *mut c_void {
        let address = self.address.load(Relaxed);
        if address.is_null() {
            self.look_up()
        } else {
            address
        }
    }

    /// Returns the address range of the real function's machine code, if the function exists.
    pub(crate) fn code(&self) -> Option<Range<usize>> {
        let start = self.get();
        let (_, symbol) = describe(start)?;
        Some(start.addr()..start.addr() + symbol?.st_size as usize)
    }

    /// Returns the path of the library that defines the real function.
    pub(crate) fn library(&self) -> Option<&'static CStr> {
        describe(self.get()).map(|(library, _)| library)
    }

    #[cold]
    fn look_up(&self) -> *mut c_void {
        // Before glibc 2.34, `dlsym` calls `calloc`, which would recurse into this lookup. We fail
        // the inner call, which `dlsym` tolerates.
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
        // glibc's older version of `lio_listio` ignores each request's `aio_sigevent`.
        name if name.starts_with(b"lio_listio") => &[c"GLIBC_2.4"],
        b"dlsym" => &[FIRST_VERSION],
        _ => &[],
    };
    // SAFETY: all names and versions are valid C strings. After a failed lookup, we call `dlerror`
    // to clear the message, so that the program doesn't see it.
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

/// Returns the path from which this library was loaded.
pub(crate) fn own_library() -> Option<&'static CStr> {
    describe((&raw const EARLY).cast()).map(|(library, _)| library)
}

/// Whether our definition of `name` comes first in symbol lookup order, so that the program's calls
/// reach it.
pub(crate) fn is_first(name: &CStr) -> bool {
    // SAFETY: `name` is a valid C string.
    let found = describe(unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) });
    // A non-PIE executable has a PLT stub for each function whose address it takes, and `dlsym`
    // returns that stub. Its symbol is undefined (section index 0), so it doesn't count as a
    // competing definition.
    found.is_some_and(|(library, symbol)| {
        Some(library) == own_library() || symbol.is_some_and(|symbol| symbol.st_shndx == 0)
    })
}

/// Whether the address is inside this library.
pub(crate) fn is_in_this_library(address: *const c_void) -> bool {
    describe(address).is_some_and(|(library, _)| Some(library) == own_library())
}

/// Returns the address range of the loaded ELF segment that contains `address`.
pub(crate) fn segment_at(address: usize) -> Option<Range<usize>> {
    unsafe extern "C" fn collect(library: *mut dl_phdr_info, _: usize, list: *mut c_void) -> c_int {
        // SAFETY: `dl_iterate_phdr` passes a valid description of a library, and our own vector.
        let (library, segments) = unsafe { (&*library, &mut *list.cast::<Vec<Range<usize>>>()) };
        // SAFETY: the library has this many program headers.
        let headers =
            unsafe { slice::from_raw_parts(library.dlpi_phdr, library.dlpi_phnum.into()) };
        for header in headers {
            if header.p_type == libc::PT_LOAD {
                let start = library.dlpi_addr.wrapping_add(header.p_vaddr) as usize;
                segments.push(start..start + header.p_memsz as usize);
            }
        }
        0
    }
    let mut segments: Vec<Range<usize>> = Vec::new();
    // SAFETY: `collect` expects a pointer to such a vector.
    unsafe { libc::dl_iterate_phdr(Some(collect), (&raw mut segments).cast()) };
    segments.into_iter().find(|range| range.contains(&address))
}

/// Returns the path of the library that contains `address`, and the symbol at that address if there
/// is one.
fn describe(address: *const c_void) -> Option<(&'static CStr, Option<&'static libc::Elf64_Sym>)> {
    const RTLD_DL_SYMENT: c_int = 1;
    let mut found = MaybeUninit::uninit();
    let mut symbol = ptr::null_mut();
    // SAFETY: on success, `dladdr1` fills in both outputs. They point into libraries that were
    // loaded at startup, which are never unloaded.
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
