/* Reads into a mapping and writes from it have the result of memmove. The cluster has two servers
 * of 8 MiB. */
#include <assert.h>
#include <mcomp.h>
#include <string.h>

enum { SIZE = 9 << 20, SKIP = 100, RUN = 3 << 20 };

static const struct {
    size_t to, from, len;
} MOVES[] = {
    {1, 0, 100}, {0, 1, 100}, {4099, 4000, 9000}, {4000, 4099, 9000}, {1, 0, SIZE - SKIP - 1},
    {0, 70000, SIZE - SKIP - 70000},
};

static unsigned char expected[SIZE - SKIP], found[SIZE - SKIP];

int main(void) {
    mcomp *cluster, *bytes;
    mcomp_mapping *mapping;
    void *data;
    uint64_t addr;
    /* Neither the allocation nor the mapping begins at address 0. */
    assert(!mcomp_connect(NULL, &cluster) && !mcomp_alloc(cluster, "first", 2 << 20, NULL));
    assert(!mcomp_alloc(cluster, "bytes", SIZE, &addr) && addr > 0 &&
           !mcomp_open(cluster, "bytes", &bytes));
    assert(!mcomp_map(cluster, "bytes+100", &mapping, &data, NULL));
    unsigned char *memory = data;
    for (size_t i = 0; i < sizeof expected; i++) expected[i] = i % 251;
    assert(!mcomp_write(bytes, SKIP, expected, sizeof expected));

    for (size_t i = 0; i < sizeof MOVES / sizeof *MOVES; i++) {
        size_t to = MOVES[i].to, from = MOVES[i].from, len = MOVES[i].len;
        assert(!mcomp_write(bytes, SKIP + to, memory + from, len));
        memmove(expected + to, expected + from, len);
        assert(!mcomp_read(bytes, SKIP, found, to + len) && !memcmp(found, expected, to + len));
        assert(!mcomp_read(bytes, SKIP + from, memory + to, len));
        memmove(expected + to, expected + from, len);
        assert(!memcmp(memory, expected, to + len));
    }
    /* Each call swaps two runs, which need several requests. */
    const uint64_t swapped[] = {SKIP + RUN, SKIP};
    assert(!mcomp_gather(bytes, swapped, 2, RUN, memory));
    assert(!memcmp(memory, expected + RUN, RUN) && !memcmp(memory + RUN, expected, RUN));
    assert(!mcomp_scatter(bytes, swapped, 2, RUN, memory));

    assert(mcomp_write(bytes, SKIP + 1, memory, sizeof expected) == MCOMP_USAGE);
    assert(!memcmp(memory, expected, sizeof expected));
    mcomp_unmap(mapping);
    return 0;
}
