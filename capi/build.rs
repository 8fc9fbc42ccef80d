//! Gives the shared library the name under which programs load it. Its number is `MCOMP_ABI_VERSION`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libmcomp.so.1");
}
