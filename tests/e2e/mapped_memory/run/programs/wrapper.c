// wrapper: a library that wraps pread, and reads from the start of the file whatever the offset is.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <unistd.h>

ssize_t pread(int file, void *buffer, size_t len, off_t offset) {
    (void)offset;
    ssize_t (*next)(int, void *, size_t, off_t) = dlsym(RTLD_NEXT, "pread");
    return next(file, buffer, len, 0);
}
