//! Ways by which code of the run could get past this library, and use local objects in silence.
//!
//! - A program that starts a child with an environment of its own would drop the library. So the child gets both variables back.
//! - A library that is loaded with `RTLD_DEEPBIND` would call the C library directly. So that flag is refused.

use std::arch::naked_asm;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;
use std::sync::OnceLock;

use mcomp_keeper::Settings;
use rustix::io::Errno;

use crate::real::{Next, Text};
use crate::refusal::{Failure, errno, fail, refuse, say_line};
use crate::static_child::{note, search_and_note};

/// Limits for an environment that is completed. It lies on the stack, because the child of vfork(2) must not allocate.
const VARIABLES_MAX: usize = 1024;
const PRELOAD_BYTES_MAX: usize = 4096;
const PRELOAD: &[u8] = b"LD_PRELOAD=";

/// The variable with the settings, and the path of this library.
static OWN: OnceLock<(CString, Vec<u8>)> = OnceLock::new();

unsafe extern "C" {
    static mut environ: *const *const c_char;
}

/// A list of the program: null, or C strings that end with a null pointer.
#[derive(Clone, Copy)]
#[repr(transparent)]
struct List(*const *const c_char);

// Each second call reaches a replacement again, with a complete environment.
replace! {
    fn [execve](path: Text, words: List, variables: List) -> c_int = |real| {
        // SAFETY: the arguments of the caller, with another list.
        variables.complete(|all| unsafe { libc::execve(path.0, words.0, all) }).unwrap_or_else(|| run(path, note, real))
    };
    fn [execv](path: Text, words: List) -> c_int = |real| {
        // SAFETY: as above.
        let again = |all| unsafe { libc::execve(path.0, words.0, all) };
        List::of_process().complete(again).unwrap_or_else(|| run(path, note, real))
    };
    fn [execvpe](file: Text, words: List, variables: List) -> c_int = |real| {
        // SAFETY: as above.
        let again = |all| unsafe { libc::execvpe(file.0, words.0, all) };
        variables.complete(again).unwrap_or_else(|| run(file, search_and_note, real))
    };
    fn [execvp](file: Text, words: List) -> c_int = |real| {
        // SAFETY: as above.
        let again = |all| unsafe { libc::execvpe(file.0, words.0, all) };
        List::of_process().complete(again).unwrap_or_else(|| run(file, search_and_note, real))
    };
    fn [fexecve](file: c_int, words: List, variables: List) -> c_int = |real| {
        // SAFETY: as above.
        variables.complete(|all| unsafe { libc::fexecve(file, words.0, all) }).unwrap_or_else(real)
    };
    fn [posix_spawn](pid: *mut c_int, path: Text, actions: Actions, options: Options, words: List, variables: List)
    -> c_int = |real| {
        // SAFETY: as above.
        let again = |all| unsafe { libc::posix_spawn(pid, path.0, actions, options, words.0.cast(), <*const _>::cast(all)) };
        variables.complete(again).map_or_else(|| run(path, note, real), code_of_spawn)
    };
    fn [posix_spawnp](pid: *mut c_int, file: Text, actions: Actions, options: Options, words: List, variables: List)
    -> c_int = |real| {
        // SAFETY: as above.
        let again = |all| unsafe { libc::posix_spawnp(pid, file.0, actions, options, words.0.cast(), <*const _>::cast(all)) };
        variables.complete(again).map_or_else(|| run(file, search_and_note, real), code_of_spawn)
    };
    // These take the environment of the process, which other threads may read.
    fn [system](command: Text) -> c_int = |real| refuse_shell().unwrap_or_else(real);
    fn [popen](command: Text, mode: Text) -> *mut c_void = |real| refuse_shell().unwrap_or_else(real);
}

fn run(program: Text, check: fn(&CStr), real: impl FnOnce() -> c_int) -> c_int {
    program.get().into_iter().for_each(check);
    real()
}

fn code_of_spawn(result: c_int) -> c_int {
    if result < 0 { errno() } else { result }
}

fn refuse_shell<T: Failure>() -> Option<T> {
    let sentence =
        "the environment lacks the variables of this run, so a shell would leave it: keep LD_PRELOAD and MCOMP_RUN_1";
    List::of_process().complete(|_| 0).map(|_| refuse(Errno::NOTSUP, sentence))
}

type Actions = *const libc::posix_spawn_file_actions_t;
type Options = *const libc::posix_spawnattr_t;

