/* Read-only mappings, prefetch, pins, and mapped buffers. The argument is a command that makes a
 * snapshot. */
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <mcomp.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

enum { SIZE = 64 << 10, PAGE = 4096 };

static mcomp *cluster, *first, *second;
static char found[SIZE];

static int has_only(const mcomp *bytes, char byte) {
    assert(!mcomp_read(bytes, 0, found, SIZE));
    return found[0] == byte && !memcmp(found, found + 1, SIZE - 1);
}

static void a_reader_changes_nothing(void) {
    mcomp_mapping *mapping;
    mcomp_pinned *pinned;
    const void *data;
    int status;
    assert(!mcomp_fill(first, 0, SIZE, 1) &&
           !mcomp_map_read_only(first, NULL, &mapping, &data, NULL));
    assert(!mcomp_write(second, 0, data, SIZE) && has_only(second, 1));
    assert(mcomp_read(second, 0, (void *)data, SIZE) == MCOMP_USAGE);
    assert(mcomp_pin(mapping, 0, SIZE, &pinned) && !pinned);
    assert(!mcomp_prefetch(mapping, 1, SIZE - 1) && mcomp_prefetch(mapping, 1, SIZE) &&
           mcomp_prefetch(mapping, 1, SIZE_MAX));
    mcomp_unmap(mapping);
    if (!fork()) {
        assert(!mcomp_map_read_only(cluster, "first", &mapping, &data, NULL) &&
               *(const char *)data == 1);
        assert(!prctl(PR_SET_DUMPABLE, 0));
        *(volatile char *)data = 2;
        _exit(0);
    }
    assert(wait(&status) > 0 && WIFSIGNALED(status) && WTERMSIG(status) == SIGSEGV &&
           has_only(first, 1));
}

static void calls_take_mapped_buffers_after_a_snapshot(const char *snapshot) {
    mcomp_mapping *mapping;
    void *data;
    assert(!mcomp_map(first, NULL, &mapping, &data, NULL));
    for (char byte = 3; byte < 5; byte++) {
        assert(!mcomp_fill(second, 0, SIZE, byte) && !mcomp_read(second, 0, data, SIZE) &&
               !system(snapshot));
        assert(!mcomp_fill(second, 0, SIZE, 0) && !mcomp_write(second, 0, data, SIZE) &&
               has_only(second, byte));
    }
    mcomp_unmap(mapping);
}

static void the_kernel_fills_pinned_pages(const char *program) {
    mcomp_mapping *mapping;
    mcomp_pinned *pinned;
    char *data, expected[PAGE];
    ssize_t count;
    int plain = open(program, O_RDONLY), direct = open(program, O_RDONLY | O_DIRECT);
    assert(read(plain, expected, PAGE) == PAGE &&
           !mcomp_map(first, NULL, &mapping, (void **)&data, NULL));
    /* Some file systems have no direct input. */
    int files[] = {plain, direct < 0 ? plain : direct};
    for (size_t i = 0; i < 2; i++) {
        do {
            assert(!mcomp_pin(mapping, i * PAGE, PAGE, &pinned));
            count = pread(files[i], data + i * PAGE, PAGE, 0);
        } while (mcomp_unpin(pinned));
        assert(count == PAGE && !mcomp_read(first, i * PAGE, found, PAGE) &&
               !memcmp(found, expected, PAGE));
    }
    assert(mcomp_pin(mapping, SIZE, 1, &pinned) && !mcomp_pin(mapping, 0, 1, &pinned));
    mcomp_unmap(mapping);
    assert(mcomp_unpin(pinned) && !strcmp(mcomp_error_kind(), "map"));
}

static void a_chosen_address_outlasts_a_fork(void) {
    char *const start = (char *)0x600000000000;
    mcomp_mapping *mapping, *other;
    void *data;
    int status;
    for (char byte = 1; byte < 20; byte++) {
        assert(!mcomp_map_at(first, NULL, start, &mapping, &data, NULL) && data == start);
        assert(mcomp_map_at(cluster, "second", start + PAGE, &other, NULL, NULL) && !other);
        assert(!mcomp_renew_after_fork(mapping));
        if (!fork()) {
            assert(!mcomp_renew_after_fork(mapping));
            *start = byte;
            _exit(0);
        }
        assert(wait(&status) > 0 && status == 0 && *start == byte);
        mcomp_unmap(mapping);
    }
    assert(mcomp_map_at(first, NULL, start + 1, &other, NULL, NULL) &&
           strstr(mcomp_error(), "multiple of 4096"));
    assert(mcomp_map_at(first, NULL, NULL, &other, NULL, NULL) == MCOMP_USAGE);
}

int main(int argc, char **argv) {
    assert(argc == 2 && !mcomp_connect(NULL, &cluster));
    assert(!mcomp_alloc(cluster, "first", SIZE, NULL) && !mcomp_open(cluster, "first", &first));
    assert(!mcomp_alloc(cluster, "second", SIZE, NULL) && !mcomp_open(cluster, "second", &second));
    a_reader_changes_nothing();
    a_chosen_address_outlasts_a_fork();
    calls_take_mapped_buffers_after_a_snapshot(argv[1]);
    the_kernel_fills_pinned_pages(argv[0]);
    return 0;
}
