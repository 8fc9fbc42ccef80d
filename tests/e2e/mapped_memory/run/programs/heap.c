// heap CASE: large blocks of private memory. The heap has 16 MiB, unless a case says otherwise.
#include "common.h"
#include <malloc.h>
#include <pwd.h>
#include <sched.h>
#include <spawn.h>
#include <stdatomic.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>

#define HEAP (16 * MIB)
#define SMALLEST (256 * KIB)

static char *filled_block(size_t len, uint64_t seed) {
    char *block = malloc(len);
    CHECK(block != NULL);
    CHECK_IN_CLUSTER(block);
    fill(block, len, seed);
    return block;
}

static char *anonymous(void *address, size_t len, int flags) {
    char *start = mmap(address, len, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | flags, -1, 0);
    CHECK(start != MAP_FAILED && is_zero(start, len));
    return start;
}

static char *filled_area(size_t len, uint64_t seed) {
    char *start = anonymous(NULL, len, 0);
    CHECK_IN_CLUSTER(start);
    fill(start, len, seed);
    return start;
}

static void only_large_blocks_lie_in_the_cluster(void) {
    void *aligned;
    RETURNS(posix_memalign(&aligned, MIB, SMALLEST), 0);
    void *blocks[] = {aligned, aligned_alloc(MIB, MIB), memalign(MIB, SMALLEST), malloc(SMALLEST), calloc(SMALLEST, 1),
                      realloc(NULL, SMALLEST), reallocarray(NULL, SMALLEST, 1), valloc(SMALLEST)};
    for (size_t i = 0; i < COUNT(blocks); i++) {
        CHECK_IN_CLUSTER(blocks[i]);
        CHECK((uintptr_t)blocks[i] % (i < 3 ? MIB : 16) == 0 && malloc_usable_size(blocks[i]) >= SMALLEST);
        fill(blocks[i], SMALLEST, i);
    }
    for (size_t i = 0; i < COUNT(blocks); i++) {
        CHECK(is_filled(blocks[i], SMALLEST, i));
        free(blocks[i]);
    }
    CHECK(!is_in_cluster(malloc(SMALLEST / 2)));
    CHECK(!is_in_cluster(anonymous(NULL, SMALLEST - PAGE, 0)));
    CHECK(!is_in_cluster(anonymous(NULL, MIB, MAP_STACK)));
}

// Two of these blocks exceed the heap, so the second one reuses memory.
static void reused_memory_has_zeros(void) {
    size_t len = HEAP / 2 + MIB;
    free(filled_block(len, 1));
    char *block = calloc(len, 1);
    CHECK(block != NULL && is_zero(block, len));
    fill(block, len, 2);
    free(block);
    OK(munmap(filled_area(len, 3), len));
    OK(munmap(anonymous(NULL, len, 0), len));
}

// The second quarter of an area is replaced, and the rest stays.
static void check_second_quarter_is_zero(char *area, uint64_t seed) {
    CHECK(is_filled(area, MIB / 4, seed) && is_zero(area + MIB / 4, MIB / 4));
    CHECK(*(uint64_t *)(area + MIB / 2) == (seed << 32) + MIB / 2 / 8);
    fill(area, MIB, seed + 1);
    CHECK(is_filled(area, MIB, seed + 1));
    OK(munmap(area, MIB));
}

static void dontneed_gives_zeros(void) {
    char *area = filled_area(MIB, 4);
    OK(madvise(area + MIB / 4, MIB / 4, MADV_DONTNEED));
    check_second_quarter_is_zero(area, 4);
}

static void lazy_free_gives_zeros(void) {
    char *area = filled_area(MIB, 6);
    // Linux itself keeps the bytes until it needs the memory.
    OK(madvise(area + MIB / 4, MIB / 4, getenv("WITHOUT_MCOMP") ? MADV_DONTNEED : MADV_FREE));
    check_second_quarter_is_zero(area, 6);
}

