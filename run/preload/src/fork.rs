//! Carries cluster memory across fork(2).
//!
//! A child doesn't inherit our mappings, because the kernel wouldn't report its page faults to the
//! pager. We recreate them in fork handlers:
//!
//! 1. Before the fork, the parent opens a new connection to the keeper, and has the keeper attach
//!    the parent's shared objects to it. With `--heap-fork copy`, the keeper also copies the heap.
//! 2. After the fork, both processes have that connection open. So the objects stay alive for the
//!    child even if the parent exits immediately.
//! 3. The child reserves the address ranges, takes over the memory attached to that connection, and
//!    maps everything again.
//!
//! By default, the child's copy of the heap is in local memory rather than in the cluster, and the
//! parent fills it right after the fork (see `local_copy`). Either way, we block writes to the heap
//! by the parent's other threads until the copy is made, so that it shows the heap at the instant
//! of the fork. If the child can't have an exact copy, it has no heap at all, and its next access
//! to the heap prints an explanation and kills it.
//!
//! We register our handlers before any others, so they run last before the fork and first after it.
//! However, step 3 starts threads, which needs a working `malloc`. If the program has its own
//! allocator, we finish that step in a second handler, which runs after the allocator's.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::fmt::Display;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::ptr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, MutexGuard};

use mcomp_keeper::{Channel, KeeperError, Request};

use crate::failure::{CallGuard, warn, warn_parts};
use crate::link::{self, Link};
use crate::local_copy::{self, PendingCopy};
use crate::pages::{self, READ_WRITE};
use crate::real::RealFn;
use crate::state::{self, State};
use crate::sync::wait;
use crate::{heap, malloc, settings, threads, views};

const NO_HEAP: &str = "the child of a fork has no heap, because its parent could not copy the \
                       heap into this machine's memory: use --heap-fork copy, or spawn the child";
const NO_MEMORY: &str =
    "the child of clone or _Fork has no cluster memory: use fork, or exec first";
const NO_STACK: &str = "the child of this fork may crash, because a stack lies in the heap: map \
                        stacks with MAP_STACK, or spawn the child";
const NO_STREAM: &str = "the child of this fork will crash, because the program's allocator has \
                         put a stdio stream in the heap: close it first, or spawn the child";

// glibc's internal list of all stdio streams, and its lock.
unsafe extern "C" {
    fn _IO_iter_begin() -> *mut libc::FILE;
    fn _IO_iter_next(stream: *mut libc::FILE) -> *mut libc::FILE;
    fn _IO_list_lock();
    fn _IO_list_unlock();
    fn _IO_list_resetlock();
}

type Handler = Option<unsafe extern "C" fn()>;

/// Whether our fork handlers are registered. Relaxed ordering suffices, because the flag guards no
/// other data.
static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
/// The program's SIGSEGV action from before we installed our own handler in a child without cluster
/// memory. A signal handler reads this, so we only ever use `try_lock`.
static EARLIER_ACTION: Mutex<Option<libc::sigaction>> = Mutex::new(None);

static FORK: ForkSlot = ForkSlot {
    thread: AtomicUsize::new(0),
    fork: Cell::new(None),
};

/// Passes state from the pre-fork handler to the post-fork handlers. A thread-local variable
/// wouldn't work: glibc locates thread-locals through a table that comes from the program's
/// `malloc`. That table can be in the cluster heap, which the child hasn't mapped yet.
struct ForkSlot {
    /// The `pthread_t` of the thread that has filled the slot, or 0. Relaxed ordering suffices,
    /// because a thread only looks for its own ID.
    thread: AtomicUsize,
    fork: Cell<Option<Fork>>,
}

// SAFETY: a `Fork` holds the global state lock, so only one thread at a time can put one into the
// slot. Only that same thread takes it out again.
unsafe impl Sync for ForkSlot {}

impl ForkSlot {
    fn put(&self, fork: Fork) {
        self.fork.set(Some(fork));
        self.thread.store(own_thread(), Relaxed);
    }

    fn take(&self) -> Option<Fork> {
        if self.thread.load(Relaxed) != own_thread() {
            return None;
        }
        self.thread.store(0, Relaxed);
        self.fork.take()
    }
}

fn own_thread() -> usize {
    // SAFETY: `pthread_self` has no preconditions.
    unsafe { libc::pthread_self() as usize }
}

