"""Monitor and checkpoint a C simulation from Python, without any checkpoint code in C.

    cc simulation.c $(pkg-config --cflags --libs mcomp) -o simulation    # see capi/README.md
    python simulation.py ./simulation

The simulation keeps its state in a mapped array. After each step, it writes one cell's temperature
and signals a counter. This program follows that counter, takes a snapshot whenever the simulation
pauses at a barrier, and finally reads the checkpoints back from the snapshot files.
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
    """Follow the simulation until it finishes, and return the snapshots taken along the way."""
    checkpoints = []
    done = 0
    while done < STEPS:
        done = counters.wait(STEPS_DONE, done, TIMEOUT)
        if done % CHECKPOINT_EVERY == 0:
            print(f"step {done}: the probe has {probe[done - 1]:.2f} degrees")
            # A snapshot captures a single instant. The simulation waits between these two barriers,
            # so that instant cannot fall in the middle of a step.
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
