/* mcomp: shared memory for processes on many machines.
 *
 * Compile and link with `pkg-config --cflags --libs mcomp`. */

/** @file
 *
 * **Errors.** A function whose result is an `int` returns MCOMP_OK or an error code. Except for
 * MCOMP_KEY_REUSED, the codes are also the exit codes of the `mcomp` command. mcomp_error() and
 * mcomp_error_kind() then describe the failure. After MCOMP_UNKNOWN or MCOMP_BUG, the call might
 * have taken effect. After any other error, it had no effect on the cluster's memory.
 *
 * **Outages.** If a server is away, a call waits for it for up to `client.timeout` in mcomp.cfg.
 * If the server returns in time, the call takes effect exactly once. A call that has failed can't
 * take effect after the next successful call on the same memory.
 *
 * **Arguments.** Addresses, offsets and lengths are in bytes, and timeouts are in milliseconds.
 * Strings are NUL-terminated, and the library doesn't keep strings or buffers after a call has
 * returned. Pass NULL for an output that you don't need, unless the output is a new object.
 *
 * **Ownership.** You own the objects that the library returns. Free an `mcomp` with mcomp_close(),
 * an `mcomp_mapping` with mcomp_unmap(), and an `mcomp_pinned` with mcomp_unpin(). A call that
 * fails creates no object, so there is nothing to free.
 *
 * **Threads.** Any number of threads can use an object at once, as long as none of them frees it.
 * After a fork, both processes can keep using an `mcomp`. A read or write that stays within one
 * aligned block of 4 KiB is atomic.
 *
 * **Signals and unloading.** The library installs no signal handlers and never raises SIGPIPE. Its
 * threads block all signals except those caused by their own faults. It stays loaded after
 * dlclose(3), because its threads might still be running. For the same reason, use `-z nodelete`
 * when you link libmcomp.a into a shared library.
 *
 * **File descriptors.** Don't close the library's descriptors. The library only verifies the
 * descriptor of a connection that has been idle for 0.1 s, so it could send a request to whichever
 * file has reused the number.
 *
 * The exception is a forked child that hasn't called exec, where the library verifies descriptors
 * on every call. Such a child can close all descriptors between calls, as a daemon does with
 * closefrom(3), and keep using the library, whether or not its parent used the library too. */
#ifndef MCOMP_H
#define MCOMP_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

/* --- Errors --- */

/** The codes that functions return. */
enum {
    /** The call succeeded. */
    MCOMP_OK = 0,
    /** The allocation doesn't exist, or its name is already taken. */
    MCOMP_NO = 1,
    /** The call might have taken effect. Read the memory before you retry it. */
    MCOMP_UNKNOWN = 2,
    /** An argument is invalid, or a range is out of bounds. */
    MCOMP_USAGE = 64,
    /** A block is half written, or a checksum doesn't match. */
    MCOMP_BAD_DATA = 65,
    /** A server is unreachable, or has lost its memory. */
    MCOMP_UNAVAILABLE = 69,
    /** An internal error occurred. Please report it. */
    MCOMP_BUG = 70,
    /** There isn't enough free memory. */
    MCOMP_FULL = 73,
    /** A file operation or system call failed on this machine. */
    MCOMP_LOCAL_IO = 74,
    /** A later call might succeed. For example, a server is busy, or the memory was restored. */
    MCOMP_TRY_AGAIN = 75,
    /** The server has an incompatible version, or belongs to another cluster. */
    MCOMP_PROTOCOL = 76,
    /** Authentication failed, or the operation isn't allowed. */
    MCOMP_NOT_PERMITTED = 77,
    /** The configuration is missing or invalid. */
    MCOMP_CONFIGURATION = 78,
    /** The idempotency key belongs to a call with other arguments. */
    MCOMP_KEY_REUSED = 79,
    /** A server didn't reply in time, or a wait timed out. */
    MCOMP_TIMED_OUT = 124,
    /** mcomp_cancel() interrupted the call. */
    MCOMP_CANCELLED = 130
};

/** Returns the calling thread's last error as a message for the user, or an empty string before the
 * first error. The string belongs to the library, and stays valid until the thread's next error or
 * its exit. */
const char *mcomp_error(void);

/** Like mcomp_error(), but returns an identifier that programs can compare, such as
 * "not_found". */
const char *mcomp_error_kind(void);

