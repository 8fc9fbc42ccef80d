#!/usr/bin/env bash
# Boots three hosts with the real systemd, installs the package's files, and runs the `bash` blocks of docs/operations.md.
# Then checks that the restrictions of the units hold, and break nothing.
#
# A host has namespaces of its own, and an overlay of this machine's root whose changes stay in memory. All hosts end with
# this script. Leaves out dpkg: the files, modes and units come from cli/Cargo.toml. scripts/test-package installs a real package.
#
# Usage: hosts.sh MCOMP SIEVE EMPTY_FOLDER
# shellcheck disable=SC2029 # ssh is a function here.
set -euo pipefail
shopt -s inherit_errexit
exec 2>&1
script=$(realpath "$0")
repository=${script%/tests/*}
mcomp=$1 sieve=$2 work=$3
HOSTS=(10.0.0.1 10.0.0.2 10.0.0.3)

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
        "$script" "$mcomp" "$sieve" "$work" run_test
}

run_test() {
    mount -t tmpfs -o mode=0755 tmpfs "$work"
    unpack_package
    ip link add bridge type bridge
    ip address add 10.0.0.254/24 dev bridge
    ip link set bridge up
    for host in "${HOSTS[@]}"; do create_host "$host"; boot "$host"; done
    trap print_journals ERR
    set -E
    for host in "${HOSTS[@]}"; do configure_package "$host"; done
    follow_document
    check_join
    check_gateway
    check_reboot
    found_other_cluster
    check_addition
    check_mapped_memory
}

unpack_package() {
    local layer=$work/package
    while read -r source folder mode; do
        # shellcheck disable=SC2086 # The source may be a pattern.
        install -D -m "$mode" -t "$layer/$folder" "$repository"/$source
    done < <(sed -n 's|^ *\["\.\./\(deploy/.*\)", "\(.*\)", "\(.*\)"\],$|\1 \2 \3|p' "$repository/cli/Cargo.toml")
    install -D -t "$layer/usr/bin" "$mcomp" "$sieve"
}

# Makes the disk and the network of a host.
create_host() {
    local root=$work/$1/root link=link${1##*.}
    mkdir -p "$work/$1"/{root,upper,scratch} "$groups/$1"
    mount -t overlay -o "lowerdir=$work/package:/,upperdir=$work/$1/upper,workdir=$work/$1/scratch" overlay "$root"
    # No service of this machine starts on the host, except the journal.
    rm -rf "${root:?}"/{etc/{fstab,systemd/system/*},usr/lib/systemd/system{/*.wants,-generators},var/log/journal}
    systemctl --quiet --root "$root" add-wants sysinit.target systemd-journald.service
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
            "$script" "$mcomp" "$sieve" "$work" become_systemd "$1"
    ) &
    echo $! >"$work/$1/parent"
    until [ -s "$work/$1/pid" ]; do kill -0 $!; sleep 0.05; done
    ssh "$1" 'until systemctl --quiet is-active multi-user.target 2>/dev/null; do sleep 0.1; done'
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

# Stands in for the real command, also in the document.
ssh() {
    nsenter --all --target "$(cat "$work/${1#root@}/pid")" timeout 60 bash -eo pipefail -c "${*:2}"
}

# Does the work of dpkg after the unpacking. The package starts nothing. The long hold is for hosts that share a busy machine.
configure_package() {
    ssh "$1" 'sh -s configure' <"$repository/deploy/debian/postinst"
    ssh "$1" 'test ! -e /etc/mcomp; if pgrep mcomp; then exit 1; fi'
    ssh "$1" 'mkdir /etc/mcomp; echo MCOMP_SNAPSHOT_HOLD_MAX=5s >/etc/mcomp/environment'
}

follow_document() {
    local steps
    steps=$(awk '/^```/ { is_step = /`bash$/; next } is_step' "$repository/docs/operations.md")
    mkdir "$work/operator"
    cd "$work/operator"
    export -f ssh
    PATH=$work/package/usr/bin:$PATH
    bash -euxo pipefail -c "$steps"
}

check_join() {
    local pids='systemctl show -p MainPID mcomp-server mcomp-snapshotter' before
    ssh 10.0.0.1 'stat -c "%U:%G %a" /etc/mcomp/mcomp.secret | grep -x "root:mcomp 440"'
    before=$(ssh 10.0.0.1 "$pids")
    ssh 10.0.0.1 'mcomp join | grep unchanged' <10.0.0.1.bundle
    if ssh 10.0.0.1 mcomp join <10.0.0.2.bundle; then false; fi
    # A new limit needs only a reload.
    printf '[limits]\nmax_connections = 500\n' >>mcomp.cfg
    mcomp bundle
    ssh 10.0.0.1 'mcomp join; until journalctl -u mcomp-server | grep "applied: limits.max_connections"; do sleep 0.2; done' <10.0.0.1.bundle
    test "$before" = "$(ssh 10.0.0.1 "$pids")"
    until { mcomp health || true; } | grep 'settings_differ: server 1 .*limits.max_connections'; do sleep 0.2; done
    # A repeated join reloads the units, in case the first one was killed before it could.
    ssh 10.0.0.2 'mcomp join --no-start' <10.0.0.2.bundle
    ssh 10.0.0.2 'mcomp join | grep unchanged' <10.0.0.2.bundle
    ssh 10.0.0.3 'mcomp join' <10.0.0.3.bundle
    until mcomp health; do sleep 0.2; done
    # A new entry needs a restart.
    sed -i '/^address = "10.0.0.3:/a zone = "rack3"\nsnapshot_http = "127.0.0.1:9501"' mcomp.cfg
    mcomp bundle 10.0.0.3
    ssh 10.0.0.3 'mcomp join; curl -fs -o /dev/null http://127.0.0.1:9501/healthz' <10.0.0.3.bundle
    until mcomp health | grep '^OK.*rack3'; do sleep 0.2; done
}

check_gateway() {
    local greeting='curl -fs -r 0-4 http://127.0.0.1:8080/v1/memory/greeting | grep hello'
    ssh 10.0.0.2 'echo AWS_SECRET_ACCESS_KEY=precious >>/etc/mcomp/environment; systemctl start mcomp-gateway'
    ssh 10.0.0.2 "$greeting"
    # shellcheck disable=SC2016 # The host expands the variables.
    ssh 10.0.0.2 '
        pid=$(systemctl show --value -p MainPID mcomp-gateway)
        as_gateway() { nsenter --mount --target $pid runuser -u $(ps -o user:32= $pid) -- "$@"; }
        keys=$(as_gateway grep -rhsE "^(client|node|admin) |precious" /etc/mcomp /run/mcomp-gateway /proc/$pid/environ || true)
        test "$keys" = "$(grep ^client /etc/mcomp/mcomp.secret)"
        if as_gateway head -c 1 /dev/shm/mcomp.grid.1; then exit 1; fi'
    # A reload follows a rotation. The other hosts keep their secret, so this one gets it back.
    ssh 10.0.0.2 'mcomp secret rotate; systemctl reload mcomp-gateway; grep -c ^client /run/mcomp-gateway/mcomp.secret | grep 2'
    ssh 10.0.0.2 'install -g mcomp -m 0440 <(cat) /etc/mcomp/mcomp.secret' <mcomp.secret
    ssh 10.0.0.2 "systemctl reload mcomp-server mcomp-snapshotter mcomp-gateway; until $greeting; do sleep 0.2; done"
}

check_reboot() {
    ssh 10.0.0.3 'until mcomp ok-to-stop 2; do sleep 0.2; done'
    kill -s RTMIN+4 "$(cat "$work/10.0.0.3/pid")"
    wait "$(cat "$work/10.0.0.3/parent")" || true
    boot 10.0.0.3
    ssh 10.0.0.3 'until mcomp health; do sleep 0.2; done; mcomp read greeting 5 | grep hello'
}

# Replaces the cluster with one without replicas, whose first host has two servers.
found_other_cluster() {
    mkdir ../plain
    cd ../plain
    mcomp init --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --servers 4 -k 16MiB
    for host in "${HOSTS[@]}"; do
        if ssh "$host" mcomp join <"$host.bundle"; then false; fi
        ssh "$host" 'systemctl stop mcomp-gateway mcomp-snapshotter mcomp-server; runuser -u mcomp -- mcomp -q purge'
        ssh "$host" 'rm /etc/mcomp/mcomp.*; umask 077; mcomp join; systemctl start mcomp-pager@root' <"$host.bundle"
    done
    ssh 10.0.0.1 'systemctl is-enabled mcomp-server mcomp-server@2 | xargs | grep -x "disabled enabled"'
    until mcomp health; do sleep 0.2; done
    ssh 10.0.0.1 'systemctl stop mcomp-server@2; { mcomp health || true; } | grep "systemctl start mcomp-server@2"'
    ssh 10.0.0.1 mcomp join <10.0.0.1.bundle
}

# A second server on a host replaces the plain units.
check_addition() {
    until mcomp health; do sleep 0.2; done
    rm 10.0.0.2.bundle
    mcomp member add 10.0.0.2:7402 &
    until [ -e 10.0.0.2.bundle ]; do kill -0 $!; sleep 0.05; done
    ssh 10.0.0.2 mcomp join <10.0.0.2.bundle
    wait $!
    ssh 10.0.0.2 'systemctl is-active mcomp-server@1 && systemctl is-active mcomp-server@4 && ! systemctl is-enabled mcomp-server'
}

# Maps memory in place and through the unit of the pager.
check_mapped_memory() {
    ssh 10.0.0.1 'until mcomp health; do sleep 0.2; done; mcomp alloc 1MiB --name primes'
    for host in "${HOSTS[@]}"; do
        # Without the command, the program cannot start a pager of its own.
        ssh "$host" 'mcomp fill primes 16 0; MCOMP_PROGRAM=/nonexistent sieve | grep 78498'
    done
    ssh 10.0.0.1 'mcomp snapshot create'
}

print_journals() {
    trap - ERR
    for host in "${HOSTS[@]}"; do ssh "$host" 'journalctl --no-pager --lines 30' || true; done
}

"${4:-isolate}" "${@:5}"
