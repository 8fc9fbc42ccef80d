//! Intercepts the calls that refer to shared objects by name: shm_open(3), sem_open(3) and their
//! relatives.
//!
//! We also intercept file operations such as open(2), to reject paths in /dev/shm that match a
//! `--share` pattern. Those would create a local file instead of a shared object.

use std::ffi::{CStr, c_int, c_uint};
use std::os::fd::{BorrowedFd, IntoRawFd, OwnedFd};

use libc::{FILE, sem_t};
use mcomp_keeper::{CreateArgs, KeeperError, OpenArgs, Request};
use rustix::fs::{AtFlags, CWD, statat};
use rustix::io::Errno;

use crate::failure::{CallGuard, Failure, or_errno, reject};
use crate::pages::pointer;
use crate::real::CStrPtr;
use crate::start::start;
use crate::{filter, link, settings, state, views};

/// The prefixes that turn an object's name into the name of its cluster allocation.
const MEMORY: &str = "shm/";
const SEMAPHORE: &str = "sem/";
const NAME_MAX: usize = 255;
/// The directory descriptor for paths that are relative to the working directory.
const HERE: c_int = libc::AT_FDCWD;

replace! {
    fn [shm_open](name: CStrPtr, flags: c_int, mode: c_uint) -> c_int = |real| {
        let Some(name) = shared_name(MEMORY, name) else {
            return real();
        };
        or_errno(|| {
            let (_object, file) = open(name?, flags, Vec::new())?;
            Ok(file.into_raw_fd())
        })
    };
    fn [shm_unlink](name: CStrPtr) -> c_int =
        |real| shared_name(MEMORY, name).map_or_else(real, remove_object);
    fn [sem_open](name: CStrPtr, flags: c_int, mode: c_uint, value: c_uint) -> *mut sem_t = |real| {
        match shared_name(SEMAPHORE, name) {
            Some(name) => or_errno(|| open_semaphore(name?, flags, value)),
            None => real(),
        }
    };
    fn [sem_unlink](name: CStrPtr) -> c_int =
        |real| shared_name(SEMAPHORE, name).map_or_else(real, remove_object);
    fn [sem_close](semaphore: *mut sem_t) -> c_int =
        |real| views::at(semaphore).map_or_else(real, |_| close_semaphore(semaphore));

    fn [unlink, remove](path: CStrPtr) -> c_int =
        |real| reject_path(HERE, path).unwrap_or_else(real);
    fn [unlinkat](folder: c_int, path: CStrPtr, flags: c_int) -> c_int =
        |real| reject_path(folder, path).unwrap_or_else(real);
    fn [rename, link](old: CStrPtr, path: CStrPtr) -> c_int =
        |real| reject_path(HERE, path).unwrap_or_else(real);
    fn [renameat, renameat2, linkat](
        old_folder: c_int, old: CStrPtr, folder: c_int, path: CStrPtr, flags: c_int
    ) -> c_int = |real| reject_path(folder, path).unwrap_or_else(real);
    fn [open, open64](path: CStrPtr, flags: c_int, mode: c_uint) -> c_int =
        |real| reject_open(HERE, path, flags).unwrap_or_else(real);
    fn [__open_2, __open64_2](path: CStrPtr, flags: c_int) -> c_int =
        |real| reject_open(HERE, path, flags).unwrap_or_else(real);
    fn [creat, creat64](path: CStrPtr, mode: c_uint) -> c_int =
        |real| reject_path(HERE, path).unwrap_or_else(real);
    fn [openat, openat64](folder: c_int, path: CStrPtr, flags: c_int, mode: c_uint) -> c_int =
        |real| reject_open(folder, path, flags).unwrap_or_else(real);
    fn [__openat_2, __openat64_2](folder: c_int, path: CStrPtr, flags: c_int) -> c_int =
        |real| reject_open(folder, path, flags).unwrap_or_else(real);
    fn [fopen, fopen64](path: CStrPtr, mode: CStrPtr) -> *mut FILE =
        |real| reject_path(HERE, path).unwrap_or_else(real);
    fn [freopen, freopen64](path: CStrPtr, mode: CStrPtr, stream: *mut FILE) -> *mut FILE =
        |real| reject_path(HERE, path).unwrap_or_else(real);
}

/// Rejects an open(2) call that names a cluster shared-memory object by its file path, or that
/// opens any file for `O_DIRECT` reads. Returns `None` if the call can proceed.
fn reject_open(folder: c_int, path: CStrPtr, flags: c_int) -> Option<c_int> {
    reject_path(folder, path).or_else(|| filter::reject_direct_open(flags))
}

/// If the object's name matches a `--share` pattern, returns the name of its cluster allocation.
/// Returns `None` if the C library should handle the call, which includes invalid names, such as
/// those with a slash in the middle.
fn shared_name(prefix: &str, name: CStrPtr) -> Option<Result<String, KeeperError>> {
    start();
    let _guard = CallGuard::begin();
    let settings = settings::get()?;
    let name = without_slashes(name.get()?).filter(|name| name.count_bytes() <= NAME_MAX)?;
    let allocation = format!("{prefix}{}", name.to_string_lossy());
    if !settings::is_shared(name) {
        if settings.is_verbose {
            link::tell(&Request::NoteLocal(allocation));
        }
        return None;
    }
    Some(match name.to_str() {
        Ok(_) => Ok(allocation),
        Err(_) => Err(KeeperError::new(
            Errno::INVAL,
            format!("the name {name:?} is not UTF-8: choose another one"),
        )),
    })
}

