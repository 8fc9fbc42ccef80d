/* mcomp: shared memory for processes on many machines. Compile with `pkg-config --cflags --libs mcomp`.
 *
 * A function that returns int returns 0, or the exit code that the command `mcomp` has for the failure. After
 * MCOMP_UNKNOWN the call may have had an effect. Pointers for results may be NULL, except those for handles.
 *
 * One `mcomp` serves all threads, and both processes after a fork. Addresses and lengths are in bytes. Times are in
 * milliseconds. A call inside one block of 4 KiB is atomic.
 *
 * The library installs no signal handler, raises no SIGPIPE, and its threads block all signals except faults. It stays
 * loaded after dlclose(3). Link a shared library that contains libmcomp.a with `-z nodelete`.
 *
 * The child of a fork may close all descriptors at any time between calls, as with closefrom(3), and may go on using the
 * library. That holds until it calls exec, also if the fork came before the first call. Any other process must leave the
 * descriptors of the library open. It replaces a closed connection only if that was idle for 0.1 s. Otherwise a request
 * goes to the file that has the number now.
 */
#ifndef MCOMP_H
#define MCOMP_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#define MCOMP_ABI_VERSION 1
#define MCOMP_FOREVER UINT64_MAX
#define MCOMP_MAX_DIMS 32

enum {
    MCOMP_OK = 0,
    MCOMP_NO = 1, /* the name is missing or taken */
    MCOMP_UNKNOWN = 2,
    MCOMP_USAGE = 64,
    MCOMP_BAD_DATA = 65,
    MCOMP_UNAVAILABLE = 69,
    MCOMP_BUG = 70,
    MCOMP_FULL = 73,
    MCOMP_LOCAL_IO = 74,
    MCOMP_TRY_AGAIN = 75,
    MCOMP_PROTOCOL = 76,
    MCOMP_NOT_PERMITTED = 77,
    MCOMP_CONFIGURATION = 78,
    MCOMP_TIMED_OUT = 124,
    MCOMP_CANCELLED = 130
};

typedef struct mcomp mcomp;
typedef struct mcomp_mapping mcomp_mapping;
typedef struct mcomp_pinned mcomp_pinned;

/* MCOMP_ABI_VERSION of the library. It changes when existing programs would break. */
uint32_t mcomp_abi_version(void);

/* The last failure of this thread as a sentence, and as a stable word such as "not_found". Both are empty before the
 * first failure, and stay valid until the next one. */
const char *mcomp_error(void);
const char *mcomp_error_kind(void);

/* Reads the file or bundle `config`; with NULL, $MCOMP_CONFIG, ./mcomp.cfg or that of `mcomp join`. Later calls connect. */
int mcomp_connect(const char *config, mcomp **cluster);
/* Asks servers for the cluster, in place of a file. `seeds` is "HOST:PORT", or several with commas. mcomp_connect with NULL
 * does the same with $MCOMP_SEEDS, if that is set. Variables such as $MCOMP_SECURITY_SECRET_FILE set the other keys. */
int mcomp_connect_seeds(const char *seeds, mcomp **cluster);
/* Makes a handle of the allocation `name`. All functions accept it in place of `cluster`. Their addresses are then offsets
 * in the allocation, and they never reach other memory. They fail with the kind "out_of_range" beyond its end, and with
 * "not_found" after it was freed, replaced, moved or shrunk. Functions for names still work on the whole cluster. */
int mcomp_open(const mcomp *cluster, const char *name, mcomp **handle);
/* Bytes of the handle's allocation, or of the whole cluster, for which it asks the servers. 0 for NULL. */
uint64_t mcomp_size(const mcomp *cluster);
/* Frees a result of mcomp_connect or mcomp_open, or NULL. Allocations, mappings and other handles stay. */
void mcomp_close(mcomp *cluster);
/* Accepts the present memory after the failure "stale_epoch", which follows a restore. Open handles again. */
int mcomp_reconnect(const mcomp *cluster);
/* After mcomp_cancel(1), all calls of this process that wait fail within 200 ms, until mcomp_cancel(0). They return
 * MCOMP_CANCELLED or MCOMP_UNKNOWN. A signal handler may call this. mcomp_unmap still delivers its stores, and an access
 * to mapped memory still waits for its page, also inside a call. */
void mcomp_cancel(int is_cancelled);