static void a_fixed_mapping_gives_zeros(void) {
    char *area = filled_area(MIB, 8);
    CHECK(anonymous(area + MIB / 4, MIB / 4, MAP_FIXED) == area + MIB / 4);
    check_second_quarter_is_zero(area, 8);
}

static void parts_can_be_unmapped(void) {
    char *area = filled_area(3 * MIB, 10);
    fill(area + 2 * MIB, MIB, 11);
    OK(munmap(area + MIB, MIB));
    char *other = filled_area(MIB, 12);
    CHECK(is_filled(area, MIB, 10));
    OK(munmap(area, MIB));
    CHECK(is_filled(area + 2 * MIB, MIB, 11) && is_filled(other, MIB, 12));
    OK(munmap(area + 2 * MIB, MIB));
    OK(munmap(other, MIB));
}

static void protection_works_and_ends_with_its_area(void) {
    char *area = filled_area(MIB, 13);
    int zeros = open("/dev/zero", O_RDONLY);
    OK(mprotect(area + PAGE, PAGE, PROT_READ));
    FAILS(read(zeros, area + PAGE, 8), EFAULT);
    CHECK(is_filled(area, MIB, 13));
    OK(mprotect(area + PAGE, PAGE, READ_WRITE));
    fill(area, MIB, 14);
    OK(mprotect(area, PAGE, PROT_NONE));
    OK(munmap(area, MIB));
    OK(munmap(filled_area(MIB, 15), MIB));
}

static void mremap_keeps_the_bytes(void) {
    char *area = filled_area(MIB, 16), *neighbour = filled_area(MIB, 17);
    area = mremap(area, MIB, 3 * MIB, MREMAP_MAYMOVE);
    CHECK(area != MAP_FAILED && is_filled(area, MIB, 16) && is_zero(area + MIB, 2 * MIB));
    CHECK_IN_CLUSTER(area);
    CHECK(mremap(area, 3 * MIB, MIB / 2, 0) == area);
    area = mremap(area, MIB / 2, MIB, MREMAP_MAYMOVE);
    CHECK(area != MAP_FAILED && is_filled(area, MIB / 2, 16) && is_zero(area + MIB / 2, MIB / 2));
    CHECK(is_filled(neighbour, MIB, 17));
    OK(munmap(area, MIB));
    OK(munmap(neighbour, MIB));
}

static void realloc_keeps_the_bytes(void) {
    size_t lens[] = {KIB, MIB, 3 * MIB, SMALLEST, KIB}, kept = 0;
    char *block = NULL;
    for (size_t i = 0; i < COUNT(lens); kept = lens[i++]) {
        block = realloc(block, lens[i]);
        CHECK(block != NULL && is_filled(block, kept < lens[i] ? kept : lens[i], i));
        if (lens[i] >= SMALLEST) CHECK_IN_CLUSTER(block);
        fill(block, lens[i], i + 1);
    }
    free(block);
}

static pid_t spawn_case(char *name) {
    pid_t child;
    RETURNS(posix_spawn(&child, "/proc/self/exe", NULL, NULL, (char *[]){"heap", name, NULL}, environ), 0);
    return child;
}

// The kernel lets other processes of this user call process_vm_writev only on a dumpable process.
static void other_processes_have_no_access(void) {
    free(filled_block(MIB, 41));
    CHECK(getenv("WITHOUT_MCOMP") || prctl(PR_GET_DUMPABLE) == 0);
}

static void use_a_block(void) { CHECK(is_filled(filled_block(MIB, 18), MIB, 18)); }

static void other_programs_can_be_started(void) {
    char *block = filled_block(MIB, 19);
    CHECK(WEXITSTATUS(system("exit 3")) == 3);
    OK(status_of(spawn_case("use_a_block")));
    pid_t child = vfork();
    if (child == 0) _exit(execl("/proc/self/exe", "heap", "use_a_block", NULL));
    OK(status_of(child));
    child = checked_fork();
    if (child == 0) _exit(execl("/proc/self/exe", "heap", "use_a_block", NULL));
    OK(status_of(child));
    CHECK(is_filled(block, MIB, 19));
    free(block);
}

