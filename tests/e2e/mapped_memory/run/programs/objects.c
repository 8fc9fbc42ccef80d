// objects CASE: the habits of programs with shm_open and sem_open, on one machine.
#include "common.h"
#include <sys/time.h>

static void names_behave_like_files(void) {
    FAILS(shm_open("/t-name", O_RDWR, 0), ENOENT);
    void *old = map(create("/t-name", PAGE), PAGE);
    fill(old, PAGE, 1);
    FAILS(shm_open("/t-name", O_RDWR | O_CREAT | O_EXCL, 0600), EEXIST);
    CHECK(is_filled(map(shm_open("/t-name", O_RDWR | O_CREAT, 0600), PAGE), PAGE, 1));
    OK(shm_unlink("/t-name"));
    FAILS(shm_unlink("/t-name"), ENOENT);

    void *new = map(create("/t-name", PAGE), PAGE);
    CHECK(is_zero(new, PAGE));
    fill(new, PAGE, 2);
    CHECK(is_filled(old, PAGE, 1));
    OK(shm_unlink("/t-name"));
}

static void check_two_mappings(int object) {
    void *first = map(object, 2 * PAGE), *second = map(object, 2 * PAGE);
    OK(close(object));
    CHECK(is_zero(first, 2 * PAGE));
    fill(first, 2 * PAGE, 3);
    OK(munmap(first, 2 * PAGE));
    CHECK(is_filled(second, 2 * PAGE, 3));
    OK(munmap(second, 2 * PAGE));
}

static void unlink_before_the_size(void) {
    int object = create_unlinked(0);
    OK(ftruncate(object, 2 * PAGE));
    check_two_mappings(object);
}

static void unlink_before_the_mapping(void) { check_two_mappings(create_unlinked(2 * PAGE)); }

static void fork_keeps_unlinked_mappings(void) {
    int object = create_unlinked(PAGE);
    void *memory = map(object, PAGE);
    OK(close(object));
    fill(memory, PAGE, 4);
    pid_t child = checked_fork();
    if (child == 0) {
        CHECK(is_filled(memory, PAGE, 4));
        fill(memory, PAGE, 5);
        _exit(0);
    }
    OK(status_of(child));
    CHECK(is_filled(memory, PAGE, 5));
}

static void child_outlives_its_parent(void) {
    int result[2], parent_end[2];
    char byte;
    OK(pipe(result));
    pid_t parent = checked_fork();
    if (parent == 0) {
        int object = create_unlinked(PAGE);
        void *memory = map(object, PAGE);
        OK(close(object));
        fill(memory, PAGE, 6);
        OK(pipe(parent_end));
        if (checked_fork() != 0) _exit(0);
        OK(close(parent_end[1]));
        OK(read(parent_end[0], &byte, 1));
        // This object would get the memory if the end of the parent had freed it.
        fill(map(create_unlinked(PAGE), PAGE), PAGE, 7);
        CHECK(is_filled(memory, PAGE, 6));
        CHECK(write(result[1], "!", 1) == 1);
        _exit(0);
    }
    OK(close(result[1]));
    OK(status_of(parent));
    CHECK(read(result[0], &byte, 1) == 1);
}

static void offsets_select_a_part(void) {
    int object = create_unlinked(4 * PAGE);
    char *whole = map(object, 4 * PAGE), *part = mmap(NULL, PAGE, READ_WRITE, MAP_SHARED, object, 2 * PAGE);
    CHECK(part != MAP_FAILED);
    fill(part, PAGE, 8);
    CHECK(is_zero(whole, 2 * PAGE) && is_filled(whole + 2 * PAGE, PAGE, 8) && is_zero(whole + 3 * PAGE, PAGE));
    FAILS(mmap(NULL, PAGE, READ_WRITE, MAP_SHARED, object, 100), EINVAL);
}

