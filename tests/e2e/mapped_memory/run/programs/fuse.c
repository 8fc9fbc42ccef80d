// fuse: reads a file of a FUSE file system with `direct_io` into the heap, in every way. The kernel pins the reader's
// buffer during such a read, and our file server makes the pager evict that buffer before it replies.
#include "common.h"
#include <aio.h>
#include <linux/fuse.h>
#include <sched.h>
#include <stdatomic.h>
#include <sys/mount.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <sys/uio.h>
#include <wchar.h>

// More than the library reads at once.
#define SIZE (300 * KIB)
// More than the pager's cache holds.
#define BALLAST (10 * MIB)

// For the last check, the file consists of this many records of SIZE bytes. Each record is filled with its number.
#define RECORDS 64

static char contents[SIZE];
static atomic_int *serves_records;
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
    // `malloc` won't do: if our parent already has a heap, as with jemalloc, our copy of it is local memory.
    char *ballast = map(create_unlinked(BALLAST), BALLAST);
    while (read(device, message, sizeof message) > 0) {
        if (header->opcode == FUSE_INIT) {
            reply(device, header->unique, 0, &version, sizeof version);
        } else if (header->opcode == FUSE_GETATTR) {
            status.attr.size = *serves_records ? RECORDS * SIZE : SIZE;
            reply(device, header->unique, 0, &status, sizeof status);
        } else if (header->opcode == FUSE_OPEN) {
            reply(device, header->unique, 0, &opened, sizeof opened);
        } else if (header->opcode == FUSE_READ && *serves_records) {
            size_t len = MIN(wanted->size, RECORDS * SIZE - MIN(wanted->offset, RECORDS * SIZE));
            for (size_t i = 0; i < len; i++) contents[i] = (wanted->offset + i) / SIZE;
            reply(device, header->unique, 0, contents, len);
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

// No header declares these aliases, but glibc exports them.
ssize_t __read(int, void *, size_t), __pread64(int, void *, size_t, off_t);

// Each of these asks for more bytes than the file has.
static ssize_t with_read(char *block) { return read(file, block, 2 * SIZE); }
static ssize_t with_pread(char *block) { return pread(file, block, 2 * SIZE, 0); }
static ssize_t with_read_alias(char *block) { return __read(file, block, 2 * SIZE); }
static ssize_t with_pread_alias(char *block) { return __pread64(file, block, 2 * SIZE, 0); }
static ssize_t with_readv(char *block) { return readv(file, (struct iovec[]){{block, 5}, {block + 5, SIZE}}, 2); }
static ssize_t with_preadv(char *block) { return preadv(file, (struct iovec[]){{block, 5}, {block + 5, SIZE}}, 2, 0); }
static ssize_t with_preadv2(char *block) { return preadv2(file, &(struct iovec){block, 2 * SIZE}, 1, -1, 0); }
static ssize_t with_syscall(char *block) { return syscall(SYS_read, file, block, 2 * SIZE); }
static ssize_t with_fread(char *block) { return 8 * fread(block, 8, SIZE / 4, fdopen(file, "r")); }

static ssize_t read_bytewise(FILE *stream, char *block) {
    size_t len = 0;
    for (int byte; (byte = getc(stream)) != EOF;) block[len++] = byte;
    return len;
}

static ssize_t with_a_stream_buffer(char *block) {
    FILE *stream = fdopen(file, "r");
    OK(setvbuf(stream, calloc(1, SIZE), _IOFBF, SIZE));
    return read_bytewise(stream, block);
}

// With an allocator such as jemalloc, stdio's own buffer lies in the heap.
static ssize_t with_getc(char *block) { return read_bytewise(fdopen(file, "r"), block); }

// A wide stream uses another table of functions. Its first read fills the whole buffer.
static ssize_t with_a_wide_stream(char *block) {
    FILE *stream = fdopen(file, "r");
    OK(setvbuf(stream, block, _IOFBF, SIZE));
    getwc(stream);
    return SIZE;
}

static void *read_after_cancellation(void *block) {
    OK(pthread_cancel(pthread_self()));
    return (void *)pread(file, block, 8, 0);
}

static atomic_int times_read[RECORDS];

// Reads whole records from the shared file position, until the file ends.
static void *read_records(void *number) {
    char *record = malloc(SIZE);
    struct iovec halves[] = {{record, SIZE / 2}, {record + SIZE / 2, SIZE / 2}};
    for (;;) {
        ssize_t len = (uintptr_t)number % 2 ? read(file, record, SIZE) : readv(file, halves, 2);
        if (len == 0) return NULL;
        CHECK(len == SIZE && memcmp(record, record + 1, SIZE - 1) == 0);
        times_read[(int)record[0]]++;
    }
}

int main(void) {
    ssize_t (*const ways[])(char *) = {
        with_read,  with_pread,           with_readv, with_preadv,        with_preadv2, with_syscall,
        with_fread, with_a_stream_buffer, with_getc,  with_a_wide_stream, with_read_alias, with_pread_alias,
    };
    fill(contents, SIZE, 1);
    serves_records = mmap(NULL, PAGE, READ_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    mount_file();
    use_up_local_memory();
    char *block = malloc(2 * SIZE);
    CHECK_IN_CLUSTER(block);
    for (size_t way = 0; way < COUNT(ways); way++) {
        file = open("direct", O_RDONLY);
        memset(block, 0, SIZE);
        CHECK(ways[way](block) == SIZE);
        CHECK(is_filled(block, SIZE, 1));
    }
    RETURNS(raw_error(SYS_pread64, file, (long)block, SIZE), ENOTSUP);
    CHECK(join(start_thread(read_after_cancellation, block)) == PTHREAD_CANCELED);
    struct aiocb request = {.aio_fildes = file, .aio_buf = block, .aio_nbytes = SIZE, .aio_lio_opcode = LIO_READ};
    FAILS(aio_read(&request), EINVAL);
    FAILS(lio_listio(LIO_WAIT, (struct aiocb *[]){NULL, &request}, 2, NULL), EINVAL);
    request.aio_buf = contents;
    request.aio_fildes = memfd_create("safe", 0);
    OK(lio_listio(LIO_WAIT, (struct aiocb *[]){&request}, 1, NULL));

    *serves_records = 1;
    file = open("direct", O_RDONLY);
    in_threads(8, read_records);
    for (int record = 0; record < RECORDS; record++) CHECK(times_read[record] == 1);
    CHECK(lseek(file, 0, SEEK_CUR) == RECORDS * SIZE);
}
