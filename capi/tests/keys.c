/* Prints which keys are pending, and then makes each keyed call of test_capi.py twice. */
#include <assert.h>
#include <mcomp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void check(int code) {
    if (code != MCOMP_OK) {
        fprintf(stderr, "%s\n", mcomp_error());
        exit(code);
    }
}

int main(void) {
    mcomp *cluster, *sums, *log, *round;
    check(mcomp_connect(NULL, &cluster));
    check(mcomp_open(cluster, "sums", &sums));
    check(mcomp_open(cluster, "log", &log));
    check(mcomp_open(cluster, "round", &round));

    const char *keys[] = {"patch", "röws", "unused"};
    int is_pending[3];
    check(mcomp_pending(sums, keys, 3, is_pending));
    printf("%d %d %d\n", is_pending[0], is_pending[1], is_pending[2]);

    const int64_t values[2][4] = {{1, 2, 3, -1}, {4, 5, 6, -1}};
    const uint64_t start[] = {4, 1}, square[] = {2, 2}, rows[] = {599, 0}, whole[] = {2, 3};
    const uint64_t ld[] = {4};
    for (int attempt = 0; attempt < 2; attempt++) {
        uint64_t first = 0;
        check(mcomp_accumulate_patch_once(sums, keys[0], 1, "i8", 'C', 2, start, square,
                                          values, ld));
        check(mcomp_accumulate_rows_once(sums, keys[1], 1, "i8", 'C', 2, rows, whole, values, ld));
        check(mcomp_append_once(log, "append", 1, "i8", 'C', 2, whole, values, ld, &first));
        assert(first == 1);
    }

    /* Without `ld`, the buffer holds other values. */
    int code = mcomp_accumulate_patch_once(sums, keys[0], 1, "i8", 'C', 2, start, square,
                                           values, NULL);
    assert(code == MCOMP_KEY_REUSED && strcmp(mcomp_error_kind(), "key_reused") == 0);
    code = mcomp_append_once(log, "append", 1, "i8", 'C', 2, whole, values, NULL, NULL);
    assert(code == MCOMP_KEY_REUSED);
    code = mcomp_accumulate_rows_once(sums, keys[2], 1, "i8", 'C', 2, rows, square, values, ld);
    assert(code == MCOMP_USAGE);
    code = mcomp_accumulate_rows_once(sums, NULL, 1, "i8", 'C', 2, rows, whole, values, ld);
    assert(code == MCOMP_USAGE);

    /* Without `check_values`, only the positions must match. */
    check(mcomp_accumulate_patch_once(sums, keys[0], 0, "i8", 'C', 2, start, square, values, NULL));
    check(mcomp_accumulate_rows_once(sums, keys[1], 0, "i8", 'C', 2, rows, whole, values, NULL));
    check(mcomp_append_once(log, "append", 0, "i8", 'C', 2, whole, values, NULL, NULL));
    code = mcomp_accumulate_rows_once(sums, keys[1], 0, "i8", 'C', 2, start, whole, values, ld);
    assert(code == MCOMP_KEY_REUSED);
    check(mcomp_forget(round));
}
