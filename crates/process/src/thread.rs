//! Fork-safe threads, which start and exit without taking any lock in the standard library.
//!
//! In a program whose `main` is written in Rust, every `std::thread` takes a global lock when it
//! starts and exits, to register its stack for overflow reports. If the program forks while that
//! lock is held, the child can never start such a thread. We avoid the lock by calling
//! pthread_create(3) directly.
//!
//! Our threads block all signals except for synchronous faults. A stack overflow in one of them is
//! a plain SIGSEGV, as it would be in a C or Python program.

use std::cell::RefCell;
use std::ffi::{CStr, c_int, c_void};
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{io, ptr};

use crate::{process_identity, signals};

/// The same stack size that `std::thread` uses by default.
const STACK_BYTES: usize = 2 << 20;

/// A handle to a thread. Dropping the handle detaches the thread, which keeps running. In a forked
/// child, an inherited handle does nothing.
#[derive(Debug)]
pub struct Thread {
    /// `None` once the thread has been joined.
    id: Option<libc::pthread_t>,
    process: u32,
}

/// A scope for spawning threads that borrow data with the lifetime `'env`. See [`scope`].
#[derive(Debug)]
pub struct Scope<'env> {
    threads: RefCell<Vec<Thread>>,
    /// Makes the type invariant in `'env`, so that callers can't shorten that lifetime.
    env: PhantomData<&'env mut &'env ()>,
}

/// The argument that `pthread_create` passes to a new thread.
struct ThreadStart<'env> {
    name: &'static CStr,
    main: Box<dyn FnOnce() + Send + 'env>,
}

/// Starts a thread. The kernel truncates `name` to 15 bytes.
///
/// # Errors
///
/// Fails if pthread_create(3) does, for example at the thread limit.
pub fn spawn(name: &'static CStr, main: impl FnOnce() + Send + 'static) -> io::Result<Thread> {
    // SAFETY: `main` is `'static`, so the thread can't outlive anything that it borrows.
    unsafe {
        create(ThreadStart {
            name,
            main: Box::new(main),
        })
    }
}

/// Checks that no seccomp filter keeps this process from starting threads.
///
/// Since version 2.34, glibc starts threads and processes with clone3(2), and falls back to
/// clone(2) only after ENOSYS. The profiles of old container runtimes answer EPERM instead.
///
/// # Errors
///
/// Fails with an explanation if pthread_create(3) returns EPERM. Other errors may be temporary, so
/// we ignore them.
pub fn check_permitted() -> io::Result<()> {
    // This thread must not allocate or free memory, because that would create a malloc arena.
    extern "C" fn do_nothing(_: *mut c_void) -> *mut c_void {
        ptr::null_mut()
    }
    let mut id = MaybeUninit::uninit();
    // SAFETY: the thread accesses no memory, and we join it only if `id` was initialized.
    let code = signals::blocked(|| unsafe {
        let code = libc::pthread_create(id.as_mut_ptr(), ptr::null(), do_nothing, ptr::null_mut());
        if code == 0 {
            libc::pthread_join(id.assume_init(), ptr::null_mut());
        }
        code
    });
    if code == libc::EPERM {
        check(code)
    } else {
        Ok(())
    }
}

/// Runs `body` and then joins all threads that it spawned, even if it panics. This is the
/// equivalent of [`std::thread::scope`].
///
/// # Panics
///
/// If any of the threads panicked.
pub fn scope<'env, T>(body: impl FnOnce(&Scope<'env>) -> T) -> T {
    let mut scope = Scope {
        threads: RefCell::default(),
        env: PhantomData,
    };
    let result = body(&scope);
    assert!(scope.join_all(), "a thread of the library panicked");
    result
}

impl Thread {
    /// Waits for the thread to exit, and returns `true` unless it panicked.
    ///
    /// Returns `false` immediately if called from the thread itself or in a forked child.
    pub fn join(mut self) -> bool {
        let Some(id) = self.live_id() else {
            return false;
        };
        // SAFETY: `pthread_self` has no preconditions.
        if id == unsafe { libc::pthread_self() } {
            return false;
        }
        self.id = None;
        let mut result = ptr::null_mut();
        // SAFETY: the thread belongs to this process, and hasn't been joined or detached.
        unsafe { libc::pthread_join(id, &raw mut result) == 0 && result.is_null() }
    }

    /// Returns the thread's ID, unless it was joined or we are in a forked child. The thread
    /// doesn't exist in the child, where a new thread could reuse its ID.
    fn live_id(&self) -> Option<libc::pthread_t> {
        let id = self.id?;
        (self.process == process_identity()).then_some(id)
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        if let Some(id) = self.live_id() {
            // SAFETY: the thread belongs to this process, and hasn't been joined or detached.
            unsafe { libc::pthread_detach(id) };
        }
    }
}

impl<'env> Scope<'env> {
    /// Like [`spawn`], but the thread is joined at the end of the scope, so it can borrow data.
    pub fn spawn(&self, name: &'static CStr, main: impl FnOnce() + Send + 'env) -> io::Result<()> {
        // SAFETY: `'env` outlives the call to `scope`, which owns `self` and joins all its threads
        // before it returns or unwinds.
        let thread = unsafe {
            create(ThreadStart {
                name,
                main: Box::new(main),
            })
        }?;
        self.threads.borrow_mut().push(thread);
        Ok(())
    }

