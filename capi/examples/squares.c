/* Four processes fill a shared array through plain pointers and meet at a barrier. The parent then
 * prints the sum. */
#include <inttypes.h>
#include <mcomp.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

enum { WORKERS = 4, EACH = 1000 };

struct shared {
    uint64_t barrier;
    uint64_t squares[WORKERS * EACH];
};

static void check(int code) {
    if (code != MCOMP_OK) {
        fprintf(stderr, "squares: %s\n", mcomp_error());
        exit(code);
    }
}

int main(void) {
    mcomp *cluster, *squares;
    check(mcomp_connect(NULL, &cluster));
    check(mcomp_alloc(cluster, "squares", sizeof(struct shared), NULL));
    check(mcomp_open(cluster, "squares", &squares));

    /* Fork three children, which become workers 3, 2 and 1. The parent is worker 0. */
    uint64_t worker = WORKERS - 1;
    while (worker > 0 && fork() != 0) worker--;

    mcomp_mapping *mapping;
    void *data;
    check(mcomp_map(squares, NULL, &mapping, &data, NULL));
    struct shared *shared = data;
    for (uint64_t i = worker * EACH; i < (worker + 1) * EACH; i++) shared->squares[i] = i * i;
    check(mcomp_barrier(squares, offsetof(struct shared, barrier), WORKERS, 60000));

    uint64_t sum = 0;
    for (int i = 0; i < WORKERS * EACH; i++) sum += shared->squares[i];
    mcomp_unmap(mapping);

    if (worker == 0) {
        while (wait(NULL) > 0) {}
        printf("%" PRIu64 "\n", sum);
        check(mcomp_free(squares, NULL));
    }
    mcomp_close(squares);
    mcomp_close(cluster);
    return 0;
}