pub(crate) fn start(settings: &Settings, library: &CStr) {
    if let Ok(variable) = CString::new(format!("{}={settings}", Settings::VARIABLE)) {
        OWN.get_or_init(|| (variable, library.to_bytes().to_vec()));
    }
}

impl List {
    fn of_process() -> List {
        // SAFETY: the contract of setenv(3) forbids a change meanwhile.
        List(unsafe { environ })
    }

    fn entries<'a>(self) -> impl Iterator<Item = &'a CStr> {
        // SAFETY: see the type. The callers keep no entry beyond the call of the program.
        let entry = move |at| unsafe {
            self.0.as_ref().and_then(|_| (*self.0.add(at)).as_ref()).map(|text| CStr::from_ptr(text))
        };
        (0..).map_while(entry)
    }

    /// Calls `start` with a complete copy, unless this environment is complete. Empty settings take a child out of the run.
    fn complete(self, start: impl FnOnce(*const *const c_char) -> c_int) -> Option<c_int> {
        let (settings, library) = OWN.get()?;
        let value = |prefix: &[u8]| self.entries().filter_map(|entry| entry.to_bytes().strip_prefix(prefix)).last();
        let (found, others) =
            (value(&settings.to_bytes()[..=Settings::VARIABLE.len()]), value(PRELOAD).unwrap_or_default());
        let has_library = others.split(|byte| b": ".contains(byte)).any(|path| path == library);
        if found.is_some_and(|settings| settings.is_empty() || has_library) {
            return None;
        }
        let parts = if has_library {
            [PRELOAD, others, b"", b""]
        } else {
            [PRELOAD, library, &b":"[..others.len().min(1)], others]
        };
        Some(self.start_with(parts, found.is_none().then_some(settings), start))
    }

    /// The large arrays are in a frame of their own, because some threads have small stacks.
    #[inline(never)]
    fn start_with(
        self,
        parts: [&[u8]; 4],
        settings: Option<&CStr>,
        start: impl FnOnce(*const *const c_char) -> c_int,
    ) -> c_int {
        let (mut all, mut preload) = ([ptr::null(); VARIABLES_MAX], [0; PRELOAD_BYTES_MAX]);
        if self.entries().count() + 2 >= all.len()
            || parts.iter().map(|part| part.len()).sum::<usize>() >= preload.len()
        {
            say_line(
                "mcomp run: the environment of a child is too large for the variables of this run: pass them on\n",
            );
            return fail(Errno::TOOBIG);
        }
        preload.iter_mut().zip(parts.into_iter().flatten()).for_each(|(place, byte)| *place = *byte);
        let kept = self.entries().filter(|entry| !entry.to_bytes().starts_with(PRELOAD)).chain(settings);
        all.iter_mut()
            .zip(kept.map(CStr::as_ptr).chain([preload.as_ptr().cast()]))
            .for_each(|(place, entry)| *place = entry);
        start(all.as_ptr())
    }
}

/// The hidden dlopen(3), and its flags. The ABI returns both in registers.
#[repr(C)]
struct Loading(*mut c_void, usize);

extern "C" fn check_loading(_path: *const c_char, flags: c_int) -> Loading {
    static NEXT: Next = Next::new("dlopen\0");
    let is_refused = flags & libc::RTLD_DEEPBIND != 0 && OWN.get().is_some();
    if is_refused {
        say_line(
            "mcomp run: a library with RTLD_DEEPBIND would not see the memory of the cluster: load it without that flag\n",
        );
    }
    // Without any flag, the call fails with a message for dlerror(3).
    Loading(NEXT.get(), if is_refused { 0 } else { flags as usize })
}

/// The C library finds the search path by the return address. So this jumps to the hidden definition, and does not call it.
// SAFETY: the function has the name and the contract of the one that it hides. It restores the stack and the first argument.
#[unsafe(no_mangle)]
#[unsafe(naked)]
unsafe extern "C" fn dlopen(path: *const c_char, flags: c_int) -> *mut c_void {
    #[cfg(target_arch = "x86_64")]
    naked_asm!("push rdi", "call {}", "pop rdi", "mov esi, edx", "jmp rax", sym check_loading);
    #[cfg(target_arch = "aarch64")]
    naked_asm!("stp x0, x30, [sp, #-16]!", "bl {}", "mov x16, x0", "ldp x0, x30, [sp], #16", "br x16", sym check_loading);
}
