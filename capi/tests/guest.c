/* The library leaves signals and descriptors to the program. The argument is the process id of the
 * only server. */
#define _GNU_SOURCE
#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <mcomp.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <unistd.h>

enum { FILES = 40, TICKS_UNTIL_CANCEL = 20, MAX_TICKS = 6000, IDLE_US = 150000, MAX_SECONDS = 30 };

static mcomp *cluster, *words;
static mcomp_mapping *mapping;
static atomic_int ticks;

/* Gives the numbers of all descriptors to sockets of the program. Unlike files, they would accept
 * requests. */
static void open_own_sockets(void) {
    int pair[2];
    closefrom(3);
    for (int i = 0; i < FILES; i += 2)
        assert(!socketpair(AF_UNIX, SOCK_STREAM, 0, pair) && pair[0] == 3 + i);
}

/* Each socket is open, was not shut down, and has received nothing. */
static void check_own_sockets(void) {
    char byte;
    for (int i = 0; i < FILES; i++)
        assert(recv(3 + i, &byte, 1, MSG_DONTWAIT) < 0 && errno == EAGAIN);
}

/* Uses a connection for memory, the local segment, and a connection for the metadata. */
static void work(mcomp *own) {
    uint64_t word;
    assert(!mcomp_fetch_add(own, 0, 0, NULL) && !mcomp_read(own, 0, &word, 8));
    assert(mcomp_find(own, "absent", NULL, NULL) == MCOMP_NO);
}

/* The program closes the descriptors between two calls, and again right before the end. */
static void the_sockets_of_the_program_stay_untouched(useconds_t pause) {
    mcomp *own;
    alarm(MAX_SECONDS);
    assert(!mcomp_connect(NULL, &own));
    work(own);
    open_own_sockets();
    assert(!usleep(pause));
    work(own);
    check_own_sockets();
    open_own_sockets();
    mcomp_close(own);
    check_own_sockets();
    closefrom(3);
    alarm(0);
}

static void a_daemon_forks_before_its_first_call(void) {
    int status;
    if (fork() == 0) {
        the_sockets_of_the_program_stay_untouched(0);
        exit(0);
    }
    assert(wait(&status) > 0 && status == 0);
}

static void a_blocked_signal_waits_for_the_program(void) {
    sigset_t set;
    int number;
    assert(!sigemptyset(&set) && !sigaddset(&set, SIGTERM) && !sigprocmask(SIG_BLOCK, &set, NULL));
    assert(!kill(getpid(), SIGTERM) && !sigwait(&set, &number) && number == SIGTERM);
}

static void a_daemon_keeps_its_files(void) {
    int status;
    if (fork() != 0) {
        assert(wait(&status) > 0 && status == 0);
        return;
    }
    for (int round = 0; round < 2; round++) {
        closefrom(3);
        for (int i = 0; i < FILES; i++) assert(open("/dev/full", O_WRONLY) == 3 + i);
        assert(!mcomp_fetch_add(words, 0, 1, NULL) && !mcomp_find(cluster, "words", NULL, NULL));
        for (int i = 0; i < FILES; i++) assert(fcntl(3 + i, F_GETFD) == 0);
        /* The sockets of this round get low numbers too. */
        closefrom(3);
        assert(!mcomp_fetch_add(words, 0, 1, NULL) && !mcomp_find(cluster, "words", NULL, NULL));
    }
    closefrom(3);
    for (int i = 0; i < FILES; i++) assert(open("/dev/full", O_WRONLY) == 3 + i);
    mcomp_unmap(mapping);
    mcomp_close(words);
    mcomp_close(cluster);
    for (int i = 0; i < FILES; i++) assert(fcntl(3 + i, F_GETFD) == 0);
    exit(0);
}

static void tick(int signal) {
    int count = ++ticks;
    if (signal != SIGALRM || count > MAX_TICKS) abort();
    mcomp_cancel(count > TICKS_UNTIL_CANCEL);
}

/* Each signal interrupts a system call, whose timeout would then begin anew. */
static void a_wait_ends_under_the_signals_of_a_timer(pid_t server) {
    struct sigaction action = {.sa_handler = tick};
    struct itimerval often = {{0, 5000}, {0, 5000}}, never = {0};
    int code;
    assert(!kill(server, SIGSTOP) && !sigaction(SIGALRM, &action, NULL) &&
           !setitimer(ITIMER_REAL, &often, NULL));
    do code = mcomp_fetch_add(words, 8, 1, NULL);
    while (code == MCOMP_OK);
    assert(!setitimer(ITIMER_REAL, &never, NULL) && !kill(server, SIGCONT));
    assert(code == MCOMP_CANCELLED || code == MCOMP_UNKNOWN);
}

int main(int argc, char **argv) {
    uint64_t count;
    a_daemon_forks_before_its_first_call();
    the_sockets_of_the_program_stay_untouched(IDLE_US);
    assert(argc == 2 && !mcomp_connect(NULL, &cluster) && !mcomp_alloc(cluster, "words", 16, NULL));
    assert(!mcomp_open(cluster, "words", &words) && !mcomp_map(words, NULL, &mapping, NULL, NULL));
    a_blocked_signal_waits_for_the_program();
    a_daemon_keeps_its_files();
    assert(!mcomp_read(words, 0, &count, 8) && count == 4);
    a_wait_ends_under_the_signals_of_a_timer(atoi(argv[1]));
    return 0;
}
