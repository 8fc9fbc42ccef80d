// fuse: reads a file of a FUSE file system with `direct_io` into the heap, in every way. The kernel pins the reader's
// buffer during such a read, and our file server makes the pager evict that buffer before it replies.
#include "common.h"
#include <aio.h>
#include <linux/fuse.h>
#include <sched.h>
#include <sys/mount.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <sys/uio.h>

// More than the library reads at once.
#define SIZE (300 * KIB)
// More than the pager's cache holds.
#define BALLAST (10 * MIB)

static char contents[SIZE];
static int file;

static void reply(int device, uint64_t request, int error, void *data, size_t len) {
    struct fuse_out_header header = {.len = sizeof header + len, .error = -error, .unique = request};
    CHECK(writev(device, (struct iovec[]){{&header, sizeof header}, {data, len}}, 2) == header.len);
}

static void serve(int device) {
    static uint64_t message[FUSE_MIN_READ_BUFFER];
    struct fuse_in_header *header = (void *)message;
    struct fuse_read_in *wanted = (void *)(header + 1);
    struct fuse_init_out version = {.major = FUSE_KERNEL_VERSION, .minor = FUSE_KERNEL_MINOR_VERSION};
    struct fuse_attr_out status = {.attr = {.ino = 1, .mode = S_IFREG | 0444, .nlink = 1, .size = SIZE}};
    struct fuse_open_out opened = {.open_flags = FOPEN_DIRECT_IO};
    char *ballast = malloc(BALLAST);
    CHECK(ballast != NULL);
    while (read(device, message, sizeof message) > 0) {
        if (header->opcode == FUSE_INIT) {
            reply(device, header->unique, 0, &version, sizeof version);
        } else if (header->opcode == FUSE_GETATTR) {
            reply(device, header->unique, 0, &status, sizeof status);
        } else if (header->opcode == FUSE_OPEN) {
            reply(device, header->unique, 0, &opened, sizeof opened);
        } else if (header->opcode == FUSE_READ) {
            if (wanted->offset == 0) memset(ballast, 1, BALLAST);
            size_t start = MIN(wanted->offset, SIZE);
            reply(device, header->unique, 0, contents + start, MIN(wanted->size, SIZE - start));
        } else if (header->opcode == FUSE_STATFS) {
            reply(device, header->unique, 0, &(struct fuse_statfs_out){0}, sizeof(struct fuse_statfs_out));
        } else {
            reply(device, header->unique, ENOSYS, NULL, 0);
        }
    }
}

// Mounts the file system, which is a single file, where only this process sees it.
static void mount_file(void) {
    char options[100];
    int device = open("/dev/fuse", O_RDWR);
    sprintf(options, "fd=%d,rootmode=%o,user_id=0,group_id=0", device, S_IFREG);
    OK(unshare(CLONE_NEWNS) || mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL));
    OK(close(creat("direct", 0600)) || mount("test", "direct", "fuse", 0, options));
    if (checked_fork() == 0) {
        OK(prctl(PR_SET_PDEATHSIG, SIGKILL));
        serve(device);
        _exit(0);
    }
    OK(close(device));
}

// Each of these asks for more bytes than the file has.
static ssize_t with_read(char *block) { return read(file, block, 2 * SIZE); }
static ssize_t with_pread(char *block) { return pread(file, block, 2 * SIZE, 0); }
static ssize_t with_readv(char *block) { return readv(file, (struct iovec[]){{block, 5}, {block + 5, SIZE}}, 2); }
static ssize_t with_preadv(char *block) { return preadv(file, (struct iovec[]){{block, 5}, {block + 5, SIZE}}, 2, 0); }
static ssize_t with_preadv2(char *block) { return preadv2(file, &(struct iovec){block, 2 * SIZE}, 1, -1, 0); }
static ssize_t with_syscall(char *block) { return syscall(SYS_read, file, block, 2 * SIZE); }
static ssize_t with_fread(char *block) { return 8 * fread(block, 8, SIZE / 4, fdopen(file, "r")); }

static ssize_t with_a_stream_buffer(char *block) {
    FILE *stream = fdopen(file, "r");
    OK(setvbuf(stream, calloc(1, SIZE), _IOFBF, SIZE));
    size_t len = 0;
    for (int byte; (byte = getc(stream)) != EOF;) block[len++] = byte;
    return len;
}

// With an argument, the test has preloaded an allocator that puts stdio's buffers in the heap.
int main(int count, char **arguments) {
    ssize_t (*const ways[])(char *) = {
        with_read, with_pread, with_readv, with_preadv, with_preadv2, with_syscall, with_fread, with_a_stream_buffer,
    };
    (void)arguments;
    fill(contents, SIZE, 1);
    mount_file();
    if (count > 1) return CHECK(!fopen("direct", "r") && errno == ENOTSUP), 0;
    char *block = malloc(2 * SIZE);
    CHECK_IN_CLUSTER(block);
    for (size_t way = 0; way < COUNT(ways); way++) {
        file = open("direct", O_RDONLY);
        memset(block, 0, SIZE);
        CHECK(ways[way](block) == SIZE);
        CHECK(is_filled(block, SIZE, 1));
    }
    struct aiocb request = {.aio_fildes = file, .aio_buf = block, .aio_nbytes = SIZE, .aio_lio_opcode = LIO_READ};
    FAILS(aio_read(&request), EINVAL);
    FAILS(lio_listio(LIO_WAIT, (struct aiocb *[]){NULL, &request}, 2, NULL), EINVAL);
}
