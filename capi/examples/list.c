/* A linked list in shared memory. It uses raw pointers, and programs on any machine can extend it.
 *
 *   mcomp alloc 1MiB --name list
 *   left$  ./list apples pears      # pears apples
 *   right$ ./list plums             # plums pears apples
 *
 * Every program maps the memory at the same address, so a pointer into it is valid in all of them.
 */
#include <mcomp.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>

#define START ((void *)0x600000000000)

struct node {
    struct node *next;
    char word[56];
};

struct list {
    _Atomic(struct node *) first;
    atomic_size_t used;
    struct node nodes[];
};

static void fail(int code, const char *reason) {
    fprintf(stderr, "list: %s\n", reason);
    exit(code);
}

static void check(int code) {
    if (code != MCOMP_OK) fail(code, mcomp_error());
}

int main(int argc, char **argv) {
    mcomp *cluster;
    mcomp_mapping *mapping;
    void *data;
    size_t len;
    check(mcomp_connect(NULL, &cluster));
    check(mcomp_map_at(cluster, "list", START, &mapping, &data, &len));
    struct list *list = data;

    for (int i = 1; i < argc; i++) {
        size_t index = atomic_fetch_add(&list->used, 1);
        if (sizeof *list + (index + 1) * sizeof(struct node) > len)
            fail(MCOMP_FULL, "the list is full");
        struct node *node = &list->nodes[index];
        snprintf(node->word, sizeof node->word, "%s", argv[i]);
        node->next = list->first;
        while (!atomic_compare_exchange_weak(&list->first, &node->next, node)) {}
    }
    for (struct node *node = list->first; node; node = node->next)
        printf("%s%c", node->word, node->next ? ' ' : '\n');

    mcomp_unmap(mapping);
    mcomp_close(cluster);
    return 0;
}
