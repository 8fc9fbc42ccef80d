/* Opens the int64 matrix "rows", and prints a line about it for each line of stdin: its length
 * according to each function and its last element, or the error. */
#include <mcomp.h>
#include <stdio.h>

static int report(const mcomp *cluster, const mcomp *array) {
    uint64_t opened[2], described[MCOMP_MAX_DIMS], local[2];
    const uint64_t one[] = {1, 1};
    int64_t last;
    mcomp *again;
    if (mcomp_describe_array(array, NULL, NULL, described, NULL)) return 1;
    if (mcomp_local_patch(array, 2, NULL, local)) return 1;
    if (mcomp_open_array(cluster, "rows", "i8", 'C', 2, opened, &again)) return 1;
    mcomp_close(again);
    const uint64_t inside[] = {opened[0] - 1, opened[1] - 1}, beyond[] = {opened[0], 0};
    if (mcomp_get_patch(array, "i8", 'C', 2, inside, one, &last, NULL)) return 1;
    const int refusal = mcomp_put_patch(array, "i8", 'C', 2, beyond, one, &last, NULL);
    printf("lengths %lu %lu %lu, last %ld, beyond %d\n", opened[0], described[0], local[0], last,
           refusal);
    return 0;
}

int main(void) {
    mcomp *cluster, *array;
    if (mcomp_connect(NULL, &cluster) || mcomp_open(cluster, "rows", &array)) return 1;
    while (getchar() == '\n') {
        if (report(cluster, array)) puts(mcomp_error());
        fflush(stdout);
    }
}