// The exit flushes this line, after all handlers of atexit.
static void print_from_a_large_buffer(void) {
    OK(setvbuf(stdout, filled_block(MIB, 20), _IOFBF, MIB));
    puts("flushed at the exit");
}

static void half_is_too_much(void) { CHECK(malloc(HEAP / 2) == NULL && errno == ENOMEM); }

static void take_half(void) { filled_block(HEAP / 2, 21); }

static void processes_share_the_size(void) {
    char *block = filled_block(HEAP / 2 + MIB, 22);
    OK(status_of(spawn_case("half_is_too_much")));
    free(block);
    OK(status_of(spawn_case("take_half")));
}

static void exceed_the_heap(void) {
    char *block = filled_block(MIB, 23);
    CHECK(malloc(2 * HEAP) == NULL && errno == ENOMEM);
    CHECK(is_filled(block, MIB, 23));
    use_a_block();
}

static void hold_twelve_mib(void) {
    filled_block(12 * MIB, 24);
    await_test();
}

static void check_that_a_child_dies(volatile char *block) {
    pid_t child = checked_fork();
    if (child == 0) {
        (void)block[MIB / 2];
        _exit(0);
    }
    CHECK(status_of(child) != 0);
}

static void a_child_has_a_private_copy(void) {
    char *block = filled_block(4 * MIB, 25), *area = filled_area(MIB, 35);
    OK(mprotect(area + MIB - PAGE, PAGE, PROT_READ));
    pid_t child = checked_fork();
    if (child == 0) {
        OK(syscall(SYS_close_range, 3, ~0u, 0));
        FAILS(read(open("/dev/zero", O_RDONLY), area + MIB - PAGE, 8), EFAULT);
        pid_t grandchild = checked_fork();
        CHECK(is_filled(block, 4 * MIB, 25) && is_filled(area, MIB, 35));
        fill(block, 4 * MIB, 36);
        OK(madvise(area, MIB / 2, MADV_DONTNEED));
        CHECK(is_zero(area, MIB / 2));
        free(block);
        _exit(grandchild != 0 && status_of(grandchild) != 0);
    }
    fill(block, 4 * MIB, 37);
    OK(status_of(child));
    CHECK(is_filled(block, 4 * MIB, 37) && is_filled(area, MIB, 35));
    free(block);
    OK(munmap(area, MIB));
}

static void be_killed_by_a_child(void) {
    char *block = filled_block(12 * MIB, 38);
    if (checked_fork() == 0) {
        OK(prctl(PR_SET_DUMPABLE, 0) || kill(getppid(), SIGKILL));
        _exit(!is_filled(block, 12 * MIB, 38));
    }
    pause();
}

static void an_orphan_sees_no_zeros(void) {
    OK(prctl(PR_SET_CHILD_SUBREAPER, 1));
    CHECK(status_of(spawn_case("be_killed_by_a_child")) == SIGKILL);
    int status;
    CHECK(wait(&status) > 0 && (status == 0 || status == SIGSEGV));
}

// This case and the next two need a heap of 60 MiB and a memory limit of 96 MiB.
static void fork_without_room_for_a_copy(void) {
    char *block = filled_block(56 * MIB, 39);
    strcpy(block + 55 * MIB, "/bin/true");
    pid_t child = checked_fork();
    if (child == 0) _exit(!is_filled(block, MIB, 39) || execl(block + 55 * MIB, "true", NULL));
    OK(status_of(child));
    child = checked_fork();
    if (child == 0) _exit(prctl(PR_SET_DUMPABLE, 0) || !is_filled(block, 55 * MIB, 39));
    CHECK(status_of(child) == SIGSEGV);
}