/** Makes `message` the calling thread's last error, and returns MCOMP_USAGE. With this, a binding
 * for another language, such as mcomp.f90, reports the mistakes that only it can detect. */
int mcomp_usage_error(const char *message);

/* --- Clients and handles --- */

/** The version of the binary interface that this header describes. Any release can change it,
 * and programs must then be recompiled. */
#define MCOMP_ABI_VERSION 1

/** Returns the MCOMP_ABI_VERSION that the library was built with. */
uint32_t mcomp_abi_version(void);

/** A client for the whole cluster, from mcomp_connect(), or a handle for one allocation, from
 * mcomp_open(). */
typedef struct mcomp mcomp;

/** Creates a client from the configuration file or bundle at the path `config`. If `config` is
 * NULL, the library tries `$MCOMP_CONFIG`, ./mcomp.cfg, and the configuration that `mcomp join` has
 * installed. Connections are opened lazily, by the first call that needs each server. */
int mcomp_connect(const char *config, mcomp **cluster);

/** Creates a client without a configuration file, by asking a server about its cluster. `seeds` is
 * "HOST:PORT", or a comma-separated list of such addresses. `mcomp_connect(NULL, ...)` does the
 * same if `$MCOMP_SEEDS` is set. Other settings come from environment variables such as
 * `$MCOMP_SECURITY_SECRET_FILE`. */
int mcomp_connect_seeds(const char *seeds, mcomp **cluster);

/** Opens a handle for the allocation `name`. Returns MCOMP_NO if there is no such allocation.
 *
 * You can pass the handle to any function in place of `cluster`. Addresses are then offsets into
 * the allocation, and a call can never reach other memory. It fails with the error kind
 * "out_of_range" beyond the allocation's end, and with "not_found" once the allocation has been
 * freed, replaced, moved or shrunk. Functions that take a name still apply to the whole cluster. */
int mcomp_open(const mcomp *cluster, const char *name, mcomp **handle);

/** Returns the size in bytes of a handle's allocation, or of the cluster's address space, which in
 * a scratch cluster without a size far exceeds its memory. In the second case it asks the servers,
 * and returns the last known size if none replies. Returns 0 for NULL. */
uint64_t mcomp_size(const mcomp *cluster);

/** Frees a client or a handle. NULL is allowed. This doesn't free any allocation, and mappings and
 * other handles remain valid. */
void mcomp_close(mcomp *cluster);

/** After the cluster has been restored from a snapshot, calls fail with the error kind
 * "stale_epoch". Call this function to accept the restored memory, and then open your handles
 * again. */
int mcomp_reconnect(const mcomp *cluster);

/** Cancels calls. `mcomp_cancel(1)` makes all blocked calls in this process fail within 200 ms,
 * with MCOMP_CANCELLED or MCOMP_UNKNOWN. This also applies to later calls, until `mcomp_cancel(0)`.
 * The function is async-signal-safe.
 *
 * Two things can't be cancelled: mcomp_unmap() still writes back dirty pages, and an access to
 * mapped memory still waits for its page, even if a library call makes the access. */
void mcomp_cancel(int is_cancelled);

/* --- Allocations --- */

/** Allocates `size` bytes of zeroed memory under `name`. The allocation outlives this process,
 * until someone calls mcomp_free(). Returns MCOMP_NO if the name is taken, and MCOMP_FULL if there
 * isn't enough space.
 *
 * `*addr` receives a plain address in the whole cluster. Calls with plain addresses are unchecked:
 * once the allocation is freed, they reach the memory of its next owner. Prefer mcomp_open(), and
 * pass NULL for `addr`: the allocation is then split if no single server has room for it. */
int mcomp_alloc(const mcomp *cluster, const char *name, uint64_t size, uint64_t *addr);

/** Looks up the plain address and the size of the allocation `name`. Returns MCOMP_NO if there is
 * no such allocation. */
int mcomp_find(const mcomp *cluster, const char *name, uint64_t *addr, uint64_t *size);

/** Frees the allocation `name`. If `name` is NULL, `cluster` must be a handle, and its own
 * allocation is freed; you still have to close the handle. Fails with the error kind "fenced" if a
 * newer allocation has taken over the address. */
int mcomp_free(const mcomp *cluster, const char *name);

