// locks CASE SIDE: each kind of lock between two processes, whose sides are 0 and 1. Both run the same cases in step.
#include "common.h"
#include <linux/futex.h>
#include <stdatomic.h>

enum { ROUNDS = 10, THREADS = 3, SHORT_MS = 20, LONG_MS = 100000 };

static int side;
static struct {
    atomic_int arrivals;
    pthread_mutex_t normal, checking, recursive, robust;
    pthread_cond_t condition, monotonic_condition;
    pthread_rwlock_t rwlock;
    pthread_spinlock_t spinlock;
    pthread_barrier_t barrier;
    sem_t semaphore;
    atomic_int futex, serial_threads, victim;
    // Other pages keep these apart from their locks.
    _Alignas(PAGE) volatile int counter, turn, waiters, is_released, rounds[2];
} *shared;

// A call has a deadline of this clock in the variable `deadline`. It must return ETIMEDOUT, and only after the deadline.
#define TIMES_OUT(clock, call)                                  \
    do {                                                        \
        struct timespec deadline = after_ms(clock, SHORT_MS);   \
        RETURNS(call, ETIMEDOUT);                               \
        CHECK(has_passed(clock, deadline));                     \
    } while (0)

static int has_passed(clockid_t clock, struct timespec time) {
    struct timespec now = after_ms(clock, 0);
    return now.tv_sec > time.tv_sec || (now.tv_sec == time.tv_sec && now.tv_nsec >= time.tv_nsec);
}

static int error_of(long result) { return result == -1 ? errno : 0; }

// Waits for the other side, without a lock.
static void meet(void) {
    static int meetings;
    meetings++;
    shared->arrivals++;
    while (shared->arrivals < 2 * meetings) pause_between_polls();
}

static void init_locks(void) {
    init_mutex(&shared->normal, PTHREAD_MUTEX_NORMAL, PTHREAD_MUTEX_STALLED);
    init_mutex(&shared->checking, PTHREAD_MUTEX_ERRORCHECK, PTHREAD_MUTEX_STALLED);
    init_mutex(&shared->recursive, PTHREAD_MUTEX_RECURSIVE, PTHREAD_MUTEX_STALLED);
    init_mutex(&shared->robust, PTHREAD_MUTEX_NORMAL, PTHREAD_MUTEX_ROBUST);
    init_condition(&shared->condition, CLOCK_REALTIME);
    init_condition(&shared->monotonic_condition, CLOCK_MONOTONIC);
    pthread_rwlockattr_t rwlock;
    OK(pthread_rwlockattr_init(&rwlock));
    OK(pthread_rwlockattr_setpshared(&rwlock, PTHREAD_PROCESS_SHARED));
    OK(pthread_rwlock_init(&shared->rwlock, &rwlock));
    pthread_barrierattr_t barrier;
    OK(pthread_barrierattr_init(&barrier));
    OK(pthread_barrierattr_setpshared(&barrier, PTHREAD_PROCESS_SHARED));
    OK(pthread_barrier_init(&shared->barrier, &barrier, 2));
    OK(pthread_spin_init(&shared->spinlock, PTHREAD_PROCESS_SHARED));
    OK(sem_init(&shared->semaphore, 1, 1));
}

static int (*lock)(void *), (*unlock)(void *);
static void *present_lock;

static void *count_under_lock(void *unused) {
    for (int round = 0; round < ROUNDS; round++) {
        RETURNS(lock(present_lock), 0);
        int before = shared->counter;
        // A second owner gets the time to lose an update.
        usleep(200);
        shared->counter = before + 1;
        RETURNS(unlock(present_lock), 0);
    }
    return unused;
}

static void check_exclusion(void *object, void *lock_function, void *unlock_function) {
    present_lock = object, lock = lock_function, unlock = unlock_function;
    if (side == 0) shared->counter = 0;
    meet();
    in_threads(THREADS, count_under_lock);
    meet();
    CHECK(shared->counter == 2 * THREADS * ROUNDS);
    meet();
}

static void each_lock_has_one_owner(void) {
    pthread_mutex_t *mutexes[] = {&shared->normal, &shared->checking, &shared->recursive, &shared->robust};
    for (size_t i = 0; i < COUNT(mutexes); i++) check_exclusion(mutexes[i], pthread_mutex_lock, pthread_mutex_unlock);
    check_exclusion(&shared->rwlock, pthread_rwlock_wrlock, pthread_rwlock_unlock);
    check_exclusion(&shared->semaphore, sem_wait, sem_post);

    sem_t *named = sem_open("/t-locks", O_CREAT, 0600, 1);
    CHECK(named != SEM_FAILED);
    check_exclusion(named, sem_wait, sem_post);
    OK(sem_close(named));
    if (side == 0) OK(sem_unlink("/t-locks"));
}