static void take_small_blocks(int touches_at_once) {
    char *large = filled_block(56 * MIB, 40), *small[960];
    for (size_t i = 0; i < COUNT(small); i++) {
        small[i] = malloc(64 * KIB);
        if (touches_at_once) memset(small[i], 1, 64 * KIB);
    }
    for (size_t i = 0; i < COUNT(small); i++) memset(small[i], 2, 64 * KIB);
    CHECK(is_filled(large, MIB, 40));
}

static void touch_each_small_block_at_once(void) { take_small_blocks(1); }
static void touch_all_small_blocks_later(void) { take_small_blocks(0); }

static void *await_cancellation(void *argument) {
    while (pause()) {}
    return argument;
}

static void fork_beside_a_stack_in_the_heap(void) {
    char *stack = malloc(MIB);
    pthread_attr_t attributes;
    pthread_t thread;
    OK(pthread_attr_init(&attributes) || pthread_attr_setstack(&attributes, stack, MIB));
    RETURNS(pthread_create(&thread, &attributes, await_cancellation, NULL), 0);
    check_that_a_child_dies(stack);
    CHECK(pthread_cancel(thread) == 0 && join(thread) == PTHREAD_CANCELED);
    free(stack);
    pid_t child = checked_fork();
    if (child == 0) _exit(0);
    OK(status_of(child));
}

static void fork_beside_a_debugger(void) {
    pid_t parent = checked_fork();
    if (parent == 0) {
        OK(ptrace(PTRACE_TRACEME, 0, NULL, NULL) || raise(SIGSTOP));
        filled_block(MIB, 42);
        _exit(checked_fork() == 0);
    }
    int status;
    unsigned long child;
    CHECK(waitpid(parent, &status, 0) == parent);
    OK(ptrace(PTRACE_SETOPTIONS, parent, NULL, PTRACE_O_TRACEFORK) || ptrace(PTRACE_CONT, parent, NULL, NULL));
    CHECK(waitpid(parent, &status, 0) == parent);
    // We never let the new child run.
    OK(ptrace(PTRACE_GETEVENTMSG, parent, NULL, &child) || ptrace(PTRACE_DETACH, parent, NULL, NULL));
    OK(status_of(parent));
    OK(kill(child, SIGKILL));
}

// This case and the next one need jemalloc.
static void fork_after_a_lookup(void) {
    use_up_local_memory();
    CHECK(getpwuid(0) != NULL);
    start_thread(await_cancellation, NULL);
    pid_t child = checked_fork();
    if (child == 0) _exit(0);
    OK(status_of(child));
}

static void fork_beside_a_stream_in_the_heap(void) {
    use_up_local_memory();
    CHECK_IN_CLUSTER(fopen("/dev/null", "r"));
    if (checked_fork() == 0) _exit(0);
    CHECK(wait(NULL) > 0);
}

static void a_freed_block_loses_its_protection(void) {
    char *block = filled_block(SMALLEST, 30);
    OK(mprotect(block, PAGE, PROT_NONE));
    free(block);
    free(filled_block(SMALLEST, 31));
}

static void a_child_sees_no_zeros_in_an_unreadable_page(void) {
    char *area = filled_area(MIB, 32);
    OK(mprotect(area, PAGE, PROT_NONE));
    pid_t child = checked_fork();
    if (child == 0) _exit(prctl(PR_SET_DUMPABLE, 0) || mprotect(area, MIB, PROT_READ) || !is_filled(area, MIB, 32));
    int status = status_of(child);
    CHECK(status == 0 || WIFSIGNALED(status));
    OK(munmap(area, MIB));
}

static void *say_last_words(void *main_thread) {
    join(*(pthread_t *)main_thread);
    printf("the last thread");
    return NULL;
}

static void the_last_thread_ends_the_process(void) {
    static pthread_t main_thread;
    main_thread = pthread_self();
    filled_block(MIB, 33);
    start_thread(say_last_words, &main_thread);
    pthread_exit(NULL);
}

static void *fork_and_return(void *argument) {
    pid_t child = checked_fork();
    if (child != 0) OK(status_of(child));
    return argument;
}