    /// Joins all threads, and returns `true` if none of them panicked.
    fn join_all(&mut self) -> bool {
        let mut all_succeeded = true;
        for thread in self.threads.take() {
            all_succeeded &= thread.join();
        }
        all_succeeded
    }
}

impl Drop for Scope<'_> {
    fn drop(&mut self) {
        self.join_all();
    }
}

/// Starts a pthread with the program's signals blocked.
///
/// # Safety
///
/// The caller must join the thread before anything that `start` borrows goes away.
unsafe fn create(start: ThreadStart<'_>) -> io::Result<Thread> {
    let mut attributes = MaybeUninit::uninit();
    let attributes = attributes.as_mut_ptr();
    // SAFETY: `attributes` points to writable memory, which the call initializes.
    check(unsafe { libc::pthread_attr_init(attributes) })?;
    let start = Box::into_raw(Box::new(start));
    let mut id = MaybeUninit::uninit();
    // SAFETY: the attributes are initialized, and we destroy them exactly once. On success, the new
    // thread becomes the sole owner of `start`.
    let created = unsafe {
        libc::pthread_attr_setstacksize(attributes, STACK_BYTES);
        let code = signals::blocked(|| {
            libc::pthread_create(id.as_mut_ptr(), attributes, run, start.cast())
        });
        libc::pthread_attr_destroy(attributes);
        check(code)
    };
    if let Err(error) = created {
        // SAFETY: `start` came from `Box::into_raw` above, and no thread was created to take
        // ownership of it.
        drop(unsafe { Box::from_raw(start) });
        return Err(error);
    }
    // SAFETY: `pthread_create` succeeded, so it initialized `id`.
    let id = unsafe { id.assume_init() };
    Ok(Thread {
        id: Some(id),
        process: process_identity(),
    })
}

/// Entry point of a new thread. Returns null on success, and a non-null pointer if it panicked.
extern "C" fn run(start: *mut c_void) -> *mut c_void {
    // SAFETY: `create` got this pointer from `Box::into_raw`, and handed its ownership to this
    // thread.
    let ThreadStart { name, main } = *unsafe { Box::from_raw(start.cast::<ThreadStart<'_>>()) };
    // The thread can do its work without a name, so we ignore errors.
    let _ = rustix::thread::set_name(name);
    // We can discard a panic's payload, because the panic hook has already printed the message.
    match catch_unwind(AssertUnwindSafe(main)) {
        Ok(()) => ptr::null_mut(),
        Err(_) => ptr::dangling_mut(),
    }
}

fn check(code: c_int) -> io::Result<()> {
    match code {
        0 => Ok(()),
        libc::EPERM => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "a seccomp profile forbids new threads: make it allow the system call clone3 or answer \
             it with ENOSYS, as Docker does since version 20.10.10",
        )),
        _ => Err(io::Error::from_raw_os_error(code)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    /// `cargo test` doesn't capture the output of our threads, so a message would look like a
    /// failure.
    fn panic_silently() {
        std::panic::resume_unwind(Box::new(()));
    }

    #[test]
    fn a_join_tells_of_a_panic() {
        let has_its_name = || assert_eq!(rustix::thread::name().unwrap().as_c_str(), c"mcomp-test");
        assert!(spawn(c"mcomp-test", has_its_name).unwrap().join());
        assert!(!spawn(c"another", panic_silently).unwrap().join());
    }

    #[test]
    fn a_thread_does_not_wait_for_itself() {
        let (give, take) = channel::<Thread>();
        let (tell, told) = channel();
        give.send(
            spawn(c"self", move || {
                tell.send(take.recv().unwrap().join()).unwrap()
            })
            .unwrap(),
        )
        .unwrap();
        assert_eq!(told.recv(), Ok(false));
    }

    #[test]
    fn a_scope_waits_for_200_threads() {
        let mut numbers = [0; 200];
        scope(|scope| {
            for (n, number) in (1..).zip(&mut numbers) {
                let main = move || {
                    *number = n;
                };
                scope.spawn(c"n", main).unwrap();
            }
        });
        assert_eq!(numbers.iter().sum::<u32>(), 20_100);
    }

    #[test]
    fn a_scope_waits_while_it_unwinds() {
        let mut has_ended = false;
        let body = AssertUnwindSafe(|| {
            scope(|scope| {
                let (_dropped_by_the_panic, panicked) = channel::<()>();
                let has_ended = &mut has_ended;
                let main = move || {
                    *has_ended = panicked.recv().is_err();
                };
                scope.spawn(c"late", main).unwrap();
                panic!("in the body");
            })
        });
        assert!(catch_unwind(body).is_err());
        assert!(has_ended);
    }

    #[test]
    #[should_panic(expected = "a thread of the library panicked")]
    fn a_scope_passes_a_panic_on() {
        scope(|scope| scope.spawn(c"wrong", panic_silently).unwrap());
    }
}
