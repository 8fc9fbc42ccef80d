# shellcheck shell=bash
# Provides `cargo zigbuild`, which links against an older glibc than this machine's, or for another
# processor. A script includes this file from the top folder.

# The files of a release load with this glibc, which RHEL 8 has.
oldest_glibc=2.28
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
host=$(rustc --print host-tuple)
zig_tools=$target/python/wheel-tools
# shellcheck disable=SC2034
zig_output=$target/zig/$host/release

# with_zig COMMAND...: runs a command with Zig and the tools that build a wheel on its PATH.
with_zig() {
    PATH=$zig_tools/bin:$PATH "$@"
}

install_zig() {
    [ -x "$zig_tools/bin/pip" ] || python3 -m venv "$zig_tools"
    "$zig_tools/bin/pip" install --quiet --constraint python/tests/requirements.txt \
        auditwheel cargo-zigbuild "maturin[zig]" wheel
}

# build_for_oldest_glibc PACKAGE: makes a release build in $zig_output. maturin has its own wrapper
# around Zig, so in a common folder, each build would invalidate the other one.
build_for_oldest_glibc() {
    with_zig cargo zigbuild --release --locked --package "$1" \
        --target "$host.$oldest_glibc" --target-dir "$target/zig"
}
