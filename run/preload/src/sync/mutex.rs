//! pthread mutexes that work across machines, for mutexes located in a shared object.
//!
//! glibc identifies the owner by its thread ID, which isn't unique across machines. We store an
//! [`owner`] value in a separate word instead, which also contains the tag (a random ID) of the
//! owner's mapping. glibc still initializes the mutex.
//!
//! A waiter considers the owner of a robust mutex dead only when the server that stores the mutex
//! confirms that no mapping with that tag is left. A program that is merely paused or disconnected
//! still has its mapping and could store again, so it keeps the mutex. If just a thread exits while
//! holding a robust mutex, it marks the mutex as abandoned itself.

use std::cell::RefCell;
use std::ffi::c_int;
use std::mem::ManuallyDrop;
use std::ptr;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use libc::{CLOCK_REALTIME, clockid_t, pthread_mutexattr_t};
use mcomp_keeper::Request;

use crate::failure::{CallGuard, warn};
use crate::sync::wait::{SyncPtr, THREAD_BITS, Time, Timeout, Wait, owner};
use crate::threads::ExitHook;
use crate::views::View;
use crate::{heap, link};

/// Special values of [`Mutex::owner`]. They can't collide with a real owner, whose high bits hold a
/// nonzero tag. `DIED` means that a thread exited while it held the robust mutex.
const FREE: u64 = 0;
const DIED: u64 = 1;
const NOT_RECOVERABLE: u64 = 2;
/// Bit masks for [`Mutex::kind`], from glibc's pthreadP.h.
const TYPE: u32 = 3;
const ROBUST: u32 = 16;
const PRIORITY: u32 = 32 | 64;
/// A thread that waits for a robust mutex first asks the server whether the owner is dead after
/// `FIRST_OWNER_CHECK`, and then every `OWNER_CHECK_INTERVAL`.
const FIRST_OWNER_CHECK: Duration = Duration::from_millis(20);
const OWNER_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Our layout for a `pthread_mutex_t`. glibc's initialization sets `kind` and zeroes all other
/// fields.
#[repr(C)]
pub(crate) struct Mutex {
    _futex: AtomicU32,
    /// How many additional times the owner has locked a recursive mutex. Only the owner accesses
    /// this.
    depth: AtomicU32,
    /// 1 from the moment that locking returns `EOWNERDEAD` until the new owner calls
    /// pthread_mutex_consistent(3). Only the owner accesses this.
    is_inconsistent: AtomicU32,
    _users: AtomicU32,
    kind: AtomicU32,
    owner: AtomicU64,
}

thread_local! {
    /// The robust mutexes that this thread holds. The list has no destructor, because the program's
    /// own thread-exit destructors might still lock or unlock mutexes.
    static HELD: ManuallyDrop<RefCell<Vec<SyncPtr<Mutex>>>> =
        const { ManuallyDrop::new(RefCell::new(Vec::new())) };
}

static THREAD_EXIT: ExitHook = ExitHook::new(abandon_held);

replace! {
    fn [pthread_mutex_init](
        mutex: SyncPtr<Mutex>, attributes: *const pthread_mutexattr_t
    ) -> c_int = |real| match real() {
        0 => mutex.check_new(),
        error => error,
    };
    fn [pthread_mutex_lock](mutex: SyncPtr<Mutex>) -> c_int =
        |real| mutex.lock(|| Timeout::Never).unwrap_or_else(real);
    fn [pthread_mutex_trylock](mutex: SyncPtr<Mutex>) -> c_int =
        |real| mutex.lock(|| Timeout::Now).unwrap_or_else(real);
    fn [pthread_mutex_timedlock](mutex: SyncPtr<Mutex>, time: Time) -> c_int =
        |real| mutex.lock(|| time.on(CLOCK_REALTIME)).unwrap_or_else(real);
    fn [pthread_mutex_clocklock](mutex: SyncPtr<Mutex>, clock: clockid_t, time: Time) -> c_int =
        |real| mutex.lock(|| time.on(clock)).unwrap_or_else(real);
    fn [pthread_mutex_unlock](mutex: SyncPtr<Mutex>) -> c_int =
        |real| mutex.if_shared(Mutex::unlock).unwrap_or_else(real);
    fn [pthread_mutex_consistent, pthread_mutex_consistent_np](mutex: SyncPtr<Mutex>) -> c_int =
        |real| mutex.if_shared(Mutex::make_consistent).unwrap_or_else(real);
}

impl SyncPtr<Mutex> {
    /// Rejects a newly initialized mutex if we can't support its attributes.
    ///
    /// Mutexes in the cluster heap are left to glibc, and must not be robust. The kernel marks
    /// robust mutexes when their owner exits, and it can't wait for the pager to fetch a page at
    /// that point.
    #[inline]
    fn check_new(self) -> c_int {
        // SAFETY: glibc has just initialized the mutex, so the pointer is valid.
        if heap::contains(self.0) && unsafe { (*self.0).kind.load(Relaxed) } & ROBUST != 0 {
            warn(
                "a robust mutex in the heap would not notice when its owner exits: put it into a \
                 small block, or a static one",
            );
            return libc::ENOTSUP;
        }
        self.if_shared(|mutex, _| mutex.check_kind().err())
            .flatten()
            .unwrap_or(0)
    }

    #[inline]
    fn lock(self, timeout: impl FnOnce() -> Timeout) -> Option<c_int> {
        self.if_shared(|mutex, view| mutex.lock(view, timeout()).unwrap_or_else(|code| code))
    }
}

