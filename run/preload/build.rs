//! Keeps the library's threads away from the lock of the dynamic linker.
//!
//! `__cxa_thread_atexit_impl` takes that lock. A constructor may hold it while its `malloc` waits
//! for one of these threads. Without the function, the standard library uses pthread_key_create(3).

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-cdylib-link-arg=-Wl,--wrap=__cxa_thread_atexit_impl");
    // Lazy binding could take the lock too.
    println!("cargo::rustc-cdylib-link-arg=-Wl,-z,now");
}