/* Allocates zeros, which stay until mcomp_free. *addr is a raw address of the whole cluster, here and in mcomp_find. Calls
 * with raw addresses are unchecked: after a free they reach the memory of its next owner. So prefer mcomp_open. */
int mcomp_alloc(const mcomp *cluster, const char *name, uint64_t size, uint64_t *addr);
int mcomp_find(const mcomp *cluster, const char *name, uint64_t *addr, uint64_t *size);
/* With NULL for `name`, frees the allocation of a handle. The kind is "fenced" if a later one has its address. */
int mcomp_free(const mcomp *cluster, const char *name);

/* Like mcomp_alloc for `rows` rows of `row_bytes` bytes, divided equally among `count` servers in the given order. A count of
 * 0 means all servers. MCOMP_FULL names the server that has no room. Servers meet at the border of a block, and at that of a
 * row if one is near. With fewer rows or blocks than servers, the last servers get nothing. An allocation on several servers
 * is split: it has no raw address, so mcomp_find needs NULL for `addr`. Its handles and mappings work as usual. */
int mcomp_alloc_on(const mcomp *cluster, const char *name, uint64_t rows, uint64_t row_bytes, const uint32_t *servers,
                   size_t count);
/* A shard is the *len bytes from *offset on, whose home is *server. The shards of a handle are in the order of its bytes. */
size_t mcomp_shard_count(const mcomp *handle);
int mcomp_shard(const mcomp *handle, size_t index, uint32_t *server, uint64_t *offset, uint64_t *len);
/* Finds the first server on this machine, or returns MCOMP_NO. */
int mcomp_local_server(const mcomp *cluster, uint32_t *server);

/* Allocates an array of zeros that Python can attach, and makes its handle. `dtype` is one of NumPy's bool, int8 to int64,
 * uint8 to uint64, float16 to float64, complex64 and complex128, or a short form such as "f8". In order 'C' the last index runs
 * fastest, in order 'F' the first one. */
int mcomp_create_array(const mcomp *cluster, const char *name, const char *dtype, char order, size_t ndim,
                       const uint64_t *shape, mcomp **handle);
/* Like mcomp_create_array, with the servers of mcomp_alloc_on. Several servers divide the first dimension, in order 'C' only. */
int mcomp_create_array_on(const mcomp *cluster, const char *name, const char *dtype, char order, size_t ndim,
                          const uint64_t *shape, const uint32_t *servers, size_t count, mcomp **handle);
/* Like mcomp_open, and stores the `ndim` lengths of the array in `shape`. Returns MCOMP_USAGE unless the array has this dtype
 * and this number of dimensions, and its elements follow each other in this order without gaps. */
int mcomp_open_array(const mcomp *cluster, const char *name, const char *dtype, char order, size_t ndim, uint64_t *shape,
                     mcomp **handle);
/* Describes any array of the types above, also one with `align_rows`. *dtype is a name such as "float64", and stays valid.
 * `shape` and `strides` have space for MCOMP_MAX_DIMS numbers. Element (i, j) has the offset i * strides[0] + j * strides[1]. */
int mcomp_describe_array(const mcomp *handle, const char **dtype, size_t *ndim, uint64_t *shape, uint64_t *strides);

/* The buffer may lie in a mapping, also in one of the same bytes. The result is that of memmove(3). A read
 * into a read-only mapping returns MCOMP_USAGE. */
int mcomp_read(const mcomp *cluster, uint64_t addr, void *into, size_t len);
int mcomp_write(const mcomp *cluster, uint64_t addr, const void *data, size_t len);
int mcomp_fill(const mcomp *cluster, uint64_t addr, uint64_t len, uint8_t byte);

/* Reads or writes a run of `len` bytes at each of `count` offsets. The buffer has the runs one after the other, and may lie in
 * a mapping. Up to 4,096 runs and 1 MiB for each server take one round trip. All offsets are checked first. The part of a run
 * in one block is atomic. The last of several runs for the same bytes wins. */
int mcomp_gather(const mcomp *cluster, const uint64_t *offsets, size_t count, size_t len, void *into);
int mcomp_scatter(const mcomp *cluster, const uint64_t *offsets, size_t count, size_t len, const void *data);

/* Like mcomp_scatter, but the servers combine each element with the one in `data`. Offsets and `len` are multiples of the
 * element's size. Every duplicate counts, integers wrap around, and NaN propagates. Each element changes atomically, the call
 * does not. Nothing counts twice: the call waits for `client.timeout` while a server restarts, and then continues. */
