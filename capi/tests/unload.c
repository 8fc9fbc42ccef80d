/* A mapping continues after dlclose of the library, whose path is the argument. */
#include <assert.h>
#include <dlfcn.h>
#include <mcomp.h>
#include <pthread.h>

#define CALL(function, ...) assert(!((__typeof__(&function))dlsym(library, #function))(__VA_ARGS__))

static void *library;

/* A thread that has used the library keeps it loaded until its own end. */
static void *map(void *data) {
    mcomp *cluster;
    mcomp_mapping *mapping;
    CALL(mcomp_connect, NULL, &cluster);
    CALL(mcomp_map, cluster, "word", &mapping, &data, NULL);
    return data;
}

int main(int argc, char **argv) {
    pthread_t thread;
    void *data;
    assert(argc == 2 && (library = dlopen(argv[1], RTLD_NOW)));
    assert(!pthread_create(&thread, NULL, map, NULL) && !pthread_join(thread, &data));
    assert(!dlclose(library) && dlopen(argv[1], RTLD_NOW | RTLD_NOLOAD));
    *(char *)data = 7;
    return 0;
}
