# shellcheck shell=bash
# Helpers for the scripts of this folder, which run on the system under test.
set -Eeuo pipefail
trap 'echo "${BASH_SOURCE[0]}:$LINENO: exit code $?: $BASH_COMMAND" >&2' ERR

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# expect PATTERN COMMAND...: the command must succeed, and print a line that matches the pattern.
expect() {
    local output
    output=$("${@:2}" 2>&1) || fail "'${*:2}' exited with $?: $output"
    grep -qE -- "$1" <<<"$output" || fail "'${*:2}' did not print '$1', but: $output"
}

# await COMMAND...: repeats the command until it succeeds.
await() {
    local deadline=$((SECONDS + 300))
    until "$@"; do
        ((SECONDS < deadline)) || fail "waited in vain for '$*'"
        sleep 0.05
    done
}

# run_checks FUNCTION...: runs each function in an empty folder, and stops at the first failure.
run_checks() {
    local check start
    for check in "$@"; do
        start=$SECONDS
        mkdir "$check"
        cd "$check" || exit
        "$check"
        cd ..
        echo "ok: $check ($((SECONDS - start)) s)"
    done
}
