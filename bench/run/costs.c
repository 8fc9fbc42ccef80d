/* Costs of `mcomp run --share 'cost*'`, for scripts/bench/run. Each mode prints lines with a name and milliseconds.
 *
 *   costs calls        names, mappings and forks
 *   costs map          one mcomp_map, for comparison; it needs the allocation "cost-plain"
 *   costs turns SIDE   a turn between two processes, the sides 0 and 1 */
#include <assert.h>
#include <fcntl.h>
#include <mcomp.h>
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { PAGE = 4096, ROUNDS = 50, TURNS = 500, MAPPINGS = 20 };

struct shared {
    atomic_int is_ready, word;
    int turn;
    pthread_mutex_t mutex;
    pthread_cond_t changed;
    pthread_barrier_t barrier;
    sem_t turns[2];
};

static double now_ms(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1e3 + time.tv_nsec / 1e6;
}

/* Prints the mean time of `statements`, after one round that starts the pager. */
#define MEASURE(name, rounds, ...)                        \
    do {                                                  \
        double began = 0;                                 \
        for (int round = -1; round < (rounds); round++) { \
            if (round == 0) began = now_ms();             \
            __VA_ARGS__;                                  \
        }                                                 \
        dprintf(1, "%s %f\n", name, (now_ms() - began) / (rounds)); \
    } while (0)

static void *map(const char *name) {
    int file = shm_open(name, O_RDWR | O_CREAT, 0600);
    assert(file >= 0 && !ftruncate(file, PAGE));
    void *memory = mmap(NULL, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    assert(memory != MAP_FAILED && !close(file));
    return memory;
}

static void calls(void) {
    MEASURE("object", ROUNDS, assert(!munmap(map("cost"), PAGE) && !shm_unlink("cost")));
    for (int i = 0; i < MAPPINGS; i++) assert(map("cost") && !shm_unlink("cost"));
    MEASURE("fork", ROUNDS, if (!fork()) _exit(0); assert(wait(NULL) > 0));
}

static void plain_map(void) {
    mcomp *cluster;
    mcomp_mapping *mapping;
    assert(!mcomp_connect(NULL, &cluster));
    MEASURE("map", ROUNDS, assert(!mcomp_map(cluster, "cost-plain", &mapping, NULL, NULL)); mcomp_unmap(mapping));
}

static void turns(int side) {
    struct shared *shared = map("cost-turns");
    if (side == 0) {
        pthread_barrier_init(&shared->barrier, NULL, 2);
        sem_init(&shared->turns[0], 1, 1);
        shared->is_ready = 1;
    }
    while (!shared->is_ready) usleep(1000);
    MEASURE("spin", TURNS, while (shared->word != side) sched_yield(); shared->word = !side);
    MEASURE("semaphore", TURNS, sem_wait(&shared->turns[side]); sem_post(&shared->turns[!side]));
    MEASURE("barrier", TURNS, pthread_barrier_wait(&shared->barrier); pthread_barrier_wait(&shared->barrier));
    MEASURE("condition", TURNS, {
        pthread_mutex_lock(&shared->mutex);
        while (shared->turn != side) pthread_cond_wait(&shared->changed, &shared->mutex);
        shared->turn = !side;
        pthread_cond_signal(&shared->changed);
        pthread_mutex_unlock(&shared->mutex);
    });
    if (side == 0) shm_unlink("cost-turns");
}

int main(int argc, char **argv) {
    assert(argc >= 2);
    if (!strcmp(argv[1], "calls")) calls();
    if (!strcmp(argv[1], "map")) plain_map();
    if (!strcmp(argv[1], "turns")) turns(argc > 2 && !strcmp(argv[2], "1"));
    return 0;
}
