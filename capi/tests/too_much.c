/* Prints the error for an allocation that no machine has the memory for. */
#include <assert.h>
#include <mcomp.h>
#include <stdio.h>

int main(void) {
    mcomp *cluster;
    assert(!mcomp_connect(NULL, &cluster));
    assert(mcomp_alloc(cluster, "huge", 1ull << 50, NULL) == MCOMP_FULL);
    puts(mcomp_error());
    mcomp_close(cluster);
}
