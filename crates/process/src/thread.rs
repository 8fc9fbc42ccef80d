//! Threads that start and end without a lock of the standard library.
//!
//! In a program whose `main` is Rust, each thread of `std::thread` takes one global lock when it
//! starts and when it ends, to register its stack for the report of an overflow. After a fork in
//! such a moment, no such thread can start in the child. So the library starts its threads with
//! pthread_create(3). They neither hold that lock nor wait for it.
//!
//! They block all signals except those of their own faults. A stack overflow in one of them is a
//! plain SIGSEGV, as in a program in C or Python.

use std::cell::RefCell;
use std::ffi::{CStr, c_int, c_void};
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{io, ptr};

use crate::{process_number, signals};

/// The default of `std::thread`.
const STACK_BYTES: usize = 2 << 20;

/// Handle of a thread. After its drop the thread continues. In the child of a fork the handle has
/// no effect.
#[derive(Debug)]
pub struct Thread {
    /// `None` after the join.
    id: Option<libc::pthread_t>,
    process: u32,
}

/// Threads that may borrow for `'env`. See [`scope`].
#[derive(Debug)]
pub struct Scope<'env> {
    threads: RefCell<Vec<Thread>>,
    /// Invariant, so that no caller can shorten `'env`.
    env: PhantomData<&'env mut &'env ()>,
}

/// Argument of a new thread.
struct ThreadStart<'env> {
    name: &'static CStr,
    main: Box<dyn FnOnce() + Send + 'env>,
}

/// Starts a thread. The kernel keeps 15 bytes of its name.
///
/// # Errors
///
/// Those of pthread_create(3), such as a limit on threads.
pub fn spawn(name: &'static CStr, main: impl FnOnce() + Send + 'static) -> io::Result<Thread> {
    // SAFETY: `main` borrows nothing.
    unsafe {
        create(ThreadStart {
            name,
            main: Box::new(main),
        })
    }
}

/// Runs `body`, and waits for the threads that it has started, also if it panics.
///
/// # Panics
///
/// If one of the threads has panicked.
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
    /// Waits for the end of the thread, and returns whether it has ended without a panic.
    ///
    /// Returns `false` at once in the thread itself, and in the child of a fork.
    pub fn join(mut self) -> bool {
        let Some(id) = self.own_id() else {
            return false;
        };
        // SAFETY: `pthread_self` has no preconditions.
        if id == unsafe { libc::pthread_self() } {
            return false;
        }
        self.id = None;
        let mut result = ptr::null_mut();
        // SAFETY: a thread of this process that is neither joined nor detached.
        unsafe { libc::pthread_join(id, &raw mut result) == 0 && result.is_null() }
    }

    /// In the child of a fork, a new thread may have the same id.
    fn own_id(&self) -> Option<libc::pthread_t> {
        let id = self.id?;
        (self.process == process_number()).then_some(id)
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        if let Some(id) = self.own_id() {
            // SAFETY: a thread of this process that is neither joined nor detached.
            unsafe { libc::pthread_detach(id) };
        }
    }
}

impl<'env> Scope<'env> {
    /// Like [`spawn`], for a thread that ends before the scope.
    pub fn spawn(&self, name: &'static CStr, main: impl FnOnce() + Send + 'env) -> io::Result<()> {
        // SAFETY: `'env` outlives the call of `scope`, which owns `self` and joins its threads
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

    /// Returns whether all threads have ended without a panic.
    fn join_all(&mut self) -> bool {
        let mut are_fine = true;
        for thread in self.threads.take() {
            are_fine &= thread.join();
        }
        are_fine
    }
}

impl Drop for Scope<'_> {
    fn drop(&mut self) {
        self.join_all();
    }
}

/// # Safety
///
/// The thread must be joined before the borrows of `start` end.
unsafe fn create(start: ThreadStart<'_>) -> io::Result<Thread> {
    let mut attributes = MaybeUninit::uninit();
    let attributes = attributes.as_mut_ptr();
    // SAFETY: the call initializes the attributes.
    check(unsafe { libc::pthread_attr_init(attributes) })?;
    let start = Box::into_raw(Box::new(start));
    let mut id = MaybeUninit::uninit();
    // SAFETY: the attributes are initialized, and destroyed once. The new thread becomes the only
    // owner of `start`.
    let created = unsafe {
        libc::pthread_attr_setstacksize(attributes, STACK_BYTES);
        let code = signals::blocked(|| {
            libc::pthread_create(id.as_mut_ptr(), attributes, run, start.cast())
        });
        libc::pthread_attr_destroy(attributes);
        check(code)
    };
    if let Err(error) = created {
        // SAFETY: from `Box::into_raw` above, and no thread has received it.
        drop(unsafe { Box::from_raw(start) });
        return Err(error);
    }
    // SAFETY: `pthread_create` has stored the id.
    let id = unsafe { id.assume_init() };
    Ok(Thread {
        id: Some(id),
        process: process_number(),
    })
}

/// Main function of a thread. Returns null unless the thread has panicked.
extern "C" fn run(start: *mut c_void) -> *mut c_void {
    // SAFETY: `create` has passed its box to this thread.
    let ThreadStart { name, main } = *unsafe { Box::from_raw(start.cast::<ThreadStart<'_>>()) };
    // The name only serves debuggers.
    let _ = rustix::thread::set_name(name);
    // The panic hook has printed the reason.
    match catch_unwind(AssertUnwindSafe(main)) {
        Ok(()) => ptr::null_mut(),
        Err(_) => ptr::dangling_mut(),
    }
}

fn check(code: c_int) -> io::Result<()> {
    if code == 0 {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(code))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_join_tells_of_a_panic() {
        let has_its_name = || assert_eq!(rustix::thread::name().unwrap().as_c_str(), c"mcomp-test");
        assert!(spawn(c"mcomp-test", has_its_name).unwrap().join());
        assert!(!spawn(c"another", has_its_name).unwrap().join());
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
        scope(|scope| scope.spawn(c"wrong", || panic!("in the thread")).unwrap());
    }
}
