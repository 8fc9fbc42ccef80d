// boost CASE SIDE: Boost.Interprocess as its manual shows it, between two processes whose sides are 0 and 1.
#include <boost/interprocess/allocators/allocator.hpp>
#include <boost/interprocess/containers/map.hpp>
#include <boost/interprocess/ipc/message_queue.hpp>
#include <boost/interprocess/managed_shared_memory.hpp>
#include <boost/interprocess/sync/named_mutex.hpp>
#include <cassert>
#include <cstring>
#include <thread>

using namespace boost::interprocess;

static int side;

// Two queues, one for each direction.
class Link {
    message_queue in{open_or_create, name(side), 4, sizeof(void *)};
    message_queue out{open_or_create, name(!side), 4, sizeof(void *)};

    static const char *name(int receiver) { return receiver == 0 ? "t-queue-0" : "t-queue-1"; }

public:
    // Sends a raw pointer, and returns that of the other side.
    template <class T> T *trade(T *own) {
        T *other;
        size_t len;
        unsigned priority;
        out.send(&own, sizeof own, 0);
        in.receive(&other, sizeof other, len, priority);
        return other;
    }

    void meet() { trade<void>(nullptr); }

    ~Link() { message_queue::remove(name(side)); }
};

static void containers(Link &link) {
    const int count = 200;
    for (char *message = nullptr; message != (char *)count; message++) assert(link.trade(message) == message);

    using Allocator = allocator<std::pair<const int, int>, managed_shared_memory::segment_manager>;
    using Map = map<int, int, std::less<int>, Allocator>;
    managed_shared_memory memory(open_or_create, "t-map", 1 << 20);
    named_mutex mutex(open_or_create, "t-mutex");
    Map &squares = *memory.find_or_construct<Map>("squares")(Allocator(memory.get_segment_manager()));
    for (int key = side; key < 2 * count; key += 2) {
        scoped_lock<named_mutex> lock(mutex);
        squares[key] = key * key;
    }
    link.meet();
    assert(squares.size() == 2 * count);
    for (int key = 0; key < 2 * count; key++) assert(squares.at(key) == key * key);
    if (side == 0) assert(shared_memory_object::remove("t-map") && named_mutex::remove("t-mutex"));
}

using Heap = fixed_managed_shared_memory;

struct Block {
    char *bytes;
    size_t len;

    static Block filled(Heap &heap, size_t len, char pattern) {
        return {(char *)memset(heap.allocate(len), pattern, len), len};
    }

    bool has(char pattern) const { return bytes[0] == pattern && memcmp(bytes, bytes + 1, len - 1) == 0; }
};

// Each side checks the blocks of the other one. It then frees every other block, and fills the gaps.
static void live_blocks(Heap &heap, Link &link) {
    const int count = 4096;
    Block *own = (Block *)heap.allocate(count * sizeof(Block));
    for (int i = 0; i < count; i++) own[i] = Block::filled(heap, i % 200 + 1, i + side);
    Block *other = link.trade(own);
    for (int i = 0; i < count; i++) assert(other[i].has(i + !side));
    for (int i = 0; i < count; i += 2) heap.deallocate(other[i].bytes);
    for (int i = 0; i < count; i += 2) other[i] = Block::filled(heap, other[i].len, ~i);
    link.meet();
    for (int i = 0; i < count; i++) assert(own[i].has(i % 2 == 0 ? ~i : i + side));
}

static void growth(Heap &heap, Link &link) {
    const size_t final_len = 1024;
    char *block = (char *)heap.allocate(1);
    for (size_t len = 0; len < final_len; len++) {
        char *larger = (char *)memcpy(heap.allocate(len + 1), block, len);
        heap.deallocate(block);
        block = larger;
        block[len] = len + side;
    }
    char *other = link.trade(block);
    for (size_t i = 0; i < final_len; i++) assert(other[i] == char(i + !side));
    heap.deallocate(other);
}

static void random_blocks(Heap *heap, unsigned thread) {
    Block blocks[256];
    unsigned seed = thread;
    for (int i = 0; i < 256; i++) blocks[i] = Block::filled(*heap, rand_r(&seed) % 200 + 1, i + thread);
    for (int i = 0; i < 256; i++) {
        assert(blocks[i].has(i + thread));
        heap->deallocate(blocks[i].bytes);
    }
}

static void battery(Link &link) {
    Heap heap(open_or_create, "t-heap", 4 << 20, (void *)0x600080000000);
    link.meet();
    live_blocks(heap, link);
    growth(heap, link);
    link.meet();
    size_t free_bytes = heap.get_free_memory();
    link.meet();
    // Both sides together have 32 threads.
    std::thread threads[16];
    for (int i = 0; i < 16; i++) threads[i] = std::thread(random_blocks, &heap, 2 * i + side);
    for (std::thread &thread : threads) thread.join();
    link.meet();
    assert(heap.get_free_memory() == free_bytes && heap.check_sanity());
    if (side == 0) assert(shared_memory_object::remove("t-heap"));
}

int main(int count, char **arguments) {
    assert(count == 3);
    side = atoi(arguments[2]);
    Link link;
    (strcmp(arguments[1], "battery") == 0 ? battery : containers)(link);
}
