"""A simulation in C beside Python, with checkpoints that cost no code.

    cc simulation.c $(pkg-config --cflags --libs mcomp) -o simulation    # see capi/README.md
    python simulation.py ./simulation

The simulation steps on a mapped array, and sends the temperature of one cell with a signal after
each step. This program watches these, takes a snapshot while the simulation waits at a barrier, and
reads the checkpoints from their files.
"""

import subprocess
import sys

import mcomp

STEPS = 200
CHECKPOINT_EVERY = 100
TIMEOUT = 60

# Indices into "sim/counters".
STEPS_DONE = 0
PAUSE = 1


def watch(probe, counters):
    """Follows the simulation to its end, and returns its checkpoints."""
    checkpoints = []
    done = 0
    while done < STEPS:
        done = counters.wait(STEPS_DONE, done, TIMEOUT)
        if done % CHECKPOINT_EVERY == 0:
            print(f"step {done}: the probe has {probe[done - 1]:.2f} degrees")
            # A snapshot is one instant. Between the barriers, that instant is outside of a step.
            counters.barrier(PAUSE, 2, TIMEOUT)
            checkpoints.append(mcomp.snapshot())
            counters.barrier(PAUSE, 2, TIMEOUT)
    return checkpoints


if __name__ == "__main__":
    with mcomp.scratch(servers=1):
        probe = mcomp.create("sim/probe", STEPS, "float64")
        counters = mcomp.create("sim/counters", 2, "int64")
        with subprocess.Popen(sys.argv[1:]):
            checkpoints = watch(probe, counters)
        for saved in checkpoints:
            step = saved["sim/counters"][STEPS_DONE]
            plate = saved["sim/plate"]
            print(
                f"checkpoint of step {step}: "
                f"{plate.shape} cells, {plate[8, 32]:.2f} degrees at the probe"
            )
