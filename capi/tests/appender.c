/* Appends two rows to the int64 matrix argv[1] for each number on stdin, and prints the index of
 * the first one. The rows come from the middle of a wider buffer. */
#include <inttypes.h>
#include <mcomp.h>
#include <stdio.h>

enum { WIDTH = 700 };

int main(int argc, char **argv) {
    mcomp *cluster, *array;
    int64_t value, buffer[2][WIDTH + 2] = {{0}};
    const uint64_t count[] = {2, WIDTH}, ld[] = {WIDTH + 2};
    uint64_t first;
    int code = argc != 2 || mcomp_connect(NULL, &cluster) || mcomp_open(cluster, argv[1], &array);
    while (!code && scanf("%" SCNd64, &value) == 1) {
        for (int j = 1; j <= WIDTH; j++) buffer[0][j] = buffer[1][j] = value;
        code = mcomp_append(array, "i8", 'C', 2, count, &buffer[0][1], ld, &first);
        printf("%" PRIu64 "\n", first);
    }
    fputs(mcomp_error(), stderr);
    return code;
}
