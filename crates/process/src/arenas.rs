//! Tunes the C library's allocator for a long-lived process with short-lived threads.

/// Makes all threads that start from now on share one malloc arena (see mallopt(3)).
///
/// By default, glibc spreads threads over up to eight arenas per core, and each arena keeps the
/// buffers that its threads have freed. A process that starts new threads for every task then grows
/// for hours. Only call this in our own processes, because it affects the whole program.
pub fn use_one_malloc_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt takes no pointers, and locks the allocator while it changes the setting.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}
