// A library whose constructor and whose fork handler use memory of the cluster. It is preloaded into `sh`.
#include "common.h"

static char *object, *volatile block;

static void in_child(void) {
    free(block);
    object[0]++;
}

// It runs before the constructor of the library of `mcomp run`.
__attribute__((constructor)) static void start(void) {
    FAILS(fcntl(999, F_GETFD), EBADF);
    OK(pthread_atfork(NULL, NULL, in_child));
    int file = shm_open("t-early", O_RDWR | O_CREAT, 0600);
    OK(ftruncate(file, PAGE));
    object = map(file, PAGE);
    block = malloc(MIB);
    CHECK_IN_CLUSTER(block);
}
