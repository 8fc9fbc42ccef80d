# shellcheck shell=bash
# Provides `cargo zigbuild`, which links against an older glibc than this machine's, or for another
# processor. A script includes this file from the top folder.

# The files of a release load with this glibc, which RHEL 8 has.
oldest_glibc=2.28
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
host=$(rustc --print host-tuple)
zig_tools=$target/python/wheel-tools
release=$target/zig/$host/release

# with_zig COMMAND...: runs a command with Zig and the tools that build a wheel on its PATH.
with_zig() {
    PATH=$zig_tools/bin:$PATH "$@"
}

install_zig() {
    [ -x "$zig_tools/bin/pip" ] || python3 -m venv "$zig_tools"
    "$zig_tools/bin/pip" install --quiet --constraint python/tests/requirements.txt \
        auditwheel cargo-zigbuild "maturin[zig]" wheel
}

# zigbuild LIBGCC ARGUMENT...: like `cargo build`. LIBGCC is the target's libgcc_s.so.1, with which
# glibc unwinds a thread that exits or is cancelled. Zig would link LLVM's unwinder instead, which
# crashes in the first Rust frame of such a thread. We don't ship LIBGCC, so it does no harm that
# it needs symbols of a newer glibc.
zigbuild() {
    RUSTFLAGS="${RUSTFLAGS:-} -Clink-arg=$1 -Clink-arg=-Wl,--allow-shlib-undefined" \
        with_zig cargo zigbuild --locked "${@:2}"
}

# Builds all binaries of a release, and their LICENSES.txt, in $release. Every package takes its files
# from there, and so do the soak test and the lab, so that we test and measure what we ship.
# Usage: build_release [--package ANOTHER]
build_release() {
    install_zig
    # If PyO3 had to search for Python, every change of $PATH would rebuild the extension.
    PYO3_PYTHON=$zig_tools/bin/python zigbuild "$(cc -print-file-name=libgcc_s.so.1)" \
        --release --package=mcomp-{cli,capi,preload,python} "$@" \
        --target "$host.$oldest_glibc" --target-dir "$target/zig"
    scripts/packaging/licenses >"$release/LICENSES.txt"
}
