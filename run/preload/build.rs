//! Sets linker flags that keep this library's threads from taking the dynamic linker's lock.
//!
//! Another library's constructor can hold that lock while its `malloc` call waits for one of our
//! threads, which would deadlock. Rust's standard library registers thread-local destructors with
//! `__cxa_thread_atexit_impl`, which takes the lock. We hide that function, so that the standard
//! library falls back to pthread_key_create(3).

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-cdylib-link-arg=-Wl,--wrap=__cxa_thread_atexit_impl");
    // Bind all symbols at load time, because lazy binding could take the dynamic linker's lock too.
    println!("cargo::rustc-cdylib-link-arg=-Wl,-z,now");
}
