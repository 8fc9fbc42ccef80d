/* Results and failures of the functions of mcomp.h. The argument is the process id of the only
 * server, which this kills. */
#include <assert.h>
#include <mcomp.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>

enum { THREADS = 16, ADDS = 50 };

static mcomp *cluster;
static uint64_t addr;
static char large[64 << 10];

#define FAILS(call, code, kind) \
    assert((call) == (code) && !strcmp(mcomp_error_kind(), kind) && *mcomp_error())

static void *add(void *unused) {
    assert(!*mcomp_error());
    for (int i = 0; i < ADDS; i++)
        assert(!mcomp_fetch_add(cluster, addr, 1, NULL) && !mcomp_notify(cluster, addr));
    return unused;
}

static void wrong_arguments(void) {
    mcomp *other = cluster;
    FAILS(mcomp_connect("/no/such/file", &other), MCOMP_CONFIGURATION, "config");
    assert(!other);
    FAILS(mcomp_connect_seeds("no port", &other), MCOMP_USAGE, "usage");
    FAILS(mcomp_connect_seeds("127.0.0.1:1", &other), MCOMP_UNAVAILABLE, "unavailable");
    FAILS(mcomp_read(NULL, 0, large, 1), MCOMP_USAGE, "usage");
    FAILS(mcomp_read(cluster, 0, NULL, 1), MCOMP_USAGE, "usage");
    FAILS(mcomp_read(cluster, 0, large, SIZE_MAX), MCOMP_USAGE, "too_large");
    FAILS(mcomp_write(cluster, UINT64_MAX, large, 1), MCOMP_USAGE, "out_of_range");
    FAILS(mcomp_notify(cluster, 3), MCOMP_USAGE, "unaligned");
    FAILS(mcomp_find(cluster, "\xff", NULL, NULL), MCOMP_USAGE, "usage");
    FAILS(mcomp_map(cluster, "words", NULL, NULL, NULL), MCOMP_USAGE, "usage");
    FAILS(mcomp_map_read_only(cluster, "words", NULL, NULL, NULL), MCOMP_USAGE, "usage");
    FAILS(mcomp_sync(NULL), MCOMP_USAGE, "usage");
    FAILS(mcomp_prefetch(NULL, 0, 0), MCOMP_USAGE, "usage");
    FAILS(mcomp_pin(NULL, 0, 0, NULL), MCOMP_USAGE, "usage");
    FAILS(mcomp_unpin(NULL), MCOMP_USAGE, "usage");
    FAILS(mcomp_alloc(cluster, "words", 8, NULL), MCOMP_NO, "exists");
    FAILS(mcomp_alloc(cluster, "huge", 1ull << 40, NULL), MCOMP_FULL, "full");
    FAILS(mcomp_wait(cluster, addr, 0, 1, NULL), MCOMP_TIMED_OUT, "timeout");
    FAILS(mcomp_barrier(cluster, addr, 2, 1), MCOMP_TIMED_OUT, "timeout");
    /* A barrier's word is opaque, and the next test counts in it from zero. */
    assert(!mcomp_write(cluster, addr, &(uint64_t){0}, 8));
    FAILS(mcomp_free(cluster, "missing"), MCOMP_NO, "not_found");
    const char *message = mcomp_error();
    assert(!mcomp_read(cluster, 0, NULL, 0) && strstr(message, "missing"));
    mcomp_close(NULL);
    mcomp_unmap(NULL);
}

static void threads_share_the_handle(void) {
    pthread_t threads[THREADS];
    uint64_t value = 0;
    for (int i = 0; i < THREADS; i++) assert(!pthread_create(&threads[i], NULL, add, NULL));
    while (value < THREADS * ADDS) assert(!mcomp_wait(cluster, addr, value, MCOMP_FOREVER, &value));
    for (int i = 0; i < THREADS; i++) assert(!pthread_join(threads[i], NULL));
    assert(!mcomp_compare_exchange(cluster, addr, THREADS * ADDS, 7, &value) &&
           value == THREADS * ADDS);
    assert(!mcomp_read(cluster, addr, &value, 8) && value == 7);
}

static void a_handle_stays_in_its_allocation(void) {
    mcomp *old, *new = cluster;
    mcomp_mapping *mapping;
    uint64_t at, value, *words;
    size_t len;
    FAILS(mcomp_open(cluster, "pair", &new), MCOMP_NO, "not_found");
    assert(!new && mcomp_size(NULL) == 0 && mcomp_size(cluster) == 1 << 20);
    assert(!mcomp_alloc(cluster, "pair", 16, &at) && !mcomp_open(cluster, "pair", &old) &&
           mcomp_size(old) == 16);
    assert(!mcomp_fetch_add(old, 8, 5, NULL) && !mcomp_read(cluster, at + 8, &value, 8) &&
           value == 5);
    assert(!mcomp_wait(old, 8, 0, 0, &value) && value == 5 && !mcomp_notify(old, 8));
    assert(!mcomp_map(old, NULL, &mapping, (void **)&words, &len) && len == 16 && words[1] == 5);
    mcomp_unmap(mapping);
    FAILS(mcomp_write(old, 9, &value, 8), MCOMP_USAGE, "out_of_range");
    FAILS(mcomp_free(cluster, NULL), MCOMP_USAGE, "usage");
    FAILS(mcomp_map(cluster, NULL, &mapping, NULL, NULL), MCOMP_USAGE, "usage");

    assert(!mcomp_free(old, NULL) && !mcomp_alloc(old, "pair", 16, NULL) &&
           !mcomp_open(old, "pair", &new));
    assert(!mcomp_fill(new, 0, 16, 1));
    FAILS(mcomp_read(old, 0, &value, 8), MCOMP_NO, "not_found");
    assert(value == 0);
    FAILS(mcomp_write(old, 0, &value, 8), MCOMP_NO, "not_found");
    FAILS(mcomp_fill(old, 0, 8, 2), MCOMP_NO, "not_found");
    FAILS(mcomp_fetch_add(old, 0, 1, NULL), MCOMP_NO, "not_found");
    FAILS(mcomp_compare_exchange(old, 0, 0, 1, NULL), MCOMP_NO, "not_found");
    FAILS(mcomp_wait(old, 0, 0, MCOMP_FOREVER, NULL), MCOMP_NO, "not_found");
    FAILS(mcomp_barrier(old, 0, 1, MCOMP_FOREVER), MCOMP_NO, "not_found");
    FAILS(mcomp_map(old, NULL, &mapping, NULL, NULL), MCOMP_NO, "not_found");
    assert(mcomp_free(old, NULL) != MCOMP_OK);
    mcomp_close(old);
    assert(!mcomp_read(new, 0, &value, 8) && value == 0x0101010101010101);
    mcomp_close(new);
}

