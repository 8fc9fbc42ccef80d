/* Patches of arrays, on a cluster of three servers. test_capi.py makes the arrays "py/...", and
 * checks "c/...". */
#include <complex.h>
#include <mcomp.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#define CHECK(condition) \
    ((condition) ? (void)0 : (fprintf(stderr, "line %d: %s\n", __LINE__, mcomp_error()), exit(1)))
#define REJECTED(call, words) CHECK((call) == MCOMP_USAGE && strstr(mcomp_error(), words))
#define LIST(...) ((const uint64_t[]){__VA_ARGS__})

enum { X = 23, Y = 11, Z = 19, MAX_GAP = 2, UNTOUCHED = -7, THREADS = 8, ROUNDS = 20 };

static mcomp *cluster;

static mcomp *open_name(const char *name) {
    mcomp *array;
    CHECK(!mcomp_open(cluster, name, &array));
    return array;
}

static mcomp *create_split(const char *name, const char *dtype, char order, size_t ndim,
                           const uint64_t *shape) {
    mcomp *array;
    CHECK(!mcomp_create_array(cluster, name, dtype, order, ndim, shape, NULL, NULL, NULL, 0,
                              MCOMP_SPLIT, &array));
    return array;
}

/* Applies random calls to an array of the shape (X, Y, Z) and to a local model. At the end, element
 * (i, j, k) is set to its row-major position, which Python checks. */
static void compare_with_a_model(mcomp *array) {
    /* The operations between these two are MCOMP_ADD, MCOMP_MIN and MCOMP_MAX. */
    enum { PUT = 0, GET = 4, SIZE = (X + MAX_GAP) * (Y + MAX_GAP) * (Z + MAX_GAP) };
    static int32_t model[X][Y][Z], buffer[SIZE], expected[SIZE];
    const uint64_t shape[] = {X, Y, Z};
    memset(model, 0, sizeof model);
    for (int round = 0; round < 150; round++) {
        const char order = rand() % 2 ? 'C' : 'F';
        const int op = rand() % 6, has_ld = rand() % 2;
        uint64_t start[3], count[3], room[3];
        for (int d = 0; d < 3; d++) {
            const int is_whole = rand() % 3 == 0;
            start[d] = is_whole ? 0 : rand() % shape[d];
            count[d] = is_whole ? shape[d] : rand() % (shape[d] - start[d] + 1);
            room[d] = count[d] + (has_ld ? rand() % (MAX_GAP + 1) : 0);
        }
        const uint64_t *ld = !has_ld ? NULL : order == 'C' ? room + 1 : room;

        for (int at = 0; at < SIZE; at++) buffer[at] = expected[at] = UNTOUCHED;
        for (uint64_t n = 0; n < count[0] * count[1] * count[2]; n++) {
            const uint64_t k = n % count[2], j = n / count[2] % count[1];
            const uint64_t i = n / count[2] / count[1];
            const uint64_t at = order == 'C' ? (i * room[1] + j) * room[2] + k
                                             : (k * room[1] + j) * room[0] + i;
            int32_t *element = &model[start[0] + i][start[1] + j][start[2] + k];
            if (op >= GET) {
                expected[at] = *element;
                continue;
            }
            const int32_t value = buffer[at] = expected[at] = rand() % 2000 - 1000;
            if (op == MCOMP_ADD) *element += value;
            if (op == PUT || (op == MCOMP_MIN && value < *element) ||
                (op == MCOMP_MAX && value > *element))
                *element = value;
        }

        if (op >= GET)
            CHECK(!mcomp_get_patch(array, "i4", order, 3, start, count, buffer, ld));
        else if (op == PUT)
            CHECK(!mcomp_put_patch(array, "i4", order, 3, start, count, buffer, ld));
        else
            CHECK(!mcomp_accumulate_patch(array, op, "i4", order, 3, start, count, buffer, ld));
        CHECK(!memcmp(buffer, expected, sizeof buffer));
    }
    CHECK(!mcomp_get_patch(array, "i4", 'C', 3, LIST(0, 0, 0), shape, buffer, NULL));
    CHECK(!memcmp(buffer, model, sizeof model));
    for (int at = 0; at < X * Y * Z; at++) buffer[at] = at;
    CHECK(!mcomp_put_patch(array, "i4", 'C', 3, LIST(0, 0, 0), shape, buffer, NULL));
}

/* The patch has more dimensions than one request can describe. Python checks the result. */
static void put_a_corner_of_many_dimensions(void) {
    const uint64_t shape[] = {3, 3, 3, 3, 3, 3, 3, 3, 3, 3, 3};
    const uint64_t start[] = {1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1};
    const uint64_t count[] = {2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2};
    int16_t values[2048], found[2048];
    for (int at = 0; at < 2048; at++) values[at] = at;
    mcomp *array = create_split("c/many", "i2", 'C', 11, shape);
    CHECK(!mcomp_put_patch(array, "i2", 'C', 11, start, count, values, NULL));
    CHECK(!mcomp_get_patch(array, "i2", 'C', 11, start, count, found, NULL));
    CHECK(!memcmp(found, values, sizeof found));
}

