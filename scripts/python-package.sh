# Virtual environments with the Python package of a debug build. A script includes this file from the top folder, and sets
# $requirements to the file with its versions.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/python
# uv compiles nothing in advance, so each process would compile NumPy and Dask again.
unset PYTHONDONTWRITEBYTECODE

# add ENVIRONMENT ARGUMENTS...
add() { uv pip install --quiet --python "$work/$1" --constraints "$requirements" "${@:2}"; }

# enter_environment ENVIRONMENT GROUP: installs a group of pyproject.toml and a new wheel, and changes to the folder python.
enter_environment() {
    # With a test among the targets, all crates have the features of scripts/test, so its build is reused.
    cargo build --workspace --lib --test client --test lab --locked --quiet

    cd python
    export PATH=$work/$1/bin:$PATH
    [ -x "$work/$1/bin/uv" ] || { python3 -m venv "$work/$1" && "$work/$1/bin/pip" install --quiet uv; }
    add "$1" --group "$2"

    # `maturin build` would compile everything again with other features. scripts/test-python-package tests that build.
    rm -rf "$work/wheel" "$work"/*.whl
    cp -r python "$work/wheel"
    strip -o "$work/wheel/mcomp/_core.abi3.so" "$target/debug/lib_core.so"
    maturin pep517 write-dist-info --metadata-directory "$work/wheel" >/dev/null
    wheel pack "$work/wheel" --dest-dir "$work" >/dev/null
    add "$1" --no-cache --reinstall "$work"/*.whl
}
