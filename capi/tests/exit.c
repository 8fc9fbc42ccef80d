/* Stores to the allocation "word", prints a line, and returns from main at the end of its input.
 * The mapping stays. */
#include <assert.h>
#include <mcomp.h>
#include <stdio.h>

int main(void) {
    mcomp *cluster;
    mcomp_mapping *mapping;
    void *data;
    assert(!mcomp_connect(NULL, &cluster) && !mcomp_map(cluster, "word", &mapping, &data, NULL));
    *(char *)data = 7;
    assert(puts("stored") >= 0 && !fflush(stdout) && getchar() == EOF);
    return 0;
}