/* Each row of the buffer is a page, and is followed by a gap that must not even be read. */
static void leave_the_gaps_alone(void) {
    const uint64_t page = 4096, shape[] = {2, page}, origin[] = {0, 0}, ld[] = {2 * page};
    char *rows = mmap(NULL, 4 * page, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(!mprotect(rows, page, PROT_READ | PROT_WRITE));
    CHECK(!mprotect(rows + 2 * page, page, PROT_READ | PROT_WRITE));
    mcomp *array = create_split("c/gaps", "i1", 'C', 2, shape);
    rows[3 * page - 1] = 4;
    CHECK(!mcomp_put_patch(array, "i1", 'C', 2, origin, shape, rows, ld));
    CHECK(!mcomp_accumulate_patch(array, MCOMP_ADD, "i1", 'C', 2, origin, shape, rows, ld));
    CHECK(!mcomp_get_patch(array, "i1", 'C', 2, origin, shape, rows, ld));
    CHECK(rows[3 * page - 1] == 8);
}

static void *add_ones(void *array) {
    double ones[30][40], found[30][40];
    const uint64_t start[] = {5, 7}, count[] = {30, 33}, ld[] = {40};
    for (int at = 0; at < 30 * 40; at++) ones[at / 40][at % 40] = 1;
    for (int round = 1; round <= ROUNDS; round++) {
        CHECK(!mcomp_accumulate_patch(array, MCOMP_ADD, "f8", 'C', 2, start, count, ones, ld));
        CHECK(!mcomp_get_patch(array, "f8", 'C', 2, start, count, found, ld));
        CHECK(found[29][32] >= round);
        CHECK(!mcomp_put_patch(array, "f8", 'C', 2, LIST(0, 0), LIST(1, 40), ones, NULL));
    }
    return NULL;
}

static void add_in_many_threads(void) {
    mcomp *array = create_split("c/sums", "f8", 'F', 2, LIST(40, 40));
    pthread_t threads[THREADS];
    for (int i = 0; i < THREADS; i++) CHECK(!pthread_create(&threads[i], NULL, add_ones, array));
    for (int i = 0; i < THREADS; i++) CHECK(!pthread_join(threads[i], NULL));
}

/* Python checks that the elements are as the NumPy function of that operation would leave them. */
static void accumulate_each_type(void) {
    const char *dtypes[] = {"i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f4", "f8"};
    for (int i = 0; i < 10; i++) {
        char name[16], operands[3 * 8];
        snprintf(name, sizeof name, "py/%s", dtypes[i]);
        mcomp *array = open_name(name);
        CHECK(!mcomp_get_patch(array, dtypes[i], 'C', 2, LIST(3, 0), LIST(1, 3), operands, NULL));
        for (int op = MCOMP_ADD; op <= MCOMP_MAX; op++)
            CHECK(!mcomp_accumulate_patch(array, op, dtypes[i], 'C', 2, LIST(op - 1, 0), LIST(1, 3),
                                          operands, NULL));
    }

    double complex z = 1 + 2 * I;
    mcomp *scalar;
    CHECK(!mcomp_create_array(cluster, "c/z", "c16", 'C', 0, NULL, NULL, NULL, NULL, 0, 0,
                              &scalar));
    CHECK(!mcomp_put_patch(scalar, "c16", 'C', 0, NULL, NULL, &z, NULL));
    CHECK(!mcomp_accumulate_patch(scalar, MCOMP_ADD, "c16", 'F', 0, NULL, NULL, &z, NULL));
    CHECK(!mcomp_get_patch(scalar, "c16", 'C', 0, NULL, NULL, &z, NULL) && z == 2 + 4 * I);
    REJECTED(mcomp_accumulate_patch(scalar, MCOMP_MIN, "c16", 'C', 0, NULL, NULL, &z, NULL),
             "no minimum");
    REJECTED(mcomp_local_patch(scalar, 0, NULL, NULL), "without dimensions");
    mcomp *flags = create_split("c/flags", "bool", 'C', 1, LIST(1));
    REJECTED(mcomp_accumulate_patch(flags, MCOMP_MAX, "bool", 'C', 1, LIST(0), LIST(1), &z, NULL),
             "can't accumulate");
}

static void reject_bad_arguments(void) {
    mcomp *a = create_split("c/zeros", "f8", 'C', 2, LIST(4, 3));
    const uint64_t origin[] = {0, 0}, all[] = {4, 3};
    double x[12] = {1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1};
    REJECTED(mcomp_put_patch(NULL, "f8", 'C', 2, origin, all, x, NULL), "`array` is NULL");
    REJECTED(mcomp_put_patch(cluster, "f8", 'C', 2, origin, all, x, NULL), "not an array");
    REJECTED(mcomp_put_patch(a, NULL, 'C', 2, origin, all, x, NULL), "`dtype` is NULL");
    REJECTED(mcomp_put_patch(a, "i8", 'C', 2, origin, all, x, NULL), "has dtype \"float64\"");
    REJECTED(mcomp_put_patch(a, "f8", 'c', 2, origin, all, x, NULL), "not an order");
    REJECTED(mcomp_put_patch(a, "f8", 'C', SIZE_MAX, origin, all, x, NULL), "has shape [4, 3]");
    REJECTED(mcomp_put_patch(a, "f8", 'C', 2, NULL, all, x, NULL), "`start` is NULL");
    REJECTED(mcomp_put_patch(a, "f8", 'C', 2, origin, NULL, x, NULL), "`count` is NULL");
    REJECTED(mcomp_put_patch(a, "f8", 'C', 2, origin, all, NULL, NULL), "`data` is NULL");
    REJECTED(mcomp_get_patch(a, "f8", 'C', 2, origin, all, NULL, NULL), "`into` is NULL");
    REJECTED(mcomp_put_patch(a, "f8", 'C', 2, LIST(0, 1), LIST(1, 3), x, NULL), "shape [4, 3]");
    REJECTED(mcomp_put_patch(a, "f8", 'C', 2, LIST(-1, 0), LIST(2, 3), x, NULL), "outside");
    REJECTED(mcomp_put_patch(a, "f8", 'C', 2, LIST(1, 0), LIST(-1, 3), x, NULL), "outside");
    REJECTED(mcomp_put_patch(a, "f8", 'C', 2, LIST(5, 0), LIST(0, 3), x, NULL), "outside");
    REJECTED(mcomp_put_patch(a, "f8", 'C', 2, origin, all, x, LIST(2)), "count[1] is 3");
    REJECTED(mcomp_put_patch(a, "f8", 'F', 2, origin, all, x, LIST(3)), "count[0] is 4");
    REJECTED(mcomp_put_patch(a, "f8", 'C', 2, origin, all, x, LIST(1ull << 61)), "too large");
    REJECTED(mcomp_accumulate_patch(a, 0, "f8", 'C', 2, origin, all, x, NULL), "`op` is 0");
    CHECK(!mcomp_get_patch(a, "f8", 'C', 2, LIST(4, 3), origin, NULL, NULL));
    CHECK(!mcomp_get_patch(a, "f8", 'C', 2, origin, all, x, NULL));
    CHECK(!memcmp(x, (double[12]){0}, sizeof x));

    CHECK(!mcomp_free(a, NULL));
    CHECK(mcomp_get_patch(a, "f8", 'C', 2, origin, all, x, NULL) == MCOMP_NO);
}

static void find_the_patches_of_servers(void) {
    uint64_t start[2], count[2];
    mcomp *array;
    CHECK(!mcomp_create_array(cluster, "c/columns", "i8", 'F', 2, LIST(50, 300), NULL, NULL,
                              (uint32_t[]){2, 0}, 2, 0, &array));
    CHECK(!mcomp_server_patch(array, 0, 2, start, count));
    printf("%lu:%lu %lu:%lu\n", start[0], start[0] + count[0], start[1], start[1] + count[1]);
    CHECK(!mcomp_server_patch(array, 1, 2, NULL, count) && count[0] == 50 && count[1] == 0);
    CHECK(!mcomp_local_patch(array, 2, start, count) && start[1] == 0 && count[1] == 300);
    REJECTED(mcomp_server_patch(array, 3, 2, start, count), "no server 3");
    REJECTED(mcomp_local_patch(array, 1, start, count), "[50, 300]");
    array = create_split("c/empty", "i8", 'C', 2, LIST(5, 0));
    CHECK(!mcomp_local_patch(array, 2, start, count) && count[0] == 5 && count[1] == 0);
    REJECTED(mcomp_server_patch(open_name("py/scattered"), 0, 1, start, count), "not adjacent");
}

int main(void) {
    CHECK(!mcomp_connect(NULL, &cluster));
    compare_with_a_model(create_split("c/c", "i4", 'C', 3, LIST(X, Y, Z)));
    compare_with_a_model(create_split("c/f", "i4", 'F', 3, LIST(X, Y, Z)));
    compare_with_a_model(open_name("py/padded"));
    put_a_corner_of_many_dimensions();
    leave_the_gaps_alone();
    add_in_many_threads();
    accumulate_each_type();
    reject_bad_arguments();
    find_the_patches_of_servers();
}