static void runs_are_gathered_and_scattered(void) {
    mcomp *rows;
    char found[7] = "";
    const uint64_t offsets[] = {4, 0, 4}, outside[] = {0, 5};
    assert(!mcomp_alloc(cluster, "rows", 6, NULL) && !mcomp_open(cluster, "rows", &rows));
    assert(!mcomp_scatter(rows, offsets, 3, 2, "aabbcc") && !mcomp_scatter(rows, NULL, 0, 2, NULL));
    FAILS(mcomp_scatter(rows, outside, 2, 2, "xxxx"), MCOMP_USAGE, "out_of_range");
    FAILS(mcomp_gather(rows, NULL, 3, 2, found), MCOMP_USAGE, "usage");
    FAILS(mcomp_gather(rows, offsets, 2, SIZE_MAX / 2 + 1, found), MCOMP_USAGE, "too_large");
    assert(!mcomp_gather(rows, offsets, 3, 2, found) && !strcmp(found, "ccbbcc"));
    mcomp_close(rows);
}

static void every_operand_counts(void) {
    mcomp *sums;
    const uint64_t offsets[] = {8, 0, 8}, odd[] = {0, 4};
    double found[2], values[] = {0.5, -2, 0.25};
    assert(!mcomp_alloc(cluster, "sums", sizeof found, NULL) &&
           !mcomp_open(cluster, "sums", &sums));
    assert(!mcomp_accumulate(sums, MCOMP_ADD, MCOMP_FLOAT64, offsets, 3, 8, values));
    assert(!mcomp_accumulate(sums, MCOMP_MAX, MCOMP_FLOAT64, offsets, 2, 8, (double[]){0, -1}));
    FAILS(mcomp_accumulate(sums, MCOMP_ADD, MCOMP_FLOAT64, odd, 2, 8, values), MCOMP_USAGE,
          "unaligned");
    FAILS(mcomp_accumulate(sums, MCOMP_ADD, MCOMP_FLOAT64, offsets, 2, 4, values), MCOMP_USAGE,
          "usage");
    FAILS(mcomp_accumulate(sums, 0, MCOMP_FLOAT64, offsets, 3, 8, values), MCOMP_USAGE, "usage");
    FAILS(mcomp_accumulate(sums, MCOMP_MIN, 256 + MCOMP_INT8, offsets, 3, 8, values), MCOMP_USAGE,
          "usage");
    assert(!mcomp_read(sums, 0, found, sizeof found) && found[0] == -1 && found[1] == 0.75);
    mcomp_close(sums);
}

static void cancel(int signal) {
    mcomp_cancel(signal == SIGINT);
}

static void a_signal_handler_ends_waits(void) {
    assert(signal(SIGINT, cancel) != SIG_ERR && !raise(SIGINT));
    FAILS(mcomp_wait(cluster, addr, 7, MCOMP_FOREVER, NULL), MCOMP_CANCELLED, "cancelled");
    mcomp_cancel(0);
    FAILS(mcomp_wait(cluster, addr, 7, 100, NULL), MCOMP_TIMED_OUT, "timeout");
}

static void a_dead_server_raises_no_sigpipe(pid_t server) {
    assert(!mcomp_write(cluster, addr, large, sizeof large) && !kill(server, SIGKILL));
    while (!kill(server, 0)) sched_yield();
    /* The scratch cluster restarts the server, and the write waits for that. */
    assert(!mcomp_write(cluster, addr, large, sizeof large));
}

int main(int argc, char **argv) {
    uint64_t found, size;
    assert(argc == 2 && mcomp_abi_version() == MCOMP_ABI_VERSION);
    assert(!mcomp_connect(NULL, &cluster) && !mcomp_reconnect(cluster));
    assert(!mcomp_alloc(cluster, "words", sizeof large, &addr));
    assert(!mcomp_find(cluster, "words", &found, &size) && found == addr && size == sizeof large);
    wrong_arguments();
    threads_share_the_handle();
    a_handle_stays_in_its_allocation();
    runs_are_gathered_and_scattered();
    every_operand_counts();
    a_signal_handler_ends_waits();
    assert(!mcomp_write(cluster, addr, "hello", 6) && !mcomp_fill(cluster, addr + 2, 2, 'x'));
    assert(!mcomp_read(cluster, addr, large, 6) && !strcmp(large, "hexxo"));
    a_dead_server_raises_no_sigpipe(atoi(argv[1]));
    mcomp_close(cluster);
    return 0;
}