static void addresses_are_honoured(void) {
    int object = create_unlinked(PAGE);
    char *hint = (char *)0x600040000000;
    CHECK(mmap(hint, PAGE, READ_WRITE, MAP_SHARED, object, 0) == hint);
    fill(hint, PAGE, 9);
    char *elsewhere = mmap(hint, PAGE, READ_WRITE, MAP_SHARED, object, 0);
    CHECK(elsewhere != MAP_FAILED && elsewhere != hint && is_filled(elsewhere, PAGE, 9));
    FAILS(mmap(hint, PAGE, READ_WRITE, MAP_SHARED | MAP_FIXED_NOREPLACE, object, 0), EEXIST);

    // A ring buffer maps one object twice into a reservation.
    char *ring = mmap(NULL, 2 * PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    for (char *half = ring; half < ring + 2 * PAGE; half += PAGE)
        CHECK(mmap(half, PAGE, READ_WRITE, MAP_SHARED | MAP_FIXED, object, 0) == half);
    CHECK(is_filled(ring, PAGE, 9) && is_filled(ring + PAGE, PAGE, 9));
}

static void check_size(int object, size_t size) {
    struct stat status;
    struct statx extended;
    CHECK(fstat(object, &status) == 0 && (size_t)status.st_size == size && S_ISREG(status.st_mode));
    CHECK(fstatat(object, "", &status, AT_EMPTY_PATH) == 0 && (size_t)status.st_size == size);
    CHECK(statx(object, "", AT_EMPTY_PATH, STATX_SIZE, &extended) == 0 && extended.stx_size == size);
}

static void all_descriptors_see_the_size(void) {
    int first = create("/t-size", 0), second = shm_open("/t-size", O_RDONLY, 0);
    check_size(second, 0);
    OK(ftruncate(first, 5001));
    OK(ftruncate(first, 5001));
    check_size(first, 5001);
    check_size(second, 5001);
    OK(shm_unlink("/t-size"));
}

static void fallocate_and_rights_work(void) {
    int object = create_unlinked(0);
    RETURNS(posix_fallocate(object, 0, 2 * PAGE), 0);
    RETURNS(posix_fallocate(object, 0, PAGE), 0);
    check_size(object, 2 * PAGE);
    OK(fchmod(object, 0644));
    OK(fchown(object, getuid(), getgid()));
    check_two_mappings(object);
}

enum { INHERITED = 77 };

static void use_inherited_descriptor(void) {
    check_size(INHERITED, PAGE);
    void *memory = map(INHERITED, PAGE);
    CHECK(is_filled(memory, PAGE, 10));
    fill(memory, PAGE, 11);
}

static void descriptors_survive_dup_and_exec(void) {
    int object = create_unlinked(PAGE), copy = dup(object);
    OK(close(object));
    void *memory = map(copy, PAGE);
    fill(memory, PAGE, 10);
    pid_t child = checked_fork();
    if (child == 0) {
        CHECK(dup2(copy, INHERITED) == INHERITED);
        OK(execl("/proc/self/exe", "objects", "use_inherited_descriptor", NULL));
    }
    OK(status_of(child));
    CHECK(is_filled(memory, PAGE, 11));
}

static void closefrom_harms_no_mapping_and_no_file(void) {
    void *memory = map(create_unlinked(MIB), MIB);
    closefrom(3);
    // These files get the numbers of all closed descriptors.
    int files[32];
    for (size_t i = 0; i < COUNT(files); i++) files[i] = memfd_create("own", 0);
    fill(memory, MIB, 12);
    check_two_mappings(create_unlinked(2 * PAGE));
    CHECK(is_filled(memory, MIB, 12));
    OK(munmap(memory, MIB));
    for (size_t i = 0; i < COUNT(files); i++) {
        check_size(files[i], 0);
        OK(close(files[i]));
    }
}

static void wait_finds_only_own_children(void) {
    fill(map(create_unlinked(PAGE), PAGE), PAGE, 13);
    pid_t child = checked_fork();
    if (child == 0) _exit(0);
    CHECK(wait(NULL) == child);
    FAILS(wait(NULL), ECHILD);
}

static void a_semaphore_has_one_address(void) {
    CHECK(sem_open("/t-semaphore", 0) == SEM_FAILED && errno == ENOENT);
    sem_t *semaphore = sem_open("/t-semaphore", O_CREAT | O_EXCL, 0600, 2);
    CHECK(semaphore != SEM_FAILED && sem_open("/t-semaphore", O_CREAT, 0600, 9) == semaphore);
    CHECK(sem_open("/t-semaphore", O_CREAT | O_EXCL, 0600, 0) == SEM_FAILED && errno == EEXIST);
    OK(sem_close(semaphore));
    OK(sem_unlink("/t-semaphore"));
    FAILS(sem_unlink("/t-semaphore"), ENOENT);
    int value;
    CHECK(sem_getvalue(semaphore, &value) == 0 && value == 2);
    OK(sem_close(semaphore));
}

static void leave_objects(void) {
    CHECK(sem_open("/t-kept", O_CREAT | O_EXCL, 0600, 3) != SEM_FAILED);
    fill(map(create("/t-kept", 8 * MIB), 8 * MIB), 8 * MIB, 14);
    _exit(0);
}

static void take_objects(void) {
    int value;
    sem_t *semaphore = sem_open("/t-kept", 0);
    CHECK(semaphore != SEM_FAILED && sem_getvalue(semaphore, &value) == 0 && value == 3);
    CHECK(is_filled(map_when_sized("/t-kept"), 8 * MIB, 14));
    OK(sem_unlink("/t-kept"));
    OK(shm_unlink("/t-kept"));
}

// Waits with three objects. The process id keeps their names apart from those of other tests in /dev/shm.
static void use_three_names(void) {
    const char *prefixes[] = {"sim1", "grid", "other"};
    char names[COUNT(prefixes)][32];
    for (size_t i = 0; i < COUNT(names); i++) {
        sprintf(names[i], "/%s.%d", prefixes[i], getpid());
        fill(map(create(names[i], 8 * MIB), 8 * MIB), MIB, 15);
    }
    await_test();
    for (size_t i = 0; i < COUNT(names); i++) OK(shm_unlink(names[i]));
}

static struct {
    pthread_mutex_t mutex;
    int waiters, is_released;
} *gate;

static void *await_release(void *condition) {
    OK(pthread_mutex_lock(&gate->mutex));
    gate->waiters++;
    while (!gate->is_released) OK(pthread_cond_wait(condition, &gate->mutex));
    OK(pthread_mutex_unlock(&gate->mutex));
    return NULL;
}

// Returns a condition variable in an object of its own.
static pthread_cond_t *close_the_gate(void) {
    gate = map(create_unlinked(PAGE), PAGE);
    init_mutex(&gate->mutex, PTHREAD_MUTEX_NORMAL, PTHREAD_MUTEX_STALLED);
    pthread_cond_t *condition = map(create_unlinked(PAGE), PAGE);
    init_condition(condition, CLOCK_REALTIME);
    return condition;
}

static void lock_after_waiters(int count) {
    while (OK(pthread_mutex_lock(&gate->mutex)), gate->waiters < count) {
        OK(pthread_mutex_unlock(&gate->mutex));
        pause_between_polls();
    }
}

static void open_the_gate(pthread_cond_t *condition) {
    gate->is_released = 1;
    OK(pthread_cond_broadcast(condition) || pthread_mutex_unlock(&gate->mutex) || pthread_cond_destroy(condition));
}

static void a_condition_can_be_unmapped_after_a_broadcast(void) {
    pthread_cond_t *condition = close_the_gate();
    pthread_t threads[8];
    for (size_t i = 0; i < COUNT(threads); i++) threads[i] = start_thread(await_release, condition);
    lock_after_waiters(COUNT(threads));
    open_the_gate(condition);
    OK(munmap(condition, PAGE));
    for (size_t i = 0; i < COUNT(threads); i++) join(threads[i]);
}

// glibc would wait in pthread_cond_destroy.
static void a_stopped_waiter_spares_a_reused_condition(void) {
    pthread_cond_t *condition = close_the_gate();
    pid_t child = checked_fork();
    if (child == 0) _exit(await_release(condition) != NULL);
    lock_after_waiters(1);
    CHECK(kill(child, SIGSTOP) == 0 && waitpid(child, NULL, WUNTRACED) == child);
    open_the_gate(condition);
    memset(condition, 'x', sizeof *condition);
    OK(kill(child, SIGCONT) || status_of(child));
    CHECK(strspn((char *)condition, "x") == sizeof *condition);
}

static void unlock(void *mutex) { OK(pthread_mutex_unlock(mutex)); }

static void *lock_until_the_end(void *mutex) {
    pthread_key_t key;
    OK(pthread_mutex_lock(mutex) || pthread_key_create(&key, unlock) || pthread_setspecific(key, mutex));
    return NULL;
}

static void a_destructor_can_unlock_a_robust_mutex(void) {
    pthread_mutex_t *mutex = map(create_unlinked(PAGE), PAGE);
    init_mutex(mutex, PTHREAD_MUTEX_NORMAL, PTHREAD_MUTEX_ROBUST);
    join(start_thread(lock_until_the_end, mutex));
    OK(pthread_mutex_lock(mutex) || pthread_mutex_unlock(mutex));
}

static void ignore(int signal) { (void)signal; }

// The alarm repeats, because it may come before the wait.
static void a_signal_interrupts_a_semaphore(void) {
    sem_t *semaphore = map(create_unlinked(PAGE), PAGE);
    OK(sem_init(semaphore, 1, 0) || sigaction(SIGALRM, &(struct sigaction){.sa_handler = ignore}, NULL));
    OK(setitimer(ITIMER_REAL, &(struct itimerval){{0, 5000}, {0, 5000}}, NULL));
    FAILS(sem_wait(semaphore), EINTR);
    OK(setitimer(ITIMER_REAL, &(struct itimerval){0}, NULL));
    sigset_t mask;
    OK(sigprocmask(SIG_BLOCK, NULL, &mask) || sigismember(&mask, SIGALRM));
}

int main(int count, char **arguments) {
    const struct test_case cases[] = {
        CASE(names_behave_like_files),
        CASE(unlink_before_the_size),
        CASE(unlink_before_the_mapping),
        CASE(fork_keeps_unlinked_mappings),
        CASE(child_outlives_its_parent),
        CASE(offsets_select_a_part),
        CASE(addresses_are_honoured),
        CASE(all_descriptors_see_the_size),
        CASE(fallocate_and_rights_work),
        CASE(descriptors_survive_dup_and_exec),
        CASE(closefrom_harms_no_mapping_and_no_file),
        CASE(wait_finds_only_own_children),
        CASE(a_semaphore_has_one_address),
        CASE(a_condition_can_be_unmapped_after_a_broadcast),
        CASE(a_destructor_can_unlock_a_robust_mutex),
        CASE(a_signal_interrupts_a_semaphore),
        ON_REQUEST(a_stopped_waiter_spares_a_reused_condition),
        ON_REQUEST(use_inherited_descriptor),
        ON_REQUEST(leave_objects),
        ON_REQUEST(take_objects),
        ON_REQUEST(use_three_names),
    };
    CHECK(count == 2);
    return run_cases(cases, COUNT(cases), arguments[1]);
}
