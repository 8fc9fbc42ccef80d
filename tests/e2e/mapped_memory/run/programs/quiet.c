// quiet SIDE: many threads use objects, semaphores and large blocks at once. Each call must succeed.
#include "common.h"
#include <stdatomic.h>

enum { THREADS = 8, ROUNDS = 3 };

static int side;
static struct {
    atomic_int arrivals;
    pthread_mutex_t mutex;
    int counter;
} *shared;

static void *work(void *number) {
    uint64_t own = side * THREADS + (uintptr_t)number;
    char name[32];
    sprintf(name, "/t-quiet-%lu", own);
    for (int round = 0; round < ROUNDS; round++) {
        size_t len = 256 * KIB + own * PAGE;
        void *block = calloc(len, 1);
        CHECK(block != NULL && is_zero(block, len));
        fill(block, len, own);

        int object = create(name, PAGE);
        void *memory = map(object, PAGE);
        CHECK(is_zero(memory, PAGE));
        fill(memory, PAGE, own);
        // All threads race to create this name.
        sem_t *semaphore = sem_open("/t-quiet", O_CREAT, 0600, 2);
        CHECK(semaphore != SEM_FAILED);
        OK(sem_wait(semaphore));
        RETURNS(pthread_mutex_lock(&shared->mutex), 0);
        shared->counter++;
        RETURNS(pthread_mutex_unlock(&shared->mutex), 0);
        OK(sem_post(semaphore));
        OK(sem_close(semaphore));

        OK(shm_unlink(name));
        CHECK(is_filled(memory, PAGE, own) && is_filled(block, len, own));
        OK(munmap(memory, PAGE));
        OK(close(object));
        free(block);
    }
    return NULL;
}

static void await_arrivals(int count) {
    shared->arrivals++;
    while (shared->arrivals < count) pause_between_polls();
}

int main(int count, char **arguments) {
    CHECK(count == 2);
    side = atoi(arguments[1]);
    shared = side == 0 ? map(create("/t-quiet", PAGE), PAGE) : map_when_sized("/t-quiet");
    if (side == 0) init_mutex(&shared->mutex, PTHREAD_MUTEX_ERRORCHECK, PTHREAD_MUTEX_ROBUST);
    await_arrivals(2);
    in_threads(THREADS, work);
    await_arrivals(4);
    CHECK(shared->counter == 2 * THREADS * ROUNDS);
    if (side == 0) OK(shm_unlink("/t-quiet") | sem_unlink("/t-quiet"));
}
