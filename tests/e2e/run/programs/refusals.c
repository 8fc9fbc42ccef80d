// refusals CASE: one call that `mcomp run` refuses. The object keeps its bytes.
#include "common.h"
#include <linux/futex.h>
#include <linux/io_uring.h>
#include <sched.h>
#include <sys/file.h>
#include <sys/prctl.h>

static int object;
static char *memory;
// The first page has a pattern, and the second one is free for locks.
#define SIZE (2 * PAGE)

static void grow(void) { FAILS(ftruncate(object, 2 * SIZE), EINVAL); }
static void shrink(void) { FAILS(ftruncate(object, PAGE), EINVAL); }
static void truncate_at_open(void) { FAILS(shm_open("/t-refused", O_RDWR | O_TRUNC, 0), EINVAL); }
static void remap(void) { FAILS(mremap(memory, SIZE, 2 * SIZE, MREMAP_MAYMOVE), EINVAL); }
static void unmap_a_part(void) { FAILS(munmap(memory, PAGE), EINVAL); }
static void map_privately(void) { FAILS(mmap(NULL, SIZE, READ_WRITE, MAP_PRIVATE, object, 0), ENODEV); }
static void read_descriptor(void) { FAILS(read(object, (char[8]){0}, 8), EBADF); }
static void write_descriptor(void) { FAILS(write(object, "12345678", 8), EBADF); }
static void lock_with_flock(void) { FAILS(flock(object, LOCK_EX), EBADF); }
static void lock_with_fcntl(void) { FAILS(fcntl(object, F_SETLK, &(struct flock){.l_type = F_WRLCK}), EBADF); }
static void open_the_path(void) { FAILS(open("/dev/shm/t-refused", O_RDWR), ENOTSUP); }
static void open_a_relative_path(void) { OK(chdir("/dev/shm")), FAILS(creat("t-refused", 0600), ENOTSUP); }
static void open_a_semaphore_file(void) { CHECK(!fopen("/dev/../dev/shm/./sem.t-refused", "w") && errno == ENOTSUP); }
static void rename_to_the_path(void) { FAILS(rename("/dev/shm/other", "/dev/shm/t-refused"), ENOTSUP); }

static void open_in_the_folder(void) {
    CHECK(creat("t-refused", 0600) >= 0);
    FAILS(openat(open("/dev/shm/.", O_DIRECTORY), "t-refused", O_RDWR), ENOTSUP);
}

static void requeue(void) {
    FAILS(syscall(SYS_futex, memory + PAGE, FUTEX_CMP_REQUEUE, 1, 1L, memory + PAGE + 4, 0), ENOSYS);
}

static void inherit_priority(void) {
    pthread_mutexattr_t attributes;
    OK(pthread_mutexattr_init(&attributes));
    OK(pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED));
    OK(pthread_mutexattr_setprotocol(&attributes, PTHREAD_PRIO_INHERIT));
    RETURNS(pthread_mutex_init((pthread_mutex_t *)(memory + PAGE), &attributes), ENOTSUP);
}

static struct io_uring_params ring;

static void set_up_a_ring(void) { FAILS(syscall(SYS_io_uring_setup, 1, &ring), ENOSYS); }

// liburing makes its calls in this way.
static void set_up_a_ring_without_libc(void) {
#if defined(__x86_64__)
    long result;
    __asm__ volatile("syscall" : "=a"(result) : "a"(SYS_io_uring_setup), "D"(1), "S"(&ring) : "rcx", "r11", "memory");
#else
    register long number __asm__("x8") = SYS_io_uring_setup, result __asm__("x0") = 1, second __asm__("x1") = (long)&ring;
    __asm__ volatile("svc 0" : "+r"(result) : "r"(number), "r"(second) : "memory");
#endif
    RETURNS(-result, ENOSYS);
}

static void read_directly_into(void *buffer) {
    int file = open("/proc/self/exe", O_RDONLY | O_DIRECT);
    CHECK(file >= 0);
    CHECK(read(file, aligned_alloc(PAGE, PAGE), PAGE) == PAGE);
    FAILS(read(file, buffer, PAGE), EINVAL);
}

static void read_directly(void) { read_directly_into(memory); }
static void read_directly_into_the_heap(void) { read_directly_into(aligned_alloc(PAGE, MIB)); }

static int load(void *address) { return prctl(PR_SET_DUMPABLE, 0) + *(volatile char *)address; }

static void load_after_clone(void) {
    static char stack[64 * KIB];
    CHECK(WIFSIGNALED(status_of(clone(load, stack + sizeof stack, SIGCHLD, memory))));
}

static void load_after_raw_clone(void) {
    pid_t child = syscall(SYS_clone, SIGCHLD, 0, 0, 0, 0);
    // The address must not be free for other memory.
    if (child == 0) _exit(mmap(memory, SIZE, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) == memory || load(memory));
    CHECK(WIFSIGNALED(status_of(child)));
}

static void exceed_the_cluster(void) {
    int large = create_unlinked(0);
    FAILS(ftruncate(large, 1024 * MIB), ENOSPC);
    OK(ftruncate(large, PAGE));
}

int main(int count, char **arguments) {
    const struct test_case cases[] = {
        ON_REQUEST(grow),
        ON_REQUEST(shrink),
        ON_REQUEST(truncate_at_open),
        ON_REQUEST(remap),
        ON_REQUEST(unmap_a_part),
        ON_REQUEST(map_privately),
        ON_REQUEST(read_descriptor),
        ON_REQUEST(write_descriptor),
        ON_REQUEST(lock_with_flock),
        ON_REQUEST(lock_with_fcntl),
        ON_REQUEST(open_the_path),
        ON_REQUEST(open_a_relative_path),
        ON_REQUEST(open_a_semaphore_file),
        ON_REQUEST(open_in_the_folder),
        ON_REQUEST(rename_to_the_path),
        ON_REQUEST(requeue),
        ON_REQUEST(inherit_priority),
        ON_REQUEST(set_up_a_ring),
        ON_REQUEST(set_up_a_ring_without_libc),
        ON_REQUEST(read_directly),
        ON_REQUEST(read_directly_into_the_heap),
        ON_REQUEST(load_after_clone),
        ON_REQUEST(load_after_raw_clone),
        ON_REQUEST(exceed_the_cluster),
    };
    CHECK(count == 2);
    // An earlier case may have failed, and left the name.
    shm_unlink("/t-refused");
    object = create("/t-refused", SIZE);
    memory = map(object, SIZE);
    fill(memory, PAGE, 1);
    run_cases(cases, COUNT(cases), arguments[1]);
    CHECK(is_filled(memory, PAGE, 1) && is_filled(map(object, SIZE), PAGE, 1));
    OK(shm_unlink("/t-refused"));
}
