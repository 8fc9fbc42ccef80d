//! Intercepts exec, posix_spawn and related calls, so that child programs also get cluster memory.
//!
//! - If the caller passes a custom environment, the child might not load this library. So we add
//!   back `LD_PRELOAD` and the variable that holds the settings of `mcomp run`.
//! - If this library can't work in the child, for example because it is statically linked, we print
//!   a warning. We still start it, because most children don't use shared memory.
//!
//! This code runs in the child of vfork(2), so it must not allocate.

use std::arch::naked_asm;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;
use std::sync::OnceLock;

use mcomp_keeper::{Blocker, Settings};
use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::failure::{Failure, errno, fail, reject, warn_parts};
use crate::real::CStrPtr;
use crate::settings;

/// Size limits for a child environment to which we add our variables. We build the copy on the
/// stack.
const VARIABLES_MAX: usize = 1024;
const PRELOAD_BYTES_MAX: usize = 4096;
const PRELOAD: &[u8] = b"LD_PRELOAD=";
/// Buffer size for the candidate paths that we build while searching `PATH` for a program.
const PATH_BYTES_MAX: usize = 512;

/// What we add to a child's environment: the `NAME=value` entry with the settings of `mcomp run`,
/// and this library's path for `LD_PRELOAD`.
static ADDITIONS: OnceLock<(CString, Vec<u8>)> = OnceLock::new();

unsafe extern "C" {
    static mut environ: *const *const c_char;
}

/// An `argv` or `envp` pointer from the program: either null, or a null-terminated array of C
/// strings.
#[derive(Clone, Copy)]
#[repr(transparent)]
struct CStrArray(*const *const c_char);

// If the environment lacks our variables, a replacement calls itself again with a completed copy.
// That second call then goes on to the real function.
replace! {
    fn [execve](path: CStrPtr, argv: CStrArray, envp: CStrArray) -> c_int = |real| {
        // SAFETY: we forward the caller's arguments, with a valid copy of the environment.
        let retry = |all| unsafe { execve(path, argv, all) };
        envp.call_if_incomplete(retry).unwrap_or_else(|| check_and_call(path, check, real))
    };
    fn [execv](path: CStrPtr, argv: CStrArray) -> c_int = |_| {
        // SAFETY: we forward the caller's arguments, and add the process's environment.
        unsafe { libc::execve(path.0, argv.0, CStrArray::of_process().0) }
    };
    fn [execvpe](file: CStrPtr, argv: CStrArray, envp: CStrArray) -> c_int = |real| {
        // SAFETY: we forward the caller's arguments, with a valid copy of the environment.
        let retry = |all| unsafe { execvpe(file, argv, all) };
        envp.call_if_incomplete(retry).unwrap_or_else(|| check_and_call(file, search, real))
    };
    fn [execvp](file: CStrPtr, argv: CStrArray) -> c_int = |_| {
        // SAFETY: we forward the caller's arguments, and add the process's environment.
        unsafe { libc::execvpe(file.0, argv.0, CStrArray::of_process().0) }
    };
    fn [fexecve](file: c_int, argv: CStrArray, envp: CStrArray) -> c_int = |real| {
        // SAFETY: we forward the caller's arguments, with a valid copy of the environment.
        envp.call_if_incomplete(|all| unsafe { fexecve(file, argv, all) }).unwrap_or_else(real)
    };
    fn [execveat](
        folder: c_int, path: CStrPtr, argv: CStrArray, envp: CStrArray, flags: c_int
    ) -> c_int = |real| {
        // SAFETY: we forward the caller's arguments, with a valid copy of the environment.
        let retry = |all| unsafe { execveat(folder, path, argv, all, flags) };
        envp.call_if_incomplete(retry).unwrap_or_else(real)
    };
    fn [posix_spawn](
        pid: *mut c_int, path: CStrPtr, actions: Actions, options: Options, argv: CStrArray,
        envp: CStrArray
    ) -> c_int = |real| {
        // SAFETY: we forward the caller's arguments, with a valid copy of the environment.
        let retry = |all| unsafe { posix_spawn(pid, path, actions, options, argv, all) };
        envp.call_if_incomplete(retry)
            .map_or_else(|| check_and_call(path, check, real), spawn_error_code)
    };
    fn [posix_spawnp](
        pid: *mut c_int, file: CStrPtr, actions: Actions, options: Options, argv: CStrArray,
        envp: CStrArray
    ) -> c_int = |real| {
        // SAFETY: we forward the caller's arguments, with a valid copy of the environment.
        let retry = |all| unsafe { posix_spawnp(pid, file, actions, options, argv, all) };
        envp.call_if_incomplete(retry)
            .map_or_else(|| check_and_call(file, search, real), spawn_error_code)
    };
    // These two always use the process's own environment, which we can't patch because other
    // threads might be reading it. So they fail if our variables are missing.
    fn [system](command: CStrPtr) -> c_int = |real| reject_shell().unwrap_or_else(real);
    fn [popen](command: CStrPtr, mode: CStrPtr) -> *mut c_void =
        |real| reject_shell().unwrap_or_else(real);
}

