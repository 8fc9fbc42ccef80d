# Virtual environments with the Python package. A script includes this file from the top folder, and sets
# $requirements to the file with its versions.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/python

# The newest Python for which all libraries of our tests have wheels. Libraries drop old versions of
# Python, so the system's interpreter would not get their newest releases.
newer_python_version=3.14
newer_python=$target/python/newer/bin/python
# Environments with that interpreter have their own folder, so they never replace the pinned ones.
[ "${MCOMP_TEST_VERSIONS:-}" != newest ] || work=$target/python/$newer_python_version

# uv compiles nothing in advance, so each process would compile NumPy and Dask again.
unset PYTHONDONTWRITEBYTECODE

# add ENVIRONMENT ARGUMENTS...: installs the pinned versions, unless MCOMP_TEST_VERSIONS is "oldest" or "newest".
add() {
    local versions
    case ${MCOMP_TEST_VERSIONS:-} in
    "") versions=(--constraints "$requirements") ;;
    oldest) versions=(--constraints tests/oldest.txt) ;;
    newest) versions=(--upgrade) ;;
    *)
        echo "invalid MCOMP_TEST_VERSIONS=$MCOMP_TEST_VERSIONS: use oldest or newest" >&2
        return 2
        ;;
    esac
    uv pip install --quiet --python "$work/$1" "${versions[@]}" "${@:2}"
}

install_newer_python() {
    if [[ $("$newer_python" --version 2>/dev/null) != "Python $newer_python_version."* ]]; then
        micromamba create -qy -p "${newer_python%/bin/python}" -c conda-forge "python=$newer_python_version" >/dev/null
    fi
}

# enter_group ENVIRONMENT GROUP: installs a group of pyproject.toml, and changes to the folder python.
enter_group() {
    local python=python3
    if [ "${MCOMP_TEST_VERSIONS:-}" = newest ]; then
        install_newer_python
        python=$newer_python
    fi
    cd python
    export PATH=$work/$1/bin:$PATH
    [ -x "$work/$1/bin/uv" ] || { "$python" -m venv "$work/$1" && "$work/$1/bin/pip" install --quiet uv; }
    add "$1" --group "$2"
}

# add_torch ENVIRONMENT [VERSIONS]: installs the newest PyTorch within a range such as '<2.16'. It comes
# from conda-forge, because the wheel on PyPI needs gigabytes of CUDA.
add_torch() {
    local version torch release=${2:-*} prefix=$work/torch
    if [ "${MCOMP_TEST_VERSIONS:-}" = oldest ]; then
        release=$(sed -n 's/^torch==//p' tests/oldest.txt)
        prefix=$work/torch-$release
    fi
    local package="pytorch $release cpu_generic*"
    version=$(python -c 'import sysconfig; print(sysconfig.get_python_version())')
    torch=$prefix/lib/python$version/site-packages
    if [ ! -d "$torch/torch" ]; then
        micromamba create -qy -p "$prefix" -c conda-forge "python=$version" "$package"
    elif [ "${MCOMP_TEST_VERSIONS:-}" = newest ]; then
        micromamba update -qy -p "$prefix" -c conda-forge "$package"
    fi
    # Its packages come last on the path.
    echo "$torch" >"$work/$1/lib/python$version/site-packages/torch.pth"
    # Its own torchrun would start the ranks with its own interpreter, which lacks mcomp.
    printf '#!/bin/sh\nexec "%s" -m torch.distributed.run "$@"\n' "$work/$1/bin/python" >"$work/$1/bin/torchrun"
    chmod +x "$work/$1/bin/torchrun"
    # It needs a newer C++ library than the system's, which NumPy would load first.
    export LD_PRELOAD=$prefix/lib/libstdc++.so.6
}

