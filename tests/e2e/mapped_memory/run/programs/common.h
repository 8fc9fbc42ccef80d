// Checks and helpers of the C programs. These programs use nothing of mcomp.
//
// A program is a list of cases. It runs the case that its first argument names, or the default cases for "all".
// The tests share all names that begin with "t-". With WITHOUT_MCOMP=1, the default cases also pass with glibc alone.
#pragma once
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define KIB ((size_t)1 << 10)
#define MIB ((size_t)1 << 20)
#define PAGE (4 * KIB)
#define READ_WRITE (PROT_READ | PROT_WRITE)
#define COUNT(array) (sizeof(array) / sizeof *(array))

#define CHECK(condition) ((condition) ? (void)0 : fail(__FILE__, __LINE__, __func__, #condition, errno))
// A call returns -1 or MAP_FAILED, and sets errno.
#define FAILS(call, error) CHECK((errno = 0, (intptr_t)(call) == -1 && errno == (error)))
// A call returns its error number, as those of pthread do.
#define RETURNS(call, error) CHECK((errno = (call)) == (error))
#define OK(call) CHECK((call) == 0)

static inline void fail(const char *file, int line, const char *function, const char *condition, int error) {
    dprintf(2, "%s:%d: %s: false: %s (errno: %s)\n", file, line, function, condition, strerror(error));
    _exit(1);
}

struct test_case {
    const char *name;
    void (*run)(void);
    int is_default;
};
#define CASE(function) {#function, function, 1}
#define ON_REQUEST(function) {#function, function, 0}

static void (*after_each_case)(void);

static inline int run_cases(const struct test_case *cases, size_t count, const char *wanted) {
    int has_run = 0;
    for (size_t i = 0; i < count; i++) {
        if (strcmp(wanted, "all") == 0 ? cases[i].is_default : strcmp(wanted, cases[i].name) == 0) {
            // The last line shows the case that hangs.
            dprintf(1, "case %s\n", cases[i].name);
            cases[i].run();
            if (after_each_case) after_each_case();
            has_run = 1;
        }
    }
    CHECK(has_run);
    return 0;
}

// Each word depends on its position, so a page at a wrong place is noticed.
static inline void fill(void *start, size_t len, uint64_t seed) {
    for (size_t i = 0; i < len / 8; i++) ((uint64_t *)start)[i] = (seed << 32) + i;
}

static inline int is_filled(const void *start, size_t len, uint64_t seed) {
    for (size_t i = 0; i < len / 8; i++)
        if (((const uint64_t *)start)[i] != (seed << 32) + i) return 0;
    return 1;
}

static inline int is_zero(const void *start, size_t len) {
    const char *bytes = start;
    return bytes[0] == 0 && memcmp(bytes, bytes + 1, len - 1) == 0;
}

// Whether private memory lies in the cluster. Its area is then a shared one.
static inline int is_in_cluster(const void *address) {
    FILE *maps = fopen("/proc/self/maps", "r");
    uintptr_t start, end;
    char rights[5];
    int is_shared = 0;
    while (fscanf(maps, "%lx-%lx %4s%*[^\n]", &start, &end, rights) == 3)
        if (start <= (uintptr_t)address && (uintptr_t)address < end) is_shared = rights[3] == 's';
    fclose(maps);
    return is_shared;
}
#define CHECK_IN_CLUSTER(address) CHECK(getenv("WITHOUT_MCOMP") || is_in_cluster(address))

// jemalloc starts out with some local memory. Once that is used up, even glibc's own small blocks lie in the heap.
static inline void use_up_local_memory(void) {
    for (size_t i = 0; i < 20000; i++) CHECK(malloc(16 + i % 700) != NULL);
}

