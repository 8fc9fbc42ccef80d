# shellcheck shell=bash
# Named steps of a script, which sources this file. Our EXIT trap prints the seconds of each step.

step_name='' step_start=0 step_files=$(mktemp -d)
background_names=() background_pids=()

# step NAME: ends the present step, and begins the next one.
step() {
    end_step
    step_name=$1 step_start=$SECONDS
    printf '\n== %s\n' "$1"
}

end_step() {
    [ -z "$step_name" ] || record_time "$step_name" "$step_start"
    step_name=
}

# record_time NAME START
record_time() {
    printf '%5d s  %s\n' $((SECONDS - $2)) "$1" >>"$step_files/times"
}

# background_step NAME COMMAND...: starts a step that runs concurrently with the following ones.
background_step() {
    local start=$SECONDS status=0 log=$step_files/${#background_pids[@]}.log
    end_step
    touch "$log"
    (
        # The shell makes background jobs ignore Ctrl-C.
        env --default-signal=INT,QUIT "${@:2}" >"$log" 2>&1 || status=$?
        record_time "$1 (concurrent, exit code $status)" "$start"
        exit "$status"
    ) &
    background_pids+=($!)
    background_names+=("$1")
}

# Prints the output of one background step after the other, and then fails if any of them has failed.
await_background_steps() {
    local index status=0
    end_step
    for index in "${!background_pids[@]}"; do
        printf '\n== %s\n' "${background_names[index]}"
        tail --follow --lines +1 --pid "${background_pids[index]}" "$step_files/$index.log"
        wait "${background_pids[index]}" || status=$?
    done
    return "$status"
}

print_times() {
    end_step
    record_time "in all" 0
    echo
    cat "$step_files/times"
    rm -r "$step_files"
}
trap print_times EXIT