// The threads of both sides may have the same id.
static void check_mutex_of_other_side(pthread_mutex_t *mutex) {
    if (side == 0) RETURNS(pthread_mutex_lock(mutex), 0);
    meet();
    if (side == 1) {
        RETURNS(pthread_mutex_trylock(mutex), EBUSY);
        TIMES_OUT(CLOCK_REALTIME, pthread_mutex_timedlock(mutex, &deadline));
        TIMES_OUT(CLOCK_MONOTONIC, pthread_mutex_clocklock(mutex, CLOCK_MONOTONIC, &deadline));
        if (mutex != &shared->normal) RETURNS(pthread_mutex_unlock(mutex), EPERM);
    }
    meet();
    if (side == 1) {
        struct timespec deadline = after_ms(CLOCK_REALTIME, LONG_MS);
        RETURNS(pthread_mutex_timedlock(mutex, &deadline), 0);
    }
    RETURNS(pthread_mutex_unlock(mutex), 0);
    meet();
}

static void mutexes_know_their_owner(void) {
    check_mutex_of_other_side(&shared->normal);
    check_mutex_of_other_side(&shared->checking);
    check_mutex_of_other_side(&shared->recursive);
    check_mutex_of_other_side(&shared->robust);
    if (side == 0) {
        RETURNS(pthread_mutex_lock(&shared->checking), 0);
        RETURNS(pthread_mutex_lock(&shared->checking), EDEADLK);
        RETURNS(pthread_mutex_unlock(&shared->checking), 0);
        RETURNS(pthread_mutex_lock(&shared->recursive), 0);
        RETURNS(pthread_mutex_trylock(&shared->recursive), 0);
        RETURNS(pthread_mutex_unlock(&shared->recursive), 0);
        RETURNS(pthread_spin_lock(&shared->spinlock), 0);
    }
    meet();
    if (side == 1) {
        RETURNS(pthread_mutex_trylock(&shared->recursive), EBUSY);
        RETURNS(pthread_spin_trylock(&shared->spinlock), EBUSY);
    }
    meet();
    if (side == 0) {
        RETURNS(pthread_mutex_unlock(&shared->recursive), 0);
        RETURNS(pthread_spin_unlock(&shared->spinlock), 0);
    }
}

static void readers_share_and_writers_exclude(void) {
    pthread_rwlock_t *rwlock = &shared->rwlock;
    RETURNS(pthread_rwlock_rdlock(rwlock), 0);
    meet();
    if (side == 1) {
        RETURNS(pthread_rwlock_unlock(rwlock), 0);
        RETURNS(pthread_rwlock_trywrlock(rwlock), EBUSY);
        TIMES_OUT(CLOCK_REALTIME, pthread_rwlock_timedwrlock(rwlock, &deadline));
        TIMES_OUT(CLOCK_MONOTONIC, pthread_rwlock_clockwrlock(rwlock, CLOCK_MONOTONIC, &deadline));
    }
    meet();
    if (side == 0) {
        RETURNS(pthread_rwlock_unlock(rwlock), 0);
        RETURNS(pthread_rwlock_wrlock(rwlock), 0);
        RETURNS(pthread_rwlock_wrlock(rwlock), EDEADLK);
    }
    meet();
    if (side == 1) {
        RETURNS(pthread_rwlock_tryrdlock(rwlock), EBUSY);
        TIMES_OUT(CLOCK_REALTIME, pthread_rwlock_timedrdlock(rwlock, &deadline));
        TIMES_OUT(CLOCK_MONOTONIC, pthread_rwlock_clockrdlock(rwlock, CLOCK_MONOTONIC, &deadline));
    }
    meet();
    if (side == 1) RETURNS(pthread_rwlock_rdlock(rwlock), 0);
    RETURNS(pthread_rwlock_unlock(rwlock), 0);
}

static void conditions_pass_turns(void) {
    pthread_mutex_t *mutex = &shared->checking;
    RETURNS(pthread_mutex_lock(mutex), 0);
    for (int round = 0; round < ROUNDS; round++) {
        while (shared->turn != side) RETURNS(pthread_cond_wait(&shared->condition, mutex), 0);
        shared->turn = !side;
        RETURNS(pthread_cond_signal(&shared->condition), 0);
    }
    RETURNS(pthread_mutex_unlock(mutex), 0);
    meet();
    RETURNS(pthread_mutex_lock(mutex), 0);
    TIMES_OUT(CLOCK_REALTIME, pthread_cond_timedwait(&shared->condition, mutex, &deadline));
    TIMES_OUT(CLOCK_MONOTONIC, pthread_cond_timedwait(&shared->monotonic_condition, mutex, &deadline));
    TIMES_OUT(CLOCK_MONOTONIC, pthread_cond_clockwait(&shared->condition, mutex, CLOCK_MONOTONIC, &deadline));
    RETURNS(pthread_mutex_unlock(mutex), 0);
}

