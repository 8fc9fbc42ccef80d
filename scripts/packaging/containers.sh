# shellcheck shell=bash
# The code that scripts/packaging/test-image and scripts/packaging/test-kubernetes share: their options, their tools,
# a sandbox, and the build of the image. Everything that they keep is in target/containers.

# The sandbox is a new bash process, so export all variables and functions for it.
set -a

fail() {
    echo "$(basename "$0"): $*" >&2
    exit 1
}

say() { echo "# ${SECONDS}s: $*"; }

# Repeats a command until it succeeds. After three minutes, prints its last output and fails.
await() {
    local deadline=$((SECONDS + 180))
    until "$@" >"$work/await.log" 2>&1; do
        ((SECONDS < deadline)) || fail "timed out waiting for '$*': $(cat "$work/await.log")"
        sleep 0.5
    done
}

# Reads the script's arguments, checks the machine, and installs podman.
prepare() {
    binaries=
    if [ $# -eq 2 ] && [ "$1" = --binaries ]; then
        binaries=$(realpath "$2")
    elif [ $# -ne 0 ]; then
        fail "usage: $0 [--binaries FOLDER]"
    fi
    [ "$(id -u)" -eq 0 ] || fail "only root can create the namespaces of this test: use sudo"
    cd "$(dirname "$0")/../.." || exit
    work=$PWD/target/containers
    mkdir -p "$work"
    exec 9>"$work/lock"
    flock --nonblock 9 || fail "another test is using $work: wait until it has ended"
    PATH=$work/podman/bin:$PATH
    install_conda podman podman=5.8
}

# Usage: install_conda FOLDER PACKAGE...
install_conda() {
    [ ! -e "$work/$1/installed" ] || return 0
    command -v micromamba >/dev/null || fail "micromamba is missing: see https://mamba.readthedocs.io"
    say "installing ${*:2}"
    HOME=$work/home MAMBA_ROOT_PREFIX=$work/home/mamba micromamba create -qy -p "$work/$1" -c conda-forge "${@:2}"
    touch "$work/$1/installed"
}

# Runs a function as the first process of new namespaces, so that all its processes and mounts end
# with it. The network is the machine's, unless the option is --net.
# Usage: sandbox TIME_LIMIT FUNCTION [--net]
sandbox() {
    hierarchy=$(findmnt -fn -t cgroup2 -o TARGET) || fail "this machine has no cgroup2 mount"
    group=$hierarchy/mcomp-containers.$(stat --format %d.%i "$work")
    # A run that got SIGKILL has left its group. We hold the lock, so no other run is using it.
    [ ! -d "$group" ] || remove_group "$group"
    mkdir "$group"
    trap 'remove_group "$group"' EXIT
    (
        echo "$BASHPID" >"$group/cgroup.procs"
        exec timeout --foreground --verbose --signal KILL "$1" \
            unshare --mount --pid --ipc --uts --cgroup --fork --kill-child --mount-proc "${@:3}" \
            bash -euo pipefail -c "protect_machine; $2" "$0" 9>&-
    ) &
    # Unlike a command in the foreground, `wait` lets Ctrl-C and SIGTERM run the trap at once.
    wait $!
    trap - EXIT
    remove_group "$group"
}

# Kills the processes of a control group, and removes it with all groups below it.
remove_group() {
    echo 1 >"$1/cgroup.kill"
    await grep -x 'populated 0' "$1/cgroup.events"
    find "$1" -depth -type d -delete
}

# Makes the machine's kernel settings and root file system read-only in the sandbox, and gives the
# tools empty folders in place of those in which they keep their state.
protect_machine() {
    mount --bind -o ro /proc/sys /proc/sys
    umount --lazy /sys
    mount -t sysfs -o ro sysfs /sys
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    # A control group that contains processes cannot pass controllers on to its children.
    mkdir /sys/fs/cgroup/test
    echo $$ >/sys/fs/cgroup/test/cgroup.procs

    local resolver folder
    resolver=$(cat /etc/resolv.conf)
    mount --bind "$work" "$work"
    mount -o remount,bind,ro /
    for folder in /run /var/lib /var/log /var/cache /var/tmp /dev/shm; do
        mount -t tmpfs -o mode=0755 tmpfs "$folder"
    done
    # With systemd-resolved, this file is a link into /run.
    [ -e /etc/resolv.conf ] || install -D /dev/stdin "$(realpath -m /etc/resolv.conf)" <<<"$resolver"

    HOME=$work/home TMPDIR=$work/tmp
    rm -rf "$TMPDIR"
    mkdir -p "$HOME" "$TMPDIR"
    export HOME TMPDIR
    configure_podman
}

configure_podman() {
    export CONTAINERS_CONF=/run/containers.conf CONTAINERS_STORAGE_CONF=/run/storage.conf
    export CONTAINERS_REGISTRIES_CONF=/run/registries.conf
    cat >"$CONTAINERS_CONF" <<END
[containers]
netns = "host"
default_sysctls = []
default_ulimits = ["nofile=8192:8192", "nproc=4096:4096"]
pids_limit = 0
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "$work/podman/bin/runc"
helper_binaries_dir = ["$work/podman/lib/podman"]
static_dir = "/var/lib/podman"
volume_path = "/var/lib/volumes"
[network]
network_config_dir = "/run/networks"
END
    cat >"$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "overlay"
graphroot = "$work/storage"
runroot = "/run/storage"
END
    echo 'unqualified-search-registries = ["docker.io"]' >"$CONTAINERS_REGISTRIES_CONF"
    install -D -t "$HOME/.config/containers" "$work/podman/etc/containers/policy.json"
}

# Builds the Dockerfile as localhost/mcomp. Unchanged steps come from the cache of the last build.
build_image() {
    local dockerfile=deploy/container/Dockerfile rust debian options=()
    { read -r rust && read -r debian; } < <(awk '$1 == "FROM" { print $2 }' $dockerfile)
    is_available "$debian" || make_debian_image "$debian"
    if [ -z "$binaries" ]; then
        is_available "$rust" || make_rust_image "$rust" "$debian"
    else
        # A named context replaces the Dockerfile's stage of that name, here the compilation.
        install -D -t "$TMPDIR/build/src/target/release" "$binaries"/{mcomp,libmcomp_preload.so}
        install -m 0644 -t "$TMPDIR/build/src/target" "$binaries/LICENSES.txt"
        options=(--build-context "build=$TMPDIR/build")
    fi
    say "building the image"
    podman build --pull=never --network host "${options[@]}" -f $dockerfile -t mcomp .
}

is_available() {
    podman image exists "$1" || timeout 600 podman pull --retry 0 "docker.io/library/$1"
}

make_debian_image() {
    say "$1 cannot be pulled: making a substitute with debootstrap"
    command -v debootstrap >/dev/null || fail "debootstrap is missing: install its package"
    debootstrap --variant=minbase bookworm "$TMPDIR/debian" >/dev/null
    rm -r "$TMPDIR"/debian/var/cache/apt/archives/*.deb
    tar -C "$TMPDIR/debian" -c . | podman import --change "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin" - "docker.io/library/$1"
}

# The substitute gets this machine's certificates too, in case a proxy stands in for crates.io.
make_rust_image() {
    say "$1 cannot be pulled: making a substitute with the toolchain in '$toolchain'"
    [ -x "$toolchain/bin/cargo" ] || fail "there is no Rust toolchain: add rustc to root's PATH"
    podman build --pull=never --network host --layers=false --build-context certificates=/etc/ssl/certs \
        -t "docker.io/library/$1" -f - "$toolchain" <<END
FROM $2
RUN apt-get update -qq && apt-get install -qqy --no-install-recommends gcc libc6-dev >/dev/null
COPY --from=certificates ca-certificates.crt /etc/ssl/certs/
COPY bin/cargo bin/rustc /usr/local/bin/
COPY lib /usr/local/lib
END
}

# rustup can't find the toolchain from inside the sandbox, which has another home folder.
toolchain=$(rustc --print sysroot 2>/dev/null || true)
