//! Gives the shared library the name under which programs load it. Its number is
//! `MCOMP_ABI_VERSION`.
//!
//! The library stays loaded after dlclose(3), because its threads may still run.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libmcomp.so.1");
    println!("cargo::rustc-cdylib-link-arg=-Wl,-z,nodelete");
}