static void *await_release(void *unused) {
    RETURNS(pthread_mutex_lock(&shared->normal), 0);
    shared->waiters++;
    while (!shared->is_released) RETURNS(pthread_cond_wait(&shared->condition, &shared->normal), 0);
    RETURNS(pthread_mutex_unlock(&shared->normal), 0);
    return unused;
}

static void a_broadcast_wakes_all_waiters(void) {
    if (side == 1) return in_threads(THREADS, await_release);
    while (shared->waiters < THREADS) pause_between_polls();
    RETURNS(pthread_mutex_lock(&shared->normal), 0);
    shared->is_released = 1;
    RETURNS(pthread_cond_broadcast(&shared->condition), 0);
    RETURNS(pthread_mutex_unlock(&shared->normal), 0);
}

static void semaphores_count(void) {
    sem_t *semaphore = &shared->semaphore;
    if (side == 0) OK(sem_trywait(semaphore));
    meet();
    FAILS(sem_trywait(semaphore), EAGAIN);
    TIMES_OUT(CLOCK_REALTIME, error_of(sem_timedwait(semaphore, &deadline)));
    TIMES_OUT(CLOCK_MONOTONIC, error_of(sem_clockwait(semaphore, CLOCK_MONOTONIC, &deadline)));
    meet();
    struct timespec deadline = after_ms(CLOCK_REALTIME, LONG_MS);
    if (side == 0) OK(sem_post(semaphore));
    OK(side == 0 ? sem_post(semaphore) : sem_timedwait(semaphore, &deadline));
    meet();
    int value;
    CHECK(sem_getvalue(semaphore, &value) == 0 && value == 1);
}

static void barriers_keep_rounds_together(void) {
    for (int round = 1; round <= ROUNDS; round++) {
        shared->rounds[side] = round;
        int result = pthread_barrier_wait(&shared->barrier);
        CHECK(result == 0 || result == PTHREAD_BARRIER_SERIAL_THREAD);
        shared->serial_threads += result != 0;
        CHECK(shared->rounds[!side] >= round);
    }
    meet();
    CHECK(shared->serial_threads == ROUNDS);
}

static int futex(int operation, int value, const struct timespec *time) {
    return error_of(syscall(SYS_futex, &shared->futex, operation, value, time, NULL, FUTEX_BITSET_MATCH_ANY));
}

static void futex_calls_pass_turns(void) {
    RETURNS(futex(FUTEX_WAIT, 1, NULL), EAGAIN);
    TIMES_OUT(CLOCK_MONOTONIC, futex(FUTEX_WAIT, 0, &(struct timespec){0, SHORT_MS * 1000000}));
    TIMES_OUT(CLOCK_MONOTONIC, futex(FUTEX_WAIT_BITSET, 0, &deadline));
    TIMES_OUT(CLOCK_REALTIME, futex(FUTEX_WAIT_BITSET | FUTEX_CLOCK_REALTIME, 0, &deadline));
    meet();
    for (int turn = side; turn < 2 * ROUNDS; turn += 2) {
        for (int seen; (seen = shared->futex) != turn;) {
            int error = futex(FUTEX_WAIT, seen, NULL);
            CHECK(error == 0 || error == EAGAIN);
        }
        shared->futex++;
        RETURNS(futex(FUTEX_WAKE, 1, NULL), 0);
    }
}

static atomic_int is_waiting;

static void *wait_for_semaphore(void *semaphore) {
    is_waiting = 1;
    sem_wait(semaphore);
    return NULL;
}

// The mutex checks that a cancelled waiter owns it again.
static void unlock_after_cancel(void *mutex) { RETURNS(pthread_mutex_unlock(mutex), 0); }

static void *wait_for_condition(void *mutex) {
    RETURNS(pthread_mutex_lock(mutex), 0);
    pthread_cleanup_push(unlock_after_cancel, mutex);
    is_waiting = 1;
    for (;;) pthread_cond_wait(&shared->condition, mutex);
    pthread_cleanup_pop(0);
    return NULL;
}

static void check_cancel(void *(*wait)(void *), void *object) {
    is_waiting = 0;
    pthread_t thread = start_thread(wait, object);
    do pause_between_polls();
    while (!is_waiting);
    RETURNS(pthread_cancel(thread), 0);
    CHECK(join(thread) == PTHREAD_CANCELED);
}

static void waiters_can_be_cancelled(void) {
    if (side == 0) OK(sem_wait(&shared->semaphore));
    meet();
    check_cancel(wait_for_semaphore, &shared->semaphore);
    check_cancel(wait_for_condition, &shared->checking);
    meet();
    if (side == 0) OK(sem_post(&shared->semaphore));
}