// Makes a system call without the C library, as liburing and rustix do. Returns its error number, or 0.
// Any further arguments of the call are zero.
static inline long raw_error(long call, long a, long b, long c) {
#if defined(__x86_64__)
    long result;
    register long d __asm__("r10") = 0, e __asm__("r8") = 0, f __asm__("r9") = 0;
    __asm__ volatile("syscall" : "=a"(result) : "a"(call), "D"(a), "S"(b), "d"(c), "r"(d), "r"(e), "r"(f) : "rcx", "r11", "memory");
#else
    register long number __asm__("x8") = call, result __asm__("x0") = a, second __asm__("x1") = b, third __asm__("x2") = c;
    register long d __asm__("x3") = 0, e __asm__("x4") = 0, f __asm__("x5") = 0;
    __asm__ volatile("svc 0" : "+r"(result) : "r"(number), "r"(second), "r"(third), "r"(d), "r"(e), "r"(f) : "memory");
#endif
    return result < 0 ? -result : 0;
}

// Creates an object, and returns its descriptor.
static inline int create(const char *name, size_t size) {
    int object = shm_open(name, O_RDWR | O_CREAT | O_EXCL, 0600);
    CHECK(object >= 0);
    if (size > 0) OK(ftruncate(object, size));
    return object;
}

static inline int create_unlinked(size_t size) {
    int object = create("/t-unlinked", size);
    OK(shm_unlink("/t-unlinked"));
    return object;
}

static inline void *map(int object, size_t len) {
    void *start = mmap(NULL, len, READ_WRITE, MAP_SHARED, object, 0);
    CHECK(start != MAP_FAILED);
    return start;
}

static inline void pause_between_polls(void) { usleep(2000); }

// Maps an object as soon as another process has given it a size.
static inline void *map_when_sized(const char *name) {
    int object;
    while ((object = shm_open(name, O_RDWR, 0)) < 0) {
        CHECK(errno == ENOENT);
        pause_between_polls();
    }
    struct stat status;
    while (OK(fstat(object, &status)), status.st_size == 0) pause_between_polls();
    void *start = map(object, status.st_size);
    OK(close(object));
    return start;
}

static inline void init_mutex(pthread_mutex_t *mutex, int type, int robustness) {
    pthread_mutexattr_t attributes;
    OK(pthread_mutexattr_init(&attributes));
    OK(pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED));
    OK(pthread_mutexattr_settype(&attributes, type));
    OK(pthread_mutexattr_setrobust(&attributes, robustness));
    RETURNS(pthread_mutex_init(mutex, &attributes), 0);
}

static inline void init_condition(pthread_cond_t *condition, clockid_t clock) {
    pthread_condattr_t attributes;
    OK(pthread_condattr_init(&attributes));
    OK(pthread_condattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED));
    OK(pthread_condattr_setclock(&attributes, clock));
    OK(pthread_cond_init(condition, &attributes));
}

static inline struct timespec after_ms(clockid_t clock, long ms) {
    struct timespec time;
    OK(clock_gettime(clock, &time));
    long ns = time.tv_nsec + ms * 1000000;
    return (struct timespec){time.tv_sec + ns / 1000000000, ns % 1000000000};
}

static inline pid_t checked_fork(void) {
    pid_t child = fork();
    CHECK(child >= 0);
    return child;
}

// Waits for a child. The result is 0 if it has succeeded.
static inline int status_of(pid_t child) {
    int status;
    CHECK(waitpid(child, &status, 0) == child);
    return status;
}

static inline pthread_t start_thread(void *(*function)(void *), void *argument) {
    pthread_t thread;
    RETURNS(pthread_create(&thread, NULL, function, argument), 0);
    return thread;
}

static inline void *join(pthread_t thread) {
    void *result;
    RETURNS(pthread_join(thread, &result), 0);
    return result;
}

// Runs a function in several threads. Its argument is the number of the thread.
static inline void in_threads(size_t count, void *(*function)(void *)) {
    pthread_t threads[count];
    for (size_t i = 0; i < count; i++) threads[i] = start_thread(function, (void *)i);
    for (size_t i = 0; i < count; i++) join(threads[i]);
}

// Prints "ready" and the process id, and waits until the test closes the standard input.
static inline void await_test(void) {
    dprintf(1, "ready %d\n", getpid());
    while (getchar() != EOF) {}
}
