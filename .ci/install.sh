# shellcheck shell=bash
# Installs what the parts of .ci/run need and this machine lacks.

. scripts/lib/programs.sh

nextest=$PWD/target/nextest-program deny=$PWD/target/tools
export PATH=$PATH:$nextest/bin:$deny/bin

update_debian() {
    apt-get -o Acquire::Retries=3 update -qq || echo "the lists of packages could not be updated"
}

install_debian() {
    (($# > 0)) || return 0
    [ "$(id -u)" -eq 0 ] || { echo "only root can install $*: continuing without"; return; }
    update_debian
    apt-get -o Acquire::Retries=3 install -yqq --no-install-recommends "$@" >/dev/null
}

# Some tests use the system's interpreter. Debian packages its virtual environments separately.
has_python() {
    [ -x /usr/bin/python3 ] && python3 -c 'import ensurepip' 2>/dev/null
}

install_for_text() {
    has_python || install_debian python3-venv
    # The checksums record what cargo-deny last accepted. A failed installation must not stop the tests.
    if ! command -v cargo-deny >/dev/null && ! sha256sum --check --status .ci/dependencies.sha256; then
        micromamba create -qy -p "$deny" -c conda-forge cargo-deny || echo "cargo-deny could not be installed"
    fi
}

# The Fortran compiler may bring a newer C compiler, so it can't be installed during the build.
install_for_build() {
    local packages=()
    has_python || packages+=(python3-venv)
    command -v c++ >/dev/null || packages+=(g++)
    command -v gfortran >/dev/null || packages+=(gfortran)
    command -v pkg-config >/dev/null || packages+=(pkg-config)
    install_debian "${packages[@]}"
}

# Installs the programs of tests/support/programs.
install_listed_programs() {
    local packages package
    read -ra packages <<<"$(missing_packages debian)"
    install_debian "${packages[@]}"
    for package in $(missing_packages unpacked); do
        update_debian
        bash -c "$(unpack_command "$package")"
    done
    if [ -n "$(missing_packages conda-forge)" ]; then
        packages conda-forge | xargs micromamba create -qy -p "$conda_programs" -c conda-forge
    fi
}

install_for_tests() {
    if wants rust python; then
        install_listed_programs
    fi
    if wants rust && ! command -v cargo-nextest >/dev/null; then
        micromamba create -qy -p "$nextest" -c conda-forge cargo-nextest
    fi
    if wants docs python && ! command -v doxygen >/dev/null; then
        install_debian doxygen
    fi
    if wants python ecosystem && ! hash mpifort mpirun 2>/dev/null; then
        install_debian libopenmpi-dev openmpi-bin
    fi
    # The Python package is also tested with a newer interpreter.
    if wants python; then
        (. scripts/lib/python-package.sh && install_newer_python) || echo "the newer Python could not be installed"
    fi
    if wants ecosystem; then
        scripts/test-ecosystem --install-only
    fi
}

# The scripts of scripts/hosts download their kernels and emulators themselves.
install_for_hosts() {
    if ! has_python || ! hash bwrap cpio depmod ip jq nft pgrep xz 2>/dev/null; then
        install_debian python3-venv bubblewrap cpio kmod iproute2 jq nftables procps xz-utils
    fi
}