/// Strips the leading slashes from an object name. Returns `None` if the rest is empty or contains
/// another slash.
fn without_slashes(name: &CStr) -> Option<&CStr> {
    let slashes = name
        .to_bytes()
        .iter()
        .take_while(|byte| **byte == b'/')
        .count();
    let rest = &name[slashes..];
    let is_valid = !rest.is_empty() && !rest.to_bytes().contains(&b'/');
    is_valid.then_some(rest)
}

/// Asks the keeper to open a shared object, and returns the object's ID and a descriptor for it.
fn open(name: String, flags: c_int, contents: Vec<u8>) -> Result<(u64, OwnedFd), KeeperError> {
    let create = (flags & libc::O_CREAT != 0).then_some(CreateArgs {
        is_exclusive: flags & libc::O_EXCL != 0,
        contents,
    });
    let truncates = flags & libc::O_TRUNC != 0;
    let is_writable = flags & libc::O_ACCMODE != libc::O_RDONLY;
    let channel = link::connect()?;
    let (object, file) = channel.call_with_file(&Request::Open(OpenArgs {
        name,
        create,
        truncates,
        is_writable,
    }))?;
    // POSIX requires the lowest free descriptor number, so we close our socket first and then
    // duplicate the descriptor.
    drop(channel);
    Ok((
        object,
        rustix::io::fcntl_dupfd_cloexec(file.ok_or(Errno::MFILE)?, 0)?,
    ))
}

fn remove_object(name: Result<String, KeeperError>) -> c_int {
    or_errno(|| link::call(&Request::Unlink(name?)).map(|()| 0))
}

fn open_semaphore(name: String, flags: c_int, value: c_uint) -> Result<*mut sem_t, KeeperError> {
    // `sem_open` is variadic. Without `O_CREAT`, the caller didn't pass `value`, and it contains
    // garbage.
    let value = c_int::try_from(if flags & libc::O_CREAT == 0 { 0 } else { value })
        .map_err(|_| Errno::INVAL)?;
    let mut contents = value.to_le_bytes().to_vec();
    contents.resize(size_of::<sem_t>(), 0);
    let (object, _file) = open(name, flags & (libc::O_CREAT | libc::O_EXCL), contents)?;
    let mut state = state::lock()?;
    let (shared, link) = state.shared()?;
    Ok(pointer(shared.open_semaphore(link, object)?).cast())
}

fn close_semaphore(semaphore: *mut sem_t) -> c_int {
    or_errno(|| {
        let mut state = state::lock()?;
        let (shared, link) = state.shared()?;
        shared.close_semaphore(link, semaphore.addr()).map(|()| 0)
    })
}

/// Fails the call if `path` names a file in /dev/shm that matches a `--share` pattern. Such a file
/// would be local to each machine, although the user expects it to be shared. Returns `None` for
/// all other paths.
fn reject_path<T: Failure>(folder: c_int, path: CStrPtr) -> Option<T> {
    const SEMAPHORE_FILE: &[u8] = b"sem.";
    let path = path.get()?;
    if path.to_bytes().starts_with(b"/dev/shm/") {
        start();
    }
    let name_at = path
        .to_bytes()
        .iter()
        .rposition(|byte| *byte == b'/')
        .map_or(0, |slash| slash + 1);
    let name = &path[name_at..];
    if [c"", c".", c".."].contains(&name) {
        return None;
    }
    let semaphore = name
        .to_bytes()
        .starts_with(SEMAPHORE_FILE)
        .then(|| &name[SEMAPHORE_FILE.len()..]);
    let matches = |test: fn(&CStr) -> bool| test(name) || semaphore.is_some_and(test);
    // The first test makes no system call, and already rules out most paths.
    let is_shared = matches(settings::may_be_shared)
        && is_dev_shm(folder, &path.to_bytes()[..name_at])
        && matches(settings::is_shared);
    let remedy = "use shm_open, or another pattern";
    is_shared.then(|| {
        reject(
            Errno::NOTSUP,
            format_args!(
                "{name:?} matches --share, but files in /dev/shm are not shared: {remedy}"
            ),
        )
    })
}

/// Whether `path`, relative to the directory descriptor `folder`, is /dev/shm. We return `false`
/// for paths longer than `NAME_MAX`, because checking them would require allocating memory.
fn is_dev_shm(folder: c_int, path: &[u8]) -> bool {
    let identity = |folder, path| {
        statat(folder, path, AtFlags::EMPTY_PATH)
            .ok()
            .map(|found| (found.st_dev, found.st_ino))
    };
    let folder = if folder < 0 {
        CWD
    } else {
        // SAFETY: the kernel validates the descriptor, and we don't keep it beyond this call.
        unsafe { BorrowedFd::borrow_raw(folder) }
    };
    path.len() <= NAME_MAX
        && identity(folder, path).is_some_and(|found| Some(found) == identity(CWD, b"/dev/shm"))
}