/** Like mcomp_alloc(), but allocates `rows` rows of `row_bytes` bytes, and divides them evenly
 * among the `count` servers whose IDs are in `servers`, in that order. After MCOMP_FULL, the
 * message names the server that has no space. A count of 0 means all servers, and lets other
 * servers take what a full server has no room for.
 *
 * The boundary between two servers always falls on a multiple of 4 KiB, and also between two rows
 * if that is possible nearby. If there are fewer rows or 4 KiB blocks than servers, the last
 * servers get nothing.
 *
 * An allocation that is split over several servers has no plain address, so pass NULL as `addr` to
 * mcomp_find(). Its handles and mappings work as usual. */
int mcomp_alloc_on(const mcomp *cluster, const char *name, uint64_t rows, uint64_t row_bytes,
                   const uint32_t *servers, size_t count);

/** Returns the number of shards of a handle's allocation, without contacting a server. A shard is a
 * contiguous range of the allocation that is stored on one server. */
size_t mcomp_shard_count(const mcomp *handle);

/** Describes one shard, without contacting a server: the `*len` bytes starting at `*offset` are
 * stored on `*server`. Shards are ordered by offset, and `index` must be less than
 * mcomp_shard_count(). */
int mcomp_shard(const mcomp *handle, size_t index, uint32_t *server, uint64_t *offset,
                uint64_t *len);

/** Finds the ID of the first server on this machine. Returns MCOMP_NO if there is none. */
int mcomp_local_server(const mcomp *cluster, uint32_t *server);

/* --- Arrays --- */

/** The maximum number of dimensions of an array. */
#define MCOMP_MAX_DIMS 64

/** Allocates a zeroed array that Python can attach, and opens a handle for it. `shape` holds the
 * lengths of the `ndim` dimensions, in elements. `order` is 'C' for row-major or 'F' for
 * column-major.
 *
 * `dtype` is a NumPy type name (bool, int8 to int64, uint8 to uint64, float16 to float64, complex64
 * or complex128), or a short form such as "f8".
 *
 * The remaining inputs are optional, so they can be NULL or 0.
 *
 * The array is divided among the `count` `servers`, as in mcomp_alloc_on(): along its first
 * dimension in order 'C', and along its last one in order 'F'. If you list none, it is only split
 * if `flags` includes MCOMP_SPLIT, or no single server has room for it.
 *
 * Unless `maxshape` is NULL, the array can grow up to these `ndim` lengths with mcomp_append().
 * They can differ from `shape` only in the first dimension, and `order` must be 'C'. All the memory
 * is reserved at once.
 *
 * Unless `dims` is NULL, it holds a name for each dimension, which Python and xarray see too. */
int mcomp_create_array(const mcomp *cluster, const char *name, const char *dtype, char order,
                       size_t ndim, const uint64_t *shape, const uint64_t *maxshape,
                       const char *const *dims, const uint32_t *servers, size_t count, int flags,
                       mcomp **handle);

/** The flags for mcomp_create_array(). Combine them with `|`, or pass 0. */
enum {
    /** Atomically replaces any allocation that has the name. The cluster briefly needs room for
     * both, and handles for the old one then fail with the error kind "not_found". */
    MCOMP_REPLACE = 1,
    /** Divides the array among all servers, if none are listed. */
    MCOMP_SPLIT = 2
};

/** Like mcomp_open(), but for an array, whose `ndim` lengths are stored in `shape`. Returns
 * MCOMP_USAGE unless the array has this dtype and number of dimensions, and its elements are
 * contiguous in this order.
 *
 * For an array that was created with `maxshape`, this function, mcomp_describe_array() and the
 * patch functions first read the current length, which costs a round trip. They report that length,
 * and reject a patch that reaches beyond it. */
int mcomp_open_array(const mcomp *cluster, const char *name, const char *dtype, char order,
                     size_t ndim, uint64_t *shape, mcomp **handle);

/** Describes an array of any type that mcomp_create_array() accepts, including one whose rows
 * Python has padded with `align_rows`. `*dtype` receives a static string such as "float64". `shape`
 * and `strides` must each have room for MCOMP_MAX_DIMS numbers. Strides are in bytes, so element
 * (i, j) is at the offset `i * strides[0] + j * strides[1]`. */
int mcomp_describe_array(const mcomp *handle, const char **dtype, size_t *ndim, uint64_t *shape,
                         uint64_t *strides);

