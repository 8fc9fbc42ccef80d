/* An allocation that is split over two of three servers is one sequence of bytes, for calls and for
 * a mapping. */
#include <mcomp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CHECK(condition) \
    ((condition) ? (void)0 : (fprintf(stderr, "line %d: %s\n", __LINE__, mcomp_error()), exit(1)))

int main(void) {
    mcomp *cluster, *rows;
    mcomp_mapping *mapping;
    const uint32_t servers[] = {2, 0, 0};
    uint32_t server;
    uint64_t offset, len;
    void *data;

    CHECK(!mcomp_connect(NULL, &cluster));
    CHECK(!mcomp_local_server(cluster, &server) && server == 0);
    CHECK(mcomp_alloc_on(cluster, "rows", 512, 400, servers, 3) == MCOMP_USAGE);
    CHECK(mcomp_alloc_on(cluster, "rows", 512, 400, NULL, 2) == MCOMP_USAGE);
    CHECK(mcomp_alloc_on(cluster, "rows", 0, 400, servers, 2) == MCOMP_USAGE);
    CHECK(mcomp_alloc_on(cluster, "rows", 2, 1 << 20, servers, 1) == MCOMP_FULL &&
          strstr(mcomp_error(), "server 2"));
    CHECK(!mcomp_alloc_on(cluster, "rows", 513, 400, servers, 2));
    CHECK(!mcomp_find(cluster, "rows", NULL, &len) && len == 513 * 400);
    CHECK(mcomp_find(cluster, "rows", &offset, NULL) == MCOMP_USAGE);

    CHECK(!mcomp_open(cluster, "rows", &rows) && mcomp_shard_count(rows) == 2);
    CHECK(!mcomp_shard(rows, 0, &server, &offset, &len) && server == 2 && offset == 0 &&
          len == 256 * 400);
    CHECK(!mcomp_shard(rows, 1, &server, &offset, &len) && server == 0 && offset == 256 * 400 &&
          len == 257 * 400);
    CHECK(mcomp_shard(rows, 2, NULL, NULL, NULL) == MCOMP_USAGE);

    CHECK(!mcomp_write(rows, offset - 3, "border", 6));
    CHECK(!mcomp_map(rows, NULL, &mapping, &data, NULL) &&
          !memcmp((char *)data + offset - 3, "border", 6));
    mcomp_unmap(mapping);
    CHECK(!mcomp_free(rows, NULL));
    mcomp_close(rows);

    CHECK(!mcomp_alloc_on(cluster, "all", 3, 4096, NULL, 0));
    CHECK(!mcomp_open(cluster, "all", &rows) && mcomp_shard_count(rows) == 3);
    mcomp_close(rows);

    /* Each server has 1 MiB. Once server 2 is nearly full, only a list of servers fails. */
    CHECK(!mcomp_alloc_on(cluster, "filler", 1, 1000 << 10, servers, 1));
    CHECK(mcomp_alloc_on(cluster, "uneven", 30, 4096, servers, 2) == MCOMP_FULL);
    CHECK(!mcomp_alloc_on(cluster, "uneven", 30, 4096, NULL, 0));

    /* The free memory of servers 0 and 1 is not contiguous. */
    len = 1200 << 10;
    CHECK(mcomp_alloc(cluster, "large", len, &offset) == MCOMP_FULL);
    CHECK(!mcomp_alloc(cluster, "large", len, NULL) && !mcomp_free(cluster, "large"));
    CHECK(!mcomp_create_array(cluster, "large", "u1", 'C', 1, &len, NULL, NULL, NULL, 0, 0, &rows));
    CHECK(mcomp_shard_count(rows) == 2);
    mcomp_close(rows);
    mcomp_close(cluster);
}