enum { MCOMP_ADD = 1, MCOMP_MIN, MCOMP_MAX };
enum {
    MCOMP_INT8 = 1, MCOMP_INT16, MCOMP_INT32, MCOMP_INT64,
    MCOMP_UINT8, MCOMP_UINT16, MCOMP_UINT32, MCOMP_UINT64,
    MCOMP_FLOAT32, MCOMP_FLOAT64
};
int mcomp_accumulate(const mcomp *cluster, int op, int type, const uint64_t *offsets, size_t count, size_t len,
                     const void *data);

/* Atomic operations on a word of 8 aligned bytes. The exchange has happened if *previous == expected. */
int mcomp_fetch_add(const mcomp *cluster, uint64_t addr, uint64_t delta, uint64_t *previous);
int mcomp_compare_exchange(const mcomp *cluster, uint64_t addr, uint64_t expected, uint64_t desired, uint64_t *previous);

/* Writes like mcomp_write, and then adds 1 to the word at `counter` in `counters`. The word never grows after an incomplete
 * write. Up to 1 MiB take one round trip if one server without replicas has the bytes and the word, and otherwise two. */
int mcomp_write_signal(const mcomp *cluster, uint64_t addr, const void *data, size_t len, const mcomp *counters,
                       uint64_t counter);
/* Sleeps until the word differs from `seen` or reaches `minimum`, or returns MCOMP_TIMED_OUT. Each call that changes the word
 * wakes its waiters. A store through a mapping needs mcomp_notify, or is found within a second. */
int mcomp_wait(const mcomp *cluster, uint64_t addr, uint64_t seen, uint64_t timeout_ms, uint64_t *value);
int mcomp_wait_at_least(const mcomp *cluster, uint64_t addr, uint64_t minimum, uint64_t timeout_ms, uint64_t *value);
int mcomp_notify(const mcomp *cluster, uint64_t addr);
/* Waits until `parties` callers have arrived at the word, which is zero before its first use. That takes two round trips. */
int mcomp_barrier(const mcomp *cluster, uint64_t addr, uint32_t parties, uint64_t timeout_ms);

/* Maps `place`, which is NAME or NAME[FROM:TO], as *len bytes at *data. With NULL, maps the allocation of a handle. The
 * child of a fork must renew it. An access waits while its server does not reply, at most for `mapping.wait_max`. */
int mcomp_map(const mcomp *cluster, const char *place, mcomp_mapping **mapping, void **data, size_t *len);
/* Like mcomp_map. Each store to the memory is a SIGSEGV. */
int mcomp_map_read_only(const mcomp *cluster, const char *place, mcomp_mapping **mapping, const void **data, size_t *len);
/* Like mcomp_map, with the first page at `start`, which is a multiple of 4096. Programs that choose the same `start` can keep
 * raw pointers in the memory. Fails if the program uses one of the pages. Those around 0x600000000000 are usually free. */
int mcomp_map_at(const mcomp *cluster, const char *place, void *start, mcomp_mapping **mapping, void **data, size_t *len);
/* Gives the child of a fork the memory of its parent's mapping, at the same address. Before that, each access is a SIGSEGV.
 * No other thread may use `mapping` meanwhile. In the process that has the memory, it does nothing. */
int mcomp_renew_after_fork(mcomp_mapping *mapping);
/* Fetches `len` bytes from `offset` on in large runs. That saves round trips before loads in another order. */
int mcomp_prefetch(const mcomp_mapping *mapping, size_t offset, size_t len);
/* Keeps the pages of these bytes with this process, so that read(2), O_DIRECT and io_uring can use them. Others that need
 * them wait meanwhile. A pin lasts 1.5 s, or two fifths of `mapping.lease` if that is less. The mapping must be writable. */
int mcomp_pin(const mcomp_mapping *mapping, size_t offset, size_t len, mcomp_pinned **pinned);
/* Ends and frees the pin. Fails with the kind "map" if it had ended before: repeat the input or output then. */
int mcomp_unpin(mcomp_pinned *pinned);
/* Waits until the servers have all earlier stores, also through an outage. */
int mcomp_sync(const mcomp_mapping *mapping);
/* Ends the mapping, which may be NULL. Waits until the servers have its stores, for at most four fifths of `mapping.lease`
 * without progress. The pager keeps them after that. exit(3) does the same for all mappings. */
void mcomp_unmap(mcomp_mapping *mapping);

#ifdef __cplusplus
}
#endif

#endif