/// Defines execl(3) and its relatives. Stable Rust can't define variadic functions, so each one is
/// an assembly stub. The stub pushes the register arguments directly below the stack arguments,
/// which turns them into one `argv` array, and then calls `$target`.
macro_rules! with_list {
    ($($name:ident => $target:path),+) => {$(
        // SAFETY: the stub has the same name and contract as the C function that it replaces, and
        // it restores the stack before returning.
        #[unsafe(no_mangle)]
        #[unsafe(naked)]
        unsafe extern "C" fn $name(path: *const c_char, arg0: *const c_char) -> c_int {
            #[cfg(target_arch = "x86_64")]
            naked_asm!(
                "pop rax", "push r9", "push r8", "push rcx", "push rdx", "push rsi",
                "mov rsi, rsp", "push rax",
                "call {}",
                "pop rcx", "add rsp, 40", "push rcx", "ret",
                sym $target
            );
            #[cfg(target_arch = "aarch64")]
            naked_asm!(
                "stp x30, x1, [sp, #-64]!", "stp x2, x3, [sp, #16]",
                "stp x4, x5, [sp, #32]", "stp x6, x7, [sp, #48]",
                "add x1, sp, #8",
                "bl {}",
                "ldr x30, [sp], #64", "ret",
                sym $target
            );
        }
    )+};
}

with_list!(execl => execl_array, execlp => execlp_array, execle => execle_array);

unsafe extern "C" fn execl_array(path: CStrPtr, argv: CStrArray) -> c_int {
    // SAFETY: these are the arguments that the program passed to `execl`.
    unsafe { libc::execv(path.0, argv.0) }
}

unsafe extern "C" fn execlp_array(file: CStrPtr, argv: CStrArray) -> c_int {
    // SAFETY: these are the arguments that the program passed to `execlp`.
    unsafe { libc::execvp(file.0, argv.0) }
}

unsafe extern "C" fn execle_array(path: CStrPtr, argv: CStrArray) -> c_int {
    // SAFETY: these are the arguments that the program passed to `execle`, where the environment
    // pointer follows the null pointer that terminates the argument list.
    unsafe {
        libc::execve(
            path.0,
            argv.0,
            argv.0.add(argv.entries().count() + 1).read().cast(),
        )
    }
}

fn check_and_call(program: CStrPtr, check: fn(&CStr), real: impl FnOnce() -> c_int) -> c_int {
    if let Some(program) = program.get()
        && settings::shares()
    {
        check(program);
    }
    real()
}

/// Prints a warning if this library can't intercept the calls of the program at `path`.
fn check(path: &CStr) {
    if let Some(Blocker { kind, remedy }) = Blocker::of(path) {
        warn_parts([
            path.to_str().unwrap_or("a child"),
            " is ",
            kind,
            ", so it shares no memory with the cluster: ",
            remedy,
        ]);
    }
}

/// Finds `file` in `PATH` as execvp(3) would, and warns if this library can't intercept that
/// program's calls.
fn search(file: &CStr) {
    if file.to_bytes().contains(&b'/') {
        return check(file);
    }
    let folders = CStrArray::of_process()
        .value(b"PATH=")
        .unwrap_or(b"/bin:/usr/bin");
    for folder in folders.split(|byte| *byte == b':') {
        let mut bytes = [0; PATH_BYTES_MAX];
        let joined = folder.iter().chain(b"/").chain(file.to_bytes());
        for (slot, byte) in bytes.iter_mut().zip(joined) {
            *slot = *byte;
        }
        if let Ok(path) = CStr::from_bytes_until_nul(&bytes)
            && access(path, Access::EXEC_OK).is_ok()
        {
            return check(path);
        }
    }
}

