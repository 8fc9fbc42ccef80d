// raw CASE: system calls that bypass the C library. They fail on cluster memory, and all other calls keep working.
#include "common.h"
#include <dlfcn.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/eventfd.h>
#include <sys/prctl.h>
#include <sys/uio.h>

#define SIZE MIB
#define GIB (1024 * MIB)
// How many generations of programs the case `after_exec` starts. That is more than the library has windows.
#define GENERATIONS 20

static char local[PAGE];
static int file;

// Reads the file in each way that the C library offers, and checks the bytes.
static void read_through_libc(char *memory) {
    struct iovec halves[] = {{memory, PAGE / 2}, {memory + PAGE / 2, PAGE / 2}};
    for (int way = 0; way < 7; way++) {
        ssize_t len = 0;
        OK(lseek(file, 0, SEEK_SET));
        memset(memory, 0, PAGE);
        if (way == 0) len = read(file, memory, PAGE);
        if (way == 1) len = pread(file, memory, PAGE, 0);
        if (way == 2) len = readv(file, halves, 2);
        if (way == 3) len = preadv(file, halves, 2, 0);
        if (way == 4) len = preadv2(file, halves, 2, -1, 0);
        if (way == 5) len = syscall(SYS_readv, file, halves, 2);
        if (way == 6) len = fread(memory, 1, PAGE, fdopen(file, "r"));
        CHECK(len == PAGE && is_filled(memory, PAGE, 1));
        CHECK(lseek(file, 0, SEEK_CUR) == (way == 1 || way == 3 ? 0 : PAGE));
    }
    errno = 0;
    CHECK(preadv(file, halves, 2, 0) == PAGE && errno == 0);
    FAILS(pread(file, memory, PAGE, -1), EINVAL);
    FAILS(preadv(file, halves, 2, -1), EINVAL);
    FAILS(readv(-1, halves, 2), EBADF);
    FAILS(readv(file, halves, -1), EINVAL);
    FAILS(readv(file, NULL, 1), EFAULT);
}

static void check_cluster_memory(char *memory, size_t len) {
    long start = (long)memory, parts = (long)&(struct iovec){memory, PAGE};
    fill(memory, PAGE, 2);
    RETURNS(raw_error(SYS_read, file, start, PAGE), ENOTSUP);
    RETURNS(raw_error(SYS_read, file, start + len - 1, 1), ENOTSUP);
    RETURNS(raw_error(SYS_pread64, file, start, PAGE), ENOTSUP);
    // This buffer begins far below the cluster memory, and reaches its first byte.
    RETURNS(raw_error(SYS_pread64, file, start - GIB + 1, GIB), ENOTSUP);
    RETURNS(raw_error(SYS_readv, file, parts, 1), ENOTSUP);
    RETURNS(raw_error(SYS_preadv, file, parts, 1), ENOTSUP);
    RETURNS(raw_error(SYS_preadv2, file, parts, 1), ENOTSUP);
    RETURNS(raw_error(SYS_madvise, start, PAGE, MADV_REMOVE), ENOTSUP);
    // Unlike dlsym, dlvsym skips the library's replacements.
    ssize_t (*original)(int, const struct iovec *, int, off_t, int) = dlvsym(RTLD_DEFAULT, "preadv2", "GLIBC_2.26");
    CHECK(original != preadv2);
    FAILS(original(file, (struct iovec *)parts, 1, 0, 0), ENOTSUP);
    CHECK(is_filled(memory, PAGE, 2));
    RETURNS(raw_error(SYS_pread64, file, (long)local, PAGE), 0);
    read_through_libc(memory);
    read_through_libc(local);
}

static char *allocate(void) {
    char *block = aligned_alloc(PAGE, SIZE);
    CHECK(is_in_cluster(block));
    return block;
}

static void heap(void) {
    char *block = allocate();
    check_cluster_memory(block, SIZE);
    RETURNS(raw_error(SYS_madvise, (long)block, PAGE, MADV_DONTNEED), ENOTSUP);
    RETURNS(raw_error(SYS_madvise, (long)block, PAGE, MADV_WILLNEED), 0);
}

static void shared_object(void) {
    char *memory = map(create_unlinked(SIZE), SIZE);
    check_cluster_memory(memory, SIZE);
    RETURNS(raw_error(SYS_madvise, (long)memory, PAGE, MADV_DONTNEED_LOCKED), 0);
    CHECK(is_filled(memory, PAGE, 1));
}

static void addresses_of_the_program(void) {
    int object = create_unlinked(SIZE);
    // The second address is just below a multiple of 4 GiB, so the mapping's addresses differ in their upper halves.
    char *const addresses[] = {(char *)(40 * GIB), (char *)(48 * GIB - PAGE)};
    for (size_t i = 0; i < COUNT(addresses); i++) {
        CHECK(mmap(addresses[i], SIZE, READ_WRITE, MAP_SHARED | MAP_FIXED_NOREPLACE, object, 0) == addresses[i]);
        check_cluster_memory(addresses[i], SIZE);
        RETURNS(raw_error(SYS_read, -1, (long)addresses[i] - GIB, PAGE), EBADF);
        RETURNS(raw_error(SYS_read, -1, (long)addresses[i] + GIB, PAGE), EBADF);
    }
}

static void *load_library(void *name) {
    CHECK(getloadavg(&(double){0}, 1) == 1);
    return dlopen(name, RTLD_NOW);
}

