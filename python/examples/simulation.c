/* Simulates heat spreading through a plate. simulation.py starts this program, monitors it, and
 * saves checkpoints.
 *
 * The state lives in a mapped array, which snapshots include, so this program needs no code to save
 * it. It only has to pause between two steps while the snapshot is taken. */
#include <mcomp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { N = 64, CHECKPOINT_EVERY = 100, TIMEOUT_MS = 60000 };
/* Byte offsets of the two counters in "sim/counters". */
enum { STEPS_DONE = 0, PAUSE = 8 };

static void check(int code) {
    if (code != MCOMP_OK) {
        fprintf(stderr, "simulation: %s\n", mcomp_error());
        exit(code);
    }
}

static void advance(double plate[N][N]) {
    static double old[N][N];
    memcpy(old, plate, sizeof old);
    for (int i = 1; i < N - 1; i++) {
        for (int j = 1; j < N - 1; j++) plate[i][j] = (old[i - 1][j] + old[i + 1][j] + old[i][j - 1] + old[i][j + 1]) / 4;
    }
}

int main(void) {
    mcomp *cluster, *plate_handle, *probe, *counters;
    const uint64_t shape[] = {N, N};
    uint64_t steps;
    check(mcomp_connect(NULL, &cluster));
    check(mcomp_create_array(cluster, "sim/plate", "float64", 'C', 2, shape, &plate_handle));
    check(mcomp_open_array(cluster, "sim/probe", "float64", 'C', 1, &steps, &probe));
    check(mcomp_open_array(cluster, "sim/counters", "int64", 'C', 1, NULL, &counters));

    mcomp_mapping *mapping;
    void *memory;
    check(mcomp_map(plate_handle, NULL, &mapping, &memory, NULL));
    double(*plate)[N] = memory;
    for (int j = 0; j < N; j++) plate[0][j] = 100;

    for (uint64_t step = 0; step < steps; step++) {
        advance(plate);
        const double temperature = plate[N / 8][N / 2];
        check(mcomp_write_signal(probe, step * sizeof temperature, &temperature, sizeof temperature, counters, STEPS_DONE));
        if ((step + 1) % CHECKPOINT_EVERY == 0) {
            /* Python takes its snapshot between the two barriers. */
            check(mcomp_barrier(counters, PAUSE, 2, TIMEOUT_MS));
            check(mcomp_barrier(counters, PAUSE, 2, TIMEOUT_MS));
        }
    }
    mcomp_unmap(mapping);
    return 0;
}
