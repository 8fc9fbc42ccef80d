/* Arrays with a dtype and a shape, and writes with a signal. test_capi.py makes the arrays
 * "py/...", and checks "c/...". */
#include <mcomp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CHECK(condition) \
    ((condition) ? (void)0 : (fprintf(stderr, "line %d: %s\n", __LINE__, mcomp_error()), exit(1)))
#define REJECTED(call, words) CHECK((call) == MCOMP_USAGE && strstr(mcomp_error(), words))

static mcomp *cluster, *array;

static void create(void) {
    const uint64_t shape[MCOMP_MAX_DIMS + 1] = {2, 3}, rows[] = {3000, 100},
        huge[] = {1ull << 62, 0, 4}, none[] = {0, 3};
    const int32_t values[] = {0, 1, 2, 3, 4, 5};
    const uint32_t servers[] = {2, 0};
    CHECK(!mcomp_create_array(cluster, "c/c", "int32", 'C', 2, shape, NULL, NULL, NULL, 0, 0,
                              &array) &&
          !mcomp_write(array, 0, values, 24));
    CHECK(!mcomp_create_array(cluster, "c/f", "i4", 'F', 2, shape, NULL, NULL, NULL, 0, 0,
                              &array) &&
          !mcomp_write(array, 0, values, 24));
    CHECK(!mcomp_create_array(cluster, "c/scalar", "bool", 'C', 0, NULL, NULL, NULL, NULL, 0, 0,
                              &array));
    CHECK(!mcomp_create_array(cluster, "c/empty", "c16", 'C', 2, none, NULL, NULL, NULL, 0, 0,
                              &array));
    CHECK(!mcomp_create_array(cluster, "c/on", "f4", 'F', 2, rows, NULL, NULL, servers, 1, 0,
                              &array));
    CHECK(!mcomp_create_array(cluster, "c/split", "f4", 'C', 2, rows, NULL, NULL, servers, 2, 0,
                              &array));
    CHECK(!mcomp_create_array(cluster, "c/all", "f4", 'C', 2, rows, NULL, NULL, NULL, 0,
                              MCOMP_SPLIT, &array));

    CHECK(mcomp_create_array(cluster, "c/c", "i4", 'C', 2, shape, NULL, NULL, NULL, 0, 0,
                             &array) == MCOMP_NO && !array);
    REJECTED(mcomp_create_array(cluster, "c/c", "i4", 'C', 2, shape, NULL, NULL, NULL, 0, 4,
                                &array),
             "`flags` is 4");
    REJECTED(mcomp_create_array(cluster, "c/bad", ">f8", 'C', 2, shape, NULL, NULL, NULL, 0, 0,
                                &array), "not a dtype");
    REJECTED(mcomp_create_array(cluster, "c/bad", "f8", 'A', 2, shape, NULL, NULL, NULL, 0, 0,
                                &array), "not an order");
    REJECTED(mcomp_create_array(cluster, "c/bad", "f8", 'C', 3, huge, NULL, NULL, NULL, 0, 0,
                                &array), "too large");
    REJECTED(mcomp_create_array(cluster, "c/bad", "f8", 'C', MCOMP_MAX_DIMS + 1, shape, NULL, NULL,
                                NULL, 0, 0, &array),
             "too large");
    REJECTED(mcomp_create_array(cluster, "c/bad", "f8", 'C', 2, NULL, NULL, NULL, NULL, 0, 0,
                                &array), "NULL");
    REJECTED(mcomp_create_array(cluster, "c/bad", "f8", 'C', 0, NULL, NULL, NULL, NULL, 0,
                                MCOMP_SPLIT, &array),
             "dimension");
}

static void open_and_describe(void) {
    uint64_t shape[MCOMP_MAX_DIMS], strides[MCOMP_MAX_DIMS];
    const char *dtype;
    size_t ndim;
    CHECK(!mcomp_open_array(cluster, "py/matrix", "f8", 'C', 2, shape, &array) && shape[0] == 4 &&
          shape[1] == 3);
    CHECK(!mcomp_open_array(cluster, "py/counters", "i8", 'F', 1, NULL, &array));
    REJECTED(mcomp_open_array(cluster, "py/matrix", "i8", 'C', 2, shape, &array), "float64");
    REJECTED(mcomp_open_array(cluster, "py/matrix", "f8", 'C', 1, shape, &array), "[4, 3]");
    REJECTED(mcomp_open_array(cluster, "py/matrix", "f8", 'F', 2, shape, &array), "order C");
    REJECTED(mcomp_open_array(cluster, "py/aligned", "f8", 'C', 2, shape, &array), "padded");
    REJECTED(mcomp_open_array(cluster, "py/swapped", "f8", 'C', 1, shape, &array), ">f8");
    REJECTED(mcomp_open_array(cluster, "py/bytes", "u1", 'C', 1, shape, &array), "not an array");
    REJECTED(mcomp_describe_array(cluster, NULL, NULL, NULL, NULL), "not an array");

    CHECK(!mcomp_open(cluster, "py/aligned", &array) &&
          !mcomp_describe_array(array, &dtype, &ndim, shape, strides));
    CHECK(!strcmp(dtype, "float64") && ndim == 2 && shape[0] == 4 && shape[1] == 3 &&
          strides[0] == 32 && strides[1] == 8);
}

static void signal_a_row(void) {
    const double row[] = {1, 2, 3};
    mcomp *counters;
    uint64_t count;
    CHECK(!mcomp_open(cluster, "py/matrix", &array) &&
          !mcomp_open(cluster, "py/counters", &counters));
    CHECK(mcomp_write_signal(array, 4 * sizeof row, row, sizeof row, counters, 8) == MCOMP_USAGE);
    CHECK(mcomp_write_signal(array, 0, row, sizeof row, counters, 4) == MCOMP_USAGE);
    CHECK(mcomp_write_signal(array, 0, row, sizeof row, NULL, 8) == MCOMP_USAGE);
    CHECK(!mcomp_write_signal(array, sizeof row, row, sizeof row, counters, 8));
    CHECK(!mcomp_wait_at_least(counters, 8, 1, MCOMP_FOREVER, &count) && count == 1);
    CHECK(mcomp_wait_at_least(counters, 8, 2, 1, NULL) == MCOMP_TIMED_OUT);
}

int main(void) {
    CHECK(!mcomp_connect(NULL, &cluster));
    create();
    open_and_describe();
    signal_a_row();
}