/** Finds the name of an array's dimension `axis`, which counts from 0. `*name` receives a string
 * that is valid until you close the handle, or NULL if the array has no dimension names. */
int mcomp_dim_name(const mcomp *array, size_t axis, const char **name);

/* --- Reads and writes --- */

/** Reads the `len` bytes starting at `addr` into a buffer. The buffer can lie in a mapping, even
 * one that overlaps these bytes; the call then behaves like memmove(3). Reading into a read-only
 * mapping returns MCOMP_USAGE. */
int mcomp_read(const mcomp *cluster, uint64_t addr, void *into, size_t len);

/** Writes `len` bytes from `data` to the memory starting at `addr`. As with mcomp_read(), the
 * buffer can lie in a mapping. */
int mcomp_write(const mcomp *cluster, uint64_t addr, const void *data, size_t len);

/** Sets each of the `len` bytes starting at `addr` to `byte`. */
int mcomp_fill(const mcomp *cluster, uint64_t addr, uint64_t len, uint8_t byte);

/** Reads `len` bytes at each of `count` offsets. The buffer receives these ranges back to back,
 * `count * len` bytes in total, and can lie in a mapping.
 *
 * All offsets are checked before anything is sent. Up to 8,192 ranges and 64 MiB take a single
 * round trip, in which a repeated range travels once. The part of a range that lies within one
 * 4 KiB block is accessed atomically. */
int mcomp_gather(const mcomp *cluster, const uint64_t *offsets, size_t count, size_t len,
                 void *into);

/** Like mcomp_gather(), but writes the ranges from `data`. If they overlap, the last one wins. */
int mcomp_scatter(const mcomp *cluster, const uint64_t *offsets, size_t count, size_t len,
                  const void *data);

/* --- Accumulation --- */

/** Like mcomp_scatter(), but instead of overwriting each element, the servers combine it with the
 * corresponding element of `data`, using `op`. The offsets and `len` must be multiples of the
 * element size. Repeated offsets accumulate, integers wrap around, and NaN propagates. The
 * operands of a repeated offset are combined before they are sent, which affects the rounding of
 * floats.
 *
 * Each element is updated atomically, but the call as a whole is not atomic. */
int mcomp_accumulate(const mcomp *cluster, int op, int element, const uint64_t *offsets,
                     size_t count, size_t len, const void *data);

/** The operations for mcomp_accumulate() and mcomp_accumulate_patch(). */
enum {
    /** Adds the operand to the element. */
    MCOMP_ADD = 1,
    /** Keeps the smaller of the element and the operand. */
    MCOMP_MIN,
    /** Keeps the larger of the element and the operand. */
    MCOMP_MAX
};

/** The element types for mcomp_accumulate(). */
enum {
    /** The elements are `int8_t`. */
    MCOMP_INT8 = 1,
    /** The elements are `int16_t`. */
    MCOMP_INT16,
    /** The elements are `int32_t`. */
    MCOMP_INT32,
    /** The elements are `int64_t`. */
    MCOMP_INT64,
    /** The elements are `uint8_t`. */
    MCOMP_UINT8,
    /** The elements are `uint16_t`. */
    MCOMP_UINT16,
    /** The elements are `uint32_t`. */
    MCOMP_UINT32,
    /** The elements are `uint64_t`. */
    MCOMP_UINT64,
    /** The elements are `float`. */
    MCOMP_FLOAT32,
    /** The elements are `double`. */
    MCOMP_FLOAT64,
    /** The elements are IEEE 754 floats of 16 bits, such as `_Float16`. */
    MCOMP_FLOAT16,
    /** The elements are the upper 16 bits of a `float`, such as `__bf16`. */
    MCOMP_BFLOAT16
};

/* --- Patches --- */

/** Copies a patch, which is a rectangular section of an array, into a buffer. The patch has
 * `count[d]` elements in dimension d, beginning at the index `start[d]`. It can be empty.
 *
 * `dtype`, `order` and `ld` describe the buffer. `dtype` and `ndim` must be those of the array.
 * `order` is 'C' or 'F', and the elements are transposed if the array has the other order.
 *
 * `ld` is NULL if the buffer has exactly the shape of the patch. Otherwise it holds the buffer's
 * `ndim - 1` leading dimensions, in elements, as in Global Arrays: all its lengths except the first
 * in order 'C', or except the last in order 'F'. The rest of the buffer is not accessed. So this
 * reads rows 100 to 109 and columns 40 to 44 of a matrix into the middle of `double tile[16][8]`:
 *
 *     uint64_t start[] = {100, 40}, count[] = {10, 5}, ld[] = {8};
 *     mcomp_get_patch(matrix, "float64", 'C', 2, start, count, &tile[3][1], ld);
 *
 * The servers expand the patch, so only its own bytes cross the network, in one round trip. Each
 * element is accessed atomically, but the call as a whole is not atomic. */