static void a_child_ends_with_the_thread_that_has_forked(void) {
    map(create_unlinked(PAGE), PAGE);
    join(start_thread(fork_and_return, NULL));
}

static atomic_int rounds, must_stop;

static void *read_long_lines(void *file) {
    for (char *line = NULL; !must_stop; free(line), line = NULL, rounds++) {
        rewind(file);
        CHECK(getline(&line, &(size_t){0}, file) == MIB);
        // The lock of a stream is not fair.
        usleep(100);
    }
    return NULL;
}

static void *flush_all_streams(void *argument) {
    while (!must_stop) OK(fflush(NULL) || usleep(100));
    return argument;
}

static void fork_beside_streams(void) {
    FILE *file = tmpfile();
    OK(ftruncate(fileno(file), MIB));
    pthread_t threads[] = {start_thread(read_long_lines, file), start_thread(flush_all_streams, NULL)};
    for (int i = 0; i < 30 || rounds < 10; i++) {
        pid_t child = checked_fork();
        if (child == 0) _exit(0);
        OK(status_of(child));
    }
    must_stop = 1;
    join(threads[0]), join(threads[1]);
}

static void use_the_first_processor(void) {
    cpu_set_t set;
    OK(sched_getaffinity(0, sizeof set, &set));
    for (int cpu = CPU_SETSIZE - 1; CPU_COUNT(&set) > 1; cpu--) CPU_CLR(cpu, &set);
    OK(sched_setaffinity(0, sizeof set, &set));
}

static void *spin(void *argument) {
    use_the_first_processor();
    while (!must_stop) {}
    return argument;
}

static void *read_without_priority(void *block) {
    int file = open("/dev/urandom", O_RDONLY);
    use_the_first_processor();
    OK(sched_setscheduler(0, SCHED_IDLE, &(struct sched_param){0}));
    while (read(file, block, 12 * MIB) > 0) {}
    return NULL;
}

static void read_until_killed(void) {
    volatile uint64_t *block = (uint64_t *)filled_block(12 * MIB, 34);
    start_thread(read_without_priority, (void *)block);
    while (block[0] == 34ul << 32) pause_between_polls();
    // The scheduler runs a new thread soon, whatever its priority.
    usleep(100000);
    OK(raise(SIGKILL));
}

// The spinning thread keeps a thread of the killed process inside read(2), while all others end.
static void a_killed_process_stores_no_more(void) {
    pthread_t spinner = start_thread(spin, NULL);
    for (int i = 0; i < 3; i++) {
        pid_t child;
        OK(posix_spawn(&child, "/proc/self/exe", NULL, NULL, (char *[]){"heap", "read_until_killed", NULL}, environ));
        CHECK(status_of(child) == SIGKILL);
        char *block;
        while (!(block = calloc(12, MIB))) pause_between_polls();
        CHECK(is_zero(block, 12 * MIB));
        free(block);
    }
    must_stop = 1;
    join(spinner);
}

static void a_robust_mutex_is_refused(void) {
    pthread_mutexattr_t attributes;
    OK(pthread_mutexattr_init(&attributes) || pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST));
    RETURNS(pthread_mutex_init(malloc(MIB), &attributes), ENOTSUP);
}

#define LAST_INT (MIB / sizeof(int) - 1)

// Stores each number to the start of the block, then to its end, and then to local memory.
static void *keep_storing(void *block) {
    atomic_int *numbers = block;
    for (int number = 1; !must_stop; number++) {
        numbers[0] = number;
        numbers[LAST_INT] = number;
        rounds = number;
    }
    return NULL;
}

static void fork_beside_a_storing_thread(void) {
    atomic_int *numbers = calloc(MIB, 1);
    pthread_t thread = start_thread(keep_storing, numbers);
    for (int i = 0; i < 5; i++) {
        for (int seen = rounds; rounds == seen;) pause_between_polls();
        pid_t child = checked_fork();
        if (child == 0) {
            CHECK(rounds <= numbers[LAST_INT] && numbers[LAST_INT] <= numbers[0] && numbers[0] <= rounds + 1);
            _exit(0);
        }
        OK(status_of(child));
    }
    must_stop = 1;
    join(thread);
}