// The C library and the dynamic linker make some reads of their own, into the caller's buffer or onto its stack.
static void calls_inside_libc(void) {
    eventfd_t *counter = (eventfd_t *)allocate();
    CHECK(eventfd_read(eventfd(7, 0), counter) == 0 && *counter == 7);
    // The streams of popen have their own table of functions. With jemalloc, their buffer is in the heap, as it is here.
    FILE *command = popen("echo x", "r");
    OK(setvbuf(command, allocate(), _IOFBF, SIZE));
    CHECK(getc(command) == 'x');
    OK(pclose(command));
    pthread_attr_t attributes;
    pthread_t thread;
    OK(pthread_attr_init(&attributes) || pthread_attr_setstack(&attributes, allocate(), SIZE));
    OK(pthread_create(&thread, &attributes, load_library, "libresolv.so.2"));
    CHECK(join(thread) != NULL);
}

// Runs with wrapper.c preloaded. A pread that skipped the wrapper would find the end of the file.
static void wrapped_reads(void) {
    char *block = allocate();
    CHECK(pread(file, local, PAGE, PAGE) == PAGE);
    FAILS(pread(file, block, PAGE, PAGE), ENOTSUP);
    // A file in /proc needs a bounce buffer.
    FAILS(pread(open("/proc/version", O_RDONLY), block, PAGE, PAGE), ENOTSUP);
    CHECK(preadv(file, &(struct iovec){block, PAGE}, 1, 0) == PAGE && is_filled(block, PAGE, 1));
}

static pthread_barrier_t is_mapped;

static void *check_after_barrier(void *unused) {
    pthread_barrier_wait(&is_mapped);
    char *block = allocate();
    for (int i = 0; i < 100; i++) {
        RETURNS(raw_error(SYS_pread64, file, (long)block, PAGE), ENOTSUP);
        CHECK(preadv(file, &(struct iovec){block, PAGE}, 1, 0) == PAGE && is_filled(block, PAGE, 1));
    }
    return unused;
}

// All threads exist before one of them maps the heap.
static void many_threads(void) {
    OK(pthread_barrier_init(&is_mapped, NULL, 8));
    in_threads(8, check_after_barrier);
}

static void *map_in_sandbox(void *unused) {
    struct sock_filter allow = BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW);
    OK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){1, &allow}));
    FAILS(mmap(NULL, PAGE, READ_WRITE, MAP_SHARED, create_unlinked(PAGE), 0), ENOMEM);
    return unused;
}

// The mapping has to fail, because installing the library's filter would spread the thread's sandbox to the main thread.
static void sandboxed_thread(void) { join(start_thread(map_in_sandbox, NULL)); }

static void *read_for_ever(void *pipe) {
    return (void *)readv((intptr_t)pipe, &(struct iovec){local, 1}, 1);
}

// Each generation inherits the filters of all earlier ones. They must not break its calls through the C library.
static void after_exec(void) {
    char text[40];
    const char *inherited = getenv("RAW_STATE");
    int generation = 0;
    void *earlier_heap = NULL;
    if (inherited) {
        CHECK(sscanf(inherited, "%d %p", &generation, &earlier_heap) == 2);
        if (generation == 1) {
            // The inherited filter would keep the library from dropping stale pages at this address.
            int object = create_unlinked(PAGE);
            FAILS(mmap(earlier_heap, PAGE, READ_WRITE, MAP_SHARED | MAP_FIXED_NOREPLACE, object, 0), ENOMEM);
        }
        char *memory = mmap(earlier_heap, PAGE, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED_NOREPLACE, -1, 0);
        CHECK(memory == earlier_heap);
        read_through_libc(memory);
        OK(madvise(memory, PAGE, MADV_DONTNEED));
        CHECK(is_zero(memory, PAGE));
        int ends[2];
        OK(pipe(ends));
        pthread_t reader = start_thread(read_for_ever, (void *)(intptr_t)ends[0]);
        pause_between_polls();
        OK(pthread_cancel(reader));
        CHECK(join(reader) == PTHREAD_CANCELED);
    }
    if (generation > GENERATIONS) return;
    if (generation == 1) calls_inside_libc();
    // Programs that keep pointers in an object map it at the same address as their parent.
    if (generation <= 1) addresses_of_the_program();
    char *block = allocate();
    check_cluster_memory(block, SIZE);
    sprintf(text, "%d %p", generation + 1, block);
    OK(setenv("RAW_STATE", text, 1));
    // The last generation isn't part of the run.
    if (generation == GENERATIONS) OK(setenv("MCOMP_RUN_1", "", 1));
    OK(execl("/proc/self/exe", "raw", "after_exec", NULL));
}

int main(int count, char **arguments) {
    const struct test_case cases[] = {
        ON_REQUEST(heap),         ON_REQUEST(shared_object), ON_REQUEST(addresses_of_the_program),
        ON_REQUEST(many_threads), ON_REQUEST(after_exec),    ON_REQUEST(calls_inside_libc),
        ON_REQUEST(sandboxed_thread), ON_REQUEST(wrapped_reads),
    };
    CHECK(count == 2);
    fill(local, PAGE, 1);
    file = memfd_create("contents", 0);
    CHECK(write(file, local, PAGE) == PAGE);
    return run_cases(cases, COUNT(cases), arguments[1]);
}