int mcomp_get_patch(const mcomp *array, const char *dtype, char order, size_t ndim,
                    const uint64_t *start, const uint64_t *count, void *into, const uint64_t *ld);

/** Like mcomp_get_patch(), but copies the buffer into the patch. When the call returns, every
 * process sees the new elements. */
int mcomp_put_patch(const mcomp *array, const char *dtype, char order, size_t ndim,
                    const uint64_t *start, const uint64_t *count, const void *data,
                    const uint64_t *ld);

/** Like mcomp_put_patch(), but combines the elements with those of the array, as mcomp_accumulate()
 * does. Complex numbers only support MCOMP_ADD, and bool supports no operation. */
int mcomp_accumulate_patch(const mcomp *array, int op, const char *dtype, char order, size_t ndim,
                           const uint64_t *start, const uint64_t *count, const void *data,
                           const uint64_t *ld);

/** Adds `count[0]` rows to the end of an array that was created with `maxshape`, and stores the
 * index of the first one in `*first`. The other lengths in `count` must be those of the array. The
 * buffer is described as for mcomp_put_patch().
 *
 * The call is atomic: readers and snapshots see either all of the new rows or none. Appenders in
 * all languages take turns through a lock, which costs five round trips per call. If one of them is
 * stopped or killed, the others continue after at most 10 s, and a stopped one later fails with the
 * error kind "fenced". Returns MCOMP_USAGE if the rows would exceed `maxshape`.
 *
 * The first call starts a thread, which keeps this client's turn alive. mcomp_close() of the
 * client's last array stops it, and waits for the servers to confirm that. */
int mcomp_append(const mcomp *array, const char *dtype, char order, size_t ndim,
                 const uint64_t *count, const void *data, const uint64_t *ld, uint64_t *first);

/** Finds the patch of an array that the servers on this machine hold. `start` and `count` each
 * receive `ndim` numbers. The patch is a range of the dimension along which the array is split (see
 * mcomp_create_array()), and its count there can be 0. A row or column that spans two servers
 * belongs to the server with its first byte.
 *
 * Returns MCOMP_USAGE if these servers hold several ranges that are not adjacent. */
int mcomp_local_patch(const mcomp *array, size_t ndim, uint64_t *start, uint64_t *count);

/** Like mcomp_local_patch(), but finds the patch that the server with the ID `server` holds. */
int mcomp_server_patch(const mcomp *array, uint32_t server, size_t ndim, uint64_t *start,
                       uint64_t *count);

/* --- Idempotency keys --- */

/** Like mcomp_accumulate_patch() with MCOMP_ADD, but counts only once, however many threads and
 * processes make this call with this `key`. So a program that is run again can repeat its calls.
 *
 * A key is any string, such as the path of an input file, and is the same key as that string in
 * Python's `once=`. It belongs to the array until mcomp_forget(), and is in its snapshots. If the
 * key's call has finished, this one sends no data. If that call was interrupted or is still
 * running, this one adds what is missing. So after MCOMP_UNKNOWN, repeat the call. With replicas,
 * an interrupted call can't be resumed, and each repetition returns MCOMP_UNKNOWN without adding.
 *
 * `check_values` is normally 1. Pass 0 if your results vary between runs, as the last digits from a
 * GPU do. The call then only needs the same positions as the key's first call, whatever that one
 * has passed, and each element gets its value from exactly one attempt.
 *
 * Returns MCOMP_KEY_REUSED if the key belongs to a call with other elements or values, and
 * MCOMP_FULL if a server of the array has no room for more keys. */
int mcomp_accumulate_patch_once(const mcomp *array, const char *key, int check_values,
                                const char *dtype, char order, size_t ndim, const uint64_t *start,
                                const uint64_t *count, const void *data, const uint64_t *ld);