/// The locks and data that we hold from just before a fork until just after it.
struct Fork {
    state: MutexGuard<'static, State>,
    child_connection: Result<ChildConnection, KeeperError>,
    /// The two ends (parent's, child's) of the socket pair that the processes use to coordinate
    /// copying the heap into the child's local memory.
    copy_channels: Option<(Channel, Channel)>,
    /// The child's unfinished copy of the heap. The child's first fork handler sets this, and its
    /// second handler takes it.
    pending_copy: Option<PendingCopy>,
    /// Whether we have blocked writes to the heap, so that the parent's other threads can't change
    /// it while it is being copied.
    are_stores_paused: bool,
    /// The ranges of cluster memory whose protection isn't read-write, so that the child can
    /// restore it.
    protections: Vec<(Range<usize>, c_int)>,
    _signals: Option<BlockedSignals>,
    _guard: CallGuard,
}

/// The keeper connection that holds the child's memory across the fork.
struct ChildConnection {
    _channel: Channel,
    /// The ID under which the child can claim its memory from the keeper, if it inherits any.
    record_id: Option<u64>,
    has_heap_copy: bool,
}

/// Blocks all signals except SIGSEGV, and restores the previous signal mask when dropped.
struct BlockedSignals(libc::sigset_t);

replace! {
    // pthread_atfork(3) calls this glibc function. We intercept it so that our own handlers are
    // always registered first.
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
    // `_Fork` runs no fork handlers, and its child is limited to async-signal-safe functions, so we
    // can't map cluster memory there.
    fn [_Fork]() -> c_int = |real| {
        let pid = real();
        if pid == 0 {
            begin_without_handlers();
        }
        pid
    };
    // `clone` runs no fork handlers, so its child gets no cluster memory. We wrap the child's entry
    // point to reserve the missing address ranges.
    fn [clone](
        main: Main, stack: *mut c_void, flags: c_int, argument: *mut c_void,
        a: usize, b: usize, c: usize
    ) -> c_int = |real| {
        type Function = unsafe extern "C" fn(
            Main, *mut c_void, c_int, *mut c_void, usize, usize, usize
        ) -> c_int;
        static REAL_CLONE: RealFn = RealFn::new("clone\0");
        if flags & libc::CLONE_VM != 0 || main.is_none() {
            return real();
        }
        let mut work = (main, argument);
        if heap::contains(stack.wrapping_byte_sub(1)) || heap::contains(&raw const work) {
            warn_parts([NO_STACK]);
        }
        // SAFETY: `Function` is the signature of `clone`, and we forward the caller's arguments.
        // Without `CLONE_VM`, the child has its own copy of `work`.
        unsafe {
            let real_clone = std::mem::transmute::<*mut c_void, Function>(REAL_CLONE.get());
            real_clone(Some(begin_clone), stack, flags, (&raw mut work).cast(), a, b, c)
        }
    };
}

type Main = Option<unsafe extern "C" fn(*mut c_void) -> c_int>;

unsafe extern "C" fn begin_clone(work: *mut c_void) -> c_int {
    begin_without_handlers();
    // SAFETY: `work` points to the entry point and argument that the program passed to `clone`.
    unsafe {
        let (main, argument) = work.cast::<(Main, *mut c_void)>().read();
        main.map_or(0, |main| main(argument))
    }
}

/// Sets up a child that was created without running fork handlers, and so has no cluster memory.
/// Any access to that memory will print an explanation and kill the child.
pub(crate) fn begin_without_handlers() {
    fill_holes();
    if views::overlapping(&(0..usize::MAX)).is_some() {
        explain_faults();
    }
}

pub(crate) fn register() {
    register_first();
    // SAFETY: these calls have no preconditions. The `malloc` makes a custom allocator register its
    // fork handlers now, so that `finish_in_child` runs after them.
    unsafe {
        libc::free(std::hint::black_box(libc::malloc(1)));
        libc::pthread_atfork(None, None, Some(finish_in_child));
    }
}

/// Makes glibc allocate its Name Service Switch (NSS) state now, so that the state ends up in local
/// memory rather than in the cluster heap. glibc's `fork` writes to that state at two points where
/// the heap is unusable: in the parent while we block writes to the heap, and in the child before
/// the heap is mapped.
pub(crate) fn allocate_name_service_state() {
    // SAFETY: the call has no preconditions. Any lookup will do, and this one needs no network.
    unsafe { libc::getprotobynumber(0) };
}

/// Whether any stdio `FILE` struct is located in the cluster heap. That can happen if the program
/// uses a third-party allocator.
///
/// # Safety
/// The caller must hold the lock for the list of streams.
unsafe fn has_stream_in_heap() -> bool {
    // SAFETY: the list can't change, and ends with a null pointer.
    unsafe {
        let mut stream = _IO_iter_begin();
        while !stream.is_null() && !heap::contains(stream) {
            stream = _IO_iter_next(stream);
        }
        !stream.is_null()
    }
}

fn register_first() {
    if !IS_REGISTERED.swap(true, Relaxed) {
        // SAFETY: the handlers stay valid, because this library is never unloaded.
        unsafe {
            libc::pthread_atfork(Some(prepare), Some(finish_in_parent), Some(begin_in_child))
        };
    }
}

