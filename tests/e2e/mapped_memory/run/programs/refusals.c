// refusals CASE: one call that `mcomp run` refuses. The object keeps its bytes.
#include "common.h"
#include <linux/fs.h>
#include <linux/futex.h>
#include <linux/io_uring.h>
#include <linux/tls.h>
#include <linux/vfio.h>
#include <rdma/rdma_user_ioctl_cmds.h>
#include <sched.h>
#include <scsi/sg.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/uio.h>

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
static void read_descriptor_into_mapping(void) { FAILS(read(object, memory, 8), EBADF); }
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

static void pin_pages_without_libc(void) {
    long path = (long)"/proc/self/exe", file = open("/proc/self/exe", O_RDONLY);
    RETURNS(raw_error(SYS_io_uring_setup, 1, (long)&ring, 0), ENOSYS);
    RETURNS(raw_error(SYS_io_setup, 1, 0, 0), ENOSYS);
    RETURNS(raw_error(SYS_process_vm_writev, getpid(), 0, 0), EPERM);
    RETURNS(raw_error(SYS_openat, AT_FDCWD, path, O_RDONLY | O_DIRECT), EINVAL);
    RETURNS(raw_error(SYS_openat, AT_FDCWD, (long)"/missing", O_RDWR | O_DIRECT), EINVAL);
    RETURNS(raw_error(SYS_openat2, AT_FDCWD, path, 0), ENOSYS);
    RETURNS(raw_error(SYS_fcntl, file, F_SETFL, O_DIRECT | O_WRONLY), EINVAL);
    RETURNS(raw_error(SYS_ioctl, file, RDMA_VERBS_IOCTL, 0), EPERM);
    RETURNS(raw_error(SYS_ioctl, file, VFIO_IOMMU_MAP_DMA, 0), EPERM);
    RETURNS(raw_error(SYS_ioctl, file, SG_IO, 0), EPERM);
    RETURNS(raw_error(SYS_socket, AF_ALG, SOCK_SEQPACKET, 0), EAFNOSUPPORT);
    RETURNS(raw_error(SYS_setsockopt, file, SOL_TLS, TLS_RX), ENOPROTOOPT);
    // Similar calls that let the kernel store nothing are allowed.
    RETURNS(raw_error(SYS_openat, AT_FDCWD, (long)"/missing", O_WRONLY | O_DIRECT), ENOENT);
    RETURNS(raw_error(SYS_fcntl, file, F_SETFL, O_NONBLOCK), 0);
    RETURNS(raw_error(SYS_ioctl, file, TIOCGWINSZ, 0), ENOTTY);
}

static void use_a_device(void) {
    // These are the request types of NVMe, NVIDIA, DRM, KFD, Video4Linux and KVM.
    for (const char *type = "NFdKV\xae"; *type; type++) {
        FAILS(ioctl(-1, _IOWR((unsigned char)*type, 1, long), NULL), EPERM);
        FAILS(ioctl(-1, _IO((unsigned char)*type, 1), NULL), EPERM);
    }
    const unsigned long allowed[] = {FIONREAD, SIOCGIFCONF, FICLONE, FIGETBSZ, FS_IOC_GETVERSION};
    for (size_t i = 0; i < COUNT(allowed); i++) FAILS(ioctl(-1, allowed[i], NULL), EBADF);
}

static void open_for_direct_reads(void) { FAILS(open("/proc/self/exe", O_RDONLY | O_DIRECT), EINVAL); }
static void switch_to_direct_reads(void) { FAILS(fcntl(open("/proc/self/exe", O_RDONLY), F_SETFL, O_DIRECT), EINVAL); }

static void write_to_a_process(void) {
    struct iovec from = {"x", 1}, to = {memory, 1};
    FAILS(process_vm_writev(getpid(), &from, 1, &to, 1, 0), EPERM);
}

// In these two cases, the test passes a file that it has opened with O_DIRECT through the standard input.
static void read_an_inherited_file(void) { FAILS(syscall(SYS_read, 0, memory, PAGE), EBADF); }

static void read_a_received_file(void) {
    int file;
    struct cmsghdr control[2];
    struct msghdr message = {.msg_iov = &(struct iovec){&file, 1}, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
    CHECK(recvmsg(0, &message, 0) == 1);
    memcpy(&file, CMSG_DATA(control), sizeof file);
    FAILS(syscall(SYS_read, file, memory, PAGE), EBADF);
}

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
        ON_REQUEST(read_descriptor_into_mapping),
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
        ON_REQUEST(pin_pages_without_libc),
        ON_REQUEST(use_a_device),
        ON_REQUEST(open_for_direct_reads),
        ON_REQUEST(switch_to_direct_reads),
        ON_REQUEST(write_to_a_process),
        ON_REQUEST(read_an_inherited_file),
        ON_REQUEST(read_a_received_file),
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