// A child of side 1 takes the robust mutex. Side 0 sees it alive, and then side 1 kills it.
static void kill_a_holder(void) {
    if (side == 1) {
        pid_t child = checked_fork();
        if (child == 0) {
            RETURNS(pthread_mutex_lock(&shared->robust), 0);
            shared->victim = getpid();
            for (;;) pause();
        }
        while (shared->victim != child) pause_between_polls();
    }
    meet();
    if (side == 0) TIMES_OUT(CLOCK_REALTIME, pthread_mutex_timedlock(&shared->robust, &deadline));
    meet();
    if (side == 1) {
        OK(kill(shared->victim, SIGKILL));
        CHECK(WIFSIGNALED(status_of(shared->victim)));
    }
}

static void recover(int result_of_lock) {
    RETURNS(result_of_lock, EOWNERDEAD);
    RETURNS(pthread_mutex_consistent(&shared->robust), 0);
    RETURNS(pthread_mutex_unlock(&shared->robust), 0);
}

static void a_killed_holder_is_reported(void) {
    kill_a_holder();
    if (side == 0) recover(pthread_mutex_lock(&shared->robust));
}

static void trylock_reports_a_killed_holder(void) {
    kill_a_holder();
    if (side == 1) return;
    int result;
    while ((result = pthread_mutex_trylock(&shared->robust)) == EBUSY) pause_between_polls();
    recover(result);
}

static void *end_with_the_lock(void *unused) {
    RETURNS(pthread_mutex_lock(&shared->robust), 0);
    return unused;
}

static void an_ended_thread_is_reported(void) {
    if (side == 1) in_threads(1, end_with_the_lock);
    meet();
    if (side == 0) recover(pthread_mutex_lock(&shared->robust));
}

static void a_mutex_without_recovery_is_unusable(void) {
    if (side == 1) in_threads(1, end_with_the_lock);
    meet();
    if (side == 0) {
        RETURNS(pthread_mutex_lock(&shared->robust), EOWNERDEAD);
        RETURNS(pthread_mutex_unlock(&shared->robust), 0);
    }
    meet();
    RETURNS(pthread_mutex_lock(&shared->robust), ENOTRECOVERABLE);
    meet();
    if (side == 1) RETURNS(pthread_mutex_trylock(&shared->robust), ENOTRECOVERABLE);
}

// The test stops side 0 while side 1 waits for longer than a session. Side 0 also has a heap and an unlinked object.
static void a_stopped_holder_loses_nothing(void) {
    enum { STOP_MS = 12000 };
    if (side == 0) {
        int object = create_unlinked(MIB);
        void *block = malloc(MIB), *memory = map(object, MIB);
        OK(close(object));
        fill(block, MIB, 1);
        fill(memory, MIB, 2);
        RETURNS(pthread_mutex_lock(&shared->robust), 0);
        await_test();
        CHECK(is_filled(block, MIB, 1) && is_filled(memory, MIB, 2));
        fill(malloc(MIB), MIB, 3);
    } else {
        await_test();
        struct timespec deadline = after_ms(CLOCK_REALTIME, STOP_MS);
        RETURNS(pthread_mutex_timedlock(&shared->robust, &deadline), ETIMEDOUT);
        // This object would get memory that the other side has lost.
        fill(map(create_unlinked(MIB), MIB), MIB, 4);
        dprintf(1, "waited\n");
        RETURNS(pthread_mutex_lock(&shared->robust), 0);
    }
    RETURNS(pthread_mutex_unlock(&shared->robust), 0);
}

int main(int count, char **arguments) {
    const struct test_case cases[] = {
        CASE(each_lock_has_one_owner),
        CASE(mutexes_know_their_owner),
        CASE(readers_share_and_writers_exclude),
        CASE(conditions_pass_turns),
        CASE(a_broadcast_wakes_all_waiters),
        CASE(semaphores_count),
        CASE(barriers_keep_rounds_together),
        CASE(futex_calls_pass_turns),
        CASE(waiters_can_be_cancelled),
        CASE(a_killed_holder_is_reported),
        CASE(trylock_reports_a_killed_holder),
        CASE(an_ended_thread_is_reported),
        CASE(a_mutex_without_recovery_is_unusable),
        ON_REQUEST(a_stopped_holder_loses_nothing),
    };
    CHECK(count == 3);
    side = atoi(arguments[2]);
    shared = side == 0 ? map(create("/t-locks", sizeof *shared), sizeof *shared) : map_when_sized("/t-locks");
    if (side == 0) init_locks();
    meet();
    if (side == 0) OK(shm_unlink("/t-locks"));
    after_each_case = meet;
    return run_cases(cases, COUNT(cases), arguments[1]);
}