/// Runs in the parent before a fork. Locks our state, and asks the keeper to hold the memory that
/// the child will inherit.
extern "C" fn prepare() {
    let Some(settings) = settings::get() else {
        return;
    };
    if !state::is_for_this_process() {
        return;
    }
    let guard = CallGuard::begin();
    // If this process was itself forked, its parent may still be copying the heap into its local
    // memory. Wait for that to finish, because a new child can only inherit a complete copy.
    local_copy::await_complete();
    // glibc's `fork` takes the stdio list lock after this handler, but we must take it before our
    // state lock. Its current holder might be waiting for a stream whose thread is in a large
    // `malloc`, which needs our state lock.
    // SAFETY: the lock is recursive, and both the parent and the child handler release it.
    unsafe { _IO_list_lock() };
    let state = state::lock().expect("the state is that of this process");
    // In the child, glibc touches every thread's stack before any fork handler runs. It crashes if
    // one of them is in the cluster heap, which isn't mapped at that point.
    let loses_stack =
        heap::contains(&raw const guard) || state.heap.as_ref().is_some_and(heap::Heap::has_stack);
    if loses_stack {
        warn_parts([NO_STACK]);
    }
    let heap = state.heap.as_ref().and_then(heap::Heap::memory);
    // In the child, glibc also resets the lock of every stdio stream before any fork handler runs,
    // so it crashes if a stream is in the cluster heap.
    // SAFETY: we have just taken the lock for the list.
    if heap.is_some() && unsafe { has_stream_in_heap() } {
        warn_parts([NO_STREAM]);
    }
    let heap = heap.filter(|_| !loses_stack);
    // Block signals. A signal handler could otherwise modify the heap between the copy and the
    // fork, or access cluster memory in the child before we have mapped it again.
    let inherits_memory = heap.is_some() || !state.shared.is_empty();
    let signals = inherits_memory.then(BlockedSignals::new);
    let mut is_heap_stable = heap.is_some();
    let mut are_stores_paused = false;
    if let Some(heap) = heap
        && threads::count() != Some(1)
    {
        are_stores_paused = heap.pause_stores().inspect_err(explain_copy).is_ok();
        is_heap_stable = are_stores_paused;
    }
    let copies_in_cluster = is_heap_stable && settings.copies_heap;
    let parent = match &state.link {
        Some(link) if copies_in_cluster || !state.shared.is_empty() => Some(link.record_id),
        _ => None,
    };
    let child_connection = ChildConnection::open(parent, copies_in_cluster);
    let copy_channels = if is_heap_stable && !settings.copies_heap {
        Channel::pair().inspect_err(explain_copy).ok()
    } else {
        None
    };
    let protections = if inherits_memory {
        protections(&state)
    } else {
        Vec::new()
    };
    FORK.put(Fork {
        state,
        child_connection,
        copy_channels,
        pending_copy: None,
        are_stores_paused,
        protections,
        _signals: signals,
        _guard: guard,
    });
}

impl ChildConnection {
    /// Connects to the keeper. If `parent` is the ID of the parent's record there, the keeper
    /// attaches the parent's shared objects to the connection, and a copy of its heap if requested.
    fn open(parent: Option<u64>, copies_heap: bool) -> Result<ChildConnection, KeeperError> {
        let channel = link::connect()?;
        let mut record_id = None;
        let mut has_heap_copy = false;
        if let Some(parent) = parent {
            channel.call::<()>(&Request::InheritObjects(parent))?;
            if copies_heap {
                match channel.call::<()>(&Request::InheritHeap(parent)) {
                    Ok(()) => has_heap_copy = true,
                    Err(error) => explain_copy(&error),
                }
            }
            record_id = Some(channel.call(&Request::Attach(None))?);
        }
        Ok(ChildConnection {
            _channel: channel,
            record_id,
            has_heap_copy,
        })
    }
}

extern "C" fn finish_in_parent() {
    // Preserve the `errno` that `fork` has just set. Dropping the `Fork` below would reset it to
    // its value from before the fork.
    let _guard = CallGuard::begin();
    let Some(mut fork) = FORK.take() else {
        return;
    };
    // SAFETY: `prepare` acquired this lock on the same thread.
    unsafe { _IO_list_unlock() };
    let copy_channels = fork.copy_channels.take();
    let Some(heap) = &fork.state.heap else { return };
    if let Some((to_child, to_parent)) = copy_channels {
        // Close the child's end, so that we notice when the child calls exec or exits.
        drop(to_parent);
        // We can ignore a failure here, because the child prints an error if it ever accesses the
        // heap.
        let _ = local_copy::fill(&to_child, &heap.pages, &heap.used_pages());
    }
    if let Some(memory) = heap.memory()
        && fork.are_stores_paused
    {
        memory.resume_stores();
    }
}

