//! fork(2). The kernel gives the child no cluster memory, because it would not report the child's
//! faults.
//!
//! 1. Before the fork, the parent opens a connection to the keeper. Its user gets the objects of
//!    the parent. With `--heap-fork copy`, it also gets a copy of the heap, unless another thread
//!    could store meanwhile.
//! 2. Both processes have that connection. So the parent may end at once, and the child still finds
//!    the objects.
//! 3. The child reserves the addresses, takes over the user, and maps everything again. If it has
//!    no copy of the heap, its first access ends it with a sentence.
//!
//! The handlers are the first ones of the process. So they run last before the fork, and first
//! after it. But the child starts threads, which needs the allocator. If the program has one of its
//! own, step 3 ends in a second handler, after that of the allocator.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::mem::{ManuallyDrop, MaybeUninit};
use std::ops::Range;
use std::ptr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard};

use mcomp_keeper::{Channel, KeeperError, Request};

use crate::failure::{OwnCall, say, say_parts};
use crate::link::{self, Link};
use crate::pages::{self, READ_WRITE};
use crate::real::Next;
use crate::state::{self, State};
use crate::sync::wait;
use crate::{heap, malloc, settings, threads, views};

const NO_HEAP: &str = "the child of a fork has no heap: use --heap-fork copy, which needs a \
                       parent with one thread, or spawn the child";
const NO_MEMORY: &str =
    "the child of clone or _Fork has no cluster memory: use fork, or exec first";
const NO_STACK: &str = "the child of this fork may crash, because a stack lies in the heap: map \
                        stacks with MAP_STACK, or spawn the child";

// The lock for the list of all streams.
unsafe extern "C" {
    fn _IO_list_lock();
    fn _IO_list_unlock();
    fn _IO_list_resetlock();
}

type Handler = Option<unsafe extern "C" fn()>;

/// Relaxed: only the first thread of the process sets it.
static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
/// The action for SIGSEGV before the child lost the heap. A signal handler reads it, so it is only
/// tried.
static EARLIER_ACTION: Mutex<Option<libc::sigaction>> = Mutex::new(None);

thread_local! {
    /// A thread-local value with a destructor could call the allocator of the program, whose locks
    /// are held.
    static FORK: Cell<Option<ManuallyDrop<Fork>>> = const { Cell::new(None) };
}

/// A fork in progress.
struct Fork {
    state: MutexGuard<'static, State>,
    /// The connection of step 1, and the number of its user if the parent has memory.
    child_connection: Result<(Channel, Option<u64>), KeeperError>,
    has_copy: bool,
    /// Pages that do not allow both loads and stores, with their protection.
    protections: Vec<(Range<usize>, c_int)>,
    _signals: Option<BlockedSignals>,
    _call: OwnCall,
}

/// Restores the earlier mask when it is dropped.
struct BlockedSignals(libc::sigset_t);

replace! {
    // pthread_atfork(3) calls this.
    fn [__register_atfork](
        prepare: Handler, parent: Handler, child: Handler, library: *mut c_void
    ) -> c_int = |real| {
        register_first();
        real()
    };
    fn [pthread_attr_setstack](
        attributes: *mut c_void, stack: *mut c_void, len: usize
    ) -> c_int = |real| {
        if heap::contains(stack)
            && let Ok(mut state) = state::lock()
            && let Some(heap) = &mut state.heap
        {
            heap.note_stack(pages::covering(stack, len));
        }
        real()
    };
    // Its child may call only functions that are safe in a signal handler. So it gets no cluster
    // memory.
    fn [_Fork]() -> c_int = |real| {
        let pid = real();
        if pid == 0 {
            begin_without_handlers();
        }
        pid
    };
    // It runs no handlers either.
    fn [clone](
        main: Main, stack: *mut c_void, flags: c_int, argument: *mut c_void,
        a: usize, b: usize, c: usize
    ) -> c_int = |real| {
        type Function = unsafe extern "C" fn(
            Main, *mut c_void, c_int, *mut c_void, usize, usize, usize
        ) -> c_int;
        static HIDDEN: Next = Next::new("clone\0");
        if flags & libc::CLONE_VM != 0 || main.is_none() {
            return real();
        }
        let mut work = (main, argument);
        if heap::contains(stack.wrapping_byte_sub(1)) || heap::contains(&raw const work) {
            say_parts([NO_STACK]);
        }
        // SAFETY: the function has this type, and gets the arguments of the caller. The child has a
        // copy of `work`.
        unsafe {
            let hidden = std::mem::transmute::<*mut c_void, Function>(HIDDEN.get());
            hidden(Some(begin_clone), stack, flags, (&raw mut work).cast(), a, b, c)
        }
    };
}

