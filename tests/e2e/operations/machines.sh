# Hosts with the real systemd and the package's files, for hosts.sh and disaster.sh.
#
# A host has namespaces of its own, and an overlay of this machine's root whose changes stay in memory. All hosts end with
# the test. Leaves out dpkg: the files, modes and units come from cli/Cargo.toml. scripts/packaging/test-package installs a real package.
#
# A test sets the variables below, sources this file, defines `run_test`, and ends with a call of `isolate`. The script runs
# itself again in new namespaces, with its `arguments` followed by the function to call there.
# shellcheck shell=bash disable=SC2029 # ssh is a function here.
set -euo pipefail
shopt -s inherit_errexit
exec 2>&1
: "${work:?is an empty folder}" "${programs:?are installed on each host}" "${arguments:?are those of the script}"
script=$(realpath "$0")
repository=${script%/tests/*}

# Runs `run_test` as the first process of new namespaces, and removes the control groups of the hosts afterwards.
isolate() {
    local top
    top=$(findmnt -fn -t cgroup2 -o TARGET)
    # A run that was killed has left its groups. No run takes ten minutes.
    find "$top" -maxdepth 1 -name 'mcomp-test.*' -mmin +10 -exec find {} -depth -type d -delete ';' || true
    groups=$(mktemp -d -p "$top" mcomp-test.XXXXXX)
    trap 'find "$groups" -depth -type d -delete' EXIT
    env -i PATH=/usr/sbin:/usr/bin work="$work" groups="$groups" \
        timeout --foreground --signal KILL 240 unshare --mount --net --pid --fork --kill-child --mount-proc \
        "$script" "${arguments[@]}" run_test
}

# Prepares the package's files and the network. The test itself is at 10.0.0.254.
create_network() {
    mount -t tmpfs -o mode=0755 tmpfs "$work"
    unpack_package
    ip link add bridge type bridge
    ip address add 10.0.0.254/24 dev bridge
    ip link set bridge up
    ip link set lo up
    export -f ssh
    PATH=$work/package/usr/bin:$PATH
    trap print_journals ERR
    set -E
}

# Boots new hosts with these addresses, and installs the package on them.
add_hosts() {
    local host
    for host in "$@"; do
        create_host "$host"
        boot "$host"
        configure_package "$host"
    done
}

unpack_package() {
    local layer=$work/package
    while read -r source folder mode; do
        # shellcheck disable=SC2086 # The source may be a pattern.
        install -D -m "$mode" -t "$layer/$folder" "$repository"/$source
    done < <(sed -n 's|^ *\["\.\./\(deploy/.*\)", "\(.*\)", "\(.*\)"\],$|\1 \2 \3|p' "$repository/cli/Cargo.toml")
    install -D -t "$layer/usr/bin" "${programs[@]}"
}

# Makes the disk and the network of a host.
create_host() {
    local root=$work/$1/root link=link${1##*.}
    mkdir -p "$work/$1"/{root,upper,scratch} "$groups/$1"
    mount -t overlay -o "lowerdir=$work/package:/,upperdir=$work/$1/upper,workdir=$work/$1/scratch" overlay "$root"
    # No service of this machine starts on the host, except the journal.
    rm -rf "${root:?}"/{etc/{fstab,systemd/system/*},usr/lib/systemd/system{/*.wants,-generators},var/log/journal}
    systemctl --quiet --root "$root" add-wants sysinit.target systemd-journald.service
    # The hosts share one busy machine, so snapshots need a long hold.
    printf '[Manager]\nDefaultEnvironment=MCOMP_SNAPSHOT_HOLD_MAX=5s\n' >"$root/etc/systemd/system.conf"
    tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
    echo "host${1##*.}" >"$root/etc/hostname"
    touch "$work/$1/net"
    unshare --net="$work/$1/net" true
    ip link add "$link" type veth peer name eth0 netns "$work/$1/net"
    ip link set "$link" master bridge up
    nsenter --net="$work/$1/net" sh -c "ip address add $1/24 dev eth0 && ip link set eth0 up && ip link set lo up"
}

boot() {
    rm -f "$work/$1/pid"
    (
        echo "$BASHPID" >"$groups/$1/cgroup.procs"
        exec nsenter --net="$work/$1/net" unshare --mount --pid --uts --ipc --cgroup --fork \
            "$script" "${arguments[@]}" become_systemd "$1"
    ) &
    echo $! >"$work/$1/parent"
    until [ -s "$work/$1/pid" ]; do kill -0 $!; sleep 0.05; done
    ssh "$1" 'until systemctl --quiet is-active multi-user.target 2>/dev/null; do sleep 0.1; done'
}

# Cuts the power of a host. Its disk remains, and its memory is lost.
power_off() {
    kill -KILL "$(cat "$work/$1/pid")"
    wait "$(cat "$work/$1/parent")" || true
    rm "$work/$1/pid"
    # A new systemd needs a control group without children.
    find "$groups/$1" -mindepth 1 -depth -type d -delete
}

# Runs as the first process of a host. The settings of the kernel are read-only there, and its devices are out of reach.
become_systemd() {
    local pid
    read -r pid _ </proc/self/stat
    cd "$work/$1/root"
    mount -t proc proc proc
    mount --bind -o ro proc/sys proc/sys
    mount -t sysfs -o ro sysfs sys
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    for folder in dev run tmp dev/shm; do mount --mkdir -t tmpfs -o mode=0755 tmpfs $folder; done
    chmod 1777 tmp dev/shm
    cp -a /dev/{null,zero,full,random,urandom,tty} dev
    mount --mkdir -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
    mkdir run/old
    pivot_root . run/old
    mount --make-rshared /
    mount --make-rprivate /run/old
    echo "$pid" >"/run/old/$work/$1/pid.new"
    exec 3<"/run/old/$work/$1"
    umount --lazy /run/old
    mv /proc/self/fd/3/pid{.new,}
    exec env -i container=other setpriv --bounding-set -sys_time,-sys_module,-sys_rawio,-syslog \
        /usr/lib/systemd/systemd --unit=multi-user.target --log-target=journal 3<&-
}

# Stands in for the real command, also in the manual.
ssh() {
    nsenter --all --target "$(cat "$work/${1#root@}/pid")" timeout 60 bash -eo pipefail -c "${*:2}"
}

# Does the work of dpkg after the unpacking. The package starts nothing.
configure_package() {
    ssh "$1" 'sh -s configure' <"$repository/deploy/debian/postinst"
    ssh "$1" 'test ! -e /etc/mcomp; if pgrep mcomp; then exit 1; fi'
}

# Runs the commands under some headings of a page, in the current folder.
# Usage: follow PAGE HEADING...
follow() {
    "$repository/scripts/lib/follow-page" "$repository/$1" "${@:2}"
}

print_journals() {
    trap - ERR
    local file
    for file in "$work"/*/pid; do
        ssh "$(basename "${file%/pid}")" 'journalctl --no-pager --lines 30' || true
    done
}
