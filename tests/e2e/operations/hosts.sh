#!/usr/bin/env bash
# Boots hosts with the real systemd, and runs the operator's commands from the pages in docs/operate.
# Also checks that the restrictions of the units hold, and break nothing.
#
# Usage: hosts.sh MCOMP SIEVE EMPTY_FOLDER
# shellcheck disable=SC2029 # ssh is a function here.
programs=("$1" "$2") work=$3 arguments=("${@:1:3}")
# shellcheck source=tests/e2e/operations/machines.sh
source "$(dirname "$0")/machines.sh"
HOSTS=(10.0.0.1 10.0.0.2 10.0.0.3)

run_test() {
    create_network
    add_hosts "${HOSTS[@]}"
    mkdir "$work/operator"
    cd "$work/operator"
    follow docs/operate/install.md 'Create the cluster' 'Connect a client' 'Change a setting'
    follow docs/operate/monitor.md 'Check the health' 'Export metrics'
    follow docs/operate/secure.md 'Hand out keys' 'Rotate the keys'
    check_join
    check_gateway
    follow docs/operate/upgrade.md 'Reboot with replicas'
    check_reboot
    add_hosts 10.0.0.4 10.0.0.5
    follow docs/operate/resize.md 'Add a server' 'Move a server' 'Remove a server' 'Retire the old host'
    mcomp read greeting 5 | grep hello
    found_other_cluster
    check_addition
    check_mapped_memory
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
    sed -i '/^address = "10.0.0.3:/a zone = "rack3"' mcomp.cfg
    mcomp bundle 10.0.0.3
    ssh 10.0.0.3 mcomp join <10.0.0.3.bundle
    until mcomp health | grep '^OK.*rack3'; do sleep 0.2; done
}

check_gateway() {
    local url=http://127.0.0.1:8080/v1/memory/greeting
    local greeting="curl -fs -r 0-4 --oauth2-bearer \$(cat /etc/mcomp/gateway.token) $url | grep hello"
    ssh 10.0.0.2 'echo AWS_SECRET_ACCESS_KEY=precious >>/etc/mcomp/environment; systemctl start mcomp-gateway'
    ssh 10.0.0.2 "$greeting"
    ssh 10.0.0.2 "curl -s $url | grep 'token is missing'; stat -c %U:%a /etc/mcomp/gateway.token | grep -x root:600"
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
    ssh 10.0.0.1 'until mcomp health; do sleep 0.2; done'
    for host in "${HOSTS[@]}"; do
        # Without the command, the program cannot start a pager of its own.
        ssh "$host" 'MCOMP_PROGRAM=/nonexistent sieve | grep 78498 && mcomp free sieve-counters'
    done
    ssh 10.0.0.1 'mcomp snapshot create'
}

"${4:-isolate}" "${@:5}"