impl Mutex {
    /// Locks the mutex. `Ok` means that we hold it, and contains the return code, either 0 or
    /// `EOWNERDEAD`.
    fn lock(&self, view: &View, timeout: Timeout) -> Result<c_int, c_int> {
        let kind = self.check_kind()?;
        let me = owner(view);
        if self.owner.load(Relaxed) == me {
            match (kind & TYPE).cast_signed() {
                libc::PTHREAD_MUTEX_RECURSIVE => {
                    let depth = self.depth.load(Relaxed);
                    self.depth
                        .store(depth.checked_add(1).ok_or(libc::EAGAIN)?, Relaxed);
                    return Ok(0);
                }
                libc::PTHREAD_MUTEX_ERRORCHECK if !matches!(timeout, Timeout::Now) => {
                    return Err(libc::EDEADLK);
                }
                _ => {}
            }
        }
        let mut wait = Wait::new(timeout);
        let mut next_check = FIRST_OWNER_CHECK;
        loop {
            let seen = self.owner.load(Relaxed);
            let is_dead = match seen {
                FREE => false,
                DIED => true,
                NOT_RECOVERABLE => return Err(libc::ENOTRECOVERABLE),
                _ if kind & ROBUST != 0
                    && (wait.elapsed() >= next_check || wait.left().is_err()) =>
                {
                    next_check = wait.elapsed() + OWNER_CHECK_INTERVAL;
                    self.is_owner_dead(view, seen)
                }
                _ => false,
            };
            if seen != FREE && !is_dead {
                wait.sleep()?;
                continue;
            }
            if self
                .owner
                .compare_exchange(seen, me, Acquire, Relaxed)
                .is_err()
            {
                continue;
            }
            if kind & ROBUST != 0 {
                return Ok(self.begin_to_hold(is_dead));
            }
            return Ok(0);
        }
    }

    fn unlock(&self, view: &View) -> c_int {
        let kind = self.kind.load(Relaxed);
        let is_checked = [
            libc::PTHREAD_MUTEX_RECURSIVE,
            libc::PTHREAD_MUTEX_ERRORCHECK,
        ]
        .contains(&(kind & TYPE).cast_signed());
        if (is_checked || kind & ROBUST != 0) && self.owner.load(Relaxed) != owner(view) {
            return libc::EPERM;
        }
        if let Some(depth) = self.depth.load(Relaxed).checked_sub(1) {
            self.depth.store(depth, Relaxed);
            return 0;
        }
        if kind & ROBUST != 0 {
            HELD.with(|held| held.borrow_mut().retain(|other| !ptr::eq(other.0, self)));
        }
        let is_consistent = self.is_inconsistent.load(Relaxed) == 0;
        let next_owner = if is_consistent { FREE } else { NOT_RECOVERABLE };
        self.owner.store(next_owner, Release);
        0
    }

    fn make_consistent(&self, view: &View) -> c_int {
        let is_repaired =
            self.owner.load(Relaxed) == owner(view) && self.is_inconsistent.swap(0, Relaxed) == 1;
        if is_repaired { 0 } else { libc::EINVAL }
    }

    fn check_kind(&self) -> Result<u32, c_int> {
        let kind = self.kind.load(Relaxed);
        // pthread_mutex_destroy(3) sets `kind` to -1, so this mutex has been destroyed.
        if kind == u32::MAX {
            return Err(libc::EINVAL);
        }
        if kind & PRIORITY != 0 {
            warn(
                "a mutex with a priority protocol does not work across machines: use \
                 PTHREAD_PRIO_NONE",
            );
            return Err(libc::ENOTSUP);
        }
        Ok(kind)
    }

    fn begin_to_hold(&self, had_dead_owner: bool) -> c_int {
        THREAD_EXIT.arm();
        HELD.with(|held| {
            held.borrow_mut()
                .push(SyncPtr(ptr::from_ref(self).cast_mut()))
        });
        if !had_dead_owner {
            return 0;
        }
        self.depth.store(0, Relaxed);
        self.is_inconsistent.store(1, Relaxed);
        libc::EOWNERDEAD
    }

    /// Whether the mutex's owner is definitely dead, because the server confirms that the owner's
    /// mapping no longer exists. If we can't find out, we assume that it is alive.
    fn is_owner_dead(&self, view: &View, owner: u64) -> bool {
        let _guard = CallGuard::begin();
        let tag = owner >> THREAD_BITS;
        let offset = view.offset + (ptr::from_ref(&self.owner).addr() - view.pages.start) as u64;
        if tag == view.tag {
            return false;
        }
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        let keeper = match link::connect() {
            Ok(keeper) => keeper,
            Err(error) => {
                if !HAS_WARNED.swap(true, Relaxed) {
                    warn(error.during("find out whether the owner of a robust mutex is alive"));
                }
                return false;
            }
        };
        let request = Request::IsMapped {
            object: view.object,
            offset,
            tag,
        };
        keeper.call(&request) == Ok(false)
    }
}

/// Runs when a thread exits, and marks the robust mutexes that it still holds as abandoned.
fn abandon_held() {
    // After a fork or an unmap, the list can contain mutexes that this thread no longer owns, so we
    // check the owner with a compare-and-swap.
    let mark = |mutex: &Mutex, view: &View| {
        mutex
            .owner
            .compare_exchange(owner(view), DIED, Release, Relaxed)
    };
    for mutex in HELD.with(|held| held.take()) {
        let _ = mutex.if_shared(mark);
    }
}