fn spawn_error_code(result: c_int) -> c_int {
    if result < 0 { errno() } else { result }
}

fn reject_shell<T: Failure>() -> Option<T> {
    let message = "the environment lacks the variables of this run, so a shell would leave it: \
                   keep LD_PRELOAD and MCOMP_RUN_1";
    let is_incomplete = CStrArray::of_process().call_if_incomplete(|_| 0).is_some();
    is_incomplete.then(|| reject(Errno::NOTSUP, message))
}

type Actions = *const libc::posix_spawn_file_actions_t;
type Options = *const libc::posix_spawnattr_t;

pub(crate) fn start(settings: &Settings, library: &CStr) {
    if let Ok(variable) = CString::new(format!("{}={settings}", Settings::VARIABLE)) {
        ADDITIONS.get_or_init(|| (variable, library.to_bytes().to_vec()));
    }
}

impl CStrArray {
    fn of_process() -> CStrArray {
        // SAFETY: setenv(3) forbids changing the environment while another thread reads it.
        CStrArray(unsafe { environ })
    }

    fn entries<'a>(self) -> impl Iterator<Item = &'a CStr> {
        // SAFETY: a `CStrArray` is null or a null-terminated array of C strings, and we stop at the
        // terminator. No entry is kept after the program's call returns.
        let entry = move |at| unsafe {
            self.0
                .as_ref()
                .and_then(|_| (*self.0.add(at)).as_ref())
                .map(|text| CStr::from_ptr(text))
        };
        (0..).map_while(entry)
    }

    /// Returns what follows `prefix` in the last entry that starts with it.
    fn value<'a>(self, prefix: &[u8]) -> Option<&'a [u8]> {
        self.entries()
            .filter_map(|entry| entry.to_bytes().strip_prefix(prefix))
            .last()
    }

    /// If this environment doesn't preload this library or lacks our settings variable, calls
    /// `start` with a copy that has both. Otherwise returns `None`.
    ///
    /// An empty settings variable is how a user opts a child out of `mcomp run`, so we leave such
    /// an environment alone.
    fn call_if_incomplete(self, start: impl FnOnce(CStrArray) -> c_int) -> Option<c_int> {
        let (settings_entry, library) = ADDITIONS.get()?;
        let name_and_equals = &settings_entry.to_bytes()[..=Settings::VARIABLE.len()];
        let settings = self.value(name_and_equals);
        let preloaded = self.value(PRELOAD).unwrap_or_default();
        let has_library = preloaded
            .split(|byte| b": ".contains(byte))
            .any(|path| path == library);
        let missing_entry = match settings {
            Some(b"") => return None,
            Some(_) if has_library => return None,
            Some(_) => None,
            None => Some(settings_entry.as_c_str()),
        };
        let preload_parts: [&[u8]; 4] = if has_library {
            [PRELOAD, preloaded, b"", b""]
        } else if preloaded.is_empty() {
            [PRELOAD, library, b"", b""]
        } else {
            [PRELOAD, library, b":", preloaded]
        };
        Some(self.start_with(preload_parts, missing_entry, start))
    }

    /// Builds the completed environment and passes it to `start`. This is never inlined, so that
    /// the large arrays take up stack space only when needed; some threads have small stacks.
    #[inline(never)]
    fn start_with(
        self,
        parts: [&[u8]; 4],
        settings: Option<&CStr>,
        start: impl FnOnce(CStrArray) -> c_int,
    ) -> c_int {
        let mut all = [ptr::null(); VARIABLES_MAX];
        let mut preload = [0; PRELOAD_BYTES_MAX];
        if self.entries().count() + 2 >= all.len()
            || parts.iter().map(|part| part.len()).sum::<usize>() >= preload.len()
        {
            warn_parts([
                "the environment of a child is too large for the variables of this run: pass them \
                 on",
            ]);
            return fail(Errno::TOOBIG);
        }
        for (slot, byte) in preload.iter_mut().zip(parts.into_iter().flatten()) {
            *slot = *byte;
        }
        let kept = self
            .entries()
            .filter(|entry| !entry.to_bytes().starts_with(PRELOAD))
            .chain(settings);
        let entries = kept.map(CStr::as_ptr).chain([preload.as_ptr().cast()]);
        for (slot, entry) in all.iter_mut().zip(entries) {
            *slot = entry;
        }
        start(CStrArray(all.as_ptr()))
    }
}
