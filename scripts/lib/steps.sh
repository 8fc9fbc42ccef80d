# Named steps of a script, which includes this file. At its end the script prints the seconds of each step.

step_name= step_start=0 step_times=

# step NAME: ends the present step, and begins the next one.
step() {
    end_step
    step_name=$1 step_start=$SECONDS
    printf '\n== %s\n' "$1"
}

end_step() {
    [ -z "$step_name" ] || step_times+=$(printf '\n%5d s  %s' $((SECONDS - step_start)) "$step_name")
}

trap 'end_step; printf "%s\n%5d s  in all\n" "$step_times" "$SECONDS"' EXIT