type Main = Option<unsafe extern "C" fn(*mut c_void) -> c_int>;

unsafe extern "C" fn begin_clone(work: *mut c_void) -> c_int {
    begin_without_handlers();
    // SAFETY: these are the function and the argument of the program.
    unsafe {
        let (main, argument) = work.cast::<(Main, *mut c_void)>().read();
        main.map_or(0, |main| main(argument))
    }
}

/// Makes each access to cluster memory end this child with a sentence.
pub(crate) fn begin_without_handlers() {
    fill_holes();
    if views::overlapping(&(0..usize::MAX)).is_some() {
        explain_faults();
    }
}

pub(crate) fn register() {
    register_first();
    // SAFETY: the calls have no preconditions. An allocator registers its handlers at its first
    // use.
    unsafe {
        libc::free(std::hint::black_box(libc::malloc(1)));
        libc::pthread_atfork(None, None, Some(end_in_child));
    }
}

fn register_first() {
    if !IS_REGISTERED.swap(true, Relaxed) {
        // SAFETY: the library is never unloaded.
        unsafe { libc::pthread_atfork(Some(prepare), Some(end_in_parent), Some(begin_in_child)) };
    }
}

extern "C" fn prepare() {
    let Some(settings) = settings::get() else {
        return;
    };
    if !state::is_own() {
        return;
    }
    let call = OwnCall::begin();
    // The C library takes this lock next. Its holder may wait for a stream whose thread allocates a
    // large block.
    // SAFETY: it is recursive, and both later handlers release it.
    unsafe { _IO_list_lock() };
    let mut state = state::lock().expect("the state is that of this process");
    // The C library visits the stacks of all threads in the child, before any handler.
    let loses_stack =
        heap::contains(&raw const call) || state.heap.as_ref().is_some_and(heap::Heap::has_stack);
    if loses_stack {
        say_parts([NO_STACK]);
    }
    let copies = settings.copies_heap
        && state.mapped_heap().is_some()
        && !loses_stack
        && threads::count() == Some(1);
    // A handler would store between the copy and the fork, or use the memory of the child too
    // early.
    let signals = (copies || !state.shared.is_empty()).then(BlockedSignals::new);
    let mut has_copy = false;
    let parent = match &state.link {
        Some(link) if signals.is_some() => Some(link.user),
        _ => None,
    };
    let child_connection = link::connect().and_then(|channel| {
        let Some(parent) = parent else {
            return Ok((channel, None));
        };
        channel.call::<()>(&Request::InheritObjects(parent))?;
        if copies {
            match channel.call::<()>(&Request::InheritHeap(parent)) {
                Ok(()) => has_copy = true,
                Err(error) => explain_copy(error),
            }
        }
        let user = channel.call(&Request::User(None))?;
        Ok((channel, Some(user)))
    });
    let protections = if parent.is_some() {
        protections(&state)
    } else {
        Vec::new()
    };
    FORK.set(Some(ManuallyDrop::new(Fork {
        state,
        child_connection,
        has_copy,
        protections,
        _signals: signals,
        _call: call,
    })));
}

extern "C" fn end_in_parent() {
    // `errno` has the result of the fork by now.
    let _call = OwnCall::begin();
    if FORK.take().map(ManuallyDrop::into_inner).is_some() {
        // SAFETY: `prepare` has taken the lock.
        unsafe { _IO_list_unlock() };
    }
}

extern "C" fn begin_in_child() {
    let Some(mut fork) = FORK.take() else { return };
    state::note_process();
    // SAFETY: there is no other thread.
    unsafe { _IO_list_resetlock() };
    wait::forget_thread();
    views::forget_visitors();
    threads::note_first();
    fill_holes();
    fork.state.link = None;
    if let Some(heap) = &mut fork.state.heap {
        heap.lose();
    }
    FORK.set(Some(fork));
    if malloc::is_of_glibc() {
        end_in_child();
    }
}

/// Keeps other memory away from the addresses at which the parent has cluster memory. It takes no
/// lock.
fn fill_holes() {
    let mut start = 0;
    while let Some(view) = views::overlapping(&(start..usize::MAX)) {
        pages::fill_hole(&view.pages);
        start = view.pages.end;
    }
    if let Some(pages) = heap::addresses() {
        pages::fill_hole(&pages);
        explain_faults();
    }
}