/** Like mcomp_accumulate_patch_once(), but adds row i of the buffer to row `rows[i]` of the array,
 * for each i below `count[0]`. The other lengths in `count` must be those of the array. The rows of
 * a vector are its elements, and repeated rows accumulate. */
int mcomp_accumulate_rows_once(const mcomp *array, const char *key, int check_values,
                               const char *dtype, char order, size_t ndim, const uint64_t *rows,
                               const uint64_t *count, const void *data, const uint64_t *ld);

/** Like mcomp_append(), but with a key as in mcomp_accumulate_patch_once(). Every repetition gets
 * the same `*first`. An interrupted append can be repeated with replicas too. */
int mcomp_append_once(const mcomp *array, const char *key, int check_values, const char *dtype,
                      char order, size_t ndim, const uint64_t *count, const void *data,
                      const uint64_t *ld, uint64_t *first);

/** For each of the `count` keys, stores 0 in `is_pending` if its call has finished, and otherwise
 * 1. That includes keys which were never used. */
int mcomp_pending(const mcomp *array, const char *const *keys, size_t count, int *is_pending);

/** Drops all keys of an array, so that each can be used again. Call it between two rounds of a job,
 * because a keyed addition that is running meanwhile can fail half done. */
int mcomp_forget(const mcomp *array);

/* --- Atomics, signals and barriers --- */

/** Atomically adds `delta` to the 64-bit word at `addr`, which must be a multiple of 8. `*previous`
 * receives the word's old value. */
int mcomp_fetch_add(const mcomp *cluster, uint64_t addr, uint64_t delta, uint64_t *previous);

/** Atomically stores `desired` in the 64-bit word at `addr` if the word equals `expected`. `addr`
 * must be a multiple of 8, and `*previous` receives the word's old value. The call returns MCOMP_OK
 * even if the comparison fails, so compare `*previous` with `expected` to see whether it has stored
 * anything. */
int mcomp_compare_exchange(const mcomp *cluster, uint64_t addr, uint64_t expected, uint64_t desired,
                           uint64_t *previous);

/** Writes like mcomp_write(), and then increments the 64-bit word at the address `counter` in
 * `counters`, which can be a different handle. The counter is incremented only after a complete
 * write, so whoever sees the new count also sees the data.
 *
 * This takes one round trip if `len` is at most 1 MiB and the data and the counter are on the same
 * unreplicated server, and two otherwise. */
int mcomp_write_signal(const mcomp *cluster, uint64_t addr, const void *data, size_t len,
                       const mcomp *counters, uint64_t counter);

/** A timeout that never expires. */
#define MCOMP_FOREVER UINT64_MAX

/** Sleeps until the 64-bit word at `addr` differs from `seen`, and stores the word in `*value`.
 * Returns MCOMP_TIMED_OUT after `timeout_ms`, which can be MCOMP_FOREVER. Any call that modifies
 * the word wakes its waiters. */
int mcomp_wait(const mcomp *cluster, uint64_t addr, uint64_t seen, uint64_t timeout_ms,
               uint64_t *value);

/** Like mcomp_wait(), but sleeps until the word is at least `minimum`. */
int mcomp_wait_at_least(const mcomp *cluster, uint64_t addr, uint64_t minimum, uint64_t timeout_ms,
                        uint64_t *value);

/** Wakes the waiters on the word at `addr`. Call this after storing to the word through a mapping.
 * Otherwise the waiters can take up to a second to notice the store. */
int mcomp_notify(const mcomp *cluster, uint64_t addr);

/** Waits until `parties` callers have arrived at the barrier, which takes two round trips. The
 * barrier lives in the 64-bit word at `addr`, which must be zero before its first use, and it can
 * be reused for any number of rounds. Its value is opaque, and arrivals from before a restore
 * don't count. After MCOMP_TIMED_OUT, the caller's arrival has been withdrawn, so the call can be
 * retried. Pass an allocation's handle: with a plain address, each call also looks the allocation
 * up, which takes more round trips and needs a majority of the servers. */
int mcomp_barrier(const mcomp *cluster, uint64_t addr, uint32_t parties, uint64_t timeout_ms);

/* --- Snapshots --- */