// Each thread changes its block, forks, and expects the child to see exactly that change.
static void *change_and_fork(void *number) {
    char *block = malloc(256 * KIB);
    for (uint64_t round = 0; round < 3; round++) {
        uint64_t seed = 10 * (uintptr_t)number + round;
        fill(block, 256 * KIB, seed);
        pid_t child = checked_fork();
        if (child == 0) _exit(!is_filled(block, 256 * KIB, seed));
        memset(block, 0, 256 * KIB);
        OK(status_of(child));
    }
    return NULL;
}

static void fork_in_many_threads(void) { in_threads(8, change_and_fork); }

static void fork_with_a_copy(void) {
    char *block = filled_block(MIB, 26), *area = filled_area(MIB, 27), byte;
    int parent_has_stored[2];
    OK(pipe(parent_has_stored));
    pid_t child = checked_fork();
    if (child == 0) {
        CHECK(read(parent_has_stored[0], &byte, 1) == 1);
        CHECK(is_filled(block, MIB, 26) && is_filled(area, MIB, 27));
        fill(area, MIB, 28);
        free(block);
        use_a_block();
        exit(0);
    }
    fill(block, MIB, 29);
    CHECK(write(parent_has_stored[1], "!", 1) == 1);
    OK(status_of(child));
    CHECK(is_filled(block, MIB, 29) && is_filled(area, MIB, 27));
}

int main(int count, char **arguments) {
    const struct test_case cases[] = {
        CASE(only_large_blocks_lie_in_the_cluster),
        CASE(reused_memory_has_zeros),
        CASE(dontneed_gives_zeros),
        CASE(lazy_free_gives_zeros),
        CASE(a_fixed_mapping_gives_zeros),
        CASE(parts_can_be_unmapped),
        CASE(protection_works_and_ends_with_its_area),
        CASE(a_freed_block_loses_its_protection),
        CASE(a_child_sees_no_zeros_in_an_unreadable_page),
        CASE(a_child_has_a_private_copy),
        CASE(other_processes_have_no_access),
        CASE(mremap_keeps_the_bytes),
        CASE(realloc_keeps_the_bytes),
        CASE(other_programs_can_be_started),
        CASE(print_from_a_large_buffer),
        ON_REQUEST(use_a_block),
        ON_REQUEST(half_is_too_much),
        ON_REQUEST(take_half),
        ON_REQUEST(processes_share_the_size),
        ON_REQUEST(exceed_the_heap),
        ON_REQUEST(hold_twelve_mib),
        ON_REQUEST(the_last_thread_ends_the_process),
        ON_REQUEST(be_killed_by_a_child),
        ON_REQUEST(an_orphan_sees_no_zeros),
        ON_REQUEST(fork_without_room_for_a_copy),
        ON_REQUEST(touch_each_small_block_at_once),
        ON_REQUEST(touch_all_small_blocks_later),
        ON_REQUEST(fork_beside_a_storing_thread),
        ON_REQUEST(fork_in_many_threads),
        ON_REQUEST(fork_beside_a_stack_in_the_heap),
        ON_REQUEST(fork_beside_a_debugger),
        ON_REQUEST(fork_after_a_lookup),
        ON_REQUEST(fork_beside_a_stream_in_the_heap),
        ON_REQUEST(fork_with_a_copy),
        ON_REQUEST(fork_beside_streams),
        ON_REQUEST(a_child_ends_with_the_thread_that_has_forked),
        ON_REQUEST(read_until_killed),
        ON_REQUEST(a_killed_process_stores_no_more),
        ON_REQUEST(a_robust_mutex_is_refused),
    };
    CHECK(count == 2);
    return run_cases(cases, COUNT(cases), arguments[1]);
}
