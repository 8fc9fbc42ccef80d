// launch CONDITION PROGRAM ARGUMENTS...: runs a program under a condition that no common command can make.
#include "common.h"
#include <linux/filter.h>
#include <linux/sched.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <sys/prctl.h>

#ifdef LIKE_GO
__attribute__((used, section(".go.buildinfo"), aligned(16))) static char build_info[32] = "\xff Go buildinf:";
#endif

// The filter is like that of a container. It also covers the ioctl of /dev/userfaultfd.
static void forbid_userfaultfd(void) {
    enum { NEW_USERFAULTFD = 0xaa00 };
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_userfaultfd, 3, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_ioctl, 0, 3),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[1])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, NEW_USERFAULTFD, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EPERM),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    OK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    OK(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){COUNT(steps), steps}));
}

// Only the child returns. Its id is the same in each namespace.
static void continue_with_fixed_id(void) {
    pid_t id = 30000;
    struct clone_args arguments = {.exit_signal = SIGCHLD, .set_tid = (uintptr_t)&id, .set_tid_size = 1};
    pid_t child = syscall(SYS_clone3, &arguments, sizeof arguments);
    CHECK(child == 0 || child == id);
    if (child != 0) exit(status_of(child) != 0);
}

int main(int count, char **arguments) {
    CHECK(count > 2);
    if (strcmp(arguments[1], "without-userfaultfd") == 0) forbid_userfaultfd();
    else if (strcmp(arguments[1], "with-fixed-id") == 0) continue_with_fixed_id();
    else OK(strcmp(arguments[1], "plainly"));
    OK(execvp(arguments[2], arguments + 2));
}