/** Saves all of the cluster's memory to a file, and waits until that is done. The file shows a
 * single instant, and includes earlier stores to mappings. Other processes keep running, so for a
 * checkpoint, let them wait at a barrier.
 *
 * `*path` receives the file's path on the machine that wrote it. The string belongs to the library,
 * and stays valid until the thread's next snapshot or its exit. Warnings go to stderr.
 *
 * Returns MCOMP_USAGE in a scratch cluster that was started without `--resume` or `--snapshots`,
 * because it would delete the file when it ends. Returns MCOMP_NOT_PERMITTED unless the client has
 * the admin role, and MCOMP_BAD_DATA if a failure has left the file incomplete. A call that fails
 * can still leave a file. */
int mcomp_snapshot(const mcomp *cluster, const char **path);

/** Like mcomp_snapshot, but also works in a scratch cluster without a snapshot folder, which
 * deletes the file when it ends. */
int mcomp_temporary_snapshot(const mcomp *cluster, const char **path);

/* --- Mappings --- */

/** Cluster memory that mcomp_map() has mapped into this process. */
typedef struct mcomp_mapping mcomp_mapping;

/** Maps memory into this process. `place` is "NAME", or "NAME[FROM:TO]" for a byte range. If
 * `place` is NULL, `cluster` must be a handle, and its whole allocation is mapped. `*data` and
 * `*len` receive the memory's address and size, which are valid until mcomp_unmap(). Replicated
 * memory can't be mapped.
 *
 * While a server is unresponsive, accesses to its memory wait, for at most `mapping.wait_max` in
 * mcomp.cfg. They raise SIGBUS after that time, or if the memory was restored or lost. A forked
 * child must call mcomp_renew_after_fork() before it accesses the memory. */
int mcomp_map(const mcomp *cluster, const char *place, mcomp_mapping **mapping, void **data,
              size_t *len);

/** Like mcomp_map(), but read-only. Any store to the memory raises SIGSEGV. */
int mcomp_map_read_only(const mcomp *cluster, const char *place, mcomp_mapping **mapping,
                        const void **data, size_t *len);

/** Like mcomp_map(), but places the first page at `start`, which must be a multiple of 4096.
 * Programs that choose the same `start` can store raw pointers in the shared memory. Fails if any
 * of the pages is already in use. The addresses around 0x600000000000 are usually free. */
int mcomp_map_at(const mcomp *cluster, const char *place, void *start, mcomp_mapping **mapping,
                 void **data, size_t *len);

/** Maps the parent's memory again in a forked child, at the same address. Until then, any access in
 * the child raises SIGSEGV. No other thread is allowed to use `mapping` during this call. In a
 * process that already has the memory, this does nothing. */
int mcomp_renew_after_fork(mcomp_mapping *mapping);

/** Fetches the `len` bytes starting at `offset` in the mapping, in large sequential transfers. This
 * saves round trips if you are about to access them in a random order. */
int mcomp_prefetch(const mcomp_mapping *mapping, size_t offset, size_t len);

/** Mapped pages that mcomp_pin() keeps in this process for the duration of a system call. */
typedef struct mcomp_pinned mcomp_pinned;

/** Keeps the pages of the `len` bytes starting at `offset` in this process, so that read(2),
 * O_DIRECT and io_uring can use them as a buffer. Anyone else who needs the pages waits in the
 * meantime. The mapping must be writable. mcomp_read() and mcomp_write() need no pin.
 *
 * A pin expires after 1.5 s, or after two fifths of `mapping.lease` in mcomp.cfg if that is
 * shorter. */
int mcomp_pin(const mcomp_mapping *mapping, size_t offset, size_t len, mcomp_pinned **pinned);

/** Releases the pin and frees `pinned`, even if the call fails. If the pin had already expired,
 * this fails with the error kind "map", and you must repeat the IO that used the pages. */
int mcomp_unpin(mcomp_pinned *pinned);

/** Waits until this thread's earlier stores to the mapping have reached the servers. If a server is
 * down, this keeps waiting for it. */
int mcomp_sync(const mcomp_mapping *mapping);

/** Unmaps the memory and frees `mapping`. NULL is allowed.
 *
 * This waits until the stores have reached the servers, but gives up after four fifths of
 * `mapping.lease` in mcomp.cfg without progress. The remaining stores then stay with the
 * `mcomp pager` process that caches them on this machine. exit(3) does the same for all
 * mappings. */
void mcomp_unmap(mcomp_mapping *mapping);

#ifdef __cplusplus
}
#endif

#endif
