//! Sets the shared library's soname, whose number must match `MCOMP_ABI_VERSION`.
//!
//! We also keep the library loaded after dlclose(3), because its threads might still be running.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libmcomp.so.1");
    println!("cargo::rustc-cdylib-link-arg=-Wl,-z,nodelete");
}