# Prints the versions of Python and of the main libraries, if MCOMP_TEST_VERSIONS has chosen them.
print_versions() {
    [ -n "${MCOMP_TEST_VERSIONS:-}" ] || return 0
    python - <<'END'
import contextlib, importlib.metadata, platform

versions = [f"Python {platform.python_version()}"]
for name in "numpy pandas pyarrow xarray h5py zarr dask ray torch torch_geometric".split():
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        versions.append(f"{name} {importlib.metadata.version(name)}")
print("Testing with", ", ".join(versions))
END
}

# The OpenMP library of PyTorch leaves a file for each worker that has ended without its exit handlers.
remove_openmp_files() {
    local file pid
    for file in /dev/shm/__KMP_REGISTERED_LIB_*; do
        pid=$(cut -d _ -f 6 <<<"$file")
        if [ -w "$file" ] && [ "$file" -nt "$output/wheel" ] && [ ! -d "/proc/$pid" ]; then rm -f "$file"; fi
    done
}

build_libraries() {
    [ "${MCOMP_TEST_BUILT:-}" != 1 ] || return 0
    # With a test among the targets, all crates are built as for the second tier of scripts/test, so the two share a build.
    cargo build --profile test --workspace --all-features --lib --bin mcomp --examples --test client --test lab --locked --quiet
}

# pack_wheel BUILD FOLDER [FILE...]: makes a wheel in FOLDER from the libraries in BUILD and any further
# files. `maturin build` would compile our crates once more; scripts/packaging/test-installation tests that.
pack_wheel() {
    local contents=$2/wheel
    mkdir -p "$contents"
    # A developer's own build leaves bytecode and libraries among the sources.
    tar --create --directory python --exclude __pycache__ --exclude '*.so' . | tar --extract --directory "$contents"
    strip --strip-debug -o "$contents/mcomp/_core.abi3.so" "$1/lib_core.so"
    strip --strip-debug -o "$contents/mcomp/libmcomp_preload.so" "$1/libmcomp_preload.so"
    (($# == 2)) || cp "${@:3}" "$contents/mcomp"
    maturin pep517 write-dist-info --metadata-directory "$contents" >/dev/null
    wheel pack "$contents" --dest-dir "$2" >/dev/null
}

# enter_environment ENVIRONMENT GROUP [BUILD]: like enter_group, and installs a new wheel of the libraries
# in the folder BUILD, or else of a debug build.
# It sets $output to the environment's own folder for the wheel and for logs, so that scripts with
# different environments can run concurrently.
enter_environment() {
    (($# == 3)) || build_libraries
    enter_group "$1" "$2"

    output=$work/$1/output
    rm -rf "$output"
    pack_wheel "${3:-$target/debug}" "$output"
    add "$1" --no-cache --reinstall-package mcomp "$output"/*.whl
}

# The programs in bench/lab import lab.py and its helpers from this folder, so scripts put it on their PYTHONPATH.
test_support=$PWD/python/tests

# With MCOMP_TEST_ALL=1, as in CI, root runs tests behind this command, unless they are marked `root`.
as_user=()
if [ "${MCOMP_TEST_ALL:-}" = 1 ] && [ "$(id -u)" -eq 0 ]; then
    as_user=("$PWD/scripts/lib/as-user")
fi

# run_pytest ARGUMENTS...: runs the tests of the ordinary user and those of root side by side.
# If $user_processes is set, it replaces --numprocesses in the ordinary user's pass.
run_pytest() {
    if ((${#as_user[@]} == 0)); then
        pytest --quiet "$@"
        return
    fi
    local root_pass user_status=0 root_status=0
    pytest --quiet -m root "$@" >"$output/root.log" 2>&1 &
    root_pass=$!
    "${as_user[@]}" pytest --quiet -m "not root" "$@" ${user_processes:+--numprocesses "$user_processes"} ||
        user_status=$?
    wait $root_pass || root_status=$?
    echo "As root:"
    cat "$output/root.log"
    # The status 5 means that the arguments select no test of that pass.
    case $user_status,$root_status in
    0,0 | 0,5 | 5,0) return 0 ;;
    *) return 1 ;;
    esac
}
