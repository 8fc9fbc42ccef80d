#!/usr/bin/env bash
# A drill: sets up a cluster with a backup in MinIO, destroys all of its hosts, and recovers it on new ones. All three steps
# run the commands of the manual as they are written. Then replaces the new master, and boots its old machine again.
#
# Usage: disaster.sh MCOMP MINIO EMPTY_FOLDER
# shellcheck disable=SC2029 # ssh is a function here.
programs=("$1") minio=$2 work=$3 arguments=("${@:1:3}")
# shellcheck source=tests/e2e/operations/machines.sh
source "$(dirname "$0")/machines.sh"
OLD_HOSTS=(10.0.0.1 10.0.0.2 10.0.0.3)
NEW_HOSTS=(10.0.0.4 10.0.0.5 10.0.0.6)

run_test() {
    create_network
    start_store
    add_hosts "${OLD_HOSTS[@]}"
    mkdir -p "$work"/{operator/grid,elsewhere}
    cd "$work/operator/grid"
    follow docs/operate/install.md 'Create the cluster' 'Connect a client'
    follow docs/operate/back-up.md 'Set up the backup' 'Rehearse a restore'
    save_data
    lose_everything
    add_hosts "${NEW_HOSTS[@]}"
    follow docs/operate/back-up.md 'Recover from the loss of all machines' | tee "$work/recovery"
    grep 'restore latest --config /etc/mcomp/mcomp.cfg.* as root on a server' "$work/recovery"
    cd grid
    cmp mcomp.cfg ../saved/mcomp.cfg
    check_data
    check_credentials
    check_doctor
    check_replaced_master
}

# Starts MinIO with the address, the credentials and the bucket of the manual.
start_store() {
    local user=grid-backup password='change me'
    HOME=$work MINIO_ROOT_USER=$user MINIO_ROOT_PASSWORD=$password MINIO_BROWSER=off MINIO_UPDATE=off \
        "$minio" server "$work/store" --quiet --address 10.0.0.254:9000 &
    until curl -fs -X PUT -u "$user:$password" --aws-sigv4 aws:amz:us-east-1:s3 \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' http://10.0.0.254:9000/backups; do
        kill -0 $!
        sleep 0.2
    done
}

# The last verified snapshot is incremental, so the recovery needs a chain of files.
save_data() {
    head -c 1M /dev/urandom >"$work/data"
    mcomp alloc 1MiB --name data
    mcomp snapshot create
    mcomp write data --file "$work/data"
    mcomp snapshot create --incremental
}

# Only the store and the folder `saved` survive.
lose_everything() {
    for host in "${OLD_HOSTS[@]}"; do
        power_off "$host"
        umount "$work/$host/root"
        rm -r "$work/$host/upper"
    done
    mv ../saved "$work/elsewhere"
    cd "$work/elsewhere"
    rm -r "$work/operator"
}

check_data() {
    ssh 10.0.0.6 'mcomp read data 1MiB' | cmp - "$work/data"
    mcomp read greeting 5 | grep hello
    until mcomp health; do sleep 0.2; done
    if mcomp health | grep 'earlier cluster'; then false; fi
}

# Succeeds if the command $2 fails on the first new host with the words $1, and doesn't advise skipping the backup.
fails_with() {
    if ssh 10.0.0.4 "$2" >"$work/error" 2>&1; then false; fi
    cat "$work/error"
    grep -q "$1" "$work/error"
    if grep -e --skip-unavailable "$work/error"; then false; fi
}

check_credentials() {
    local copy
    copy=$(mcomp snapshot create --backup)
    ssh 10.0.0.4 "mcomp snapshot verify $copy; mcomp restore --dry-run $copy; mcomp snapshot prune --backup"
    ssh 10.0.0.4 'mcomp snapshot verify --backup latest' | grep '^s3://.* is valid'
    fails_with 'mcomp snapshot ls --backup' 'mcomp snapshot verify --backup missing'
    # A command uses the proxy of the units, and not that of the shell.
    ssh 10.0.0.4 'HTTPS_PROXY=127.0.0.1:1 NO_PROXY= no_proxy= mcomp snapshot ls --backup'
    ssh 10.0.0.4 'echo HTTPS_PROXY=127.0.0.1:2 >>/etc/mcomp/environment'
    fails_with 'through the proxy 127.0.0.1:2' 'mcomp snapshot ls --backup'
    ssh 10.0.0.4 "sed -i /HTTPS_PROXY/d /etc/mcomp/environment"
    # Half of an access key in the shell is not combined with the other half in the file.
    ssh 10.0.0.4 'AWS_ACCESS_KEY_ID=other AWS_SESSION_TOKEN=other mcomp snapshot ls --backup'
    fails_with 'unset them' 'AWS_ACCESS_KEY_ID=other AWS_SECRET_ACCESS_KEY=other mcomp restore latest'
    # Another endpoint doesn't get the units' credentials. 10.254 is a short form of the store's address.
    fails_with 'had no credentials' 'MCOMP_SNAPSHOT_S3_ENDPOINT=http://10.254:9000 mcomp restore latest'
    fails_with 'cannot read the credentials in /etc/mcomp/environment' 'runuser -u mcomp -- mcomp restore latest'
}

# Root and the servers' user each skip what only the other can check, and neither reports a failure.
check_doctor() {
    ssh 10.0.0.4 'mcomp doctor | grep "written, read, listed and removed"'
    ssh 10.0.0.4 'runuser -u mcomp -- mcomp doctor | grep "^skipped *backup .* as root"'
    ssh 10.0.0.5 '
        systemctl stop mcomp-server
        mcomp doctor | grep "^skipped *servers .*runuser -u mcomp -- mcomp doctor"
        runuser -u mcomp -- mcomp doctor | grep "^ok *metadata"
        systemctl start mcomp-server'
    until mcomp health; do sleep 0.2; done
}

check_replaced_master() {
    power_off 10.0.0.4
    # Only the master has verified copies, which doesn't mean that there are none.
    { mcomp health || true; } | grep -E 'know of no verified copy|newest verified copy'
    add_hosts 10.0.0.7
    mcomp member replace 0 10.0.0.7 &
    until [ -e 10.0.0.7.bundle ]; do kill -0 $!; sleep 0.05; done
    ssh 10.0.0.7 mcomp join <10.0.0.7.bundle
    wait $!
    boot 10.0.0.4
    # shellcheck disable=SC2016 # The host expands the variable.
    ssh 10.0.0.4 '
        until journalctl -u mcomp-snapshotter | grep "its server was removed or has moved"; do sleep 0.2; done
        for unit in mcomp-server mcomp-snapshotter; do
            until systemctl show -p ActiveState $unit | grep =inactive; do sleep 0.2; done
            systemctl show -p NRestarts $unit | grep =0
        done'
}

"${4:-isolate}" "${@:5}"