/// The first handler to run in a forked child. Discards the state that belonged to the parent's
/// threads, and reserves the addresses of the missing cluster memory.
extern "C" fn begin_in_child() {
    let Some(mut fork) = FORK.take() else { return };
    state::note_process();
    // SAFETY: the child has only this thread, so nobody else is using the lock.
    unsafe { _IO_list_resetlock() };
    // Set up the child's copy of the heap first, because accessing a thread-local variable may
    // touch the heap (see `ForkSlot`).
    if let Some((to_child, to_parent)) = fork.copy_channels.take()
        && let Some(pages) = heap::addresses()
    {
        drop(to_child);
        let begun = PendingCopy::begin(to_parent, pages, &fork.protections);
        fork.pending_copy = begun.inspect_err(explain_copy).ok();
    }
    wait::forget_thread();
    views::forget_other_readers();
    threads::register_main_thread();
    fill_holes();
    fork.state.link = None;
    if let Some(heap) = &mut fork.state.heap {
        heap.mark_unmapped();
    }
    FORK.put(fork);
    if malloc::is_glibc() {
        finish_in_child();
    }
}

/// Reserves the address ranges where the parent had cluster memory, so that the kernel doesn't
/// place other mappings there in the child. Takes no locks.
fn fill_holes() {
    let mut start = 0;
    while let Some(view) = views::overlapping(&(start..usize::MAX)) {
        pages::fill_hole(&view.pages);
        start = view.pages.end;
    }
    if let Some(pages) = heap::addresses()
        && pages::fill_hole(&pages)
    {
        explain_faults();
    }
}

/// Maps the inherited cluster memory again in a forked child. This starts threads, so the program's
/// allocator must be usable by now.
extern "C" fn finish_in_child() {
    let Some(mut fork) = FORK.take() else {
        return;
    };
    if let Some(copy) = fork.pending_copy.take() {
        copy.watch(explain_faults);
    }
    link::tell(&Request::Hello);
    let has_heap_copy = fork
        .child_connection
        .as_ref()
        .is_ok_and(|connection| connection.has_heap_copy);
    let State {
        link, shared, heap, ..
    } = &mut *fork.state;
    if shared.is_empty() && !has_heap_copy {
        return;
    }
    let opened = match &fork.child_connection {
        Ok(connection) => Link::open(connection.record_id),
        Err(error) => Err(error.clone()),
    };
    // SAFETY: `begin_in_child` has reserved the pages of all shared mappings.
    unsafe { shared.remap_after_fork(opened.as_ref()) };
    if has_heap_copy
        && let Some(heap) = heap.as_mut()
        && let Ok(link) = &opened
    {
        // SAFETY: `begin_in_child` has reserved the heap's pages.
        match unsafe { heap.remap_after_fork(link) } {
            Ok(()) => stop_explaining_faults(),
            Err(error) => explain_copy(&error),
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
        // `mprotect` can fail at the kernel's limit on the number of mappings, but the parent had
        // the same layout, so we ignore errors.
        let _ = pages::protect(pages, *protection);
    }
    *link = opened.ok();
}

fn explain_copy(error: &impl Display) {
    warn(format_args!(
        "cannot copy the heap for the child of a fork: {error}"
    ));
}

/// Returns the ranges of cluster memory that aren't read-write, with their protection. We don't
/// intercept mprotect(2), so we read this from proc_pid_maps(5).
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

/// Installs a SIGSEGV handler that prints an explanation when a child process accesses cluster
/// memory that it didn't inherit.
fn explain_faults() {
    extern "C" fn on_fault(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
        // SAFETY: the kernel passes a valid `siginfo_t`. When we return, the faulting instruction
        // runs again, this time with the signal action that we set here.
        unsafe {
            let address = (*info).si_addr();
            let is_raw = !state::is_for_this_process();
            if (*info).si_code > 0
                && (heap::contains(address) || (is_raw && views::at(address).is_some()))
            {
                warn_parts([if is_raw { NO_MEMORY } else { NO_HEAP }]);
                libc::signal(signal, libc::SIG_DFL);
                return;
            }
            stop_explaining_faults();
            if (*info).si_code <= 0 {
                libc::raise(signal);
            }
        }
    }
    // SAFETY: an all-zero `sigaction` is valid, and `on_fault` is async-signal-safe.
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
        // SAFETY: we restore an action that the program had installed before.
        unsafe { libc::sigaction(libc::SIGSEGV, earlier, ptr::null_mut()) };
    }
}

impl BlockedSignals {
    fn new() -> BlockedSignals {
        let mut all = MaybeUninit::uninit();
        // SAFETY: `sigfillset` initializes the set.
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