extern "C" fn end_in_child() {
    let Some(mut fork) = FORK.take().map(ManuallyDrop::into_inner) else {
        return;
    };
    link::tell(&Request::Hello);
    let State {
        link, shared, heap, ..
    } = &mut *fork.state;
    if shared.is_empty() && !fork.has_copy {
        return;
    }
    let opened = fork
        .child_connection
        .as_ref()
        .map_err(KeeperError::clone)
        .and_then(|(_, user)| Link::open(*user));
    // SAFETY: the first handler has reserved the pages.
    unsafe { shared.renew(opened.as_ref()) };
    if fork.has_copy
        && let Some(heap) = heap.as_mut()
        && let Ok(link) = &opened
    {
        // SAFETY: as above.
        match unsafe { heap.renew(link) } {
            Ok(()) => stop_explaining_faults(),
            Err(error) => explain_copy(error),
        }
    }
    let has_heap = heap.as_ref().is_some_and(heap::Heap::is_mapped);
    let is_mapped = |pages: &Range<usize>| {
        if heap::overlaps(pages) {
            has_heap
        } else {
            views::overlapping(pages).is_some()
        }
    };
    for (pages, protection) in fork
        .protections
        .iter()
        .filter(|(pages, _)| is_mapped(pages))
    {
        // The parent had the same areas, so the kernel has room for them.
        let _ = pages::protect(pages, *protection);
    }
    *link = opened.ok();
}

fn explain_copy(error: KeeperError) {
    say(format_args!(
        "cannot copy the heap for the child of a fork: {error}"
    ));
}

/// Reads the effects of mprotect(2) from proc_pid_maps(5).
fn protections(state: &State) -> Vec<(Range<usize>, c_int)> {
    let parse = |line: &str| {
        let (addresses, rest) = line.split_once(' ')?;
        let (start, end) = addresses.split_once('-')?;
        let rights = rest.get(..4)?;
        let pages = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        let bits = [
            ('r', libc::PROT_READ),
            ('w', libc::PROT_WRITE),
            ('x', libc::PROT_EXEC),
        ];
        let protection = bits
            .into_iter()
            .filter(|(letter, _)| rights.contains(*letter))
            .map(|(_, bit)| bit)
            .sum();
        let is_ours = heap::overlaps(&pages)
            || state
                .shared
                .pages()
                .any(|shared| shared.contains(&pages.start));
        (rights.ends_with('s') && protection != READ_WRITE && is_ours)
            .then_some((pages, protection))
    };
    String::from_utf8_lossy(&std::fs::read("/proc/thread-self/maps").unwrap_or_default())
        .lines()
        .filter_map(parse)
        .collect()
}

/// Makes the first access to lost memory print a sentence.
fn explain_faults() {
    extern "C" fn on_fault(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
        // SAFETY: the kernel has passed the information. The access is repeated after the return,
        // with the new action.
        unsafe {
            let address = (*info).si_addr();
            let is_raw = !state::is_own();
            if (*info).si_code > 0
                && (heap::contains(address) || (is_raw && views::at(address).is_some()))
            {
                say_parts([if is_raw { NO_MEMORY } else { NO_HEAP }]);
                libc::signal(signal, libc::SIG_DFL);
                return;
            }
            stop_explaining_faults();
            if (*info).si_code <= 0 {
                libc::raise(signal);
            }
        }
    }
    // SAFETY: zeros are a valid action, and the handler makes only system calls.
    unsafe {
        let [mut action, mut earlier] = [MaybeUninit::<libc::sigaction>::zeroed().assume_init(); 2];
        action.sa_sigaction = (on_fault as *const ()).addr();
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigaction(libc::SIGSEGV, &raw const action, &raw mut earlier);
        if earlier.sa_sigaction != action.sa_sigaction
            && let Ok(mut kept) = EARLIER_ACTION.try_lock()
        {
            *kept = Some(earlier);
        }
    }
}

fn stop_explaining_faults() {
    if let Ok(Some(earlier)) = EARLIER_ACTION.try_lock().as_deref() {
        // SAFETY: the program has had this action.
        unsafe { libc::sigaction(libc::SIGSEGV, earlier, ptr::null_mut()) };
    }
}

impl BlockedSignals {
    fn new() -> BlockedSignals {
        let mut all = MaybeUninit::uninit();
        // SAFETY: the first call initializes the set.
        let all = unsafe {
            libc::sigfillset(all.as_mut_ptr());
            libc::sigdelset(all.as_mut_ptr(), libc::SIGSEGV);
            all.assume_init()
        };
        BlockedSignals(wait::set_mask(libc::SIG_BLOCK, &all))
    }
}

impl Drop for BlockedSignals {
    fn drop(&mut self) {
        wait::set_mask(libc::SIG_SETMASK, &self.0);
    }
}
